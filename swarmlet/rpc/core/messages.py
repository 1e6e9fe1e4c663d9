"""The messages of a session between an agent and the leader.

Every message is one msgpack map in one frame (:mod:`swarmlet.rpc.core.frames`), tagged by its type.
Neighbours may run different releases. Unknown fields are ignored, and new ones have defaults. A
message with an unknown type or value is skipped (:mod:`swarmlet.rpc.channel`), so a release sends
new ones only to those that say that they read them (``Hello.reads``). What changes a meaning raises
the version in the protocol's ALPN name (:mod:`swarmlet.security.tls`).
"""

import enum
import zlib
from typing import Final

import msgspec

from swarmlet.model.board import TaskUsage
from swarmlet.model.forwarding import (
    Attachment,
    NetworkRecord,
    PeerRecord,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.objects import (
    Credentials,
    ImageSource,
    NodeDescription,
    TaskState,
    TaskStatus,
    slot_number,
)
from swarmlet.model.specs import GenericResource, PortConfig, Role, TaskSpec
from swarmlet.model.traffic import TaskTraffic
from swarmlet.rpc.core.frames import MAX_FRAME, RemoteProtocolError
from swarmlet.runtime.clock import Instant, Nanos
from swarmlet.state.formats import FIRST

#: Reports that an agent may have sent without an acknowledgement; newer statuses coalesce.
REPORT_WINDOW: Final = 4


class SessionMessage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of all messages."""


# What an agent says.


class Hello(SessionMessage, frozen=True, kw_only=True, tag="Hello"):
    """First message of a session. ``listen_port`` is where the daemon answers probes.

    ``reads`` is the newest format of the managers' log that it knows (:mod:`swarmlet.state.formats`
    says what for).
    ``addr`` is the IP address at which other nodes reach this one, "" where that is the one that
    the session comes from. ``source`` is the address that this connection has at the node's end.
    ``instance`` is a random name of the daemon's process: a copy of the disk has another one.
    ``resumed``: that process had a session before, perhaps with another leader. ``copy``: it knows
    that another machine is this node, and only wants that to be known.
    ``running`` are the tasks that have a process now; empty as well while the node does not know.
    ``digests`` are those of the last :class:`ForwardingUpdate` that this process received.

    ``position`` is the last one that a leader named. A manager whose state lacks it refuses.
    """

    description: NodeDescription
    listen_port: int
    addr: str = ""
    source: str = ""
    swarmlet_version: str
    reads: int = FIRST
    instance: str = ""
    resumed: bool = False
    copy: bool = False
    running: tuple[str, ...] = ()
    digests: tuple[tuple[str, bytes], ...] = ()
    position: LeaderPosition | None = None


class DescriptionUpdate(SessionMessage, frozen=True, kw_only=True, tag="Described"):
    """What :class:`Hello` said of the node has changed."""

    description: NodeDescription


class Heartbeat(SessionMessage, frozen=True, kw_only=True, tag="Beat"):
    """I live. Sent every ``Welcome.heartbeat``."""


class StatusReport(SessionMessage, frozen=True, kw_only=True, tag="Report"):
    """Statuses of own tasks, oldest first. Repeated after a reconnection until acknowledged."""

    seq: int
    statuses: tuple[tuple[str, TaskStatus], ...]


class GoodbyeReason(enum.StrEnum):
    """Why an agent ends its session on purpose."""

    SHUTDOWN = "shutdown"  # the host goes down: replace its tasks at once
    RESTART = "restart"  # only the daemon stops: its containers go on, wait for it
    LEAVE = "leave"  # the node leaves the cluster


class Goodbye(SessionMessage, frozen=True, kw_only=True, tag="Goodbye"):
    """Last message of a session that ends on purpose."""

    reason: GoodbyeReason


class ForwardingAck(SessionMessage, frozen=True, kw_only=True, tag="Forwarded"):
    """The node's kernel forwards by what :class:`ForwardingUpdate` said, up to ``seq``."""

    seq: int


class TrafficReport(SessionMessage, frozen=True, kw_only=True, tag="Traffic"):
    """The figures of all metered tasks that serve on this node. It replaces the report before.

    ``waiting`` has the address of one client for each service that has clients and no task.
    ``cannot_wake``: the kernel does not tell this node of such clients.
    """

    tasks: dict[str, TaskTraffic] = {}
    waiting: dict[str, str] = {}
    cannot_wake: bool = False


# What a manager says.


class Peer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A manager: its node identifier and ``host:port``."""

    id: str
    addr: str


class Redirect(SessionMessage, frozen=True, kw_only=True, tag="Redirect"):
    """Not the leader: go there. ``leader`` is None while there is none."""

    leader: Peer | None
    managers: tuple[Peer, ...]
    cluster_size: int = 0


class SessionRefused(SessionMessage, frozen=True, kw_only=True, tag="Refused"):
    """The session cannot be: the node was removed from the cluster, or speaks another protocol.

    ``compared``: the manager's state has the position that :class:`Hello` named.
    """

    code: str
    message: str
    compared: bool = False


class Welcome(SessionMessage, frozen=True, kw_only=True, tag="Welcome"):
    """The session stands. A full :class:`Assignments` follows."""

    heartbeat: Nanos
    managers: tuple[Peer, ...]
    role: Role
    credentials: Credentials | None = None
    cluster_size: int = 0
    position: LeaderPosition | None = None


class PositionUpdate(SessionMessage, frozen=True, kw_only=True, tag="Position"):
    """The leader's state has advanced. ``orders``: the next messages change the node's tasks."""

    position: LeaderPosition
    orders: bool = False


class SessionSettings(SessionMessage, frozen=True, kw_only=True, tag="Settings"):
    """Something that :class:`Welcome` said has changed.

    ``role`` is what the node shall become, ``credentials`` are what it shall have.
    ``cluster_size`` is the number of nodes, rounded down: agents of a large cluster spread their
    reconnections and gather their reports.
    """

    heartbeat: Nanos
    managers: tuple[Peer, ...]
    role: Role
    credentials: Credentials | None = None
    cluster_size: int = 0


class Assignment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One task for this node. Immutable but for ``desired``.

    ``state`` is the last one that the managers know, so that an agent without memory can go on.
    ``job``: it is to complete, rather than to run on.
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
    #: Its managed volumes, each with the stamp that it must have at least.
    volumes: dict[str, int] = {}

    @property
    def name(self) -> str:
        """The container's name, see :attr:`swarmlet.model.objects.Task.name`."""
        number = slot_number(self.slot, job=self.job)
        return f"{self.service_name}.{number or self.node_id}.{self.task_id}"


class Payloads(SessionMessage, frozen=True, kw_only=True, tag="Payloads"):
    """Data of secrets and configs by their identifiers, before the tasks that need it.

    It adds to what was said before, in earlier sessions too; ``gone`` is needed no more.
    ``templates`` are those of the data that are templates. No log shows it.
    """

    data: dict[str, bytes] = {}
    templates: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"Payloads({', '.join(self.data)}; gone: {', '.join(self.gone)})"


class Assignments(SessionMessage, frozen=True, kw_only=True, tag="Assignments"):
    """Tasks of this node. ``full``: these and no others; else these changed and ``gone`` went.

    A task that is gone is stopped and removed. A full set that is large comes in pieces: ``others``
    names the tasks of the set that follow in further messages, and ``payloads`` all that the node
    may keep of what :class:`Payloads` said.
    """

    full: bool
    tasks: tuple[Assignment, ...] = ()
    others: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    payloads: tuple[str, ...] = ()


class ForwardingUpdate(SessionMessage, frozen=True, kw_only=True, tag="Forwarding"):
    """What the node forwards by. ``full``: forget all that was said before; else it is a change.

    ``gone`` names records of any kind. What belongs together may come in pieces: only when ``last``
    is set it counts. Without ``confirm`` the leader needs no :class:`ForwardingAck` for it.
    ``digests``, if any, stand for all records that the node has after this message, by topic.
    ``compressed`` is another update (zlib) that has the records and ``gone`` of this one. The first
    release cannot read it.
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
        """This update with its records in their fields. Raises RemoteProtocolError."""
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
    """Reports up to ``seq`` are committed."""

    seq: int


class HeartbeatResponse(SessionMessage, frozen=True, kw_only=True, tag="Pulse"):
    """Answer to :class:`Heartbeat`, so that an agent notices a manager that is gone.

    The next beat shall come ``shift`` seconds later than usual, or earlier if that is negative.
    """

    shift: float = 0.0


class ProbeRequest(SessionMessage, frozen=True, kw_only=True, tag="ProbeRequest"):
    """Does that node answer you? Asked of others before a silent node is declared down."""

    seq: int
    node_id: str
    addr: str


class ProbeResponse(SessionMessage, frozen=True, kw_only=True, tag="ProbeAnswer"):
    """Whether a probed node answered (sent by the agent)."""

    seq: int
    heard: bool


class UsageRequest(SessionMessage, frozen=True, kw_only=True, tag="UsageRequest"):
    """Asks what the tasks of ``services`` use, or what one service used in the past hour."""

    seq: int
    services: tuple[str, ...] = ()
    history_of: str = ""


class UsageResponse(SessionMessage, frozen=True, kw_only=True, tag="UsageResponse"):
    """The agent's answer to :class:`UsageRequest`."""

    seq: int
    tasks: dict[str, TaskUsage] = {}
    history: dict[Instant, TaskUsage] = {}


AgentMessage = (
    Hello
    | DescriptionUpdate
    | Heartbeat
    | StatusReport
    | Goodbye
    | ProbeResponse
    | UsageResponse
    | ForwardingAck
    | TrafficReport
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
