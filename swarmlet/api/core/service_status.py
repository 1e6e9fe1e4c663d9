"""The task counts and the health of a service as JSON (:mod:`swarmlet.control.health`)."""

from collections import Counter
from collections.abc import Iterable, Iterator

from swarmlet.api.core.json_stream import Fragments, json_array, json_struct
from swarmlet.api.core.shapes import rfc3339
from swarmlet.control import connectivity, health, serving
from swarmlet.control.health import unmet_requirements
from swarmlet.control.outcomes.judge import outcome_of
from swarmlet.control.releases.status import awaits_promotion, evidence_warning
from swarmlet.control.service_notes import service_notes
from swarmlet.control.sidecars.versions import release_owner
from swarmlet.control.slot_problems import SlotProblem
from swarmlet.model import causes
from swarmlet.model.api.docker.services import ApiTaskCounts
from swarmlet.model.objects import Service, Task, TaskCause
from swarmlet.model.outcomes import VersionOutcome
from swarmlet.model.service_health import (
    HealthReport,
    Note,
    OutcomeReport,
    ReleaseReport,
    Remark,
    ServiceState,
    SlotProblemCause,
    SlotReport,
)
from swarmlet.model.service_verdict import Findings, verdict_on
from swarmlet.state.stopping import waits_for_job
from swarmlet.state.store import StoreView


def task_counts(service: Service, view: StoreView) -> health.Steps[ApiTaskCounts]:
    """The running, desired and completed tasks of a service (``status=true``)."""
    counts = yield from health.count_tasks(view, service)
    return ApiTaskCounts(
        running_tasks=counts.running, desired_tasks=counts.wanted, completed_tasks=counts.completed
    )


def health_to_json(
    service: Service,
    view: StoreView,
    *,
    detailed: bool,
    unfiltered: StoreView | None = None,
    live_notes: tuple[tuple[str, str], ...] = (),
) -> Fragments:
    """The health of a service as JSON (``health=true``, an extension of Docker's API).

    ``detailed`` (``health=why``) examines all nodes to explain the tasks that cannot be placed.
    It reads the ``unfiltered`` view, because the reservations of all stacks count.
    """
    status = yield from health.evaluate_health(view, service)
    outcome = outcome_of(view, service, status)
    crashes = max((incident.streak for incident in outcome.incidents), default=0)
    report = HealthReport(
        state=status.state,
        running_tasks=status.counts.running,
        desired_tasks=status.counts.wanted,
        completed_tasks=status.counts.completed,
        converged=status.converged,
        updated_tasks=status.updated,
        ended_tasks=status.ended,
        other_tasks=dict(status.others),
        rolled_back_by_itself=status.automatic,
        release_aborted=bool(service.update_status and service.update_status.aborted),
        since=rfc3339(status.since) if status.since else "",
        verdict=verdict_on(_findings(service, status, outcome), service.update_status),
        outcome=OutcomeReport(outcome.state, outcome.cause or "", outcome.reason, crashes),
        unheard_nodes=Counter(_host(task, view) for task in status.unreachable),
        release=_release(release_owner(view, service)),
        notes=_grouped_by_topic(service_notes(view, service) + live_notes) if detailed else (),
    )
    checks = status.failing_checks
    yield from json_struct(
        report,
        reasons=json_array(_reasons(status.reasons, unfiltered or view, detailed=detailed)),
        remarks=json_array(_remarks(service, status, view, detailed=detailed)),
        failing_checks=json_array(_reason(check, view) for check in checks) if checks else None,
    )


def _release(owner: Service) -> ReleaseReport | None:
    release = owner.release
    if release is None:
        return None
    return ReleaseReport(
        release.step + 1, release.share, causes.is_blocked(release), awaits_promotion(owner)
    )


def _grouped_by_topic(notes: tuple[tuple[str, str], ...]) -> tuple[Note, ...]:
    topics = [topic for topic, _ in notes]
    grouped = sorted(notes, key=lambda note: topics.index(note[0]))
    return tuple(Note(topic, line) for topic, line in grouped)


def _findings(service: Service, status: health.ServiceHealth, outcome: VersionOutcome) -> Findings:
    counts = status.counts
    return Findings(
        state=status.state,
        cause=outcome.cause,
        wanted=health.total_completions(service, counts) if service.spec.is_job else counts.wanted,
        failed=sum(reason.cause is SlotProblemCause.FAILED for reason in status.reasons),
        rolled_back_by_itself=status.automatic,
    )


def _remarks(
    service: Service, status: health.ServiceHealth, view: StoreView, *, detailed: bool
) -> Iterator[Remark]:
    """Yield the warnings about a service that the CLI prints after waiting for it to converge."""
    if status.state is ServiceState.STOPPED:
        # Older clients do not know that state, and would take the service for deployed.
        end = "a job has ended" if waits_for_job(view, service) else "somebody starts it"
        yield Remark("", f"it is stopped until {end}")
    for task in status.remarks:
        for warning in filter(None, (task.status.err, task.status.unapplied)):
            yield Remark(_host(task, view), warning)
        if writer := task.status.other_writer:
            text = (
                f"the task started beside container {writer}, which is not part of the cluster "
                "and can write to its volume; a database allows only one writer"
            )
            yield Remark(_host(task, view), text)
    for line in serving.standby_notes(view, service):
        yield Remark("", line)
    if not detailed and (warning := evidence_warning(service.update_status)):
        yield Remark("", warning)
    if not detailed and status.converged:
        for line in connectivity.service_notes(view, service):
            yield Remark("", line)


def _reasons(
    reasons: Iterable[SlotProblem], view: StoreView, *, detailed: bool
) -> Iterator[SlotReport | None]:
    """Yield a report for each replica with a problem; ``detailed`` adds why no node fits."""
    shortages: dict[tuple[int, str], tuple[str, ...]] = {}
    for reason in reasons:
        key = reason.task.spec_version, reason.task.node_id
        placeless = detailed and reason.cause is SlotProblemCause.NO_PLACE
        if placeless and key not in shortages:
            shortages[key] = yield from unmet_requirements(view, reason.task)
        yield _reason(reason, view, shortages[key] if placeless else ())


def _reason(reason: SlotProblem, view: StoreView, lacking: tuple[str, ...] = ()) -> SlotReport:
    task = reason.task
    name = f"{task.service_name}.{task.number if task.slot else task.node_id}"
    state, host = task.status.state.api_name, _host(task, view)
    return SlotReport(
        reason.cause,
        name,
        task.id,
        state,
        host,
        reason.message,
        reason.times,
        lacking,
        causes.lacks_room(task.status),
        _check_errors(reason),
        never_started=task.status.cause is TaskCause.NOT_STARTED,
    )


def _check_errors(reason: SlotProblem) -> tuple[str, ...]:
    """The errors of health and readiness checks that are quoted in this reason's message."""
    status = reason.task.status
    if reason.cause is SlotProblemCause.RESTARTING:
        return ()
    if reason.cause is SlotProblemCause.CHECK_FAILS:
        return (status.failed_check,)
    return tuple(filter(None, (status.failed_check, status.unready)))


def _host(task: Task, view: StoreView) -> str:
    node = view.node(task.node_id)
    return node.hostname if node else ""
