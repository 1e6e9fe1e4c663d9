"""TLS contexts. One port serves every purpose: ALPN names the protocol and its version.

TLS 1.3 only, and only the cluster's CA. The handshake requests a certificate but does not require
one, because a joining machine has none yet: each protocol's handler checks what it needs. Between
nodes the handshake also ignores dates. :mod:`swarmlet.rpc.listener` checks them, because an expired
certificate still allows its own renewal (docs/design/security.md).
"""

import enum
import os
import ssl
from typing import Final

from swarmlet.runtime.system_calls import memfd_create
from swarmlet.security.dates import CertificateDates
from swarmlet.security.identity import Identity, IdentityFiles

#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python has no name for.
_AT_ANY_TIME: Final = ssl.VerifyFlags(0x200000)


class AlpnProtocol(enum.StrEnum):
    """The protocols on a node's port; the number is the protocol's version."""

    JOIN = "swarmlet-join/1"  # no certificate needed: the CA, and a certificate for a token
    AGENT = "swarmlet-agent/1"  # any node: sessions with the dispatcher
    MANAGER = "swarmlet-manager/1"  # any node: renewal; managers: forwarded proposals, membership
    RAFT = "swarmlet-raft/1"  # managers only
    PROBE = "swarmlet-probe/1"  # any node: reachability checks
    ENGINE = "swarmlet-engine/1"  # managers only: HTTP to the node's engine about its tasks
    BULK = "swarmlet-bulk/1"  # any node: a call or a stream of rpc/nodes.py


class NodeContext(ssl.SSLContext):
    """A TLS context between nodes. ``own_dates`` are the dates of its own certificate, if any."""

    own_dates: CertificateDates | None = None

    def load_identity(self, files: IdentityFiles) -> None:
        """Load this node's certificate and key, and trust its CA."""
        files.load_into(self)
        self.load_verify_locations(files.ca)
        self.verify_flags |= _AT_ANY_TIME
        self.own_dates = CertificateDates.of(files.node.read_text())


def server_context(files: IdentityFiles) -> ssl.SSLContext:
    context = NodeContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_identity(files)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.num_tickets = 0  # no node resumes a session, and tickets take a millisecond
    context.set_alpn_protocols(list(AlpnProtocol))
    return context


def _dialling_context(protocol: AlpnProtocol) -> NodeContext:
    context = NodeContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols([protocol])
    # With OpenSSL 3.0 a handshake costs both sides less than half if the client offers one group.
    # Every TLS 1.3 server has this one. From 3.5 on the default stays, because it is post-quantum.
    if ssl.OPENSSL_VERSION_INFO < (3, 5):
        context.set_ecdh_curve("prime256v1")
    return context


def client_context(files: IdentityFiles, protocol: AlpnProtocol) -> ssl.SSLContext:
    """The TLS context for dialling a node: presents this node's certificate, checks name and CA."""
    context = _dialling_context(protocol)
    context.load_identity(files)
    return context


def joining_context(ca_pem: str | None) -> ssl.SSLContext:
    """The TLS context of a joining machine, which has no certificate yet.

    If ``ca_pem`` is None, nothing is verified: the caller requests the CA, compares its digest with
    the token's, and verifies the peer's certificate before it sends anything else.
    """
    context = _dialling_context(AlpnProtocol.JOIN)
    if ca_pem is None:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        context.load_verify_locations(cadata=ca_pem)
        context.verify_flags |= _AT_ANY_TIME
    return context


def unsaved_context(identity: Identity) -> ssl.SSLContext:
    """The TLS context for calling a manager with an identity that is not on the disk."""
    context = _dialling_context(AlpnProtocol.MANAGER)
    _load_pair(context, identity.key.encode(), identity.cert)
    context.load_verify_locations(cadata=identity.ca)
    context.verify_flags |= _AT_ANY_TIME
    return context


def api_context(key: bytes, cert: str, ca_pem: str) -> ssl.SSLContext:
    """The TLS context of the API on TCP: clients must present a certificate of the cluster's CA.

    Session tickets are off, so each connection presents it. Its expiry is checked against the
    cluster's list of clients, not here.
    """
    context = browser_context(key, cert)
    context.load_verify_locations(cadata=ca_pem)
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _AT_ANY_TIME
    return context


def browser_context(key: bytes, cert: str) -> ssl.SSLContext:
    """The TLS context of an HTTP server that requests no certificate, such as the web page."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    context.set_alpn_protocols(["http/1.1"])
    _load_pair(context, key, cert)
    return context


def _load_pair(context: ssl.SSLContext, key: bytes, cert: str) -> None:
    with os.fdopen(memfd_create("swarmlet-key"), "wb") as file:  # OpenSSL reads files only
        file.write(key + cert.encode())
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
