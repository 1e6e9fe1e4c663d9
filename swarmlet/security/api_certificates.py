"""Certificates for the API on TCP: those of clients, and the managers' server certificate.

The cluster's CA issues both, but their organizational units name no role, so the port between nodes
refuses them. The API accepts only the clients on its list, so it refuses nodes.
"""

import ipaddress
from collections.abc import Iterable
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.x509 import oid

from swarmlet.model.objects import ApiClient, Cluster, RootCa
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security import ca

CLIENT_UNIT: Final = "swarm-client"
API_UNIT: Final = "swarm-api"

#: The lifetime of a server certificate. A manager renews it long before (api/tcp_server.py), so
#: this only has to cover clock differences.
_SERVER_LIFETIME: Final = Nanos(7 * 24 * 3600 * SECOND)


class KeyPair(NamedTuple):
    """A private key and its certificate, as PEM."""

    key: bytes
    cert: str


def issue_client(
    cluster: Cluster, csr_pem: bytes, name: str, *, now: Instant, lifetime: Nanos
) -> str:
    """Issue a client's certificate for its signing request. Raises InvalidInput.

    A certificate issued during a CA rotation stays valid afterwards; see :func:`root_digests`.
    """
    profile = ca.CertificateProfile(
        cluster.id,
        CLIENT_UNIT,
        name,
        names=(),
        uses=(oid.ExtendedKeyUsageOID.CLIENT_AUTH,),
    )
    return ca.sign(cluster.issuer, csr_pem, profile, now=now, lifetime=lifetime)


def root_digests(cluster: Cluster) -> tuple[str, ...]:
    """Digests of the roots that verify a certificate issued now: the current and the next CA."""
    return tuple(dict.fromkeys(ca.digest(root.cert) for root in (cluster.root_ca, cluster.issuer)))


def has_retired_issuer(client: ApiClient, cluster: Cluster) -> bool:
    """Whether the CA of a client's certificate was replaced, so that no manager accepts it."""
    return ca.digest(cluster.root_ca.cert) not in client.roots


def is_authorized(client: ApiClient, cluster: Cluster, now: Instant) -> bool:
    """Whether a client may use the API: its certificate has not expired, and its CA is current."""
    return client.expires_at > now and not has_retired_issuer(client, cluster)


def server_pair(
    cluster: Cluster,
    hosts: Iterable[str],
    *,
    now: Instant,
    root: RootCa | None = None,
    lifetime: int = _SERVER_LIFETIME,
) -> KeyPair:
    """Create a manager's key and server certificate for these host names and addresses.

    The cluster's CA signs it, unless another ``root`` is given.
    """
    key = ca.new_key()
    profile = ca.CertificateProfile(
        cluster.id,
        API_UNIT,
        API_UNIT,
        names=[_general_name(host) for host in dict.fromkeys(hosts)],
        uses=(oid.ExtendedKeyUsageOID.SERVER_AUTH,),
    )
    request = ca.signing_request(key)
    return KeyPair(
        key, ca.sign(root or cluster.root_ca, request, profile, now=now, lifetime=Nanos(lifetime))
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def serial_of_pem(cert_pem: str) -> str:
    """The serial number of a certificate, as :class:`~swarmlet.model.objects.ApiClient` has it."""
    return f"{x509.load_pem_x509_certificate(cert_pem.encode()).serial_number:x}"


def common_name(cert_der: bytes) -> str:
    """The name of the client or the ID of the node in a verified certificate."""
    subject = x509.load_der_x509_certificate(cert_der).subject
    return "".join(
        str(name.value) for name in subject.get_attributes_for_oid(oid.NameOID.COMMON_NAME)
    )


def serial_of_client(cert_der: bytes) -> str:
    """The serial number of a verified certificate; "" if it is not an API client's."""
    cert = x509.load_der_x509_certificate(cert_der)
    units = cert.subject.get_attributes_for_oid(oid.NameOID.ORGANIZATIONAL_UNIT_NAME)
    is_client = [unit.value for unit in units] == [CLIENT_UNIT]
    return f"{cert.serial_number:x}" if is_client else ""
