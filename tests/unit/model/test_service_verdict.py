"""The verdict on a service follows from counts and causes, whatever the update's message says."""

import pytest
from swarmlet.model.objects import UpdateCause, UpdateStatus, UpdateWait, WaitCause
from swarmlet.model.outcomes import OutcomeCause
from swarmlet.model.service_health import ServiceState, ServiceVerdict
from swarmlet.model.service_verdict import Findings, verdict_on
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import Instant

RUNS = Findings(
    state=ServiceState.RUNNING, cause=None, wanted=2, failed=0, rolled_back_by_itself=False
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
    paused = RUNS._replace(cause=OutcomeCause.UPDATE_PAUSED)
    failure = verdict_on(paused, update(state, **TASK_FAILED)).failure
    assert failure == f"the {operation} was paused: task t1 has failed"


def test_a_task_that_is_not_started_again_is_a_failure_except_on_a_schedule():
    lost = RUNS._replace(failed=1, cause=OutcomeCause.NOT_RESTARTED)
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
