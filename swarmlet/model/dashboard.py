"""The dashboard's data, as ``GET /swarmlet/board`` streams it, and the usage reports of nodes.

The first line has all rows; later lines have the changed rows and the usage of tasks. Rows are flat
and ready for display, so a client needs no other call. Rows refer to each other by ``id``. Images
and digests are separate fields, and states use the API's names. Times are nanoseconds since the
epoch, amounts are bytes and billionths of a core.
"""

import operator
from typing import Annotated, Final, Literal

import msgspec
from msgspec.structs import astuple

from swarmlet.model.access.roles import ClientRole
from swarmlet.model.api_parts import documented_as
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.problems import ClusterProblem
from swarmlet.model.risks import Risk
from swarmlet.model.specs import PortConfig
from swarmlet.runtime.clock import SECOND, Instant, Nanos

_TASK_STATES: Final = Literal[tuple(state.api_name for state in TaskState)]

# --- board --------------------------------------------------------------------------------------


#: Length of the prefix of a digest or a task ID that is displayed.
MARK_LENGTH: Final = 7


def image_version(image: str, digest: str) -> str:
    """An image name with its short digest, such as ``app:latest@1a2b3c4``."""
    return f"{image}@{digest}" if digest else image


def task_label(name: str, task_id: str) -> str:
    """A task's name with its short ID, such as ``web.1.q3x0f8c``."""
    return f"{name}.{task_id[:MARK_LENGTH]}"


class BoardRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    id: str


class NodeRow(BoardRow, frozen=True):
    """A node as the dashboard shows it.

    ``state`` is ready, disconnected, down or unknown. For a manager, ``reachable`` and ``leader``
    are its status in Raft.
    """

    name: str
    role: str
    state: Annotated[str, documented_as(NodeState)]
    availability: str
    manager: bool = False
    leader: bool = False
    reachable: bool = False
    message: str = ""
    addr: str = ""
    engine: str = ""
    nano_cpus: int = 0
    memory: int = 0
    labels: dict[str, str] = {}


class HealthSummary(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A service's health in brief: its task counts, and the main reason for missing tasks."""

    converged: bool = False
    asleep: bool = False
    stopped: bool = False
    #: It is stopped by a deployment, and not by a user.
    waits_for_job: bool = False
    running: int = 0
    completed: int = 0
    ended: int = 0
    updated: int = 0
    cause: str = ""
    reason: str = ""


class ServiceRow(BoardRow, frozen=True):
    """A service as the dashboard shows it.

    ``wanted`` is the number of tasks that should run (for a job: complete). Managers of version 0.1
    do not send ``health``. ``mode`` is replicated, global, replicated-job or global-job. ``update``
    and ``message`` are the API's ``UpdateStatus``, "" without an update. ``before`` is the image of
    the previous spec. ``version`` is the index that an update must send. ``ports`` look like
    ``*:8080->80/tcp``.
    """

    name: str
    mode: str
    wanted: int
    image: str
    version: int
    created: Instant
    health: HealthSummary | None = None
    stack: str = ""
    before: str = ""
    #: The first digits of the digests of ``image`` and ``before``; "" if there is none, or if the
    #: manager is older than version 0.3.
    digest: str = ""
    before_digest: str = ""
    update: str = ""
    message: str = ""
    ports: tuple[str, ...] = ()
    #: The same ports as data; managers up to version 0.3 do not send them.
    published: tuple[PortConfig, ...] = ()
    networks: tuple[str, ...] = ()
    #: Pairs of a topic and a line, as in ``service why``.
    notes: tuple[tuple[str, str], ...] = ()
    #: For a sidecar, the name of its main service.
    main: str = ""
    #: The IDs of its secrets and configs; managers up to version 0.4 do not send them.
    files: tuple[str, ...] = ()
    #: The name or ID of the secret that opens its backups. No task has that one.
    backup_secret: str = ""
    #: The instants that sentences about the service may name, each by its spelling there. With
    #: them, a client shows these times in its reader's zone (:mod:`swarmlet.display.times`).
    times: dict[str, Instant] = {}


class TaskRow(BoardRow, frozen=True):
    """A task as the dashboard shows it.

    ``slot`` is 0 in a global service; ``since`` is when its state was reached. ``current``: the
    task matches the service's current spec. ``error`` is why it failed, why it is pending, or the
    output of its failing health check.
    """

    service: str
    state: Annotated[str, documented_as(_TASK_STATES)]
    desired: str
    since: Instant
    created: Instant
    node: str = ""
    slot: int = 0
    image: str = ""
    digest: str = ""
    error: str = ""
    current: bool = True
    #: The task's resource limits; 0 for no limit.
    nano_cpus: int = 0
    memory: int = 0


class NetworkRow(BoardRow, frozen=True):
    """An overlay network as the dashboard shows it. ``taken`` counts the addresses in use."""

    name: str
    subnet: str
    taken: int = 0
    ingress: bool = False
    internal: bool = False
    attachable: bool = False
    encrypted: bool = False


class RouteRow(BoardRow, frozen=True):
    """An HTTP route as the dashboard shows it.

    ``name`` is its first host name with its path; ``service`` is an ID. ``certificate`` and
    ``points_to`` describe that host name; ``aliases`` are the others. ``problem`` is what is wrong
    with the certificate or the DNS records of any of them.
    """

    name: str
    service: str
    port: int
    certificate: str
    points_to: str = ""
    aliases: tuple[str, ...] = ()
    problem: str = ""
    #: Requests a second; None without a leader. ``partial``: the figures of a node are missing.
    rate: float | None = None
    partial: bool = False
    #: The last minute: requests, the failed ones, and percentiles of latency in ms (0 for none).
    requests: int = 0
    errors: int = 0
    p50: int = 0
    p95: int = 0


class BoardRows(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    nodes: tuple[NodeRow, ...] = ()
    services: tuple[ServiceRow, ...] = ()
    tasks: tuple[TaskRow, ...] = ()
    networks: tuple[NetworkRow, ...] = ()
    routes: tuple[RouteRow, ...] = ()


class RemovedRows(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    nodes: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    routes: tuple[str, ...] = ()


class ResourceUsage(msgspec.Struct, frozen=True, array_like=True):
    """Current usage: nano-CPUs, bytes of memory, and network and disk bytes per second."""

    cpu: int = 0
    memory: int = 0
    received: int = 0
    sent: int = 0
    read: int = 0
    written: int = 0
    #: The processes and threads of tasks; 0 if not counted. Since 0.7.
    processes: int = 0

    def __add__(self, other: "ResourceUsage") -> "ResourceUsage":
        return ResourceUsage(*map(operator.add, astuple(self), astuple(other)))

    def __sub__(self, other: "ResourceUsage") -> "ResourceUsage":
        return ResourceUsage(*map(operator.sub, astuple(self), astuple(other)))


class UsageSample(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Resource usage at one time, by ID. A node's figure covers its whole host.

    Historical samples, which are sent first, have no ``tasks``.
    """

    at: Instant
    nodes: dict[str, ResourceUsage] = {}
    services: dict[str, ResourceUsage] = {}
    tasks: dict[str, ResourceUsage] = {}


class BoardEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A cluster event as text; ``kind`` is node, service, task, network or the like."""

    at: Instant
    kind: str
    name: str
    text: str
    bad: bool = False


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The Raft status of the manager that serves the dashboard.

    ``leader`` is a node ID, "" while there is none. Only the leader fills in ``matched``, the index
    up to which each manager has replicated the log.
    """

    leader: str
    term: int
    commit: int
    log_bytes: int = 0
    snapshot: int = 0
    matched: dict[str, int] = {}


class ProblemList(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """All present problems. ``is_complete``: the leader has checked disks, managers and routes."""

    found: tuple[ClusterProblem, ...] = ()
    is_complete: bool = False
    #: The risks that nobody has accepted.
    risks: tuple[Risk, ...] = ()


class Board(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of the dashboard's stream. With ``whole`` it replaces all earlier data.

    ``doubt`` is the reason why the data may be stale (no quorum, a lagging replica); it holds until
    a line without it. A line is sent at least every 2 s. ``role`` is that of the stream's client.
    """

    at: Instant
    whole: bool = False
    cluster: str = ""
    doubt: str = ""
    role: ClientRole = ClientRole.ADMIN
    rows: BoardRows = BoardRows()
    gone: RemovedRows = RemovedRows()
    samples: tuple[UsageSample, ...] = ()
    events: tuple[BoardEvent, ...] = ()
    raft: RaftStatus | None = None
    #: Sent with ``?problems=2``, whenever the list has changed.
    problems: ProblemList | None = None


# --- usage reports ------------------------------------------------------------------------------
# The usage that a node streams to subscribed managers, as JSON lines.

#: Maximum bytes of a line: ten minutes of a thousand services are a few megabytes.
USAGE_BYTES: Final = 1 << 24

#: Interval of historical samples. Their times are multiples of it, so that the samples of all nodes
#: can be added up.
PAST_STEP: Final = Nanos(10 * SECOND)

#: Number of historical samples: ten minutes.
PAST_SAMPLES: Final = 60

#: Interval of samples while there is a subscriber.
LIVE_STEP: Final = Nanos(2 * SECOND)


class NodeUsage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One usage report: the historical samples not sent yet, and the current usage."""

    past: tuple[UsageSample, ...] = ()
    now: UsageSample


#: Samples that a node keeps of each service for the autoscaler's dry run: one hour.
HOUR_SAMPLES: Final = 360


class TaskUsage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Nano-CPUs and bytes of memory that a number of ``tasks`` use together."""

    cpu: int = 0
    memory: int = 0
    tasks: int = 0

    def __add__(self, other: "TaskUsage") -> "TaskUsage":
        return TaskUsage(self.cpu + other.cpu, self.memory + other.memory, self.tasks + other.tasks)
