"""Finds the problems of services, jobs and stacks. Their reasons are those of ``service why``."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from swarmlet.control import updater
from swarmlet.control.health import (
    ServiceHealth,
    SlotProblem,
    Steps,
    evaluate_health,
    unmet_requirements,
)
from swarmlet.control.https.route_notes import inactive_notes
from swarmlet.control.problems.subjects import open_problem, service_problem
from swarmlet.model.objects import THE_CLUSTER, NodeState, Service, Task, TaskState
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity
from swarmlet.model.quantities import format_age
from swarmlet.model.schedules.runs import RunState, ScheduleStatus
from swarmlet.model.service_health import ServiceState, SlotProblemCause
from swarmlet.model.stacks import stack_of
from swarmlet.model.volumes.records import OperationKind
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import volumes
from swarmlet.state.store import SlotKey, StoreView, task_batches

#: A task may take this long to start without an error, for example to pull its image.
SLOW_START: Final = 300 * SECOND

#: This many failures of one slot, each at most CRASH_GAP after the last, are repeated crashes.
CRASHES: Final = 3
CRASH_GAP: Final = 900 * SECOND

#: How long a rollback is listed: if nothing was deployed since, and in any case.
ROLLBACK_SHOWN: Final = 3_600 * SECOND
ROLLBACK_SHOWN_AT_LEAST: Final = 120 * SECOND

#: A task that begins to wait this long after the loss of a node has another cause.
EFFECTS_WITHIN: Final = 600 * SECOND

_EXITS: Final = frozenset({SlotProblemCause.FAILING, SlotProblemCause.RESTARTING})


def service_problems(
    view: StoreView, service: Service, now: Instant
) -> Steps[list[ClusterProblem]]:
    health = yield from evaluate_health(view, service)
    problems = [*_paused_update(service, health), *_rollbacks(view, service, health, now)]
    if service.spec.is_job:
        problems += _job_failure(view, service, health)
    elif problem := (
        (yield from _missing_tasks(view, service, health, now))
        or (yield from _repeated_crashes(view, service, now))
    ):
        problems.append(problem)
    if note := next(inactive_notes(view, service), None):
        problems.append(service_problem(ProblemKind.ROUTE_UNSERVED, service, note))
    return problems


def absent_nodes(view: StoreView, is_needed: Callable[[str], bool]) -> tuple[str, ...]:
    """The IDs of the nodes that are not ready or are drained, and that an object needs."""
    absent = (
        node.id
        for node in view.nodes()
        if node.status.state is not NodeState.READY or node.is_drained
    )
    return tuple(sorted(filter(is_needed, absent)))


# --- tasks that do not run ------------------------------------------------------------------------


def _missing_tasks(
    view: StoreView, service: Service, health: ServiceHealth, now: Instant
) -> Steps[ClusterProblem | None]:
    """Tasks that fail, find no node, or take too long to start.

    A reported problem continues until all tasks run, also while a correction starts.
    """
    kind, counts = ProblemKind.SERVICE_UNHEALTHY, health.counts
    is_short = counts.running + health.ended < counts.wanted
    faults = [reason for reason in health.reasons if _is_fault(view, service, reason, now)]
    if not is_short and (health.state is not ServiceState.UPDATING or not faults):
        return None
    fault = max(faults, key=lambda reason: reason.task.status.state.ended, default=None)
    task = fault.task if fault else _slow_task(view, service, now)
    if task is None and not open_problem(view, kind.id_for(service.spec.name)):
        return None
    details = [f"{counts.running} of {counts.wanted} tasks run"]
    if reason := fault or health.main_reason:
        details.append(reason.message)
        if reason.cause is SlotProblemCause.NO_PLACE:
            details += yield from unmet_requirements(view, reason.task)
    elif task:
        details.append(f"a task is still {task.status.state.api_name}")
    since = task.ended_at or task.created_at if task else 0
    problem = service_problem(kind, service, "; ".join(details), since)
    if is_short and not counts.running:
        problem = replace(problem, severity=Severity.OUTAGE)
    if task and not task.status.state.ended:
        return _with_absent_nodes(view, service, problem)
    is_new_version = task is not None and task.spec_version == service.spec_version
    paused = ProblemKind.UPDATE_PAUSED.id_for(service.spec.name)
    return replace(problem, caused_by=(paused,) if is_new_version else ())


def _is_fault(view: StoreView, service: Service, reason: SlotProblem, now: Instant) -> bool:
    """Whether a slot's reason is a present fault, not an old failure or a planned move."""
    task = reason.task
    if reason.cause in _EXITS:
        is_undone = updater.is_automatic_rollback(service) and (
            task.spec_version != service.spec_version
        )
        return not is_undone and abs(now - task.ended_at) < SLOW_START
    return reason.cause is not SlotProblemCause.ENDED and not _awaits_volume(view, task)


def _awaits_volume(view: StoreView, task: Task) -> bool:
    """Whether a task's volume is being moved or restored, and no such attempt has failed."""
    planned = {OperationKind.MOVE, OperationKind.RESTORE}
    return any(
        group.operation is not None
        and group.operation.kind in planned
        and not any(result.failures for result in group.results if result.kind in planned)
        for group in volumes.groups_of(view, task)
    )


def _slow_task(view: StoreView, service: Service, now: Instant) -> Task | None:
    """A task that should serve by now. An update has its own deadline for that."""
    if service.is_updating:
        return None
    for key in view.unsteady_slots(service.id):
        for task in view.tasks_in_slot(key):
            is_starting = task.is_active and task.status.state < TaskState.RUNNING
            unready_since = task.unready_since if task.status.unready else 0
            since = task.created_at if is_starting else unready_since
            if since and abs(now - since) >= SLOW_START and not _awaits_volume(view, task):
                return task
    return None


def _with_absent_nodes(
    view: StoreView, service: Service, problem: ClusterProblem
) -> ClusterProblem:
    """Add the nodes that had the service's tasks, as the cause of tasks that wait."""

    def had_task(node_id: str) -> bool:
        return any(
            task.service_id == service.id and task.spec_version == service.spec_version
            for task in view.tasks_on_node(node_id)
        ) or not set(view.volumes.related(service.id)).isdisjoint(view.volumes.related(node_id))

    node_ids = absent_nodes(view, had_task)
    causes = tuple(
        ProblemKind.NODE_DOWN.id_for(node.id)
        for node in filter(None, map(view.node, node_ids))
        if problem.since - node.status.since < EFFECTS_WITHIN
    )
    return replace(problem, node_ids=node_ids, caused_by=causes)


def _repeated_crashes(
    view: StoreView, service: Service, now: Instant
) -> Steps[ClusterProblem | None]:
    """A slot that runs now, but has failed repeatedly.

    The problem lasts for twice the longest time between the failures. So a few quick failures at
    the start are soon over, and a crash every five minutes is one continuous problem.
    """
    failures = defaultdict[SlotKey, list[Task]](list)
    for batch in task_batches(view.tasks_of_service(service.id)):
        for task in batch:
            if task.status.state is TaskState.FAILED and task.spec_version == service.spec_version:
                failures[task.slot_key].append(task)
        yield None
    for key, tasks in sorted(failures.items()):
        latest = sorted(tasks, key=attrgetter("ended_at"))[-CRASHES:]
        if len(latest) < CRASHES or not any(task.is_active for task in view.tasks_in_slot(key)):
            continue
        first, last = latest[0], latest[-1]
        gap = max(after.ended_at - before.ended_at for before, after in pairwise(latest))
        if gap <= CRASH_GAP and abs(now - last.ended_at) < 2 * gap:
            span = format_age(last.ended_at - first.ended_at)
            message = SlotProblem(SlotProblemCause.FAILING, last).message
            reason = f"a task failed {CRASHES} times within {span}; {message}"
            return service_problem(ProblemKind.SERVICE_UNHEALTHY, service, reason, first.ended_at)
    return None


def _job_failure(
    view: StoreView, service: Service, health: ServiceHealth
) -> Iterator[ClusterProblem]:
    """A job that has failed, keeps failing or finds no node. It lasts until a run succeeds."""
    kind = ProblemKind.JOB_FAILED
    if health.converged or service.is_stopped:
        return
    last = (view.schedule(service.id) or ScheduleStatus()).last(RunState.COMPLETE, RunState.FAILED)
    if health.state is ServiceState.SCHEDULED and last and last.state is RunState.FAILED:
        yield service_problem(kind, service, last.summary, last.ended_at)
        return
    for reason in health.reasons:
        is_first_retry = reason.cause in _EXITS and reason.times == 1 and health.counts.running
        if not is_first_retry:
            task = reason.task
            problem = service_problem(
                kind, service, reason.message, task.ended_at or task.created_at
            )
            yield problem if task.ended_at else _with_absent_nodes(view, service, problem)
            return
    if reported := open_problem(view, kind.id_for(service.spec.name)):
        yield reported


# --- updates --------------------------------------------------------------------------------------


def _paused_update(service: Service, health: ServiceHealth) -> Iterator[ClusterProblem]:
    if (status := service.update_status) and service.is_paused:
        reason = _with_failure(status.message, health)
        yield service_problem(ProblemKind.UPDATE_PAUSED, service, reason, service.updated_at)


def _with_failure(message: str, health: ServiceHealth) -> str:
    failure = health.main_reason.message if health.main_reason else ""
    return message if failure in message else f"{message}; {failure}"


def _is_shown(age: int, *, is_latest: bool) -> bool:
    return abs(age) < (ROLLBACK_SHOWN if is_latest else ROLLBACK_SHOWN_AT_LEAST)


def _rollbacks(
    view: StoreView, service: Service, health: ServiceHealth, now: Instant
) -> Iterator[ClusterProblem]:
    """The recent rollbacks of a service that no user requested."""
    history = view.history(service.id)
    for revision in history:
        is_latest = revision is history[-1]
        is_automatic = revision.author == THE_CLUSTER and revision.reason
        if is_automatic and _is_shown(now - revision.at, is_latest=is_latest):
            deployments = view.deployments.get(stack_of(service.spec), ())
            if any(
                deployment.atomic and deployment.started_at <= revision.at <= deployment.ended_at
                if deployment.returns_to is None
                else deployment.started_at <= revision.at <= (deployment.ended_at or now)
                for deployment in deployments
            ):
                continue  # the rollback of the stack is listed
            reason = _with_failure(revision.reason, health) if is_latest else revision.reason
            problem = service_problem(ProblemKind.SERVICE_ROLLBACK, service, reason, revision.at)
            yield replace(problem, id=f"{problem.id}/{revision.version}")


def stack_rollbacks(view: StoreView, stack: str, now: Instant) -> Iterator[ClusterProblem]:
    """The recent rollbacks of a stack after failed atomic deployments."""
    history = view.deployments.get(stack, ())
    for failed, rollback in pairwise(history):
        is_automatic = rollback.author == THE_CLUSTER and rollback.returns_to is not None
        if is_automatic and _is_shown(now - rollback.started_at, is_latest=rollback is history[-1]):
            reason = f"version {failed.number} failed: {failed.message}"
            event = ClusterProblem.of(
                ProblemKind.STACK_ROLLBACK, stack, reason, rollback.started_at
            )
            yield replace(event, id=f"{event.id}/{rollback.id}", stack=stack)
