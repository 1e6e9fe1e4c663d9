"""Decides from a service's tasks whether it runs as specified, and if not, why.

A slot (:attr:`.objects.Task.slot_key`) runs if it has a task that serves. So
the two tasks of a slot in a start-first update count once, and the old one counts until it is
replaced. The store indexes the steady slots; only the others are examined one by one.
"""

from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter, itemgetter
from typing import Final, TypeVar

import msgspec

from swarmlet.control import lost_nodes, restart, updater
from swarmlet.control.access.confinement import is_manager
from swarmlet.control.filters import FilterReason, TaskRequirements
from swarmlet.control.nodeset import NodeInfo, load_of
from swarmlet.control.schedules.timing import is_scheduled_job
from swarmlet.control.sidecars.status import suits_group
from swarmlet.control.slot_problems import SlotProblem
from swarmlet.control.task_template import TaskTemplate
from swarmlet.control.updater import is_unschedulable
from swarmlet.model.access.grants import command_to_allow_managers
from swarmlet.model.constraints import node_matches
from swarmlet.model.defaults import restart_policy
from swarmlet.model.generic_resources import count_by_kind
from swarmlet.model.objects import Service, Task, TaskCause, TaskState
from swarmlet.model.paths import name_some
from swarmlet.model.quantities import format_bytes
from swarmlet.model.schedules.runs import RunState, ScheduleStatus
from swarmlet.model.service_health import RESTART_CAUSES, ServiceState, SlotProblemCause
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import Resources, stack_of
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.sidecars import main_of, sidecars_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import SlotKey, StoreView, task_batches
from swarmlet.state.task_claims import may_run

_T = TypeVar("_T")


# --- health -------------------------------------------------------------------------------------

_FAILURES: Final = frozenset({TaskState.FAILED, TaskState.REJECTED})

#: A computation in short steps (:mod:`swarmlet.runtime.pacing`). The state may change between
#: steps, so each slot is read in one step, and only once.
Steps = Generator[None, None, _T]

#: The tasks of each slot, in the order of the slots.
_Slots = list[list[Task]]


class TaskCounts(msgspec.Struct, frozen=True):
    """Running and desired tasks of a service. For a job, ``wanted`` is its concurrency."""

    running: int
    wanted: int
    completed: int = 0


class ServiceHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a service, its task counts, and the reasons for missing tasks.

    ``updated`` counts the slots that run the current version. ``others`` counts the slots that do
    not run, by state; ``ended`` of them have completed. ``automatic``: the cluster started the
    current or last rollback. ``since`` is when the last task came up. ``remarks`` are running tasks
    with a warning from their node. ``unreachable`` are tasks that may still run on down nodes; they
    count nowhere else. ``failing_checks`` belong to tasks that start or run; they change no verdict
    before the node ends the task.
    """

    state: ServiceState
    #: No task is missing or surplus, and no update is in progress or paused.
    converged: bool
    counts: TaskCounts
    updated: int = 0
    ended: int = 0
    others: Mapping[str, int] = {}
    reasons: Sequence[SlotProblem] = ()
    automatic: bool = False
    since: Instant = Instant(0)
    remarks: Sequence[Task] = ()
    unreachable: Sequence[Task] = ()
    failing_checks: Sequence[SlotProblem] = ()

    @property
    def main_reason(self) -> SlotProblem | None:
        """The reason to show if there is room for only one: a failure before a wait."""
        reasons = [reason for reason in self.reasons if reason.cause is not SlotProblemCause.ENDED]
        if self.failing_checks and self.converged:
            return self.failing_checks[0]
        candidates = [*self.failing_checks[:1], *reasons]
        return max(candidates, key=lambda reason: _is_failure(reason.task), default=None)


def count_tasks(view: StoreView, service: Service) -> Steps[TaskCounts]:
    if is_stopped(view, service):
        return (yield from _stopped_health(view, service)).counts
    if is_scheduled_job(view, service):
        return _schedule_health(view, service).counts
    if service.job_status is not None:
        counts, _ = yield from _count_execution(view, service)
        return counts
    steady, slots = yield from _split_slots(view, service)
    return (yield from _count_slots(view, service, len(steady), slots))


def _count_slots(
    view: StoreView, service: Service, steady: int, slots: _Slots
) -> Steps[TaskCounts]:
    is_global = service.spec.is_global and not is_sidecar(service.spec)
    running = steady
    desired = steady if is_global else _wanted_replicas(view, service)
    # A canary is an extra task. It stands for its slot only when canaries get all connections.
    counts_canaries = service.release is None or service.release.share == 100
    for tasks in slots:
        if any(t.serves and (counts_canaries or not service.is_canary(t)) for t in tasks):
            running += 1
        if is_global and _should_have_task(view, service, tasks):
            desired += 1
        yield None
    return TaskCounts(running, desired)


def _wanted_replicas(view: StoreView, service: Service) -> int:
    """The desired number of tasks; for a sidecar, the slots in which a main task needs one."""
    if not is_sidecar(service.spec):
        return service.spec.replicas
    return len(_main_tasks(view, service))


def _main_tasks(view: StoreView, sidecar: Service) -> dict[SlotKey, Task]:
    """One active task for each slot of a sidecar's main service; a placed one if there is any."""
    main = main_of(view, sidecar)
    down = view.down_nodes()
    tasks = (t for t in view.active_tasks(main.id) if t.node_id not in down) if main else ()
    return {task.slot_key: task for task in sorted(tasks, key=lambda task: task.status.state)}


def evaluate_health(view: StoreView, service: Service) -> Steps[ServiceHealth]:
    """The verdict on a service: its state, its counts, and why tasks are missing."""
    if is_stopped(view, service):
        return (yield from _stopped_health(view, service))
    if is_scheduled_job(view, service):
        return _schedule_health(view, service)
    if service.job_status is not None:
        return (yield from _job_health(view, service))

    steady, slots = yield from _split_slots(view, service)
    counts = yield from _count_slots(view, service, len(steady), slots)
    slots = yield from _counted_slots(view, service, slots, counts.wanted - len(steady))
    others, reasons = yield from _explain_slots(view, service, slots)
    del others["running"]

    if is_sidecar(service.spec):
        # A sidecar gets a task only beside a placed main task, so no task of its own says why.
        unplaced = filter(is_unschedulable, _main_tasks(view, service).values())
        reasons += (SlotProblem(SlotProblemCause.NO_PLACE, task) for task in unplaced)
    without_slot = counts.wanted - len(steady) - len(slots)
    if not service.spec.is_global and without_slot > 0:
        others["waiting"] += without_slot

    # After a failed update all slots may serve, and nothing would say what went wrong.
    automatic = updater.is_automatic_rollback(service)
    if automatic and not reasons:
        reasons = list(_last_failure(view.tasks_of_service(service.id)))
    elif service.is_paused and not reasons:  # the old task has kept the slot
        tasks = view.tasks_of_service(service.id)
        reasons = list(_last_failure(t for t in tasks if t.spec_version == service.spec_version))

    template = TaskTemplate(view, service)
    updated, since, warnings = yield from _survey_serving_tasks(template, steady, slots)
    unreachable = yield from _unreachable_tasks(view, service)
    failing_checks = yield from _failing_checks(template, [*task_batches(steady), *slots])
    completed = others["complete"]
    state = _service_state(service, counts, completed, [reason.cause for reason in reasons])
    has_all_tasks = state in {ServiceState.RUNNING, ServiceState.ENDED}
    # Without this, a command that scales down would return before any task has gone.
    has_surplus = counts.running > counts.wanted
    return ServiceHealth(
        state=state,
        converged=has_all_tasks and not has_surplus,
        counts=counts,
        updated=updated,
        ended=completed,
        others={word: number for word, number in others.items() if number},
        reasons=reasons,
        automatic=automatic,
        since=since,
        remarks=warnings,
        unreachable=unreachable,
        failing_checks=failing_checks,
    )


def health_of(view: StoreView, service: Service) -> ServiceHealth:
    """The result of :func:`evaluate_health`, found in one step."""
    steps = evaluate_health(view, service)
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        health: ServiceHealth = stop.value
        return health


def _stopped_health(view: StoreView, service: Service) -> Steps[ServiceHealth]:
    """The health of a stopped service: converged when no task of it or its sidecars is left."""
    completed = 0
    if service.job_status is not None:
        execution, _ = yield from _count_execution(view, service)
        completed = execution.completed
    left = _count_unended(view, service)
    left_in_sidecars = sum(_count_unended(view, sidecar) for sidecar in sidecars_of(view, service))
    return ServiceHealth(
        state=ServiceState.STOPPED,
        converged=not left and not left_in_sidecars,
        counts=TaskCounts(left, 0, completed),
        unreachable=(yield from _unreachable_tasks(view, service)),
    )


def _count_unended(view: StoreView, service: Service) -> int:
    """The tasks that are yet to be told to stop, or that may still run on a live node."""
    stopping = sum(may_run(view, task) for task in view.stopping_tasks(service.id))
    return len(view.active_tasks(service.id)) + stopping


def _failing_checks(
    template: TaskTemplate, batches: Iterable[Iterable[Task]]
) -> Steps[list[SlotProblem]]:
    problems: list[SlotProblem] = []
    for tasks in batches:
        problems += _check_problems(template, tasks)
        yield None
    return sorted(problems, key=attrgetter("task.slot_key"))


def _check_problems(template: TaskTemplate, tasks: Iterable[Task]) -> list[SlotProblem]:
    failing = (t for t in tasks if (t.status.failed_check or t.status.unready) and t.is_active)
    return [SlotProblem(_check_cause(template, task), task) for task in failing]


def _check_cause(template: TaskTemplate, task: Task) -> SlotProblemCause:
    # A client gives up on an unhealthy dependency, but must not on one that it has just corrected.
    if task.status.cause is TaskCause.UNHEALTHY and template.is_up_to_date(task):
        return SlotProblemCause.UNHEALTHY
    return SlotProblemCause.CHECK_FAILS if task.status.failed_check else SlotProblemCause.UNREADY


def _explain_slots(
    view: StoreView, service: Service, slots: _Slots
) -> Steps[tuple[Counter[str], list[SlotProblem]]]:
    """Count slots by state, and collect the reasons why they do not run."""
    state_counts = Counter[str]()
    reasons = list[SlotProblem]()
    for tasks in slots:
        state_counts[_slot_state(service, tasks)] += 1
        reasons += (_with_all_crashes(view, found) for found in _slot_problems(service, tasks))
        yield None
    return state_counts, reasons


def _with_all_crashes(view: StoreView, problem: SlotProblem) -> SlotProblem:
    """A slot's problem with the count of its incident, whose earlier tasks have been deleted."""
    task = problem.task
    outcome = view.outcomes.get(task.service_id)
    incident = outcome.incident_in(task.slot_key) if outcome else None
    if incident is None or problem.cause not in RESTART_CAUSES:
        return problem
    is_counted = task.id == incident.last.task_id or task.version < incident.last.index
    times = incident.count if is_counted else incident.count + 1
    return SlotProblem(problem.cause, task, max(problem.times, times))


def _survey_serving_tasks(
    template: TaskTemplate, steady: list[Task], slots: _Slots
) -> Steps[tuple[int, Instant, list[Task]]]:
    """Returns the count of up-to-date slots, the last start time, and tasks with warnings."""
    updated = 0
    since = Instant(0)
    warnings = list[Task]()
    for batch in task_batches(steady):
        updated += template.count(batch)
        since = max(since, *map(attrgetter("up_since"), batch))
        warnings += [task for task in batch if task.status.findings]
        yield None
    for tasks in slots:
        if running := [task for task in tasks if task.serves]:
            updated += any(map(template.is_up_to_date, running))
            since = max(since, *map(attrgetter("up_since"), running))
            warnings += [task for task in running if task.status.err or task.status.findings]
        yield None
    return updated, since, warnings


def _service_state(
    service: Service, counts: TaskCounts, ended: int, causes: Sequence[SlotProblemCause]
) -> ServiceState:
    missing = counts.wanted - counts.running - ended
    if service.is_paused:
        return ServiceState.PAUSED
    if service.is_updating:
        return ServiceState.UPDATING
    if SlotProblemCause.FAILED in causes:
        return ServiceState.FAILED
    if missing <= 0:
        return ServiceState.ENDED if ended else ServiceState.RUNNING
    unschedulable = causes.count(SlotProblemCause.NO_PLACE)
    return ServiceState.WAITING if unschedulable >= missing else ServiceState.STARTING


# --- slots --------------------------------------------------------------------------------------


def _unreachable_tasks(view: StoreView, service: Service) -> Steps[list[Task]]:
    down = view.down_nodes()
    unreachable = list[Task]()
    for batch in task_batches(view.tasks_of_service(service.id) if down else ()):
        unreachable += [t for t in batch if t.node_id in down and lost_nodes.is_unheard(view, t)]
        yield None
    return unreachable


def _split_slots(view: StoreView, service: Service) -> Steps[tuple[list[Task], _Slots]]:
    """A service's tasks in two parts: those that simply run, and the other slots' task lists."""
    steady = list(view.steady_slots(service.id).values())
    keys = list(view.unsteady_slots(service.id))
    if down := set(view.down_nodes()):
        batches = task_batches(steady)
        steady = []
        for batch in batches:
            keys += [task.slot_key for task in batch if task.node_id in down]
            steady += [task for task in batch if task.node_id not in down]
            yield None
    yield None
    slots: _Slots = []
    for key in _sort_slots(service, keys):
        if tasks := [task for task in _slot_tasks(view, key) if task.desired < TaskState.REMOVE]:
            slots.append(tasks)
        yield None
    return steady, slots


def _sort_slots(service: Service, keys: Iterable[SlotKey]) -> list[SlotKey]:
    """Sort slots by node or by number, which is several times faster than by the whole key."""
    return sorted(keys, key=itemgetter(2 if service.spec.is_global else 1))


def _slot_tasks(view: StoreView, key: SlotKey) -> list[Task]:
    """The tasks of a slot. A task on a down node is shown as desired to stop."""
    down = view.down_nodes()
    return [
        lost_nodes.displayed_task(view, t) if t.node_id in down or t.group else t
        for t in view.tasks_in_slot(key)
    ]


def _counted_slots(
    view: StoreView, service: Service, slots: _Slots, replicas: int
) -> Steps[_Slots]:
    """The slots that count as replicas: those with an active task, or whose last task exited."""
    live: list[bool] = []
    for tasks in slots:
        live.append(any(task.is_active for task in tasks))
        yield None
    vacancies = replicas - sum(live)
    counted_slots: _Slots = []
    for tasks, is_live in zip(slots, live, strict=True):
        last = None if is_live else restart.newest_attempt(tasks)
        if is_live:
            counted_slots.append(tasks)
        elif last and restart.ended_by_itself(last):
            # The history keeps slots that are no longer wanted. If they counted, an old exit would
            # keep the service failed after a scale-down or a drain.
            if service.spec.is_global:
                is_wanted = _may_return(view, service, tasks)
            else:
                is_wanted = vacancies > 0
            if is_wanted:
                counted_slots.append(tasks)
            vacancies -= 1
        yield None
    return counted_slots


def _should_have_task(view: StoreView, service: Service, tasks: Sequence[Task]) -> bool:
    """Whether a global service has a task on a node, or is about to have one."""
    node = view.node(tasks[0].node_id)
    if node is None:
        return False
    if any(task.is_active for task in tasks):
        return True
    last = restart.newest_attempt(tasks)
    exited = last is not None and restart.ended_by_itself(last)
    return exited and not _final_attempt(service, tasks) and _may_return(view, service, tasks)


def _may_return(view: StoreView, service: Service, tasks: Sequence[Task]) -> bool:
    node = view.node(tasks[0].node_id)
    return node is not None and node.schedulable and suits_group(view, service, node)


def _final_attempt(service: Service, tasks: Sequence[Task]) -> Task | None:
    """A slot's last task, if that has ended and the restart policy starts no other."""
    own = service
    old = service.fallback if service.is_paused else None
    if old and max(tasks, key=attrgetter("created_at")).spec_version == old.spec_version:
        # The slot has kept the old version, whose end would pass for a wait for the new one.
        own = old
        tasks = [task for task in tasks if task.spec_version == old.spec_version]
    policy = restart_policy(own.spec.task_template)
    start = restart.next_start(policy, tasks, spec_version=own.spec_version, now=Instant(0))
    return restart.newest_attempt(tasks) if start is None or service.is_stopped else None


# --- words and reasons --------------------------------------------------------------------------


def _starting_task(tasks: Iterable[Task]) -> Task | None:
    """The newest task of a slot that is desired to run but does not run yet."""
    return restart.newest_attempt(task for task in tasks if task.is_active and not task.serves)


def _slot_state(service: Service, tasks: Sequence[Task]) -> str:
    """The state of a slot in one word, such as "running" or "waiting"."""
    if any(task.serves for task in tasks):
        return "running"
    starting = _starting_task(tasks)
    if starting is not None:
        state = starting.status.state
        return "unready" if state is TaskState.RUNNING else state.api_name
    last = _final_attempt(service, tasks)
    if last is None:
        return "waiting"
    return "complete" if restart.has_succeeded(service.spec, last) else "failed"


def _slot_problems(service: Service, tasks: Sequence[Task]) -> Iterator[SlotProblem]:
    """The reason why a slot's task, or its replacement, does not run."""
    is_job = service.spec.is_job
    starting = _starting_task(tasks)
    # The failures of a slot that serves again are history. A job is different: its task serves
    # during each attempt, so its failures would show only between two attempts.
    if starting is None and any(task.serves for task in tasks) and not is_job:
        return

    # What holds up the present attempt says more than how the earlier ones ended.
    if starting is not None and starting.status.err:
        if is_unschedulable(starting):
            yield SlotProblem(SlotProblemCause.NO_PLACE, starting)
        else:
            yield SlotProblem(SlotProblemCause.STARTING, starting)
        return

    # Failures of other versions do not count, or a correction would be blamed for them. But during
    # a release or a paused update, a slot may keep an earlier version, and fail with that.
    versions = {service.spec_version}
    if starting is not None and not is_job:
        versions.add(starting.spec_version)
    attempts = [task for task in tasks if task.spec_version in versions]
    failures = [task for task in attempts if _is_failure(task)]
    exits = [task for task in attempts if task.status.state is TaskState.COMPLETE]

    if starting is None and (last := _final_attempt(service, tasks)):
        # No attempt will follow, so whoever waits for the service must learn that this is final.
        has_succeeded = restart.has_succeeded(service.spec, last)
        cause = SlotProblemCause.ENDED if has_succeeded else SlotProblemCause.FAILED
        yield SlotProblem(cause, last, max(1, len(failures)))
        return

    last_ended = restart.newest_attempt(failures + exits)
    if last_ended is None:
        return
    if _is_failure(last_ended):
        yield SlotProblem(SlotProblemCause.FAILING, last_ended, len(failures))
    else:
        yield SlotProblem(SlotProblemCause.RESTARTING, last_ended, len(exits))


def _is_failure(task: Task) -> bool:
    return task.status.state in _FAILURES


def _last_failure(tasks: Iterable[Task]) -> Iterator[SlotProblem]:
    """The newest failure among these tasks, even if their version was rolled back."""
    if last := restart.newest_attempt(filter(_is_failure, tasks)):
        yield SlotProblem(SlotProblemCause.FAILING, last)


# --- jobs ---------------------------------------------------------------------------------------


def _count_execution(view: StoreView, service: Service) -> Steps[tuple[TaskCounts, _Slots]]:
    """The counts of a job's present execution, and its slots that have not completed.

    ``wanted`` is the concurrency; for a global job, the nodes that have not completed a task.
    """
    job = service.spec.mode.replicated_job
    running = attempted = completed = 0
    open_slots: _Slots = []
    keys = [*view.steady_slots(service.id), *view.unsteady_slots(service.id)]
    for key in _sort_slots(service, keys):
        tasks = [t for t in _slot_tasks(view, key) if t.spec_version == service.spec_version]
        running += sum(task.serves for task in tasks)
        if any(task.status.state is TaskState.COMPLETE for task in tasks):
            completed += 1
        elif tasks:
            attempted += any(task.is_active or restart.ended_by_itself(task) for task in tasks)
            open_slots.append(tasks)
        yield None
    return TaskCounts(
        running, attempted if job is None else job.max_concurrent or 0, completed
    ), open_slots


def total_completions(service: Service, counts: TaskCounts) -> int:
    job = service.spec.mode.replicated_job
    return counts.wanted + counts.completed if job is None else job.total_completions or 0


def _schedule_health(view: StoreView, service: Service) -> ServiceHealth:
    """The health of a scheduled job: converged unless its last run failed or a task has no node."""
    status = view.schedule(service.id) or ScheduleStatus()
    active = view.active_tasks(service.id)
    reasons = [SlotProblem(SlotProblemCause.NO_PLACE, t) for t in active if is_unschedulable(t)]
    last = status.last(RunState.COMPLETE, RunState.FAILED)
    failed = last if last and last.state is RunState.FAILED else None
    task = view.task(failed.task_id) if failed else None
    if task:
        reasons.append(SlotProblem(SlotProblemCause.FAILED, task))
    newest = status.last(RunState.RUNNING, RunState.COMPLETE, RunState.FAILED)
    completed = sum(
        task.status.state is TaskState.COMPLETE
        for task in view.tasks_of_service(service.id)
        if newest and task.job_iteration == newest.number
    )
    return ServiceHealth(
        state=ServiceState.SCHEDULED,
        converged=not reasons and not failed,
        counts=TaskCounts(sum(task.serves for task in active), len(active), completed),
        reasons=reasons,
        failing_checks=_check_problems(TaskTemplate(view, service), active),
    )


def _job_health(view: StoreView, service: Service) -> Steps[ServiceHealth]:
    """The health of a job: converged when a task of each slot has completed."""
    counts, open_slots = yield from _count_execution(view, service)
    others, reasons = yield from _explain_slots(view, service, open_slots)
    others["waiting"] += max(
        0, total_completions(service, counts) - counts.completed - len(open_slots)
    )
    causes = [reason.cause for reason in reasons]
    state = ServiceState.STARTING
    if counts.completed >= total_completions(service, counts):
        state = ServiceState.COMPLETE
    elif SlotProblemCause.FAILED in causes:
        state = ServiceState.FAILED
    elif counts.running:
        state = ServiceState.RUNNING
    elif SlotProblemCause.NO_PLACE in causes:
        state = ServiceState.WAITING
    return ServiceHealth(
        state=state,
        converged=state is ServiceState.COMPLETE,
        counts=counts,
        others={word: number for word, number in others.items() if number},
        reasons=reasons,
        unreachable=(yield from _unreachable_tasks(view, service)),
        failing_checks=(yield from _failing_checks(TaskTemplate(view, service), open_slots)),
    )


# --- unmet requirements -------------------------------------------------------------------------
# Names the requirements of a task that no node meets, to explain why it is pending.
#
# Docker's message only counts the nodes that refuse a task (:func:`.filters.explain`).

_MEMORY: Final = "memory"
_PROCESSORS: Final = "processors"


def unmet_requirements(view: StoreView, task: Task) -> Steps[tuple[str, ...]]:
    """One line for each requirement of a pending task that keeps it from being placed."""
    needs = TaskRequirements.from_task(task).with_sidecars(view, task)
    if volumes.affinity(view, task).wait:
        return ()  # the task's own message says it, and no other node would help
    if not any(node.schedulable for node in view.nodes()):
        return ("no node takes new tasks: see swarmlet node ls",)

    # The task of a global service has its node already, so room elsewhere is of no use to it.
    candidates = [node for node in view.nodes() if task.node_id in {"", node.id}]
    available = [NodeInfo(node) for node in candidates if node.schedulable]
    matching = [node for node in candidates if node_matches(needs.constraints, node)]
    usable = [node for node in matching if node.schedulable]
    rules = " and ".join(needs.constraints)
    lines: list[str] = []
    if len(usable) < len(available):
        lines.append(f"only {len(usable)} of {len(available)} nodes meet {rules}")

    service = view.service(task.service_id)
    barred = [node for node in usable if needs.avoids_managers and is_manager(node)]
    if service and barred:
        names = name_some(sorted(node.display_name for node in barred))
        grant = command_to_allow_managers(stack_of(service.spec))
        lines.append(f"a deployer's tasks run on no manager ({names}); to allow it: {grant}")
        usable = [node for node in usable if node not in barred]
        if not usable:
            return tuple(lines)

    if not usable:
        # "No node meets" would make the user change a constraint that is right.
        if rules and matching:
            names = name_some(sorted(node.display_name for node in matching))
            return (f"each node that meets {rules} is down, drained or paused: {names}",)
        return tuple(_unmet_constraints(needs.constraints, available))

    if needs.reservations == Resources():
        return tuple(lines)

    loads: list[NodeInfo] = []
    for node in usable:
        loads.append(load_of(view, node))
        yield None
    # If a node has room and refuses the task for another reason, resources are not what it lacks.
    if all(needs.failed_filter(load) is FilterReason.RESOURCES for load in loads):
        lines += _missing_resources(needs, loads)
    return tuple(lines)


def _unmet_constraints(constraints: tuple[str, ...], loads: list[NodeInfo]) -> Iterator[str]:
    """Describe the constraints that no node meets, or else how many nodes meet each one."""
    match_counts = {
        constraint: sum(node_matches((constraint,), load.node) for load in loads)
        for constraint in constraints
    }
    if not all(match_counts.values()):
        yield from (
            f"no node meets {constraint}" for constraint, count in match_counts.items() if not count
        )
        return
    counts = ", ".join(f"{count} meet {constraint}" for constraint, count in match_counts.items())
    yield f"none of {len(loads)} nodes meets all constraints: {counts}"


def _missing_resources(needs: TaskRequirements, loads: list[NodeInfo]) -> Iterator[str]:
    """Name the resources that no node has enough of, or say that no node has all at once."""
    amounts = _amounts_by_kind(needs.reservations)
    required = {kind: quantity for kind, quantity in amounts.items() if quantity}
    free = {load.node.hostname: _free_resources(load, needs) for load in loads}
    any_shortage = False
    for kind, quantity in required.items():
        max_free, host = max((rest.get(kind, 0), host) for host, rest in free.items())
        if quantity > max_free:
            any_shortage = True
            largest = _format_amount(kind, max_free)
            reserved = _format_resource(kind, quantity)
            yield f"it reserves {reserved}; at most {largest} is free, on {host}"
    if not any_shortage:
        summary = " and ".join(
            _format_resource(kind, quantity) for kind, quantity in required.items()
        )
        yield f"no node has {summary} free together"


def _free_resources(load: NodeInfo, needs: TaskRequirements) -> dict[str, float]:
    owned = _amounts_by_kind(load.node.description.resources) if load.node.description else {}
    reserved = {_PROCESSORS: load.cpus / 1e9, **load.generic}
    owned[_MEMORY] = load.free_memory(spares_machine=needs.spares_machines)
    return {kind: max(0, quantity - reserved.get(kind, 0)) for kind, quantity in owned.items()}


def _amounts_by_kind(resources: Resources) -> dict[str, float]:
    generic = count_by_kind(resources.generic_resources)
    return {_MEMORY: resources.memory_bytes, _PROCESSORS: resources.nano_cpus / 1e9, **generic}


def _format_resource(kind: str, quantity: float) -> str:
    return f"{_format_amount(kind, quantity)} {'of memory' if kind == _MEMORY else kind}"


def _format_amount(kind: str, quantity: float) -> str:
    return format_bytes(quantity) if kind == _MEMORY else f"{round(quantity, 2):g}"
