"""The table of each stack's versions, and which of them has brought a service."""

from collections.abc import Iterator

from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.stacks import Deployment, ServiceChange
from swarmlet.state.tables import KeyedTable


class HistoryTable(KeyedTable[tuple[Deployment, ...]]):
    """The deployments of each stack, the oldest first."""

    def __init__(self, *, since: int) -> None:
        super().__init__(tuple[Deployment, ...], since=since)

    def of_service(self, service: Service) -> Deployment | None:
        """The version that has asked for a service's present tasks; None if no version has."""
        version = self.last_to_replace_tasks(service)
        written = decode_spec(version.changes[service.spec.name].after) if version else None
        # The service has rolled itself back since, or somebody has restarted it.
        return version if _tasks_of(written) == _tasks_of(service.spec) else None

    def last_to_replace_tasks(self, service: Service) -> Deployment | None:
        """The newest version that has created a service, or has asked for other tasks of it."""
        for version in reversed(self.get(stack_of(service.spec), ())):
            change = version.changes.get(service.spec.name, ServiceChange())
            if _tasks_of(decode_spec(change.before)) != _tasks_of(decode_spec(change.after)):
                return version
        return None

    def changes_beside(
        self, service: Service, after: int
    ) -> Iterator[tuple[Deployment, str, ServiceChange]]:
        """What the versions ``after`` a number have done to a stack's other services, by name."""
        for later in self[stack_of(service.spec)]:
            for name, change in later.changes.items() if later.number > after else ():
                if name != service.spec.name and change.before != change.after:
                    yield later, name, change


def _tasks_of(spec: ServiceSpec | None) -> object:
    return (spec.template, spec.ports) if spec else None
