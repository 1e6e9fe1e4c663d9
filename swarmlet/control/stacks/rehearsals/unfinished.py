"""Finds what keeps a rehearsal from passing, although the plan of its copy has succeeded.

A plan ends a few seconds after its services have started. In production, a later failure still
counts against the deployment. A copy would be gone by then, so the rehearsal must wait for it.
"""

from typing import NamedTuple

from swarmlet.control import restart
from swarmlet.control.outcomes.judge import outcome_of
from swarmlet.control.outcomes.trial import FIRST_MINUTE
from swarmlet.control.stacks.rehearsals.members import Original
from swarmlet.model.defaults import restart_policy
from swarmlet.model.objects import Service, TaskState
from swarmlet.model.outcomes import OutcomeState
from swarmlet.model.quantities import format_duration
from swarmlet.model.releases import has_health_check
from swarmlet.model.serving import readiness_check
from swarmlet.model.stack_plans import FailureCause, PlanFailure
from swarmlet.model.stack_rehearsals import Rehearsal
from swarmlet.runtime.clock import Instant
from swarmlet.state.plans import find_plan
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.store import StoreView


class Wait(NamedTuple):
    #: One of the copy.
    service: str
    reason: str


def runs_to_end(view: StoreView, original: Original) -> bool:
    """Whether a service is no job, but has run to its end in production, as a migration does.

    Compose's default of ``restart`` is the same for it and for a server, so no spec tells.
    """
    present, spec = original.present, original.spec
    if present is None or spec.is_job:
        return False
    # A failure may be a server's as well.
    failures = {TaskState.FAILED, TaskState.REJECTED}
    tasks = (t for t in view.tasks_of_service(present.id) if t.status.state not in failures)
    last = max(tasks, key=lambda task: task.created_at, default=None)
    if last is None or last.status.state is not TaskState.COMPLETE or last.status.stopped_by_hand:
        return False
    return not restart.should_restart(restart_policy(spec.task_template), last)


def failure(view: StoreView, rehearsal: Rehearsal, now: Instant) -> PlanFailure | None:
    """The failure of a service of the copy since its plan's end, or of the command's timeout."""
    for service in _services(view, rehearsal):
        outcome = outcome_of(view, service)
        if outcome.state is OutcomeState.FAILED:
            reason = outcome.plain_reason or outcome.reason
            return PlanFailure(FailureCause.SERVICE, reason, service.spec.name)
    plan = find_plan(view, rehearsal.copy, rehearsal.id)
    # As for a job, the default sets no limit to work that takes its time.
    if plan is None or plan.is_default_timeout or not 0 < plan.timeout < now - plan.began_at:
        return None
    late = _unsettled(view, rehearsal)
    # The real command does not watch for a minute, so its timeout must not pay for that.
    watching = FIRST_MINUTE if _without_sign(view, rehearsal) else 0
    if late is None and now - plan.began_at > plan.timeout + watching:
        late = awaited(view, rehearsal)
        if late is None and rehearsal.commands:
            late = Wait(min(rehearsal.commands), "its verify-command has not ended")
    if late is None:
        return None
    message = f"{late.reason}, after {format_duration(plan.timeout)}"
    return PlanFailure(FailureCause.TIMEOUT, message, late.service)


def awaited(view: StoreView, rehearsal: Rehearsal) -> Wait | None:
    """A service of the copy of which it is not yet known whether it works."""
    if wait := _unsettled(view, rehearsal):
        return wait
    for service in _without_sign(view, rehearsal):
        if not outcome_of(view, service).was_proven:
            reason = "it has no port or health check, so it must run for a minute"
            return Wait(service.spec.name, reason)
    return None


def _unsettled(view: StoreView, rehearsal: Rehearsal) -> Wait | None:
    for service in _services(view, rehearsal):
        name = service.spec.name
        tasks = view.active_tasks(service.id)
        if name in rehearsal.ending and not all(task.status.state.ended for task in tasks):
            return Wait(name, "it must run to its end, as it has in production")
        # One crash may be for a database that was still starting. Only time tells it from a loop.
        incidents = outcome_of(view, service).incidents
        if not service.spec.is_job and any(incident.streak for incident in incidents):
            return Wait(name, "it has crashed, and must stay up for a minute")
    return None


def _without_sign(view: StoreView, rehearsal: Rehearsal) -> list[Service]:
    """The services of the copy that count as serving only because they have started.

    One may be a new migration, or a worker that has yet to come to the rows that make it fail.
    """
    return [
        service
        for service in _services(view, rehearsal)
        if not has_health_check(service.spec)
        if not readiness_check(service.spec.task_template.container.labels)
        if any(task.is_up and not task.status.listens for task in view.active_tasks(service.id))
    ]


def _services(view: StoreView, rehearsal: Rehearsal) -> list[Service]:
    return sorted(stack_services(view, rehearsal.copy), key=lambda service: service.spec.name)
