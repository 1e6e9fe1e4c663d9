"""Orders a certificate by the DNS challenge, through the program lego, which knows the providers.

lego gets the cluster's account and a signing request. The provider's credentials are only in its
environment.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple
from urllib.parse import quote, quote_plus, urlsplit

import trio
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swarmlet.control.https.certificate_orders import AcmeProblem
from swarmlet.features.https.certificates.acme_types import AcmeAccount, AcmeFailed
from swarmlet.features.https.certificates.lego_programs import LegoCall, LegoProgram, UnfitLego
from swarmlet.model.https.acme_settings import (
    LEGO_IMAGE,
    LEGO_RESOLVERS,
    LEGO_SKIP_CHECK,
    lego_name,
)
from swarmlet.model.https.certificates import Confidential
from swarmlet.security import ca
from swarmlet.security.https.host_certificates import acme_request

#: Seconds for one run. Some providers take a quarter of an hour to publish a record.
TIMEOUT: Final = 1800.0

HETZNER_OLD_KEY: Final = "HETZNER_API_KEY"
HETZNER_TOKEN: Final = "HETZNER_API_TOKEN"  # noqa: S105 - no password

_CA_BUNDLE: Final = "ca.pem"
#: lego names an account's files by its address. The CA is not told this one.
_ACCOUNT: Final = "swarmlet"
#: Variables whose values may appear in messages. A TSIG_KEY is only the name of a key.
_PUBLIC: Final = re.compile(r"LEGO_.*|.*_(TIMEOUT|INTERVAL|TTL|NAMESERVER|TSIG_KEY)")
#: The start of an entry in the log of lego 4, and of lego 5.
_LOG_ENTRY: Final = re.compile(r"^(?:\d{4}/\d\d/\d\d \S+|time=\S+) ", re.MULTILINE)
#: How lego 5 wraps the error with which it ends.
_LAST_ERROR: Final = re.compile(
    r'level=ERROR msg=Error error="(?:.*DNS challenge provider: )?(.*)"'
)

_OTHER_IMAGE: Final = (
    f"give {LEGO_IMAGE.flag} an image of a current lego that the managers can pull (docs/https.md)"
)


class DnsProvider(Confidential, frozen=True):
    """lego's code of a provider, and the variables of its secret."""

    code: str
    variables: dict[str, str]

    @property
    def environ(self) -> dict[str, str]:
        environ = dict(self.variables)
        # Given both, lego before 4.27 would call the retired API instead of yielding to the image.
        if environ.get(HETZNER_TOKEN):
            environ.pop(HETZNER_OLD_KEY, None)
        return environ


class LegoResult(NamedTuple):
    """The outcome of a run of lego.

    ``passed_over`` says why the program that was tried before ``image`` could not be used.
    """

    chain: str
    last_words: str
    image: str
    passed_over: str = ""


class NoFitLego(Exception):
    """Neither the installed lego nor an image of it can use the DNS challenge's setting."""

    def __init__(self, reasons: str, advice: str) -> None:
        super().__init__(f"{reasons}; {advice}")
        self.reasons = reasons
        self.advice = advice


async def order(
    programs: Sequence[LegoProgram],
    account: AcmeAccount,
    host: str,
    key: str,
    provider: DnsProvider,
) -> str:
    """Return the chain of a new certificate for a name and its key. Raises AcmeFailed."""
    try:
        bundle = await trio.Path(account.ca_file).read_text() if account.ca_file else ""
        files = request_files(host, key, bundle) | _account_files(account)
        with trio.fail_after(TIMEOUT):
            result = await run(programs, account.directory, provider, files)
        if result.chain:
            return result.chain
        reason = result.last_words or "it gave no reason"
    except trio.TooSlowError:
        reason = f"it did not finish within {TIMEOUT / 60:.0f} min"
    except (NoFitLego, OSError) as error:
        raise AcmeFailed(AcmeProblem(f"the leader cannot use lego: {error}")) from error
    # Each run may have cost a validation, so each failure gets the pauses of a refusal.
    raise AcmeFailed(AcmeProblem(f"lego failed: {reason}", is_refusal=True))


async def run(
    programs: Sequence[LegoProgram], directory: str, provider: DnsProvider, files: Mapping[str, str]
) -> LegoResult:
    """Run the first version of lego that supports the DNS provider. Raises NoFitLego."""
    environ = provider.environ | {"LEGO_LOG_FORMAT": "text"}
    if _CA_BUNDLE in files:
        environ["LEGO_CA_CERTIFICATES"] = _CA_BUNDLE
    has_account = any(path.startswith("accounts/") for path in files)
    reasons = []
    advice = ""
    for program in programs:
        try:
            usage = (await program.run(LegoCall(["--help"]))).log
            arguments = _arguments(usage, directory, provider, has_account=has_account)
            output = await program.run(LegoCall(arguments, environ, files))
            last_words = _last_words(output.log, provider.variables)
            _require_fit(output.log, last_words, provider.code)
        except UnfitLego as error:
            reasons.append(f"{lego_name(program.image)}: {error}")
            advice = error.advice or _OTHER_IMAGE
        else:
            chain = max(output.chains, key=len, default="")  # the other file has only the issuer
            return LegoResult(chain, last_words, program.image, "; ".join(reasons))
    raise NoFitLego("; ".join(reasons), advice)


def _require_fit(log: str, last_words: str, code: str) -> None:
    """Raise UnfitLego if lego has failed before ordering, so that another version may work."""
    if "flag provided but not defined" in log:
        raise UnfitLego("this version lacks an option that swarmlet needs")
    if "unrecognized DNS provider" in log:
        advice = (
            f"check the provider's code at https://go-acme.github.io/lego/dns/, or {_OTHER_IMAGE}"
        )
        raise UnfitLego(f"it lacks the provider {code}", advice)
    # Versions differ in the variables that they know.
    if "some credentials information are missing" in log:
        advice = f"use a secret with the variables of https://go-acme.github.io/lego/dns/{code}/"
        is_outdated = code == "hetzner" and HETZNER_OLD_KEY in log
        if is_outdated:  # its words would ask the user for a key that no longer works
            raise UnfitLego("it knows only the DNS API that Hetzner has retired")
        raise UnfitLego(last_words, advice)


def request_files(host: str, key: str, ca_bundle: str) -> dict[str, str]:
    """The signing request, and the certificates that verify a private CA's server."""
    files = {"request.pem": acme_request(key, host).public_bytes(Encoding.PEM).decode()}
    if ca_bundle:
        files[_CA_BUNDLE] = ca_bundle
    return files


def _account_files(account: AcmeAccount) -> dict[str, str]:
    """The files of an ACME account for lego. They lack its URL, which lego finds by the key."""
    home = f"accounts/{urlsplit(account.directory).netloc.replace(':', '_')}/{_ACCOUNT}"
    pem = ca.load_key(account.key.encode()).private_bytes(
        Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()
    )
    return {
        f"{home}/account.json": f'{{"email": "{_ACCOUNT}"}}',
        f"{home}/keys/{_ACCOUNT}.key": pem.decode(),  # for lego 4
        f"{home}/{_ACCOUNT}.key": pem.decode(),  # for lego 5
    }


def _arguments(
    usage: str, directory: str, provider: DnsProvider, *, has_account: bool
) -> list[str]:
    """The command line for the version of lego that has this ``usage``."""
    options = [f"--server={directory}", f"--email={_ACCOUNT}", f"--dns={provider.code}"]
    options += ["--path=.", "--csr=request.pem", "--accept-tos"]
    # Without a kept authorization, each order shows whether the credentials still work.
    command = ["run", "--always-deactivate-authorizations=true"]
    if "--csr" not in usage:  # lego 5, which reads the variables below itself
        # It would wait in vain for a resolver that has cached the absence of the record.
        return [*command, *options, "--dns.propagation.disable-rns"]
    resolvers = provider.variables.get(LEGO_RESOLVERS, "").replace(",", " ").split()
    options += [f"--dns.resolvers={resolver}" for resolver in resolvers]
    if provider.variables.get(LEGO_SKIP_CHECK) == "true":
        options.append("--dns.disable-cp")
    if has_account:  # some CAs require the flag; the account is bound already
        options.append("--eab")
    return [*options, *command]


def _last_words(output: str, variables: Mapping[str, str]) -> str:
    """The last entry of lego's log, with secret values replaced by their variables' names.

    DNS providers put credentials into URLs, so URL-encoded values and parts are masked too.
    """
    names = {
        spelling: f"${name}"
        for name, value in variables.items()
        if value and not _PUBLIC.fullmatch(name)
        for part in (value, *re.findall(r"[\w+/-]{12,}", value), *re.findall(r":([^:\s]+)@", value))
        for spelling in (part, quote(part), quote_plus(part))
    }
    pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    entry = re.sub(pattern, lambda match: names.get(match[0], ""), _LOG_ENTRY.split(output)[-1])
    return _LAST_ERROR.sub(r"\1", " ".join(entry.split()))
