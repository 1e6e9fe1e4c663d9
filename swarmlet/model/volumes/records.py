"""The cluster's records of local volumes, their copies and backups (docs/design/volumes.md)."""

import enum
import posixpath
import re
from typing import Final

import msgspec

from swarmlet.model.objects import Task
from swarmlet.model.problems import ClusterProblem
from swarmlet.model.specs import Mount, TaskSpec
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.databases import ServerSetup
from swarmlet.model.volumes.labels import VOLUME_NAME, is_local_volume, name_in_slot
from swarmlet.model.volumes.retention import Retention
from swarmlet.runtime.clock import Instant


class OperationKind(enum.StrEnum):
    MOVE = "move"
    COPY = "copy"
    FAILOVER = "failover"
    BACKUP = "backup"
    RESTORE = "restore"
    #: Restores the latest backup beside production, and checks that the service starts on it.
    VERIFY = "verify"
    #: Checks the repository of the group's backups, for all groups that use it. Since format 10.
    CHECK = "check"
    #: Tries the replay of a database's log onto a copy, or with a ``backup`` onto that. Since
    #: format 11.
    REPLAY = "replay"
    #: Stamps the volumes on the primary node, and excludes them from prunes.
    PROTECT = "protect"
    #: Removes or sets aside the data that a node no longer needs.
    CLEANUP = "cleanup"

    @property
    def noun(self) -> str:
        return "verification" if self is OperationKind.VERIFY else self.value


class OperationPhase(enum.StrEnum):
    #: The bulk of the work, while tasks keep running.
    PREPARE = "prepare"
    #: Tasks are paused or stopped, and the last changes complete a snapshot on the target.
    SNAPSHOT = "snapshot"
    #: The service is started on the snapshot, to verify the backup that it is from.
    TRIAL = "trial"
    #: The snapshot of a point is complete, and waits for those of the stack's other volumes. Since
    #: format 11.
    FETCHED = "fetched"
    #: The snapshot becomes the volumes of the target.
    INSTALL = "install"


#: Stands for the key of the cluster's backups in ``BackupSpec.secret_id``. No secret has this ID.
CLUSTER_KEY: Final = "cluster backups"

#: Stands for an empty volume as the source of a restore. No volume has this name.
NO_DATA: Final = "/dev/null"


class BackupSpec(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The location and settings of a backup. ``command`` runs in a task of ``service_id``.

    Without a ``repository``, a restore takes the ``sources`` from the volumes of its node.
    """

    repository: str
    secret_id: str = ""
    service_id: str = ""
    command: str = ""
    pause: bool = True
    keep: int = 0
    #: The backup to restore; "" is the latest.
    backup_id: str = ""
    #: Replaces ``keep`` if that is more than a number; an older node then deletes no backup.
    retention: Retention | None = None
    #: For a restore: the name in the backup, for each volume that has another one.
    sources: dict[str, str] = {}
    #: A user has confirmed that the repository may differ from the last one.
    is_new: bool = False
    #: For a restore: a user wants the previous data deleted, not set aside.
    discards: bool = False
    #: For a restore: the moment up to which a database's log is replayed. Without one, the latest
    #: backup gets all of its log, and a backup that is named gets none.
    until: Instant = Instant(0)
    #: For a restore of a stack's rollback: :attr:`.ReturnPoint.folder`. The rollback begins its
    #: install. Without a ``repository``, the files come from that folder.
    point: str = ""

    @property
    def is_without_log(self) -> bool:
        """Whether a restore uses only the named backup, and replays no database log onto it."""
        return bool(self.backup_id) and not self.until


#: A group records its latest backup in this many repositories at most.
MAX_REPOSITORIES: Final = 8


class Unpaused(enum.StrEnum):
    """What the files are worth in a backup that was made without a pause: see :mod:`.unpaused`."""

    #: None changed while they were read, so they are of one instant.
    UNCHANGED = "unchanged"
    #: They may have changed, and nothing says that they are a database's.
    CHANGING = "changing"
    #: They are a database's, and have changed. No service is started on them unasked.
    ONLY_DUMP = "only-dump"


class BackupRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest backup of a group in one repository of restic."""

    repository: str
    #: restic's ID of the repository; "" if an older version of swarmlet made the backup.
    repository_id: str = ""
    backup_id: str = ""
    #: Backups before this time are of another volume with the same name, and never expire.
    since: Instant = Instant(0)
    #: The time of that backup's data; 0 if an older version of swarmlet has made this record.
    data_at: Instant = Instant(0)
    #: The volumes in that backup, and the short IDs of all backups with any of them, the oldest
    #: first. restic does not miss a backup whose file the store has lost.
    names: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    #: That backup's date in the repository, where each later one gets a later date; 0 if unknown.
    rank: Instant = Instant(0)
    unpaused: Unpaused | None = None


class EarlierBackup(msgspec.Struct, frozen=True, kw_only=True):
    """The last backup of a volume whose ``name`` a new volume has taken."""

    name: str
    repository: str
    backup_id: str
    data_at: Instant
    #: A user has removed that volume, so it is no problem that the new one lacks its data.
    was_removed: bool = False


def repository_key(repository: str) -> str:
    """A canonical key for a backup location, equal for all its usual spellings."""
    place = re.sub("^s3:(https?://|//)?", "s3:", repository)
    return f"repository {posixpath.normpath(re.sub('/+', '/', place))}"


class VolumeOperation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An operation on a volume group. ``request_id`` is "" unless a user requested it."""

    kind: OperationKind
    target: str
    names: tuple[str, ...]
    request_id: str = ""
    phase: OperationPhase = OperationPhase.PREPARE
    #: A fencing token: it grows with each try of a phase, and nodes refuse lower ones.
    attempt: int = 0
    #: An attempt to install the snapshot has failed.
    failed: bool = False
    #: The snapshot to install, by the attempt that made it, and the time of its data.
    snapshot: int = 0
    data_at: Instant = Instant(0)
    backup: BackupSpec | None = None
    #: Whether this is the group's ``background`` operation.
    is_background: bool = False
    #: Warnings of earlier phases, for the result.
    warnings: tuple[str, ...] = ()
    #: For a failover: the copy has every commit that the database has acknowledged.
    has_all_commits: bool = False

    @property
    def repository(self) -> str:
        """The :func:`repository_key` of the repository that the operation locks; "" for none."""
        backup = self.backup if self.phase is OperationPhase.PREPARE else None
        return repository_key(backup.repository) if backup and backup.repository else ""

    @property
    def only_reads(self) -> bool:
        """Whether the operation leaves its repository as it is."""
        return self.kind in {OperationKind.RESTORE, OperationKind.VERIFY, OperationKind.REPLAY}

    @property
    def blocks_tasks(self) -> bool:
        """Whether no task may start on the volumes."""
        is_last_pass = self.kind is OperationKind.MOVE and self.phase is OperationPhase.SNAPSHOT
        return is_last_pass or self.phase is OperationPhase.INSTALL


class OperationResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How the last operation of a kind ended. ``failures`` counts consecutive failures."""

    kind: OperationKind
    target: str
    at: Instant
    message: str
    request_id: str = ""
    failures: int = 0
    #: The end of a failed command's output. It may hold data, so only ``request_id`` finds it.
    output: str = ""
    #: The time of the data that was copied, saved or installed, which ``message`` may name.
    data_at: Instant = Instant(0)
    #: The backup has failed, but was saved. Each further try pauses the tasks, and saves one more.
    was_saved: bool = False
    #: For a backup: the index of the log at which it began.
    attempt: int = 0


class TrialReplay(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the trials have shown of replaying a database's log onto a copy, or onto backups."""

    tried_at: Instant = Instant(0)
    #: The last pass and the passes in a row; 0 after a failure.
    passed_at: Instant = Instant(0)
    passes: int = 0
    #: Why the last pass has shown only the replay, and not that the service starts.
    unstarted: str = ""
    #: The trials in a row that have failed, or could not be run.
    retries: int = 0
    #: Why the replay fails, and the index of the log at which that trial began.
    error: str = ""
    attempt: int = 0
    #: Why the last trial could not be run.
    obstacle: str = ""
    #: For backups: the :func:`repository_key`, and the backup of the last trial.
    repository: str = ""
    backup_id: str = ""


class VolumeCopy(msgspec.Struct, frozen=True, omit_defaults=True):
    """A complete snapshot that is on the disk of another node."""

    node_id: str
    names: tuple[str, ...]
    snapshot: int
    data_at: Instant
    #: Why that node cannot get the images of the tasks; "" if it can.
    image_error: str = ""
    #: A plain container that writes to a volume of the same name on that node; "" for none.
    writer: str = ""
    #: For a database: a number for the present attempt of its node to receive all commits. With 0
    #: it receives none, and needs a new snapshot first.
    term: int = 0
    #: In this term, commits wait for the node, and it has all earlier ones.
    is_complete: bool = False
    #: In this term, only the managers can end that wait. Otherwise the database's node ends it
    #: when the copy is silent, since the managers may be lost with the copy's node.
    may_take_over: bool = False
    trial: TrialReplay | None = None

    @property
    def has_all_commits(self) -> bool:
        """Whether this copy certainly has every commit that the database has acknowledged."""
        return self.is_complete and self.may_take_over

    @property
    def replay_error(self) -> str:
        """Why the last trial replay onto this copy has failed; "" if none has."""
        return self.trial.error if self.trial else ""

    @property
    def obstacle(self) -> str:
        """Why no task could start from this copy; "" if one could."""
        if self.writer:
            return f"container {self.writer} writes to a volume of this name on its node; stop it"
        if self.image_error:
            return f"its node cannot get the image: {self.image_error}"
        if self.replay_error:
            return f"a trial replay has failed: {self.replay_error}"
        return ""


class SourceKind(enum.StrEnum):
    VOLUME = "volume"
    COPY = "copy"
    BACKUP = "backup"


class VolumeSource(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Data that a group's tasks could start from: on a node, or in a repository."""

    kind: SourceKind
    #: The time of the data; 0 if it is unknown, or if the repository lists no backup.
    data_at: Instant = Instant(0)
    node_id: str = ""
    #: The bytes of a volume, if its time is known.
    size: int = 0
    #: A volume of the group that a copy does not have.
    lacks: str = ""
    repository: str = ""
    #: "" for the latest backup.
    backup_id: str = ""
    is_unreadable: bool = False
    unpaused: Unpaused | None = None


class StaleData(msgspec.Struct, frozen=True):
    """Data to clean up on a node: unneeded snapshots, and the outdated ``volumes``.

    ``moved_as`` is the snapshot that moved them away; if 0, they are set aside, not deleted.
    """

    node_id: str
    volumes: tuple[str, ...] = ()
    moved_as: int = 0
    #: A copy with all commits has taken over from these volumes.
    is_superseded: bool = False


class DatabaseRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A group's PostgreSQL. The record stays until the primary has removed swarmlet's settings."""

    #: Names one history of the data, so that no log is replayed onto a backup of another.
    series: str
    service_id: str
    #: The data folder: the name of its volume, and the path from there. "" until it is found.
    path: str = ""
    #: Why the database is paused and copied like other files.
    error: str = ""
    #: Why a copy's node has failed to receive the log.
    copy_error: str = ""
    #: Why the log does not reach the backups.
    log_error: str = ""
    #: The latest backup, if the saved log does not follow it.
    unreached_backup: str = ""
    #: See :class:`.DatabaseFinding`.
    warning: str = ""
    hang: str = ""
    system: str = ""
    has_unlogged: bool = False
    #: That of the last server, and the index of the log at which it last changed.
    setup: ServerSetup | None = None
    setup_since: int = 0
    #: The latest backup when its settings last changed. A trial of it says nothing of the next one.
    outdated_backup: str = ""
    #: The trial replays onto its backups.
    trial: TrialReplay | None = None
    #: The time before which the saved log has all commits; 0 if it is unknown, and ``END_OF_LOG``
    #: while that log keeps up with the database.
    saved_until: Instant = Instant(0)


class VolumeGroup(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Volumes that tasks mount together. They are on one node, and are copied at one instant."""

    names: tuple[str, ...]
    version: int = 0
    #: The node with the data. Empty until a task is placed, or a user picks a candidate.
    primary: str = ""
    candidates: tuple[str, ...] = ()
    #: The volumes are on shared storage, so swarmlet does not manage them.
    shared: bool = False
    #: A restore has begun to replace the primary's data.
    incomplete: bool = False
    protected: bool = False
    #: The services whose labels apply, each with a slot number that mounts the volumes.
    owners: tuple[tuple[str, int], ...] = ()
    requested: VolumeOperation | None = None
    operation: VolumeOperation | None = None
    copies: tuple[VolumeCopy, ...] = ()
    #: The attempt that installed the last restore. Older copies are refreshed at once.
    restored_as: int = 0
    stale: tuple[StaleData, ...] = ()
    results: tuple[OperationResult, ...] = ()
    backed_up_at: Instant = Instant(0)
    #: The next scheduled backup is the first one after this time.
    scheduled_at: Instant = Instant(0)
    #: Work on a repository. It runs in parallel with ``operation``, so that it cannot delay copies.
    background: VolumeOperation | None = None
    #: The primary's volumes have at least this stamp; same-named volumes elsewhere a lower one.
    stamp: int = 0
    #: The primary has found its volumes missing, or with a lower stamp.
    outdated: bool = False
    #: No node had these volumes, and none has reported a container yet. The primary may have one.
    empty: bool = False
    #: The index since which no task was placed, or 0. A later copy has all writes.
    idle_since: int = 0
    #: The time of the last contact with the primary, if it is lost.
    lost_at: Instant = Instant(0)
    #: The primary was not drained when it was lost.
    lost_in_service: bool = False
    backups: tuple[BackupRecord, ...] = ()
    #: The last backup that the service has started on, and when that was.
    verified_id: str = ""
    verified_at: Instant = Instant(0)
    #: The latest backup, if it failed a manual verification; a scheduled one cannot pass it.
    refuted_id: str = ""
    #: The node that has the data of a lost primary: usually its machine, which has joined again.
    found_on: str = ""
    #: Since when the present leader has waited for a lost primary. It dates the failover for users.
    awaited_since: Instant = Instant(0)
    #: The event of the last automatic failover that lost writes.
    loss: ClusterProblem | None = None
    #: Only the cluster's default policy has made this group: no label, and no request of a user.
    by_default: bool = False
    #: The names of the services that mount these volumes, but cannot run on their node.
    apart: tuple[str, ...] = ()
    #: A user's last request, if it failed and left the volumes as safe as they were. It is not
    #: among the ``results``, where it would be a problem, and replace the failure of a schedule.
    refusal: OperationResult | None = None
    #: While the group needs other data: what nodes and its repository list beyond this record.
    found: tuple[VolumeSource, ...] = ()
    #: The volumes whose data no user has restored or chosen, each with the time since which the
    #: cluster knows it. Backups from before that time are of another volume.
    new_since: dict[str, Instant] = {}
    #: The last backup of such an earlier volume, in the group's own repository.
    earlier_backup: EarlierBackup | None = None
    #: For how long the last backup into a repository has paused tasks, in nanoseconds.
    backup_pause: int = 0
    #: The index of the log since which the group owes a backup outside of its schedule, or 0. A
    #: user has asked for one, or a check has found its backups damaged.
    owed_since: int = 0
    #: The last backup that has failed a verification, unless it has passed one since.
    failed_id: str = ""
    #: The records of the cluster's repositories whose place a new one has taken. They count as
    #: no backups, unless such a repository comes back.
    replaced_backups: tuple[BackupRecord, ...] = ()
    database: DatabaseRecord | None = None
    #: The processor architecture of the primary, for the time after that node's removal.
    architecture: str = ""

    @property
    def id(self) -> str:
        """The group's ID: the name of its first volume."""
        return self.names[0]

    @property
    def title(self) -> str:
        # With an anchor's name, a message would seem to be about the node's folder too.
        with_data = [name for name in self.names if not is_anchor(name)]
        return f"volume {' + '.join(with_data or self.names)}"

    @property
    def anchor(self) -> str:
        """The name of the group's anchor, or "".

        An anchor is a volume that stands for a folder of the primary node, which cannot be moved.
        """
        return next(filter(is_anchor, self.names), "")

    @property
    def has_data(self) -> bool:
        """Whether a node has data of these volumes that swarmlet can back up."""
        return bool(self.primary or self.candidates) and not (self.shared or self.empty)

    @property
    def operations(self) -> list[VolumeOperation]:
        return [op for op in (self.operation, self.background) if op]

    @property
    def outcomes(self) -> list[OperationResult]:
        """The results of operations, and the refusal of a request."""
        return [result for result in (*self.results, self.refusal) if result]

    @property
    def unsaved_names(self) -> list[str]:
        """The volumes that no backup has: all, or those that have joined since the last one."""
        if not self.backed_up_at:
            return list(self.names)
        # The dates come from two clocks, so a backup's own list of volumes goes first.
        saved = {name for record in self.backups for name in record.names}
        later = (name for name, since in self.new_since.items() if since > self.backed_up_at)
        return [name for name in later if name not in saved]

    @property
    def unpaused(self) -> Unpaused | None:
        """What the latest backup is worth, if it was made without a pause."""
        return self.backups[-1].unpaused if self.backups else None

    def without_backup_record(self, record: BackupRecord) -> "VolumeGroup":
        """The group without its backups in one repository, and without their dates."""
        others = tuple(other for other in self.backups if other != record)
        latest = max((other.data_at for other in others), default=Instant(0))
        group = msgspec.structs.replace(self, backups=others, backed_up_at=latest)
        if record == self.backups[-1]:
            return msgspec.structs.replace(group, verified_id="", verified_at=Instant(0))
        return group

    def backup_record(self, repository: str) -> BackupRecord | None:
        key = repository_key(repository)
        return next((r for r in self.backups if repository_key(r.repository) == key), None)

    def is_latest(self, backup_id: str) -> bool:
        """Whether a backup is the latest one in its repository."""
        return bool(backup_id) and any(record.backup_id == backup_id for record in self.backups)

    def result(self, kind: OperationKind) -> OperationResult | None:
        return next((result for result in self.results if result.kind is kind), None)


def slot_volumes(spec: TaskSpec, service_id: str, service_name: str, slot: int) -> dict[str, Mount]:
    """A slot's local volumes by name, in order. Names that depend on node or task are omitted."""
    mounts = {
        name_in_slot(mount.source, service_id, service_name, slot): mount
        for mount in spec.container.mounts
        if is_local_volume(mount)
    }
    return {name: mounts[name] for name in sorted(mounts) if re.fullmatch(VOLUME_NAME, name)}


def task_volumes(task: Task) -> list[str]:
    """The local volumes of a task and its sidecars. None if global: those belong to the node."""
    if not task.slot or not task.has_mounts:
        return []
    own = slot_volumes(task.spec, task.service_id, task.service_name, task.number)
    return sorted({*own, *task.sidecar_volumes})
