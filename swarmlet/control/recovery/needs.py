"""Finds the data and images that a service needs back before a recovery may start it."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.control.images.store import image_users, with_parts
from swarmlet.control.sidecars.status import suits_group
from swarmlet.control.volumes.unmanaged import unmanaged_mounts
from swarmlet.model.objects import Service, StoredImage
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import Mount
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.records import OperationKind, VolumeGroup, slot_volumes
from swarmlet.state.sidecars import sidecars_of
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import policy_of

#: The operations that bring a lost volume back.
LOADING: Final = (OperationKind.RESTORE, OperationKind.FAILOVER)


class NeededVolume(NamedTuple):
    """A volume that a slot of a service mounts.

    ``slot`` is 0 if each node or task had its own volume of this name.
    """

    name: str
    service: Service
    slot: int


def _members(view: StoreView, service: Service) -> list[Service]:
    """A service and its sidecars, except those with the volume policy ``none``."""
    members = (service, *sidecars_of(view, service))
    return [member for member in members if not labels.is_opted_out(member.spec.labels)]


def needed_volumes(view: StoreView, service: Service) -> Iterator[NeededVolume]:
    """The named volumes of a service and its sidecars that were on the disks of nodes."""
    for member in _members(view, service):
        spec = member.spec
        for mount in filter(labels.is_local_volume, spec.task_template.container.mounts):
            if service.spec.is_global or not labels.is_stable(mount.source):
                yield NeededVolume(mount.source, member, 0)
        if service.spec.is_global:
            continue
        # Also without replicas: a service that sleeps wakes by itself.
        slots = 1 if service.spec.is_job else max(service.spec.replicas, 1)
        for slot in range(1, slots + 1):
            for name in slot_volumes(spec.task_template, member.id, spec.name, slot):
                yield NeededVolume(name, member, slot)


def missing_volumes(view: StoreView, service: Service) -> list[NeededVolume]:
    """The volumes that a service would find empty, or would wait for; each one once."""
    missing: dict[str, NeededVolume] = {}
    for needed in needed_volumes(view, service):
        is_kept = is_unmanaged(view, needed, service) and _stays_on_survivors(view, service)
        if not (is_kept or _is_back_for(view, needed, service)):
            missing.setdefault(needed.name, needed)
    return list(missing.values())


def unmanaged_volumes(view: StoreView) -> set[str]:
    """The volumes that services need, and that no group keeps for them."""
    names = set[str]()
    for service in filter(lambda service: not is_sidecar(service.spec), view.services()):
        for needed in needed_volumes(view, service):
            group = view.volumes.get(needed.name)
            if group is None or not follows(needed, service, group):
                names.add(needed.name)
    return names


def is_unmanaged(view: StoreView, needed: NeededVolume, main: Service) -> bool:
    if group := view.volumes.get(needed.name):
        return not follows(needed, main, group)
    return not (needed.slot and policy_of(view, needed.service))


def survivors_of(view: StoreView, service: Service) -> list[str]:
    """The host names of the machines that still have a service's folders and unmanaged volumes."""
    survivors = view.recovery.survivors if view.recovery else ()
    return sorted(survivor.hostname for survivor in survivors if service.id in survivor.services)


def _stays_on_survivors(view: StoreView, service: Service) -> bool:
    """Whether a service can start only on machines that have its data from before."""
    if not (hostnames := survivors_of(view, service)):
        return False
    nodes = [node for node in view.nodes() if suits_group(view, service, node)]
    for needed in needed_volumes(view, service):
        if (group := view.volumes.get(needed.name)) and _is_back_for(view, needed, service):
            nodes = [node for node in nodes if node.id == group.primary]
    return bool(nodes) and all(node.hostname in hostnames for node in nodes)


def _is_back_for(view: StoreView, needed: NeededVolume, main: Service) -> bool:
    group = view.volumes.get(needed.name)
    if group is None or not follows(needed, main, group):
        return False
    return view.node(group.primary) is not None and not _is_lost(view, group.primary)


def follows(needed: NeededVolume, main: Service, group: VolumeGroup) -> bool:
    """Whether a volume group holds the data that a service needs, and ties it to its node."""
    # The default's record stays when a service is scaled up, and its replicas spread.
    is_given_up = group.by_default and not group.owners
    is_apart = main.spec.name in group.apart
    return bool(needed.slot) and not (group.shared or is_given_up or is_apart)


def is_loading(group: VolumeGroup) -> bool:
    """Whether a restore or failover of a group is requested or running, and has not failed."""
    operations = filter(None, (group.requested, *group.operations))
    return any(op.kind in LOADING and not op.failed for op in operations)


def written_folders(view: StoreView, service: Service) -> list[str]:
    """The folders of its node in which a service keeps data. No backup has them."""
    if _stays_on_survivors(view, service):
        return []
    mounts = (m for member in _members(view, service) for m in unmanaged_mounts(view, member))
    return sorted({_host_path(mount) for mount in mounts if not labels.is_local_volume(mount)})


def _host_path(mount: Mount) -> str:
    driver = mount.volume_options.driver_config if mount.volume_options else None
    return driver.options.get("device", mount.source) if driver else mount.source


def _is_lost(view: StoreView, node_id: str) -> bool:
    return view.recovery is not None and view.recovery.has_lost(node_id)


# --- images ---------------------------------------------------------------------------------------


def lacks_holder(view: StoreView, image: StoredImage) -> bool:
    return not any(view.node(ident) and not _is_lost(view, ident) for ident in image.holders)


def missing_images_of(view: StoreView, service: Service) -> list[StoredImage]:
    """The stored images that no node has, and that a service or its sidecars would start from."""
    members = (service, *sidecars_of(view, service))
    names = (member.spec.task_template.container.image for member in members)
    return [i for i in filter(None, map(view.images.resolve, names)) if lacks_holder(view, i)]


def missing_pushed_images(view: StoreView) -> set[str]:
    """The IDs of the images without which services cannot start, because no registry has them."""
    missing = (image for service in view.services() for image in missing_images_of(view, service))
    return {image.id for image in missing if not image.cached}


def missing_images(view: StoreView) -> list[StoredImage]:
    """The images in use that no node has. Those that only a rollback needs come last."""
    present = {image.id for s in view.services() for image in missing_images_of(view, s)}
    images = view.images.ordered()
    used = with_parts(images, dict(filter(None, image_users(view))))
    missing = (image for image in images if image.id in used and lacks_holder(view, image))
    return sorted(missing, key=lambda image: (image.id not in present, image.cached))
