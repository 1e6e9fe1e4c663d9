"""Rules for the tasks of a node whose host is shutting down gracefully.

The node stops its tasks itself (:mod:`swarmlet.agent.tasks.shutdown`), and they stay assigned to
it. Each gets a successor as soon as it has ended, like a task on a down node (:mod:`.lost_nodes`).
There are two exceptions: a start-first task gets its successor while it still serves, and a task
whose successor would start with an empty volume waits for a node that reboots.
"""

from collections.abc import Iterator
from typing import Final

from swarmlet.control import lost_nodes
from swarmlet.control.evictions import slot_name
from swarmlet.model.defaults import update_policy
from swarmlet.model.objects import HostShutdown, Node, Service, Task
from swarmlet.model.quantities import format_duration
from swarmlet.model.specs import Role, ServiceSpec
from swarmlet.model.volumes.labels import has_local_data, is_local_volume, is_managed, is_opted_out
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.state.sidecars import group_spec
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import groups_of

#: How long the tasks with a volume wait for a node that reboots. Servers need minutes for that.
REBOOT_WAIT: Final = Nanos(10 * 60 * SECOND)


def starts_successor_first(spec: ServiceSpec) -> bool:
    """Whether a service's task may serve until its successor does, when its host shuts down."""
    if spec.is_job or spec.is_global or has_local_data(spec.task_template, spec.labels):
        return False
    return update_policy(spec.update_config).start_first


def makes_way(view: StoreView, service: Service, task: Task) -> bool:
    """Whether a task gets a successor although it still runs, because its host shuts down."""
    node = view.node(task.node_id)
    if node is None or not node.is_shutting_down or not task.is_active:
        return False
    return task.is_up and starts_successor_first(group_spec(view, service))


def waits_for_reboot(view: StoreView, service: Service, task: Task) -> bool:
    """Whether a task's node reboots, and a successor elsewhere would find an empty volume.

    Bind mounts do not count, since they may be on storage that the nodes share. Managed volumes
    have rules of their own, and so have jobs.
    """
    node = view.node(task.node_id)
    if node is None or node.status.shutdown is not HostShutdown.REBOOT:
        return False
    spec = group_spec(view, service)
    if spec.is_job or spec.is_global or is_managed(spec) or is_opted_out(spec.labels):
        return False
    if any(group.by_default for group in groups_of(view, task)):
        return False
    mounts = spec.task_template.container.mounts
    return any(is_local_volume(mount) and not mount.read_only for mount in mounts)


def reboot_deadline(node: Node, now: Instant, steady_since: Instant) -> Instant | None:
    """When tasks stop waiting for a node that reboots; None until the node is down."""
    if not lost_nodes.is_down(node):
        return None
    return Instant(lost_nodes.wait_start(node.status.since, now, steady_since) + REBOOT_WAIT)


def is_any_manager_rebooting(view: StoreView) -> bool:
    """Whether a manager has announced a reboot, and no leader has recorded what became of it."""
    managers = (node for node in view.nodes() if node.role is Role.MANAGER)
    return any(
        node.status.shutdown is HostShutdown.REBOOT and not lost_nodes.is_down(node)
        for node in managers
    )


def is_waiting(view: StoreView, service: Service, task: Task) -> bool:
    """Whether a task has no successor, and gets none while its node reboots."""
    if not task.is_active:
        return False
    has_successor = sum(other.is_active for other in view.tasks_in_slot(task.slot_key)) > 1
    return not has_successor and waits_for_reboot(view, service, task)


def waiting_reason(view: StoreView, service: Service, task: Task) -> str:
    """Explain, with advice, that a task is not replaced while its node reboots; else ""."""
    node = view.node(task.node_id)
    if node is None or not is_waiting(view, service, task):
        return ""
    return (
        f"{slot_name(task)} has a volume on {node.display_name}, and waits up to "
        f"{format_duration(REBOOT_WAIT)} for that node to reboot; to start it "
        f"elsewhere now, without its data: swarmlet node drain {node.display_name}"
    )


def waiting_tasks(view: StoreView, service: Service) -> Iterator[Task]:
    """A service's tasks that get no successor while their node reboots."""
    for node in view.nodes():
        if not node.is_shutting_down:
            continue
        for task in view.tasks_on_node(node.id):
            if task.service_id == service.id and is_waiting(view, service, task):
                yield task


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about tasks that wait for their node to reboot."""
    return (waiting_reason(view, service, task) for task in waiting_tasks(view, service))
