"""The route that explains whether a client may connect to a server."""

from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import routes, typed_route
from swarmlet.control.network_policies.reports import ConnectionEnd, explain
from swarmlet.errors import InvalidInput
from swarmlet.features.base import Feature
from swarmlet.features.network_policies.node import RefusalCounter
from swarmlet.model.api.network_policies import WHY, ConnectionQuery, ConnectionVerdict
from swarmlet.model.network_policies.labels import PolicyPeer, parse_ports
from swarmlet.model.quantities import quote_input
from swarmlet.state.lookup import find_node, find_service
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView


async def explain_connection(call: ApiCall, query: ConnectionQuery) -> ConnectionVerdict:
    """Say whether the network policies allow a connection, and why."""
    view = await fresh_view(call)
    source = _find_end(view, query.client)
    target = _find_end(view, query.server)
    if isinstance(source, str) and _is_loopback(source):
        source = PolicyPeer.NODES
    port = _parse_port(query.port) if query.port else None
    answer = explain(call.unfiltered.view(), view, source, target, port)
    return ConnectionVerdict(
        allowed=answer.allowed, summary=answer.summary, reasons=tuple(answer.reasons)
    )


def _find_end(view: StoreView, text: str) -> ConnectionEnd:
    if not text:
        raise InvalidInput("both ends are wanted: services, addresses, nodes or metadata")
    if text in {PolicyPeer.NODES, PolicyPeer.METADATA}:
        return text
    with suppress(ValueError):
        return str(ip_address(text))
    # Before the beginnings of IDs, which a short host name such as "m1" may be too.
    if not view.service_by_name(text) and any(text in (n.hostname, n.id) for n in view.nodes()):
        return find_node(view, text)
    service = find_service(view, text)
    return main_of(view, service) or service


def _is_loopback(end: str) -> bool:
    return end not in {PolicyPeer.NODES, PolicyPeer.METADATA} and ip_address(end).is_loopback


def _parse_port(text: str) -> tuple[str, int]:
    with suppress(ValueError):
        protocol, first, last = parse_ports(text)
        if first == last:
            return protocol, first
    raise InvalidInput(f"one port is wanted, such as 5432 or 53/udp, not {quote_input(text)}")


ROUTES: Final = routes(typed_route(WHY, explain_connection))

NETWORK_POLICIES: Final = Feature(routes=ROUTES, parts=(RefusalCounter,))
