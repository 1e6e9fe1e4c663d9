"""The cluster's own CA for the host names of routes, and the keys and requests for ACME.

This CA is not that of the nodes, so a browser that trusts it trusts no node's certificate.
"""

import base64
import hashlib
import json
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509 import oid

from swarmlet.model.https.certificates import DAY, CertificateIssuers, IssuedCertificate
from swarmlet.model.objects import Cluster, RootCa
from swarmlet.runtime.clock import Instant, Nanos
from swarmlet.runtime.plain_text import one_line
from swarmlet.security import ca

#: The lifetime of the own CA's certificates. With its backdating, one stays below the 825 days
#: that Apple's systems accept.
LIFETIME: Final = 365 * DAY

_MAX_COMMON_NAME: Final = 64


def create_issuers(cluster: Cluster, now: Instant) -> CertificateIssuers:
    """Create the own CA and the ACME account key. The root is valid since the cluster's start."""
    root = ca.create_root(
        now, replaces=cluster.root_ca, common_name=f"swarmlet routes {cluster.id[:12]}"
    )
    account_key = ca.new_key()
    return CertificateIssuers(
        root=root, account_key=account_key.decode(), thumbprint=_thumbprint(account_key)
    )


def _thumbprint(key_pem: bytes) -> str:
    """The thumbprint (RFC 7638) of a P-256 key, computed without the ACME library."""
    key = ca.load_key(key_pem)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    point = key.public_key().public_numbers()
    x, y = (_base64url(number.to_bytes(32)) for number in (point.x, point.y))
    jwk = json.dumps({"crv": "P-256", "kty": "EC", "x": x, "y": y}, separators=(",", ":"))
    return _base64url(hashlib.sha256(jwk.encode()).digest())


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def sign_host(
    root: RootCa, host: str, now: Instant, previous: IssuedCertificate | None = None
) -> IssuedCertificate:
    """Create a key and a certificate of the own CA.

    It also covers the last :data:`LIFETIME` of the ``previous`` one. So a leader whose clock is
    ahead or behind does not replace a valid certificate with an invalid one.
    """
    start, end = now - DAY, now + LIFETIME
    if previous is not None:
        start, end = min(start, previous.not_after - LIFETIME - DAY), max(end, previous.not_after)
    key = ca.new_key()
    profile = ca.CertificateProfile(
        "swarmlet",
        "",
        host if len(host) <= _MAX_COMMON_NAME else "",
        names=(x509.DNSName(host),),
        uses=(oid.ExtendedKeyUsageOID.SERVER_AUTH,),
    )
    chain = ca.sign(
        root, ca.signing_request(key), profile, now=Instant(start), lifetime=Nanos(end - start)
    )
    return describe("internal", key.decode(), chain)


def acme_request(key_pem: str, host: str) -> x509.CertificateSigningRequest:
    return (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
        .sign(ca.load_key(key_pem.encode()), hashes.SHA256())
    )


def renewal_id(chain: str) -> str:
    """The identifier of a certificate at its CA (RFC 9773, 4.1); "" if it has none."""
    leaf = x509.load_pem_x509_certificate(chain.encode())
    serial = leaf.serial_number.to_bytes(leaf.serial_number.bit_length() // 8 + 1, signed=True)
    for value in (extension.value for extension in leaf.extensions):
        if isinstance(value, x509.AuthorityKeyIdentifier) and value.key_identifier:
            return f"{_base64url(value.key_identifier)}.{_base64url(serial)}"
    return ""


def describe(source: str, key: str, chain: str) -> IssuedCertificate:
    """A key and its chain, with the issuer, the fingerprint and the dates of the certificate."""
    leaf = x509.load_pem_x509_certificate(chain.encode())
    start, end = ca.validity(chain)
    return IssuedCertificate(
        source=source,
        key=key,
        chain=chain,
        issuer=_issuer_name(leaf),
        fingerprint=leaf.fingerprint(hashes.SHA256()).hex(),
        not_before=start,
        not_after=end,
    )


def _issuer_name(certificate: x509.Certificate) -> str:
    parts = (
        str(attribute.value)
        for kind in (oid.NameOID.ORGANIZATION_NAME, oid.NameOID.COMMON_NAME)
        for attribute in certificate.issuer.get_attributes_for_oid(kind)
    )
    return one_line(" ".join(parts))[:100] or "an unnamed CA"
