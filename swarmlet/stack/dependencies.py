"""Which services of a stack wait for others (``depends_on``). Pure."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import islice
from typing import Final

from swarmlet.model.dependencies import Dependency, DependencyCondition
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.stack.merge import names_to_mapping, pairs_to_mapping
from swarmlet.stack.reader import FieldReader

#: Maximum dependency cycles that are reported; each search takes time.
MAX_CYCLES: Final = 20


def dependencies(services: FieldReader, namespace: str) -> dict[str, tuple[Dependency, ...]]:
    """The dependencies of each service, by its name in the cluster. Reports cycles."""
    by_service = {
        name: _parse_depends_on(services.child(name), services, namespace)
        for name in services.fields
    }
    graph = {
        f"{namespace}_{name}": {dependency.service for dependency in waits}
        for name, waits in by_service.items()
    }
    for cycle in islice(_cycles(graph), MAX_CYCLES):
        names = [name.removeprefix(f"{namespace}_") for name in cycle]
        services.child(names[0]).refuse(
            "depends_on", f"these wait for each other: {' → '.join(reversed(names))}"
        )
    return {f"{namespace}_{name}": waits for name, waits in by_service.items() if waits}


def _cycles(graph: Mapping[str, Collection[str]]) -> Iterator[list[str]]:
    """Yield each dependency cycle as a list of services that begins and ends with the same one."""
    remaining = dict(graph)
    while True:
        try:
            return TopologicalSorter(remaining).prepare()
        except CycleError as error:
            cycle = [str(name) for name in error.args[1]]
            yield cycle
            for name in set(cycle):
                del remaining[name]


def _parse_depends_on(
    service: FieldReader, services: FieldReader, namespace: str
) -> tuple[Dependency, ...]:
    node = service.fields.get("depends_on")
    depends_on = FieldReader(
        names_to_mapping(node) if node else None, service.path_of("depends_on"), service.findings
    )
    labels = service.child("deploy").fields.get("labels")
    is_as_compose = labels is not None and AS_COMPOSE_LABEL in pairs_to_mapping(labels).fields
    parsed = []
    for name in depends_on.fields:
        reader = depends_on.child(name)
        required = reader.flag("required") is not False
        restart = is_as_compose and bool(reader.flag("restart"))
        if not is_as_compose:
            reason = "a service is not restarted for another one; it finds its new tasks by name"
            reader.ignore("restart", reason)
        if name in services:
            condition = DependencyCondition(reader.text("condition") or DependencyCondition.STARTED)
            parsed.append(Dependency(f"{namespace}_{name}", condition, required, restart))
        elif required:
            hint = services.findings.hint(name, services.fields)
            message = (
                f"nobody waits for it: there is no service {name}, or its profile is off{hint}"
            )
            depends_on.warn(name, message)
    return tuple(parsed)


def to_complete(after: Mapping[str, Sequence[Dependency]]) -> frozenset[str]:
    """The services that others depend on with ``condition: service_completed_successfully``."""
    all_dependencies = (dependency for waits in after.values() for dependency in waits)
    return frozenset(
        dependency.service
        for dependency in all_dependencies
        if dependency.condition is DependencyCondition.COMPLETED
    )
