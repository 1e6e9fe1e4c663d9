"""Decides whether the services of a deployment run as specified, are starting, or have failed."""

import enum
from collections.abc import Container
from typing import Final, NamedTuple

from swarmlet.control import failure_texts, restart, trial, updater
from swarmlet.control.health import ServiceHealth, SlotProblem, evaluate_health
from swarmlet.control.sidecars.versions import release_owner
from swarmlet.model import older_texts
from swarmlet.model.defaults import restart_policy
from swarmlet.model.objects import Service, Task
from swarmlet.model.service_health import (
    CRASH_LOOP,
    NOT_UPDATED,
    RESTART_CAUSES,
    ServiceState,
    SlotProblemCause,
)
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import decode_spec
from swarmlet.model.stacks import Deployment, DeploymentState, ServiceChange
from swarmlet.runtime.clock import Instant
from swarmlet.state.stacks.deployments import (
    changed_since,
    is_same_version,
    stack_services,
)
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

#: The problems of a slot that more time alone does not mend.
_STUCK_CAUSES: Final = RESTART_CAUSES | {SlotProblemCause.NO_PLACE}


class Readiness(enum.IntEnum):
    """How far a deployed service is from running. The highest value decides for the deployment."""

    RUNNING = enum.auto()
    #: It is stopped, so its new version is untried until somebody starts it.
    STOPPED = enum.auto()
    #: A step of its release runs, or waits for a promotion: that may take any time.
    IN_RELEASE = enum.auto()
    CRASH_LOOP = enum.auto()
    STARTING = enum.auto()
    #: The service does not run, and a task reports a reason.
    HINDERED = enum.auto()
    FAILED = enum.auto()


class Verdict(NamedTuple):
    """The progress of a deployment, and the reason in a line that names the service."""

    progress: Readiness
    reason: str = ""
    #: ``reason`` without Docker's phrases and task IDs; "" if it has none.
    plain_reason: str = ""
    #: The name of the service that decides the verdict.
    service: str = ""
    #: Its tasks end or find no node. A service that is only slow, or not healthy yet, is not stuck.
    is_stuck: bool = False

    def of(self, name: str) -> "Verdict":
        """A copy of this verdict whose reasons begin with the name of the service."""
        plain_reason = self.plain_reason or self.reason
        return self._replace(
            reason=f"{name}: {self.reason}", plain_reason=f"{name}: {plain_reason}", service=name
        )

    def with_ending(self, ending: str) -> "Verdict":
        """The verdict with more words at the end of its reason."""
        plain_reason = self.plain_reason or self.reason
        return self._replace(reason=self.reason + ending, plain_reason=plain_reason + ending)


def judge(view: StoreView, stack: str, deployment: Deployment) -> Verdict:
    """The verdict on the service that is furthest from running."""
    names = deployment.services
    if deployment.inferred:
        names = tuple(sorted(service.spec.name for service in stack_services(view, stack)))
    elif deployment.returns_to is not None:
        # A service that somebody has changed since would fail the rollback of the others.
        spared = changed_since(view, stack, deployment)
        names = tuple(name for name in names if name not in spared)

    verdicts: dict[str, Verdict] = {}
    in_looping_group: set[str] = set()
    for service in filter(None, map(view.service_by_name, names)):
        name = service.spec.name
        verdicts[name] = judge_service(view, service, deployment.changes.get(name))
        main = main_name(service.spec)
        if main and verdicts[name].progress is Readiness.CRASH_LOOP:
            in_looping_group.add(main)
            in_looping_group.update(other.spec.name for other in view.sidecars_naming(main))

    worst = Verdict(Readiness.RUNNING)
    for name, verdict in verdicts.items():
        # The other members of a group only wait for a sidecar that keeps ending. If they counted
        # as starting, they would hide its crash loop until the deployment times out.
        is_on_its_way = verdict.progress in {Readiness.STARTING, Readiness.HINDERED}
        if is_on_its_way and name in in_looping_group:
            continue
        if verdict.progress > worst.progress:
            worst = verdict.of(name)
    return worst


def written_failure(view: StoreView, deployment: Deployment) -> Verdict | None:
    """The failure of a service that the deployment has already changed; None if none failed."""
    for name, change in deployment.changes.items():
        must_run = deployment.inferred or name in deployment.services
        service = view.service_by_name(name)
        if must_run and service:
            verdict = judge_service(view, service, change)
            if verdict.progress is Readiness.FAILED:
                return verdict.of(name)
    return None


def late_failure(
    view: StoreView, deployment: Deployment, skipped: Container[str]
) -> Verdict | None:
    """The failure, if any, of a service's new version after its deployment has succeeded.

    ``skipped`` has the names of the services that later deployments have given another version.
    """
    for name, change in deployment.changes.items():
        service = view.service_by_name(name)
        if service is None or name in skipped or not is_new_version(change):
            continue
        if not trial.applies_to(service.spec):
            continue
        if _has_failed_update(service, deployment):
            verdict = judge_service(view, service, change)
            if verdict.progress is Readiness.FAILED:
                return verdict.of(name)
        elif crashed := _last_of_early_crashes(view, service, deployment):
            problem = SlotProblem(SlotProblemCause.FAILING, crashed)
            verdict = Verdict(Readiness.FAILED, problem.message, problem.plain_message)
            return verdict.with_ending(", in its first minute").of(name)
    return None


def is_new_version(change: ServiceChange) -> bool:
    """Whether a deployment has created or removed a service, or has done more than adjust it."""
    before = decode_spec(change.before)
    after = decode_spec(change.after)
    return before is None or after is None or not is_same_version(before, after)


def _has_failed_update(service: Service, deployment: Deployment) -> bool:
    """Whether the update that a deployment began has paused, or was rolled back by the cluster."""
    status = service.update_status
    if status is None or status.started_at > deployment.ended_at:
        return False  # a later update, such as a forced one, says nothing about the deployment
    return service.is_paused or updater.is_automatic_rollback(service)


def _last_of_early_crashes(
    view: StoreView, service: Service, deployment: Deployment
) -> Task | None:
    """The last crash of a replica that has not recovered from one in its first minute.

    This is for a service that has no update to fail, such as a new one. One crash is not enough: it
    may only have started before its database.
    """
    policy = restart_policy(service.spec.task_template)
    for key in view.unsteady_slots(service.id):
        tasks = [t for t in view.tasks_in_slot(key) if t.spec_version == service.spec_version]
        crashes = [t for t in tasks if _is_early_crash(service, t, deployment)]
        crashes.sort(key=lambda task: (task.ended_at, task.id))
        if not crashes or crashes[0].running_at > deployment.ended_at:
            continue
        if service.update_status and crashes[0].ended_at <= service.update_status.grace_until:
            continue  # the update decides, which gives a database time to start after an outage
        start = restart.next_start(policy, tasks, spec_version=service.spec_version, now=Instant(0))
        if len(crashes) >= CRASH_LOOP or start is None:
            return crashes[-1]
    return None


def _is_early_crash(service: Service, task: Task, deployment: Deployment) -> bool:
    """Whether a task has crashed soon after its start, and after the success of a deployment."""
    is_news = task.ended_at >= deployment.ended_at
    is_early = task.ended_at - task.running_at <= trial.FIRST_MINUTE
    return is_news and is_early and trial.has_crashed(service.spec, task)


def failed_service(deployment: Deployment) -> str:
    """The name of the service that made a deployment fail; "" if no single service did."""
    if deployment.failed_service or deployment.state is not DeploymentState.FAILED:
        return deployment.failed_service
    # Formats before 9 do not store the name, and older clients do not send it.
    names = (*deployment.services, *deployment.changes)
    return older_texts.service_blamed_by_deployment(deployment.message, names)


def judge_service(
    view: StoreView,
    service: Service,
    change: ServiceChange | None,
    health: ServiceHealth | None = None,
) -> Verdict:
    """Judge whether a service runs, starts or has failed.

    ``change`` is what the deployment wrote to it, if anything.
    """
    # A service that has rolled itself back is healthy, and would pass for a success.
    written = decode_spec(change.after) if change else None
    if written is not None and not is_same_version(written, service.spec):
        revisions = view.history(service.id)
        if not revisions or not revisions[-1].reason:
            return Verdict(Readiness.FAILED, "it was changed")
        rollback = revisions[-1]
        return Verdict(Readiness.FAILED, rollback.reason, failure_texts.of_rollback(view, rollback))

    if is_stopped(view, service):
        # A version that never ran must not succeed: a rollback would take it for one that worked.
        is_untried = change is not None and is_new_version(change)
        return (
            Verdict(Readiness.STOPPED, "it is stopped")
            if is_untried
            else Verdict(Readiness.RUNNING)
        )

    health = health or health_of(view, service)
    status = service.update_status
    if status is not None:
        # A paused update goes on only if a user acts, so waiting would only use up the timeout.
        if service.is_paused:
            return Verdict(Readiness.FAILED, status.message, failure_texts.of_update(view, status))

        # The steps of a release take as long as their author chose, and must not time out.
        # A release that waits for tasks is judged like any other update.
        release = release_owner(view, service).release
        if release and not release.waiting:
            return Verdict(Readiness.IN_RELEASE, status.message)

        # With failure_action continue, a start-first update completes even if every new task has
        # failed. The old tasks then make the service look converged.
        has_only_old_tasks = health.counts.running and not health.updated
        if health.converged and has_only_old_tasks and not service.spec.is_job:
            return Verdict(Readiness.FAILED, NOT_UPDATED)

    # A scheduled job's last run may have failed, and its next one may be days away.
    is_scheduled = health.state is ServiceState.SCHEDULED
    # Replicas that lack room whatever is deployed would fail every deployment of the stack.
    if health.converged or is_scheduled or _lacks_room(health, change):
        return Verdict(Readiness.RUNNING)
    progress = _unconverged_readiness(service, health)
    if problem := health.main_reason:
        is_stuck = any(r.cause in _STUCK_CAUSES for r in health.reasons)
        return Verdict(progress, problem.message, problem.plain_message, is_stuck=is_stuck)
    return Verdict(progress, _describe_wait(service, health))


def _unconverged_readiness(service: Service, health: ServiceHealth) -> Readiness:
    """Classify a service that has not converged: failed, crash loop, hindered or starting."""
    if health.state is ServiceState.FAILED:
        return Readiness.FAILED
    is_looping = any(r.cause in RESTART_CAUSES and r.times >= CRASH_LOOP for r in health.reasons)
    is_busy = service.spec.is_job and health.counts.running  # this attempt may be the good one
    if is_looping and not is_busy:
        return Readiness.CRASH_LOOP
    return Readiness.HINDERED if health.main_reason else Readiness.STARTING


def _lacks_room(health: ServiceHealth, change: ServiceChange | None) -> bool:
    """Whether the service runs, and lacks only replicas that this deployment did not add."""
    if health.state is not ServiceState.WAITING or not health.counts.running:
        return False
    if change is None:
        return True
    before = decode_spec(change.before)
    after = decode_spec(change.after)
    return before is not None and after is not None and after.replicas <= before.replicas


def _describe_wait(service: Service, health: ServiceHealth) -> str:
    if service.update_status is not None and service.is_updating:
        return service.update_status.message
    if service.spec.is_job:
        return "the job has not completed"
    return f"{health.counts.running} of {health.counts.wanted} tasks run"


def health_of(view: StoreView, service: Service) -> ServiceHealth:
    steps = evaluate_health(view, service)
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        health: ServiceHealth = stop.value
        return health
