"""How many replicas an autoscaled service needs, by the rules of Kubernetes' autoscaler.

All windows count in seconds of the leader's monotonic clock. They are not replicated: a new leader
fills them with the current number, so it shrinks a service later than the old leader, never
earlier.
"""

import math
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.autoscaling.task_load import TRAFFIC_METRICS, MetricReading
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.control.restart import runs_once
from swarmlet.control.traffic import TrafficTable
from swarmlet.model import capabilities
from swarmlet.model.autoscaling import (
    MAX_REPLICAS,
    PAUSED,
    MetricSummary,
    ReplayStep,
    ScalingLimit,
    ScalingPolicy,
    ScalingTarget,
    is_load_balanced,
    scaling_policy,
)
from swarmlet.model.dashboard import PAST_STEP
from swarmlet.model.objects import ScalingStatus, Service
from swarmlet.model.quantities import format_bytes, format_duration
from swarmlet.model.stack_dialect import change_advice, label_change
from swarmlet.model.volumes.records import OperationKind
from swarmlet.runtime.clock import SECOND, Instant, format_time
from swarmlet.state.commands import ScaleService
from swarmlet.state.sidecars import sidecars_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import related_groups

#: A problem, or its end, is recorded after this many decisions in a row. The service's next problem
#: is recorded this many seconds later at the earliest.
PROBLEM_DECISIONS: Final = 3
PROBLEM_SPACING: Final = 60.0

#: If a decision is this many seconds late, the leader was stalled, and the windows restart.
_MAX_GAP: Final = 15.0

#: A service is not idle if its tasks use this fraction of their CPU target. Autoscaling keeps them
#: between this fraction and the target.
_AT_WORK: Final = 0.5

#: Rounding errors must not add a task.
_EPSILON: Final = 1e-9


# --- one metric ---------------------------------------------------------------------------------


def needed_replicas(
    target: ScalingTarget, reading: MetricReading, replicas: int, tolerance: float
) -> int:
    """The replicas needed to meet one metric's target. Tasks that still start are kept."""
    if not reading.tasks:
        return replicas
    ratio = reading.total / reading.tasks / target.value
    # The extra tasks of an update share the load, but each adds its own memory.
    tasks = min(reading.tasks, replicas) if target.metric == "memory" else reading.tasks
    load = min(ratio * tasks, 2 * MAX_REPLICAS) - _EPSILON
    if load > replicas * (1 + tolerance):
        return math.ceil(load)
    if ratio + _EPSILON < 1 - tolerance and not reading.error:
        return min(replicas, math.ceil(load) + reading.starting)
    return replicas


def format_figure(metric: str, value: float, base: float = 0) -> str:
    """Format a metric's value as in its label; with ``base``, as a percentage of it."""
    if base:
        return f"{value / base:.0%}"
    if metric == "memory":
        return format_bytes(value)
    number = round(value / SECOND, 3) if metric == "cpu" else value
    return f"{number:.0f}" if 100 <= number < 1e12 else f"{number:.3g}"


def _is_at_work(target: ScalingTarget, reading: MetricReading) -> bool:
    """Whether a metric is high enough for the tasks to count as busy, even without clients."""
    threshold = {"cpu": _AT_WORK * target.value, "memory": target.value}.get(target.metric, 0)
    return reading.total > threshold * reading.tasks


def _describe_metric(target: ScalingTarget, load: "ServiceLoad", replicas: int) -> str:
    metric, value, base = target
    reading = load.readings[metric]
    if not reading.tasks:
        why = reading.error
        if not why:
            why = "tasks are starting" if reading.starting else "no task runs"
        return f"{metric} unknown ({why})"
    average = format_figure(metric, reading.total / reading.tasks, base)
    remark = f", {reading.starting} starting" if reading.starting else ""
    if metric != "memory" and 0 < replicas < reading.tasks:
        remark += f", {reading.tasks} tasks share the load"
    if load.serving is not None and load.serving < replicas:
        average = format_figure(metric, reading.total / min(reading.tasks, load.serving or 1), base)
        remark += f", {load.serving} of {replicas} tasks run"
    if reading.error:
        remark += f", {reading.error}"
    return f"{metric} {average} per task (target {format_figure(metric, value, base)}{remark})"


# --- one service --------------------------------------------------------------------------------


class ServiceLoad(NamedTuple):
    """The measured load of a service. ``idle`` is the seconds without traffic; None if unknown."""

    readings: Mapping[str, MetricReading]
    idle: float | None = None
    sleep_problem: str = ""
    #: Why the service stays awake without traffic.
    needed_for: str = ""
    #: The number of serving tasks, and the IDs of tasks that are above a target.
    serving: int | None = None
    busy: tuple[str, ...] = ()
    #: Whether a task has stopped serving because its host shuts down.
    is_interrupted: bool = False
    #: Replicas that keep failing until a user acts.
    failing: int = 0
    #: See :class:`ScalingStatus`; None if unchanged.
    data_nodes: tuple[str, ...] | None = None


class Recommendation(NamedTuple):
    """A recommended number of replicas, its reason, and any problem that hinders autoscaling."""

    replicas: int
    reason: str
    problem: str = ""


class _SlidingMaximum:
    """The highest value of the last ``length`` seconds."""

    def __init__(self, length: float) -> None:
        self._length = length
        self._values: deque[tuple[float, int]] = deque()

    def add(self, value: int, now: float) -> int:
        """Add a value, and return the highest."""
        while self._values and self._values[0][0] <= now - self._length:
            self._values.popleft()
        while self._values and self._values[-1][1] <= value:
            self._values.pop()
        self._values.append((now, value))
        return self._values[0][1]


class ServiceScaler:
    """The autoscaler of one service. It lives while the policy and the leader stay the same."""

    def __init__(self, policy: ScalingPolicy) -> None:
        self.policy = policy
        #: The last load, and the recommendation for it.
        self.load = ServiceLoad({})
        self.latest: Recommendation | None = None
        self._highest = _SlidingMaximum(policy.down_window)
        self._negated_lowest = _SlidingMaximum(policy.up_window)
        #: The time of each change, and the replicas before it.
        self._changes: deque[tuple[float, int]] = deque()
        self._started_at = self._decided_at = self._busy_at = self._problem_at = -math.inf
        self._hold: tuple[Instant, float] | None = None
        self._unrecorded = self._failed_queries = 0

    def decide(
        self, service: Service, load: ServiceLoad, now: float, timestamp: Instant
    ) -> ScaleService | None:
        """The command for a service under this load; None if there is nothing to record."""
        replicas = service.spec.replicas
        before = service.scaling or ScalingStatus()
        manual = self._manual_hold(before, now)
        result = self.recommend(
            replicas, load, now, manual=manual, held=_reason_to_hold(service, load)
        )
        status = replace(
            before, manual=manual, problem=self._problem_to_record(before, result, now)
        )
        if load.data_nodes is not None:
            status = replace(status, data_nodes=load.data_nodes)
        if self.policy.paused:  # it still wakes
            is_needed = result.replicas and not replicas
            result = result._replace(replicas=self.policy.clamp(1) if is_needed else replicas)
        if result.replicas != replicas:
            status = replace(status, busy=load.busy if 0 < result.replicas < replicas else ())
            return _scale_command(replace(service, scaling=status), result, timestamp)
        if status == before:
            return None
        return ScaleService(id=service.id, expect=service.version, replicas=replicas, status=status)

    def recommend(
        self,
        replicas: int,
        load: ServiceLoad,
        now: float,
        *,
        manual: int = 0,
        held: str = "",
    ) -> Recommendation:
        """Recommend the next number of replicas for this load.

        ``manual``: see :class:`ScalingStatus`. ``held`` says why the service must not shrink.
        """
        policy = self.policy
        has_gap = now - self._decided_at > policy.interval + _MAX_GAP
        if has_gap or not replicas:
            # The recent load is unknown: the leader is new or was stalled, or no task has run. With
            # empty windows, a single low figure would shrink the service or put it to sleep.
            self._restart_windows(replicas, now)
        self._decided_at = now
        self.load = load

        needed = self._needed_for_load(replicas, load)
        wanted, remark = self._stabilize(replicas, needed, now)
        figures = [_describe_metric(target, load, replicas) for target in policy.targets]

        query = load.readings.get("query", MetricReading())
        if query.error:
            self._failed_queries += 1
        else:
            self._failed_queries = 0
        # A worker has no clients, so traffic alone would put it to sleep in the middle of its work.
        if query.error or self._is_working(load):
            self._busy_at = now

        if not replicas:
            remark = ""
            # A query that keeps failing may hide waiting work, which would then never be done.
            may_have_work = query.total > 0 or self._failed_queries >= PROBLEM_DECISIONS
            # A service that does not sleep is at 0 because a user stopped it, and must stay so.
            if not (policy.sleeps and may_have_work):
                wanted = 0
        elif self._is_idle(load, now):
            if load.needed_for:
                remark = f"stays awake, because {load.needed_for}"
            else:
                wanted = 0
                figures = []
                remark = f"idle for {_format_seconds(policy.idle)}"

        # Without this hold, a user's change would be undone as soon as the windows allow. It never
        # keeps a service at 0, where clients or work would wait for its end.
        undoes_manual = (manual > 0 and wanted < replicas) or (manual < 0 and wanted > replicas)
        if replicas and undoes_manual:
            wanted = replicas
            remark = "held, because it was scaled by hand"
        elif held and wanted < replicas:  # it may still grow, or it would be overloaded meanwhile
            wanted = replicas
            remark = held
        if wanted != replicas:
            self._changes.append((now, replicas))  # the rate limits count from here

        reason = "; ".join(filter(None, (*figures, remark)))
        problem = "; ".join(self._list_problems(replicas, needed, load))
        self.latest = Recommendation(wanted, reason, problem)
        return self.latest

    def _restart_windows(self, replicas: int, now: float) -> None:
        """Restart the scaling delays, as if the current replicas had been needed until now."""
        self._highest.add(replicas, now)
        self._negated_lowest.add(-replicas, now)
        self._started_at = now
        self._busy_at = now

    def _needed_for_load(self, replicas: int, load: ServiceLoad) -> int:
        """The replicas that meet all targets; without a target, the maximum."""
        policy = self.policy
        if not policy.targets:
            return policy.maximum
        # Replicas that keep failing carry no load, so they come on top. Otherwise the service
        # would seem large enough while the others are overloaded.
        usable = max(0, replicas - load.failing)
        failing = replicas - usable
        needs = (
            needed_replicas(target, load.readings[target.metric], usable, policy.tolerance)
            for target in policy.targets
        )
        return max(needs) + failing

    def _is_working(self, load: ServiceLoad) -> bool:
        """Whether a service has work to do, whether or not it has clients."""
        if load.busy:
            return True  # among many idle tasks, the average would hide a busy one
        if load.is_interrupted:
            return True  # a task's work goes on after the reboot of its host
        own_work = (t for t in self.policy.targets if t.metric not in TRAFFIC_METRICS)
        return any(_is_at_work(target, load.readings[target.metric]) for target in own_work)

    def _list_problems(self, replicas: int, needed: int, load: ServiceLoad) -> Iterator[str]:
        """Yield the reasons why the autoscaler cannot match the replicas to the load."""
        for metric, reading in load.readings.items():
            if reading.error:
                yield f"{metric}: {reading.error}"
        if load.sleep_problem:
            yield load.sleep_problem
        if replicas == self.policy.maximum and needed > replicas:
            yield f"the load needs more than the maximum of {replicas} replicas"

    def _is_idle(self, load: ServiceLoad, now: float) -> bool:
        """Whether the service has had no clients and no load. Missing metrics mean not idle."""
        cpu, requests = (load.readings.get(name, MetricReading()) for name in ("cpu", "requests"))
        if cpu.error or cpu.starting or requests.error or requests.total:
            return False
        sees_work = load.readings.keys() - TRAFFIC_METRICS
        quiet = now - self._busy_at if sees_work else math.inf
        return self.policy.sleeps and min(load.idle or 0, quiet) >= self.policy.idle

    def _stabilize(self, replicas: int, needed: int, now: float) -> tuple[int, str]:
        """Apply min, max, windows and rate limits to ``needed``; also returns why it was cut."""
        policy = self.policy
        needed = policy.clamp(needed)
        # A service grows only to the lowest need of the up-window, and shrinks only to the highest
        # of the down-window. Otherwise it would follow every spike and every lull.
        lowest = -self._negated_lowest.add(-needed, now)
        highest = self._highest.add(needed, now)
        stable = min(max(replicas, lowest), highest)

        periods = [limit.period for limit in policy.up_limits + policy.down_limits]
        while self._changes and self._changes[0][0] <= now - max(periods):
            self._changes.popleft()
        if needed > replicas:
            direction = "up"
            limits = policy.up_limits
            sign = 1
        else:
            direction = "down"
            limits = policy.down_limits
            sign = -1
        step = abs(stable - replicas)
        # The most generous limit counts. By a percentage alone, a small service would hardly grow.
        allowed = max((self._allowed_step(x, replicas, sign, now) for x in limits), default=step)
        wanted = policy.clamp(replicas + sign * min(step, allowed))
        if wanted == needed:
            return wanted, ""
        rule = "limit" if allowed < step else "window"
        return wanted, f"needs {needed}, but waits for the {direction}-{rule}"

    def _allowed_step(self, limit: ScalingLimit, replicas: int, sign: int, now: float) -> int:
        """How many tasks a rate limit allows to add (``sign`` 1) or to remove (-1) now."""
        since = now - limit.period
        if sign < 0 and self._started_at > since:  # the previous leader may have used it up
            return 0
        earlier = [replicas, *(before for at, before in self._changes if at > since)]
        start = min(earlier) if sign > 0 else max(earlier)
        step = limit.tasks or max(1, math.ceil(start * limit.share - _EPSILON))
        return max(0, step - abs(replicas - start))

    def _manual_hold(self, status: ScalingStatus, now: float) -> int:
        """1 or -1 if a user scaled up or down within the policy's hold time; otherwise 0."""
        if not status.manual:
            self._hold = None
            return 0
        if self._hold is None or self._hold[0] != status.manual_at:
            self._hold = status.manual_at, now + self.policy.hold
        return status.manual if now < self._hold[1] else 0

    def _problem_to_record(self, status: ScalingStatus, result: Recommendation, now: float) -> str:
        """The problem to record, debounced so that a flapping one does not fill the Raft log."""
        self._unrecorded = self._unrecorded + 1 if result.problem != status.problem else 0
        is_early = result.problem and now < self._problem_at + PROBLEM_SPACING
        if self._unrecorded < PROBLEM_DECISIONS or is_early:
            return status.problem
        self._unrecorded = 0
        if result.problem:
            self._problem_at = now
        return result.problem


def _reason_to_hold(service: Service, load: ServiceLoad) -> str:
    """Why the autoscaler must not scale a service down now (as during an update), or ""."""
    if load.serving and runs_once(service.spec):  # their work would be cut short for good
        return "held, because its tasks are not started again"
    # A service that fell asleep during an update would leave its new version untried.
    if service.is_paused:
        return "held while the update is paused"
    return "held until the update ends" if service.is_updating else ""


def affinity_reason(view: StoreView, policies: PolicyIndex, service_id: str) -> str:
    """A message that names a service which needs this one beside it, and so keeps it awake."""
    dependents = policies.affinities(view, service_id).required_by - {service_id}
    for other in filter(None, map(view.service, sorted(dependents))):
        wants_tasks = other.spec.replicas and not is_stopped(view, other)
        if wants_tasks or view.active_tasks(other.id):
            return f"service {other.spec.name} has an affinity with it"
    return ""


def sidecar_reason(view: StoreView, service: Service) -> str:
    """A message that names a sidecar whose update needs tasks of this service, or ""."""
    sidecar = next((s for s in sidecars_of(view, service) if s.is_updating), None)
    return f"its sidecar {sidecar.spec.name} is being updated" if sidecar else ""


def trial_reason(view: StoreView, service: Service) -> str:
    """A reason not to scale to zero while a new version is in its first minute; else "".

    A sleeping version could not show that it fails.
    """
    tried = next((s for s in (service, *sidecars_of(view, service)) if s.is_on_trial), None)
    return f"the new version of {tried.spec.name} is in its first minute" if tried else ""


def backup_reason(view: StoreView, service_id: str) -> str:
    """A message that names a running backup, which keeps a service awake, or ""."""
    for group in related_groups(view, service_id):
        if any(op.kind is OperationKind.BACKUP for op in group.operations):
            return f"{group.title} is being backed up"
    return ""


def wake_command(
    view: StoreView,
    service: Service,
    traffic: TrafficTable,
    policies: PolicyIndex,
    timestamp: Instant,
) -> ScaleService | None:
    """The command that wakes a sleeping service, if needed, even while autoscaling is paused."""
    policy = None if service.spec.replicas else scaling_policy(service.spec)
    if policy is None or not policy.sleeps or is_stopped(view, service):
        return None
    if client := traffic.waiting_client(service.id):
        reason = f"a client at {client} waits"
    elif traffic.sleep_blockers and is_load_balanced(service.spec):
        reason = "a node would not notice its clients"
    else:
        reason = affinity_reason(view, policies, service.id) or sidecar_reason(view, service)
    if not reason:
        return None
    return _scale_command(service, Recommendation(policy.clamp(1), reason), timestamp)


def _scale_command(service: Service, result: Recommendation, timestamp: Instant) -> ScaleService:
    message = f"{service.spec.replicas} -> {result.replicas}: {result.reason}"
    status = replace(service.scaling or ScalingStatus(), at=timestamp, message=message)
    return ScaleService(
        id=service.id, expect=service.version, replicas=result.replicas, status=status
    )


# --- explanation --------------------------------------------------------------------------------


def scaling_notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines about autoscaling in ``service why`` that follow from the replicated state."""
    policy = scaling_policy(service.spec)
    status = service.scaling or ScalingStatus()
    if policy is None:
        return
    targets = (f"{t.metric} {format_figure(*t)} per task" for t in policy.targets)
    sleep = [f"sleeps after {_format_seconds(policy.idle)} idle"] if policy.sleeps else []
    yield ", ".join((f"{policy.minimum} to {policy.maximum} replicas", *targets, *sleep))
    if is_stopped(view, service):
        return
    if not view.supports(capabilities.AUTOSCALING):
        yield "autoscaling waits until all managers run this release of swarmlet"
    elif not service.spec.replicas and policy.sleeps:
        yield "asleep until it is needed"
    elif not service.spec.replicas:
        command = f"swarmlet service scale {service.spec.name}={policy.minimum}"
        yield f"stopped by hand; to resume: {command}"
    elif policy.paused:
        resume = change_advice(service.spec, label_change({PAUSED: "false"}))
        yield f"paused; to resume: {resume}"
    elif status.manual:
        verb = "shrink" if status.manual > 0 else "grow"
        since = format_time(status.manual_at)
        hold = _format_seconds(policy.hold)
        yield f"scaled by hand at {since}, so it does not {verb} for {hold}"
    if status.message:
        yield f"last change at {format_time(status.at)}, {status.message}"
    if status.problem:
        yield f"problem: {status.problem}"


def _format_seconds(seconds: float) -> str:
    return format_duration(round(seconds * SECOND))


# --- scaling replay -------------------------------------------------------------------------------

# It assumes that the total load does not depend on the number of tasks, and that tasks start at
# once.

#: For each metric, the total of a service at multiples of PAST_STEP. "tasks" is how many ran, and
#: "idle" the seconds without traffic.
LoadHistory = Mapping[str, Mapping[Instant, float]]


def summarize(history: LoadHistory) -> Iterator[MetricSummary]:
    """The median and the peak of each metric."""
    tasks = history.get("tasks", {})
    for metric, series in history.items():
        if metric in {"tasks", "idle"} or not series:
            continue
        totals = sorted(series.values())
        shares = sorted(total / (tasks.get(at) or 1) for at, total in series.items())
        middle = len(totals) // 2
        figures = (totals[middle], totals[-1], shares[middle], shares[-1])
        median, peak, task_median, task_peak = (format_figure(metric, value) for value in figures)
        seconds = len(totals) * PAST_STEP // SECOND
        yield MetricSummary(metric, seconds, median, peak, task_median, task_peak)


def replay(policy: ScalingPolicy, history: LoadHistory) -> Iterator[ReplayStep]:
    """Run a policy over the load history, and yield its replicas for each PAST_STEP."""
    metrics = [target.metric for target in policy.targets]
    # A policy without a target only sleeps and wakes, so its history is that of the idle time.
    times = [at for metric in metrics or ["idle"] for at in history.get(metric, ())]
    if not times:
        return
    tasks = history.get("tasks", {})
    scaler = ServiceScaler(policy)
    next_decision = 0.0
    replicas = policy.clamp(int(tasks.get(min(times), 0)))
    for at in map(Instant, range(min(times), max(times) + 1, PAST_STEP)):
        now = at // SECOND
        totals = {metric: history.get(metric, {}).get(at) for metric in metrics}
        idle = history.get("idle", {}).get(at)
        before = replicas
        reason = ""
        has_client = idle is not None and idle < policy.idle
        if not replicas and has_client:
            # The leader wakes a service for a client at once, outside the autoscaler's decisions.
            replicas = policy.clamp(1)
            reason = "a client waits"
        elif now >= next_decision:
            readings = {metric: _past_reading(total, replicas) for metric, total in totals.items()}
            replicas, reason, _ = scaler.recommend(replicas, ServiceLoad(readings, idle), now)
            next_decision = now + policy.interval
        yield ReplayStep(
            time=now,
            before=before,
            replicas=replicas,
            actual=int(tasks.get(at, 0)),
            overloaded=_is_overloaded(policy, totals, replicas),
            reason=reason if replicas != before else "",
        )


def _past_reading(total: float | None, replicas: int) -> MetricReading:
    if total is None or total < 0:
        return MetricReading(error="no figures")  # as a load of 0, a gap would shrink the service
    return MetricReading(total, replicas or 1)


def _is_overloaded(
    policy: ScalingPolicy, totals: Mapping[str, float | None], replicas: int
) -> bool:
    """Whether the tasks of a service that is awake exceed a target by more than the tolerance."""
    if not replicas:
        return False
    capacity = replicas * (1 + policy.tolerance)
    return any((totals[t.metric] or 0) > t.value * capacity for t in policy.targets)


def scaling_times(service: Service) -> Iterator[tuple[str, Instant]]:
    """Yield each time that :func:`scaling_notes` may mention, as its text and its instant."""
    if status := service.scaling:
        for instant in (status.manual_at, status.at):
            yield format_time(instant), instant
