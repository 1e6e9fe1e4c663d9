"""Chooses the backup and the new node of each volume that was on a lost machine."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.recovery import needs, survivors
from swarmlet.control.sidecars.status import suits_group
from swarmlet.control.volumes import architectures, dumps, grouping, operations, settings
from swarmlet.errors import InvalidInput, SwarmletError
from swarmlet.model.objects import Node, Service
from swarmlet.model.recovery import Recovery, VolumeGap
from swarmlet.model.specs import Availability
from swarmlet.model.volumes import choice, earlier_volume, labels, unpaused
from swarmlet.model.volumes.log_pieces import END_OF_LOG
from swarmlet.model.volumes.records import (
    BackupSpec,
    OperationKind,
    Unpaused,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.model.volumes.requests import ListedBackup
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state.commands import AnyCommand, PutRecovery, ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.stopping import held_services
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import policy_of

#: How often a restore is tried, each time on another node if there is one.
TRIES: Final = 3

NOT_SAVED: Final = "it was not backed up"

#: A repository, and the ID of the secret that opens it.
RepositoryAccess = tuple[str, str]

#: The backups in each repository, the oldest first; or why it cannot be read.
BackupLists = Mapping[RepositoryAccess, Sequence[ListedBackup] | str]


class VolumeOrigin(NamedTuple):
    """The backup from which some volumes are restored together, or in ``gap`` why none can be."""

    names: tuple[str, ...]
    backup: BackupSpec | None = None
    data_at: Instant = Instant(0)
    gap: VolumeGap | None = None


def access_of(backup: BackupSpec) -> RepositoryAccess:
    return backup.repository, backup.secret_id


def lost_groups(view: StoreView) -> list[VolumeGroup]:
    """The volume groups whose data has yet to come back. Some may have no record yet."""
    recovery = view.recovery
    assert recovery is not None
    # Only those of the lost cluster: a node that is lost later may have left a newer copy.
    lost = {group.id: group for group in view.volumes.ordered() if recovery.has_lost(group.primary)}
    # The state may have been saved before a new volume had its node, or even its group.
    for service in held_services(view):
        for name, owner, slot in needs.missing_volumes(view, service):
            group = view.volumes.get(name)
            if group is None and slot and policy_of(view, owner):
                by_default = not labels.is_managed(owner.spec)
                owners = ((owner.id, slot),)
                group = VolumeGroup(names=(name,), owners=owners, by_default=by_default)
            if group and not (group.shared or view.node(group.primary)):
                lost.setdefault(group.id, group)
    return sorted(lost.values(), key=lambda group: group.id)


def open_groups(view: StoreView) -> list[VolumeGroup]:
    """The lost volume groups that are not being restored, and have no recorded obstacle."""
    assert view.recovery is not None
    gaps = view.recovery.gaps
    return [g for g in lost_groups(view) if not needs.is_loading(g) and g.id not in gaps]


def users_of(view: StoreView, group: VolumeGroup) -> list[Service]:
    """The services that must run on a volume group's node.

    This includes those that the recovery has stopped, which have no task to show that.
    """
    users = {service.id: service for service in settings.services_of(view, group)}
    for service in held_services(view):
        for needed in needs.needed_volumes(view, service):
            if needed.name in group.names and needs.follows(needed, service, group):
                users[service.id] = service
    return sorted(users.values(), key=lambda service: service.spec.name)


def places_of(view: StoreView, group: VolumeGroup) -> list[BackupSpec]:
    """The repositories that may have a group's backups. Raises NotFound if a secret is missing."""
    places = []
    with suppress(InvalidInput):  # it has no place for backups
        places.append(settings.backup_spec(view, group, {}))
    # It may have got settings of its own since its last backup, or have lost its service.
    shared = settings.cluster_spec(view)
    if shared and group.backup_record(shared.repository):
        places.append(shared)
    return list({access_of(place): place for place in places}.values())


def needed_lists(view: StoreView, groups: Sequence[VolumeGroup]) -> list[BackupSpec]:
    """The repositories whose backups must be listed to restore these volume groups."""
    places: dict[RepositoryAccess, BackupSpec] = {}
    for group in groups:
        with suppress(SwarmletError):  # origins() names the reason
            places |= {access_of(place): place for place in places_of(view, group)}
    return list(places.values())


def backup_settings(view: StoreView) -> dict[str, BackupSpec]:
    """The settings with which each lost volume was backed up."""
    specs: dict[str, BackupSpec] = {}
    for group in lost_groups(view):
        if spec := settings.usual_backup_spec(view, group):
            specs |= dict.fromkeys(group.names, spec)
    return specs


def origins(view: StoreView, group: VolumeGroup, lists: BackupLists) -> list[VolumeOrigin]:
    """Where each volume of a lost group comes from: the latest backup that has it."""
    try:
        places = places_of(view, group)
    except SwarmletError as exc:
        gap = VolumeGap(f"its backups cannot be read: {exc.message}", exc.advice)
        return [VolumeOrigin(group.names, gap=gap)]
    found = _newest_first(group, places, lists)
    if isinstance(found, VolumeGap):
        return [VolumeOrigin(group.names, gap=found)]

    # The latest backup may lack a volume that an earlier one has, so each volume is looked for.
    result = []
    remaining = list(group.names)
    for place, backup in found:
        names = tuple(name for name in remaining if name in backup.names)
        if not names:
            continue
        in_place = (each for other, each in reversed(found) if other == place)
        own = [each for each in in_place if names[0] in each.names]
        # A failed backup may be broken, and an earlier one lacks writes. Neither is taken unasked.
        doubt = _failed_latest(names, backup, choice.last_good(own))
        origin = doubt or _origin_in(view, group, names, place, backup)
        if origin.backup:
            origin = _unless_only_dump(view, origin, dumps.Wanted(group, place, backup, own))
        result.append(origin)
        remaining = [name for name in remaining if name not in names]
    if remaining:
        result.append(VolumeOrigin(tuple(remaining), gap=_without_backup(group, places)))
    return result


def _newest_first(
    group: VolumeGroup, places: Sequence[BackupSpec], lists: BackupLists
) -> list[tuple[BackupSpec, ListedBackup]] | VolumeGap:
    """A volume group's backups from all repositories, or why one could not be read."""
    found: list[tuple[BackupSpec, ListedBackup]] = []
    for place in places:
        listed = lists[access_of(place)]
        if isinstance(listed, str):
            # Another repository does not stand in: this one may have the newer data.
            reason = f"{place.repository} cannot be read: {listed}"
            return VolumeGap(reason, "correct that, and repeat the command")
        marked = choice.with_refuted(listed, [group.failed_id])
        own = [(place, backup) for backup in marked if _may_be_of(group, backup)]
        found += reversed(own)  # their order counts, since a wrong clock may have dated them
    if len(places) > 1:  # between repositories, only the times give an order
        found.sort(key=lambda pair: pair[1].data_at, reverse=True)
    return found


def _may_be_of(group: VolumeGroup, backup: ListedBackup) -> bool:
    if set(backup.names).isdisjoint(group.names):
        return False
    # After the loss, somebody may have started the service empty, in a cluster with this place.
    is_of_successor = backup.is_of_new_volume and bool(group.backups) and not group.earlier_backup
    return not is_of_successor


def _failed_latest(
    names: tuple[str, ...], latest: ListedBackup, good: ListedBackup | None
) -> VolumeOrigin | None:
    """If the latest backup is marked as failed, a result that asks the user to choose one."""
    if not latest.failure or good is None:
        return None  # if all backups have failed, the latest is restored with a warning
    command = f"swarmlet volume restore {names[0]} --node NODE --backup"
    advice = (
        f"for the last good one, of {format_time(good.data_at)}: {command} {good.id[:8]}; "
        f"to take it anyway: {command} {latest.id[:8]}"
    )
    return VolumeOrigin(
        names, gap=VolumeGap(f"its latest {choice.failure_warning(latest)}", advice)
    )


def _origin_in(
    view: StoreView,
    group: VolumeGroup,
    names: tuple[str, ...],
    place: BackupSpec,
    backup: ListedBackup,
) -> VolumeOrigin:
    new_since = earlier_volume.unchecked(group.new_since, group.backup_record(place.repository))
    born_at = max(new_since.get(name, 0) for name in names)
    if not (born_at or group.backups or group.backed_up_at):
        services = users_of(view, group)
        if not services:
            return VolumeOrigin(names, gap=VolumeGap(NOT_SAVED))
        born_at = min(service.created_at for service in services)
    if backup.data_at < born_at:
        # Its owner may have removed that volume on purpose, so only a person can choose it.
        time = format_time(backup.data_at)
        reason = f"its latest backup, of {time}, is of an earlier volume with this name"
        advice = f"to use it: swarmlet volume restore {names[0]} --node NODE"
        return VolumeOrigin(names, gap=VolumeGap(reason, advice))
    # With its log, it may be newer than a survivor's copy that was made after it.
    data_at = max(backup.data_at, backup.log_until)
    return VolumeOrigin(names, replace(place, backup_id=backup.id, until=END_OF_LOG), data_at)


def _unless_only_dump(view: StoreView, origin: VolumeOrigin, wanted: dumps.Wanted) -> VolumeOrigin:
    """Leave a database to a person if it may not start on its backup's files."""
    group = wanted.group
    restored = replace(wanted.backup, names=origin.names)
    if dumps.verdict_on(view, group, restored) is not Unpaused.ONLY_DUMP:
        return origin
    assert view.recovery is not None
    node = "NODE"
    if suitable_nodes(view, group):
        node_id = _choose_node(view, view.recovery, group, list(_present_places(view)))
        node = node_name(view, node_id)
    steps = dumps.advice(view, wanted, {name: name for name in origin.names}, node)
    # It keeps its time, or a survivor's copy would take over although the dump is newer.
    return origin._replace(backup=None, gap=VolumeGap(unpaused.reason(wanted.backup), steps))


def _without_backup(group: VolumeGroup, places: Sequence[BackupSpec]) -> VolumeGap:
    searched = [place.repository for place in places]
    for record in reversed(group.backups):
        if not any(group.backup_record(repository) == record for repository in searched):
            # A user has made it by hand, and only that request has named its secret.
            options = f"--from {record.repository} --secret SECRET --node NODE"
            return VolumeGap(
                f"it has a backup only in {record.repository}, whose secret is not known",
                "create a secret with that repository's password and keys, then: "
                f"swarmlet volume restore {options} {group.id}",
            )
    if searched:
        return VolumeGap(f"{' and '.join(searched)} has no backup of it")
    return VolumeGap(NOT_SAVED)


# --- the next step --------------------------------------------------------------------------------


def due_groups(view: StoreView) -> list[VolumeGroup]:
    """The lost volume groups that still need a restore, and have a suitable node for it."""
    return [group for group in open_groups(view) if suitable_nodes(view, group)]


def suitable_nodes(view: StoreView, group: VolumeGroup) -> list[Node]:
    return [node for node in expected_nodes(view, group) if node.schedulable]


def expected_nodes(view: StoreView, group: VolumeGroup) -> list[Node]:
    """The nodes that suit a group, also those that have yet to connect to a new leader."""
    services = users_of(view, group)
    return [
        node
        for node in view.nodes()
        if node.spec.availability is Availability.ACTIVE and node.id not in view.down_nodes()
        if all(suits_group(view, service, node) for service in services)
    ]


def decide(view: StoreView, lists: BackupLists, listings: survivors.Listings) -> list[AnyCommand]:
    """The commands that request due restores, and record the volumes that cannot come back."""
    recovery = view.recovery
    assert recovery is not None
    commands: list[AnyCommand] = []
    gaps = dict(recovery.gaps)
    placed = list(_present_places(view))
    for group in open_groups(view):
        if kept := _from_survivors(view, group, lists, listings):
            if isinstance(kept, VolumeGap):
                gaps |= dict.fromkeys(group.names, kept)
            else:
                commands.append(operations.write(kept))
            continue
        if not suitable_nodes(view, group):
            continue
        if gap := _after_failures(recovery, group):
            gaps |= dict.fromkeys(group.names, gap)
            continue
        origin, *others = origins(view, group, lists)
        if others:
            # Else the volume that the backup lacks would start empty beside the restored ones.
            parts = tuple(grouping.part_of(group, part.names) for part in (origin, *others))
            commands.append(ReplaceVolumeGroups(expect={group.id: group.version}, groups=parts))
        elif origin.gap:
            gaps |= dict.fromkeys(group.names, origin.gap)
        else:
            target = _choose_node(view, recovery, group, placed)
            placed.append((group, target))
            request = VolumeOperation(
                kind=OperationKind.RESTORE,
                target=target,
                names=group.names,
                request_id=recovery.request_id,
                backup=origin.backup,
            )
            commands.append(operations.write(replace(group, requested=request)))
    if gaps != recovery.gaps:
        commands.append(PutRecovery(recovery=replace(recovery, gaps=gaps)))
    return commands


def _from_survivors(
    view: StoreView, group: VolumeGroup, lists: BackupLists, listings: survivors.Listings
) -> VolumeGroup | VolumeGap | None:
    """Recover a lost volume group from a surviving machine; None if none has usable data.

    If a person must choose, the reason is returned instead.
    """
    if own := survivors.with_own_data(view, group, listings):
        return own
    if not suitable_nodes(view, group):
        return None  # its backups are not read yet, and a copy may be older
    if any(isinstance(lists[access_of(place)], str) for place in needed_lists(view, [group])):
        return None  # that repository may have a later backup than the saved state knows
    newest = max(group.backed_up_at, *(origin.data_at for origin in origins(view, group, lists)))
    return survivors.with_newer_copy(view, group, listings, newest)


def _after_failures(recovery: Recovery, group: VolumeGroup) -> VolumeGap | None:
    last = group.result(OperationKind.RESTORE)
    if last is None or last.request_id != recovery.request_id:
        return None
    # The planner itself repeats an install that has failed.
    if last.failures >= TRIES or (last.failures and group.operation):
        return VolumeGap(
            last.message,
            "correct that, and repeat the command; if that backup is damaged, choose an earlier "
            f"one: swarmlet volume backups {group.id}, then swarmlet volume restore {group.id} "
            "--backup ID --node NODE",
        )
    return None


def _present_places(view: StoreView) -> Iterator[tuple[VolumeGroup, str]]:
    """Each volume group with the node that has it, or that is getting it."""
    for group in view.volumes.ordered():
        request = group.requested or group.operation
        node_id = request.target if request and needs.is_loading(group) else group.primary
        if view.node(node_id):
            yield group, node_id


def _choose_node(
    view: StoreView,
    recovery: Recovery,
    group: VolumeGroup,
    placed: Sequence[tuple[VolumeGroup, str]],
) -> str:
    """The node for a group. Volumes stay together or apart as they were, if the nodes allow it.

    That arrangement has met all affinities, host ports and reservations of their services.
    """
    hostname = next((lost.hostname for lost in recovery.nodes if lost.id == group.primary), "")
    last = group.result(OperationKind.RESTORE)
    failing = last.target if last and last.failures else ""
    service_ids = dict(group.owners).keys()

    def rank(node: Node) -> tuple[bool | int | str, ...]:
        there = [other for other, node_id in placed if node_id == node.id]
        return (
            # One task mounts both, and would find no node if they were apart.
            not any(set(other.owners) & set(group.owners) for other in there),
            # If no new machine has the data's architecture, the restore warns of the other one.
            architectures.differ(group.architecture, architectures.of_node(node)),
            node.id == failing,  # its disk may be too small, or lack the repository's folder
            not settings.has_room(view, group, node),
            node.hostname != hostname,
            not any(group.primary and other.primary == group.primary for other in there),
            # Replicas with a volume each are meant to survive the loss of a node.
            sum(not service_ids.isdisjoint(dict(other.owners)) for other in there),
            len(there),
            node.hostname,
        )

    return min(suitable_nodes(view, group), key=rank).id
