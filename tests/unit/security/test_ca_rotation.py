"""CA rotation: TLS between nodes at different steps, and validation of an operator's CA."""

import datetime as dt
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec.structs import replace
from swarmlet.errors import InvalidInput
from swarmlet.model.objects import Cluster, JoinTokens, RootCa
from swarmlet.model.specs import CaConfig, ClusterSpec, Role
from swarmlet.runtime.clock import SECOND, Nanos, wall_clock
from swarmlet.security import ca, ca_rotation
from swarmlet.security.identity import Identity, IdentityFiles
from swarmlet.security.tls import AlpnProtocol, client_context, server_context

NOW = wall_clock()
DAY = Nanos(24 * 3600 * SECOND)
OLD = ca.create_root(NOW)
_NEXT = ca.create_root(NOW)
NEXT = replace(_NEXT, cross=ca.cross_certify(OLD, _NEXT, NOW))


def _files(folder: Path, *, trusted: RootCa, issuer: RootCa) -> IdentityFiles:
    key = ca.new_key()
    subject = ca.CertificateSubject("m1", Role.MANAGER, "c1")
    cert = ca.issue(issuer, ca.signing_request(key), subject, now=NOW, lifetime=DAY)
    files = IdentityFiles(folder)
    files.save(Identity("m1", Role.MANAGER, "c1", key.decode(), cert, trusted.cert))
    loaded = files.load()
    assert loaded is not None
    assert loaded.cert == cert
    return files


def _shake_hands(client: IdentityFiles, server: IdentityFiles) -> None:
    ca_rotation.handshake_in_memory(
        client_context(client, AlpnProtocol.RAFT), server_context(server), "m1"
    )


@pytest.mark.parametrize("client", [(OLD, OLD), (OLD, NEXT), (NEXT, NEXT)])
@pytest.mark.parametrize("server", [(OLD, OLD), (OLD, NEXT), (NEXT, NEXT)])
def test_nodes_at_most_one_rotation_step_apart_can_connect(client, server, tmp_path):
    """Each node goes through three (trusted root, issuer) pairs; the first and last conflict.

    That is why a rotation waits for every node before its last step.
    """
    ends = (
        _files(tmp_path / "client", trusted=client[0], issuer=client[1]),
        _files(tmp_path / "server", trusted=server[0], issuer=server[1]),
    )
    if {client, server} == {(OLD, OLD), (NEXT, NEXT)}:
        with pytest.raises(ssl.SSLError, match="verify failed"):
            _shake_hands(*ends)
    else:
        _shake_hands(*ends)


def _external_ca(
    *,
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | None = None,
    signer: ec.EllipticCurvePrivateKey | None = None,
    days: int = 365,
    is_ca: bool = True,
    path_length: int | None = None,
    identified: bool = True,
    more: x509.ExtensionType | None = None,
) -> CaConfig:
    """A CA certificate like one of ``openssl req -x509``, with the given deviations."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "ours")])
    start = dt.datetime.fromtimestamp(NOW / SECOND, dt.UTC) - dt.timedelta(days=10)
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(start)
        .not_valid_after(start + dt.timedelta(days=days))
        .add_extension(x509.BasicConstraints(is_ca, path_length), critical=True)
    )
    if identified:
        identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        builder = builder.add_extension(identifier, critical=False)
    if more is not None:
        builder = builder.add_extension(more, critical=True)
    ed = isinstance(key, ed25519.Ed25519PrivateKey)
    cert = builder.sign(signer or key, None if ed else hashes.SHA256())
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return CaConfig(signing_ca_cert=ca.as_pem(cert), signing_ca_key=private.decode())


def _load(config: CaConfig, current: RootCa | None = None) -> RootCa:
    return ca_rotation.load_external_root(ClusterSpec(ca_config=config), NOW, current)


def test_external_rsa_root_is_accepted_and_can_be_rotated(tmp_path):
    config = _external_ca(key=rsa.generate_private_key(65537, 2048))
    ours = _load(config)
    successor = replace(_NEXT, cross=ca.cross_certify(ours, _NEXT, NOW))
    _shake_hands(
        _files(tmp_path / "client", trusted=ours, issuer=ours),
        _files(tmp_path / "server", trusted=ours, issuer=successor),
    )


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (lambda: CaConfig(signing_ca_cert="x", signing_ca_key="y"), "cannot be read"),
        (lambda: _external_ca(key=ed25519.Ed25519PrivateKey.generate()), "neither an ECDSA nor"),
        (lambda: replace(_external_ca(), signing_ca_key=ca.new_key().decode()), "not that of"),
        (
            lambda: _external_ca(signer=ec.generate_private_key(ec.SECP256R1())),
            "not signed by itself",
        ),
        (lambda: _external_ca(days=5), "not valid now"),
        (lambda: _external_ca(is_ca=False), "cannot sign another CA"),
        (lambda: _external_ca(path_length=0), "cannot sign another CA"),
        (lambda: _external_ca(identified=False), "lacks an extension"),
    ],
)
def test_unsuitable_root_certificate_is_refused_with_the_reason(config, reason):
    with pytest.raises(InvalidInput, match=reason):
        _load(config())


_FOR_CLIENTS = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
_FOR_ANOTHER = x509.NameConstraints([x509.DNSName("corp.example")], None)
_SIGNS_NOTHING = x509.KeyUsage(
    digital_signature=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=False,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)


@pytest.mark.parametrize("current", [None, OLD])
@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (lambda: _external_ca(more=_FOR_ANOTHER), "permitted subtree violation"),
        (lambda: _external_ca(more=_FOR_CLIENTS), "purpose"),
        (lambda: _external_ca(more=_SIGNS_NOTHING), "each other"),
        (lambda: _external_ca(key=rsa.generate_private_key(65537, 1024)), "key too small"),
    ],
)
def test_a_ca_under_which_no_node_could_talk_to_another_is_refused(config, reason, current):
    """It would lock out the whole cluster, with no way to undo the change."""
    with pytest.raises(InvalidInput, match=reason):
        _load(config(), current)


def test_root_that_expires_before_node_certificates_is_refused():
    """All certificates would become invalid at once, before any node renews its own."""
    config = _external_ca(days=40)  # thirty are left
    with pytest.raises(InvalidInput, match="expires before"):
        _load(config)
    _load(replace(config, node_cert_expiry=29 * DAY))


def test_rotation_can_be_cancelled_even_if_the_current_root_fails_validation():
    config = _external_ca(days=40)
    current = RootCa(cert=config.signing_ca_cert, key=config.signing_ca_key)
    cluster = Cluster(
        id="c1",
        spec=ClusterSpec(),
        root_ca=current,
        next_ca=_NEXT,
        tokens=JoinTokens(worker="", manager=""),
    )
    assert ca_rotation.apply_ca_config(cluster, ClusterSpec(ca_config=config), NOW).next_ca is None
