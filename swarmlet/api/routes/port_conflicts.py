"""Checks published ports against the ports on which programs of the hosts listen."""

from collections.abc import Callable, Collection, Iterator
from functools import partial

from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.backend import Backend
from swarmlet.api.core import json_stream
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.service_checks import ListedPortConflict
from swarmlet.model.api_routes import Nothing
from swarmlet.model.https.routes import PROXY_PORTS, has_routes
from swarmlet.model.https.settings import runs_proxy
from swarmlet.model.listeners import HostListeners, PortConflict, find_conflicts, service_conflicts
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.objects import Node, Service
from swarmlet.model.publish_addresses import ANY_IPV4, OVERRIDE, publish_addresses
from swarmlet.model.specs import PortConfig, ServiceSpec
from swarmlet.state.allocator import FIRST_PORT, LAST_PORT, free_ports
from swarmlet.state.https.routes import has_inactive_routes
from swarmlet.state.store import PortKey, StoreView, ingress_ports


async def resolve_port_conflicts(
    backend: Backend, spec: ServiceSpec, old: Service | None = None
) -> tuple[ServiceSpec, list[SpecNotice]]:
    """The spec with its automatic ports moved off ports in use on the hosts, and warnings.

    Raises FailedPrecondition for an ssh port, and for a route whose ports are in use. Ports that
    ``old`` already has are not checked.
    """
    await _require_free_proxy_ports(backend, spec, old)
    new = newly_taken(spec, old)
    old_ports = _allocated_ports(old) if old else {}
    needs_port = any(port.is_automatic and port.target_key not in old_ports for port in spec.ports)
    hosts = await _hosts(backend) if new or needs_port else []
    occupied = {(listener.protocol, listener.port) for host in hosts for listener in host.listeners}
    spec = with_free_ports(backend.view(), spec, old_ports, occupied)
    return spec, _warn_or_refuse(spec, new, hosts)


async def _require_free_proxy_ports(
    backend: Backend, spec: ServiceSpec, old: Service | None
) -> None:
    """Refuse the cluster's first route if a program has port 80 or 443 on a node of the proxy."""
    view = backend.view()
    if not has_routes(spec) or view.routes or (old and has_inactive_routes(view, old, spec)):
        return
    hosts = await _hosts(backend, partial(runs_proxy, view.cluster_labels))
    for conflict in find_conflicts([("tcp", port) for port in PROXY_PORTS], hosts):
        raise FailedPrecondition(
            f"service {spec.name} cannot have a route: {conflict.program} listens on port "
            f"{conflict.port} of {conflict.node_list}, which the proxy for routes needs",
            advice="stop that program, or serve routes only on other nodes: swarmlet update "
            f"--http-nodes node.hostname!={conflict.nodes[0]}",
        )


def newly_taken(spec: ServiceSpec, old: Service | None) -> set[PortKey]:
    """The ports that an update newly publishes, or publishes on additional host addresses."""
    ports = set(ingress_ports(spec.ports))
    if old is None:
        return ports
    for port in ports.intersection(ingress_ports(old.ports)):
        before = publish_addresses(old.spec.labels, port).ipv4
        now = publish_addresses(spec.labels, port).ipv4
        if before in {ANY_IPV4, now} or not now:
            ports.remove(port)
    return ports


def _warn_or_refuse(
    spec: ServiceSpec, ports: Collection[PortKey], hosts: Collection[HostListeners]
) -> list[SpecNotice]:
    port_conflicts = [] if OVERRIDE.name in spec.labels else conflicts_of(spec, ports, hosts)
    for conflict in port_conflicts:
        if conflict.is_ssh:
            raise _refusal(conflict)
    return [
        SpecNotice(str(conflict), NoticeCause.PORT_IN_USE, (conflict.program,))
        for conflict in port_conflicts
    ]


def _refusal(conflict: PortConflict) -> FailedPrecondition:
    port = f"{conflict.port}/{conflict.protocol}"
    return FailedPrecondition(
        f"port {port} is the ssh port of {conflict.node_list} ({conflict.program} listens "
        "there): if a "
        "service publishes it, no node can be reached by ssh on this port",
        advice="publish another port; to publish this one all the same, add the service label "
        f"{OVERRIDE.name}=true",
    )


async def list_port_conflicts(call: ApiCall, _: Nothing) -> ApiResponse:
    """``GET /swarmlet/port-conflicts``: the current port conflicts of all services."""
    view = await fresh_view(call)
    services = [s for s in view.services() if s.ports and OVERRIDE.name not in s.spec.labels]
    hosts = await _hosts(call.backend) if any(ingress_ports(s.ports) for s in services) else []
    return await streaming.respond_json(
        call, json_stream.json_array(_list_entries(services, hosts))
    )


def _list_entries(
    services: list[Service], hosts: list[HostListeners]
) -> Iterator[ListedPortConflict | None]:
    for service in sorted(services, key=lambda service: service.spec.name):
        yield None
        for conflict in conflicts_of(service.spec, set(ingress_ports(service.ports)), hosts):
            yield ListedPortConflict(service.id, service.spec.name, str(conflict))


def conflicts_of(
    spec: ServiceSpec, ports: Collection[PortKey], hosts: Collection[HostListeners]
) -> list[PortConflict]:
    return service_conflicts(spec.labels, ports, hosts)


async def _hosts(
    backend: Backend, is_wanted: Callable[[Node], bool] = lambda _: True
) -> list[HostListeners]:
    by_node = await backend.listeners()
    return [
        HostListeners(node.display_name, node.status.addr, listeners)
        for ident, listeners in by_node.items()
        if (node := backend.view().node(ident)) and is_wanted(node)
    ]


# A service's automatic ports by protocol and target, each with whether its spec names it.
AllocatedPorts = dict[PortKey, tuple[int, bool]]


def with_free_ports(
    view: StoreView, spec: ServiceSpec, old_ports: AllocatedPorts, occupied: Collection[PortKey]
) -> ServiceSpec:
    """The spec with explicit ports wherever the automatic choice would be an ``occupied`` port.

    The state machine, which assigns automatic ports, has no data on the hosts' listeners.
    """
    own_ports = set(ingress_ports(spec.ports))
    ports: list[PortConfig] = []
    for port in spec.ports:
        number, protocol = 0, port.protocol or "tcp"
        if port.is_automatic:
            before, was_explicit = old_ports.get(port.target_key, (0, False))
            free = free_ports(view, own_ports, protocol)
            preferred = before or next(free, 0)
            if not before and (protocol, preferred) in occupied:
                number = next((n for n in free if (protocol, n) not in occupied), 0)
            elif was_explicit:
                number = before
            own_ports.add((protocol, number or preferred))
        ports.append(replace(port, published_port=number) if number else port)
    if spec.endpoint_spec is None or tuple(ports) == spec.ports:
        return spec
    return replace(spec, endpoint_spec=replace(spec.endpoint_spec, ports=tuple(ports)))


def _allocated_ports(old: Service) -> AllocatedPorts:
    return {
        allocated.target_key: (allocated.published_port, bool(requested.published_port))
        for requested, allocated in zip(old.spec.ports, old.ports, strict=False)
        if requested.publish_mode != "host" and FIRST_PORT <= allocated.published_port <= LAST_PORT
    }
