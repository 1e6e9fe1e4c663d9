"""The leader's table of HTTP requests, added up over the proxies of all nodes.

As in :mod:`..traffic`, nothing is replicated, and a report is valid while its session lasts.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from swarmlet.model.https.requests import NO_REQUESTS, RequestCounts, RouteLoad, sum_counts
from swarmlet.model.objects import Task
from swarmlet.state.store import StoreView

#: Seconds for which a node that is down may still serve requests: its proxy outlives its daemon.
SERVES_WHILE_DOWN: Final = 300.0


class _NodeRequests(NamedTuple):
    routes: Mapping[str, Mapping[str, RouteLoad]]
    tasks: Mapping[str, RequestCounts]
    is_complete: bool


class RequestTable:
    """The latest request report of each connected node, and the totals of tasks in releases."""

    def __init__(self) -> None:
        self._nodes: dict[str, _NodeRequests] = {}
        self._task_totals: dict[str, RequestCounts] = {}
        self._prune_above = 0
        #: By node without a session: the services of its last complete report, and when it was
        #: first found down.
        self._last_services: dict[str, frozenset[str]] = {}
        self._down_since: dict[str, float] = {}

    def of_task(self, task: Task) -> RequestCounts:
        """A task's requests in releases under this leader. The totals never fall."""
        return self._task_totals.get(task.id, NO_REQUESTS)

    def rate(self, service_id: str) -> float:
        """The requests a second of all routes of a service."""
        reports = (node.routes.get(service_id, {}) for node in self._nodes.values())
        return sum(load.rate for routes in reports for load in routes.values())

    def active_services(self) -> set[str]:
        """The IDs of the services that had requests in the last minute."""
        return {service_id for node in self._nodes.values() for service_id in node.routes}

    def route_loads(self, service_id: str) -> dict[str, RouteLoad]:
        """The load of each route of a service that had requests in the last minute."""
        parts: dict[str, list[RouteLoad]] = {}
        for node in self._nodes.values():
            for name, load in node.routes.get(service_id, {}).items():
                parts.setdefault(name, []).append(load)
        return {
            name: RouteLoad(sum(x.rate for x in loads), sum_counts(x.counts for x in loads))
            for name, loads in parts.items()
        }

    def problem(self, view: StoreView) -> str:
        """A message that names a node which is not down and reports no requests, or ""."""
        down = view.down_nodes()
        for node in view.nodes():
            report = self._nodes.get(node.id)
            if node.id not in down and not (report and report.is_complete):
                return f"node {node.display_name} does not report its requests"
        return ""

    def rate_problem(self, view: StoreView, service_id: str, now: float) -> str:
        """Why a service's rate may be too low, or "". A node that was lost lately counts too."""
        down = view.down_nodes()
        self._down_since = {node_id: self._down_since.get(node_id, now) for node_id in down}
        for node in filter(None, map(view.node, sorted(down))):
            is_recent = now - self._down_since[node.id] < SERVES_WHILE_DOWN
            if is_recent and service_id in self._last_services.get(node.id, {service_id}):
                return f"node {node.display_name} is down, and may still serve requests"
        return self.problem(view)

    def record(
        self,
        view: StoreView,
        node_id: str,
        routes: Mapping[str, Mapping[str, RouteLoad]],
        tasks: Mapping[str, RequestCounts],
        *,
        is_complete: bool = True,
    ) -> None:
        """Replace the report of a node, and add the growth of its counts to the tasks' totals.

        The first report of a session adds nothing: its requests may have been counted before, or
        belong to an earlier step of a release.
        """
        before = self._nodes.get(node_id)
        self._nodes[node_id] = _NodeRequests(routes, tasks, is_complete)
        self._last_services.pop(node_id, None)
        self._down_since.pop(node_id, None)
        if before is None:
            return
        for task_id, counts in tasks.items():
            if growth := counts - before.tasks.get(task_id, NO_REQUESTS):
                self._task_totals[task_id] = self._task_totals.get(task_id, NO_REQUESTS) + growth
        if len(self._task_totals) > self._prune_above:
            self._task_totals = {t: c for t, c in self._task_totals.items() if view.task(t)}
            self._prune_above = 2 * len(self._task_totals)

    def forget(self, node_id: str) -> None:
        """Delete a node's report. What it has added to the totals of tasks stays."""
        report = self._nodes.pop(node_id, None)
        if report and report.is_complete:
            self._last_services[node_id] = frozenset(report.routes)
