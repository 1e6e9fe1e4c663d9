"""Defines the core Prometheus metrics. :mod:`swarmlet.obs.exposition` renders all metrics.

Each component keeps its own counters, which are read at each scrape. Label values are names of
services, nodes and the like, so their cardinality is bounded.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import accumulate
from typing import Final, NamedTuple

from swarmlet.runtime.clock import SECOND, WallClock

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class Metric(NamedTuple):
    """The definition of a metric. A name that ends with ``_total`` makes it a counter.

    The upper bounds of ``buckets`` make it a histogram.
    """

    name: str
    help: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()


class MetricSample(NamedTuple):
    """The current value of a metric, with its label values.

    For a histogram, ``value`` is the sum, and ``counts`` are cumulative, ending with that of all.
    """

    metric: Metric
    value: float
    labels: tuple[str, ...] = ()
    counts: tuple[int, ...] = ()


BUILD: Final = Metric(
    "swarmlet_build_info", "Always 1; its label has the daemon's version.", ("version",)
)
MEMBER: Final = Metric("swarmlet_node_active", "1 while this node is part of its cluster.")

API_CONNECTIONS: Final = Metric("swarmlet_api_connections", "Open connections of clients.")
API_REQUESTS: Final = Metric("swarmlet_api_requests_total", "Requests to the API.")
API_REFUSED: Final = Metric("swarmlet_api_refused_total", "API connections refused at the limit.")
API_FAILURES: Final = Metric(
    "swarmlet_api_failures_total", "Requests that failed because of an internal error."
)


RAFT_HAS_LEADER: Final = Metric(
    "swarmlet_raft_has_leader", "1 while this manager knows the leader."
)
RAFT_LEADS: Final = Metric("swarmlet_raft_leads", "1 while this manager is the leader.")
RAFT_TERM: Final = Metric("swarmlet_raft_term", "Current Raft term.")
RAFT_COMMIT: Final = Metric("swarmlet_raft_commit_index", "Last committed entry.")
RAFT_APPLIED: Final = Metric(
    "swarmlet_raft_applied_index", "Last entry that this manager has applied."
)
RAFT_LOG: Final = Metric("swarmlet_raft_log_bytes", "Size of the log in memory.")
RAFT_SYNCS: Final = Metric("swarmlet_raft_syncs_total", "Syncs of the log to disk.")
RAFT_SYNC_SECONDS: Final = Metric(
    "swarmlet_raft_sync_seconds_total", "Time spent on syncs of the log."
)
RAFT_LAG: Final = Metric(
    "swarmlet_raft_lag_entries",
    "Entries that a manager has not received yet, unless it is down (leader only).",
    ("node",),
)

LOOP_DECISIONS: Final = Metric(
    "swarmlet_loop_decisions_total", "Decisions of the leader's loops.", ("loop",)
)
LOOP_REFUSALS: Final = Metric(
    "swarmlet_loop_refusals_total", "Decisions that were out of date and made again.", ("loop",)
)
LOOP_SECONDS: Final = Metric("swarmlet_loop_seconds_total", "Time spent on decisions.", ("loop",))
SESSIONS: Final = Metric(
    "swarmlet_dispatcher_sessions", "Nodes that have a session with the leader."
)


NODES: Final = Metric("swarmlet_nodes", "Nodes by state (leader only).", ("state",))
TASKS: Final = Metric("swarmlet_tasks", "Tasks by state (leader only).", ("state",))
SERVICE_WANTED: Final = Metric(
    "swarmlet_service_tasks_wanted",
    "Tasks that should run, without those of jobs (leader only).",
    ("service",),
)
SERVICE_RUNNING: Final = Metric(
    "swarmlet_service_tasks_running",
    "Tasks that run, without those of jobs (leader only).",
    ("service",),
)


NETWORK_REPAIRS: Final = Metric(
    "swarmlet_network_repairs_total",
    "Changes by other programs to this node's network rules that swarmlet undid.",
)
NETWORK_FAILURES: Final = Metric(
    "swarmlet_network_failures_total", "Changes to network rules that the kernel refused."
)
NETWORK_FAILING: Final = Metric(
    "swarmlet_network_failing", "1 while the network rules of this node are not as they should be."
)

_TASK: Final = ("service", "task")
TASK_CPU: Final = Metric("swarmlet_task_cpu_seconds_total", "Processor time of a task.", _TASK)
TASK_MEMORY: Final = Metric(
    "swarmlet_task_memory_bytes", "Memory of a task, without caches.", _TASK
)
TASK_RECEIVED: Final = Metric(
    "swarmlet_task_received_bytes_total", "Network traffic to a task.", _TASK
)
TASK_SENT: Final = Metric("swarmlet_task_sent_bytes_total", "Network traffic from a task.", _TASK)
TASK_READ: Final = Metric("swarmlet_task_read_bytes_total", "Disk reads of a task.", _TASK)
TASK_WRITTEN: Final = Metric("swarmlet_task_written_bytes_total", "Disk writes of a task.", _TASK)

#: API latency; for a streamed response, the time until it begins.
_LATENCY: Final = Metric(
    "swarmlet_api_answer_seconds",
    "Time until an answer began.",
    ("resource",),
    # Reads take about a millisecond, writes some more, and no write more than two seconds.
    (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5),
)
_LATENCY_CREATED: Final = Metric(
    "swarmlet_api_answer_seconds_created",
    "When the histogram of a resource's answers began, in seconds since 1970.",
    ("resource",),
)


class RequestLatencies:
    """A histogram of the latency of API requests for each resource."""

    def __init__(self, clock: WallClock) -> None:
        self._clock = clock
        self._counts: dict[str, list[int]] = {}
        self._sums: dict[str, float] = {}
        self._created: dict[str, float] = {}

    def observe(self, resource: str, seconds: float) -> None:
        """Record the latency of a request. ``resource`` must have few distinct values."""
        if resource not in self._counts:
            self._counts[resource], self._sums[resource] = [0] * (len(_LATENCY.buckets) + 1), 0.0
            self._created[resource] = self._clock() / SECOND
        self._counts[resource][bisect_left(_LATENCY.buckets, seconds)] += 1
        self._sums[resource] += seconds

    def samples(self) -> Iterator[MetricSample]:
        for resource, counts in self._counts.items():
            yield MetricSample(
                _LATENCY, self._sums[resource], (resource,), tuple(accumulate(counts))
            )
            yield MetricSample(_LATENCY_CREATED, self._created[resource], (resource,))
