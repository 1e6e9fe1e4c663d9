"""Applies the commands about the backups of the whole cluster."""

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.cluster_backups.settings import ROW, BackupProgress, ClusterBackups
from swarmlet.model.volumes.records import MAX_REPOSITORIES
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import (
    STALE,
    NoteBackupPassword,
    NoteClusterBackup,
    Outcome,
    Refusal,
    RequestClusterBackup,
    SetClusterBackups,
)
from swarmlet.state.repositories import check_of, with_damage_of_original
from swarmlet.state.store import Store, StoreView, applies


def progress_of(view: StoreView) -> BackupProgress:
    """The progress of the backups of the cluster's state; all zero while they are off."""
    return view.backup_progress.get(ROW, BackupProgress())


@applies
def _set_backups(store: Store, command: SetClusterBackups, now: Instant) -> Outcome:
    if store.effective_format < formats.V0_5:
        return STALE
    old = store.cluster_backups
    new = command.settings
    if new is None:
        if old is not None:
            store.delete(store.backup_settings, ROW)
            store.delete(store.backup_progress, ROW)
        return None
    store.put(store.backup_settings, ROW, new)
    progress = progress_of(store)
    if old is None or old.cluster_repository_id != new.cluster_repository_id:
        # A backup in another repository must not count as one in this.
        progress = BackupProgress(requested=progress.requested, answered=progress.answered)
    # The old settings may have caused the failures, and a new schedule is not overdue at once.
    progress = replace(progress, scheduled_at=now, error="", failures=0)
    # Whoever restores a cluster has the password, although its first state says otherwise.
    progress = replace(progress, is_password_unseen=False)
    store.put(store.backup_progress, ROW, progress)
    if store.effective_format >= formats.V0_6:
        _drop_replaced_backups(store, new)
        if source := _former_location(store, old, new.volumes_repository_id):
            _follow_copied_backups(store, source, new.volumes_repository)
        _resume_replaced_backups(store, new)
        _carry_findings(store, new.cluster_repository, new.cluster_repository_id)
        _carry_findings(store, new.volumes_repository, new.volumes_repository_id)
    return None


def _carry_findings(store: Store, repository: str, repository_id: str) -> None:
    """Copy the known damage and the abandoned backups of a repository to the record of its copy."""
    check = check_of(store, repository, repository_id)
    given_up = dict.fromkeys(check.given_up)
    for _, other in sorted(store.repository_checks.items()):
        if other.repository_id == repository_id:
            given_up |= dict.fromkeys(other.given_up)
    carried = replace(with_damage_of_original(store, check), given_up=tuple(given_up))
    if carried != check:
        store.put(store.repository_checks, check.key, replace(carried, version=store.index))


def _former_location(store: Store, old: ClusterBackups | None, repository_id: str) -> str:
    """The earlier location of the volumes' repository with this ID; "" if it was not in use."""
    if old:
        return old.volumes_repository if old.volumes_repository_id == repository_id else ""
    # An admin may disable the backups to move them. Then only the volumes remember the place.
    records = (record for group in store.volumes.ordered() for record in group.backups)
    in_it = [record for record in records if record.repository_id == repository_id]
    return max(in_it, key=lambda record: record.data_at).repository if in_it else ""


def _follow_copied_backups(store: Store, source: str, target: str) -> None:
    """Point the volumes' backup records at the location to which the repository was copied.

    Else the backups there would count as those of other volumes, and never expire.
    """
    for group in store.volumes.ordered():
        moved = group.backup_record(source)
        outdated = group.backup_record(target)
        if moved is None or moved == outdated:
            continue
        records = tuple(
            replace(record, repository=target) if record == moved else record
            for record in group.backups
            if record != outdated
        )
        store.replace_volumes([group], [replace(group, backups=records, version=store.index)])


def _drop_replaced_backups(store: Store, settings: ClusterBackups) -> None:
    """Set aside the volumes' backup records if their location now holds a new repository.

    A volume without a service gets no further backup, and would count as backed up for ever.
    """
    for group in store.volumes.ordered():
        record = group.backup_record(settings.volumes_repository)
        if record is None or record.repository_id in {"", settings.volumes_repository_id}:
            continue
        new = replace(
            group.without_backup_record(record),
            replaced_backups=(*group.replaced_backups, record)[-MAX_REPOSITORIES:],
            version=store.index,
        )
        store.replace_volumes([group], [new])


def _resume_replaced_backups(store: Store, settings: ClusterBackups) -> None:
    """Give the volumes their records of a repository that was replaced, and has come back.

    Else the backups there would count as those of other volumes, and never expire.
    """
    for group in store.volumes.ordered():
        replaced = {record.repository_id: record for record in group.replaced_backups}
        record = replaced.pop(settings.volumes_repository_id, None)
        if record is None or group.backup_record(settings.volumes_repository):
            continue
        if not set(group.names) <= set(record.names):
            continue  # backups with the name of a volume that has joined since may be another's
        records = (*group.backups, replace(record, repository=settings.volumes_repository))
        new = replace(
            group,
            backups=tuple(sorted(records[-MAX_REPOSITORIES:], key=lambda each: each.data_at)),
            replaced_backups=tuple(replaced.values()),
            backed_up_at=max(group.backed_up_at, record.data_at),
            version=store.index,
        )
        store.replace_volumes([group], [new])


@applies
def _request_backup(store: Store, command: RequestClusterBackup, _now: Instant) -> Outcome:
    if store.cluster_backups is None:
        return Refusal(FailedPrecondition.code, "the cluster's backups are off")
    progress = progress_of(store)
    if command.number != progress.requested + 1:
        return STALE
    store.put(store.backup_progress, ROW, replace(progress, requested=command.number))
    return None


@applies
def _note_backup(store: Store, command: NoteClusterBackup, _now: Instant) -> Outcome:
    settings = store.cluster_backups
    if settings is None or settings.cluster_repository_id != command.repository_id:
        return STALE
    # A request that came during the backup has yet to be answered.
    progress = replace(command.progress, requested=progress_of(store).requested)
    progress = replace(progress, is_password_unseen=progress_of(store).is_password_unseen)
    store.put(store.backup_progress, ROW, progress)
    return None


@applies
def _note_password(store: Store, command: NoteBackupPassword, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_6:
        return STALE
    if store.cluster_backups and store.cluster_backups.place == command.place:
        progress = replace(progress_of(store), is_password_unseen=command.is_unseen)
        store.put(store.backup_progress, ROW, progress)
    return None
