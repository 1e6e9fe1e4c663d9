"""Reads the outcomes of a deployment's services. The worst of them is that of the deployment."""

import enum
import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from swarmlet.control import failure_texts, updater
from swarmlet.control.health import ServiceHealth, health_of
from swarmlet.control.outcomes import blame, trial
from swarmlet.control.outcomes.judge import outcome_of
from swarmlet.model import older_texts
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Service
from swarmlet.model.outcomes import REPEATED_FAILURES, OutcomeCause, OutcomeState, VersionOutcome
from swarmlet.model.service_health import CRASH_LOOP, ServiceState
from swarmlet.model.specs import decode_spec
from swarmlet.model.stacks import Deployment, ServiceChange
from swarmlet.runtime.clock import SECOND
from swarmlet.state.outcomes import is_known_to_serve, run_to_outlast
from swarmlet.state.stacks.deployments import (
    changed_since,
    is_same_version,
    stack_services,
)
from swarmlet.state.store import StoreView


class Readiness(enum.IntEnum):
    """How far a deployed service is from running. The highest value decides for the deployment."""

    RUNNING = enum.auto()
    #: It is stopped, so its new version is untried until somebody starts it.
    STOPPED = enum.auto()
    #: A step of its release runs, or waits for a promotion: that may take any time.
    IN_RELEASE = enum.auto()
    STARTING = enum.auto()
    #: The service does not run, and a task reports a reason.
    HINDERED = enum.auto()
    FAILED = enum.auto()


#: A rollback waits only for the attempts that begin within this time. That is enough for a crash
#: loop to show, and ends the wait for a service that is restarted on purpose every minute.
_ATTEMPTS_WITHIN: Final = CRASH_LOOP * trial.FIRST_MINUTE

#: What more time alone does not mend.
_STUCK_CAUSES: Final = REPEATED_FAILURES | {OutcomeCause.CRASHING, OutcomeCause.NO_PLACE}

#: The readiness of a pending outcome, by its cause. With any other cause, it is HINDERED.
_READINESS: Final[dict[OutcomeCause | None, Readiness]] = {
    OutcomeCause.STOPPED: Readiness.STOPPED,
    OutcomeCause.IN_RELEASE: Readiness.IN_RELEASE,
    OutcomeCause.STARTING: Readiness.STARTING,
}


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
    #: That of the service's outcome, if the verdict is nothing but that outcome.
    cause: OutcomeCause | None = None
    #: It is STARTING only for Docker's monitor period: all tasks of its update serve.
    is_monitored: bool = False

    @property
    def distance(self) -> tuple[Readiness, bool]:
        """How far a service is from running. One that is only monitored is the nearest."""
        return (Readiness.RUNNING, True) if self.is_monitored else (self.progress, False)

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
    verdicts = awaited_by(view, stack, deployment)
    return max(verdicts, key=lambda each: each.distance, default=Verdict(Readiness.RUNNING))


def services_of(view: StoreView, stack: str, deployment: Deployment) -> list[Service]:
    """The services that must run for a version to succeed."""
    names = deployment.services
    if deployment.inferred:
        names = tuple(sorted(service.spec.name for service in stack_services(view, stack)))
    elif deployment.returns_to is not None:
        # A service that somebody has changed since would fail the rollback of the others.
        spared = changed_since(view, stack, deployment)
        names = tuple(name for name in names if name not in spared)
    return list(filter(None, map(view.service_by_name, names)))


def awaited_by(view: StoreView, stack: str, deployment: Deployment) -> list[Verdict]:
    """The verdicts on those services of a version that do not run yet."""
    verdicts = []
    for service in services_of(view, stack, deployment):
        name = service.spec.name
        verdict = judge_service(view, service, deployment.changes.get(name))
        if verdict.progress is Readiness.RUNNING and deployment.is_rollback:
            verdict = _by_earlier_crashes(view, service, deployment)
        if verdict.progress is not Readiness.RUNNING:
            verdicts.append(verdict.of(name))
    return verdicts


def is_awaited_by_rollback(view: StoreView, service: Service) -> bool:
    """Whether a service does not run yet, or has crashed and must first stay up for a while."""
    is_running = judge_service(view, service, None).progress is Readiness.RUNNING
    return not is_running or bool(run_to_outlast(view, service))


def _by_earlier_crashes(view: StoreView, service: Service, rollback: Deployment) -> Verdict:
    """Make a rollback wait until a restored task has run longer than the ones that crashed.

    It would else succeed before their next crash. To skip them would be wrong too: unless their
    version has failed, only this run shows whose fault the crashes were.
    """
    period = 0 if service.spec.is_job else run_to_outlast(view, service)
    tasks = view.active_tasks(service.id) if period else ()
    if not any(t.serves and t.created_at < rollback.written_at + _ATTEMPTS_WITHIN for t in tasks):
        return Verdict(Readiness.RUNNING)
    seconds = math.ceil(period / SECOND)
    reason = f"these settings have crashed or failed, so a task must first run for {seconds}s"
    return Verdict(Readiness.HINDERED, reason)


def is_excused(view: StoreView, verdict: Verdict) -> bool:
    """Whether a verdict rests on crashes, and each of them has come while a service was away."""
    service = view.service_by_name(verdict.service)
    if service is None or verdict.cause not in {OutcomeCause.CRASHING, OutcomeCause.CRASH_LOOP}:
        return False
    return blame.has_only_excused_crashes(outcome_of(view, service))


def crashing(view: StoreView, names: Iterable[str]) -> tuple[str, ...]:
    """Those of the named services in whose present version a replica has crashed repeatedly."""

    def keeps_crashing(service: Service) -> bool:
        outcome = view.outcomes.get(service.id)
        if outcome is None or outcome.spec_version != service.spec_version:
            return False
        return any(incident.streak > 1 for incident in outcome.incidents)

    services = filter(None, map(view.service_by_name, sorted(set(names))))
    return tuple(service.spec.name for service in services if keeps_crashing(service))


def crashing_in(view: StoreView, deployment: Deployment) -> tuple[str, ...]:
    """The services of an open version that keep crashing, except those it has yet to write."""
    is_written = deployment.state is not DeploymentState.APPLYING
    return crashing(view, (*deployment.changes, *(deployment.services if is_written else ())))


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


def late_failure(view: StoreView, service: Service) -> tuple[int, Verdict] | None:
    """A service's failure in its first minute, with the number of the version to blame."""
    name = service.spec.name
    if not trial.applies_to(service.spec):
        return None
    if updater.is_automatic_rollback(service):
        version = view.deployments.last_to_replace_tasks(service)
        # If it has undone only a restart, it still runs the version that is to be judged.
        if version and (undone := _undone(view, service, version.changes[name])):
            return version.number, undone.of(name)
    outcome = outcome_of(view, service)
    if not outcome.blamed_version:
        return None
    verdict = _verdict_on(outcome)
    if outcome.cause is OutcomeCause.NOT_RESTARTED:
        verdict = verdict.with_ending(", in its first minute")
    return outcome.blamed_version, verdict.of(name)


def is_new_version(change: ServiceChange) -> bool:
    """Whether a deployment has created or removed a service, or has done more than adjust it."""
    before = decode_spec(change.before)
    after = decode_spec(change.after)
    return before is None or after is None or not is_same_version(before, after)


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
    """What the outcome of a service means to a deployment.

    ``change`` is what the deployment wrote to it, if anything.
    """
    if undone := _undone(view, service, change):
        return undone
    health = health or health_of(view, service)
    outcome = outcome_of(view, service, health)
    # A version that never ran must not succeed: a rollback would take it for one that worked.
    is_untried = change is not None and is_new_version(change)
    if outcome.cause is OutcomeCause.STOPPED and not is_untried:
        return Verdict(Readiness.RUNNING)
    # Replicas that lack room whatever is deployed would fail every deployment of the stack.
    if outcome.state is OutcomeState.PENDING and _lacks_room(health, change):
        return Verdict(Readiness.RUNNING)
    if outcome.serves and service.is_updating and not service.spec.is_job:
        # Only the stored outcome tells the next deployment that this version has worked.
        is_monitored = is_known_to_serve(view, service)
        return Verdict(
            Readiness.STARTING, "its new tasks must keep running", is_monitored=is_monitored
        )
    return _verdict_on(outcome)


def _undone(view: StoreView, service: Service, change: ServiceChange | None) -> Verdict | None:
    """The failure of a written version that the service no longer has; None if it has it.

    A service that has rolled itself back serves, and would pass for a success.
    """
    written = decode_spec(change.after) if change else None
    if written is None or is_same_version(written, service.spec):
        return None
    revisions = view.history(service.id)
    if not revisions or not revisions[-1].reason:
        return Verdict(Readiness.FAILED, "it was changed")
    rollback = revisions[-1]
    return Verdict(Readiness.FAILED, rollback.reason, failure_texts.of_rollback(view, rollback))


def _verdict_on(outcome: VersionOutcome) -> Verdict:
    if outcome.serves:
        return Verdict(Readiness.RUNNING)
    progress = _READINESS.get(outcome.cause, Readiness.HINDERED)
    if outcome.state is OutcomeState.FAILED:
        progress = Readiness.FAILED
    return Verdict(
        progress,
        outcome.reason,
        outcome.plain_reason,
        is_stuck=outcome.cause in _STUCK_CAUSES,
        cause=outcome.cause,
    )


def _lacks_room(health: ServiceHealth, change: ServiceChange | None) -> bool:
    """Whether the service runs, and lacks only replicas that this deployment did not add."""
    if health.state is not ServiceState.WAITING or not health.counts.running:
        return False
    if change is None:
        return True
    before = decode_spec(change.before)
    after = decode_spec(change.after)
    return before is not None and after is not None and after.replicas <= before.replicas
