"""Finds the problems of services, jobs and stacks. Their reasons are those of ``service why``."""

from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from swarmlet.control import failure_texts, fallback, host_shutdown, planned_work, restart, updater
from swarmlet.control.budgets import BROKEN_AFTER, Gate, budget_of
from swarmlet.control.evictions import slot_name
from swarmlet.control.exclusions import is_only_barred
from swarmlet.control.health import (
    ServiceHealth,
    Steps,
    TaskCounts,
    evaluate_health,
    unmet_requirements,
)
from swarmlet.control.https.route_notes import inactive_notes, lacks_guards
from swarmlet.control.images.store import live_holders
from swarmlet.control.outcomes import incidents
from swarmlet.control.outcomes.attempts import progress_deadline
from swarmlet.control.problems.subjects import fault_id, open_problem, service_problem
from swarmlet.control.schedules.runs import waiting_reason
from swarmlet.control.sidecars.status import suits_group
from swarmlet.control.slot_problems import SlotProblem
from swarmlet.control.volumes.other_writers import rollback_holder
from swarmlet.control.volumes.protection import takeover_note
from swarmlet.model.access.grants import command_to_allow_managers
from swarmlet.model.defaults import LONG_RUN, progress_timeout, restart_policy
from swarmlet.model.node_faults import DELAY_TASKS
from swarmlet.model.objects import (
    THE_CLUSTER,
    NodeState,
    Service,
    StoredImage,
    Task,
    TaskCause,
    TaskState,
)
from swarmlet.model.outcomes import CrashKind, Incident
from swarmlet.model.paths import name_some
from swarmlet.model.problems import EVENT_SHOWN, ClusterProblem, ProblemKind, Severity
from swarmlet.model.quantities import format_age
from swarmlet.model.schedules.runs import RunState, ScheduleStatus
from swarmlet.model.service_health import CRASH_LOOP, RESTART_CAUSES, ServiceState, SlotProblemCause
from swarmlet.model.serving import has_clients
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_dialect import failed_rollback_advice, service_command
from swarmlet.model.stacks import Deployment
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.records import OperationKind
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import volumes
from swarmlet.state.stacks.deployments import advised_command, stack_services
from swarmlet.state.stacks.undoing import project_rollback
from swarmlet.state.store import SlotKey, StoreView, task_batches

#: A task may take this long to start without an error, for example to pull its image.
SLOW_START: Final = 300 * SECOND

#: A scheduled job is overdue after this many runs that were not done, or after a run of LONG_RUN.
#: A run may always take SLOWER times as long as the job usually does.
UNDONE_RUNS: Final = 3
SLOWER: Final = 3

#: Planned work may wait this long for a budget or a job without any progress.
LONG_WAIT: Final = 600 * SECOND

#: How long a rollback is listed even if something was deployed since.
ROLLBACK_SHOWN_AT_LEAST: Final = 120 * SECOND

#: A task that begins to wait this long after the loss of a node has another cause.
EFFECTS_WITHIN: Final = 600 * SECOND

_UNDONE: Final = frozenset({RunState.SKIPPED, RunState.MISSED, RunState.STOPPED})


def service_problems(
    view: StoreView, service: Service, now: Instant
) -> Steps[list[ClusterProblem]]:
    health = yield from evaluate_health(view, service)
    if health.state is ServiceState.STOPPED:
        # Nothing of it is missing. But its user relies on the stop, and on a later start.
        goes_on = _hanging_replica(view, service, health, now)
        return [*filter(None, [goes_on]), *_lost_image(view, service)]
    problems = [
        *_paused_update(view, service, health),
        *_service_rollbacks(view, service, health, now),
        *(_drain_behind_job(view, service, now) or _waiting_work(view, service, now)),
        *_other_volumes(view, service, health),
        *_unapplied_files(service, health),
        *_lost_image(view, service),
    ]

    # The problems in each branch share one ID, so only the first that applies is listed.
    if service.spec.is_job or health.state is ServiceState.SCHEDULED:
        problem = (
            next(_overdue_job(view, service, now), None)
            or next(_job_failure(view, service, health), None)
            or next(_hanging_job(view, service, now), None)
        )
    else:
        problem = (
            (yield from _missing_tasks(view, service, health, now))
            or (yield from _repeated_crashes(view, service, now))
            or _closed_ports(view, service, now)
            or _no_node(view, service, health)
            or _hanging_replica(view, service, health, now)
        )
    if problem:
        problems.append(problem)

    if note := next(inactive_notes(view, service), None):
        problem = service_problem(ProblemKind.ROUTE_UNSERVED, service, note)
        if lacks_guards(view, service):
            problem = replace(problem, headline=f"a route of service {service.spec.name} is open")
        problems.append(problem)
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
    """Tasks that end, find no node, take too long to start, or run and do not serve."""
    kind = ProblemKind.SERVICE_UNHEALTHY
    counts = health.counts
    faults = [reason for reason in health.reasons if _is_fault(view, service, reason, now)]

    # A task that was meant to end is not missing. A server that exits with 0 is.
    done = health.ended - sum(fault.cause is SlotProblemCause.ENDED for fault in faults)
    is_short = counts.running + done < counts.wanted
    is_down = not counts.running
    # In a start-first update the old tasks keep the count full, and would hide failing new ones.
    has_failing_update = health.state is ServiceState.UPDATING and bool(faults)
    if not is_short and not has_failing_update:
        return None

    # A task that has ended says more than one that waits.
    fault = max(faults, key=lambda reason: reason.task.status.state.ended, default=None)
    if fault:
        task: Task | None = fault.task
    else:
        task = _slow_task(view, service, now, is_down=is_down)
        task = task or _task_awaiting_reboot(view, service, now)
    # Without a task to blame, the service is merely starting, which is no problem. But a reported
    # one lasts until all tasks serve, or each attempt at a correction would announce its end.
    if task is None and not _has_lasted(view, kind.id_for(service.spec.name)):
        return None

    since = Instant(0)
    if task:
        since = _missed_since(view, task)
        if is_down:
            # Otherwise each new attempt would make the outage look new.
            since = _unserved_since(view, service, task.slot_key, since)
        if incident := incidents.stored_incident(view, task.slot_key):
            since = min(since, incident.began_at)
    reason = yield from _why_missing(view, service, fault or health.main_reason, task)
    problem = service_problem(kind, service, reason, since)
    if is_short:
        problem = _with_shortage(problem, counts)
    if is_down and task and task.status.cause is TaskCause.UNHEALTHY:
        # It is not down: it still gets its clients, and may only have a wrong check.
        problem = replace(problem, headline=f"{problem.object} is unhealthy")
    return _with_causes(view, service, task, problem)


def _has_lasted(view: StoreView, ident: str) -> bool:
    """Whether a problem was reported, and has existed without a break since then."""
    return bool(open_problem(view, ident)) and not view.reported_problems[ident].gone_at


def _why_missing(
    view: StoreView, service: Service, reason: SlotProblem | None, task: Task | None
) -> Steps[str]:
    """Explain why a task does not serve, with any lack of resources or pending failover."""
    wait = host_shutdown.waiting_reason(view, service, task) if task else ""
    details = [wait or _describe_cause(reason, task)]
    if reason and reason.cause is SlotProblemCause.NO_PLACE:
        details += yield from unmet_requirements(view, reason.task)
    groups = volumes.groups_of(view, task) if task else ()
    details += filter(None, (takeover_note(view, group) for group in groups))
    return "; ".join(details)


def _with_shortage(problem: ClusterProblem, counts: TaskCounts) -> ClusterProblem:
    """Add the headline and the severity of a service that has too few serving tasks."""
    tasks = f"{counts.running} of {counts.wanted} tasks"
    if counts.running:
        headline = f"{problem.object} serves with only {tasks}"
        return replace(problem, headline=headline, severity=Severity.DEGRADED)
    headline = f"{problem.object} is down: {tasks} serve"
    return replace(problem, headline=headline, severity=Severity.OUTAGE)


def _with_causes(
    view: StoreView, service: Service, task: Task | None, problem: ClusterProblem
) -> ClusterProblem:
    """Add the problems that may explain a missing task, so that one failure is one message."""
    if service.is_paused and task and task.spec_version == service.spec_version:
        return replace(problem, caused_by=(ProblemKind.UPDATE_PAUSED.id_for(service.spec.name),))
    if task is None:
        return _with_absent_nodes(view, service, problem)
    if task.status.state.ended:
        # It had a node, and ended there. Blaming another node would hide the service's own fault.
        return problem
    return _with_network_faults(task, _with_absent_nodes(view, service, problem))


def _describe_cause(reason: SlotProblem | None, task: Task | None) -> str:
    if reason and reason.cause is SlotProblemCause.ENDED:
        return "ended with exit code 0, and its restart policy does not start it again"
    if reason or task is None:
        return reason.plain_message if reason else "its tasks are being replaced"
    if task.missing_members:
        return f"its sidecar {task.missing_members[0].name} does not run"
    return f"a task is still {_state_in_words(task)}"


def _state_in_words(task: Task) -> str:
    return "without a process" if task.status.halted else task.status.state.api_name


def _is_fault(view: StoreView, service: Service, reason: SlotProblem, now: Instant) -> bool:
    """Whether a slot's reason is a present fault, not an old failure or a planned move."""
    task = reason.task
    if reason.cause in RESTART_CAUSES:
        # The failure that caused a rollback is listed as that rollback.
        is_of_other_version = task.spec_version != service.spec_version
        is_undone = is_of_other_version and updater.is_automatic_rollback(service)
        # The history keeps old failures. They would turn each later start of the slot into a fault.
        is_recent = abs(now - task.ended_at) < SLOW_START
        return is_recent and not is_undone

    if reason.cause is SlotProblemCause.ENDED:
        if service.is_stopped:
            return False
        # Exit code 0 means "done" for a one-off task, but a server that exits with 0 is down.
        policy = restart_policy(task.spec)
        has_used_up_restarts = policy.condition == "any"
        may_be_server = policy.condition != "none" or policy.after_first_run
        has_run_long = may_be_server and restart.has_run_long(task)
        # A database exits with 0 when it is told to, and publishes no port.
        was_told = policy.after_first_run and task.status.stopped_by_hand
        return has_used_up_restarts or has_run_long or was_told or has_clients(service.spec)

    return not _awaits_volume(view, task)


def _crash_states(service: Service) -> set[TaskState]:
    if has_clients(service.spec):
        return {TaskState.FAILED, TaskState.COMPLETE}
    return {TaskState.FAILED}


def _awaits_volume(view: StoreView, task: Task) -> bool:
    """Whether a task's volume is being moved or restored, and no such attempt has failed."""
    planned = {OperationKind.MOVE, OperationKind.RESTORE}
    return any(
        group.operation is not None
        and group.operation.kind in planned
        and not any(result.failures for result in group.results if result.kind in planned)
        for group in volumes.groups_of(view, task)
    )


def _slow_task(view: StoreView, service: Service, now: Instant, *, is_down: bool) -> Task | None:
    """A task that should serve by now. The limit is short if clients are affected."""
    # A service that has never run has no clients to lose yet, and may take its time to start.
    is_outage = is_down and any(task.running_at for task in view.tasks_of_service(service.id))
    # While other tasks serve, an update has its own deadline, which may be longer than ours.
    has_own_deadline = service.is_updating and not is_down
    for key in view.unsteady_slots(service.id):
        for task in view.tasks_in_slot(key):
            if not task.is_active or task.serves:
                continue
            since = task.unready_since or task.created_at
            if is_down:
                # Otherwise each new attempt would begin the time of grace anew.
                since = _unserved_since(view, service, key, since)
            age = abs(now - since)  # a clock that was set back must not hide the task

            has_served = bool(task.running_at)
            # Its process is up, so no pull of a large image excuses the wait.
            refuses_all_clients = is_down and bool(task.unready_since)
            is_missed = has_served or is_outage or refuses_all_clients
            is_late = is_missed and age >= BROKEN_AFTER
            is_slow = age >= SLOW_START and not has_own_deadline
            # The planned move of a large volume may take any time.
            if (is_late or is_slow) and not _awaits_volume(view, task):
                return task
    return None


def _task_awaiting_reboot(view: StoreView, service: Service, now: Instant) -> Task | None:
    """A task that has waited too long for its node to reboot, if there is one.

    If no leader saw it stop, its slot still looks healthy.
    """
    tasks = host_shutdown.waiting_tasks(view, service)
    away = (task for task in tasks if task.node_id in view.down_nodes())
    return next((t for t in away if abs(now - _missed_since(view, t)) >= BROKEN_AFTER), None)


def _missed_since(view: StoreView, task: Task) -> Instant:
    """The time since which a task has not been serving clients."""
    node = view.node(task.node_id)
    if node is not None and task.serves and task.node_id in view.down_nodes():
        return node.status.since
    return task.ended_at or task.unready_since or task.created_at


def _unserved_since(view: StoreView, service: Service, key: SlotKey, latest: Instant) -> Instant:
    """When a slot last served, or ``latest`` if that is earlier. New attempts do not change it."""
    crashes = _crash_states(service)
    tasks = [task for task in view.tasks_in_slot(key) if task.desired < TaskState.REMOVE]

    # For each task that has served: when it ended, by the time of its creation.
    served_until: dict[Instant, Instant] = {}
    for task in tasks:
        has_crashed = task.status.state in crashes
        # A task that crashed at once served nobody. If it counted, a crash loop would stay young.
        was_brief = has_crashed and task.ended_at - task.running_at < BROKEN_AFTER
        if not task.running_at or was_brief:
            continue
        has_stopped = has_crashed or task.status.state is TaskState.SHUTDOWN
        served_until[task.created_at] = task.ended_at if has_stopped else latest

    # The first attempt counts too, since the last task that served may have left with its node.
    if served_until:
        newest_served = max(served_until)
        attempts = [task.created_at for task in tasks if task.created_at > newest_served]
    else:
        attempts = [task.created_at for task in tasks if not task.is_active]
    first_attempt = min(attempts, default=latest)
    return min(latest, max([first_attempt, *served_until.values()]))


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


def _with_network_faults(task: Task, problem: ClusterProblem) -> ClusterProblem:
    """Add the possible network faults of a waiting task's node to a problem's causes.

    Causes that are not listed as problems are dropped later.
    """
    if task.is_up or not task.is_placed:
        return problem
    causes = (fault_id(ProblemKind.NETWORK_BROKEN, task.node_id, fault) for fault in DELAY_TASKS)
    return replace(problem, caused_by=(*problem.caused_by, *causes))


def _repeated_crashes(
    view: StoreView, service: Service, now: Instant
) -> Steps[ClusterProblem | None]:
    """A slot that runs now, but has failed repeatedly."""
    for batch in task_batches(view.active_tasks(service.id)):
        for task in batch:
            incident = incidents.before(view, service, task)
            if incident and _goes_on(incident, task, now):
                return _crash_problem(view, service, task, incident, now)
        yield None
    return None


def _goes_on(incident: Incident, task: Task, now: Instant) -> bool:
    """Whether an incident is a series of crashes that its slot's present task has not ended."""
    crash = incident.last
    # The crashes of an earlier version would keep a corrected service on the list.
    is_own = crash.index > task.spec_version
    has_stayed_up = abs(now - (task.running_at or crash.ended_at)) > incidents.time_to_recover(
        incident
    )
    return incident.count >= CRASH_LOOP and is_own and not has_stayed_up


def _crash_problem(
    view: StoreView, service: Service, task: Task, incident: Incident, now: Instant
) -> ClusterProblem:
    crash = incident.last
    # Between quick crashes a task serves for a moment. That must not end an outage.
    uptimes = [now - t.running_at for t in view.active_tasks(service.id) if t.serves]
    uptimes.append(crash.length_of_run)
    severity = Severity.OUTAGE if max(uptimes) < BROKEN_AFTER else Severity.DEGRADED
    span = format_age(crash.ended_at - incident.began_at)
    error = "exit code 0" if crash.kind is CrashKind.COMPLETED else crash.plain_message
    reason = f"{incident.count} times within {span}; {error}"
    problem = service_problem(ProblemKind.SERVICE_UNHEALTHY, service, reason, incident.began_at)
    return replace(problem, headline=f"{slot_name(task)} keeps crashing", severity=severity)


def _closed_ports(view: StoreView, service: Service, now: Instant) -> ClusterProblem | None:
    """The problem of a service whose tasks count as serving, but listen at no published port."""
    ports = {port.target_port for port in service.ports}
    if not ports or any(port.protocol not in {"", "tcp"} for port in service.ports):
        return None
    tasks = [task for task in view.active_tasks(service.id) if task.serves]
    is_closed = all(
        t.status.listens is not None and ports.isdisjoint(t.status.listens) for t in tasks
    )
    since = min((task.running_at for task in tasks), default=now)
    if not is_closed or now - since < BROKEN_AFTER:
        return None
    reason = f"no task listens at port {min(ports)}, or only at a loopback address"
    problem = service_problem(ProblemKind.SERVICE_UNHEALTHY, service, reason, since)
    return replace(
        problem, headline=f"{problem.object} refuses its clients", severity=Severity.OUTAGE
    )


def _no_node(view: StoreView, service: Service, health: ServiceHealth) -> ClusterProblem | None:
    """A global service without any task: its nodes are absent, or it has clients and no node."""
    if not service.spec.is_global or is_sidecar(service.spec) or health.counts.wanted:
        return None
    nodes = {node.id: node for node in view.nodes() if suits_group(view, service, node)}
    absent = absent_nodes(view, nodes.__contains__)
    if health.ended or len(absent) < len(nodes) or not (absent or has_clients(service.spec)):
        return None
    names = name_some([node.display_name for node in nodes.values()])
    needs = "constraints and runtime" if service.spec.template.container.runtime else "constraints"
    reason = f"its nodes are down or drained: {names}" if names else f"no node meets its {needs}"
    if any(is_only_barred(view, service, node) for node in view.nodes()):
        grant = command_to_allow_managers(stack_of(service.spec))
        reason = reason if names else "no worker suits it"
        reason += f"; a deployer's tasks run on no manager without {grant}"
    return replace(
        service_problem(ProblemKind.SERVICE_UNHEALTHY, service, reason),
        headline=f"{service.spec.name} is down: it runs on no node",
        severity=Severity.OUTAGE,
        node_ids=absent,
        caused_by=tuple(map(ProblemKind.NODE_DOWN.id_for, absent)),
    )


def _other_volumes(
    view: StoreView, service: Service, health: ServiceHealth
) -> Iterator[ClusterProblem]:
    """A node's warning about a task's volume. A managed volume has a problem of its own."""
    for task in health.remarks:
        node = view.node(task.node_id)
        if node and task.status.err and not volumes.groups_of(view, task):
            reason = f"on {node.display_name}, {task.status.err}"
            yield service_problem(ProblemKind.VOLUME_DIFFERS, service, reason, task.running_at)
            return


def _unapplied_files(service: Service, health: ServiceHealth) -> Iterator[ClusterProblem]:
    """Yield a problem if sent files could not be applied to a task's volume.

    It is the service's problem, because it may last for months: as the volume's, it would hide the
    day when backups fail.
    """
    for task in health.remarks:
        if reason := task.status.unapplied:
            yield service_problem(ProblemKind.FILES_UNAPPLIED, service, reason, task.running_at)
            return


def pushed_image(view: StoreView, service: Service) -> StoredImage | None:
    """A service's image, if it comes from the cluster's store and from no registry."""
    image = view.images.resolve(service.spec.task_template.container.image) if view.images else None
    return image if image and not image.cached else None


def _lost_image(view: StoreView, service: Service) -> Iterator[ClusterProblem]:
    image = pushed_image(view, service)
    if image and not live_holders(view, image):
        reason = f"no node that holds {image.repository} is up"
        yield replace(
            service_problem(ProblemKind.IMAGE_LOST, service, reason),
            node_ids=absent_nodes(view, image.holders.__contains__),
            caused_by=tuple(map(ProblemKind.NODE_DOWN.id_for, image.holders)),
        )


# --- tasks that hang ------------------------------------------------------------------------------


def _hanging_replica(
    view: StoreView, service: Service, health: ServiceHealth, now: Instant
) -> ClusterProblem | None:
    """A task that hangs while others serve, as in an update or a drain."""
    problem = _hanging_task(view, service, ProblemKind.SERVICE_UNHEALTHY, now)
    if problem and health.counts.running + health.ended >= health.counts.wanted:
        return replace(problem, severity=Severity.WARNING)
    return problem


def _hanging_job(view: StoreView, service: Service, now: Instant) -> Iterator[ClusterProblem]:
    if problem := _hanging_task(view, service, ProblemKind.JOB_FAILED, now):
        # No outage: it may only be pulling a large image.
        yield replace(problem, severity=Severity.DEGRADED)


def _hanging_task(
    view: StoreView, service: Service, kind: ProblemKind, now: Instant
) -> ClusterProblem | None:
    """The problem of the first task that its node neither starts nor stops as it was told."""
    for key in view.unsteady_slots(service.id):
        for task in view.tasks_in_slot(key):
            node = view.node(task.node_id)
            if node is None or node.id in view.down_nodes():
                continue
            if not _is_hanging(view, service, task, now):
                continue
            reason = f"it is still {_state_in_words(task)} on {node.display_name}"
            if task.status.reason:
                reason += f": {task.status.reason}"
            elif task.status.state is TaskState.PREPARING:
                reason += "; it may be pulling a large image, or else the node's log says why"
            verb = "start" if task.is_active else "stop"
            problem = service_problem(kind, service, reason, task.updated_at)
            problem = replace(problem, headline=f"{slot_name(task)} does not {verb}")
            return _with_network_faults(task, problem)
    return None


def _is_hanging(view: StoreView, service: Service, task: Task, now: Instant) -> bool:
    state = task.status.state
    if not task.is_placed or _awaits_volume(view, task):
        return False
    if not task.is_active:
        # That timeout includes the time to drain its connections, and its grace period.
        return now - task.updated_at >= SLOW_START + progress_timeout(task.spec)
    if task.is_up or state is task.desired is TaskState.READY:  # the latter awaits its turn
        return False
    if task.status.err:
        return now - task.created_at >= BROKEN_AFTER
    if state <= TaskState.PREPARING or task.status.halted:
        return now - task.updated_at >= SLOW_START
    # A long start period of its health check, or the long grace of its predecessor, is no hang.
    deadline = progress_deadline(service, task)
    return deadline is not None and now >= deadline


# --- jobs -----------------------------------------------------------------------------------------


def _overdue_job(view: StoreView, service: Service, now: Instant) -> Iterator[ClusterProblem]:
    """A scheduled job whose run hangs, or whose runs since the last success were not done."""
    status = view.schedule(service.id)
    if status is None or not status.cursor.schedule:
        return
    name = service.spec.name

    # A success makes up for all runs that were left out before it, and so ends the problem.
    done = [run for run in status.runs if run.state is RunState.COMPLETE]
    done_at = max((run.ended_at for run in done), default=0)
    undone = [run for run in status.runs if run.state in _UNDONE and run.started_at > done_at]
    count = sum(run.times for run in undone)
    latest_state = undone[-1].state if undone else None

    running = status.last(RunState.RUNNING)
    age = now - running.started_at if running else 0
    # A job that always takes hours, or always outlasts its interval, must not be reported each run.
    # A run that a wrong clock has dated in the future would never look old.
    is_unusual = running is not None and (age < 0 or age > SLOWER * _usual_length(status))
    # Nothing says how long a first run should take, so it is left alone until it blocks another.
    is_long = age >= LONG_RUN and bool(done or undone)
    # A job that runs every minute must not be blocked for an hour before anybody learns of it.
    is_blocking = count >= UNDONE_RUNS and latest_state is RunState.SKIPPED
    # A stopped run is no failed run, so a job that never gets to its end would go unnoticed.
    keeps_being_stopped = count >= UNDONE_RUNS and any(
        run.state is RunState.STOPPED for run in undone
    )

    if running and is_unusual and (is_long or is_blocking):
        hangs = f"run {running.number} has not ended"
        if age >= 0:
            hangs += f" after {format_age(age)}"
        reason = "; ".join(filter(None, (hangs, waiting_reason(view, service))))
        since = running.started_at
        advice = f"swarmlet job stop {name}"
    elif latest_state is RunState.MISSED and not running:
        # One missed run is enough: the next one may be a week away.
        reason = undone[-1].summary
        since = undone[-1].due_at
        advice = f"swarmlet job run {name}"
    elif keeps_being_stopped:
        reason = undone[-1].summary
        since = undone[0].due_at
        advice = f"swarmlet job history {name}"
    else:
        return

    headline = f"job {name} does not get done"
    if count == 1:
        headline += ": 1 run was left out"
    elif count:
        headline += f": {count} runs were left out"
    problem = service_problem(ProblemKind.JOB_FAILED, service, reason, since)
    yield replace(problem, headline=headline, advice=advice)


def _usual_length(status: ScheduleStatus) -> int:
    """The second longest completed run, or the only one: any one run may have hung or waited.

    A run that lasted through an outage of the cluster says nothing.
    """
    outages = [run.due_at for run in status.runs if run.state is RunState.MISSED]
    lengths = sorted(
        run.ended_at - run.started_at
        for run in status.runs
        if run.state is RunState.COMPLETE
        and not any(run.started_at < at <= run.ended_at for at in outages)
    )
    return min(lengths[-2:], default=0)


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
        is_first_retry = (
            reason.cause in RESTART_CAUSES and reason.times == 1 and health.counts.running
        )
        if not is_first_retry:
            task = reason.task
            problem = service_problem(
                kind, service, reason.plain_message, task.ended_at or task.created_at
            )
            if not task.ended_at:
                problem = _with_network_faults(task, _with_absent_nodes(view, service, problem))
            yield problem
            return
    if reported := open_problem(view, kind.id_for(service.spec.name)):
        yield reported


# --- updates --------------------------------------------------------------------------------------


def _drain_behind_job(view: StoreView, service: Service, now: Instant) -> list[ClusterProblem]:
    """The problem, if any, that a drain has long waited for a job before moving this service."""
    for task, line in planned_work.kept_for_jobs(view, service, now):
        node = view.node(task.node_id)
        if node is not None and now - node.updated_at >= LONG_WAIT:
            problem = service_problem(ProblemKind.WORK_WAITING, service, line, node.updated_at)
            return [replace(problem, headline=f"a drain waits to move {service.spec.name}")]
    return []


def _waiting_work(view: StoreView, service: Service, now: Instant) -> Iterator[ClusterProblem]:
    """An update, a drain or a move that its budget holds, while no member has come up for long."""
    if not (budget := budget_of(view, service)):
        return
    members = (task for ident in budget.service_ids for task in view.active_tasks(ident))
    progress_at = max((task.running_at for task in members if task.serves), default=0)
    for task in planned_work.due_tasks(view, service):
        node = view.node(task.node_id)
        moved_at = task.eviction.since if task.eviction else 0
        since = max(progress_at, service.updated_at, moved_at, node.updated_at if node else 0)
        if now - since < LONG_WAIT:
            continue
        if obstacle := Gate(view, now).obstacle(task):
            reason = planned_work.waiting_line(task, obstacle)
            yield service_problem(ProblemKind.WORK_WAITING, service, reason, since)
            return


def _paused_update(
    view: StoreView, service: Service, health: ServiceHealth
) -> Iterator[ClusterProblem]:
    status = service.update_status
    if status and service.is_paused:
        reason = _with_failure(failure_texts.of_update(view, status), health)
        problem = service_problem(ProblemKind.UPDATE_PAUSED, service, reason, service.updated_at)
        if status.state is UpdateState.PAUSED:
            problem = replace(problem, advice=_way_out_of_pause(view, service))
        yield problem


def _way_out_of_pause(view: StoreView, service: Service) -> str:
    name = service.spec.name
    stack = stack_of(service.spec)
    writers = [d for d in view.deployments.get(stack, ()) if name in d.changes]
    if writers and writers[-1].returns_to:
        # A rollback of the service alone would mix the undone version with the earlier one.
        return failed_rollback_advice(stack, [each.spec for each in stack_services(view, stack)])
    if command := project_rollback(view, service):
        return command
    rollback = f"swarmlet service rollback {name}"
    earlier = fallback.with_working_predecessor(service).previous_spec
    holder = rollback_holder(view, service, earlier) if earlier else None
    if holder is None:
        return rollback
    # A rollback of this service alone would put two databases on the same files.
    if writers and stack_of(holder.service.spec) == stack:
        return advised_command(view, stack, "rollback")
    return f"{service_command(holder.service.spec, 'stop')} && {rollback}"


def _with_failure(reason: str, health: ServiceHealth) -> str:
    """Append a task's current failure to the reason why an update ended, unless it is there."""
    failure = health.main_reason.plain_message if health.main_reason else ""
    return reason if failure in reason else f"{reason}; {failure}"


def _is_shown(age: int, *, is_latest: bool) -> bool:
    return abs(age) < (EVENT_SHOWN if is_latest else ROLLBACK_SHOWN_AT_LEAST)


def _service_rollbacks(
    view: StoreView, service: Service, health: ServiceHealth, now: Instant
) -> Iterator[ClusterProblem]:
    """The recent rollbacks of a service that no user requested."""
    history = view.history(service.id)
    for revision in history:
        is_latest = revision is history[-1]
        is_automatic = revision.author == THE_CLUSTER and revision.reason
        if not is_automatic or not _is_shown(now - revision.at, is_latest=is_latest):
            continue
        # The rollback of the stack is listed, so one failure would be told once for each service.
        deployments = view.deployments.get(stack_of(service.spec), ())
        if any(_covers_rollback(deployment, revision.at, now) for deployment in deployments):
            continue
        reason = failure_texts.of_rollback(view, revision)
        if is_latest:  # the present failure of a task says nothing about an earlier rollback
            reason = _with_failure(reason, health)
        problem = service_problem(ProblemKind.SERVICE_ROLLBACK, service, reason, revision.at)
        yield replace(problem, id=f"{problem.id}/{revision.version}")


def _covers_rollback(deployment: Deployment, at: Instant, now: Instant) -> bool:
    """Whether a service's rollback at this time belongs to an automatic one of its stack."""
    if deployment.is_rollback and deployment.author == THE_CLUSTER:
        return deployment.started_at <= at <= (deployment.ended_at or now)
    return deployment.atomic and deployment.started_at <= at <= deployment.ended_at


def stack_rollbacks(view: StoreView, stack: str, now: Instant) -> Iterator[ClusterProblem]:
    """The recent rollbacks of a stack after failed atomic deployments."""
    history = view.deployments.get(stack, ())
    for failed, rollback in pairwise(history):
        is_automatic = rollback.author == THE_CLUSTER and rollback.is_rollback
        if is_automatic and _is_shown(now - rollback.started_at, is_latest=rollback is history[-1]):
            why = failed.plain_message or failure_texts.of_older_text(view, failed.message)
            reason = f"version {failed.number} failed: {why}"
            event = ClusterProblem.of(
                ProblemKind.STACK_ROLLBACK, stack, reason, rollback.started_at
            )
            advice = advised_command(view, stack, "history")
            yield replace(event, id=f"{event.id}/{rollback.id}", stack=stack, advice=advice)
