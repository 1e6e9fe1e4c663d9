"""How a task that works is replaced, by an update, a drain or a rebalance.

The successor is created first. With start-first, the old task stops when the successor runs. With
stop-first, the successor is *held* at READY: its node pulls the image and creates the container.
The old task stops when that has worked, and the successor starts when the old task has ended. So a
successor that cannot start costs no replica, and the gap does not include the pull.

The two never run together, so a held successor may be placed in the room of the old task.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from swarmlet.control import restart, updater
from swarmlet.control.nodeset import NodeInfo, host_ports
from swarmlet.model import capabilities
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.model.reboots import turn_of
from swarmlet.model.specs import Mount
from swarmlet.runtime.clock import Instant
from swarmlet.state import allocator, ingress
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import is_held_for
from swarmlet.state.volumes import must_stop_first


def starts_beside(view: StoreView, service: Service, old: Task) -> bool:
    """Whether an update starts a task's successor while that task still runs."""
    if not updater.active_policy(service).start_first:
        return False
    shared_ports = set(host_ports(old.ports)) & set(host_ports(service.spec.ports))
    if service.spec.is_global and shared_ports:
        return False  # it has no other node, and would wait for the port for ever
    return not must_stop_first(view, service, old)


def can_hold_successor(view: StoreView, service: Service, old: Task, now: Instant) -> bool:
    """Whether a successor can get a node before ``old`` stops. If not, it would wait for ever."""
    if not view.supports(capabilities.SHARING_WITH_SUCCESSORS):
        if old.generic_resources or must_stop_first(view, service, old):
            return False
    networks = (attachment.network_id for attachment in allocator.task_attachments(service))
    return not any(ingress.is_full(view, network_id, now) for network_id in networks)


def is_prepared(view: StoreView, successor: Task) -> bool:
    """Whether the containers of a successor and of the sidecars that it needs exist."""
    if successor.status.state < TaskState.READY:
        return False
    prepared = set()
    for sidecar in view.sidecar_tasks(successor.id):
        # One without a place may need the device of the old group's sidecar.
        is_done = sidecar.status.state >= TaskState.READY or updater.is_unschedulable(sidecar)
        if sidecar.is_active and is_done:
            prepared.add(sidecar.service_id)
    return all(member.service_id in prepared for member in successor.missing_members)


def lacks_successor(view: StoreView, task: Task) -> bool:
    """Whether a drain keeps a task running because its replacement has no container.

    Its stop would bring no image or bind source to the other node, and only cost a replica.
    """
    eviction = task.eviction
    successor = view.task(eviction.successor) if eviction and eviction.is_open else None
    if successor is None or not task.serves or task.overridden_at:
        return False
    if any(map(is_plugin_volume, task.spec.container.mounts)):
        return False  # its driver may refuse a second node until the task has stopped
    if turn_of(view.node(task.node_id)):
        return False  # or the tasks that have stopped for the reboot would stay down meanwhile
    is_preparing = successor.is_active and successor.status.state < TaskState.READY
    return restart.was_rejected(successor) or (
        is_preparing and not updater.is_unschedulable(successor)
    )


def is_plugin_volume(mount: Mount) -> bool:
    """Whether a volume comes from a plugin, which may attach it to one node at a time."""
    driver = mount.volume_options.driver_config if mount.volume_options else None
    return driver is not None and driver.name not in {"", "local"}


# --- the room of the old task -------------------------------------------------------------------


def predecessor_of(view: StoreView, task: Task) -> Task | None:
    """The task that an update stops once ``task`` is prepared, if there is one."""
    if task.desired is not TaskState.READY:
        return None
    old = next((t for t in view.tasks_in_slot(task.slot_key) if is_held_for(task, t)), None)
    service = view.service(task.service_id)
    if old is None or service is None or starts_beside(view, service, old):
        return None
    return old


@contextmanager
def room_of_predecessor(
    view: StoreView, loads: Mapping[str, NodeInfo], task: Task
) -> Iterator[NodeInfo | None]:
    """Free the resources and host ports of a task's predecessor while that task is placed.

    Yields the load of the predecessor's node, or None. No other task may be placed meanwhile.
    """
    old = predecessor_of(view, task)
    load = loads.get(old.node_id) if old else None
    if old is None or load is None:
        yield None
        return
    cpus, memory = _reserved_twice(view, old.node_id)
    load.reserve(old, -1)
    load.cpus -= cpus
    load.memory -= memory
    try:
        yield load
    finally:
        load.reserve(old, 1)
        load.cpus += cpus
        load.memory += memory


def _reserved_twice(view: StoreView, node_id: str) -> tuple[int, int]:
    """The CPU and memory that are reserved both by waiting tasks and by those they replace.

    If they counted twice, one slow pull would keep all other updates off a full node.
    """
    cpus = memory = 0
    for task in view.tasks_on_node(node_id):
        old = predecessor_of(view, task) if task.is_placed else None
        if old is not None and old.node_id == node_id:
            cpus += min(task.reservations.nano_cpus, old.reservations.nano_cpus)
            memory += min(task.reservations.memory_bytes, old.reservations.memory_bytes)
    return cpus, memory
