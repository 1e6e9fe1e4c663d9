"""Validates the networks, published ports and load balancing labels of a service."""

from itertools import chain
from typing import Final

from swarmlet.model.forwarding import (
    DRAIN_LABEL,
    MAX_DRAIN,
    MAX_WEIGHT,
    PUBLISH_ADDRESS_LABEL,
    STICKY_LABEL,
    WEIGHT_LABEL,
)
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.problems import FieldProblem, FieldProblems, problem_if
from swarmlet.model.publish_addresses import OVERRIDE_LABEL, parse_addresses
from swarmlet.model.specs import EndpointSpec, NetworkAttachment, PortConfig, ServiceSpec

#: Where a label has an effect that was found on the container.
ON_THE_SERVICE: Final = "belongs on the service (--label, deploy.labels in a stack file)"

#: What a service's new connections may stick to.
_STICKY: Final = ("client-ip",)


def endpoint_problems(spec: ServiceSpec) -> FieldProblems:
    """Everything that is wrong with a service's networks, ports and labels about them."""
    yield from _networks("Networks", spec.networks)
    yield from _networks("TaskTemplate.Networks", spec.task_template.networks)
    if spec.endpoint_spec is not None:
        yield from _ports(spec.endpoint_spec)
    yield from _labels(spec)


def node_local_problems(spec: ServiceSpec) -> FieldProblems:
    """What a service cannot have that is in a network of its nodes' own (:data:`NODE_LOCAL`)."""
    targets = [network.target for network in spec.effective_networks]
    local = [target for target in targets if target in NODE_LOCAL]
    if not local:
        return
    yield from problem_if(
        len(targets) > 1,
        "TaskTemplate.Networks",
        f"tasks in network {local[0]}, which is local to each node, cannot be in other networks",
    )
    yield from problem_if(
        any(port.publish_mode != "host" for port in spec.ports),
        "EndpointSpec.Ports",
        f"tasks in network {local[0]}, which is local to each node, can publish ports only with "
        "mode=host",
    )


def endpoint_warnings(spec: ServiceSpec) -> list[str]:
    """Settings that are kept, and have no effect."""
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
        yield from problem_if(not network.target, f"{path}[{i}].Target", "a network must be named")
        for alias in network.aliases:
            yield from problem_if(
                not alias or alias != alias.strip(),
                f"{path}[{i}].Aliases",
                f'"{alias}" is not a valid name',
            )


def _ports(endpoint: EndpointSpec) -> FieldProblems:
    used_ports: set[tuple[str, int]] = set()
    for i, port in enumerate(endpoint.ports):
        path = f"EndpointSpec.Ports[{i}]"
        yield from _port(path, port)
        key = (port.protocol or "tcp", port.published_port)
        yield from problem_if(
            port.published_port != 0 and key in used_ports,
            path,
            f"duplicate published ports provided: {port.published_port}/{key[0]}",
        )
        used_ports.add(key)
    ingress = any(port.publish_mode != "host" for port in endpoint.ports)
    yield from problem_if(
        ingress and endpoint.mode == "dnsrr",
        "",
        "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
    )


def _port(path: str, port: PortConfig) -> FieldProblems:
    yield from problem_if(
        not 1 <= port.target_port <= 65_535,
        f"{path}.TargetPort",
        f"invalid port {port.target_port}: must be between 1 and 65535",
    )
    yield from problem_if(
        not 0 <= port.published_port <= 65_535,
        f"{path}.PublishedPort",
        f"invalid port {port.published_port}: must be between 0 and 65535",
    )


def _labels(spec: ServiceSpec) -> FieldProblems:
    return chain(
        _sticky(spec.labels.get(STICKY_LABEL)),
        _publish_address(spec.labels.get(PUBLISH_ADDRESS_LABEL), spec.ports),
        problem_if(
            spec.labels.get(OVERRIDE_LABEL, "true") != "true",
            f"Labels.{OVERRIDE_LABEL}",
            'the value must be "true"; remove the label if you do not want it',
        ),
        _integer_label(spec, WEIGHT_LABEL, MAX_WEIGHT),
        _integer_label(spec, DRAIN_LABEL, MAX_DRAIN),
        _misplaced_labels(spec),
    )


def _misplaced_labels(spec: ServiceSpec) -> FieldProblems:
    """Where they stand they would have no effect."""
    for name in (WEIGHT_LABEL, DRAIN_LABEL):
        yield from problem_if(
            name in spec.labels,
            f"Labels.{name}",
            "belongs on the container (--container-label, labels in a stack file)",
        )
    for name in (STICKY_LABEL, PUBLISH_ADDRESS_LABEL, OVERRIDE_LABEL):
        yield from problem_if(
            name in spec.task_template.container.labels,
            f"TaskTemplate.ContainerSpec.Labels.{name}",
            ON_THE_SERVICE,
        )


def _sticky(text: str | None) -> FieldProblems:
    if text is not None and text not in _STICKY:
        yield FieldProblem(f"Labels.{STICKY_LABEL}", f'"{text}": {" or ".join(_STICKY)} is needed')


def _publish_address(text: str | None, ports: tuple[PortConfig, ...]) -> FieldProblems:
    if text is None:
        return
    yield from problem_if(
        any(port.publish_mode == "host" for port in ports),
        "EndpointSpec.Ports",
        "a port in mode host is open at every address of its node; use mode ingress (the "
        f"default) to open it only at {text}",
    )
    try:
        parse_addresses(text)
    except ValueError as exc:
        yield FieldProblem(f"Labels.{PUBLISH_ADDRESS_LABEL}", f'"{text}": {exc}')


def _integer_label(spec: ServiceSpec, name: str, maximum: int) -> FieldProblems:
    """A label of the container that is a number."""
    text = spec.task_template.container.labels.get(name)
    if text is None:
        return
    is_integer = text.isascii() and text.isdigit() and len(text) <= len(str(maximum))
    yield from problem_if(
        not is_integer or int(text) > maximum,
        f"TaskTemplate.ContainerSpec.Labels.{name}",
        f'"{text}": a whole number between 0 and {maximum} is needed',
    )
