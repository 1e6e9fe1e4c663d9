"""The leader's report on an autoscaled service, in the API's format."""

import msgspec


class MetricSummary(msgspec.Struct, frozen=True, rename="pascal"):
    """Median and peak of a metric over the last ``seconds``, for the service and per task."""

    metric: str
    seconds: int
    median: str
    peak: str
    task_median: str
    task_peak: str


class ReplayStep(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """Ten seconds of a dry run, at Unix ``time``. ``actual`` counts the tasks that really ran."""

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
