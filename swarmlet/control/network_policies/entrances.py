"""Lists a service's published ports and routes, and why a client could not use them."""

from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from swarmlet.model import allowed_clients
from swarmlet.model.https import options
from swarmlet.model.https.routes import PROXY_PORTS, RouteRecord
from swarmlet.model.https.settings import NODES, runs_proxy
from swarmlet.model.objects import Node, Service
from swarmlet.model.publish_addresses import publish_addresses
from swarmlet.state.store import StoreView

#: A protocol and a number.
ProtocolPort = tuple[str, int]


class Entrance(NamedTuple):
    """A published port or a route: clients connect to ``outer``, and tasks listen at ``target``."""

    service: Service
    outer: tuple[ProtocolPort, ...]
    target: ProtocolPort
    route: RouteRecord | None = None
    is_host_mode: bool = False

    @property
    def description(self) -> str:
        if self.route:
            way = f"the route {self.route.url(self.route.hosts[0])}"
        elif self.outer[0][1]:
            way = f"the published port {port_text(*self.outer[0])}"
        else:
            way = "a port that the engine chooses"
        mode = " (mode host)" if self.is_host_mode else ""
        return f"{way}{mode} leads to port {port_text(*self.target)} of {self.service.spec.name}"


class EntryPlace(NamedTuple):
    """The node and the address to which a client connects. An empty field stands for any."""

    node: Node | None = None
    address: str = ""


def port_text(protocol: str, port: int) -> str:
    return f"{port}/{protocol}".removesuffix("/tcp")


def entrances_of(view: StoreView, service: Service) -> Iterator[Entrance]:
    for port in service.ports:
        is_host_mode = port.publish_mode == "host"
        yield Entrance(service, (port.key,), port.target_key, is_host_mode=is_host_mode)
    for route in view.routes.of(service.id):
        numbers = (80,) if route.plain else PROXY_PORTS
        yield Entrance(service, tuple(("tcp", n) for n in numbers), ("tcp", route.port), route)


def node_at(view: StoreView, address: str) -> Node | None:
    """The node with this address. A node behind NAT is known only by that of its router."""
    for node in view.nodes():
        own = (node.status.addr, node.description and node.description.data_addr)
        if address in own and not node.behind_nat:
            return node
    return None


def obstacle(view: StoreView, entrance: Entrance, client: str, at: EntryPlace) -> str:
    """Why a client cannot use a published port or a route, apart from policies; or ""."""
    if entrance.route:
        if at.node and not runs_proxy(view.cluster_labels, at.node):
            return f"{at.node.display_name} serves no routes ({NODES.flag})"
        return _unlisted(client, options.ALLOW.read(entrance.route.labels), options.ALLOW.name)
    if entrance.is_host_mode:
        hosts = {task.node_id for task in view.active_tasks(entrance.service.id)}
        if at.node and at.node.id not in hosts:
            return f"{at.node.display_name} has no task of the service"
        return ""
    ranges = allowed_clients.allowed_ranges(entrance.service.spec.labels, *entrance.outer[0])
    elsewhere = _published_elsewhere(view, entrance, client, at)
    return elsewhere or _unlisted(client, ranges, allowed_clients.ALLOW.name)


def _unlisted(client: str, ranges: Iterable[str] | None, label: str) -> str:
    if ranges is None or any(ip_address(client) in ip_network(text) for text in ranges):
        return ""
    return f"{label} does not list {client}"


def _published_elsewhere(view: StoreView, entrance: Entrance, client: str, at: EntryPlace) -> str:
    addresses = publish_addresses(entrance.service.spec.labels, entrance.outer[0])
    version = ip_address(client).version
    own = addresses.ipv4 if version == 4 else addresses.ipv6
    lacks_relay = version == 6 and entrance.target[0] == "sctp"
    if not own or lacks_relay:
        return f"it serves no IPv{version} clients"
    if ip_address(own).is_unspecified:
        return ""
    is_other_node = at.node is not None and node_at(view, own) not in (None, at.node)
    if ip_address(own).is_loopback or is_other_node or at.address not in ("", own):
        return f"it is published only at {own}"
    return ""
