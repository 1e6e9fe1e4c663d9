"""Counts the crashes of a service's replicas, beyond the few ended tasks that the cluster keeps."""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control import restart
from swarmlet.control.outcomes import proof, siblings, trial
from swarmlet.control.slot_problems import SlotProblem
from swarmlet.model.defaults import MONITOR, restart_policy
from swarmlet.model.objects import Service, Task, TaskCause, TaskState
from swarmlet.model.outcomes import Crash, CrashKind, Incident
from swarmlet.model.service_health import SlotProblemCause
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.store import SlotKey, StoreView

#: Crashes that are further apart than this are no series.
CRASH_GAP: Final = 900 * SECOND

#: The most replicas of a service whose crashes are counted. A few tell as much as thousands.
MAX_INCIDENTS: Final = 10


def present(
    view: StoreView, service: Service, reasons: Iterable[SlotProblem]
) -> tuple[Incident, ...]:
    """A service's stored incidents with the crashes since, the longest streak first.

    ``reasons`` are those of its health.
    """
    down = dict.fromkeys(
        reason.task.slot_key
        for reason in reasons
        if reason.cause not in {SlotProblemCause.ENDED, SlotProblemCause.NO_PLACE}
    )
    incidents: dict[SlotKey, Incident | None] = {}
    for incident in _stored(view, service):
        key = slot_of(service, incident)
        if key in down or _is_wanted(view, service, key):
            incidents[key] = incident
    for key in list(down)[:MAX_INCIDENTS]:
        incidents.setdefault(key, None)
    counted = (
        _with_crashes(view, service, incident, view.tasks_in_slot(key), service.spec_version)
        for key, incident in incidents.items()
    )
    worst_first = sorted(filter(None, counted), key=lambda incident: -incident.streak)
    return tuple(worst_first[:MAX_INCIDENTS])


def _stored(view: StoreView, service: Service) -> tuple[Incident, ...]:
    outcome = view.outcomes.get(service.id)
    if outcome is None:
        return ()
    if outcome.spec_version == service.spec_version:
        return outcome.incidents
    # A correction must not be blamed for the crashes of the version that it corrects.
    return tuple(replace(incident, streak=0) for incident in outcome.incidents)


def before(view: StoreView, service: Service, task: Task) -> Incident | None:
    """The crashes in a task's slot that have led up to it; None if there were none."""
    outcome = view.outcomes.get(service.id)
    known = stored_incident(view, task.slot_key)
    if known and outcome and outcome.spec_version != task.spec_version:
        known = replace(known, streak=0)
    ended = (other for other in view.tasks_in_slot(task.slot_key) if other.status.state.ended)
    return _with_crashes(view, service, known, ended, task.spec_version)


def streak_among(view: StoreView, service: Service, tasks: Iterable[Task], version: int) -> int:
    """How many of a sidecar's tasks beside one main task have crashed early, in a row."""
    incident = _with_crashes(view, service, None, tasks, version)
    return incident.streak if incident else 0


def stored_incident(view: StoreView, key: SlotKey) -> Incident | None:
    outcome = view.outcomes.get(key[0])
    return outcome.incident_in(key) if outcome else None


def time_to_recover(incident: Incident) -> int:
    """How long a replica must stay up to end its incident."""
    # With a fixed time, a crash every five minutes would be a new incident each time.
    return max(trial.FIRST_MINUTE, 2 * incident.longest_run)


def time_to_outlast(run: int) -> int:
    """How long a task must run to count as better than one that has crashed after this ``run``."""
    return max(MONITOR, min(2 * run, trial.FIRST_MINUTE))


def slot_of(service: Service, incident: Incident) -> SlotKey:
    return (service.id, incident.slot, incident.node_id)


def _is_wanted(view: StoreView, service: Service, key: SlotKey) -> bool:
    """Whether a slot has a task, or gets one after the loss of its node."""
    tasks = [task for task in view.tasks_in_slot(key) if task.desired < TaskState.REMOVE]
    if any(task.is_active for task in tasks):
        return True
    last = restart.newest_attempt(tasks)
    return last is not None and bool(last.slot) and not restart.ended_by_itself(last)


def _with_crashes(
    view: StoreView, service: Service, known: Incident | None, tasks: Iterable[Task], version: int
) -> Incident | None:
    """A slot's incident with the latest crashes among its ``tasks``; None if it has had none."""
    incident = known
    own = (task for task in tasks if task.spec_version == version)
    for task in reversed(list(_latest_crashes(service, known, own))):
        run = _length_of_run(task)
        # The history keeps the crashes of incidents that are over, which must not begin anew.
        if incident and not (known or service.spec.is_job) and run > time_to_recover(incident):
            incident = None
        is_early = run <= trial.FIRST_MINUTE
        crash = _crash_of(view, service, task)
        if incident is None:
            _, slot, node_id = task.slot_key
            # A task that crashed at once has served nobody.
            began_at = task.created_at if run < MONITOR else task.ended_at
            incident = Incident(
                slot=slot, node_id=node_id, began_at=began_at, count=0, streak=0, last=crash
            )
        incident = replace(
            incident,
            count=incident.count + 1,
            # A job may work for long before each of its failures.
            streak=incident.streak + 1 if is_early or service.spec.is_job else 0,
            longest_run=max(incident.longest_run, run if run <= CRASH_GAP else 0),
            last=crash,
        )
    return incident


def _latest_crashes(
    service: Service, incident: Incident | None, tasks: Iterable[Task]
) -> Iterator[Task]:
    """The uncounted crashes since a slot last worked, the newest first."""
    kept = (t for t in tasks if t.desired < TaskState.REMOVE)
    # Tasks that have not ended are the newest.
    for task in sorted(kept, key=lambda t: (t.status.state.ended, -t.version, t.id)):
        if incident is not None and task.status.state.ended:
            if task.id == incident.last.task_id or task.version < incident.last.index:
                return
        if is_crash(service, task):
            yield task
        elif task.running_at and incident is None and not service.spec.is_job:
            return


def is_crash(service: Service, task: Task) -> bool:
    if not restart.ended_by_itself(task) or task.status.stopped_by_hand:
        return False
    if task.status.state is not TaskState.COMPLETE or trial.has_crashed(service.spec, task):
        return True
    # A program that ends at once and is started again never counts as running.
    is_restarted = restart.should_restart(restart_policy(task.spec), task)
    return is_restarted and _length_of_run(task) < MONITOR and not service.spec.is_job


def _length_of_run(task: Task) -> int:
    return max(0, task.ended_at - task.up_since) if task.running_at else 0


def _crash_of(view: StoreView, service: Service, task: Task) -> Crash:
    kind = _kind_of(task)
    cause = SlotProblemCause.RESTARTING if kind is CrashKind.COMPLETED else SlotProblemCause.FAILING
    problem = SlotProblem(cause, task)
    return Crash(
        task_id=task.id,
        index=task.version,
        kind=kind,
        started_at=siblings.start_of(task),
        ended_at=task.ended_at,
        length_of_run=_length_of_run(task),
        message=problem.message,
        plain_message=problem.plain_message,
        is_excused=siblings.may_have_caused(view, service, task),
    )


def _kind_of(task: Task) -> CrashKind:
    if task.status.cause is TaskCause.NOT_STARTED:
        return CrashKind.NOT_STARTED
    if restart.was_rejected(task):
        return CrashKind.REJECTED
    return CrashKind.COMPLETED if task.status.state is TaskState.COMPLETE else CrashKind.FAILED


def after_recovery(
    view: StoreView, service: Service, incident: Incident, now: Instant, steady_since: Instant
) -> Incident | None:
    """An incident as the run of its replica has left it by ``now``; None if it is over."""

    def has_stayed_up(period: int) -> bool:
        tasks = (task for task in view.tasks_in_slot(slot_of(service, incident)) if task.serves)
        ends = (proof.end_of_run(view, task, period, steady_since) for task in tasks)
        return any(end is not None and proof.has_come(end, period, now) for end in ends)

    if service.spec.is_job or not has_stayed_up(trial.FIRST_MINUTE):
        return incident
    if has_stayed_up(time_to_recover(incident)):
        return None
    return replace(incident, streak=0)
