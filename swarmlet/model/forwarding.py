"""The records that a node needs to forward packets and to resolve names.

There is one record for each object, keyed by its ID. Managers send a node the records that concern
it, and then only changes. :mod:`swarmlet.net.plan.planner` turns them into rules.
"""

import enum
from collections.abc import Collection

import msgspec

from swarmlet.model.encryption import Encryption
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.network_policies.labels import PolicyRule
from swarmlet.model.networks import DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT
from swarmlet.model.publish_addresses import ANY_IPV6, RELAY_TARGET
from swarmlet.model.tunnels import TunnelKeys


class ForwardingRecord(
    msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, cache_hash=True
):
    id: str


class Reachability(enum.StrEnum):
    """A node's state for load balancing: no new connections if suspect, none at all if lost.

    Tasks for which nothing stands in are an exception: see :attr:`PeerRecord.may_be_stalled`.
    """

    READY = "ready"
    SUSPECT = "suspect"
    LOST = "lost"


class PeerRecord(ForwardingRecord, frozen=True, kw_only=True, gc=False):
    """A node of the cluster: ``number`` (1 to 4095) never changes, ``addr`` an IP address.

    ``tunnel`` are its keys for encrypted networks. If it is ``behind_nat``, ``addr`` is its
    router's address. ``encryption`` is the cluster's setting.
    """

    number: int
    addr: str
    reach: Reachability = Reachability.READY
    hostname: str = ""
    tunnel: TunnelKeys | None = None
    network_version: int = 0
    behind_nat: bool = False
    encryption: Encryption = Encryption.OFF
    #: Whether the node is excluded from serving HTTP routes.
    no_proxy: bool = False
    #: The address ranges from which the node's HTTP proxy believes a client's address and scheme.
    trusted_proxies: tuple[str, ...] = ()
    #: The address ranges from which it expects the PROXY protocol.
    balancers: tuple[str, ...] = ()
    #: Whether the node is lost, but has not been silent for longer than a stall lasts.
    awaited: bool = False
    #: Whether the node is drained, so that its proxy's health path fails.
    drained: bool = False
    #: The nanoseconds of ``--http-notice``; None for the default.
    notice: int | None = None
    #: The further ``X-Forwarded-*`` headers that it believes from ``trusted_proxies``.
    trusted_headers: tuple[str, ...] = ()

    @property
    def may_be_stalled(self) -> bool:
        """Whether the node is silent, and may soon continue.

        Its tasks keep their clients and names, unless a task of their service serves on a ready
        node. To give them up would gain nothing, and end connections that outlast a stall.
        """
        return self.reach is Reachability.SUSPECT or self.awaited


class NetworkRecord(ForwardingRecord, frozen=True, kw_only=True, gc=False):
    """An overlay network. An ``ingress`` network, for published ports, has no DNS names.

    ``mtu`` is the size of its largest packet; 0 means automatic.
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
    """The address of a task in a network, or the virtual address of a service.

    ``address`` is "" until it is assigned. ``aliases`` are further names in that network.
    """

    network_id: str
    address: str = ""
    aliases: tuple[str, ...] = ()


class PublishedPort(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A tcp, udp or sctp port: ``published`` on every node is forwarded to the tasks' ``target``.

    ``allowed`` are the ranges of its clients, IPv4 and IPv6; None for everybody. The processes of a
    node may always use that node's port.
    """

    protocol: str
    published: int
    target: int
    allowed: tuple[str, ...] | None = None


class PortGroup(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """Published ports with the same addresses. The fields are as in :class:`ServiceRecord`."""

    ports: tuple[PublishedPort, ...]
    publish_address: str = ""
    ipv6_address: str = ""
    ipv4_only: bool = False

    @property
    def ipv6_listen_address(self) -> str:
        """Where the relay listens for the ports' IPv6 clients; "" if they are not served."""
        return self.ipv6_address or ("" if self.publish_address or self.ipv4_only else ANY_IPV6)

    @property
    def ipv4_addresses(self) -> tuple[str, ...]:
        """The local IPv4 addresses that serve the published ports; "" means all of them."""
        if self.ipv6_address and self.publish_address not in {"", RELAY_TARGET}:
            return self.publish_address, RELAY_TARGET
        return (self.publish_address,)


class NetworkPolicy(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A service's only clients and destinations, with full names of services; None for all."""

    sources: tuple[PolicyRule, ...] | None = None
    destinations: tuple[PolicyRule, ...] | None = None
    #: Whether what these two forbid is only counted.
    counts_only: bool = False
    #: Whether the programs of the nodes and the metadata address are closed to the service.
    closes_host: bool = False


class RefusalCount(msgspec.Struct, frozen=True, gc=False):
    """How often one ``side`` of a policy refused a ``peer``: a service's ID, an address or ""."""

    side: str
    peer: str
    port: str
    count: int


class ServiceRecord(ForwardingRecord, frozen=True, kw_only=True, gc=False):
    """A service. ``attachments`` are its networks: with a virtual address, or "" for dnsrr.

    ``publish_address`` limits ``ports`` to one address of a host; "" means all.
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
    #: The IPv6 address from the service's label; and whether IPv6 clients are refused.
    ipv6_address: str = ""
    ipv4_only: bool = False
    routes: tuple[RouteRecord, ...] = ()
    #: The name and value of a request header that selects the canaries of a release.
    canary_header: tuple[str, str] | None = None
    #: Whether a routed service is scaled to zero for good, so that requests do not wait for a task.
    stopped: bool = False
    policy: NetworkPolicy | None = None
    #: The ports in mode host that have a fixed number; only while any service has a policy.
    host_ports: tuple[PublishedPort, ...] = ()
    #: Whether a task whose host shuts down gets its successor while it still serves.
    starts_first: bool = False
    #: Whether a task was stopped for a successor that does not serve yet, so that clients wait.
    in_gap: bool = False
    #: The ports with addresses of their own. They are not in ``ports``, so that older nodes keep
    #: them closed instead of opening them at the addresses of the others.
    ports_apart: tuple[PortGroup, ...] = ()
    #: Aliases that only the service's own tasks resolve, each with the name that it stands for.
    links: tuple[tuple[str, str], ...] = ()

    @property
    def lets_clients_wait(self) -> bool:
        """Whether new connections wait, and are not refused, while no task takes them."""
        return self.on_demand or self.in_gap

    @property
    def is_exposed(self) -> bool:
        """Whether every node forwards clients to the service: by a published port or a route."""
        return bool(self.ports or self.ports_apart or self.routes)

    @property
    def port_groups(self) -> tuple[PortGroup, ...]:
        """All ports that every node publishes, with their addresses."""
        common = PortGroup(self.ports, self.publish_address, self.ipv6_address, self.ipv4_only)
        return (common, *self.ports_apart) if self.ports else self.ports_apart

    @property
    def all_ports(self) -> list[PublishedPort]:
        return [port for group in self.port_groups for port in group.ports]

    def by_addresses(self) -> "list[ServiceRecord]":
        """Split this record into one for each group of ports that share their addresses."""
        return [
            msgspec.structs.replace(self, **msgspec.structs.asdict(group), ports_apart=())
            for group in self.port_groups
        ]


class TaskRecord(ForwardingRecord, frozen=True, kw_only=True, gc=False):
    """A task that has addresses and has not ended, or a plain container (without a service).

    ``node`` is the number of its node. ``serving``: the task runs, is healthy and is not meant to
    stop; a plain container only has to run. ``container_id`` is set for a plain container.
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
    #: Whether the container has not started yet, or is halted; only set with a chosen host name.
    no_process: bool = False
    #: The ports at which a serving task of a service with routes listens, if its node sees them.
    listens: tuple[int, ...] = ()
    is_one_off: bool = False
    #: Whether its readiness is optional, so that its service's names give it its own address.
    is_ready_optional: bool = False
    #: Whether such a task has a process that does not serve, and takes clients if no other does.
    fills_in: bool = False

    @property
    def is_plain(self) -> bool:
        """Whether the record is of a plain container rather than a task."""
        return not self.service_id

    @property
    def takes_clients(self) -> bool:
        """Whether the task gets new connections of its service: it serves, and has a weight."""
        return self.serving and self.weight > 0

    @property
    def service_name(self) -> str:
        """The name of the task's service, also of a removed one; "" for a plain container."""
        return self.name.partition(".")[0] if self.service_id else ""


def named_member(
    service: ServiceRecord, attachment: Attachment, tasks: Collection[TaskRecord]
) -> list[TaskRecord]:
    """The tasks that a service's name resolves to in a network while none of its ``tasks`` serves.

    A one-slot service whose hostname equals its name or alias is taken for a member of a clustered
    application. The other members must reach it, or it may never become healthy. Tasks whose
    readiness is optional need no such hostname.
    """
    tasks = [task for task in tasks if not task.is_one_off]
    if any(task.is_ready_optional for task in tasks):
        return [task for task in tasks if task.fills_in and not service.on_demand]
    if service.on_demand or len({task.slot or task.node for task in tasks}) != 1:
        return []
    names = {name.lower() for name in (service.name, *attachment.aliases)}
    return [t for t in tasks if t.hostname.lower() in names and not (t.serving or t.no_process)]


class ForwardingTables(msgspec.Struct, frozen=True, kw_only=True):
    """All forwarding records of a node, by ID. ``me`` is its own number, 0 if not known.

    ``control_port`` is the daemon's port, which no service may take over. ``halted`` are the node's
    own tasks that have no process; it detects this before any manager does. ``avoided`` are tasks
    whose node has just stopped answering: they do not serve for now, but keep their UDP flows.
    ``session`` counts the daemon's sessions with a leader.
    """

    me: int = 0
    data_port: int = DEFAULT_DATA_PORT
    control_port: int = DEFAULT_CONTROL_PORT
    peers: dict[str, PeerRecord] = msgspec.field(default_factory=dict[str, PeerRecord])
    networks: dict[str, NetworkRecord] = msgspec.field(default_factory=dict[str, NetworkRecord])
    services: dict[str, ServiceRecord] = msgspec.field(default_factory=dict[str, ServiceRecord])
    tasks: dict[str, TaskRecord] = msgspec.field(default_factory=dict[str, TaskRecord])
    halted: frozenset[str] = frozenset()
    avoided: frozenset[str] = frozenset()
    session: int = 0

    @property
    def own_peer(self) -> PeerRecord | None:
        return next((peer for peer in self.peers.values() if peer.number == self.me), None)
