"""All that a worker needs of ``cryptography``, as functions and as a program (:mod:`.key_process`).

The program reads a function's name and arguments as JSON, and writes the result. It imports nothing
of swarmlet. After an upgrade an older daemon runs this file: rename a function that changes.
"""

# ruff: noqa: PLC0415 - importing this module must not load the library

import base64
import datetime as dt
import json
import sys


def new_key() -> str:
    """Generate an ECDSA P-256 private key, as PEM."""
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def signing_request(key_pem: str) -> str:
    """Create a certificate signing request without names: the CA sets those."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, rsa

    key = serialization.load_pem_private_key(key_pem.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey)
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def new_key_and_request() -> tuple[str, str]:
    """Generate a node's private key and its signing request."""
    key = new_key()
    return key, signing_request(key)


def certifies(ca_pem: str, cert_pem: str, unit: str, now: int) -> bool:
    """Whether a certificate has this role, is valid now, and was signed by this CA itself."""
    from cryptography import x509
    from cryptography.x509 import verification

    store = verification.Store([x509.load_pem_x509_certificate(ca_pem.encode())])
    time = dt.datetime.fromtimestamp(now / 1e9, dt.UTC)
    policy = verification.PolicyBuilder().store(store).time(time)
    try:
        cert = x509.load_pem_x509_certificate(cert_pem.encode())
        policy.build_server_verifier(x509.DNSName(unit)).verify(cert, [])
        units = cert.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME)
    except (ValueError, x509.InvalidVersion, verification.VerificationError):
        return False
    return bool(units) and units[0].value == unit


def prepare_join(ca_pem: str, cert_pem: str, unit: str, now: int) -> tuple[str, str, bool]:
    """The results of :func:`new_key_and_request` and :func:`certifies`, from one process."""
    return *new_key_and_request(), certifies(ca_pem, cert_pem, unit, now)


# Curve25519 keys in WireGuard's format: base64 of the raw bytes.


def new_tunnel_key() -> tuple[str, str]:
    """Generate a WireGuard private key and its public key."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    private = base64.b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()
    return private, public_tunnel_key(private)


def public_tunnel_key(private: str) -> str:
    """Derive the public key from a WireGuard private key; "" for an invalid key."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    try:
        key = X25519PrivateKey.from_private_bytes(base64.b64decode(private, validate=True))
    except ValueError:
        return ""
    return base64.b64encode(key.public_key().public_bytes_raw()).decode()


if __name__ == "__main__":
    sys.path[:], name, arguments = json.load(sys.stdin)
    json.dump(globals()[name](*arguments), sys.stdout)
