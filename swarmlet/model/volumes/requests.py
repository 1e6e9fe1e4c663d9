"""The requests that managers send to a node about its volumes, and the replies."""

import enum
from typing import Annotated, Final

import msgspec

from swarmlet.model.volumes.checks import CheckOrder, Damage
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.labels import VOLUME_NAME
from swarmlet.model.volumes.log_pieces import LogSpan
from swarmlet.model.volumes.records import BackupRecord, BackupSpec
from swarmlet.runtime.clock import Instant

#: Label of a volume that was set aside: its former name.
ASIDE_LABEL: Final = "swarmlet.set-aside-from"

#: Label of a volume that was set aside although a copy with all commits had taken over.
SUPERSEDED_LABEL: Final = "swarmlet.superseded"

#: Labels of a volume that was restored under another name: its name in the backup, and the ID of
#: the restore request.
RESTORED_LABEL: Final = "swarmlet.restored-from"
RESTORE_ID_LABEL: Final = "swarmlet.restore-id"

#: Label of the container and the volumes that verify a backup.
VERIFY_LABEL: Final = "swarmlet.verifies"

#: Label of the containers that receive or replay a database's log.
PROGRAM_LABEL: Final = "swarmlet.database-program"

#: The folder of snapshots. An engine lists it as a volume if it is in the engine's volume folder.
SNAPSHOTS: Final = "swarmlet-snapshots"

#: Stands in for a volume's version stamp when the node's daemon has not reported one.
UNKNOWN_STAMP: Final = -1

#: Timeout in seconds for the command of a backup or a verification.
COMMAND_TIMEOUT: Final = 3600.0

#: Names become paths, so they are checked when a request is decoded.
VolumeName = Annotated[str, msgspec.Meta(pattern=rf"\A{VOLUME_NAME}\Z")]


class ListVolumes(msgspec.Struct, frozen=True, tag=True):
    name: str = ""
    sizes: bool = False


class ListBackups(msgspec.Struct, frozen=True, tag=True):
    name: VolumeName
    backup: BackupSpec
    secret: bytes
    #: Also list the times that a database's log reaches.
    with_spans: bool = False
    #: The backups from which no restore to a time begins, by their IDs or the starts of those.
    bad: tuple[str, ...] = ()


class FencedRequest(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A volume request with a fencing token: the node cancels and refuses earlier attempts.

    Background requests count separately. The primary refuses volumes older than version ``stamp``.
    """

    names: tuple[VolumeName, ...]
    attempt: int
    is_background: bool = False
    stamp: int = 0
    #: The PostgreSQL in these volumes, if its service has named it as one. Since 0.6.
    database: DatabaseAccess | None = None

    @property
    def is_live(self) -> bool:
        """Whether the volumes are read in the database's backup mode, without pausing tasks."""
        return self.database is not None and self.database.is_live


class ProtectVolumes(FencedRequest, frozen=True, kw_only=True):
    """Mark these volumes with their data version, and exclude them from ``volume prune``."""


class ReceiveVolumes(FencedRequest, frozen=True, kw_only=True):
    """Accept a transfer from node ``source``. Snapshots that are not in ``keep`` may be deleted."""

    source: str
    keep: tuple[int, ...]
    #: The received data will replace the volumes with these names.
    installs: bool


class SendVolumes(FencedRequest, frozen=True, kw_only=True):
    """Send the volumes' changes to node ``target``; with ``final``, complete a snapshot there.

    For that, containers are paused for up to ``max_pause`` seconds. If that is 0, none may run.
    """

    target: str
    addr: str
    final: bool
    max_pause: float


class InstallVolumes(FencedRequest, frozen=True, kw_only=True):
    """Replace the volumes' contents with a snapshot. Their previous data is set aside."""

    snapshot: int
    labels: dict[str, dict[str, str]]
    #: Delete the previous data instead, once all volumes have the new.
    discards: bool = False


class CleanVolumes(FencedRequest, frozen=True, kw_only=True):
    """Remove a node's unneeded snapshots and outdated volumes (:class:`.volumes.StaleData`)."""

    volumes: tuple[VolumeName, ...]
    moved_as: int
    keep: tuple[int, ...]
    #: See :attr:`.StaleData.is_superseded`.
    is_superseded: bool = False


class RemoveVolumes(FencedRequest, frozen=True, kw_only=True):
    """Remove volumes and their snapshots, at a user's request."""

    snapshots_only: bool


class BackUpVolumes(FencedRequest, frozen=True, kw_only=True):
    """Back up volumes. The backup's command, if any, runs in ``container``.

    ``last`` is the previous backup. If None, backups already in the repository belong to other
    volumes, unless the cluster is too old to keep records (``inherits``).
    """

    backup: BackupSpec
    secret: bytes
    container: str
    max_pause: float
    last: BackupRecord | None = None
    inherits: bool = True
    #: The cluster has recorded no backup of these volumes anywhere. Since 0.7.
    is_first: bool = False
    is_scheduled: bool = False
    #: The last backup that was verified. It does not expire.
    verified_id: str = ""
    #: restic's ID of the repository, if that belongs to the cluster's backups.
    repository_id: str = ""
    #: See :attr:`.VolumeGroup.new_since`.
    new_since: dict[str, Instant] = {}
    cluster_id: str = ""
    #: The processor architecture that wrote the volumes.
    architecture: str = ""
    #: A user has asked for this backup, so the default retention spares it for a week.
    is_by_hand: bool = False
    #: The default retention applies. ``backup`` has none then, so an older node removes nothing.
    keeps_by_default: bool = False
    #: The backups of ``last`` that cannot have expired. See :func:`.checks.perhaps_expired`.
    unexpired: tuple[str, ...] = ()
    #: The backups of ``last`` that another group remembers too, and may have let expire.
    common: tuple[str, ...] = ()
    #: The files of the repository that a check has found altered, perhaps in its original.
    altered: tuple[str, ...] = ()
    #: The names of lost machines, each with the time until which its locks count as abandoned.
    lost_hosts: dict[str, Instant] = {}


class CheckRepository(FencedRequest, frozen=True, kw_only=True):
    """Check the repository that has the backups of these volumes, and of any others. Since 0.6."""

    backup: BackupSpec
    secret: bytes
    order: CheckOrder
    #: See :attr:`BackUpVolumes.lost_hosts`.
    lost_hosts: dict[str, Instant] = {}


class FetchVolumes(FencedRequest, frozen=True, kw_only=True):
    """Download a backup into a snapshot. The backup must contain the first volume in ``names``."""

    backup: BackupSpec
    secret: bytes
    #: The snapshot will replace the volumes with these names.
    installs: bool = True
    #: The backups that have failed a verification, whether or not the repository says so.
    refuted: tuple[str, ...] = ()
    #: Only try to replay the database's log onto it, and keep nothing. Since 0.7.
    is_trial: bool = False
    #: The short IDs of the backups that a check has found damaged. Since 0.7, like the next.
    damaged: tuple[str, ...] = ()
    #: The image of the database's service that will start on the result.
    opener: DatabaseAccess | None = None


class TryVolumes(FencedRequest, frozen=True, kw_only=True):
    """Verify a backup: start the service on its snapshot, run ``command``, then clean up."""

    snapshot: int
    command: str


class TryCopy(FencedRequest, frozen=True, kw_only=True):
    """Try to replay a database's received log onto a duplicate of its snapshot. Since 0.7."""

    snapshot: int


VolumeRequest = (
    ListVolumes
    | ListBackups
    | ProtectVolumes
    | ReceiveVolumes
    | SendVolumes
    | InstallVolumes
    | CleanVolumes
    | RemoveVolumes
    | BackUpVolumes
    | CheckRepository
    | FetchVolumes
)


class NodeVolume(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A volume of one engine, or the snapshots that a node has of one."""

    name: str
    driver: str = "local"
    #: The storage backend ("nfs", a plugin); "" for a plain folder of the engine.
    storage: str = ""
    labels: dict[str, str] = {}
    created_at: Instant = Instant(0)
    is_snapshot: bool = False
    #: The complete snapshots, and when each was completed.
    snapshots: dict[int, Instant] = {}
    #: The latest snapshot has received a database's log, and its time is that of the last commit.
    has_log: bool = False
    stamp: int = 0
    #: The plain containers that can write to it, and whether each runs.
    writers: dict[str, bool] = {}
    #: None if it was not measured. A volume without any entry has 0 in either case.
    size: int | None = None
    modified_at: Instant = Instant(0)

    def is_older_than(self, stamp: int) -> bool:
        """Whether the node has reported older data than the cluster has recorded."""
        return self.stamp != UNKNOWN_STAMP and self.stamp < stamp


class BackupFailure(enum.StrEnum):
    """Why a complete backup was reported as failed."""

    COMMAND = "command"
    VERIFICATION = "verification"


class UnpausedRead(msgspec.Struct, frozen=True):
    """What is known of a backup whose files were read while a task could write to them."""

    #: The volumes in which files have changed meanwhile, or may have.
    changed: tuple[str, ...]
    #: Whether a backup command ran before it; None if its release, up to 0.6, did not store that.
    after_command: bool | None


class ListedBackup(msgspec.Struct, frozen=True):
    """A complete backup. ``id`` is empty for a tar file."""

    id: str
    data_at: Instant
    names: tuple[str, ...]
    #: It is of a volume that had taken an earlier one's name, and that no user had accepted yet.
    is_of_new_volume: bool = False
    #: The bytes of its files; None if the backup does not say.
    size: int | None = None
    #: The cluster that has made it; "" if the backup does not say.
    cluster_id: str = ""
    failure: BackupFailure | None = None
    #: Its date in its repository, if it is not ``data_at``.
    postdated_to: Instant = Instant(0)
    #: The time up to which a database's saved log follows it; 0 if none does, or it was not read.
    log_until: Instant = Instant(0)
    unpaused: UnpausedRead | None = None
    #: The processor architecture that wrote its data; "" if the backup does not say.
    architecture: str = ""


class VolumeReply(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's reply to a volume request. ``names`` and ``data_at`` describe a fetched backup."""

    error: str = ""
    #: The end of what a command printed, if the error is its failure.
    output: str = ""
    #: The error is about the request, and says nothing of the volumes or their backups.
    refused: bool = False
    message: str = ""
    warnings: tuple[str, ...] = ()
    volumes: tuple[NodeVolume, ...] = ()
    names: tuple[str, ...] = ()
    data_at: Instant = Instant(0)
    #: That backup's date in its repository, if it is not ``data_at``.
    postdated_to: Instant = Instant(0)
    #: The processor architecture that wrote that backup's data; "" if it does not say.
    architecture: str = ""
    #: In a transfer between nodes: identifies the state of the receiver's files.
    token: str = ""
    #: The volumes' current stamp. ``outdated`` comes with an error if it is too low.
    stamp: int = 0
    outdated: bool = False
    #: The backup that was made or fetched, and the result of :class:`ListBackups`.
    record: BackupRecord | None = None
    backups: tuple[ListedBackup, ...] = ()
    #: The last backup of an earlier volume, if the one that was just made is marked as a new one's.
    earlier: ListedBackup | None = None
    #: The backup was saved, but counts as failed: it is damaged, or its command partly failed.
    has_failed_part: bool = False
    #: For how long a backup has paused tasks, in nanoseconds.
    pause: int = 0
    #: What the request has found wrong with its repository. It may come with an error.
    damage: Damage | None = None
    #: The backup may have mended or harmed other backups, so the repository needs a check.
    needs_check: bool = False
    #: The short IDs of the backups that have expired since the group's last recorded backup.
    expired: tuple[str, ...] = ()
    #: The short IDs of the backups that were given up, and that a check has found again.
    returned: tuple[str, ...] = ()
    #: The ID of the last image that the node was asked to pull.
    image: str = ""
    #: The time up to which a database's log was replayed; 0 if none was.
    replayed_to: Instant = Instant(0)
    spans: tuple[LogSpan, ...] = ()
    #: With a refusal: the image with which the request could be carried out.
    needed_image: str = ""
