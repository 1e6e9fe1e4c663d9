"""Lists a stack's data, and decides which of it ``stack rm --volumes`` removes."""

from collections.abc import Collection, Iterator, Mapping

from swarmlet.control.access.ownership import Owners
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import Mount, ServiceSpec
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.reports import DataKind, StackData
from swarmlet.model.volumes.requests import ASIDE_LABEL, RESTORED_LABEL, NodeVolume
from swarmlet.state import claims
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView


def is_restored_for(view: StoreView, stack: str, name: str, own_labels: Mapping[str, str]) -> bool:
    """Whether a stack's volume lacks the stack's label only because a restore has made it."""
    group = view.volumes.get(name)
    # A restore before the first deployment knows no labels at all.
    is_restored = RESTORED_LABEL in own_labels or (not own_labels and group and group.restored_as)
    if not is_restored or STACK_LABEL in own_labels:
        return False
    return Owners(view, stack).owner(VOLUME, name) == stack


def stack_data(
    view: StoreView, stack: str, listings: Mapping[str, Collection[NodeVolume]]
) -> list[StackData]:
    """A stack's volumes on all nodes, its backups, and the folders that its services write to."""
    owners = Owners(view, stack)
    specs = [s.spec for s in view.services() if s.spec.labels.get(STACK_LABEL) == stack]
    declared = _declared_volumes(stack, specs)
    found = {*_written_folders(specs), *_backups(view, stack, owners)}
    for node_id, listed in listings.items():
        for volume in listed:
            # Data that was set aside has a new name, and belongs to the owner of its former one.
            name = volume.labels.get(ASIDE_LABEL, volume.name)
            if stack in owners.claimants(VOLUME, name, volume.labels.get(STACK_LABEL, "")):
                kind = _kind_of(view, stack, volume, declared)
                found.add(StackData(kind, volume.name, node_name(view, node_id)))
    return sorted(found, key=lambda data: (data.name, data.node, data.kind))


def _declared_volumes(stack: str, specs: list[ServiceSpec]) -> set[str]:
    """The patterns of the names of the volumes that a stack's files declare as its own."""
    return {
        claims.volume_pattern(spec, mount.source)
        for spec, mount in _mounts(specs)
        # An ``external`` volume has no such label in its mount, and may be anybody's data.
        if mount.volume_options and mount.volume_options.labels.get(STACK_LABEL) == stack
    }


def _written_folders(specs: list[ServiceSpec]) -> Iterator[StackData]:
    for _, mount in _mounts(specs):
        if mount.type != "volume" and labels.holds_local_data(mount):
            yield StackData(DataKind.FOLDER, mount.source)


def _backups(view: StoreView, stack: str, owners: Owners) -> Iterator[StackData]:
    for group in view.volumes.ordered():
        # A backup that also has another stack's volume must not pass for this stack's.
        is_own = all(stack in owners.claimants(VOLUME, name) for name in group.names)
        if is_own:
            yield from (StackData(DataKind.BACKUPS, each.repository) for each in group.backups)


def _mounts(specs: Collection[ServiceSpec]) -> Iterator[tuple[ServiceSpec, Mount]]:
    return ((spec, mount) for spec in specs for mount in spec.task_template.container.mounts)


def _kind_of(
    view: StoreView, stack: str, volume: NodeVolume, declared: Collection[str]
) -> DataKind:
    if volume.is_snapshot:
        return DataKind.COPY
    if ASIDE_LABEL in volume.labels:
        return DataKind.SET_ASIDE
    if volume.labels.get(STACK_LABEL) == stack:
        return DataKind.ON_STORAGE if volume.storage not in {"", "tmpfs"} else DataKind.VOLUME
    is_declared = claims.matching(VOLUME, declared, volume.name)
    if is_declared and is_restored_for(view, stack, volume.name, volume.labels):
        return DataKind.RESTORED
    return DataKind.OTHER_VOLUME
