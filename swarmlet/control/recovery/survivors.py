"""Finds data that surviving machines of a lost cluster still have, to prefer it to older backups.

A survivor joins as a new node, and is known by its host name.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.recovery import needs
from swarmlet.control.volumes import operations, sources, user_requests
from swarmlet.model.objects import Node, Service
from swarmlet.model.recovery import Recovery, Survivor, VolumeGap
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.records import OperationKind, VolumeGroup
from swarmlet.model.volumes.requests import UNKNOWN_STAMP, NodeVolume
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels

#: The volumes of each node that has answered, by its ID.
Listings = Mapping[str, Collection[NodeVolume]]

_REPEAT: Final = "correct that, and repeat the command"


def describe(view: StoreView, hostnames: Mapping[str, str]) -> tuple[Survivor, ...]:
    """Build the records of surviving nodes, each with the services whose data it still has.

    ``hostnames`` gives the nodes by their IDs in the saved state.
    """
    kept: dict[str, list[str]] = {node_id: [] for node_id in hostnames}
    for service in view.services():
        places = _places_of(view, service)
        # A replica that ran on a lost machine would start empty. A global service has one fewer.
        if service.spec.is_global or places <= kept.keys():
            for node_id in places & kept.keys():
                kept[node_id].append(service.id)
    return tuple(
        Survivor(id=node_id, hostname=hostnames[node_id], services=tuple(sorted(services)))
        for node_id, services in sorted(kept.items())
    )


def _places_of(view: StoreView, service: Service) -> set[str]:
    """The nodes of a service's active tasks, or of its ended tasks if none is active."""
    tasks = [task for task in view.tasks_of_service(service.id) if task.node_id]
    active = [task for task in tasks if task.is_active]
    return {task.node_id for task in active or tasks}


def used_volumes(view: StoreView, recovery: Recovery) -> dict[str, str]:
    """Map each volume whose service ran only on a surviving machine to that machine's name."""
    kept = {}
    for survivor in recovery.survivors:
        for service in filter(None, map(view.service, survivor.services)):
            for needed in needs.needed_volumes(view, service):
                kept[needed.name] = survivor.hostname
    return kept


class _Heir(NamedTuple):
    """A node with the host name of a lost one. ``is_survivor`` means it is the same machine."""

    node: Node
    former_id: str
    is_survivor: bool


def _heirs(view: StoreView) -> Iterator[_Heir]:
    recovery = view.recovery
    if recovery is None or view.is_rehearsal:
        return  # a rehearsal is there to try the backups, whatever its machines have
    survivors = {survivor.hostname: survivor.id for survivor in recovery.survivors}
    namesakes = {lost.hostname: lost.id for lost in recovery.nodes if lost.hostname}
    for node in sorted(view.nodes(), key=lambda node: node.hostname):
        if node.hostname in survivors:
            yield _Heir(node, survivors[node.hostname], is_survivor=True)
        elif node.hostname in namesakes:
            yield _Heir(node, namesakes[node.hostname], is_survivor=False)


def needs_listings(view: StoreView) -> bool:
    return any(_heirs(view))


def with_own_data(
    view: StoreView, group: VolumeGroup, listings: Listings
) -> VolumeGroup | VolumeGap | None:
    """Assign a lost volume group to the surviving machine that has it; None if none does.

    If that is uncertain, the reason is returned as a gap, because restoring a backup could replace
    newer data.
    """
    recovery = view.recovery
    assert recovery is not None
    if gap := _unasked_survivor(view, recovery, group, listings):
        return gap
    found = [(heir, _current_volumes(group, heir, listings)) for heir in _heirs(view)]
    found = [(heir, volumes) for heir, volumes in found if volumes]
    if not found:
        return None
    # The volumes may have failed over from one survivor to another, which has raised their stamp.
    found.sort(key=lambda pair: _stamp_of(pair[1]), reverse=True)
    (heir, volumes), *others = found
    if doubt := _doubt(group, heir, volumes, [other for _, other in others]):
        name = heir.node.hostname
        return VolumeGap(
            f"{name} may have newer data than any backup, but {doubt}",
            f"to use that data: {sources.takeover_command(view, group, heir.node.id)}; to use the "
            f"latest backup, if it has one: swarmlet volume restore {group.id} --node {name}",
            offered_node=heir.node.id,
        )
    choice = user_requests.DataChoice(heir.node.id, listings[heir.node.id])
    return user_requests.move_from(view, group, heir.node, choice, recovery.request_id)


def _unasked_survivor(
    view: StoreView, recovery: Recovery, group: VolumeGroup, listings: Listings
) -> VolumeGap | None:
    nodes = {node.hostname: node for node in view.nodes()}
    for survivor in recovery.survivors:
        name = survivor.hostname
        node = nodes.get(name)
        if node is None and survivor.id == group.primary:
            return VolumeGap(
                f"its newest data is on {name}, which has not joined",
                f"repeat the command with {name}; if that machine is lost too: swarmlet volume "
                f"restore {group.id} --node NODE",
            )
        if node and not _has_answered(node, listings):
            return VolumeGap(f"{name} may have its newest data, but does not answer", _REPEAT)
    return None


def _has_answered(node: Node, listings: Listings) -> bool:
    listed = listings.get(node.id)
    return listed is not None and all(volume.stamp != UNKNOWN_STAMP for volume in listed)


def _current_volumes(group: VolumeGroup, heir: _Heir, listings: Listings) -> list[NodeVolume]:
    """The volumes of a group on a node that are no older than the saved state says."""

    def is_current(volume: NodeVolume) -> bool:
        if group.stamp or volume.stamp:
            return volume.stamp >= group.stamp
        # Without stamps, only its node tells the data from another volume with that name.
        return group.primary in {"", heir.former_id}

    listed = (volume for volume in listings.get(heir.node.id, ()) if volume.name in group.names)
    return [v for v in listed if not (v.is_snapshot or v.storage) and is_current(v)]


def _stamp_of(volumes: Collection[NodeVolume]) -> int:
    return min(volume.stamp for volume in volumes)


def _doubt(
    group: VolumeGroup,
    heir: _Heir,
    volumes: Collection[NodeVolume],
    others: Collection[Collection[NodeVolume]],
) -> str:
    """Why only a person can choose these volumes; "" if they are the group's newest data."""
    if not heir.is_survivor:
        # A rehearsal on this machine, or another cluster, would have left such volumes too.
        return "it was no node of the lost cluster when the recovery began"
    if len(volumes) < len(group.names):
        return "it lacks one of these volumes"
    if group.incomplete:
        return "a restore had begun to replace it"
    if any(_stamp_of(other) == _stamp_of(volumes) for other in others):
        return "so may another machine"
    return ""


def with_newer_copy(
    view: StoreView, group: VolumeGroup, listings: Listings, than: Instant
) -> VolumeGroup | VolumeGap | None:
    """Fail a lost volume group over to a surviving copy newer than ``than``; else None."""
    assert view.recovery is not None
    last = group.result(OperationKind.FAILOVER)
    if last and last.failures and group.operation:
        return VolumeGap(last.message, _REPEAT)  # the planner itself repeats the install
    has_copies = labels.COPIES.get(group_labels(view, group), 1) > 1
    copies = []
    for heir in _heirs(view):
        listed = [v for v in listings.get(heir.node.id, ()) if v.name in group.names]
        if any(volume.has_log for volume in listed):
            # It has commits that no backup has, even if the saved state is older than the setting,
            # or the machine still has a volume of this name from an earlier time.
            listed = [volume for volume in listed if volume.is_snapshot]
        elif not has_copies:
            continue  # a snapshot is then what some operation has left, with data of any age
        copy = sources.copy_on(group, heir.node.id, listed)
        if heir.is_survivor and copy and copy.data_at > than:
            copies.append(copy)
    if not copies:
        return None
    newest = max(copies, key=lambda copy: copy.data_at)
    failover = replace(operations.failover_to(newest), request_id=view.recovery.request_id)
    return operations.enter(group, failover)
