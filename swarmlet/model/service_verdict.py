"""Says in words that a service has failed for good, was rolled back, or waits for a budget."""

from typing import NamedTuple

from swarmlet.model import causes
from swarmlet.model.objects import UpdateCause, UpdateStatus, WaitCause
from swarmlet.model.outcomes import OutcomeCause
from swarmlet.model.service_health import NOT_UPDATED, ServiceState, ServiceVerdict
from swarmlet.model.update_states import UpdateState


class Findings(NamedTuple):
    """What the sentences about a service are made from."""

    state: str
    #: That of its outcome.
    cause: OutcomeCause | None
    #: The tasks that the service needs; for a job, all that must complete.
    wanted: int
    #: The slots whose task has failed, and is not started again.
    failed: int
    rolled_back_by_itself: bool


def verdict_on(findings: Findings, update: UpdateStatus | None) -> ServiceVerdict:
    if findings.state in {ServiceState.STOPPED, ServiceState.SCHEDULED}:
        return ServiceVerdict()  # its update stands still, or has no tasks to replace
    failure = _describe_failure(findings, update)
    if update is None:
        return ServiceVerdict(failure=failure)
    return ServiceVerdict(
        failure=failure,
        rollback=_describe_rollback(update) if findings.rolled_back_by_itself else "",
        update_reason=causes.update_reason(update),
        budget_wait=_budget_wait(update),
    )


def _describe_failure(findings: Findings, update: UpdateStatus | None) -> str:
    """A failure that only a user can end. A crash loop is none: the cluster keeps trying."""
    if findings.cause is OutcomeCause.UPDATE_PAUSED and update is not None:
        operation = "update" if update.state is UpdateState.PAUSED else "rollback"
        return f"the {operation} was paused: {causes.update_reason(update)}"
    if findings.cause is OutcomeCause.NOT_UPDATED:
        return NOT_UPDATED
    if findings.cause is OutcomeCause.NOT_RESTARTED:
        wanted = max(findings.wanted, findings.failed)  # a global service wants no ended task
        return f"{findings.failed} of {wanted} tasks failed and will not be started again"
    return ""


def _describe_rollback(update: UpdateStatus) -> str:
    headline = "the update was rolled back"
    cause = causes.of_update(update)
    if update.aborted and cause in (UpdateCause.STEP_FAILED, UpdateCause.WITH_GROUP):
        return f"{headline} {causes.update_reason(update)}"
    # The rollback of a release may end before any client has polled, so it keeps its reason.
    keeps_reason = update.aborted and cause is UpdateCause.TASK_FAILED
    if update.state is UpdateState.ROLLBACK_STARTED or keeps_reason:
        return f"{headline}: {causes.update_reason(update)}"
    return headline


def _budget_wait(update: UpdateStatus) -> str:
    wait = causes.update_wait(update)
    if wait is None or wait.cause is not WaitCause.BUDGET:
        return ""
    return f"waiting for {wait.subject}"
