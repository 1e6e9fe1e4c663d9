"""The leader's loop that stores the outcome of each service. Nothing else writes one."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import restart
from swarmlet.control.decision import (
    ALWAYS_STEADY,
    Decision,
    DirtyKey,
    build_decision,
    is_far_ahead,
)
from swarmlet.control.health import ServiceHealth, Steps, evaluate_health
from swarmlet.control.outcomes import incidents, proof
from swarmlet.control.outcomes.judge import outcome_of
from swarmlet.control.task_template import TaskTemplate
from swarmlet.model import capabilities
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.model.outcomes import OutcomeCause, OutcomeState, VersionOutcome
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, PutOutcome
from swarmlet.state.store import ChangeSet, StoreView

#: How often a service is judged while it waits for its proof, or for the end of an incident.
LOOK_AGAIN: Final = 5 * SECOND

#: A service with more tasks than this rests between two judgements, for this time for each task.
#: Otherwise the leader would read all its tasks again for each one that starts.
_LARGE: Final = 100
_REST_FOR_TASK: Final = SECOND // 1000


class _Examination(NamedTuple):
    service: Service
    steps: Steps[ServiceHealth]


class OutcomeRecorder:
    """Judges services whose tasks have changed, in decisions of about ``limit`` slots."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._examinations: dict[str, _Examination] = {}
        self._rests_until: dict[str, Instant] = {}

    @staticmethod
    def dirty(view: StoreView, change: ChangeSet) -> set[str]:
        if not view.supports(capabilities.OUTCOMES):
            return set()
        changed = (task for task in change.tasks.values() if not _only_gets_ready(view, task))
        services = change.services | {task.service_id for task in changed}
        for node_id in change.nodes:
            services.update(task.service_id for task in view.tasks_on_node(node_id))
        return services

    def decide(
        self,
        view: StoreView,
        service_ids: Iterable[str],
        now: Instant,
        steady_since: Instant = ALWAYS_STEADY,
    ) -> Decision:
        commands: list[AnyCommand] = []
        wakeups: dict[DirtyKey, Instant] = {}
        deferred: set[DirtyKey] = set()
        room = self._limit
        for service_id in sorted(service_ids):
            service = view.service(service_id)
            if service is None or not view.supports(capabilities.OUTCOMES):
                self._examinations.pop(service_id, None)
                self._rests_until.pop(service_id, None)
                continue
            rest = len(view.tasks_of_service(service_id)) * _REST_FOR_TASK
            rests_until = self._rests_until.get(service_id, now)
            if now < rests_until and not is_far_ahead(rests_until, rest, now):
                wakeups[service_id] = rests_until
                continue

            was_begun = service_id in self._examinations
            health, room = self._examine(view, service, room)
            if health is None:
                deferred.add(service_id)
                continue
            if rest > _LARGE * _REST_FOR_TASK:
                self._rests_until[service_id] = Instant(now + rest)

            judged = outcome_of(view, service, health)
            outcome = _by_now(view, service, judged, now, steady_since)
            is_news = _is_news(view.outcomes.get(service_id), outcome)
            if is_news:
                commands.append(PutOutcome(service_id=service_id, outcome=outcome))
            # What has changed between the steps of an examination may have been missed.
            may_be_outdated = was_begun and (is_news or not outcome.serves)
            # An incident that has just ended counts too, or its failure would stay stored.
            if judged.incidents or _changes_with_time(outcome) or may_be_outdated:
                wakeups[service_id] = Instant(now + LOOK_AGAIN)
        return replace(build_decision(commands, wakeups), deferred=frozenset(deferred))

    def _examine(
        self, view: StoreView, service: Service, room: int
    ) -> tuple[ServiceHealth | None, int]:
        """Go on finding a service's health. Returns it, if it is complete, and the room left."""
        examination = self._examinations.get(service.id)
        if examination is None or examination.service.version != service.version:
            examination = _Examination(service, evaluate_health(view, service))
            self._examinations[service.id] = examination
        while room > 0:
            room -= 1
            try:
                next(examination.steps)
            except StopIteration as stop:
                del self._examinations[service.id]
                return stop.value, room
        return None, 0


def _only_gets_ready(view: StoreView, task: Task) -> bool:
    """Whether a task is on its way without an obstacle, in a version that is taken to be starting.

    Most changes of tasks are such steps, and none of them changes an outcome.
    """
    status = task.status
    if status.state >= TaskState.RUNNING or status.reason or task.late_at or not task.is_active:
        return False
    stored = view.outcomes.get(task.service_id)
    if stored is None:
        return True
    is_outdated = stored.spec_version < task.spec_version
    return not stored.incidents and (is_outdated or stored.cause is OutcomeCause.STARTING)


def _changes_with_time(outcome: VersionOutcome) -> bool:
    """Whether an outcome may change only because a task keeps running, so that it needs a timer."""
    may_be_cleared = outcome.cause is OutcomeCause.NO_PLACE and bool(outcome.run_to_outlast)
    return outcome.state is OutcomeState.SERVING or may_be_cleared


def _by_now(
    view: StoreView, service: Service, outcome: VersionOutcome, now: Instant, steady_since: Instant
) -> VersionOutcome:
    """An outcome with what time has brought: the ends of incidents, and the version's proof."""
    left = (
        incidents.after_recovery(view, service, incident, now, steady_since)
        for incident in outcome.incidents
    )
    outcome = replace(outcome, incidents=tuple(filter(None, left)))
    if outcome.was_proven:
        return replace(outcome, run_to_outlast=0)
    outcome = replace(
        outcome,
        has_failed=outcome.has_failed or outcome.state is OutcomeState.FAILED,
        run_to_outlast=_run_to_outlast(view, service, outcome, now, steady_since),
    )
    # One replica that runs does not prove a version by which another keeps crashing. Nor is one
    # that has crashed proven by being scaled to zero.
    is_in_doubt = outcome.run_to_outlast or outcome.has_early_crashes
    if outcome.state is not OutcomeState.SERVING or is_in_doubt:
        return outcome
    if not proof.has_proven_itself(view, service, now, steady_since):
        return outcome
    return replace(outcome, state=OutcomeState.PROVEN, was_proven=True)


def _run_to_outlast(
    view: StoreView, service: Service, outcome: VersionOutcome, now: Instant, steady_since: Instant
) -> int:
    """How long a task must run before an unproven version that crashed or failed counts as good.

    To ask for the whole proof would spoil a good version for a minute after its database is mended.
    """
    period = outcome.run_to_outlast
    if outcome.has_early_crashes or outcome.state is OutcomeState.FAILED:
        longest_run = max((incident.longest_run for incident in outcome.incidents), default=0)
        period = max(period, incidents.time_to_outlast(longest_run))
    if not period:
        return 0

    def has_held_out(task: Task) -> bool:
        end = proof.end_of_run(view, task, period, steady_since) if task.serves else None
        return end is not None and proof.has_come(end, period, now)

    # A paused update may have left tasks of the version before it.
    own = list(filter(TaskTemplate(view, service).is_up_to_date, view.tasks_of_service(service.id)))
    # A program that ends sooner by itself would never be cleared.
    ended = (t for t in own if restart.ended_by_itself(t) and not t.status.stopped_by_hand)
    last = restart.newest_attempt(ended)
    if last and restart.has_succeeded(service.spec, last) and not incidents.is_crash(service, last):
        return 0
    # Nor does one replica that runs speak for another that keeps crashing.
    is_crashing = not outcome.serves and outcome.has_early_crashes
    return 0 if any(map(has_held_out, own)) and not is_crashing else period


def _is_news(stored: VersionOutcome | None, outcome: VersionOutcome) -> bool:
    """Whether an outcome is worth a write. Its reason changes with each task that starts."""
    if stored is None or (stored.spec_version != outcome.spec_version and not stored.incidents):
        # Every version begins like this, and readers take one without a record for it.
        stored = VersionOutcome(
            version=outcome.version,
            spec_version=outcome.spec_version,
            state=OutcomeState.PENDING,
            cause=OutcomeCause.STARTING,
        )
    return stored != replace(outcome, reason=stored.reason, plain_reason=stored.plain_reason)
