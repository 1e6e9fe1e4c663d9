"""The leader's table of the traffic of services. Times are seconds of a monotonic clock.

Nothing here is replicated: each node repeats its report in every new session. A node reports only
when its figures change, so they are valid for as long as its session lasts.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final

from swarmlet.control.https.requests import RequestTable
from swarmlet.model.networks import is_address
from swarmlet.model.objects import Task
from swarmlet.model.traffic import TaskTraffic
from swarmlet.state.store import StoreView

#: Why a node keeps all services awake.
OLD_RELEASE: Final = "it runs an older release of swarmlet"
NO_PACKET_LOG: Final = "see clients-not-noticed in its log"

#: The longest pause in seconds between two of TCP's connection attempts.
MAX_SYN_PAUSE: Final = 64.0


class TrafficTable:
    """The latest report of each connected node, for services whose record is ``metered``."""

    def __init__(self) -> None:
        #: Called with the identifier of a service when a node reports a client that waits for it.
        self.on_waiting: Callable[[str], None] = lambda _service_id: None
        #: Connected nodes that cannot wake a service, each with the reason.
        self.sleep_blockers: dict[str, str] = {}
        self.requests = RequestTable()
        self._tasks: dict[str, Mapping[str, TaskTraffic]] = {}
        #: By node: since when clients wait for each service.
        self._awaited: dict[str, dict[str, float]] = {}
        #: By service: a waiting client of each node, and the time of the last traffic.
        self._clients: dict[str, dict[str, str]] = {}
        self._active_at: dict[str, float] = {}
        self._prune_above = 0

    def of_task(self, task: Task) -> TaskTraffic | None:
        """The figures of a serving task; None if its node has not reported them."""
        return self._tasks.get(task.node_id, {}).get(task.id)

    def waiting_client(self, service_id: str) -> str:
        """The address of a client that waits for the service to get a task, or ""."""
        return next(iter(self._clients.get(service_id, {}).values()), "")

    def sleep_problem(self, view: StoreView) -> str:
        """A message that names a node which cannot wake services, so that none may sleep; or ""."""
        node = view.node(min(self.sleep_blockers, default=""))
        if node is None:
            return ""
        reason = self.sleep_blockers[node.id]
        return f"stays awake, because node {node.display_name} cannot wake it ({reason})"

    def idle_for(self, view: StoreView, service_id: str, now: float) -> float | None:
        """A service's seconds without traffic; None if unknown, or if a node could not wake it."""
        tasks = [t for t in view.active_tasks(service_id) if t.node_id not in view.down_nodes()]
        figures = [traffic for task in tasks if (traffic := self.of_task(task)) is not None]
        if self.waiting_client(service_id) or any(traffic.open for traffic in figures):
            return 0.0
        if self.sleep_blockers or not tasks or len(figures) < len(tasks):
            return None
        return max(0.0, now - self._active_at.get(service_id, now))

    def record(
        self,
        view: StoreView,
        node_id: str,
        tasks: Mapping[str, TaskTraffic],
        waiting: Mapping[str, str],
        now: float,
    ) -> None:
        """Replace the report of a node. Figures of other nodes' tasks are ignored."""
        awaited = self._awaited.get(node_id, {})
        self._forget_connections(node_id)
        for service_id in awaited.keys() - waiting.keys():
            # TCP doubles its pauses, so the next try may take as long as the client has waited.
            next_try = now + min(now - awaited[service_id], MAX_SYN_PAUSE)
            self._active_at[service_id] = max(self._active_at.get(service_id, now), next_try)
        own = [task for task in map(view.task, tasks) if task and task.node_id == node_id]
        self._tasks[node_id] = {task.id: tasks[task.id] for task in own}
        for task in own:
            known = self._active_at.get(task.service_id, -math.inf)
            self._active_at[task.service_id] = max(known, now - tasks[task.id].idle)
        if len(self._active_at) > self._prune_above:
            self._active_at = {s: at for s, at in self._active_at.items() if view.service(s)}
            self._prune_above = 2 * len(self._active_at)
        self._awaited[node_id] = {
            s: awaited.get(s, now)
            for s, client in waiting.items()
            if view.service(s) and is_address(client)
        }
        for service_id in self._awaited[node_id]:
            self._clients.setdefault(service_id, {})[node_id] = waiting[service_id]
            self.on_waiting(service_id)

    def forget(self, node_id: str) -> None:
        """Delete a node's reports of traffic and requests."""
        self.requests.forget(node_id)
        self._forget_connections(node_id)

    def _forget_connections(self, node_id: str) -> None:
        self.sleep_blockers.pop(node_id, None)
        self._tasks.pop(node_id, None)
        for service_id in self._awaited.pop(node_id, ()):
            del self._clients[service_id][node_id]
            if not self._clients[service_id]:
                del self._clients[service_id]
