"""What a dashboard shows, as ``GET /swarmlet/board`` streams it, and the usage that nodes report.

The first line has everything; later ones have what changed, a table's row at a time, and what tasks
use. Rows are flat and ready to be shown: whoever follows needs no other call to draw its screen.
What refers to another row is its ``id``; images come apart from their digests, states as the API's
words. Times are nanoseconds since the epoch, amounts bytes and billionths of a core.
"""

import operator
from typing import Final

import msgspec
from msgspec.structs import astuple

from swarmlet.runtime.clock import SECOND, Instant, Nanos

# --- board --------------------------------------------------------------------------------------


#: Characters of a digest, or of a task's identifier, that tell it from its neighbours.
MARK_LENGTH: Final = 7


def image_version(image: str, digest: str) -> str:
    """``app:latest@1a2b3c4``: an image, told from others that had its name."""
    return f"{image}@{digest}" if digest else image


def task_label(name: str, task_id: str) -> str:
    """``web.1.q3x0f8c``: a task, told from the others of its slot."""
    return f"{name}.{task_id[:MARK_LENGTH]}"


class BoardRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of all rows; ``id`` is the object's."""

    id: str


class NodeRow(BoardRow, frozen=True):
    """A node. ``state`` is the API's (ready, disconnected, down, unknown).

    Of a manager ``reachable`` says whether Raft hears it, ``leader`` whether it leads.
    """

    name: str
    role: str
    state: str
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
    """The counts and the main reason of :class:`swarmlet.control.health.ServiceHealth`."""

    converged: bool = False
    asleep: bool = False
    running: int = 0
    completed: int = 0
    ended: int = 0
    updated: int = 0
    cause: str = ""
    reason: str = ""


class ServiceRow(BoardRow, frozen=True):
    """A service. ``wanted`` is how many tasks shall run (or, of a job, complete).

    ``health`` says whether it runs as asked. Managers of release 0.1 do not send it.

    ``mode`` is replicated, global, replicated-job or global-job; ``update`` and ``message`` are the
    API's ``UpdateStatus``, "" when there was none; ``before`` is the image of the previous spec.
    ``version`` is what an update has to name; ``ports`` are as ``*:8080->80/tcp``.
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
    #: manager is older than release 0.3.
    digest: str = ""
    before_digest: str = ""
    update: str = ""
    message: str = ""
    ports: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    #: Pairs of a topic and a line, as in ``service why``.
    notes: tuple[tuple[str, str], ...] = ()


class TaskRow(BoardRow, frozen=True):
    """A task. ``slot`` is 0 for those of global services; ``since`` is when its state was reached.

    ``current``: it is what its service wants now, not of an older version. ``error`` is why it
    failed, why it is pending, or what its failing health check says.
    """

    service: str
    state: str
    desired: str
    since: Instant
    created: Instant
    node: str = ""
    slot: int = 0
    image: str = ""
    digest: str = ""
    error: str = ""
    current: bool = True
    #: What its containers may use at most; 0 for no limit.
    nano_cpus: int = 0
    memory: int = 0


class NetworkRow(BoardRow, frozen=True):
    """A network that spans nodes; ``taken`` addresses are in use."""

    name: str
    subnet: str
    taken: int = 0
    ingress: bool = False
    internal: bool = False
    attachable: bool = False
    encrypted: bool = False


class BoardRows(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Rows of all tables, by table."""

    nodes: tuple[NodeRow, ...] = ()
    services: tuple[ServiceRow, ...] = ()
    tasks: tuple[TaskRow, ...] = ()
    networks: tuple[NetworkRow, ...] = ()


class RemovedRows(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Identifiers of rows that are no more, by table."""

    nodes: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()


class ResourceUsage(msgspec.Struct, frozen=True, array_like=True):
    """What something uses now: nano-CPUs, bytes of memory, and bytes a second of four kinds."""

    cpu: int = 0
    memory: int = 0
    received: int = 0
    sent: int = 0
    read: int = 0
    written: int = 0

    def __add__(self, other: "ResourceUsage") -> "ResourceUsage":
        """Both together."""
        return ResourceUsage(*map(operator.add, astuple(self), astuple(other)))

    def __sub__(self, other: "ResourceUsage") -> "ResourceUsage":
        """This without the other."""
        return ResourceUsage(*map(operator.sub, astuple(self), astuple(other)))


class UsageSample(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What was used at a time, by identifier. Nodes: the whole host, not its tasks only.

    Those of the past, which come first, have no ``tasks``.
    """

    at: Instant
    nodes: dict[str, ResourceUsage] = {}
    services: dict[str, ResourceUsage] = {}
    tasks: dict[str, ResourceUsage] = {}


class BoardEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An event of the cluster in words; ``kind`` is node, service, task, network or the like."""

    at: Instant
    kind: str
    name: str
    text: str
    bad: bool = False


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Consensus as the answering manager sees it; ``matched`` are entries that others have.

    ``leader`` is a node's identifier, "" while there is none. ``matched`` is known to the leader.
    """

    leader: str
    term: int
    commit: int
    log_bytes: int = 0
    snapshot: int = 0
    matched: dict[str, int] = {}


class Board(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line. With ``whole`` everything from before is void.

    ``doubt`` says why all this may be old (no quorum, a replica that lags); it holds until a line
    without it. A line comes every 2 s at least.
    """

    at: Instant
    whole: bool = False
    cluster: str = ""
    doubt: str = ""
    rows: BoardRows = BoardRows()
    gone: RemovedRows = RemovedRows()
    samples: tuple[UsageSample, ...] = ()
    events: tuple[BoardEvent, ...] = ()
    raft: RaftStatus | None = None


# --- usage reports ------------------------------------------------------------------------------
# What a node tells managers of its usage while somebody watches, as JSON lines.

#: Where a node's door has it.
USAGE_PATH: Final = "/swarmlet/usage"

#: Bytes of a line at most: ten minutes of a thousand services are a few megabytes.
USAGE_BYTES: Final = 1 << 24

#: Between two samples of the past. They are of whole multiples of it, so that those of all nodes
#: can be added up.
PAST_STEP: Final = Nanos(10 * SECOND)

#: How many of those there are: ten minutes.
PAST_SAMPLES: Final = 60

#: Between two samples while somebody watches.
LIVE_STEP: Final = Nanos(2 * SECOND)


class NodeUsage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is new: samples of the past, all of them at first, and what is used now."""

    past: tuple[UsageSample, ...] = ()
    now: UsageSample


#: Samples that a node keeps of each service for the autoscaler's dry run: one hour.
HOUR_SAMPLES: Final = 360


class TaskUsage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Nano-CPUs and bytes of memory that so many ``tasks`` use together."""

    cpu: int = 0
    memory: int = 0
    tasks: int = 0

    def __add__(self, other: "TaskUsage") -> "TaskUsage":
        """Both together."""
        return TaskUsage(self.cpu + other.cpu, self.memory + other.memory, self.tasks + other.tasks)
