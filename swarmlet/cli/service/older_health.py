"""Supplies what a manager of swarmlet 0.4 or older does not report of a service's health.

Commands show the manager's verdict. Only here does one judge a service itself, and then by the
manager's own rules.
"""

from msgspec.structs import replace

from swarmlet.client.api import Client, encode_filters
from swarmlet.client.typed import decode
from swarmlet.model import older_texts
from swarmlet.model.api.docker.services import ApiService, EditableService
from swarmlet.model.objects import UpdateCause, UpdateStatus
from swarmlet.model.outcomes import OutcomeCause
from swarmlet.model.service_health import HealthReport, ServiceVerdict, SlotProblemCause, SlotReport
from swarmlet.model.service_verdict import Findings, verdict_on
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import Instant


def compute_health(client: Client, fetched: EditableService) -> HealthReport:
    """Compute a service's health from tasks and nodes, for a manager of 0.1, which sends none."""
    from swarmlet.api.core.legacy_health import health_of  # noqa: PLC0415 - a manager's code

    service, document = fetched
    owned = {"service": [service.id]}
    # Outdated tasks count only during an update, and after one that failed.
    is_settled = service.update_status.state in ("", UpdateState.COMPLETED)
    others = () if is_settled else client.get("/tasks", encode_filters(**owned))
    up_to_date = client.get("/tasks", encode_filters(**owned, **{"_up-to-date": ["true"]}))
    return decode(health_of(document, client.get("/nodes"), up_to_date, others), HealthReport)


def complete_health(service: ApiService) -> HealthReport:
    """The health from a manager of 0.2 to 0.4, with the verdict and the fields that it lacks."""
    health = service.health
    return replace(
        health,
        verdict=_verdict(service),
        reasons=tuple(map(_complete_slot, health.reasons)),
        failing_checks=tuple(map(_complete_slot, health.failing_checks)),
    )


def _verdict(service: ApiService) -> ServiceVerdict:
    health = service.health
    findings = Findings(
        state=health.state,
        cause=_cause_of_failure(service),
        wanted=service.wanted_tasks,
        failed=sum(reason.cause == SlotProblemCause.FAILED for reason in health.reasons),
        rolled_back_by_itself=health.rolled_back_by_itself,
    )
    return verdict_on(findings, _update_status(service))


def _cause_of_failure(service: ApiService) -> OutcomeCause | None:
    health = service.health
    update = service.update_status.state
    if update in {UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED}:
        return OutcomeCause.UPDATE_PAUSED
    has_completed = update == UpdateState.COMPLETED and health.converged
    has_only_old_tasks = health.running_tasks > 0 and health.updated_tasks == 0
    if has_completed and has_only_old_tasks and not service.spec.is_job:
        return OutcomeCause.NOT_UPDATED
    if any(reason.cause == SlotProblemCause.FAILED for reason in health.reasons):
        return OutcomeCause.NOT_RESTARTED
    return None


def _update_status(service: ApiService) -> UpdateStatus | None:
    """The update as the manager has stored it: without a cause, so its message is read."""
    update = service.update_status
    if not update.state:
        return None
    is_aborted = service.health.release_aborted
    if is_aborted is None:  # swarmlet 0.2
        is_aborted = older_texts.update_cause(update.message) is UpdateCause.STEP_FAILED
    state = UpdateState(update.state)
    return UpdateStatus(
        state=state, started_at=Instant(0), message=update.message, aborted=is_aborted
    )


def _complete_slot(slot: SlotReport) -> SlotReport:
    return replace(
        slot,
        lacks_room=older_texts.lacks_room(slot.message),
        check_errors=older_texts.errors_of_slot(slot.message),
    )
