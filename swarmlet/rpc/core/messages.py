"""The messages of a session between an agent and the leader.

Every message is one msgpack map in one frame (:mod:`swarmlet.rpc.core.frames`), tagged by its type.
Peers may run different versions. Unknown fields are ignored, and new ones have defaults. A message
with an unknown type or value is skipped (:mod:`swarmlet.rpc.channel`), so new messages go only to
nodes that support them (``Hello.reads``). An incompatible change needs a new version in the
protocol's ALPN name (:mod:`swarmlet.security.tls`).
"""

import enum
import zlib
from typing import Final

import msgspec

from swarmlet.model.dashboard import TaskUsage
from swarmlet.model.dependencies import Dependency
from swarmlet.model.forwarding import (
    Attachment,
    NetworkRecord,
    PeerRecord,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.https.requests import RequestCounts, RouteLoad
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.objects import (
    Credentials,
    HostShutdown,
    ImageSource,
    NodeDescription,
    TaskState,
    TaskStatus,
    slot_number,
)
from swarmlet.model.serving import ServingRule
from swarmlet.model.specs import GenericResource, PortConfig, Role, TaskSpec
from swarmlet.model.traffic import TaskTraffic
from swarmlet.rpc.core.frames import MAX_FRAME, RemoteProtocolError
from swarmlet.runtime.clock import Instant, Nanos
from swarmlet.state.formats import FIRST

#: Maximum number of unacknowledged status reports; beyond it, newer statuses coalesce.
REPORT_WINDOW: Final = 4


class SessionMessage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of all messages."""


# From the agent.


class Hello(SessionMessage, frozen=True, kw_only=True, tag="Hello"):
    description: NodeDescription
    listen_port: int  # where the daemon answers probes
    addr: str = ""  # the advertised IP address; "" means the session's source address
    source: str = ""  # this connection's local address on the node
    swarmlet_version: str
    reads: int = FIRST  # the newest log format that the node supports (state/formats.py)
    instance: str = ""  # a random ID of the daemon's process, which tells clones apart
    resumed: bool = False  # this process had a session before, perhaps with another leader
    copy: bool = False  # the node only reports that it is a clone of another machine
    running: tuple[str, ...] = ()  # tasks with a process; also empty while that is unknown
    digests: tuple[tuple[str, bytes], ...] = ()  # of the last ForwardingUpdate received
    position: LeaderPosition | None = None  # the last received; a manager that lacks it refuses
    shutdown: HostShutdown | None = None  # as in ShutdownNotice, for a session that begins later


class DescriptionUpdate(SessionMessage, frozen=True, kw_only=True, tag="Described"):
    description: NodeDescription


class Heartbeat(SessionMessage, frozen=True, kw_only=True, tag="Beat"):
    """The agent's heartbeat, sent at the interval ``Welcome.heartbeat``."""


class StatusReport(SessionMessage, frozen=True, kw_only=True, tag="Report"):
    """Statuses of the node's tasks, oldest first. Resent after a reconnect until acknowledged."""

    seq: int
    statuses: tuple[tuple[str, TaskStatus], ...]


class ShutdownNotice(SessionMessage, frozen=True, kw_only=True, tag="ShutdownNotice"):
    """The node's host shuts down. The node now stops its tasks, and then says goodbye."""

    shutdown: HostShutdown


class GoodbyeReason(enum.StrEnum):
    SHUTDOWN = "shutdown"  # the host goes down: replace its tasks at once
    RESTART = "restart"  # only the daemon stops; its containers keep running
    LEAVE = "leave"  # the node leaves the cluster


class Goodbye(SessionMessage, frozen=True, kw_only=True, tag="Goodbye"):
    """Last message of a session that ends on purpose."""

    reason: GoodbyeReason


class ForwardingAck(SessionMessage, frozen=True, kw_only=True, tag="Forwarded"):
    """Confirms that the node's kernel has applied each :class:`ForwardingUpdate` up to ``seq``."""

    seq: int


class TrafficReport(SessionMessage, frozen=True, kw_only=True, tag="Traffic"):
    """The traffic of all metered tasks on this node. It replaces the previous report.

    ``waiting`` has the address of one client for each service that has clients and no task.
    ``cannot_wake``: this node's kernel cannot detect such clients.
    """

    tasks: dict[str, TaskTraffic] = {}
    waiting: dict[str, str] = {}
    cannot_wake: bool = False


class RequestReport(SessionMessage, frozen=True, kw_only=True, tag="Requests"):
    """The HTTP requests that this node's proxy has served. It replaces the previous report.

    ``routes`` has the recent load by service ID and route name, without idle routes. ``tasks`` has
    the totals of the tasks of services in a release. ``incomplete``: the proxy may serve requests
    that are not counted.
    """

    routes: dict[str, dict[str, RouteLoad]] = {}
    tasks: dict[str, RequestCounts] = {}
    incomplete: bool = False


# From the manager.


class Peer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's ID and its ``host:port``."""

    id: str
    addr: str


class Redirect(SessionMessage, frozen=True, kw_only=True, tag="Redirect"):
    """A follower's reply to ``Hello``, with the leader's address; None while there is no leader."""

    leader: Peer | None
    managers: tuple[Peer, ...]
    cluster_size: int = 0


class SessionRefused(SessionMessage, frozen=True, kw_only=True, tag="Refused"):
    """Refuses a session, for example because the node was removed from the cluster.

    ``compared``: the manager checked that its state is not older than the node has last seen.
    """

    code: str
    message: str
    compared: bool = False


class Welcome(SessionMessage, frozen=True, kw_only=True, tag="Welcome"):
    """The leader accepts a session. A full :class:`Assignments` follows."""

    heartbeat: Nanos
    managers: tuple[Peer, ...]
    role: Role
    credentials: Credentials | None = None
    cluster_size: int = 0
    position: LeaderPosition | None = None
    port_labels: dict[str, str] | None = None
    log_labels: dict[str, str] | None = None
    ends_tasks: bool = False


class PositionUpdate(SessionMessage, frozen=True, kw_only=True, tag="Position"):
    """The leader's new log position. ``orders``: changes of the node's assignments follow."""

    position: LeaderPosition
    orders: bool = False


class SessionSettings(SessionMessage, frozen=True, kw_only=True, tag="Settings"):
    """Updates the settings that the leader sent in :class:`Welcome`.

    ``role`` and ``credentials`` are the desired ones. ``cluster_size`` is the number of nodes,
    rounded down: agents of a large cluster spread their reconnects and batch their reports.
    ``port_labels`` are the cluster's settings for remote access and metrics, ``log_labels`` those
    for logs; None from an older leader. ``ends_tasks``: the node may end a runaway task.
    """

    heartbeat: Nanos
    managers: tuple[Peer, ...]
    role: Role
    credentials: Credentials | None = None
    cluster_size: int = 0
    port_labels: dict[str, str] | None = None
    log_labels: dict[str, str] | None = None
    ends_tasks: bool = False


class StartOrder(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A task's ``depends_on``, and the names of the services that it must wait for now."""

    needs: tuple[Dependency, ...] = ()
    awaited: tuple[str, ...] = ()


class Assignment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A task as the leader sends it to its node. Only ``desired`` ever changes.

    ``state`` is the last state that the managers have, for an agent that has lost its own record.
    ``job``: the task runs to completion.
    """

    task_id: str
    service_id: str
    service_name: str
    slot: int
    node_id: str
    spec: TaskSpec
    desired: TaskState
    state: TaskState
    ports: tuple[PortConfig, ...] = ()
    attachments: tuple[Attachment, ...] = ()
    generic_resources: tuple[GenericResource, ...] = ()
    registry_auth: str = ""
    image_source: ImageSource | None = None
    service_labels: dict[str, str] = {}
    job: bool = False
    #: The task's managed volumes, each with its minimum stamp.
    volumes: dict[str, int] = {}
    #: If a deployer wrote the service: its stack, and the volumes that are granted to it.
    confined_to: str = ""
    granted_volumes: tuple[str, ...] = ()
    #: For a sidecar: the ID of the task whose network namespace it joins.
    main_task: str = ""
    #: None for a job, and while the managers cannot store whether a task serves.
    serving: ServingRule | None = None
    #: While the task's host shuts down: no node sends the task new connections any more.
    withdrawn: bool = False
    #: None for a service without ``depends_on``.
    start_order: StartOrder | None = None
    #: It is the job of a deployment, which a reboot of its host lets end.
    delays_reboot: bool = False
    #: The ID of a predecessor's container, which the task takes over in place of a new one.
    kept_container: str = ""

    @property
    def name(self) -> str:
        number = slot_number(self.slot, job=self.job)
        return f"{self.service_name}.{number or self.node_id}.{self.task_id}"


class Payloads(SessionMessage, frozen=True, kw_only=True, tag="Payloads"):
    """The data of secrets and configs by ID, sent before the tasks that need it. Never logged.

    It adds to earlier messages, even of earlier sessions. ``gone`` lists IDs that are no longer
    needed, and ``templates`` the IDs whose data is a template.
    """

    data: dict[str, bytes] = {}
    templates: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"Payloads({', '.join(self.data)}; gone: {', '.join(self.gone)})"


class Assignments(SessionMessage, frozen=True, kw_only=True, tag="Assignments"):
    """A node's tasks: the complete set if ``full``, else the changed ones and those ``gone``.

    A task that is gone is stopped and removed. A large full set is split: ``others`` lists the
    tasks that follow in further messages, and ``payloads`` all secrets and configs to keep.
    """

    full: bool
    tasks: tuple[Assignment, ...] = ()
    others: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    payloads: tuple[str, ...] = ()


class ForwardingUpdate(SessionMessage, frozen=True, kw_only=True, tag="Forwarding"):
    """Forwarding records for a node: the complete set if ``full``, else the changes.

    ``gone`` lists removed records of any kind. An update may be split, and takes effect with the
    part that has ``last``. ``confirm`` requests a :class:`ForwardingAck`. ``digests``, if any,
    cover the node's records after this message, by topic. ``compressed`` is a zlib-compressed
    update with the records and ``gone``, which 0.1.0 cannot read.
    """

    seq: int
    full: bool = False
    last: bool = True
    confirm: bool = True
    me: int = 0
    data_port: int = DEFAULT_DATA_PORT
    peers: tuple[PeerRecord, ...] = ()
    networks: tuple[NetworkRecord, ...] = ()
    services: tuple[ServiceRecord, ...] = ()
    tasks: tuple[TaskRecord, ...] = ()
    gone: tuple[str, ...] = ()
    digests: tuple[tuple[str, bytes], ...] = ()
    compressed: bytes = b""

    def decompress(self) -> "ForwardingUpdate":
        """A copy of this update with its records decompressed. Raises RemoteProtocolError."""
        if not self.compressed:
            return self
        try:
            data = zlib.decompressobj().decompress(self.compressed, MAX_FRAME)
            content = msgspec.msgpack.decode(data, type=ForwardingUpdate)
        except (zlib.error, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
            raise RemoteProtocolError("the manager sent records that cannot be read") from exc
        names = ("peers", "networks", "services", "tasks", "gone")
        rows = {name: getattr(content, name) for name in names}
        return msgspec.structs.replace(self, compressed=b"", **rows)


class StatusAck(SessionMessage, frozen=True, kw_only=True, tag="Acknowledged"):
    """The leader has committed the status reports up to ``seq``."""

    seq: int


class HeartbeatResponse(SessionMessage, frozen=True, kw_only=True, tag="Pulse"):
    """The leader's reply to a heartbeat. It shifts the next heartbeat by ``shift`` seconds."""

    shift: float = 0.0


class ProbeRequest(SessionMessage, frozen=True, kw_only=True, tag="ProbeRequest"):
    """Asks an agent to probe a silent node, before the leader declares that node down."""

    seq: int
    node_id: str
    addr: str


class ProbeResponse(SessionMessage, frozen=True, kw_only=True, tag="ProbeAnswer"):
    seq: int
    heard: bool


class UsageRequest(SessionMessage, frozen=True, kw_only=True, tag="UsageRequest"):
    """Requests the resource usage of the tasks of ``services``, or one service's past hour."""

    seq: int
    services: tuple[str, ...] = ()
    history_of: str = ""


class UsageResponse(SessionMessage, frozen=True, kw_only=True, tag="UsageResponse"):
    seq: int
    tasks: dict[str, TaskUsage] = {}
    history: dict[Instant, TaskUsage] = {}


AgentMessage = (
    Hello
    | DescriptionUpdate
    | Heartbeat
    | StatusReport
    | ShutdownNotice
    | Goodbye
    | ProbeResponse
    | UsageResponse
    | ForwardingAck
    | TrafficReport
    | RequestReport
)
ManagerMessage = (
    Redirect
    | SessionRefused
    | Welcome
    | SessionSettings
    | PositionUpdate
    | Payloads
    | Assignments
    | ForwardingUpdate
    | StatusAck
    | HeartbeatResponse
    | ProbeRequest
    | UsageRequest
)
