"""Certificates for the API on TCP: its clients', and the one that managers show them.

Both come from the cluster's CA and are no node's: their units are not those of roles, so the port
between nodes refuses them; and the API knows its clients by name, so it refuses nodes.
"""

import ipaddress
from collections.abc import Iterable
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmlet.model.objects import ApiClient, Cluster
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security import ca

CLIENT_UNIT: Final = "swarm-client"
API_UNIT: Final = "swarm-api"

#: Life of what a manager shows: it makes a new one long before (api/tcp_server.py), so this only
#: has to cover clocks that differ.
_SERVER_LIFETIME: Final = Nanos(7 * 24 * 3600 * SECOND)


class KeyPair(NamedTuple):
    """A private key and its certificate, as PEM."""

    key: bytes
    cert: str


def issue_client(
    cluster: Cluster, csr_pem: bytes, name: str, *, now: Instant, lifetime: Nanos
) -> str:
    """A client's certificate for its signing request. Raises InvalidInput.

    Who gets it while the CA is replaced keeps it afterwards, see :func:`root_digests`.
    """
    holder = ca.CertificateProfile(
        cluster.id,
        CLIENT_UNIT,
        name,
        names=(),
        uses=(ExtendedKeyUsageOID.CLIENT_AUTH,),
    )
    return ca.sign(cluster.issuer, csr_pem, holder, now=now, lifetime=lifetime)


def root_digests(cluster: Cluster) -> tuple[str, ...]:
    """Digests of the CAs that lead to a certificate of now: the present one, and its successor."""
    return tuple(dict.fromkeys(ca.digest(root.cert) for root in (cluster.root_ca, cluster.issuer)))


def has_retired_issuer(client: ApiClient, cluster: Cluster) -> bool:
    """Whether the CA was replaced since: no manager accepts the certificate any more."""
    return ca.digest(cluster.root_ca.cert) not in client.roots


def is_authorized(client: ApiClient, cluster: Cluster, now: Instant) -> bool:
    """Whether a client gets in."""
    return client.expires_at > now and not has_retired_issuer(client, cluster)


def server_pair(cluster: Cluster, hosts: Iterable[str], *, now: Instant) -> KeyPair:
    """What a manager shows to clients that reach it by one of these names and addresses."""
    key = ca.new_key()
    holder = ca.CertificateProfile(
        cluster.id,
        API_UNIT,
        API_UNIT,
        names=[_general_name(host) for host in dict.fromkeys(hosts)],
        uses=(ExtendedKeyUsageOID.SERVER_AUTH,),
    )
    request = ca.signing_request(key)
    return KeyPair(
        key, ca.sign(cluster.root_ca, request, holder, now=now, lifetime=_SERVER_LIFETIME)
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def serial_of_pem(cert_pem: str) -> str:
    """The serial number of a certificate, as :class:`~swarmlet.model.objects.ApiClient` has it."""
    return f"{x509.load_pem_x509_certificate(cert_pem.encode()).serial_number:x}"


def serial_of_client(cert_der: bytes) -> str:
    """As :func:`serial_of_pem`, of a (verified) certificate; "" when it is no client's."""
    cert = x509.load_der_x509_certificate(cert_der)
    units = cert.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    is_client = [unit.value for unit in units] == [CLIENT_UNIT]
    return f"{cert.serial_number:x}" if is_client else ""
