"""The state as it will be after a change, for warnings that must come with the change itself.

A preview shares all tables with its source, and copies only those that it changes. Like its source,
it must not be kept across an ``await``.
"""

from collections import ChainMap
from collections.abc import Mapping

from msgspec.structs import replace

from swarmlet.model.objects import Node, Service, Task
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state.access import is_bound_to_managers, own_grants
from swarmlet.state.store import StoreView
from swarmlet.state.tables import NameIndex, copy_with


class Preview(StoreView):
    """A view with other nodes, grants or services. It is exact only about where tasks may run."""

    def __init__(self, source: StoreView) -> None:
        vars(self).update(vars(source))
        self._nodes = dict(self._nodes)
        self._down = set(self._down)
        self._services = dict(self._services)
        self._sidecars = dict(self._sidecars)
        self._tasks_by_node = dict(self._tasks_by_node)
        self.service_names = NameIndex(dict(self.service_names.owners))
        self.grants = copy_with(self.grants, rows=dict(self.grants.rows))
        self._updated_tasks: dict[str, Task] = {}
        vars(self).update(_tasks=ChainMap(self._updated_tasks, self._tasks))
        #: The IDs of the services that were changed, created or removed.
        self.changed_services: set[str] = set()

    def change_node(self, node: Node) -> None:
        self._nodes[node.id] = replace(node, role=node.spec.role)

    def remove_node(self, node_id: str) -> None:
        del self._nodes[node_id]
        self._down.discard(node_id)

    def change_grants(self, stack: str, values: dict[str, tuple[str, ...]]) -> None:
        self.grants.rows[stack] = replace(own_grants(self, stack), values=values)

    def write_services(
        self, specs: Mapping[str, ServiceSpec | None], *, by_deployer: bool = False
    ) -> None:
        """Create, update or remove services, by name. Their tasks count as updated in place."""
        for name, spec in specs.items():
            old = self.service_by_name(name)
            if old is not None:
                self._remove_service(old)
            if spec is not None:
                # Without a fallback, whose version a sidecar's new tasks would get.
                self._add_service(Service(id=old.id if old else name, spec=spec))
                self._record_author(spec, by_deployer=by_deployer)

    def _remove_service(self, old: Service) -> None:
        self.changed_services.add(old.id)
        del self._services[old.id]
        del self.service_names.owners[old.spec.name]
        if main := main_name(old.spec):
            self._sidecars[main] = dict(self._sidecars[main])
            del self._sidecars[main][old.id]

    def _add_service(self, service: Service) -> None:
        self.changed_services.add(service.id)
        self._services[service.id] = service
        self.service_names.owners[service.spec.name] = service.id
        if main := main_name(service.spec):
            self._sidecars[main] = {**self._sidecars.get(main, {}), service.id: service}
        for task in self.active_tasks(service.id):
            if task.spec.reservations != service.spec.task_template.reservations:
                self._update_task(replace(task, spec=service.spec.task_template))

    def _update_task(self, task: Task) -> None:
        self._updated_tasks[task.id] = task
        if task.node_id:
            self._tasks_by_node[task.node_id] = self._tasks_by_node[task.node_id] | {task.id: task}

    def _record_author(self, spec: ServiceSpec, *, by_deployer: bool) -> None:
        """Mark a deployer's service, as :func:`.access.record_write` will."""
        grants = own_grants(self, stack_of(spec))
        if by_deployer:
            names = (*grants.confined, spec.name)
        elif is_bound_to_managers(self, spec.template.effective_placement.constraints):
            names = tuple(name for name in grants.confined if name != spec.name)
        else:
            return
        self.grants.rows[stack_of(spec)] = replace(grants, confined=names)
