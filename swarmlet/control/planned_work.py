"""Explains why a drain or another planned stop waits, and what it puts at risk."""

from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Final

from swarmlet.control import replacement, restart, running_jobs
from swarmlet.control.budgets import Gate, blocks_preemption, budget_of, member_count
from swarmlet.control.enforcer import drains_gradually
from swarmlet.control.evictions import is_drained, slot_name
from swarmlet.control.filters import is_eligible
from swarmlet.control.task_template import TaskTemplate
from swarmlet.control.updater import active_policy, is_unschedulable
from swarmlet.model.budgets import MIN_AVAILABLE
from swarmlet.model.objects import Service, Task
from swarmlet.model.reboots import turn_of
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes.labels import exclusive_sources
from swarmlet.model.volumes.records import OperationKind
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.budgets import serving_slots
from swarmlet.state.sidecars import sidecars_of
from swarmlet.state.store import StoreView

_MAX_LINES: Final = 3

# --- with a budget ------------------------------------------------------------------------------


def due_tasks(view: StoreView, service: Service) -> list[Task]:
    """A service's running tasks that an update, a drain, a move or a preemption needs to stop."""
    outdated = {task.id for task in _outdated_tasks(view, service)}
    for sidecar in sidecars_of(view, service):
        outdated.update(task.main_task for task in _outdated_tasks(view, sidecar))
    is_in_way = any(blocks_preemption(view, service, pending) for pending in view.unassigned())
    return [
        task
        for task in sorted(view.active_tasks(service.id), key=lambda task: task.slot_key)
        if task.is_up and (is_in_way or task.id in outdated or _must_leave(view, service, task))
    ]


def _outdated_tasks(view: StoreView, service: Service) -> Iterable[Task]:
    template = TaskTemplate(view, service)
    tasks = view.active_tasks(service.id) if service.is_updating else ()
    return (task for task in tasks if not template.is_up_to_date(task))


def _must_leave(view: StoreView, service: Service, task: Task) -> bool:
    node = view.node(task.node_id)
    return (
        is_drained(view, task)
        or ((turn := turn_of(node)) is not None and not turn.availability)
        or (node is not None and not is_eligible(service.spec.task_template, node))
        or (task.eviction is not None and task.eviction.is_open)
        or any(
            group.requested and group.requested.kind is OperationKind.MOVE
            for group in volumes.groups_of(view, task)
        )
    )


def waiting_lines(
    view: StoreView, tasks: Iterable[Task], now: Instant, *, drains: bool = False
) -> Iterator[str]:
    """Explain, with advice, why each of these tasks may not be stopped as planned yet.

    ``drains``: the node of the tasks is drained, or about to be.
    """
    gate = Gate(view, now)
    for task in tasks:
        if task.main_task:
            continue  # its main task has the line
        if (drains or is_drained(view, task)) and (line := job_line(gate, task)):
            yield line
        elif failure := refused_successor(view, task):
            yield waiting_line(task, f"a successor that can start ({failure.status.reason})")
        elif reason := gate.obstacle(task):
            if not _successor_serves_first(view, task, drains=drains):
                yield waiting_line(task, reason)
            elif task.is_leaving:
                # An override would cut off the clients of a task that is about to be relieved.
                yield f"{slot_name(task)} waits for its successor to serve"


def refused_successor(view: StoreView, task: Task) -> Task | None:
    """The latest successor that a node has rejected, if a drain keeps the task because of that."""
    if task.eviction is None or not task.eviction.failures:
        return None
    if not replacement.lacks_successor(view, task):
        return None
    return restart.newest_attempt(filter(restart.was_rejected, view.tasks_in_slot(task.slot_key)))


def _successor_serves_first(view: StoreView, task: Task, *, drains: bool) -> bool:
    """Whether a task is replaced start-first, and nothing says that its successor will fail.

    Then an obstacle to its stop passes by itself, and nobody should be told to override it.
    """
    service = view.service(task.service_id)
    if service is None or not replacement.starts_beside(view, service, task):
        return False  # its successor starts only after it has stopped, which the obstacle forbids

    # In these two cases, a wait for the successor would never end.
    if any(map(is_unschedulable, view.tasks_in_slot(task.slot_key))):
        return False  # no node takes the successor
    if task.eviction and task.eviction.is_open and task.eviction.failures:
        return False  # an earlier successor has failed, and the next one probably will

    if drains or is_drained(view, task):
        # The successor may not exist yet, so no refusal shows that it would find no node.
        has_target = any(node.schedulable and node.id != task.node_id for node in view.nodes())
        return has_target and drains_gradually(view, task)
    # Without a drain, only an eviction that has begun or an update makes a successor.
    return task.is_leaving or service.is_updating


def waiting_line(task: Task, reason: str) -> str:
    advice = f"to stop it now: swarmlet service override {task.service_name}"
    return f"{slot_name(task)} waits for {reason}; {advice}"


def job_line(gate: Gate, task: Task) -> str:
    """Explain that a job keeps this task on its drained node; "" if that is not so."""
    job = gate.awaited_job(task)
    if not job:
        return ""
    if job == task.service_name:
        return f"the job {job} keeps its node until it ends; {running_jobs.way_out(job)}"
    return f"{slot_name(task)} keeps its node until {running_jobs.describe_wait(job)}"


def kept_for_jobs(view: StoreView, service: Service, now: Instant) -> Iterator[tuple[Task, str]]:
    """The tasks of a service that stay on drained nodes because of a job, each with its line."""
    gate = Gate(view, now)
    for task in view.active_tasks(service.id) if stack_of(service.spec) else ():
        if is_drained(view, task) and (line := job_line(gate, task)):
            yield task, line


def job_notes(view: StoreView, service: Service, now: Instant) -> Iterator[str]:
    """The line of ``service why`` about a drain that waits for a job."""
    return (line for _, line in islice(kept_for_jobs(view, service, now), 1))


def one_off_lines(view: StoreView, node_id: str) -> list[str]:
    """Describe each one-off container that delays a drain.

    Such a container cannot move, and is not run again if it is interrupted.
    """
    if node_id in view.down_nodes():
        return []  # only the node itself removes their records, so a wait would never end
    names = sorted(each.name for each in view.containers_on_node(node_id) if each.live_one_off)
    return [
        f"the one-off {name} keeps the node until it ends; to stop it now, run docker stop there"
        for name in names
    ]


def notes(view: StoreView, service: Service, now: Instant) -> Iterator[str]:
    """The lines of ``service why`` about a service's budget."""
    if budget := budget_of(view, service):
        serving = len(serving_slots(view, budget.service_ids))
        yield f"{serving} of {budget.size} members serve; planned work leaves {budget.minimum}"
        yield from islice(waiting_lines(view, due_tasks(view, service), now), _MAX_LINES)


# --- without a budget ---------------------------------------------------------------------------


def _needs_budget(view: StoreView, service: Service) -> bool:
    """Whether a service without a budget has several replicas, each with its own volumes."""
    has_members = service.spec.replicas > 1 and bool(exclusive_sources(service.spec))
    return has_members and not budget_of(view, service)


def risk_warnings(view: StoreView, tasks: Collection[Task]) -> list[str]:
    """Warnings if stopping these tasks leaves a stateful cluster without a serving majority."""
    warnings = set[str]()
    stopped = {task.id for task in tasks}
    serving = {task.service_id for task in tasks if task.serves}
    for service in filter(None, map(view.service, serving)):
        if not _needs_budget(view, service):
            continue
        size = member_count(view, service)
        left = len(serving_slots(view, [service.id], stopped))
        if 2 * left <= size:
            warnings.add(
                f"this leaves {left} of {size} members of {service.spec.name}, "
                "which is no majority; "
                f"with the label {MIN_AVAILABLE.name}=majority, planned work waits"
            )
    return sorted(warnings)


def update_warnings(view: StoreView, service: Service | None) -> list[str]:
    """The :func:`risk_warnings` of an update that has just begun, at its worst moment."""
    if service is None or not service.is_updating or not _needs_budget(view, service):
        return []
    policy = active_policy(service)
    stopping = (
        task
        for task in _outdated_tasks(view, service)
        if task.serves and (not policy.start_first or volumes.must_stop_first(view, service, task))
    )
    tasks = list(islice(stopping, policy.parallelism or None))
    return risk_warnings(view, tasks)
