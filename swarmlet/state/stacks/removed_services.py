"""Remembers where the removed services of stacks have had their data.

The history goes with its stack, but the volumes stay. Without this record, the deployment after a
``down`` could not tell that a service would start on an empty folder.
"""

from typing import Final

from msgspec.structs import replace

from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.model.volumes.mount_changes import mounts_in
from swarmlet.model.volumes.service_mounts import RemovedService
from swarmlet.state import formats
from swarmlet.state.store import Store

#: A cluster with previews removes stacks without end. The oldest records go first.
KEPT: Final = 1000


def record_removal(store: Store, spec: ServiceSpec) -> None:
    stack = stack_of(spec)
    if not stack or store.effective_format < formats.V0_7:
        return
    if store.rehearsal_in(stack):
        return  # a copy leaves no volumes
    mounts = mounts_in(spec)
    if not any(storage.is_named_volume for storage in mounts.by_target.values()):
        return
    by_target = {path: replace(each, driver=None) for path, each in mounts.by_target.items()}
    mounts = replace(mounts, by_target=by_target)
    rows = store.removed_services
    store.put(rows, spec.name, RemovedService(stack=stack, mounts=mounts, version=store.index))
    if len(rows) > KEPT:
        store.delete(rows, min(rows, key=lambda name: (rows[name].version, name)))


def record_write(store: Store, spec: ServiceSpec) -> None:
    """A service that exists says by its own spec where its data is."""
    if spec.name in store.removed_services:
        store.delete(store.removed_services, spec.name)
