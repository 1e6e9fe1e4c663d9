"""Published ports that go from one service to another: the cluster gives each to one at a time."""

from collections.abc import Iterator, Mapping, Sequence
from graphlib import CycleError
from typing import Any

from swarmlet.cli import services
from swarmlet.cli.app import App
from swarmlet.cli.problems import InvalidSpec
from swarmlet.stack.dependencies import Dependency, deployment_stages

Json = Any
ProtocolPort = tuple[str, int]


def port_holders(
    app: App, specs: Sequence[Json], existing: Mapping[str, Json], *, prune: bool
) -> dict[str, list[str]]:
    """For services of a stack, which others of it have a port now that they ask for.

    ``existing`` are the services of the stack by name. Raises InvalidSpec for a port that stays
    taken.
    """
    desired = {spec["Name"]: dict(_published_ports(spec.get("EndpointSpec"))) for spec in specs}
    current = {
        name: dict(_published_ports(service["Spec"].get("EndpointSpec")))
        for name, service in existing.items()
    }
    if all(ports.items() <= current.get(name, {}).items() for name, ports in desired.items()):
        return {}  # as every time but the first
    owners: dict[ProtocolPort, list[tuple[str, str]]] = {}
    for other in services.fetch_services(app):
        for port, mode in _published_ports(
            other.get("Endpoint") or other["Spec"].get("EndpointSpec")
        ):
            owners.setdefault(port, []).append((other["Spec"]["Name"], mode))
    previous_owners: dict[str, list[str]] = {}
    conflicts = []
    for name, ports in desired.items():
        for port, mode in ports.items():
            for other, other_mode in owners.get(port, ()):
                if other == name or mode == other_mode == "host":
                    continue
                if other in desired or (prune and other in existing):
                    previous_owners.setdefault(name, []).append(other)
                else:
                    hint = ", which --prune would remove" if other in existing else ""
                    conflicts.append(
                        f"port {port[1]}/{port[0]} of {name} is taken by {other}{hint}"
                    )
    if conflicts:
        raise InvalidSpec(
            "; ".join(conflicts),
            why="nothing was deployed",
            advice="publish another port, or remove it from the other service first",
        )
    return previous_owners


def describe_published_ports(deployed: Sequence[Json]) -> Iterator[str]:
    """For people who deployed: where to find each service that published ports on every node."""
    for service in deployed:
        runs = services.group_port_ranges((service.get("Endpoint") or {}).get("Ports") or ())
        ports = [
            services.format_port_range(run[0].published, run[-1].published)
            + ("" if run[0].protocol == "tcp" else f"/{run[0].protocol}")
            for run in runs
            if run[0].published and not run[0].bound
        ]
        if ports:
            is_plural = len(ports) > 1 or "-" in ports[0]
            port_list = f"port{'s' if is_plural else ''} {', '.join(ports)}"
            yield f"{service['Spec']['Name']} answers on {port_list} of every node"


def _published_ports(endpoint: Json) -> Iterator[tuple[ProtocolPort, str]]:
    """Each published port, and its mode."""
    for port in (endpoint or {}).get("Ports") or ():
        if number := port.get("PublishedPort"):
            yield (port.get("Protocol") or "tcp", number), port.get("PublishMode") or "ingress"


def with_port_dependencies(
    after: Mapping[str, Sequence[Dependency]], previous_owners: Mapping[str, Sequence[str]]
) -> Mapping[str, Sequence[Dependency]]:
    """What each service waits for: also for those that have its ports, unless they wait for it."""
    names = after.keys() | previous_owners.keys()
    combined = {
        name: (
            *after.get(name, ()),
            *(Dependency(owner, required=False) for owner in previous_owners.get(name, ())),
        )
        for name in names
    }
    try:
        deployment_stages(
            [
                *combined,
                *{dependency.service for waits in combined.values() for dependency in waits},
            ],
            combined,
        )
    except CycleError:
        return after
    return combined
