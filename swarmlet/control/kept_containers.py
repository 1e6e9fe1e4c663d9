"""Which container a new task takes over, if its service has Compose's meaning.

The answer is derived from the tasks of the slot. The scheduler prefers the container's node, the
reaper spares its task, and the new task's assignment names it.
"""

from collections.abc import Collection, Iterable

from swarmlet.control.replacement import starts_beside
from swarmlet.control.restart import has_had_process
from swarmlet.control.task_template import fits_service, is_same_container
from swarmlet.model import capabilities
from swarmlet.model.kept_containers import keeps_containers, names_its_task
from swarmlet.model.objects import Service, Task, TaskCause, TaskState
from swarmlet.state.store import StoreView


def container_to_take(view: StoreView, task: Task) -> str:
    """The ID of the container that a placed task takes over; "" if it gets a new one."""
    for earlier in _predecessors(view, task):
        # Named resources, such as GPUs, are in the variables of a container.
        if earlier.node_id == task.node_id and earlier.generic_resources == task.generic_resources:
            return earlier.container_id
    return ""


def outlasts_restart(view: StoreView, task: Task, *, is_stopped_first: bool = False) -> bool:
    """Whether the next task would get a task's container, if its service were (re)started now.

    The guards of files in anonymous volumes ask this, before that next task exists.
    """
    service = view.service(task.service_id)
    node = view.node(task.node_id)
    if service is None or node is None or not _hands_over(view, service):
        return False
    if not node.schedulable or node.lacks(capabilities.KEPT_CONTAINERS):
        return False
    if names_its_task(task.spec) or not fits_service(task, service):
        return False
    if task.main_task:  # a sidecar cannot be moved to the network of another container
        main = view.task(task.main_task)
        return main is not None and outlasts_restart(view, main, is_stopped_first=is_stopped_first)
    return is_stopped_first or not (task.is_active and starts_beside(view, service, task))


def preferred_node(view: StoreView, task: Task) -> str:
    """The node on which a task would find its slot's container, or ""."""
    earlier = next(iter(_predecessors(view, task)), None)
    if earlier is None or (earlier.eviction is not None and earlier.eviction.is_open):
        return ""  # or a slot could never be moved
    if earlier.status.cause is TaskCause.NOT_STARTED:
        return ""  # another node may be able to start it
    return earlier.node_id


def holder(service: Service, tasks: Collection[Task]) -> Task | None:
    """The task whose removal would take the container that a slot's next task needs."""
    if not keeps_containers(service.spec):
        return None
    wanted = next(iter(_best_first(tasks)), None)
    if wanted is None:
        return None
    users = (task for task in tasks if task.container_id == wanted.container_id)
    return max(users, key=lambda task: (task.created_at, task.id))


def _hands_over(view: StoreView, service: Service) -> bool:
    return keeps_containers(service.spec) and view.supports(capabilities.KEPT_CONTAINERS)


def _predecessors(view: StoreView, task: Task) -> list[Task]:
    """The tasks whose containers a task could take over, the best first."""
    service = view.service(task.service_id)
    if service is None or not _hands_over(view, service):
        return []
    if not task.is_active or task.container_id:
        return []
    is_canary = service.is_canary(task)
    others = [
        other
        for other in view.tasks_in_slot(task.slot_key)
        if other.id != task.id and service.is_canary(other) == is_canary
    ]
    return [
        other
        for other in _best_first(others)
        if _makes_way(other, task, others)
        and not _is_superseded(other, others)
        and is_same_container(other, task)
    ]


def _best_first(tasks: Iterable[Task]) -> list[Task]:
    """The tasks with containers. One that was only prepared has nothing in its container."""
    with_container = (t for t in tasks if t.container_id and t.desired < TaskState.REMOVE)
    return sorted(
        with_container,
        key=lambda task: (has_had_process(task), task.is_active, task.created_at, task.id),
        reverse=True,
    )


def _makes_way(earlier: Task, task: Task, others: Iterable[Task]) -> bool:
    """Whether a container ends before ``task`` starts. With start-first, both would wait."""
    if task.desired is TaskState.READY:
        return True
    # The sidecar of another main task ends with that one, which hands its container over too.
    beside = (other for other in others if other.is_active and other.main_task == task.main_task)
    return not any(other.container_id == earlier.container_id for other in beside)


def _is_superseded(earlier: Task, others: Iterable[Task]) -> bool:
    """Whether the slot has gone on in another container, so that this one has outdated files.

    A database would apply the journal that it has left there to data that has changed since.
    """
    if not earlier.ended_at:
        return False
    for other in others:
        is_later = other.created_at > earlier.created_at
        has_outlived = not other.ended_at or other.ended_at > earlier.ended_at
        is_elsewhere = other.container_id != earlier.container_id
        if is_later and has_outlived and is_elsewhere and has_had_process(other):
            return True
    return False
