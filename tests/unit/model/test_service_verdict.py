"""The verdict on a service follows from counts and causes, whatever the update's message says."""

import pytest
from swarmlet.model.objects import UpdateCause, UpdateState, UpdateStatus, UpdateWait, WaitCause
from swarmlet.model.service_health import NOT_UPDATED, ServiceState, ServiceVerdict
from swarmlet.model.service_verdict import Findings, verdict_on
from swarmlet.runtime.clock import Instant

RUNS = Findings(
    state=ServiceState.RUNNING,
    is_job=False,
    converged=True,
    wanted=2,
    running=2,
    updated=2,
    failed=0,
    rolled_back_by_itself=False,
)
TASK_FAILED = {"cause": UpdateCause.TASK_FAILED, "failed_task": "t1", "reason": "has failed"}
STEP_FAILED = {"cause": UpdateCause.STEP_FAILED, "reason": "in step 1: too slow", "aborted": True}


def update(state: UpdateState, message: str = "other words", **fields) -> UpdateStatus:
    return UpdateStatus(state=state, started_at=Instant(0), message=message, **fields)


@pytest.mark.parametrize(
    ("state", "operation"),
    [(UpdateState.PAUSED, "update"), (UpdateState.ROLLBACK_PAUSED, "rollback")],
)
def test_a_paused_update_or_rollback_is_reported_as_a_failure_with_its_reason(state, operation):
    failure = verdict_on(RUNS, update(state, **TASK_FAILED)).failure
    assert failure == f"the {operation} was paused: task t1 has failed"


@pytest.mark.parametrize(
    ("changes", "failure"),
    [
        ({"updated": 0}, NOT_UPDATED),
        ({"updated": 1}, ""),
        ({"updated": 0, "running": 0}, ""),
        ({"updated": 0, "is_job": True}, ""),
        ({"updated": 0, "converged": False}, ""),
    ],
)
def test_a_completed_update_has_failed_if_only_old_tasks_run(changes, failure):
    completed = update(UpdateState.COMPLETED, cause=UpdateCause.REQUESTED)
    assert verdict_on(RUNS._replace(**changes), completed).failure == failure


def test_a_task_that_is_not_started_again_is_a_failure_except_on_a_schedule():
    lost = RUNS._replace(failed=1, converged=False)
    assert verdict_on(lost, None).failure == "1 of 2 tasks failed and will not be started again"
    assert verdict_on(lost._replace(state=ServiceState.SCHEDULED), None) == ServiceVerdict()


@pytest.mark.parametrize(
    ("state", "fields", "rest"),
    [
        (UpdateState.ROLLBACK_STARTED, TASK_FAILED, ": task t1 has failed"),
        (UpdateState.ROLLBACK_COMPLETED, TASK_FAILED, ""),
        (UpdateState.ROLLBACK_COMPLETED, TASK_FAILED | {"aborted": True}, ": task t1 has failed"),
        (UpdateState.ROLLBACK_STARTED, STEP_FAILED, " in step 1: too slow"),
        (UpdateState.ROLLBACK_COMPLETED, STEP_FAILED, " in step 1: too slow"),
    ],
)
def test_only_an_automatic_rollback_is_reported_in_a_services_health(state, fields, rest):
    status = update(state, **fields)
    automatic = RUNS._replace(rolled_back_by_itself=True)
    assert verdict_on(automatic, status).rollback == f"the update was rolled back{rest}"
    assert verdict_on(RUNS, status).rollback == ""


@pytest.mark.parametrize(
    ("cause", "shown"), [(WaitCause.BUDGET, "waiting for db"), (WaitCause.TASK, "")]
)
def test_an_update_that_waits_for_a_budget_is_recognized_by_its_cause_field(cause, shown):
    wait = UpdateWait(cause=cause, subject="db", earlier_message="")
    status = update(UpdateState.UPDATING, cause=UpdateCause.REQUESTED, wait=wait)
    assert verdict_on(RUNS, status).budget_wait == shown


def test_a_budgets_wait_is_read_from_the_text_of_an_older_release():
    status = update(UpdateState.UPDATING, "update in progress; waiting for db.2: 2 of 3 must serve")
    assert verdict_on(RUNS, status).budget_wait == "waiting for db.2: 2 of 3 must serve"
