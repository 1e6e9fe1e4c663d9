"""What the leader tells of an autoscaled service, as the API spells it."""

import msgspec


class MetricSummary(msgspec.Struct, frozen=True, rename="pascal"):
    """A metric over so many seconds of the past: of the whole service, and per task."""

    metric: str
    seconds: int
    median: str
    peak: str
    task_median: str
    task_peak: str


class ReplayStep(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """Ten seconds of a dry run. ``time`` is Unix time; ``actual`` tasks really ran."""

    time: int
    before: int
    replicas: int
    actual: int
    overloaded: bool
    reason: str


class ScalingReport(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The present figures in ``notes``, or a dry run with its warnings there."""

    notes: tuple[str, ...] = ()
    metrics: tuple[MetricSummary, ...] = ()
    steps: tuple[ReplayStep, ...] = ()
