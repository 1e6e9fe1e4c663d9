"""What a node needs to know of the cluster to forward packets and to answer names.

Records, one for each object, keyed by its identifier: managers send a node those that concern it,
and then only those that change. What a node does with them is :mod:`swarmlet.net.plan.planner`.
"""

import enum

import msgspec

from swarmlet.model.encryption import Encryption
from swarmlet.model.networks import DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT
from swarmlet.model.publish_addresses import ANY_IPV6, RELAY_TARGET
from swarmlet.model.tunnels import TunnelKeys


class ForwardingRecord(
    msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, cache_hash=True
):
    """Base of all records."""

    id: str


class Reachability(enum.StrEnum):
    """What managers think of a node: new connections avoid a suspect, those to a lost one end."""

    READY = "ready"
    SUSPECT = "suspect"
    LOST = "lost"


class PeerRecord(ForwardingRecord, frozen=True, kw_only=True, gc=False):
    """A node of the cluster: ``number`` (1 to 4095) is its own for life, ``addr`` an IP address.

    ``tunnel`` are its keys for encrypted networks. Of a node ``behind_nat``, ``addr`` is that of
    its router. ``encryption`` is the cluster's setting.
    """

    number: int
    addr: str
    reach: Reachability = Reachability.READY
    hostname: str = ""
    tunnel: TunnelKeys | None = None
    network_version: int = 0
    behind_nat: bool = False
    encryption: Encryption = Encryption.OFF


class NetworkRecord(ForwardingRecord, frozen=True, kw_only=True, gc=False):
    """An overlay network. In one that is ``ingress``, for published ports, nobody has a name.

    ``mtu`` is the size of its largest packet, 0 for as much as fits.
    """

    name: str
    subnet: str
    gateway: str
    internal: bool = False
    encrypted: bool = False
    attachable: bool = False
    ingress: bool = False
    mtu: int = 0


class Attachment(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A place in a network: of a task, or, as its virtual address, of a service.

    ``address`` is "" until it is given. ``aliases`` are further names in that network.
    """

    network_id: str
    address: str = ""
    aliases: tuple[str, ...] = ()


class PublishedPort(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """``published`` on every node leads to ``target`` of the tasks. Protocol tcp, udp or sctp.

    ``allowed`` are the ranges of its clients, IPv4 and IPv6; None for everybody. The processes of a
    node may always use that node's port.
    """

    protocol: str
    published: int
    target: int
    allowed: tuple[str, ...] | None = None


class ServiceRecord(ForwardingRecord, frozen=True, kw_only=True, gc=False):
    """A service. ``attachments`` are its networks: with a virtual address, or "" for dnsrr.

    ``publish_address`` limits published ports to one address of a host; "" means all.
    ``metered``: nodes report the traffic of its tasks. ``on_demand``: it may sleep, so nodes meter
    it too, and let its clients wait instead of refusing them.
    """

    name: str
    attachments: tuple[Attachment, ...] = ()
    ports: tuple[PublishedPort, ...] = ()
    sticky: bool = False
    publish_address: str = ""
    metered: bool = False
    on_demand: bool = False
    #: Identifies the release in progress, if any; and its canaries' percentage of new connections.
    release: int = 0
    canary_share: int = 0
    #: The IPv6 address that its label names; and whether it turns IPv6 clients away.
    ipv6_address: str = ""
    ipv4_only: bool = False

    @property
    def ipv6_listen_address(self) -> str:
        """Where the relay listens for its IPv6 clients; "" if they are not served."""
        return self.ipv6_address or ("" if self.publish_address or self.ipv4_only else ANY_IPV6)

    @property
    def ipv4_addresses(self) -> tuple[str, ...]:
        """Where the kernel forwards its ports ("" for everywhere), also for the relay."""
        if self.ipv6_address and self.publish_address not in {"", RELAY_TARGET}:
            return self.publish_address, RELAY_TARGET
        return (self.publish_address,)


class TaskRecord(ForwardingRecord, frozen=True, kw_only=True, gc=False):
    """A task that has addresses and has not ended; or a plain container, which is of no service.

    ``node`` is the number of its node. ``serving``: it runs, is healthy and shall go on; of a plain
    container, whose engine's identifier is told as well: it runs.
    """

    service_id: str
    name: str
    slot: int = 0
    node: int
    hostname: str = ""
    attachments: tuple[Attachment, ...] = ()
    serving: bool = False
    weight: int = 1
    container_id: str = ""
    #: The weight of a canary. Its ``weight`` is 0, so older nodes send it no connections.
    canary_weight: int = 0

    @property
    def is_plain(self) -> bool:
        """Whether it is a plain container."""
        return not self.service_id


class ForwardingTables(msgspec.Struct, frozen=True, kw_only=True):
    """All records that a node knows, by identifier. ``me`` is its own number, 0 if not known.

    ``control_port`` is where its daemon listens: no service may take that from it. ``halted`` are
    tasks of its own that have no process; it knows that first, and nobody else need say so.
    """

    me: int = 0
    data_port: int = DEFAULT_DATA_PORT
    control_port: int = DEFAULT_CONTROL_PORT
    peers: dict[str, PeerRecord] = msgspec.field(default_factory=dict[str, PeerRecord])
    networks: dict[str, NetworkRecord] = msgspec.field(default_factory=dict[str, NetworkRecord])
    services: dict[str, ServiceRecord] = msgspec.field(default_factory=dict[str, ServiceRecord])
    tasks: dict[str, TaskRecord] = msgspec.field(default_factory=dict[str, TaskRecord])
    halted: frozenset[str] = frozenset()

    @property
    def own_peer(self) -> PeerRecord | None:
        """The record of this node."""
        return next((peer for peer in self.peers.values() if peer.number == self.me), None)
