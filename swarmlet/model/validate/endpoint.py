"""Validates the networks and published ports of a service."""

from swarmlet.model.field_errors import FieldProblem, FieldProblems
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.publish_addresses import named_addresses
from swarmlet.model.specs import EndpointSpec, NetworkAttachment, PortConfig, ServiceSpec


def endpoint_problems(spec: ServiceSpec) -> FieldProblems:
    yield from _networks("Networks", spec.networks)
    yield from _networks("TaskTemplate.Networks", spec.task_template.networks)
    if spec.endpoint_spec is not None:
        yield from _ports(spec.endpoint_spec)
    host_ports = (port for port in spec.ports if port.publish_mode == "host")
    limits = (named_addresses(spec.labels, port.key) for port in host_ports)
    if (addresses := next(filter(None, limits), None)) and addresses.shown:
        yield FieldProblem(
            "EndpointSpec.Ports",
            "a port in mode host is open at every address of its node; use mode ingress (the "
            f"default) to open it only at {' and '.join(addresses.shown)}",
        )


def node_local_problems(spec: ServiceSpec) -> FieldProblems:
    """The problems of a service in a node-local network: other networks, or ingress ports."""
    targets = [network.target for network in spec.effective_networks]
    local = [target for target in targets if target in NODE_LOCAL]
    if not local:
        return
    if len(targets) > 1:
        yield FieldProblem(
            "TaskTemplate.Networks",
            f"tasks in network {local[0]}, which is local to each node, cannot be in other "
            "networks",
        )
    if any(port.publish_mode != "host" for port in spec.ports):
        yield FieldProblem(
            "EndpointSpec.Ports",
            f"tasks in network {local[0]}, which is local to each node, can publish ports only "
            "with mode=host",
        )


def endpoint_warnings(spec: ServiceSpec) -> list[str]:
    """Warnings for the network settings of a service that are stored but have no effect."""
    is_ignored = spec.networks and spec.effective_networks != spec.networks
    warnings = ["Networks have no effect: those of TaskTemplate count"] if is_ignored else []
    return warnings + [
        f"{path}[{i}].DriverOpts have no effect in swarmlet"
        for path, networks in (
            ("Networks", spec.networks),
            ("TaskTemplate.Networks", spec.task_template.networks),
        )
        for i, network in enumerate(networks)
        if network.driver_opts
    ]


def _networks(path: str, networks: tuple[NetworkAttachment, ...]) -> FieldProblems:
    for i, network in enumerate(networks):
        if not network.target:
            yield FieldProblem(f"{path}[{i}].Target", "a network must be named")
        for alias in network.aliases:
            if not alias or alias != alias.strip():
                yield FieldProblem(f"{path}[{i}].Aliases", f'"{alias}" is not a valid name')


def _ports(endpoint: EndpointSpec) -> FieldProblems:
    used_ports: set[tuple[str, int]] = set()
    for i, port in enumerate(endpoint.ports):
        path = f"EndpointSpec.Ports[{i}]"
        yield from _port(path, port)
        if port.published_port != 0 and port.key in used_ports:
            yield FieldProblem(
                path, f"duplicate published ports provided: {port.published_port}/{port.key[0]}"
            )
        used_ports.add(port.key)
    ingress = any(port.publish_mode != "host" for port in endpoint.ports)
    if ingress and endpoint.mode == "dnsrr":
        yield FieldProblem(
            "", "EndpointSpec: port published with ingress mode can't be used with dnsrr mode"
        )


def _port(path: str, port: PortConfig) -> FieldProblems:
    if not 1 <= port.target_port <= 65_535:
        yield FieldProblem(
            f"{path}.TargetPort", f"invalid port {port.target_port}: must be between 1 and 65535"
        )
    if not 0 <= port.published_port <= 65_535:
        yield FieldProblem(
            f"{path}.PublishedPort",
            f"invalid port {port.published_port}: must be between 0 and 65535",
        )
