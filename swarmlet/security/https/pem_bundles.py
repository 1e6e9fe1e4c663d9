"""Reads a private key and its certificates from PEM text, and rewrites them for the proxy.

The blocks may have any order, line ends and surrounding text. Keys and signatures that OpenSSL
refuses at the distributions' security level are refused here, before a proxy loads them.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from cryptography import exceptions, x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509 import oid

from swarmlet.model.https.names import wildcard_above
from swarmlet.runtime.plain_text import file_text, one_line
from swarmlet.security import ca

#: The most bytes of a key with its chain, as they are stored.
MAX_BUNDLE: Final = 32 * 1024
MAX_BLOCKS: Final = 200

_RSA_BITS: Final = range(2048, 8192 + 1)
_CURVES: Final = frozenset({"secp256r1", "secp384r1", "secp521r1"})
_KEY_TYPES: Final = frozenset(
    {oid.PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5, oid.PublicKeyAlgorithmOID.EC_PUBLIC_KEY}
)
_GOOD_KEYS: Final = "use RSA with 2048 to 8192 bits, or ECDSA with P-256, P-384 or P-521"
_JOIN: Final = "put both into one secret: cat privkey.pem fullchain.pem"
_UNREADABLE: Final = (ValueError, TypeError, exceptions.UnsupportedAlgorithm, x509.InvalidVersion)
_BAD_EXTENSIONS: Final = (x509.DuplicateExtension, x509.UnsupportedGeneralNameType)
_BLOCK: Final = re.compile(
    r"-----BEGIN ([A-Z0-9 ]{1,40})-----((?:(?!-----).)*)-----END \1-----", re.DOTALL
)


class BundleError(Exception):
    """Why PEM text is no usable certificate. The message contains nothing of the key."""


class PemBundle(NamedTuple):
    """A key and its chain from the leaf upwards, and the host names of the leaf in lower case."""

    key: str
    chain: str
    names: tuple[str, ...]
    #: The name of the leaf's issuer, if its CA publishes that certificate and the text lacks it.
    missing_issuer: str = ""

    def __repr__(self) -> str:
        return f"<PemBundle for {self.names}>"

    def require_covers(self, host: str) -> None:
        """Raise BundleError unless the certificate is valid for a route's host name."""
        if host not in self.names and wildcard_above(host) not in self.names:
            names = ", ".join(self.names[:5]) + (", …" if len(self.names) > 5 else "")
            raise BundleError(f"its certificate is for {one_line(names)[:400]}, not for {host}")

    def require_serves(self, hosts: Sequence[str]) -> None:
        """Raise BundleError if a host is not covered, or the issuer's certificate is missing."""
        for host in hosts:
            self.require_covers(host)
        if self.missing_issuer:
            raise BundleError(
                f"it lacks the certificate of its issuer {self.missing_issuer}; add the CA's "
                "chain, or use fullchain.pem in place of cert.pem"
            )


def read_bundle(data: bytes) -> PemBundle:
    """Read a key and its chain, without roots and unrelated certificates. Raises BundleError."""
    blocks = _BLOCK.findall(file_text(data).encode("ascii", errors="ignore").decode())
    if not blocks:
        raise BundleError(
            "it has no PEM block such as -----BEGIN CERTIFICATE-----; convert a .pfx or .p12 file "
            "with openssl pkcs12 -nodes"
        )
    if len(blocks) > MAX_BLOCKS:
        raise BundleError(f"it has more than {MAX_BLOCKS} PEM blocks")
    key = _read_key([block for block in blocks if block[0].endswith("PRIVATE KEY")])
    try:
        certificates = [
            x509.load_pem_x509_certificate(_pem(kind, body))
            for kind, body in blocks
            if kind == "CERTIFICATE"
        ]
        chain = _chain(_leaf(key, certificates), certificates)
        for certificate in chain:
            _require_strong(certificate)
        names, missing = _server_names(chain[0]), _missing_issuer(chain[0], certificates)
    except (*_UNREADABLE, *_BAD_EXTENSIONS):
        raise BundleError("one of its certificates is damaged") from None
    bundle = PemBundle(ca.key_as_pem(key).decode(), "".join(map(ca.as_pem, chain)), names, missing)
    if len(bundle.key) + len(bundle.chain) > MAX_BUNDLE:
        raise BundleError(f"its key and chain have more than {MAX_BUNDLE // 1024} KiB")
    return bundle


def _pem(kind: str, body: str) -> bytes:
    lines = "\n".join(body.replace("\\r", " ").replace("\\n", " ").split())
    return f"-----BEGIN {kind}-----\n{lines}\n-----END {kind}-----\n".encode()


def _read_key(blocks: Sequence[tuple[str, str]]) -> PrivateKeyTypes:
    if not blocks:
        raise BundleError(f"it has no private key; {_JOIN}")
    if any(kind.startswith("ENCRYPTED") or "Proc-Type" in body for kind, body in blocks):
        raise BundleError("its private key is encrypted; decrypt it with openssl pkey -in FILE")
    if len({_pem(*block) for block in blocks}) > 1:
        raise BundleError("it has several private keys; keep the one of the certificate")
    if len(blocks[0][1]) > MAX_BUNDLE // 4:  # checking a huge RSA key takes minutes
        raise BundleError(f"its private key is too large; {_GOOD_KEYS}")
    try:
        return serialization.load_pem_private_key(_pem(*blocks[0]), None)
    except _UNREADABLE:
        raise BundleError(f"its private key is damaged or of a rare type; {_GOOD_KEYS}") from None


def _leaf(key: PrivateKeyTypes, certificates: Sequence[x509.Certificate]) -> x509.Certificate:
    if not certificates:
        raise BundleError(f"it has a private key but no certificate; {_JOIN}")
    matching = [cert for cert in certificates if cert.public_key() == key.public_key()]
    if not matching:
        raise BundleError("its private key belongs to none of its certificates")
    leaf = max(matching, key=lambda certificate: certificate.not_valid_after_utc)
    if leaf.public_key_algorithm_oid not in _KEY_TYPES:
        raise BundleError(f"browsers do not accept the type of its key; {_GOOD_KEYS}")
    return leaf


def _chain(
    leaf: x509.Certificate, certificates: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    chain = [leaf]
    candidates = [cert for cert in certificates if cert.subject != cert.issuer and cert != leaf]
    while issuers := [cert for cert in candidates if cert.subject == chain[-1].issuer]:
        chain.append(max(issuers, key=lambda certificate: certificate.not_valid_after_utc))
        candidates = [cert for cert in candidates if cert not in issuers]
    return chain


def _missing_issuer(leaf: x509.Certificate, certificates: Sequence[x509.Certificate]) -> str:
    """The issuer's name if the leaf has its URL (so it is no root) but the chain lacks it."""
    has_url = any(
        entry.access_method == oid.AuthorityInformationAccessOID.CA_ISSUERS
        for extension in leaf.extensions
        if isinstance(extension.value, x509.AuthorityInformationAccess)
        for entry in extension.value
    )
    if not has_url or any(certificate.subject == leaf.issuer for certificate in certificates):
        return ""
    return one_line(leaf.issuer.rfc4514_string())[:200]


def _require_strong(certificate: x509.Certificate) -> None:
    key, digest = certificate.public_key(), certificate.signature_hash_algorithm
    if isinstance(key, rsa.RSAPublicKey) and key.key_size not in _RSA_BITS:
        raise BundleError(f"it has an RSA key of {key.key_size} bits; {_GOOD_KEYS}")
    if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name not in _CURVES:
        raise BundleError(f"it has a key on the curve {key.curve.name}; {_GOOD_KEYS}")
    if digest is not None and digest.name in {"md5", "sha1"}:
        raise BundleError(f"it has a certificate signed with {digest.name}, which OpenSSL refuses")


def _server_names(leaf: x509.Certificate) -> tuple[str, ...]:
    names: list[str] = []
    servers = {
        oid.ExtendedKeyUsageOID.SERVER_AUTH,
        oid.ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE,
    }
    for extension in leaf.extensions:
        value = extension.value
        if isinstance(value, x509.SubjectAlternativeName):
            names += value.get_values_for_type(x509.DNSName)
        elif isinstance(value, x509.ExtendedKeyUsage) and servers.isdisjoint(value):
            raise BundleError("its certificate is not for servers (extendedKeyUsage serverAuth)")
    if not names:
        raise BundleError(
            "its certificate has no host name in subjectAltName, which browsers require; with "
            "openssl req, add -addext subjectAltName=DNS:NAME"
        )
    return tuple(name.lower() for name in names)
