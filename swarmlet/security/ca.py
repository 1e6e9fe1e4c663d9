"""The cluster's certificate authority: root, signing requests, node certificates.

ECDSA P-256 throughout. A node certificate names its holder in the subject, as swarmkit's do: ``O``
is the cluster, ``OU`` the role (``swarm-manager`` or ``swarm-worker``), ``CN`` the node. Role and
node are also its DNS names, so that TLS itself verifies the peer's role or identity. If the CA
replaced another, its cross certificate follows the node's (:mod:`.ca_rotation`).
"""

import datetime as dt
import functools
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, NoEncryption
from cryptography.x509 import oid, verification

from swarmlet.errors import Damaged, InvalidInput
from swarmlet.model.objects import Credentials, RootCa
from swarmlet.model.specs import Role
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security.tokens import digest_of

#: The root outlives any cluster (swarmkit's figure).
ROOT_LIFE: Final = dt.timedelta(days=20 * 365)

#: Certificates begin to be valid a little in the past: clocks differ.
BACKDATE: Final = dt.timedelta(hours=1)

#: The DN qualifier of a certificate whose dates no second clock has confirmed (:mod:`.dates`).
_PROVISIONAL: Final = "provisional"

_BEGIN: Final = "-----BEGIN CERTIFICATE-----"

MANAGER_NAME: Final = "swarm-manager"
WORKER_NAME: Final = "swarm-worker"
_OU: Final = {Role.MANAGER: MANAGER_NAME, Role.WORKER: WORKER_NAME}


class CertificateSubject(msgspec.Struct, frozen=True):
    node_id: str
    role: Role
    cluster_id: str


def _time(now: Instant) -> dt.datetime:
    return dt.datetime.fromtimestamp(now / 1e9, dt.UTC)


def _name(organization: str, unit: str, common: str, qualifier: str = "") -> x509.Name:
    parts = [
        (oid.NameOID.ORGANIZATION_NAME, organization),
        (oid.NameOID.ORGANIZATIONAL_UNIT_NAME, unit),
        (oid.NameOID.COMMON_NAME, common),
        (oid.NameOID.DN_QUALIFIER, qualifier),
    ]
    return x509.Name([x509.NameAttribute(kind, value) for kind, value in parts if value])


def new_key() -> bytes:
    """Generate an ECDSA P-256 private key, as PEM."""
    return key_as_pem(ec.generate_private_key(ec.SECP256R1()))


def key_as_pem(key: PrivateKeyTypes, password: str = "") -> bytes:
    """Encode a private key as OpenSSL reads it (PKCS #8); encrypted if there is a password."""
    encryption = BestAvailableEncryption(password.encode()) if password else NoEncryption()
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey:
    """Parse a PEM private key. Raises Damaged if it is neither ECDSA nor RSA."""
    key = serialization.load_pem_private_key(pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise Damaged("the private key is neither an ECDSA nor an RSA key")
    return key


def _root_dates(now: Instant, replaces: RootCa | None) -> tuple[dt.datetime, dt.datetime]:
    start, end = _time(now) - BACKDATE, _time(now) + ROOT_LIFE
    if replaces is None:
        return start, end
    old_start, old_end = map(_time, validity(replaces.cert))
    return min(start, old_start), max(end, old_end)


def create_root(
    now: Instant, *, replaces: RootCa | None = None, common_name: str = "swarm-ca"
) -> RootCa:
    """Create a self-signed root, whose validity covers that of the root it ``replaces``."""
    key = new_key()
    private = load_key(key)
    name = _name("", "", common_name)
    start, end = _root_dates(now, replaces)
    cert = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(private.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(
            x509.SubjectKeyIdentifier.from_public_key(private.public_key()), critical=False
        )
        .sign(private, hashes.SHA256())
    )
    return RootCa(cert=as_pem(cert), key=key.decode())


def cross_certify(old: RootCa, new: RootCa, now: Instant) -> str:
    """The new root's key signed by the old root, as PEM; valid as long as the new root."""
    issuer = _load_certificate(old.cert)
    successor = _load_certificate(new.cert)
    cert = (
        x509.CertificateBuilder()
        .subject_name(successor.subject)
        .issuer_name(issuer.subject)
        .public_key(successor.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(_time(now) - BACKDATE, successor.not_valid_before_utc))
        .not_valid_after(successor.not_valid_after_utc)  # the old root may have expired
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(_key_identifier(successor), critical=False)
        .add_extension(_issued_by(issuer), critical=False)
        .sign(load_key(old.key.encode()), hashes.SHA256())
    )
    return as_pem(cert)


def _key_identifier(cert: x509.Certificate) -> x509.SubjectKeyIdentifier:
    return cert.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value


def _issued_by(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """The authority key identifier, by which TLS distinguishes CAs of the same name."""
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(_key_identifier(issuer))


def as_pem(cert: x509.Certificate) -> str:
    return cert.public_bytes(serialization.Encoding.PEM).decode()


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


@functools.lru_cache(maxsize=32)  # a node checks the dates of its certificate every few seconds
def _load_certificate(pem: str) -> x509.Certificate:
    """The first certificate of a PEM text, unverified. Raises ValueError."""
    if _BEGIN not in pem:
        raise ValueError("it has no certificate in PEM form")
    try:
        return x509.load_pem_x509_certificate(pem.encode())
    except (ValueError, x509.InvalidVersion) as exc:
        raise ValueError("its certificate is damaged") from exc


def _subject_part(cert_pem: str, kind: x509.ObjectIdentifier) -> str:
    parts = _load_certificate(cert_pem).subject.get_attributes_for_oid(kind)
    return str(parts[0].value) if parts else ""


@functools.lru_cache(maxsize=16)  # a cluster has few CAs, and needs their digests at every change
def digest(ca_pem: str) -> str:
    """The digest of a CA certificate as join tokens carry it."""
    try:
        return digest_of(_load_certificate(ca_pem).fingerprint(hashes.SHA256()))
    except ValueError as exc:
        raise InvalidInput("the certificate authority cannot be read") from exc


def first_certificate(pem: str) -> str:
    """The first certificate of a PEM text, without any surrounding text."""
    return as_pem(_load_certificate(pem))


def credentials(trusted: str, chain: str) -> Credentials:
    """Digests of a node's root CA and of its cross-signed CA, if any, to track a CA rotation."""
    _, mark, cross = chain.partition(_BEGIN)[2].partition(_BEGIN)
    return Credentials(digest(trusted), digest(mark + cross) if cross else "")


def signing_request(key_pem: bytes) -> bytes:
    """Create a certificate signing request without names: the CA sets those."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(load_key(key_pem), hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


@functools.lru_cache(maxsize=16)  # a join reads its request before and after its commit
def load_request(csr_pem: bytes) -> x509.CertificateSigningRequest:
    """Parse a signing request. Raises InvalidInput if it is malformed or wrongly signed."""
    try:
        csr = x509.load_pem_x509_csr(csr_pem)
        genuine = csr.is_signature_valid
    except ValueError as exc:
        raise InvalidInput("the certificate signing request cannot be read") from exc
    if not genuine:
        raise InvalidInput("the certificate signing request is not signed by its own key")
    return csr


class CertificateProfile(NamedTuple):
    """The subject, server names and extended key usages of a certificate to be issued."""

    organization: str
    unit: str
    common: str
    names: Sequence[x509.GeneralName]
    uses: Sequence[x509.ObjectIdentifier]
    provisional: bool = False


def issue(
    root: RootCa,
    csr_pem: bytes,
    subject: CertificateSubject,
    *,
    now: Instant,
    lifetime: Nanos,
    provisional: bool = False,
) -> str:
    """Issue a node's certificate for its signing request; see :func:`sign`."""
    unit = _OU[subject.role]
    profile = CertificateProfile(
        subject.cluster_id,
        unit,
        subject.node_id,
        names=(x509.DNSName(unit), x509.DNSName(subject.node_id)),
        uses=(oid.ExtendedKeyUsageOID.SERVER_AUTH, oid.ExtendedKeyUsageOID.CLIENT_AUTH),
        provisional=provisional,
    )
    return sign(root, csr_pem, profile, now=now, lifetime=lifetime)


@functools.lru_cache(maxsize=1)
def _load_issuer(
    root: RootCa,
) -> tuple[x509.Name, x509.AuthorityKeyIdentifier, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey]:
    cert = _load_certificate(root.cert)
    return cert.subject, _issued_by(cert), load_key(root.key.encode())


def sign(
    root: RootCa, csr_pem: bytes, profile: CertificateProfile, *, now: Instant, lifetime: Nanos
) -> str:
    """Sign a request: a PEM certificate for ``profile``, valid for ``lifetime`` from ``now``.

    The cross certificate of the CA follows it, if there is one. Raises as ``load_request`` does.
    """
    csr = load_request(csr_pem)
    issuer, key_identifier, key = _load_issuer(root)
    start = _time(now)
    qualifier = _PROVISIONAL if profile.provisional else ""
    builder = (
        x509.CertificateBuilder()
        .subject_name(_name(profile.organization, profile.unit, profile.common, qualifier))
        .issuer_name(issuer)
        .public_key(csr.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start - BACKDATE)
        .not_valid_after(start + dt.timedelta(microseconds=lifetime // 1000))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(profile.uses), critical=False)
        .add_extension(key_identifier, critical=False)
    )
    if profile.names:
        names = x509.SubjectAlternativeName(profile.names)
        builder = builder.add_extension(names, critical=False)
    return as_pem(builder.sign(key, hashes.SHA256())) + root.cross


def subject_of_pem(cert_pem: str) -> CertificateSubject:
    """The subject of a certificate. Raises ValueError, or InvalidInput if it is not a node's."""
    unit = _subject_part(cert_pem, oid.NameOID.ORGANIZATIONAL_UNIT_NAME)
    role = next((role for role, name in _OU.items() if name == unit), None)
    if role is None:
        raise InvalidInput("the certificate is not that of a node")
    node_id = _subject_part(cert_pem, oid.NameOID.COMMON_NAME)
    return CertificateSubject(node_id, role, _subject_part(cert_pem, oid.NameOID.ORGANIZATION_NAME))


def validity(cert_pem: str) -> tuple[Instant, Instant]:
    """The start and the end of a certificate's validity, from 1970 to 2262. Raises ValueError."""
    cert = _load_certificate(cert_pem)
    dates = cert.not_valid_before_utc, cert.not_valid_after_utc
    start, end = (min(max(int(date.timestamp()), 0), 2**63 // SECOND) for date in dates)
    return Instant(start * SECOND), Instant(end * SECOND)


def is_provisional(cert_pem: str) -> bool:
    """Whether a certificate is marked as dated by one clock that no other node confirmed."""
    return _subject_part(cert_pem, oid.NameOID.DN_QUALIFIER) == _PROVISIONAL


def certifies_manager(ca_pem: str, cert_pem: str, now: Instant) -> bool:
    """Whether a certificate is a manager's, is valid now, and was signed by this CA itself."""
    store = verification.Store([_load_certificate(ca_pem)])
    policy = verification.PolicyBuilder().store(store).time(_time(now))
    try:
        verifier = policy.build_server_verifier(x509.DNSName(MANAGER_NAME))
        verifier.verify(_load_certificate(cert_pem), [])
        return _subject_part(cert_pem, oid.NameOID.ORGANIZATIONAL_UNIT_NAME) == MANAGER_NAME
    except (ValueError, verification.VerificationError):
        return False


def issuer_info(ca_pem: str) -> tuple[bytes, bytes]:
    """(subject, public key) of a CA as DER: ``TLSInfo`` of the Engine API."""
    cert = _load_certificate(ca_pem)
    key = cert.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return cert.subject.public_bytes(), key
