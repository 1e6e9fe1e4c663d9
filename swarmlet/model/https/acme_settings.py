"""The cluster's settings for ACME, and the source of a host name's certificate."""

import ipaddress
import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from swarmlet.model.https.names import is_local_host, is_wildcard_host
from swarmlet.model.https.routes import TLS_AUTO, TLS_INTERNAL, TLS_OFF
from swarmlet.model.labels import Label, LabelGroup, Place
from swarmlet.model.quantities import quote_input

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
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,254}", text):
        raise ValueError("the name of a secret is wanted, which holds KEY_ID:HMAC_KEY")
    return text


DIRECTORY: Final = Label(
    "swarmlet.acme.directory",
    parse_directory,
    "--acme-directory",
    "CA",
    "CA of the routes' certificates: letsencrypt, letsencrypt-staging, internal or a URL.",
    places=(Place.CLUSTER,),
)
EMAIL: Final = Label(
    "swarmlet.acme.email",
    _parse_email,
    "--acme-email",
    "ADDRESS",
    "Contact address of the account at the CA.",
    places=(Place.CLUSTER,),
)
CA_BUNDLE: Final = Label(
    "swarmlet.acme.ca-bundle",
    _parse_ca_bundle,
    "--acme-ca-bundle",
    "FILE",
    "PEM certificates that verify the server of a private CA.",
    places=(Place.CLUSTER,),
)
EAB_SECRET: Final = Label(
    "swarmlet.acme.eab-secret",
    _parse_secret_name,
    "--acme-eab-secret",
    "SECRET",
    "Secret with KEY_ID:HMAC_KEY, for a CA that requires external account binding.",
    places=(Place.CLUSTER,),
)

GROUP: Final = LabelGroup((DIRECTORY, EMAIL, CA_BUNDLE, EAB_SECRET))


class AcmeSettings(NamedTuple):
    """The ACME settings in effect. ``directory`` is a URL, or ``internal`` for no ACME at all."""

    directory: str = TLS_INTERNAL
    email: str = ""
    ca_bundle: str = ""
    eab_secret: str = ""

    @classmethod
    def of(cls, cluster_labels: Mapping[str, str], default_directory: str) -> "AcmeSettings":
        """Read the settings. ``default_directory`` is the daemon's; "" means ``internal``."""
        return cls(
            DIRECTORY.get(cluster_labels, parse_directory(default_directory or TLS_INTERNAL)),
            EMAIL.get(cluster_labels, ""),
            CA_BUNDLE.get(cluster_labels, ""),
            EAB_SECRET.get(cluster_labels, ""),
        )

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
        if is_wildcard_host(host) or "_" in host or dotted.endswith(".localhost"):
            return TLS_INTERNAL
        is_refused = is_local_host(host) or dotted.endswith(_EXAMPLE_DOMAINS)
        return TLS_INTERNAL if is_refused and not self.is_private else self.directory
