"""The table of each stack's versions. It also finds the version that last changed a service."""

from collections.abc import Callable, Iterator
from typing import Final

from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec, decode_spec, program_of, stack_of
from swarmlet.model.stacks import Deployment, ServiceChange
from swarmlet.runtime.clock import SECOND
from swarmlet.state.tables import KeyedTable

#: Tasks that a restart brings within this time after a version's end are still that version's.
#: The lack of a proof cannot replace this limit: a worker that ends after each batch never has one.
_RESTARTS_BELONG: Final = 60 * SECOND

_SpecPart = Callable[[ServiceSpec | None], object]


class HistoryTable(KeyedTable[tuple[Deployment, ...]]):
    """The deployments of each stack, the oldest first."""

    def __init__(self, *, since: int) -> None:
        super().__init__(tuple[Deployment, ...], since=since)

    def of_service(self, service: Service) -> Deployment | None:
        """The stack's version that deployed what a service runs now; None if none did."""
        # Else a restart right after a deployment would save a bad version from its verdict.
        brought = self._last_to_change(service, program_of)
        if brought and _has_written(brought, service, program_of):
            status = service.update_status
            restarted_at = status.started_at if status else service.updated_at
            if brought.state.is_open or restarted_at < brought.ended_at + _RESTARTS_BELONG:
                return brought
        version = self.last_to_replace_tasks(service)
        # The service has rolled itself back since, or somebody has restarted it.
        return version if version and _has_written(version, service, _tasks_of) else None

    def last_to_replace_tasks(self, service: Service) -> Deployment | None:
        """The newest version that has created a service, or has asked for other tasks of it."""
        return self._last_to_change(service, _tasks_of)

    def run_to_outlast(self, spec: ServiceSpec) -> int:
        """:attr:`.ServiceChange.run_to_outlast` of the last write that replaced these settings."""
        history = reversed(self.get(stack_of(spec), ()))
        changes = [each.changes[spec.name] for each in history if spec.name in each.changes]
        if not any(change.run_to_outlast for change in changes):
            return 0  # spares most services the decoding of their history
        program = program_of(spec)
        same = (change for change in changes if program_of(decode_spec(change.before)) == program)
        return next(same, ServiceChange()).run_to_outlast

    def _last_to_change(self, service: Service, part: _SpecPart) -> Deployment | None:
        for version in reversed(self.get(stack_of(service.spec), ())):
            change = version.changes.get(service.spec.name, ServiceChange())
            if part(decode_spec(change.before)) != part(decode_spec(change.after)):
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


def _has_written(version: Deployment, service: Service, part: _SpecPart) -> bool:
    return part(decode_spec(version.changes[service.spec.name].after)) == part(service.spec)
