"""The ports that a stack publishes, and those that pass from one of its services to another."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from graphlib import CycleError

from swarmlet.cli.app import App
from swarmlet.cli.common import services
from swarmlet.cli.errors import InvalidSpec
from swarmlet.display.ports import port_ranges
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.dependencies import Dependency, deployment_stages
from swarmlet.model.specs import PortConfig, ServiceSpec, stack_of

ProtocolPort = tuple[str, int]


def port_holders(
    app: App, desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec], *, prune: bool
) -> dict[str, list[str]]:
    """Map each service to the services of its stack that still publish a port that it needs.

    The specs are those of the file and of the stack's services, by name. Raises InvalidSpec if a
    port would stay taken.
    """
    if not any(_gets_new_port(spec, current.get(name)) for name, spec in desired.items()):
        return {}  # the usual case, which needs no list of all services
    previous_owners: dict[str, list[str]] = {}
    conflicts = []
    exposed = services.list_exposed_services(app)
    stopped = {each.spec.name: stack_of(each.spec) for each in exposed if each.stopped}
    for name, (protocol, number), owner in _taken_ports(desired, exposed):
        if stopped.get(owner) == stack_of(desired[name]) and owner not in desired:
            continue  # within a stack, only the service that runs needs the port
        will_free_it = owner in desired or (prune and owner in current)
        if will_free_it:
            previous_owners.setdefault(name, []).append(owner)
        else:
            hint = ", which --prune would remove" if owner in current else ""
            conflicts.append(f"port {number}/{protocol} of {name} is taken by {owner}{hint}")
    if conflicts:
        raise InvalidSpec(
            "; ".join(conflicts),
            why="nothing was deployed",
            advice="publish another port, or remove it from the other service first; within a "
            "stack, it is enough to stop that service",
        )
    return previous_owners


def _gets_new_port(spec: ServiceSpec, before: ServiceSpec | None) -> bool:
    old_modes = dict(_published_ports(before.ports)) if before else {}
    return not dict(_published_ports(spec.ports)).items() <= old_modes.items()


def _taken_ports(
    desired: Mapping[str, ServiceSpec], deployed: Sequence[ApiService]
) -> Iterator[tuple[str, ProtocolPort, str]]:
    """Yield a service's name, a port that it needs, and the other service that publishes it."""
    owners: dict[ProtocolPort, list[tuple[str, str]]] = {}
    for service in deployed:
        for port, mode in _published_ports(service.ports):
            owners.setdefault(port, []).append((service.spec.name, mode))
    for name, spec in desired.items():
        for port, mode in dict(_published_ports(spec.ports)).items():
            for owner, owner_mode in owners.get(port, ()):
                # Two services can have the same host port: their tasks get different nodes.
                can_share = mode == owner_mode == "host"
                if owner != name and not can_share:
                    yield name, port, owner


def describe_published_ports(deployed: Sequence[ApiService]) -> Iterator[str]:
    """Yield a line with ports and addresses for each service that publishes in ingress mode."""
    for service in deployed:
        groups = services.ports_by_address(service.spec.labels, service.endpoint.ports)
        for addresses, group in groups.items():
            runs = [run for run in port_ranges(group) if run.first and not run.is_host_mode]
            if not runs:
                continue
            noun = "ports" if len(runs) > 1 or runs[0].first < runs[0].last else "port"
            ports = ", ".join(run.published + run.suffix for run in runs)
            where = " and ".join(addresses) or "every node"
            yield f"{service.spec.name} is published on {noun} {ports} of {where}"


def _published_ports(ports: Iterable[PortConfig]) -> Iterator[tuple[ProtocolPort, str]]:
    """Yield each port that has a published number, with its publish mode."""
    for port in ports:
        if port.published_port:
            yield port.key, port.publish_mode or "ingress"


def with_port_dependencies(
    after: Mapping[str, Sequence[Dependency]], previous_owners: Mapping[str, Sequence[str]]
) -> Mapping[str, Sequence[Dependency]]:
    """Add dependencies so that a service is deployed after those that free its ports."""
    names = after.keys() | previous_owners.keys()
    combined = {
        name: (
            *after.get(name, ()),
            *(Dependency(owner, required=False) for owner in previous_owners.get(name, ())),
        )
        for name in names
    }
    needed = {dependency.service for waits in combined.values() for dependency in waits}
    try:
        deployment_stages([*combined, *needed], combined)
    except CycleError:
        return after
    return combined
