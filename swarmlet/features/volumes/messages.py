"""The node methods for volumes, and the requests that carry parts of tasks."""

from typing import Annotated, Final, Literal

import msgspec

from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.return_points import POINT_FOLDER
from swarmlet.model.volumes.checks import Damage
from swarmlet.model.volumes.databases import DatabaseAccess, DatabaseOrder, DatabaseReport
from swarmlet.model.volumes.requests import (
    FencedRequest,
    FetchVolumes,
    TryCopy,
    TryVolumes,
    VolumeName,
    VolumeReply,
    VolumeRequest,
)
from swarmlet.rpc.core.messages import Assignment, Payloads
from swarmlet.rpc.nodes import Callers, NodeMethod
from swarmlet.runtime.clock import Instant


class PrefetchImages(msgspec.Struct, frozen=True, tag=True):
    """Pull the images of tasks that will follow a volume to this node."""

    tasks: tuple[Assignment, ...]
    #: The tasks run, and will stop for the move: fail unless they could start on this node.
    must_start: bool = False
    #: Reply with the ID of the last image.
    names_image: bool = False


class VerifyBackup(msgspec.Struct, frozen=True, tag=True):
    """Restore a backup into temporary volumes, and test it by starting the task's container."""

    trial: TryVolumes
    task: Assignment
    payloads: Payloads


class TryDatabase(msgspec.Struct, frozen=True, tag=True):
    """Do a trial replay, and start the task's container on its result. Since 0.7."""

    trial: TryCopy | FetchVolumes
    #: See :attr:`.DatabaseAccess.path`.
    path: str
    task: Assignment
    payloads: Payloads


class CopyVolumes(msgspec.Struct, frozen=True, kw_only=True):
    """Copy volumes as they are at one instant. Tasks may be paused for ``max_pause`` seconds.

    Each copy is a new volume of the node, with the ``labels``, and ``prefix`` before its name.
    """

    #: The version stamp that each volume must have, by its name.
    stamps: dict[VolumeName, int]
    max_pause: float
    database: DatabaseAccess | None
    prefix: VolumeName
    labels: dict[str, str]


class VerifyCopy(msgspec.Struct, frozen=True):
    """Run a ``verify-command`` in the container of a rehearsal's task."""

    container: str
    command: str


class RemoveCopies(msgspec.Struct, frozen=True):
    """Remove the volumes of the rehearsal with this ID, whose names begin with ``prefix``."""

    rehearsal: str
    prefix: VolumeName


#: A point's ID, a dot and the ID of one try to take it. It becomes a path.
PointFolder = Annotated[str, msgspec.Meta(pattern=rf"\A{POINT_FOLDER}\Z")]
MeetingStep = Literal["prepare", "pause", "clock", "go-on"]


class PointGroup(msgspec.Struct, frozen=True, kw_only=True):
    names: tuple[VolumeName, ...]
    stamp: int
    #: See :attr:`.DatabaseAccess.path`.
    database_path: str
    #: It is copied even if that takes long.
    is_required: bool


class TakePoint(msgspec.Struct, frozen=True, kw_only=True):
    """Copy volumes for a point to return to. The pause waits for :class:`MeetForPoint`."""

    folder: PointFolder
    #: The reply gives a reason for each of these that was not copied.
    names: tuple[VolumeName, ...]
    groups: tuple[PointGroup, ...]
    max_pause: float
    timeout: float


class MeetForPoint(msgspec.Struct, frozen=True):
    """Let a node take one step towards a point. It answers with its time once it has."""

    folder: PointFolder
    step: MeetingStep


class TransferStep(msgspec.Struct, frozen=True):
    """A request from the sender of a volume to its receiver. Each has its own stream."""

    action: Literal["token", "rsync", "flush", "seal"]
    name: VolumeName
    attempt: int
    size: int = 0
    labels: dict[str, str] = {}


class GuardDatabase(msgspec.Struct, frozen=True):
    """The message with the leader's instructions for a database's node.

    The node delays its reply for a moment while its report equals ``known``.
    """

    order: DatabaseOrder
    known: DatabaseReport | None = None


class StreamLog(msgspec.Struct, frozen=True, kw_only=True):
    """Asks a copy's node to connect a receiver to the stream, which leads to the database."""

    volume: VolumeName
    snapshot: int
    term: int
    #: Commits wait for the receiver, so it may count as complete.
    is_required: bool
    user: str
    password: str


class VolumeOutdated(FailedPrecondition):
    """A volume is missing on its node, or older than the cluster recorded (a restored disk)."""


class RequestRefused(FailedPrecondition):
    """A node has refused a request itself. That does not mean that any data is damaged."""


class ImageNeeded(RequestRefused):
    """A database's log needs another image than its service has: ``image``, unless that is ""."""

    def __init__(self, message: str, image: str) -> None:
        super().__init__(message)
        self.image = image


class RepositoryDamaged(FailedPrecondition):
    """A backup could not be made or read, and its repository has turned out to be damaged."""

    def __init__(self, message: str, damage: Damage) -> None:
        super().__init__(message)
        self.damage = damage


ManagerRequest = VolumeRequest | PrefetchImages | VerifyBackup | TryDatabase

#: A manager's request to a node. Errors are part of the reply, where 0.2.0 expects them. Its
#: names become paths, and its cleanup can take minutes, so it never runs in the caller's task.
VOLUME: Final = NodeMethod[ManagerRequest | FencedRequest, VolumeReply](
    "volume", ManagerRequest, VolumeReply, sends_errors=False, in_process=False
)

#: A step of a transfer. The receiver checks that a manager has announced the sender.
TRANSFER: Final = NodeMethod[TransferStep, VolumeReply](
    "volume-data", TransferStep, VolumeReply, callers=Callers.ANY_CERTIFICATE
)

#: The leader's order for a database, and the node's report. Since 0.6, like the next two.
GUARD_DATABASE: Final = NodeMethod[GuardDatabase, DatabaseReport](
    "guard-database", GuardDatabase, DatabaseReport
)

#: Saves the log of the database in a volume up to now.
SHIP_LOG: Final = NodeMethod[str, None]("ship-log", str)

#: A database's log for a copy. The receiver checks that the caller has sent that copy.
STREAM_LOG: Final = NodeMethod[StreamLog, VolumeReply](
    "stream-log", StreamLog, VolumeReply, callers=Callers.ANY_CERTIFICATE
)

#: The requests for the rehearsal of a deployment. Since 0.7.
COPY_VOLUMES: Final = NodeMethod[CopyVolumes, VolumeReply](
    "copy-volumes", CopyVolumes, VolumeReply, in_process=False
)
VERIFY_COPY: Final = NodeMethod[VerifyCopy, VolumeReply]("verify-copy", VerifyCopy, VolumeReply)
REMOVE_COPIES: Final = NodeMethod[RemoveCopies, None](
    "remove-copies", RemoveCopies, in_process=False
)

#: The requests for a point to return to. Since 0.7. The last one takes the point's ID.
TAKE_POINT: Final = NodeMethod[TakePoint, dict[str, str]](
    "take-point", TakePoint, dict[str, str], in_process=False
)
MEET_FOR_POINT: Final = NodeMethod[MeetForPoint, Instant]("meet-for-point", MeetForPoint, Instant)
REMOVE_POINT: Final = NodeMethod[str, None]("remove-point", str, in_process=False)


def error_reply(exc: Exception) -> VolumeReply:
    """The reply for which :func:`require_success` raises this error again."""
    error, output = (exc.message, exc.why) if isinstance(exc, SwarmletError) else (str(exc), "")
    return VolumeReply(
        error=error,
        output=output,
        outdated=isinstance(exc, VolumeOutdated),
        refused=isinstance(exc, RequestRefused),
        needed_image=exc.image if isinstance(exc, ImageNeeded) else "",
        damage=exc.damage if isinstance(exc, RepositoryDamaged) else None,
    )


def require_success(reply: VolumeReply) -> VolumeReply:
    """Return a reply, or raise its error as FailedPrecondition."""
    if reply.needed_image:
        raise ImageNeeded(reply.error, reply.needed_image)
    if reply.refused:
        raise RequestRefused(reply.error)
    if reply.error and reply.damage:
        raise RepositoryDamaged(reply.error, reply.damage)
    if reply.error:
        raise (VolumeOutdated if reply.outdated else FailedPrecondition)(
            reply.error, why=reply.output
        )
    return reply
