"""Rotation of the certificate authority, and validation of a new root.

First all nodes trust the current root. Then the new root issues their certificates, each sent with
its cross certificate (the new key, signed by the old root), so that old and new ones are trusted
everywhere. When all nodes have a new one, they trust the new root. See docs/design/security.md.
"""

import ssl
import tempfile
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from cryptography import exceptions, x509
from msgspec.structs import replace

from swarmlet.errors import Damaged, InvalidInput
from swarmlet.model.defaults import cert_expiry
from swarmlet.model.objects import Cluster, Credentials, Node, RootCa
from swarmlet.model.specs import CaConfig, ClusterSpec, Role
from swarmlet.runtime.clock import Instant, Nanos, Rng
from swarmlet.security import ca, tokens
from swarmlet.security.identity import IdentityFiles
from swarmlet.security.tls import AlpnProtocol, client_context, server_context

_CA_HINT = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 7300 "
    "-subj /CN=swarm-ca -keyout ca.key -out ca.pem makes one"
)


def apply_ca_config(cluster: Cluster, spec: ClusterSpec, now: Instant) -> Cluster:
    """The cluster with this spec, and with a next CA if the spec requests a rotation.

    A new rotation replaces an unfinished one, and naming the current CA cancels it. Raises
    InvalidInput for an unsuitable CA.
    """
    config, before = spec.ca_config or CaConfig(), cluster.spec.ca_config or CaConfig()
    # Clients that do not know this field send 0, which requests no change.
    count = config.force_rotate or before.force_rotate
    successor = cluster.next_ca
    if config.signing_ca_cert:
        is_current = _read(config).cert == cluster.root_ca.cert
        successor = None if is_current else load_external_root(spec, now, cluster.root_ca)
    elif count != before.force_rotate:
        successor = ca.create_root(now, replaces=cluster.root_ca)
    if count != config.force_rotate:
        spec = replace(spec, ca_config=replace(config, force_rotate=count))
    return replace(cluster, spec=without_key(spec), next_ca=successor)


def initial_root(spec: ClusterSpec, now: Instant) -> RootCa:
    """The CA of a new cluster: the operator's, or a new one. Raises InvalidInput if unsuitable."""
    config = spec.ca_config
    return (
        load_external_root(spec, now) if config and config.signing_ca_cert else ca.create_root(now)
    )


def without_key(spec: ClusterSpec) -> ClusterSpec:
    """A spec without the CA's certificate and key, which the cluster stores separately."""
    if spec.ca_config is None:
        return spec
    return replace(spec, ca_config=replace(spec.ca_config, signing_ca_cert="", signing_ca_key=""))


def desired_credentials(cluster: Cluster) -> Credentials:
    """The digests of the root and the cross certificate that every node should have now."""
    cross = cluster.issuer.cross
    return Credentials(ca.digest(cluster.root_ca.cert), ca.digest(cross) if cross else "")


def may_sign_for_itself(cluster: Cluster, own: Credentials) -> bool:
    """Whether a manager's state names the CA of its certificate, or the successor of that CA.

    A replica that is still catching up may hold a CA that the other nodes no longer accept.
    """
    desired = desired_credentials(cluster)
    is_successor = cluster.issuer != cluster.root_ca and desired.root == own.root
    return is_successor or desired.cross == own.cross


def advance(cluster: Cluster, nodes: Iterable[Node], now: Instant, rng: Rng) -> Cluster | None:
    """The cluster after the next step of its CA rotation; None while a node is not ready.

    The rotation also waits for a node that is down, which would otherwise be locked out for good.
    """
    successor = cluster.next_ca
    if successor is None:
        return None
    target = desired_credentials(cluster)
    reported = [node.description.credentials if node.description else None for node in nodes]
    # a node that has left needs no certificate
    issued = [credentials for credentials in reported if credentials != Credentials()]
    if not successor.cross:
        if any(credentials is None or credentials.root != target.root for credentials in issued):
            return None
        return replace(cluster, next_ca=_cross_sign(cluster.root_ca, successor, now))
    if any(credentials is None or credentials.cross != target.cross for credentials in issued):
        return None
    pair = tokens.new_pair(ca.digest(successor.cert), rng)
    return replace(cluster, root_ca=successor, next_ca=None, tokens=pair)


def load_external_root(spec: ClusterSpec, now: Instant, current: RootCa | None = None) -> RootCa:
    """Read and validate an operator's CA, which replaces ``current``. Raises InvalidInput."""
    root = _read(spec.ca_config or CaConfig())
    cert = x509.load_pem_x509_certificate(root.cert.encode())
    reason = _root_problem(cert, now, cert_expiry(spec))
    if not reason and (problem := handshake_problem(root, current, now)):
        reason = f"would keep all nodes from connecting to each other: {problem}"
    if reason:
        raise InvalidInput(f"the CA certificate {reason}", advice=_CA_HINT)
    return root


def _read(config: CaConfig) -> RootCa:
    """Parse a certificate and its matching key, without further checks. Raises InvalidInput."""
    try:
        cert = x509.load_pem_x509_certificate(config.signing_ca_cert.encode())
        key = ca.load_key(config.signing_ca_key.encode())
    except (ValueError, TypeError, exceptions.UnsupportedAlgorithm, Damaged) as exc:
        raise InvalidInput(
            f"the CA certificate or its key cannot be read: {exc}",
            advice=f"give both as PEM, the key unencrypted; {_CA_HINT}",
        ) from exc
    if key.public_key() != cert.public_key():
        raise InvalidInput("the CA key is not that of the CA certificate")
    return RootCa(cert=ca.as_pem(cert), key=config.signing_ca_key.strip() + "\n")


def _root_problem(cert: x509.Certificate, now: Instant, node_cert_lifetime: Nanos) -> str:
    """Why a certificate cannot be a cluster's root; "" when it can."""
    try:
        cert.verify_directly_issued_by(cert)
        constraints = cert.extensions.get_extension_for_class(x509.BasicConstraints).value
        cert.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
    except (ValueError, TypeError, exceptions.InvalidSignature):
        return "is not signed by itself: only a root can be the cluster's CA"
    except x509.ExtensionNotFound as exc:
        return f"lacks an extension that a CA needs: {exc}"
    start, end = ca.validity(ca.as_pem(cert))
    if not start <= now < end:
        return "is not valid now"
    if end <= now + node_cert_lifetime:
        return "expires before the certificates that it would sign for nodes (see --cert-expiry)"
    if not constraints.ca or constraints.path_length == 0:
        return "cannot sign another CA, but a later rotation of the CA needs that"
    return ""


# --- trial --------------------------------------------------------------------------------------
# OpenSSL has many requirements for a CA: name constraints, key usages, key strength. Instead of
# repeating them here, a new CA is tested by TLS handshakes in memory between two trial nodes.

#: The number of rounds after which both ends have completed a handshake.
_HANDSHAKE_ROUNDS: Final = 3


def handshake_problem(root: RootCa, current: RootCa | None, now: Instant) -> str:
    """OpenSSL's error if nodes could not connect to each other under this CA; else "".

    ``current`` is the CA that it is to replace, if any.
    """
    dialling = partial(client_context, protocol=AlpnProtocol.PROBE)
    with tempfile.TemporaryDirectory() as directory:
        for step, (trusted, issuer) in enumerate(_steps(root, current, now)):
            manager, worker = (
                _write_identity(Path(directory, f"{step}-{role}"), role, trusted, issuer, now)
                for role in (Role.MANAGER, Role.WORKER)
            )
            try:
                handshake_in_memory(dialling(worker), server_context(manager), ca.MANAGER_NAME)
                handshake_in_memory(dialling(manager), server_context(worker), ca.WORKER_NAME)
            except ssl.SSLCertVerificationError as exc:
                return exc.verify_message
            except ssl.SSLError as exc:
                return (exc.reason or str(exc)).replace("_", " ").lower()
    return ""


def _steps(root: RootCa, current: RootCa | None, now: Instant) -> Iterator[tuple[RootCa, RootCa]]:
    """Yield (trusted root, issuing CA) for each stage of rotating to ``root`` and away again."""
    if current is not None:
        next_root = _cross_sign(current, root, now)
        yield current, next_root
        yield root, next_root
    yield root, root
    yield root, _cross_sign(root, ca.create_root(now), now)


def _cross_sign(old: RootCa, new: RootCa, now: Instant) -> RootCa:
    return replace(new, cross=ca.cross_certify(old, new, now))


def _write_identity(
    folder: Path, role: Role, trusted: RootCa, issuer: RootCa, now: Instant
) -> IdentityFiles:
    """Write the identity files of a trial node, without fsync.

    The certificate expires at once, so it cannot be misused; nodes check dates after the handshake.
    """
    key, subject = ca.new_key(), ca.CertificateSubject("trial", role, "trial")
    cert = ca.issue(issuer, ca.signing_request(key), subject, now=now, lifetime=Nanos(0))
    files = IdentityFiles(folder)
    folder.mkdir()
    files.node.write_text(key.decode() + cert)
    files.ca.write_text(trusted.cert)
    return files


def handshake_in_memory(caller: ssl.SSLContext, server: ssl.SSLContext, name: str) -> None:
    """Run a TLS handshake in memory that verifies both certificates. Raises SSLError."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        caller.wrap_bio(to_client, to_server, server_hostname=name),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    for _ in range(_HANDSHAKE_ROUNDS):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
