"""Applies the rule of :mod:`swarmlet.model.start_order` to the state of the cluster."""

from collections.abc import Callable, Iterator

from swarmlet.control import evictions
from swarmlet.control.outcomes import incidents
from swarmlet.control.updater import is_unschedulable
from swarmlet.model.dependencies import Dependency, DependencyCondition, dependencies_in, reachable
from swarmlet.model.objects import Service, Task, TaskCause
from swarmlet.model.service_health import CRASH_LOOP
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import stack_of
from swarmlet.model.start_order import ends_wait
from swarmlet.state.dependencies import with_all_needed
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView


def start_needs(view: StoreView, service: Service) -> tuple[Dependency, ...]:
    """The dependencies that a service's tasks may have to wait for, without circular ones."""

    def needs_of(waiting: Service) -> Iterator[Dependency]:
        for need in dependencies_in(waiting.spec.labels):
            other = view.service_by_name(need.service)
            if other is None or stack_of(other.spec) != stack_of(service.spec):
                continue
            # A sidecar follows its main task by rules of its own.
            is_main = need.service == main_name(service.spec)
            if not is_main and service.spec.name not in with_all_needed(view, other):
                yield need

    def needs_behind_job(need: Dependency) -> Iterator[Dependency]:
        # An application often names only its migration, which does not run again.
        other = view.service_by_name(need.service)
        if other is not None and other.spec.is_job:
            yield from needs_of(other)

    return tuple(reachable(needs_of(service), needs_behind_job))


def awaited_tasks(
    view: StoreView, service: Service, need: Dependency, counts: Callable[[Task], bool]
) -> Iterator[Task]:
    """The starting tasks that would satisfy a service's dependency; none if it is met.

    Only a task that ``counts`` can meet it.
    """
    other = view.service_by_name(need.service)
    if other is None or is_stopped(view, other):
        return
    if other.spec.is_job and view.schedule(other.id) is not None:
        return
    if need.condition is DependencyCondition.COMPLETED:
        # Replicas that serve throughout a migration are also repaired during it.
        if any(task.serves and counts(task) for task in view.active_tasks(service.id)):
            return
    tasks = view.active_tasks(other.id)
    if not any(ends_wait(need.condition, task.status) and counts(task) for task in tasks):
        yield from (task for task in tasks if _may_come_up(view, other, task, need.condition))


def _may_come_up(
    view: StoreView, owner: Service, task: Task, condition: DependencyCondition
) -> bool:
    if is_unschedulable(task) and task.status.cause is not TaskCause.WAITING:
        return False
    if task.running_at:
        return True  # the crashes before it are history
    # A service that has just crashed has started, which is all that this condition asks.
    limit = 1 if condition is DependencyCondition.STARTED else CRASH_LOOP
    incident = incidents.before(view, owner, task)
    return incident is None or incident.streak < limit


def moves_after(view: StoreView, service: Service) -> list[str]:
    """The dependencies that must be up outside drained nodes before a drain moves a service."""

    def stays(task: Task) -> bool:
        return not evictions.is_drained(view, task)

    def will_stay(task: Task) -> bool:
        return bool(task.slot) or stays(task)  # the task of a global service does not move

    needs = start_needs(view, service)
    awaited = (task for need in needs for task in awaited_tasks(view, service, need, stays))
    return sorted({task.service_name for task in awaited if will_stay(task)})


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` about a drain that moves other services first."""
    tasks = view.open_evictions().get(service.id, {}).values()
    if any(not task.is_leaving and evictions.is_drained(view, task) for task in tasks):
        if names := moves_after(view, service):
            yield f"its move waits for {', '.join(names)}, on which it depends"
