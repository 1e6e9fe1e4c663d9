"""Stores the results of checks of backup repositories, and which volumes are due for a backup."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from swarmlet.model.objects import Node
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.checks import RepositoryCheck, check_key
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import formats
from swarmlet.state.commands import (
    STALE,
    NoteExpiredBackups,
    Outcome,
    PutRepositoryCheck,
    RequestVolumeBackups,
)
from swarmlet.state.store import Store, StoreView, applies
from swarmlet.state.volumes import group_labels

#: A lost machine matters to a repository for this long. restic itself drops a lock that nobody has
#: renewed for 30 minutes.
LOCK_LIFETIME: Final = 3600 * SECOND


def check_of(view: StoreView, repository: str, repository_id: str) -> RepositoryCheck:
    """The record of a backup repository's checks; an empty one before the first check."""
    stored = view.repository_checks.get(check_key(repository, repository_id))
    return stored or RepositoryCheck(repository=repository, repository_id=repository_id)


def with_damage_of_original(view: StoreView, check: RepositoryCheck) -> RepositoryCheck:
    """Let a copy of a repository begin with the damage that is known of its original.

    A copy has the altered files too, and the checks would need a month to read them again.
    """
    if check.version or not check.repository_id:
        return check
    checks = view.repository_checks.values()
    damaged = (c for c in checks if c.repository_id == check.repository_id and c.damage)
    original = max(damaged, key=lambda other: (other.version, other.key), default=None)
    return replace(check, damage=original.damage) if original else check


def _owe_backups(store: Store, groups: Iterable[VolumeGroup]) -> None:
    """Mark a backup as due for each of these groups that has data and a backup repository."""
    for group in groups:
        if group.has_data and labels.REPOSITORY.name in group_labels(store, group):
            owing = replace(group, owed_since=store.index, version=store.index)
            store.replace_volumes([group], [owing])


def note_removed_host(store: Store, node: Node, now: Instant) -> None:
    """Remember the name of a removed node, whose lock may still be in a repository."""
    if store.effective_format < formats.V0_6:
        return
    for hostname, removed_at in sorted(store.removed_hosts.items()):
        if now - removed_at > LOCK_LIFETIME:
            store.delete(store.removed_hosts, hostname)
    if node.hostname and (store.cluster_backups or store.volumes):
        store.put(store.removed_hosts, node.hostname, now)


@applies
def _request_backups(store: Store, command: RequestVolumeBackups, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_6:
        return STALE
    _owe_backups(store, store.volumes.ordered())
    _check_for_skipped_volumes(store)
    return None


def _check_for_skipped_volumes(store: Store) -> None:
    """Request a check if the cluster's repository has a volume that is no longer backed up.

    A new backup notices only the lost backups of its own volumes.
    """
    settings = store.cluster_backups
    if settings is None:
        return
    users = (g for g in store.volumes.ordered() if g.backup_record(settings.volumes_repository))
    if any(labels.REPOSITORY.name not in group_labels(store, group) for group in users):
        check = check_of(store, settings.volumes_repository, settings.volumes_repository_id)
        check = replace(check, requested=store.index, version=store.index)
        store.put(store.repository_checks, check.key, check)


@applies
def _note_expired(store: Store, command: NoteExpiredBackups, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_6:
        return STALE
    for group in store.volumes.ordered():
        old = group.backup_record(command.repository)
        if old is None or set(old.kept).isdisjoint(command.ids):
            continue
        new = replace(old, kept=tuple(ident for ident in old.kept if ident not in command.ids))
        records = tuple(new if record == old else record for record in group.backups)
        store.replace_volumes([group], [replace(group, backups=records, version=store.index)])
    return None


@applies
def _put_check(store: Store, command: PutRepositoryCheck, _now: Instant) -> Outcome:
    new = command.check
    old = check_of(store, new.repository, new.repository_id)
    if store.effective_format < formats.V0_6 or new.version != old.version:
        return STALE
    groups = store.volumes.ordered()
    records = (record for group in groups for record in group.backups + group.replaced_backups)
    in_use = {check_key(record.repository, record.repository_id) for record in records}
    if settings := store.cluster_backups:
        in_use.add(check_key(settings.cluster_repository, settings.cluster_repository_id))
    for key in sorted(store.repository_checks.keys() - in_use - {new.key}):
        store.delete(store.repository_checks, key)
    store.put(store.repository_checks, new.key, replace(new, version=store.index))
    _owe_backups(store, (group for group in groups if group.id in command.heals))
    return None
