"""The cluster's settings for ACME, and the source of a host name's certificate."""

import ipaddress
import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from swarmlet.model.https.names import WILDCARD, is_local_host, is_wildcard_host, parse_host
from swarmlet.model.https.routes import TLS_AUTO, TLS_INTERNAL, TLS_OFF
from swarmlet.model.images.store import ImageReference
from swarmlet.model.labels import Label, LabelGroup, Place
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Secret
from swarmlet.model.quantities import quote_input
from swarmlet.runtime.plain_text import file_text

LETS_ENCRYPT: Final = "letsencrypt"
_SHORT_NAMES: Final = {
    LETS_ENCRYPT: "https://acme-v02.api.letsencrypt.org/directory",
    f"{LETS_ENCRYPT}-staging": "https://acme-staging-v02.api.letsencrypt.org/directory",
    "staging": "https://acme-staging-v02.api.letsencrypt.org/directory",
    TLS_INTERNAL: TLS_INTERNAL,
}

MAX_CA_BUNDLE: Final = 32 * 1024

#: Domains for documentation (RFC 2606), which public CAs refuse.
_EXAMPLE_DOMAINS: Final = (".example.com", ".example.net", ".example.org")

_CERTIFICATE: Final = re.compile(
    r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----"
)
_SECRET_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,254}"  # noqa: S105 - no password

INSTALL_LEGO: Final = "sudo apt-get install lego, or put its own release into /usr/local/bin"
#: The image that managers run if their installed lego cannot serve a setting.
OFFICIAL_LEGO: Final = "docker.io/goacme/lego:v5.3.1"
#: The index of that tag. The image gets DNS credentials, and its publisher could move the tag.
PINNED_LEGO: Final = (
    "docker.io/goacme/lego@sha256:f4fd80df0ef94d2f536cc2e7fb5bdbd090fb0aa81b3595226b9fe814bb9a2bfe"
)
LEGO_RESOLVERS: Final = "LEGO_DNS_RESOLVERS"
LEGO_SKIP_CHECK: Final = "LEGO_DNS_PROPAGATION_DISABLE_ANS"
_LEGO_SETTINGS: Final = (
    LEGO_RESOLVERS,
    LEGO_SKIP_CHECK,
    "LEGO_DISABLE_CNAME_SUPPORT",
    "LEGO_DNS_PROPAGATION_DISABLE_RNS",
)
#: Variables that load or run programs, change lego's job, or put credentials outside the cluster.
_REFUSED_VARIABLE: Final = re.compile(r"(LD|LEGO|GCONV)_.*|.*_(FILE|EXECUTABLES)|PATH|HOME")


class DnsDomain(NamedTuple):
    """A domain whose names use the DNS challenge: lego's code of its provider, and the secret."""

    domain: str
    provider: str
    secret: str


def lego_name(image: str) -> str:
    """How messages name the lego in ``image``, or the installed one if that is ""."""
    return f"the image {image}" if image else "the installed lego"


class LegoVerdict(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="pascal"):
    """Whether lego, a manager's ACME client, works with a domain's DNS provider and secret."""

    #: The image that serves them, or "" for the installed program; and why that one does not.
    image: str = ""
    passed_over: str = ""
    #: Why each order would fail.
    problem: str = ""
    advice: str = "correct the secret of --acme-dns, or --acme-lego-image (docs/https.md)"
    #: Why nothing is known.
    unchecked: str = ""

    @property
    def summary(self) -> str:
        if self.unchecked:
            return f"not checked: {self.unchecked}"
        reason = f" ({self.passed_over})" if self.passed_over else ""
        return self.problem or f"orders use {lego_name(self.image)}{reason}"


def parse_directory(text: str) -> str:
    """The URL of an ACME directory, or ``internal``. Raises ValueError."""
    if short := _SHORT_NAMES.get(text.strip().lower()):
        return short
    if "@" in text:
        raise ValueError("the URL must not contain a login, because labels are not secret")
    try:
        url = urlsplit(text)
        is_valid = bool(url.hostname) and url.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not re.fullmatch(r"https://[!-~]{1,300}", text):
        raise ValueError(
            f"{LETS_ENCRYPT}, {LETS_ENCRYPT}-staging, internal or the https:// URL of an ACME "
            f"directory is wanted, not {quote_input(text)}"
        )
    return text


def _parse_email(text: str) -> str:
    address = text.strip().removeprefix("mailto:")
    if not re.fullmatch(r"[A-Za-z0-9._+'=-]{1,64}@[A-Za-z0-9.-]{1,253}", address):
        raise ValueError(f"one e-mail address is wanted, not {quote_input(text)}")
    return address


def _parse_ca_bundle(text: str) -> str:
    if "PRIVATE KEY" in text:
        raise ValueError("the text has a private key, and labels are not secret; give certificates")
    if len(text) > MAX_CA_BUNDLE or not (blocks := _CERTIFICATE.findall(text)):
        raise ValueError(f"PEM certificates of at most {MAX_CA_BUNDLE // 1024} KiB are wanted")
    return "".join(f"{block}\n" for block in blocks)


def _parse_secret_name(text: str) -> str:
    if not re.fullmatch(_SECRET_NAME, text):
        raise ValueError("the name of a secret is wanted, which holds KEY_ID:HMAC_KEY")
    return text


def _parse_image(text: str) -> str:
    if not ImageReference.parse(text).is_valid:
        raise ValueError(f"an image such as {OFFICIAL_LEGO} is wanted, not {quote_input(text)}")
    return text


def _parse_dns_domains(text: str) -> tuple[DnsDomain, ...]:
    domains: dict[str, DnsDomain] = {}
    for entry in text.split(","):
        if not (match := re.fullmatch(rf"([^=]+)=([a-z0-9-]+):({_SECRET_NAME})", entry.strip())):
            raise ValueError(
                "DOMAIN=PROVIDER:SECRET is wanted, with the name of a secret, such as "
                "example.com=rfc2136:dns-key"
            )
        domain, provider = parse_host(match[1]).removeprefix(WILDCARD), match[2]
        if provider in {"exec", "manual"}:
            raise ValueError(f"the provider {provider} needs a program or a person; use httpreq")
        if domain in domains:
            raise ValueError(f"{domain} is named twice")
        domains[domain] = DnsDomain(domain, provider, match[3])
    return tuple(domains.values())


def dns_variables(name: str, secret: Secret | None) -> dict[str, str]:
    """The variables for lego in the secret of this name. Raises ValueError, without a value."""
    if secret is None:
        raise ValueError(f"there is no secret '{name}'; create it, with lines of NAME=VALUE")
    if stack := secret.spec.labels.get(STACK_LABEL):
        raise ValueError(f"the deployers of stack {stack} can read secret {name}; use another one")
    variables = {}
    for number, line in enumerate(map(str.strip, file_text(secret.data).split("\n")), start=1):
        if not line or line.startswith("#"):
            continue
        place = f"line {number} of secret {name}"
        match = re.fullmatch(r"""(?:export )?([A-Z][A-Z0-9_]*) *= *(["']?)([^\0]*)\2""", line)
        if match is None:
            raise ValueError(f"{place} is not NAME=VALUE, with a variable of lego's provider")
        if _REFUSED_VARIABLE.fullmatch(match[1]) and match[1] not in _LEGO_SETTINGS:
            raise ValueError(
                f"{place} may not set {match[1]}; give the provider's variables, with their "
                "values and not with files"
            )
        variables[match[1]] = match[3]
    return variables


DIRECTORY: Final = Label(
    "swarmlet.acme.directory",
    parse_directory,
    "--acme-directory",
    "CA",
    "CA of the routes' certificates: letsencrypt, letsencrypt-staging, internal or a URL.",
    places=(Place.CLUSTER,),
    since="0.3",
)
EMAIL: Final = Label(
    "swarmlet.acme.email",
    _parse_email,
    "--acme-email",
    "ADDRESS",
    "Contact address of the account at the CA.",
    places=(Place.CLUSTER,),
    since="0.3",
)
CA_BUNDLE: Final = Label(
    "swarmlet.acme.ca-bundle",
    _parse_ca_bundle,
    "--acme-ca-bundle",
    "FILE",
    "PEM certificates that verify the server of a private CA.",
    places=(Place.CLUSTER,),
    since="0.3",
)
EAB_SECRET: Final = Label(
    "swarmlet.acme.eab-secret",
    _parse_secret_name,
    "--acme-eab-secret",
    "SECRET",
    "Secret with KEY_ID:HMAC_KEY, for a CA that requires external account binding.",
    places=(Place.CLUSTER,),
    since="0.3",
)
DNS: Final = Label(
    "swarmlet.acme.dns",
    _parse_dns_domains,
    "--acme-dns",
    "DOMAIN=PROVIDER:SECRET",
    "Order certificates for a domain's names with the DNS challenge, which wildcards and private "
    "servers need.",
    places=(Place.CLUSTER,),
    is_list=True,
    since="0.4",
)
LEGO_IMAGE: Final = Label(
    "swarmlet.acme.lego-image",
    _parse_image,
    "--acme-lego-image",
    "IMAGE",
    "Image of lego for the DNS challenge, in place of the installed or the official one.",
    places=(Place.CLUSTER,),
    since="0.5",
)

GROUP: Final = LabelGroup((DIRECTORY, EMAIL, CA_BUNDLE, EAB_SECRET, DNS, LEGO_IMAGE))


class AcmeSettings(NamedTuple):
    """The ACME settings in effect. ``directory`` is a URL, or ``internal`` for no ACME at all."""

    directory: str = TLS_INTERNAL
    email: str = ""
    ca_bundle: str = ""
    eab_secret: str = ""
    dns: tuple[DnsDomain, ...] = ()
    lego_image: str = ""

    @classmethod
    def of(cls, cluster_labels: Mapping[str, str], default_directory: str) -> "AcmeSettings":
        """Read the settings. ``default_directory`` is the daemon's; "" means ``internal``."""
        return cls(
            DIRECTORY.get(cluster_labels, parse_directory(default_directory or TLS_INTERNAL)),
            EMAIL.get(cluster_labels, ""),
            CA_BUNDLE.get(cluster_labels, ""),
            EAB_SECRET.get(cluster_labels, ""),
            DNS.get(cluster_labels, ()),
            LEGO_IMAGE.get(cluster_labels, ""),
        )

    def dns_of(self, host: str) -> DnsDomain | None:
        """The most specific domain configured for the DNS challenge that contains ``host``."""
        domains = (entry for entry in self.dns if f".{host}".endswith(f".{entry.domain}"))
        return max(domains, key=lambda entry: len(entry.domain), default=None)

    @property
    def is_private(self) -> bool:
        """Whether the CA is a private one, which may serve names that public CAs refuse."""
        server = urlsplit(self.directory).hostname or ""
        if self.directory in _SHORT_NAMES.values():
            return False
        try:
            return bool(self.ca_bundle) or not ipaddress.ip_address(server).is_global
        except ValueError:
            return is_local_host(server)

    def source_of(self, host: str, tls: str) -> str:
        """The source of the certificate for a route's name and ``tls`` setting; "" for none."""
        if tls != TLS_AUTO:
            return "" if tls == TLS_OFF else tls
        dotted = f".{host}"
        # A public wildcard that has lost its DNS setting keeps its certificate while that lasts.
        is_own_wildcard = is_wildcard_host(host) and is_local_host(host) and not self.dns_of(host)
        if is_own_wildcard or "_" in host or dotted.endswith(".localhost"):
            return TLS_INTERNAL
        is_refused = is_local_host(host) or dotted.endswith(_EXAMPLE_DOMAINS)
        return TLS_INTERNAL if is_refused and not self.is_private else self.directory
