"""The autoscaler's dry run: what a policy would have done with the load of the past.

It assumes that the total load does not depend on the number of tasks, and that tasks start at once.
"""

from collections.abc import Iterator, Mapping

from swarmlet.control.autoscaler import ServiceLoad, ServiceScaler, format_figure
from swarmlet.control.task_load import MetricReading
from swarmlet.model.board import PAST_STEP
from swarmlet.model.scaling import ScalingPolicy
from swarmlet.model.scaling_report import MetricSummary, ReplayStep
from swarmlet.runtime.clock import SECOND, Instant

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
    times = [at for metric in metrics or ["idle"] for at in history.get(metric, ())]
    if not times:
        return
    tasks, scaler, due = history.get("tasks", {}), ServiceScaler(policy), 0.0
    replicas = policy.clamp(int(tasks.get(min(times), 0)))
    for at in map(Instant, range(min(times), max(times) + 1, PAST_STEP)):
        before, reason, now = replicas, "", at // SECOND
        totals = {metric: history.get(metric, {}).get(at) for metric in metrics}
        idle = history.get("idle", {}).get(at)
        if not replicas and idle is not None and idle < policy.idle:
            replicas, reason = policy.clamp(1), "a client waits"
        elif now >= due:
            readings = {
                metric: MetricReading(error="no figures")
                if total is None or total < 0
                else MetricReading(total, replicas or 1)
                for metric, total in totals.items()
            }
            replicas, reason, _ = scaler.recommend(replicas, ServiceLoad(readings, idle), now)
            due = now + policy.interval
        capacity = replicas * (1 + policy.tolerance)
        yield ReplayStep(
            time=now,
            before=before,
            replicas=replicas,
            actual=int(tasks.get(at, 0)),
            overloaded=replicas > 0
            and any((totals[t.metric] or 0) > t.value * capacity for t in policy.targets),
            reason=reason if replicas != before else "",
        )
