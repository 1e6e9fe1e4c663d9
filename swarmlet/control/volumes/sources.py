"""Finds the copies and backups that could replace a volume group's unavailable data.

The record alone may be wrong by then: a machine has joined again as another node, or the cluster
was restored from an older state. So what nodes and the repository list now goes before it.
"""

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control.volumes import architectures, settings
from swarmlet.model import capabilities
from swarmlet.model.quantities import format_bytes
from swarmlet.model.volumes import choice, earlier_volume, unpaused
from swarmlet.model.volumes.checks import RepositoryCheck
from swarmlet.model.volumes.records import (
    OperationKind,
    SourceKind,
    Unpaused,
    VolumeCopy,
    VolumeGroup,
    VolumeSource,
    repository_key,
)
from swarmlet.model.volumes.requests import ListedBackup, NodeVolume
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: The limit of sources that advice names. ``volume inspect`` has all.
_MAX_ADVISED: Final = 3


def is_sought(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a group's data must be searched for: it is lost, outdated, or on several nodes."""
    is_lost = bool(group.primary) and settings.is_lost(view, group.primary)
    return is_lost or group.outdated or bool(group.candidates)


# --- what nodes and repositories list -------------------------------------------------------------


def has_own_volumes(group: VolumeGroup, listed: Collection[NodeVolume]) -> bool:
    own = {v.name for v in listed if not (v.storage or v.is_snapshot)}
    return own.issuperset(group.names)


def lists_copy(listed: Collection[NodeVolume], copy: VolumeCopy) -> bool:
    return {v.name for v in listed if copy.snapshot in v.snapshots}.issuperset(copy.names)


def copy_on(group: VolumeGroup, node_id: str, listed: Collection[NodeVolume]) -> VolumeCopy | None:
    """The best copy of the volumes on a node, even one unknown to the cluster.

    None if there is none, or if the node's own volumes are to be used instead.
    """
    if known := [copy for copy in group.copies if copy.node_id == node_id]:
        # More volumes count before newer data: a missing one would start empty.
        return max(known, key=lambda copy: (len(copy.names), copy.snapshot))
    # Volumes that await a cleanup may be half installed. Otherwise they go before a snapshot, which
    # may be a leftover from long before the node's last writes.
    is_stale = any(stale.node_id == node_id and stale.volumes for stale in group.stale)
    if has_own_volumes(group, listed) and not is_stale:
        return None
    listed = [volume for volume in listed if volume.name in group.names]
    whole = []
    for volume in listed:
        for number, completed_at in volume.snapshots.items():
            # Snapshots with different numbers are of different instants, and do not fit together.
            holding = [other for other in listed if number in other.snapshots]
            if len(holding) == len(group.names):
                whole.append(VolumeCopy(node_id, group.names, number, completed_at))
    return max(whole, key=lambda copy: (copy.snapshot, copy.data_at), default=None)


def with_listings(
    group: VolumeGroup, listings: Mapping[str, Collection[NodeVolume]]
) -> VolumeGroup:
    """Add to a volume group the data that nodes list, and that it had no record of."""
    known = {group.primary, *(copy.node_id for copy in group.copies)}
    # What an operation has left may be half installed, or a fetched backup of any age.
    known.update(stale.node_id for stale in group.stale)
    found = [source for source in group.found if source.kind is SourceKind.BACKUP]
    for node_id in sorted(listings.keys() - known):
        if copy := copy_on(group, node_id, listings[node_id]):
            found.append(VolumeSource(kind=SourceKind.COPY, node_id=node_id, data_at=copy.data_at))
        elif own := _own_volumes(group, node_id, listings[node_id]):
            found.append(own)
    return replace(group, found=tuple(found))


def _own_volumes(
    group: VolumeGroup, node_id: str, listed: Collection[NodeVolume]
) -> VolumeSource | None:
    """A node's volumes with a group's names, if they may have its data."""
    own = [volume for volume in listed if volume.name in group.names and not volume.is_snapshot]
    if not has_own_volumes(group, own) or all(volume.size == 0 for volume in own):
        return None
    if group.stamp:
        return None  # only the stamp tells the data from another volume of its name: ``found_on``
    source = VolumeSource(kind=SourceKind.VOLUME, node_id=node_id)
    if any(volume.size is None for volume in own):  # it was not measured this time
        before = (s for s in group.found if (s.kind, s.node_id) == (source.kind, node_id))
        return next(before, source)
    modified_at = max(volume.modified_at for volume in own)
    return replace(source, data_at=modified_at, size=sum(volume.size or 0 for volume in own))


def with_backups(
    group: VolumeGroup,
    repository: str,
    backups: Sequence[ListedBackup] | None,
    check: RepositoryCheck | None = None,
    command: str = "",
) -> VolumeGroup:
    """Record what the group's repository lists now.

    ``backups`` is None if it cannot be read. ``command`` is the group's backup command.
    """
    source = VolumeSource(kind=SourceKind.BACKUP, repository=repository)
    if backups is None:
        source = replace(source, is_unreadable=True)
    elif backups and backups[-1].is_of_new_volume:
        # A restore asks for an ID then. Once the earlier volume is restored, its data counts again.
        own = None if group.new_since else earlier_volume.last_unmarked(backups)
        own = own or backups[-1]
        source = replace(source, data_at=own.data_at, backup_id=own.id)
        source = replace(source, unpaused=unpaused.judge(own, group.names, command))
    elif backups:
        # A restore also needs an ID if the latest is damaged, or was reported as failed.
        whole = [b for b in backups if not (check and check.is_damaged(b.id))] or backups
        good = choice.last_good(choice.with_refuted(whole, [group.failed_id])) or whole[-1]
        ident = "" if good.id == backups[-1].id else good.id
        source = replace(source, data_at=good.data_at, backup_id=ident)
        source = replace(source, unpaused=unpaused.judge(good, group.names, command))
    others = (other for other in group.found if other.kind is not SourceKind.BACKUP)
    return replace(group, found=(source, *others))


# --- the order ------------------------------------------------------------------------------------


def newest_first(view: StoreView, group: VolumeGroup) -> list[VolumeSource]:
    """The data that a group's tasks could start from now."""
    on_nodes = [*_copies(group), *(s for s in group.found if s.kind is not SourceKind.BACKUP)]
    sources = [source for source in on_nodes if settings.is_ready(view, source.node_id)]
    if not group.candidates:  # a restore is refused until one of them is chosen
        sources += _backups(view, group)
    # What lacks a volume comes last, however new it is: that volume would start empty.
    sources.sort(key=lambda source: (not source.lacks, source.data_at), reverse=True)
    if group.database:  # what counts is how far the log goes, not the time of the files
        sources.sort(key=lambda source: (not source.lacks, _log_rank(group, source)), reverse=True)
    if settings.is_ready(view, group.found_on):
        # It has the last confirmed stamp, so every copy and backup was made from it.
        sources.insert(0, VolumeSource(kind=SourceKind.VOLUME, node_id=group.found_on))
    return sources


def _log_rank(group: VolumeGroup, source: VolumeSource) -> int:
    """Rank a source by how recent its database commits are.

    A complete copy gets 2, backups with a saved log get 1, and anything else 0.
    """
    record = group.database
    if source.kind is SourceKind.BACKUP:
        is_saved = record and record.path and not (record.error or record.log_error)
        return int(bool(is_saved) and not (source.backup_id or source.is_unreadable))
    is_complete = any(c.is_complete and c.node_id == source.node_id for c in group.copies)
    return 2 if is_complete and source.kind is SourceKind.COPY else 0


def _copies(group: VolumeGroup) -> Iterator[VolumeSource]:
    for node_id in sorted({copy.node_id for copy in group.copies}):
        if copy := copy_on(group, node_id, ()):
            lacks = min(set(group.names) - set(copy.names), default="")
            yield VolumeSource(
                kind=SourceKind.COPY, node_id=node_id, data_at=copy.data_at, lacks=lacks
            )


def _backups(view: StoreView, group: VolumeGroup) -> list[VolumeSource]:
    """The latest backup in each repository."""
    times = {record.repository: record.data_at or group.backed_up_at for record in group.backups}
    if not view.supports(capabilities.BACKUP_RECORDS) and group.backed_up_at:
        times[settings.usual_place(view, group)] = group.backed_up_at
    by_key = {
        repository_key(place): VolumeSource(kind=SourceKind.BACKUP, repository=place, data_at=at)
        for place, at in times.items()
        if place
    }
    for record in group.backups:
        key = repository_key(record.repository)
        by_key[key] = replace(by_key[key], unpaused=record.unpaused)
    for listed in (source for source in group.found if source.kind is SourceKind.BACKUP):
        key = repository_key(listed.repository)
        recorded = by_key.pop(key, None)
        if listed.data_at:
            by_key[key] = listed
        elif listed.is_unreadable and recorded:
            by_key[key] = replace(recorded, is_unreadable=True)
    return list(by_key.values())


# --- advice ---------------------------------------------------------------------------------------


def takeover_command(view: StoreView, group: VolumeGroup, node_id: str) -> str:
    """The command line with which a user makes a node's data the primary."""
    node = node_name(view, node_id)
    command = f"swarmlet volume move {group.id} {node} --from {node}"
    stored = view.node(node_id)
    found = settings.task_exclusions(view, group, stored) if stored else []
    # Without these, the command would be refused.
    cures = dict.fromkeys(each.cures[0] for each in found if each.cures)
    return " && ".join((*cures, command))


def restoring_node(view: StoreView, group: VolumeGroup) -> str:
    """The node on which a backup would be restored; "" if none suits the tasks."""
    if not settings.is_lost(view, group.primary):
        return group.primary
    return settings.choose_target(view, group, OperationKind.MOVE, lambda _: True)


def command_for(view: StoreView, group: VolumeGroup, source: VolumeSource) -> str:
    """The command line with which a user starts a group's tasks from a source."""
    if source.kind is not SourceKind.BACKUP:
        return takeover_command(view, group, source.node_id)
    command = f"swarmlet volume restore {group.id}"
    if settings.is_lost(view, group.primary):
        node_id = restoring_node(view, group)
        command += f" --node {node_name(view, node_id) if node_id else 'NODE'}"
    if repository_key(source.repository) != repository_key(settings.usual_place(view, group)):
        command += f" --from {shlex.quote(source.repository)} --secret SECRET"
    if source.backup_id:
        command += f" --backup {source.backup_id[:8]}"
    return command


def title_of(view: StoreView, source: VolumeSource) -> str:
    """Describe a volume, copy or backup for messages, with the time of its data if known."""
    time = format_time(source.data_at)
    if source.kind is SourceKind.VOLUME:
        title = f"the volume on {node_name(view, source.node_id)}"
        if source.data_at:
            title += f" ({format_bytes(source.size)}, last written at {time})"
        return title
    if source.kind is SourceKind.COPY or source.backup_id:
        title = f"the {source.kind} of {time}"
    else:
        title = f"the latest backup, of {time}" if source.data_at else "the latest backup"
    if source.unpaused is Unpaused.ONLY_DUMP:
        title = f"the dump in {title}"
    if source.unpaused in {Unpaused.CHANGING, Unpaused.ONLY_DUMP}:
        title += ", made without a pause"
    if source.lacks:
        title += f", which lacks volume {source.lacks}"
    if source.is_unreadable:
        title += f", once {source.repository} can be read"
    return title


def ways_to_data(view: StoreView, group: VolumeGroup) -> str:
    """The commands that start a group's tasks from its sources, the newest first; "" for none."""
    if settings.is_ready(view, group.found_on):
        command = takeover_command(view, group, group.found_on)
        return f"to use the newest data, which is on {node_name(view, group.found_on)}: {command}"
    ways = [
        f"from {title_of(view, source)}{_log_note(group, source)}"
        f"{_node_note(view, group, source)}{_dump_note(source)}: "
        + command_for(view, group, source)
        for source in newest_first(view, group)[:_MAX_ADVISED]
    ]
    return f"to start {'; or '.join(ways)}" if ways else ""


def _node_note(view: StoreView, group: VolumeGroup, source: VolumeSource) -> str:
    """What is against a source's node, apart from what its command puts right."""
    node = view.node(source.node_id)
    if node is None:
        return ""
    reasons = [
        each.reason for each in settings.task_exclusions(view, group, node) if not each.cures
    ]
    if not settings.has_room(view, group, node):
        reasons.append("lacks room for the tasks")
    if reasons:
        return f", but not while its node {' and '.join(reasons)}"
    foreign = architectures.exclusion(view, group, settings.services_of(view, group), node)
    return f", although its node {foreign.reason}" if foreign else ""


def _dump_note(source: VolumeSource) -> str:
    return ", follow the steps that this prints" if source.unpaused is Unpaused.ONLY_DUMP else ""


def _log_note(group: VolumeGroup, source: VolumeSource) -> str:
    return ", with the database's log since" if _log_rank(group, source) else ""


def recovery_advice(view: StoreView, group: VolumeGroup, *, without_data: str = "") -> str:
    """Advice on how to recover when the primary's data is lost or bad.

    If no other data is known, it says how to start empty, unless ``without_data`` replaces that.
    """
    last_resort = without_data or (
        "if swarmlet volume ls shows the data on another node: "
        f"swarmlet volume move {group.id} NODE --from NODE; "
        f"to start empty: swarmlet volume rm -f {group.id}"
    )
    advice = ways_to_data(view, group) or last_resort
    if away := _newer_copy_away(view, group):
        node = node_name(view, away.node_id)
        advice = f"start {node}, which has {title_of(view, away)}; or {advice}"
    return advice


def _newer_copy_away(view: StoreView, group: VolumeGroup) -> VolumeSource | None:
    """The newest copy on a down node, if it is newer than all data that is available."""
    if settings.is_ready(view, group.found_on):
        return None
    at_hand = max((s.data_at for s in newest_first(view, group) if not s.lacks), default=Instant(0))
    away = (
        copy
        for copy in _copies(group)
        if copy.node_id in view.down_nodes() and copy.data_at > at_hand and not copy.lacks
    )
    return max(away, key=lambda copy: copy.data_at, default=None)


def newer_than_backups(view: StoreView, group: VolumeGroup) -> str:
    """A warning for a user who restores a backup although a node has newer data; else ""."""
    ordered = newest_first(view, group) if is_sought(view, group) else []
    if not any(source.kind is SourceKind.BACKUP for source in ordered):
        return ""
    best = ordered[0]
    if best.kind is SourceKind.BACKUP:
        return ""
    command = command_for(view, group, best)
    return f"{title_of(view, best)} is newer than the latest backup; to use it instead: {command}"
