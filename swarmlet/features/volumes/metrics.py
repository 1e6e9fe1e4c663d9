"""Metrics of volumes, which the leader reports."""

import math
from collections.abc import Iterator
from typing import Final

from swarmlet.control.volumes import protection
from swarmlet.model.volumes import VolumeGroup
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

VOLUME_COPY_TIME: Final = Metric(
    "swarmlet_volume_copy_timestamp_seconds",
    "Time of the data in a copy (leader only).",
    ("volume", "node"),
)
VOLUME_BACKUP_TIME: Final = Metric(
    "swarmlet_volume_backup_timestamp_seconds",
    "Time of the last good backup (leader only).",
    ("volume",),
)
VOLUME_VERIFIED_TIME: Final = Metric(
    "swarmlet_volume_verified_timestamp_seconds",
    "When the service last started on a restored backup (leader only).",
    ("volume",),
)
VOLUME_AT_RISK: Final = Metric(
    "swarmlet_volume_at_risk_seconds",
    "Time of writes that the newest copy or backup lacks; +Inf without one (leader only).",
    ("volume", "protection"),
)
VOLUME_PROBLEMS: Final = Metric(
    "swarmlet_volume_problems",
    "Things that keep a volume from being protected as its settings ask (leader only).",
    ("volume",),
)
VOLUME_FAILURES: Final = Metric(
    "swarmlet_volume_failures", "Failures in a row (leader only).", ("volume", "operation")
)


def volume_metrics(view: StoreView, now: Instant) -> Iterator[MetricSample]:
    for group in view.volumes.ordered():
        for metric, value, labels, _ in _group_metrics(view, group, now):
            yield from (MetricSample(metric, value, (name, *labels)) for name in group.names)


def _group_metrics(view: StoreView, group: VolumeGroup, now: Instant) -> Iterator[MetricSample]:
    times = {node_name(view, copy.node_id): copy.data_at for copy in group.copies}
    for node, data_at in times.items():
        yield MetricSample(VOLUME_COPY_TIME, data_at / SECOND, (node,))
    if group.backed_up_at:
        yield MetricSample(VOLUME_BACKUP_TIME, group.backed_up_at / SECOND)
    if group.verified_at:
        yield MetricSample(VOLUME_VERIFIED_TIME, group.verified_at / SECOND)
    for result in group.results:
        yield MetricSample(VOLUME_FAILURES, result.failures, (result.kind,))
    if group.primary:
        copies = protection.complete_copies(group)
        ages = {
            "copy": protection.lacking_time(group, copies[0], now) if copies else math.inf,
            "backup": now - group.backed_up_at if group.backed_up_at else math.inf,
        }
        for kind, age in ages.items():
            yield MetricSample(VOLUME_AT_RISK, abs(age) / SECOND, (kind,))
    yield MetricSample(VOLUME_PROBLEMS, len(protection.all_problems(view, group, now)))
