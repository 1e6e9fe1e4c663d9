"""The labels ``swarmlet.scale.*``, and the policy that they stand for (docs/autoscaling.md)."""

import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from swarmlet.model.https.routes import HOSTS, has_routes
from swarmlet.model.labels import Label, LabelGroup
from swarmlet.model.naming import SCALE_CURRENT_LABEL, SCALE_MAX_LABEL
from swarmlet.model.prometheus import PROMETHEUS, PrometheusServer, parse_query
from swarmlet.model.quantities import (
    NANOS,
    parse_bool,
    parse_count,
    parse_cpus,
    parse_duration,
    parse_percent,
    parse_size,
    quote_input,
)
from swarmlet.model.since import SwarmletRelease
from swarmlet.model.specs import ServiceSpec

#: Maximum tasks of one service: ten times what a large cluster runs, to catch typing errors.
MAX_REPLICAS: Final = 100_000


#: The API adds this label to what clients read, and never stores it (control/autoscaling/).
CURRENT_LABEL: Final = SCALE_CURRENT_LABEL


class ScalingTarget(NamedTuple):
    """An autoscaling target per task. If given as a percentage, ``base`` is the amount of 100%."""

    metric: str
    value: float
    base: float = 0


class ScalingLimit(NamedTuple):
    """A rate limit for scaling: a number of ``tasks``, or a ``share`` of them, per ``period``."""

    tasks: int
    share: float
    period: float  # seconds


class ScalingPolicy(NamedTuple):
    """How a service is scaled. Times are seconds."""

    minimum: int
    maximum: int
    targets: tuple[ScalingTarget, ...]
    query: tuple[PrometheusServer, str] | None
    tolerance: float
    interval: float
    warmup: float
    up_window: float
    down_window: float
    up_limits: tuple[ScalingLimit, ...]
    down_limits: tuple[ScalingLimit, ...]
    hold: float
    idle: float
    paused: bool

    @property
    def sleeps(self) -> bool:
        """Whether the service has no task while it is idle."""
        return self.minimum == 0

    @property
    def needs_traffic(self) -> bool:
        """Whether nodes must count the service's connections."""
        return self.sleeps or any(t.metric in {"connections", "rate"} for t in self.targets)

    @property
    def needs_usage(self) -> bool:
        return any(target.metric in {"cpu", "memory"} for target in self.targets)

    @property
    def needs_requests(self) -> bool:
        return any(target.metric == "requests" for target in self.targets)

    def clamp(self, replicas: int) -> int:
        """Limit ``replicas`` to min (at least 1) and max; a policy without metrics gets max."""
        return min(max(replicas, self.minimum, 1), self.maximum) if self.targets else self.maximum


# --- values -------------------------------------------------------------------------------------


def _replicas(text: str, lowest: int = 0) -> int:
    if not lowest <= parse_count(text) <= MAX_REPLICAS:
        raise ValueError(f"must be between {lowest} and {MAX_REPLICAS}")
    return int(text)


def _number(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not 1e-9 <= number <= 1e18:
        raise ValueError(f"a number above 0 is wanted, not {quote_input(text)}")
    return number


def _amount(parse: Callable[[str], int], text: str) -> tuple[int, float]:
    """Parse an amount or a percentage as (amount, share); one of the two is 0."""
    amount = (0, parse_percent(text)) if "%" in text else (parse(text), 0.0)
    if not any(amount):
        raise ValueError("must be above 0")
    return amount


def _seconds(text: str, shortest: str = "0s", longest: str = "1h") -> float:
    nanos = parse_duration(text)
    if not parse_duration(shortest) <= nanos <= parse_duration(longest):
        raise ValueError(f"must be between {shortest} and {longest}")
    return nanos / NANOS


def _tolerance(text: str) -> float:
    if (share := parse_percent(text)) > 0.5:
        raise ValueError("must be between 0% and 50%")
    return share


def _limits(text: str) -> tuple[ScalingLimit, ...]:
    parts = [part.strip().split("/") for part in text.split(",", 2)]
    if len(parts) > 2 or any(len(part) != 2 for part in parts):
        raise ValueError(
            f"one or two limits such as 2/1m,50%/1m are wanted, not {quote_input(text)}"
        )
    return tuple(
        ScalingLimit(*_amount(parse_count, amount), _seconds(period, "1s"))
        for amount, period in parts
    )


# --- labels -------------------------------------------------------------------------------------

_T = TypeVar("_T")


def _label(
    name: str, parse: Callable[[str], _T], metavar: str, text: str, *, since: SwarmletRelease
) -> Label[_T]:
    return Label(
        name, parse, name.replace("swarmlet.scale.", "--scale-"), metavar, text, since=since
    )


MIN: Final = _label(
    "swarmlet.scale.min",
    _replicas,
    "N",
    "Fewest replicas; with 0, it sleeps while idle.",
    since="0.2",
)
MAX: Final = _label(
    SCALE_MAX_LABEL,
    partial(_replicas, lowest=1),
    "N",
    "Most replicas when autoscaling.",
    since="0.2",
)
CPU: Final = _label(
    "swarmlet.scale.cpu",
    partial(_amount, parse_cpus),
    "TARGET",
    "CPU per task: 60% or 0.5.",
    since="0.2",
)
MEMORY: Final = _label(
    "swarmlet.scale.memory",
    partial(_amount, parse_size),
    "TARGET",
    "Memory per task: 80% or 256M.",
    since="0.2",
)
CONNECTIONS: Final = _label(
    "swarmlet.scale.connections", _number, "N", "Open connections per task.", since="0.2"
)
RATE: Final = _label(
    "swarmlet.scale.rate", _number, "N", "New connections a second per task.", since="0.2"
)
REQUESTS: Final = _label(
    "swarmlet.scale.requests",
    _number,
    "N",
    "HTTP requests a second per task; needs a route.",
    since="0.3",
)
QUERY: Final = _label(
    "swarmlet.scale.query",
    parse_query,
    "PROMQL",
    "Query for the load of the whole service.",
    since="0.2",
)
QUERY_TARGET: Final = _label(
    "swarmlet.scale.query-target",
    _number,
    "N",
    "Target per task for the query's result (default 1).",
    since="0.2",
)
TOLERANCE: Final = _label(
    "swarmlet.scale.tolerance",
    _tolerance,
    "PERCENT",
    "Deviation to ignore (default 10%).",
    since="0.2",
)
INTERVAL: Final = _label(
    "swarmlet.scale.interval",
    partial(_seconds, shortest="1s"),
    "TIME",
    "Time between decisions (default 10s).",
    since="0.2",
)
WARMUP: Final = _label(
    "swarmlet.scale.warmup",
    _seconds,
    "TIME",
    "Time until a new task counts (default 30s).",
    since="0.2",
)
UP_WINDOW: Final = _label(
    "swarmlet.scale.up-window", _seconds, "TIME", "Wait before growing (default 0s).", since="0.2"
)
DOWN_WINDOW: Final = _label(
    "swarmlet.scale.down-window",
    _seconds,
    "TIME",
    "Wait before shrinking (default 5m).",
    since="0.2",
)
UP_LIMIT: Final = _label(
    "swarmlet.scale.up-limit", _limits, "N/TIME", "Fastest growth: 2/1m or 50%/1m.", since="0.2"
)
DOWN_LIMIT: Final = _label(
    "swarmlet.scale.down-limit",
    _limits,
    "N/TIME",
    "Fastest shrinking: 2/1m or 50%/1m.",
    since="0.2",
)
HOLD: Final = _label(
    "swarmlet.scale.hold",
    partial(_seconds, longest="1w"),
    "TIME",
    "How long manual scaling lasts (default 15m).",
    since="0.2",
)
IDLE: Final = _label(
    "swarmlet.scale.idle",
    partial(_seconds, shortest="5s", longest="4w"),
    "TIME",
    "Idle time before it sleeps (default 10m).",
    since="0.2",
)
PAUSED: Final = _label(
    "swarmlet.scale.paused", parse_bool, "", "Measure, but do not autoscale.", since="0.2"
)

_LABELS: Final[tuple[Label[Any], ...]] = (
    MIN, MAX, CPU, MEMORY, CONNECTIONS, RATE, REQUESTS, QUERY, QUERY_TARGET, TOLERANCE, INTERVAL,
    WARMUP, UP_WINDOW, DOWN_WINDOW, UP_LIMIT, DOWN_LIMIT, HOLD, IDLE, PAUSED,
)  # fmt: skip

_UP_LIMITS: Final = (ScalingLimit(4, 0, 15), ScalingLimit(0, 1, 15))


def replica_range(labels: Mapping[str, str]) -> tuple[int, int] | None:
    """The minimum and maximum replicas; None if the labels do not enable autoscaling."""
    if MIN.name not in labels and MAX.name not in labels:
        return None
    return MIN.get(labels, 1), MAX.get(labels, 1)


def scaling_policy(spec: ServiceSpec) -> ScalingPolicy | None:
    """The scaling policy of a service; None if it has none, or an invalid one."""
    labels = spec.labels
    bounds = replica_range(labels)
    if bounds is None:
        return None
    is_malformed = any(label.name in labels and label.read(labels) is None for label in _LABELS)
    if is_malformed or any(_problems(spec)):
        return None
    server, query = PROMETHEUS.read(labels), QUERY.read(labels)
    return ScalingPolicy(
        *bounds,
        targets=tuple(_targets(spec)),
        query=(server, query) if server and query else None,
        tolerance=TOLERANCE.get(labels, 0.1),
        interval=INTERVAL.get(labels, 10),
        warmup=WARMUP.get(labels, 30),
        up_window=UP_WINDOW.get(labels, 0),
        down_window=DOWN_WINDOW.get(labels, 300),
        up_limits=UP_LIMIT.get(labels, _UP_LIMITS),
        down_limits=DOWN_LIMIT.get(labels, ()),
        hold=HOLD.get(labels, 900),
        idle=IDLE.get(labels, 600),
        paused=bool(PAUSED.read(labels)),
    )


def is_asleep(spec: ServiceSpec) -> bool:
    """Whether the service is scaled to zero and wakes on demand."""
    policy = None if spec.replicas else scaling_policy(spec)
    return policy is not None and policy.sleeps


def is_switched_off(spec: ServiceSpec) -> bool:
    """Whether the service is scaled to zero, and no client can wake it."""
    return not (spec.is_global or spec.replicas or is_asleep(spec))


def is_load_balanced(spec: ServiceSpec) -> bool:
    """Whether the service has clients, and all of them pass a node's load balancer."""
    has_clients = bool(spec.ports or spec.effective_networks) or has_routes(spec)
    return has_clients and not spec.is_dnsrr and not spec.has_host_ports


def _targets(spec: ServiceSpec) -> Iterator[ScalingTarget]:
    reserved, limits = spec.task_template.reservations, spec.task_template.limits
    for metric, amount, base in (
        ("cpu", CPU.read(spec.labels), reserved.nano_cpus or limits.nano_cpus),
        ("memory", MEMORY.read(spec.labels), reserved.memory_bytes or limits.memory_bytes),
    ):
        if amount is not None:
            absolute, share = amount
            yield ScalingTarget(metric, absolute or share * base, base if share else 0)
    for metric, label in (("connections", CONNECTIONS), ("rate", RATE), ("requests", REQUESTS)):
        if value := label.read(spec.labels):
            yield ScalingTarget(metric, value)
    if QUERY.name in spec.labels:
        yield ScalingTarget("query", QUERY_TARGET.get(spec.labels, 1))


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    labels, targets = spec.labels, list(_targets(spec))
    bounds = replica_range(labels)
    if bounds is None:
        return
    minimum, maximum = bounds
    first = MIN.name if MIN.name in labels else MAX.name
    if spec.is_global or spec.is_job:
        yield first, "only a replicated service can be autoscaled"
    elif MAX.name not in labels and (targets or minimum or spec.replicas > 1):
        yield first, f"needs {MAX.name}, the most replicas that the service may have"
    elif minimum > maximum:
        yield first, f"must not be above {MAX.name} ({maximum})"
    elif minimum and not targets:
        names = "swarmlet.scale.cpu, .memory, .connections, .rate, .requests or .query"
        yield first, f"needs a target: {names}"
    elif not minimum and not is_load_balanced(spec) and QUERY.name not in labels:
        yield (
            first,
            (
                "nothing could wake the service: 0 needs a published port or a network, without "
                f"host-mode ports or dnsrr, or else {QUERY.name}"
            ),
        )
    for target in targets:
        if reason := _target_problem(spec, target):
            yield f"swarmlet.scale.{target.metric}", reason


def _target_problem(spec: ServiceSpec, target: ScalingTarget) -> str:
    if not target.value:
        return (
            f"a percentage needs a {target.metric} reservation or limit; set one, or give an amount"
        )
    if target.metric == "query" and PROMETHEUS.read(spec.labels) is None:
        return f"needs {PROMETHEUS.name}, the URL of a Prometheus server"
    if target.metric == "requests" and not has_routes(spec):
        return f"only the requests of a route are counted; set {HOSTS.name}, or use {RATE.name}"
    if target.metric in {"connections", "rate"} and not is_load_balanced(spec):
        return "needs a published port or a network, without host-mode ports or dnsrr"
    return ""


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    labels, limits = spec.labels, spec.task_template.limits
    if replica_range(labels) is None:
        first = next(label.name for label in _LABELS if label.name in labels)
        yield first, f"has no effect without {MIN.name}=0 or {MAX.name}"
    elif IDLE.name in labels and MIN.get(labels, 1):
        yield IDLE.name, f"has no effect without {MIN.name}=0"
    for metric, value, base in _targets(spec):
        name = f"swarmlet.scale.{metric}"
        limit = {"cpu": limits.nano_cpus, "memory": limits.memory_bytes}.get(metric)
        if not base and (
            (metric == "cpu" and value >= 20 * NANOS) or (metric == "memory" and 0 < value <= 100)
        ):
            yield name, f"is an absolute amount; did you mean {labels[name]}%?"
        elif not base and metric == "memory" and 0 < value < 1 << 20 and labels[name].isdecimal():
            yield name, f"is a number of bytes; did you mean {labels[name]}M?"
        elif limit and value * (1 + TOLERANCE.get(labels, 0.1)) >= limit:
            yield name, "the limit of a task is too low for this target: the service never grows"


GROUP: Final = LabelGroup(_LABELS, _problems, _warnings)


# --- scaling report -------------------------------------------------------------------------------


class MetricSummary(msgspec.Struct, frozen=True, rename="pascal"):
    """Median and peak of a metric over the last ``seconds``, for the service and per task."""

    metric: str
    seconds: int
    median: str
    peak: str
    task_median: str
    task_peak: str


class ReplayStep(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """Ten seconds of the autoscaler's dry run, at Unix ``time``.

    ``actual`` counts the tasks that really ran.
    """

    time: int
    before: int
    replicas: int
    actual: int
    overloaded: bool
    reason: str


class ScalingReport(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The autoscaler's current figures (``notes``), or a dry run with its warnings in ``notes``."""

    notes: tuple[str, ...] = ()
    metrics: tuple[MetricSummary, ...] = ()
    steps: tuple[ReplayStep, ...] = ()
