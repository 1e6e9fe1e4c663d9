"""Orders a certificate by the DNS challenge, through the program lego, which knows the providers.

lego gets the cluster's account and a signing request, in a folder in memory that lasts for one run.
The provider's credentials are only in its environment.
"""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import quote, quote_plus, urlsplit

import trio
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swarmlet.control.https.certificate_orders import AcmeProblem
from swarmlet.features.https.certificates.acme_types import AcmeAccount, AcmeFailed
from swarmlet.model.https.acme_settings import INSTALL_LEGO, LEGO_RESOLVERS, LEGO_SKIP_CHECK
from swarmlet.runtime import protection
from swarmlet.security import ca
from swarmlet.security.https.host_certificates import acme_request

#: Seconds for one run. Some providers take a quarter of an hour to publish a record.
TIMEOUT: Final = 1800.0

_MEMORY: Final = "/dev/shm"  # noqa: S108 - the folder in it is new and private
#: lego names an account's files by its address. The CA is not told this one.
_ACCOUNT: Final = "swarmlet"
#: The daemon's own variables that lego needs to reach servers.
_INHERITED: Final = re.compile(r"(?i)(https?|no)_proxy|SSL_CERT_(FILE|DIR)")
#: Variables whose values may appear in messages. A TSIG_KEY is only the name of a key.
_PUBLIC: Final = re.compile(r"LEGO_.*|.*_(TIMEOUT|INTERVAL|TTL|NAMESERVER|TSIG_KEY)")
#: The start of an entry in the log of lego 4, and of lego 5.
_LOG_ENTRY: Final = re.compile(r"^(?:\d{4}/\d\d/\d\d \S+|time=\S+) ", re.MULTILINE)


async def order(
    account: AcmeAccount, host: str, key: str, provider: str, variables: Mapping[str, str]
) -> str:
    """Return the chain of a new certificate for a name and its key. Raises AcmeFailed."""
    if (program := shutil.which("lego")) is None:
        raise AcmeFailed(AcmeProblem(f"the leader lacks lego; on each manager: {INSTALL_LEGO}"))
    try:
        with tempfile.TemporaryDirectory(prefix="swarmlet-lego-", dir=_MEMORY) as name:
            folder = Path(name)
            _write_files(folder, account, host, key)
            environ = {k: v for k, v in os.environ.items() if _INHERITED.fullmatch(k)}
            environ |= {**variables, "HOME": name, "LEGO_LOG_FORMAT": "text"}
            if account.ca_file:
                environ["LEGO_CA_CERTIFICATES"] = account.ca_file
            with trio.fail_after(TIMEOUT):
                usage = await _run(folder, environ, program, "--help")
                arguments = _arguments(usage, account, provider, variables)
                output = await _run(folder, environ, program, *arguments)
            if chain := _read_chain(folder):
                return chain
        reason = _last_words(output, variables)
    except trio.TooSlowError:
        reason = f"it did not finish within {TIMEOUT / 60:.0f} min"
    except OSError as error:
        raise AcmeFailed(AcmeProblem(f"the leader cannot run lego: {error}")) from error
    if "unrecognized DNS provider" in reason:
        reason += "; check the name, or install lego's own release, which has all providers"
    # Each run may have cost a validation, so each failure gets the pauses of a refusal.
    raise AcmeFailed(AcmeProblem(f"lego failed: {reason}", is_refusal=True))


def _write_files(folder: Path, account: AcmeAccount, host: str, key: str) -> None:
    """Write the request, and an account without its URL, which lego then looks up by the key."""
    (folder / "request.pem").write_bytes(acme_request(key, host).public_bytes(Encoding.PEM))
    home = folder / "accounts" / urlsplit(account.directory).netloc.replace(":", "_") / _ACCOUNT
    (home / "keys").mkdir(parents=True)
    (home / "account.json").write_text(f'{{"email": "{_ACCOUNT}"}}')
    pem = ca.load_key(account.key.encode()).private_bytes(
        Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()
    )
    for place in (home / "keys", home):  # of lego 4, and of lego 5
        (place / f"{_ACCOUNT}.key").write_bytes(pem)


def _arguments(
    usage: str, account: AcmeAccount, provider: str, variables: Mapping[str, str]
) -> list[str]:
    """The command line for the version of lego that has this ``usage``."""
    options = [f"--server={account.directory}", f"--email={_ACCOUNT}", f"--dns={provider}"]
    options += ["--path=.", "--csr=request.pem"]
    # Without a kept authorization, each order shows whether the credentials still work.
    run = ["run", "--always-deactivate-authorizations=true"]
    if "--csr" not in usage:  # lego 5, which reads the variables below itself
        return run + options
    resolvers = variables.get(LEGO_RESOLVERS, "").replace(",", " ").split()
    options += [f"--dns.resolvers={resolver}" for resolver in resolvers]
    if variables.get(LEGO_SKIP_CHECK) == "true":
        options.append("--dns.disable-cp")
    return [*options, "--eab", *run]  # some CAs require the flag; the account is bound already


async def _run(folder: Path, environ: Mapping[str, str], *command: str) -> str:
    process = await trio.run_process(
        protection.unprotected(*command),
        cwd=folder,
        env=environ,
        capture_stdout=True,
        stderr=subprocess.STDOUT,
        check=False,
    )
    return process.stdout.decode(errors="replace")


def _read_chain(folder: Path) -> str:
    """Read the chain that lego wrote: the longest file, since the other has only the issuer."""
    texts = (path.read_text(errors="replace") for path in folder.glob("certificates/*.crt"))
    return max(texts, key=len, default="")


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
    return " ".join(entry.split()) or "it gave no reason"
