"""The one judge of a service's version: whether it is pending, serves, is proven or has failed.

It continues the stored outcome with what the tasks show now, so no reader acts on an outdated one.
It needs no clock: a version fails by a crash, never by waiting. What takes time, the proof of a
version and the end of an incident, is left to :mod:`.recorder`.

A running update is judged by the settings that its user has chosen (:mod:`.updates`). It is pending
here until all its tasks serve, or it pauses.
"""

from typing import Final

from msgspec.structs import replace

from swarmlet.control import failure_texts
from swarmlet.control.health import ServiceHealth, health_of
from swarmlet.control.outcomes import blame, incidents, outage_grace, siblings, trial
from swarmlet.control.sidecars.versions import release_owner
from swarmlet.model import serving
from swarmlet.model.defaults import restart_policy
from swarmlet.model.objects import Service
from swarmlet.model.outcomes import (
    REPEATED_FAILURES,
    CrashKind,
    Incident,
    OutcomeCause,
    OutcomeState,
    VersionOutcome,
)
from swarmlet.model.service_health import (
    CRASH_LOOP,
    NOT_UPDATED,
    RESTART_CAUSES,
    ServiceState,
    SlotProblemCause,
)
from swarmlet.model.specs import stack_of
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import Instant
from swarmlet.state.outcomes import outcome_of_program, run_to_outlast
from swarmlet.state.store import StoreView

#: How often in a row a task's start must be refused. One attempt may fail for a port that is about
#: to be free, and two for a busy registry.
_REFUSALS: Final = {CrashKind.NOT_STARTED: 2, CrashKind.REJECTED: CRASH_LOOP}


def outcome_of(
    view: StoreView, service: Service, health: ServiceHealth | None = None
) -> VersionOutcome:
    """The outcome of a service's present version. Pass its ``health`` if that is at hand."""
    health = health or health_of(view, service)
    known = _known_outcome(view, service)
    if health.state is ServiceState.STOPPED:
        return _pending(replace(known, incidents=()), OutcomeCause.STOPPED, "it is stopped")
    if health.state is ServiceState.SCHEDULED:
        # Its last run may have failed, and its next one may be days away.
        return _serving(replace(known, incidents=()))

    known = replace(known, incidents=incidents.present(view, service, health.reasons))
    if known.incidents and not known.was_proven:
        grace_until = max(known.grace_until, outage_grace.end_after_outages(view, service))
        known = replace(known, grace_until=grace_until)
    if known.incidents or health.reasons:
        known = blame.with_beginning(view, service, known)

    status = service.update_status
    if status is not None and service.is_paused:
        plain_reason = failure_texts.of_update(view, status)
        paused = _failed(known, OutcomeCause.UPDATE_PAUSED, status.message, plain_reason)
        return replace(paused, blamed_version=_blamed_for_pause(view, service, known))

    # The steps of a release take as long as their author chose. A release that waits for tasks is
    # judged like any other update.
    release = release_owner(view, service).release
    if status is not None and release and not release.waiting:
        return _pending(known, OutcomeCause.IN_RELEASE, status.message)

    # With failure_action continue, a start-first update completes even if every new task has
    # failed. The old tasks then make the service look converged.
    has_only_old_tasks = health.counts.running and not health.updated
    if status is not None and health.converged and has_only_old_tasks and not service.spec.is_job:
        not_updated = _failed(known, OutcomeCause.NOT_UPDATED, NOT_UPDATED)
        return replace(not_updated, blamed_version=blame.for_update(view, service, known))

    for problem in health.reasons:
        # An update replaces such a task, or fails by it.
        if problem.cause is SlotProblemCause.FAILED and not service.is_updating:
            ended = _failed(
                known, OutcomeCause.NOT_RESTARTED, problem.message, problem.plain_message
            )
            return replace(ended, blamed_version=blame.for_crashes(view, service, known))
    if failure := _repeated_failure(view, service, health, known):
        return replace(failure, blamed_version=blame.for_crashes(view, service, known))
    if health.converged:
        return _serving(replace(known, was_proven=known.was_proven or service.spec.is_job))
    if _is_only_monitored(service, health):
        return _serving(known)
    return _awaited(service, health, known)


def _known_outcome(view: StoreView, service: Service) -> VersionOutcome:
    """The stored outcome of the present version, or the one with which a version begins."""
    stored = view.outcomes.get(service.id)
    if stored is not None and stored.spec_version == service.spec_version:
        return stored
    # Else a crash after a restart would count against the deployment that has brought the version,
    # and a scaling would hide its failure from a later rollback.
    earlier = outcome_of_program(view, service)
    return VersionOutcome(
        version=stored.version if stored else 0,
        spec_version=service.spec_version,
        state=OutcomeState.PENDING,
        was_proven=earlier is not None and earlier.was_proven,
        has_failed=earlier is not None and earlier.has_failed,
        run_to_outlast=run_to_outlast(view, service),
    )


# --- failures -------------------------------------------------------------------------------------


def _repeated_failure(
    view: StoreView, service: Service, health: ServiceHealth, known: VersionOutcome
) -> VersionOutcome | None:
    """The failure of a service whose tasks keep ending, once nothing is left to wait for."""
    if service.is_updating or outage_grace.is_running(service):
        return None  # the update decides by its own settings, and may be about to roll back
    if service.spec.is_job and health.counts.running:
        return None  # this attempt may be the good one
    for incident in known.incidents:
        if cause := _cause_of_failure(view, service, known, incident):
            crash = incident.last
            if cause is OutcomeCause.ENDLESS:
                reason = "it ends with status 0, and is started again for ever"
                failure = _failed(known, cause, reason)
            else:
                ending = "; its tasks keep ending" if cause is OutcomeCause.CRASH_LOOP else ""
                failure = _failed(
                    known, cause, crash.message + ending, crash.plain_message + ending
                )
            return replace(failure, failed_at=crash.ended_at)
    return None


def _cause_of_failure(
    view: StoreView, service: Service, known: VersionOutcome, incident: Incident
) -> OutcomeCause | None:
    crash = incident.last
    if incident.streak < _REFUSALS.get(crash.kind, CRASH_LOOP):
        return None
    # The cause may have been mended since, so whoever asks again gets new attempts.
    asked_at = _asked_at(view, service)
    if crash.kind in _REFUSALS:
        return OutcomeCause.NEVER_STARTS if crash.ended_at > asked_at else None

    # A failure stands until somebody asks again, or it would come and go with each restart.
    has_failed = known.cause in REPEATED_FAILURES and known.failed_at > asked_at
    if not has_failed:
        policy = restart_policy(service.spec.task_template)
        if policy.attempts and not policy.window:
            return None  # its author has said how many attempts it gets
        if crash.started_at < _end_of_patience(view, service, incident, asked_at):
            return None
        if siblings.may_have_lacked_one(view, service, crash.started_at):
            return None

    has_no_policy = service.spec.task_template.restart_policy is None
    if crash.kind is CrashKind.COMPLETED and has_no_policy and stack_of(service.spec):
        return OutcomeCause.ENDLESS
    return OutcomeCause.CRASH_LOOP


def _end_of_patience(
    view: StoreView, service: Service, incident: Incident, asked_at: Instant
) -> int:
    """The time from which an attempt that crashes again fails a version."""
    if declared := serving.TIMEOUT.get(service.spec.labels, 0):
        return asked_at + declared
    # A version gets its time once. Otherwise each repeated command would wait for what is known.
    changed_at = [revision.at for revision in view.history(service.id)[-1:]]
    began_at = min(asked_at, max([incident.began_at, *changed_at]))
    return max(asked_at, began_at + siblings.PATIENCE)


def _asked_at(view: StoreView, service: Service) -> Instant:
    """When somebody last changed or started a service, or deployed its stack."""
    stack = stack_of(service.spec)
    times = [service.updated_at]
    times += (deployment.written_at for deployment in view.deployments.get(stack, ())[-1:])
    times += (plan.began_at for plan in view.plans.get(stack, ()) if plan.steps)
    return max(times)


def _blamed_for_pause(view: StoreView, service: Service, known: VersionOutcome) -> int:
    if known.cause is not OutcomeCause.UPDATE_PAUSED:
        return blame.for_update(view, service, known)
    # The incident that has paused it may be over, and its excuse with it.
    return blame.for_crashes(view, service, known) or known.blamed_version


# --- the other outcomes ---------------------------------------------------------------------------


def _is_only_monitored(service: Service, health: ServiceHealth) -> bool:
    """Whether an update has replaced all tasks, and only waits out the default monitor period.

    Who sets ``monitor`` has said how long the new tasks must run before they count.
    """
    status = service.update_status
    if status is None or status.state is not UpdateState.UPDATING or status.wait or status.release:
        return False
    all_serve = 0 < health.counts.wanted == health.counts.running == health.updated
    return all_serve and not health.reasons and trial.applies_to(service.spec)


def _awaited(service: Service, health: ServiceHealth, known: VersionOutcome) -> VersionOutcome:
    """The outcome of a service that has neither converged nor failed."""
    problem = health.main_reason
    if problem is None:
        return _pending(known, OutcomeCause.STARTING, _describe_wait(service, health))
    return _pending(known, _obstacle(health), problem.message, problem.plain_message)


def _obstacle(health: ServiceHealth) -> OutcomeCause:
    causes = {reason.cause for reason in health.reasons}
    if causes & RESTART_CAUSES:
        return OutcomeCause.CRASHING
    if SlotProblemCause.NO_PLACE in causes:
        return OutcomeCause.NO_PLACE
    return OutcomeCause.HINDERED


def _describe_wait(service: Service, health: ServiceHealth) -> str:
    if service.update_status is not None and service.is_updating:
        return service.update_status.message
    if service.spec.is_job:
        return "the job has not completed"
    return f"{health.counts.running} of {health.counts.wanted} tasks run"


def _serving(known: VersionOutcome) -> VersionOutcome:
    state = OutcomeState.PROVEN if known.was_proven else OutcomeState.SERVING
    return _in_state(known, state, None, "", "")


def _pending(
    known: VersionOutcome, cause: OutcomeCause, reason: str, plain_reason: str = ""
) -> VersionOutcome:
    return _in_state(known, OutcomeState.PENDING, cause, reason, plain_reason)


def _failed(
    known: VersionOutcome, cause: OutcomeCause, reason: str, plain_reason: str = ""
) -> VersionOutcome:
    return _in_state(known, OutcomeState.FAILED, cause, reason, plain_reason)


def _in_state(
    known: VersionOutcome,
    state: OutcomeState,
    cause: OutcomeCause | None,
    reason: str,
    plain_reason: str,
) -> VersionOutcome:
    return replace(
        known,
        state=state,
        cause=cause,
        reason=reason,
        plain_reason=plain_reason,
        failed_at=Instant(0),
        blamed_version=0,
    )
