"""Decides whether a service has failed for good or was rolled back, and says so in words."""

from typing import Final, NamedTuple

from swarmlet.model import causes
from swarmlet.model.objects import UpdateCause, UpdateState, UpdateStatus, WaitCause
from swarmlet.model.service_health import NOT_UPDATED, ServiceState, ServiceVerdict

_PAUSED_OPERATIONS: Final = {UpdateState.PAUSED: "update", UpdateState.ROLLBACK_PAUSED: "rollback"}


class Findings(NamedTuple):
    """The facts of a service's health that decide whether it has failed or was rolled back."""

    state: str
    is_job: bool
    converged: bool
    #: The tasks that the service needs; for a job, all that must complete.
    wanted: int
    running: int
    updated: int
    #: The slots whose task has failed, and is not started again.
    failed: int
    rolled_back_by_itself: bool


def verdict_on(findings: Findings, update: UpdateStatus | None) -> ServiceVerdict:
    if findings.state == ServiceState.STOPPED:
        return ServiceVerdict()  # its update is judged after its start
    if findings.state == ServiceState.SCHEDULED:
        return ServiceVerdict()  # a failed run is not final: the schedule starts the next one
    if update is None:
        return ServiceVerdict(failure=_lost_tasks(findings))
    return ServiceVerdict(
        failure=_failed_update(findings, update) or _lost_tasks(findings),
        rollback=_describe_rollback(update) if findings.rolled_back_by_itself else "",
        update_reason=causes.update_reason(update),
        budget_wait=_budget_wait(update),
    )


def _failed_update(findings: Findings, update: UpdateStatus) -> str:
    if operation := _PAUSED_OPERATIONS.get(update.state):
        return f"the {operation} was paused: {causes.update_reason(update)}"
    # An update that goes on after failures completes even if every old task has kept its slot.
    # The service has then converged, and would pass for updated.
    has_completed = update.state is UpdateState.COMPLETED and findings.converged
    has_only_old_tasks = findings.running > 0 and findings.updated == 0
    if has_completed and has_only_old_tasks and not findings.is_job:
        return NOT_UPDATED
    return ""


def _lost_tasks(findings: Findings) -> str:
    if not findings.failed:
        return ""
    return f"{findings.failed} of {findings.wanted} tasks failed and will not be started again"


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
