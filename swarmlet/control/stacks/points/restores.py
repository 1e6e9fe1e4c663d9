"""Turns a point into ordinary restores, one for each group of volumes."""

from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.control.stacks.points.draft import is_shared_with_others, written_data
from swarmlet.control.volumes import settings, user_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model.return_points import PointVolume, ReturnPoint
from swarmlet.model.volumes.records import BackupSpec, OperationKind, VolumeGroup, VolumeOperation
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView


class Restores(NamedTuple):
    #: The groups as they are with their requests.
    groups: tuple[VolumeGroup, ...]
    #: Why each of the stack's other volumes keeps its data.
    staying: dict[str, str]

    @property
    def operations(self) -> list[VolumeOperation]:
        return [group.requested for group in self.groups if group.requested]

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(name for op in self.operations for name in op.names))


def restores_to(view: StoreView, point: ReturnPoint, request_id: str) -> Restores:
    """Raises FailedPrecondition if a volume could be returned, but not now."""
    staying = dict.fromkeys(written_data(view, point.stack), "the point does not have it")
    staying |= point.missing
    by_group: dict[str, list[PointVolume]] = {}
    for volume in sorted(point.volumes, key=lambda each: not each.is_log):
        group = view.volumes.get(volume.name)
        if group is None or not group.has_data:
            staying[volume.name] = "it was removed"
        elif reason := _obstacle(view, point, group, volume, by_group.get(group.id, ())):
            staying[volume.name] = reason
        else:
            by_group.setdefault(group.id, []).append(volume)
            staying.pop(volume.name, None)
    groups = (_requested(view, point, volumes, request_id) for volumes in by_group.values())
    return Restores(tuple(groups), staying)


def _obstacle(
    view: StoreView,
    point: ReturnPoint,
    group: VolumeGroup,
    volume: PointVolume,
    others: Collection[PointVolume],
) -> str:
    if is_shared_with_others(view, point.stack, group):
        return "a service outside the stack mounts it"
    if any(other.is_log for other in others):
        return "it is now mounted together with a database that returns by its log"
    if volume.is_log:
        return "" if settings.usual_backup_spec(view, group) else "it has no place for backups now"
    if view.node(volume.node_id) is None:
        return "the node with its point was removed"
    return ""


def _requested(
    view: StoreView, point: ReturnPoint, volumes: list[PointVolume], request_id: str
) -> VolumeGroup:
    first = volumes[0]
    group = view.volumes.get(first.name)
    assert group is not None
    if first.is_log:
        backup = replace(settings.backup_spec(view, group, {}), until=first.log_at)
    elif group.primary == first.node_id:
        backup = BackupSpec(repository="", until=point.at)
    else:
        # An install on another node is given up if it fails, and the others would not be.
        node = node_name(view, first.node_id)
        raise FailedPrecondition(
            f"{group.title} has left node {node}, which has its point",
            advice=f"bring it back first: swarmlet volume move {group.id} {node}",
        )
    if settings.is_lost(view, group.primary):
        raise FailedPrecondition(
            f"{group.title} is on node {node_name(view, group.primary)}, which is down",
            advice="repeat the command when it is back",
        )
    op = VolumeOperation(
        kind=OperationKind.RESTORE,
        target=group.primary,
        names=tuple(volume.name for volume in volumes),
        request_id=request_id,
        backup=replace(backup, point=point.folder),
    )
    return user_requests.restore(view, group, op)
