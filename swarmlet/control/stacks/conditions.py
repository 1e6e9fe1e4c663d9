"""Judges the conditions of ``depends_on`` by the health of the service that is waited for."""

from collections.abc import Iterable

from swarmlet.control.health import ServiceHealth, total_completions
from swarmlet.control.releases.status import awaits_promotion
from swarmlet.control.running_jobs import tasks_at_work
from swarmlet.control.sidecars.versions import release_owner
from swarmlet.control.slot_problems import SlotProblem
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.model.dependencies import DependencyCondition
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.objects import Service, Task, TaskCause, TaskState
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.service_health import ServiceState, SlotProblemCause
from swarmlet.model.start_order import ends_wait
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.stacks.standing import standing_of
from swarmlet.state.store import StoreView


def judge_condition(
    view: StoreView,
    condition: DependencyCondition,
    service: Service,
    health: ServiceHealth,
    verdict: Verdict,
) -> Verdict:
    """Judge a ``depends_on`` condition: RUNNING if met, FAILED if hopeless, else a wait.

    ``verdict`` is that on the service itself.
    """
    met = Verdict(Readiness.RUNNING)
    if verdict.progress is Readiness.IN_RELEASE and awaits_promotion(release_owner(view, service)):
        return met
    if AS_COMPOSE_LABEL in service.spec.labels:
        return _as_compose_judges(view, condition, service, health, verdict)
    if condition is DependencyCondition.STARTED and verdict.progress is not Readiness.FAILED:
        up = _count_done(service, health) + health.others.get("starting", 0)
        if up >= _count_wanted(service, health) and not service.is_updating:
            return met
    return verdict


def _as_compose_judges(
    view: StoreView,
    condition: DependencyCondition,
    service: Service,
    health: ServiceHealth,
    verdict: Verdict,
) -> Verdict:
    if condition is DependencyCondition.STARTED:
        # The tasks that a rollback has brought back are not those that were waited for.
        is_undone = health.automatic and verdict.progress is not Readiness.RUNNING
        if has_had_processes(view, service, health) and not is_undone:
            return Verdict(Readiness.RUNNING)
        return verdict
    if service.spec.is_job or verdict.progress is Readiness.FAILED:
        return verdict
    if condition is DependencyCondition.COMPLETED:
        if health.counts.running:
            return Verdict(Readiness.STARTING, "it has not completed")
        return verdict
    if health.ended:
        return Verdict(Readiness.FAILED, "it has ended, with exit code 0")
    if any(check.cause is SlotProblemCause.UNHEALTHY for check in health.failing_checks):
        return Verdict(Readiness.FAILED, "it is unhealthy")
    return verdict


def has_had_processes(view: StoreView, service: Service, health: ServiceHealth) -> bool:
    """Whether each task has started at least once, and no outdated task still serves."""
    if health.state is ServiceState.STOPPED:
        return False
    is_replacing = health.state in {ServiceState.UPDATING, ServiceState.PAUSED}
    if is_replacing and health.counts.running > health.updated:
        return False
    if any(map(never_started, health.reasons)):
        return False  # each further attempt counts as starting for a moment
    crashed = sum(map(_has_crashed, health.reasons))
    active = sum(health.others.get(state, 0) for state in ("starting", "unready", "running"))
    # A task is starting already before the engine has accepted or refused its start.
    active -= sum(map(_awaits_process, view.active_tasks(service.id)))
    return _count_done(service, health) + max(active, crashed) >= _count_wanted(service, health)


def _awaits_process(task: Task) -> bool:
    is_starting = task.status.state is TaskState.STARTING
    return is_starting and not ends_wait(DependencyCondition.STARTED, task.status)


def never_started(problem: SlotProblem) -> bool:
    """Whether the engine has refused to start a container, as for a command that does not exist."""
    return problem.task.status.cause is TaskCause.NOT_STARTED


def _has_crashed(problem: SlotProblem) -> bool:
    has_exited = problem.task.status.state in {TaskState.FAILED, TaskState.COMPLETE}
    return has_exited and problem.cause is not SlotProblemCause.ENDED


def _count_done(service: Service, health: ServiceHealth) -> int:
    return health.counts.completed if service.spec.is_job else health.counts.running + health.ended


def _count_wanted(service: Service, health: ServiceHealth) -> int:
    """How many tasks of a service must run or complete.

    It is at least one, because a new global service wants no task until the leader has made its
    first.
    """
    counts = health.counts
    return max(1, total_completions(service, counts) if service.spec.is_job else counts.wanted)


def is_at_work(view: StoreView, service: Service) -> bool:
    """Whether a job without a schedule has a task that runs, or may start at any moment."""
    return is_unscheduled_job(service.spec) and any(tasks_at_work(view, service))


def running_migrations(view: StoreView, stack: str) -> list[str]:
    """The running jobs for which services stay stopped, unlike, say, a long export."""
    jobs = sorted(s.spec.name for s in stack_services(view, stack) if is_at_work(view, s))
    steps = [step for plan in view.plans.get(stack, ()) for step in plan.steps]
    awaited = {job for step in steps for job in step.stops_for}
    if not awaited:
        return jobs  # the plan that would tell is forgotten
    for step in steps:
        awaited |= step.awaited_completions()
    return [job for job in jobs if job in awaited]


def abandoned_migrations(view: StoreView, stack: str, services: Iterable[str]) -> set[str]:
    """The migration jobs at which deployments failed, leaving these services on the old version."""
    ahead = standing_of(view, stack).migrations_ahead
    jobs = {job for name in services for job in ahead.get(name, ())}
    # A start must still wait for one that runs on after a cancellation.
    return jobs - set(running_migrations(view, stack))
