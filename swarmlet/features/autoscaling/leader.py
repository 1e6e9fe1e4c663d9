"""The leader's autoscaler: it collects load, and commits what ``control.autoscaler`` decides.

Without an autoscaled service it has no timer. Services with the same interval are measured
together, so each node gets one request for all of them.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from typing import Final

import trio

from swarmlet.control.autoscaling import autoscaler, sleepers
from swarmlet.control.autoscaling.autoscaler import (
    ServiceLoad,
    ServiceScaler,
    affinity_reason,
    backup_reason,
    sidecar_reason,
    trial_reason,
    wake_command,
)
from swarmlet.control.autoscaling.task_load import LoadCounter, MetricReading, failing_slots
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.features import prometheus
from swarmlet.features.base import FeatureContext
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model import capabilities
from swarmlet.model.autoscaling import (
    ScalingPolicy,
    ScalingReport,
    is_load_balanced,
    scaling_policy,
)
from swarmlet.model.dashboard import HOUR_SAMPLES, PAST_STEP, TaskUsage
from swarmlet.model.prometheus import QueryFailed
from swarmlet.model.specs import ServiceSpec
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime.clock import SECOND, Instant, next_tick
from swarmlet.runtime.pacing import RateLimiter, run_step, run_steps
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import ScaleService
from swarmlet.state.sidecars import main_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import ChangeSet, StoreView

#: Rate limit of Prometheus queries: per second, and in a burst.
QUERY_RATE: Final = 200
QUERY_BURST: Final = 8

#: Seconds before a wake-up that was refused is proposed again.
WAKE_RETRY: Final = 0.05

SCALE_MIN: Final = Metric(
    "swarmlet_autoscaler_min_replicas", "Fewest replicas (leader only).", ("service",)
)
SCALE_MAX: Final = Metric(
    "swarmlet_autoscaler_max_replicas", "Most replicas (leader only).", ("service",)
)
SCALE_LOAD: Final = Metric(
    "swarmlet_autoscaler_load_ratio",
    "Load per task, divided by its target (leader only).",
    ("service", "metric"),
)
SCALE_PROBLEM: Final = Metric(
    "swarmlet_autoscaler_problem",
    "1 while figures are missing or the maximum is too low (leader only).",
    ("service",),
)


def _missing_history(policy: ScalingPolicy, history: autoscaler.LoadHistory) -> str:
    """The names of the metrics that the policy needs and the history lacks, or ""."""
    missing = ["connections"] if policy.needs_traffic and not history.get("rate") else []
    missing += ["requests"] if policy.needs_requests and not history.get("requests") else []
    return " and ".join(missing)


class Autoscaler(LeaderTask):
    def __init__(self, leader: LeaderContext, _node: FeatureContext) -> None:
        self._replica = leader.replica
        self._committer = leader.committer
        self._usage = leader.usage
        self._traffic = leader.traffic
        self._now = leader.now
        self._dirty: set[str] = set()
        self._has_dirty = Wakeup()
        self._traffic.on_waiting = lambda service_id: self._mark_dirty({service_id})
        self._placement = PolicyIndex()
        self._scalers: dict[str, ServiceScaler] = {}
        #: Service IDs by scaling interval. Each interval here has a timer.
        self._by_interval: dict[float, set[str]] = {}
        self._measuring: set[str] = set()
        self._waking: set[str] = set()
        #: For dry runs, by service: the time, and the total of each metric of traffic.
        self._past_traffic: dict[str, deque[tuple[Instant, dict[str, float]]]] = {}
        self._queries = RateLimiter(rate=QUERY_RATE, burst=QUERY_BURST)

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        """Queue the services that a state change affects, so that the loop checks them."""
        if change.services:
            self._mark_dirty(change.services)

    def _mark_dirty(self, service_ids: set[str]) -> None:
        self._dirty |= service_ids
        self._has_dirty.set()

    async def run(self) -> None:
        """React to changed services and to waiting clients, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._has_dirty.take()
                while self._dirty:
                    await run_step(lambda: self._follow(self._dirty.pop(), nursery))

    def _follow(self, service_id: str, nursery: trio.Nursery) -> None:
        view = self._replica.view
        self._placement.update(view, [service_id], cluster=False)
        for partner in self._placement.affinities(view, service_id).required:
            self._wake_if_needed(partner, nursery)
        service, scaler = view.service(service_id), self._scalers.get(service_id)
        if service and (main := main_of(view, service)):
            self._wake_if_needed(main.id, nursery)
        policy = scaling_policy(service.spec) if service and not is_stopped(view, service) else None
        if scaler is not None and scaler.policy != policy:
            self._by_interval[scaler.policy.interval].remove(service_id)
            del self._scalers[service_id]
        if policy is None:
            self._past_traffic.pop(service_id, None)
            return
        if service_id not in self._scalers:
            self._scalers[service_id] = ServiceScaler(policy)
            self._past_traffic.setdefault(service_id, deque(maxlen=HOUR_SAMPLES))
            if policy.interval not in self._by_interval:
                nursery.start_soon(self._tick, policy.interval, nursery)
            self._by_interval.setdefault(policy.interval, set()).add(service_id)
        self._wake_if_needed(service_id, nursery)

    def _wake_if_needed(self, service_id: str, nursery: trio.Nursery) -> None:
        if service_id not in self._waking and self._wake_command(service_id):
            self._waking.add(service_id)
            nursery.start_soon(self._wake, service_id)

    def _wake_command(self, service_id: str) -> ScaleService | None:
        view = self._replica.view
        service = view.service(service_id)
        if service is None or not view.supports(capabilities.AUTOSCALING):
            return None
        return wake_command(view, service, self._traffic, self._placement, self._now())

    async def _wake(self, service_id: str) -> None:
        """Wake a sleeping service at once, without waiting for the next measurement."""
        while command := self._wake_command(service_id):
            await self._committer.submit(command).wait()
            await trio.sleep(WAKE_RETRY)
        self._waking.remove(service_id)

    async def _tick(self, interval: float, nursery: trio.Nursery) -> None:
        while service_ids := self._by_interval[interval]:
            tick = next_tick(trio.current_time(), interval)
            await trio.sleep_until(tick)
            if not self._replica.view.supports(capabilities.AUTOSCALING):
                continue
            due = {ident: self._scalers[ident] for ident in service_ids - self._measuring}
            usage = await self._usage.tasks([i for i, s in due.items() if s.policy.needs_usage])
            for ident, scaler in due.items():
                if scaler.policy.query:  # a server that hangs must delay no other service
                    self._measuring.add(ident)
                    nursery.start_soon(self._evaluate, ident, scaler, usage, tick)
                    await trio.lowlevel.checkpoint()
                else:
                    await self._evaluate(ident, scaler, usage, tick)
        del self._by_interval[interval]

    async def _evaluate(
        self, service_id: str, scaler: ServiceScaler, usage: Mapping[str, TaskUsage], tick: float
    ) -> None:
        policy = scaler.policy
        query = await self._query(policy)
        if (measured := self._replica.view.service(service_id)) is None:
            self._measuring.discard(service_id)
            return
        counter = LoadCounter(self._replica.view, measured, policy, self._now())
        await run_steps(self._read_tasks(service_id, usage, counter))

        def decide() -> None:
            view = self._replica.view
            service = view.service(service_id)
            if service is None or scaling_policy(service.spec) != policy:
                return
            readings = counter.readings()
            if query is not None:
                readings["query"] = query._replace(tasks=query.tasks * (service.spec.replicas or 1))
            if policy.needs_requests:
                readings["requests"] = self._read_requests(service_id, counter.serving)
            load = ServiceLoad(
                readings,
                math.inf,
                serving=counter.serving,
                busy=tuple(counter.busy),
                is_interrupted=counter.is_interrupted,
                failing=failing_slots(view, service),
            )
            is_metered = policy.needs_traffic and is_load_balanced(service.spec)
            if is_metered and policy.sleeps:
                idle = self._traffic.idle_for(view, service_id, trio.current_time())
                load = load._replace(idle=idle, sleep_problem=self._traffic.sleep_problem(view))
            if policy.sleeps:
                reason = affinity_reason(view, self._placement, service_id)
                reason = reason or sidecar_reason(view, service) or trial_reason(view, service)
                load = load._replace(
                    needed_for=reason or backup_reason(view, service_id),
                    data_nodes=sleepers.data_nodes(view, service),
                )
            command = scaler.decide(service, load, tick, self._now())
            if command := self._wake_command(service_id) or command:
                self._committer.submit(command)
            self._record_traffic(service_id, is_metered=is_metered)

        await run_step(decide)
        self._measuring.discard(service_id)

    async def _query(self, policy: ScalingPolicy) -> MetricReading | None:
        if policy.query is None:
            return None
        await self._queries.wait()
        try:
            prometheus.require_allowed(self._replica.view)
            value = await prometheus.query(*policy.query)
        except QueryFailed as exc:
            return MetricReading(error=exc.message)
        if value < 0:
            return MetricReading(error="the query returns a negative number")
        return MetricReading(value, 1)

    def _read_tasks(
        self, service_id: str, usage: Mapping[str, TaskUsage], counter: LoadCounter
    ) -> Iterator[None]:
        """Add the CPU, memory and traffic of a service's tasks to ``counter``, a task per step."""
        for task in list(self._replica.view.active_tasks(service_id)):
            figures: dict[str, float] = {}
            if task_usage := usage.get(task.id):
                figures |= {"cpu": task_usage.cpu, "memory": task_usage.memory}
            if traffic := self._traffic.of_task(task):
                figures |= {"connections": traffic.open, "rate": traffic.rate}
            counter.add(task, figures)
            yield None

    def _read_requests(self, service_id: str, serving: int) -> MetricReading:
        """The requests a second of a service's routes, which its ``serving`` tasks share."""
        table, view = self._traffic.requests, self._replica.view
        if not view.routes.of(service_id):
            return MetricReading(error="no route is in effect")
        problem = table.rate_problem(view, service_id, trio.current_time())
        return MetricReading(table.rate(service_id), serving, error=problem)

    def _record_traffic(self, service_id: str, *, is_metered: bool) -> None:
        past, view = self._past_traffic.get(service_id), self._replica.view
        step = Instant(self._now() // PAST_STEP * PAST_STEP)
        if past is None or (past and past[-1][0] == step):
            return
        totals: dict[str, float] = {}
        if is_metered:
            tasks = view.active_tasks(service_id)
            figures = list(filter(None, map(self._traffic.of_task, tasks)))
            connections = sum(f.open for f in figures)
            is_busy = connections or len(figures) < len(tasks)
            idle = 0 if is_busy else min((f.idle for f in figures), default=math.inf)
            totals = {
                "connections": connections,
                "rate": sum(f.rate for f in figures),
                "idle": idle,
            }
        if not (requests := self._read_requests(service_id, 0)).error:
            totals["requests"] = requests.total
        if totals:
            past.append((step, totals))

    # --- reports --------------------------------------------------------------------------------

    async def report(self, service_id: str, trial: ServiceSpec | None) -> ScalingReport:
        """A service's current load; with ``trial``, how that spec would have scaled it."""
        if trial is not None:
            return await self._dry_run(service_id, trial)
        scaler = self._scalers.get(service_id)
        if scaler is None or scaler.latest is None or not scaler.latest.reason:
            return ScalingReport()
        return ScalingReport(notes=(f"now: {scaler.latest.reason}",))

    async def _dry_run(self, service_id: str, spec: ServiceSpec) -> ScalingReport:
        policy, notes = scaling_policy(spec), list[str]()
        end = self._now() // PAST_STEP * PAST_STEP
        start = end - (HOUR_SAMPLES - 1) * PAST_STEP
        history = defaultdict[str, dict[Instant, float]](dict)

        def add(at: int, **totals: float) -> None:
            for metric, total in totals.items() if start <= at <= end else ():
                history[metric][Instant(at)] = total

        for at, used in (await self._usage.history(service_id)).items():
            add(at, cpu=used.cpu, memory=used.memory, tasks=used.tasks)
        for at, totals in self._past_traffic.get(service_id, ()):
            add(at, **totals)
        if not is_load_balanced(spec):
            history["idle"] = {Instant(at): math.inf for at in range(start, end + 1, PAST_STEP)}
        elif policy and (missing := _missing_history(policy, history)):
            notes.append(
                f"{missing} are counted only after the labels are set; to collect figures "
                "without scaling, set them with --scale-paused"
            )
        if policy and policy.query:
            step = PAST_STEP // SECOND
            try:
                prometheus.require_allowed(self._replica.view)
                values = await prometheus.query_range(
                    *policy.query, start=start // SECOND, end=end // SECOND, step=step
                )
                for seconds, value in values.items():
                    add(round(seconds) * SECOND, query=value)
            except QueryFailed as exc:
                notes.append(exc.message)
        steps = await run_steps(autoscaler.replay(policy, history) if policy else ())
        summaries = tuple(autoscaler.summarize(history))
        return ScalingReport(notes=tuple(notes), metrics=summaries, steps=tuple(steps))

    def metrics(self) -> Iterator[MetricSample]:
        for service_id, scaler in list(self._scalers.items()):
            if (service := self._replica.view.service(service_id)) is None:
                continue
            name, policy = service.spec.name, scaler.policy
            has_problem = bool(service.scaling and service.scaling.problem)
            yield MetricSample(SCALE_MIN, policy.minimum, (name,))
            yield MetricSample(SCALE_MAX, policy.maximum, (name,))
            yield MetricSample(SCALE_PROBLEM, has_problem, (name,))
            for metric, target, _ in policy.targets:
                if (reading := scaler.load.readings.get(metric)) and reading.tasks:
                    ratio = reading.total / reading.tasks / target
                    yield MetricSample(SCALE_LOAD, ratio, (name, metric))
