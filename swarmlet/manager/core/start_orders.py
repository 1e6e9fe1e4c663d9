"""Keeps track of what the tasks of each service with ``depends_on`` must wait for.

Nothing of this is stored: nodes get it with their tasks, and a new leader works it out again.
"""

from collections.abc import Iterable
from functools import partial

from swarmlet.control.start_order import awaited_tasks, start_needs
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.objects import NodeState, Service, Task
from swarmlet.model.specs import stack_of
from swarmlet.model.start_order import LONGEST_WAIT
from swarmlet.rpc.core.messages import StartOrder
from swarmlet.state.store import ChangeSet, StoreView


class StartOrders:
    """Tracks the dependencies that each service with ``depends_on`` is waiting for.

    Each method that records a change returns the IDs of the services to :meth:`refresh`.
    """

    def __init__(self) -> None:
        #: By service ID.
        self.current: dict[str, StartOrder] = {}
        self._stack_by_service: dict[str, str] = {}
        self._dependants_by_stack: dict[str, set[str]] = {}
        #: By node ID: the running tasks of which its present session has not yet told.
        self._unreported: dict[str, set[str]] = {}
        #: By the ID of a service that waits: since when it has awaited each task on its node.
        self._awaited_since: dict[str, dict[tuple[str, str], float]] = {}

    def on_change(self, view: StoreView, change: ChangeSet) -> set[str]:
        for service_id in change.services:
            self._index(service_id, view.service(service_id))
        if not self._stack_by_service:
            return set()
        if not all(map(view.service, change.services)):
            return set(self._stack_by_service)  # the stack of a removed service is not known
        on_nodes = (task for node_id in change.nodes for task in view.tasks_on_node(node_id))
        owners = {task.service_id for task in (*change.tasks.values(), *on_nodes)}
        return self._dependants(view, change.services | owners)

    def on_session(self, view: StoreView, node_id: str) -> set[str]:
        """Treat a reconnected node's tasks as unconfirmed until it has reported them.

        After a power cut, the state still has them as running.
        """
        tasks = view.tasks_on_node(node_id)
        self._unreported[node_id] = {task.id for task in tasks if task.is_up}
        dependants = self._dependants(view, (task.service_id for task in tasks))
        for service_id in dependants:
            # However long the node was off, its tasks get their time to come up.
            times = self._awaited_since.get(service_id, {})
            for task in tasks:
                times.pop((task.id, node_id), None)
        return dependants

    def on_report(self, view: StoreView, node_id: str, task_ids: Iterable[str]) -> set[str]:
        """Mark these tasks as confirmed, since their node's report of them is stored."""
        unreported = self._unreported.get(node_id)
        if not unreported:
            return set()
        reported = unreported.intersection(task_ids)
        unreported -= reported
        tasks = filter(None, map(view.task, reported))
        return self._dependants(view, (task.service_id for task in tasks))

    def refresh(self, view: StoreView, service_id: str, now: float) -> bool:
        """Recompute what a service's tasks must wait for. Returns whether that has changed."""
        service = view.service(service_id)
        if service is None or service_id not in self._stack_by_service:
            return False
        needs = start_needs(view, service)
        earlier = self._awaited_since.get(service_id, {})
        times = self._awaited_since[service_id] = {}
        awaited = set()
        for need in needs:
            for task in awaited_tasks(view, service, need, partial(self._is_known, view)):
                key = (task.id, task.node_id)
                times[key] = earlier.get(key, now)
                # Else a database that is lost for days would delay every restart of its clients.
                if now - times[key] < LONGEST_WAIT:
                    awaited.add(need.service)
        before = self.current.get(service_id)
        self.current[service_id] = StartOrder(needs=needs, awaited=tuple(sorted(awaited)))
        return self.current[service_id] != before

    def _is_known(self, view: StoreView, task: Task) -> bool:
        """Whether a task's stored status is its present one."""
        node = view.node(task.node_id)
        if node is None or node.status.state is NodeState.DOWN:
            return False
        return node.id in self._unreported and task.id not in self._unreported[node.id]

    def _index(self, service_id: str, service: Service | None) -> None:
        if stack := self._stack_by_service.pop(service_id, ""):
            self._dependants_by_stack[stack].remove(service_id)
            if not self._dependants_by_stack[stack]:
                del self._dependants_by_stack[stack]
        if service and DEPENDS_ON.name in service.spec.labels and stack_of(service.spec):
            stack = self._stack_by_service[service_id] = stack_of(service.spec)
            self._dependants_by_stack.setdefault(stack, set()).add(service_id)
        else:
            self.current.pop(service_id, None)
            self._awaited_since.pop(service_id, None)

    def _dependants(self, view: StoreView, service_ids: Iterable[str]) -> set[str]:
        """The IDs of the services that have ``depends_on`` and share a stack with a given one."""
        if not self._stack_by_service:
            return set()
        stacks = {stack_of(service.spec) for service in map(view.service, service_ids) if service}
        return {ident for stack in stacks for ident in self._dependants_by_stack.get(stack, ())}
