"""Checks this node's proxy, and on a manager gathers the checks of all nodes."""

import re
import socket
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.host_subnets import outer_interface, own_addresses
from swarmlet.errors import ForwardingFailed, SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.https.proxy.core.messages import ProxyCheck
from swarmlet.features.https.proxy.haproxy import find_haproxy
from swarmlet.features.https.proxy.node import ProxyNode
from swarmlet.features.https.status.core import proxies
from swarmlet.features.https.status.core import survey as surveys
from swarmlet.features.https.status.core.names import is_localhost
from swarmlet.host.listeners import listening_sockets
from swarmlet.model.https.reports import NodeProxyReport
from swarmlet.model.https.routes import PROXY_PORTS
from swarmlet.model.objects import Node, NodeState, Service
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.firewall import client_packet, read_ruleset
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.relay.supervisor import own_ipv6_addresses
from swarmlet.rpc.nodes import NodeMethod, for_each_node
from swarmlet.state.store import StoreView

CHECK_PROXY: Final = NodeMethod[None, ProxyCheck]("check-proxy", None, ProxyCheck)

#: Timeout in seconds for the checks of all nodes.
TIMEOUT: Final = 4.0


class RouteChecker(NodePart):
    """Finds out which nodes serve routes, and where the names of routes point."""

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        context.nodes.handle(CHECK_PROXY, self._check)
        self._threads = trio.CapacityLimiter(_PARALLEL)

    async def _check(self, _request: None = None, _caller: str = "") -> ProxyCheck:
        proxy = self._context.part(ProxyNode)
        if proxy.controller is not None:
            await proxy.controller.count_health_checks()
        return await check_host(ProxyCheck(status=proxy.status()))

    async def look_up(self, hosts: Collection[str]) -> dict[str, tuple[str, ...]]:
        return await resolve_all(hosts, self._threads)

    async def own_report(self) -> NodeProxyReport | None:
        """The report about this node's proxy; None if the node has no routes to serve."""
        tables = self._context.agent.networking.tables
        own = tables.own_peer
        if own is None or own.no_proxy or not any(s.routes for s in tables.services.values()):
            return None
        return proxies.check_report(own.hostname, await self._check())

    async def survey(self, view: StoreView, hosts: Collection[str]) -> surveys.RouteSurvey:
        """Check all nodes and look up these names, within a few seconds."""
        nodes = [n for n in view.nodes() if n.status.state is not NodeState.DOWN and not n.is_older]
        checks: dict[str, ProxyCheck | str] = {node.id: "it does not answer" for node in nodes}

        async def check_node(node: Node) -> None:
            try:
                check = await self._context.nodes.call(node.id, CHECK_PROXY, None)
            except SwarmletError as exc:
                checks[node.id] = exc.message
            else:
                checks[node.id] = check

        addresses: dict[str, tuple[str, ...]] = {}
        with trio.move_on_after(TIMEOUT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(for_each_node, nodes, check_node)
                addresses = await self.look_up(hosts)
        return surveys.RouteSurvey(view, checks, addresses)

    async def service_notes(self, service: Service) -> Iterable[tuple[str, str]]:
        """The lines about a service's routes, their nodes and their names."""
        manager = self._context.manager()
        if manager is None:
            return ()
        routes = manager.replica.view.routes.of(service.id)
        if not routes:
            return ()
        hosts = [host for route in routes for host in route.names]
        survey = await self.survey(manager.replica.view, hosts)
        reports = survey.routes_of(manager.replica.view, service)
        return list(surveys.service_notes(reports, survey.nodes))


# --- host -----------------------------------------------------------------------------------------


#: Timeout in seconds for the checks. What was found until then is reported.
HOST_TIMEOUT: Final = 2.0


async def check_host(check: ProxyCheck) -> ProxyCheck:
    """Add this host's addresses, and its firewall blocks or HAProxy version, to a proxy check."""
    with trio.move_on_after(HOST_TIMEOUT):
        own = await trio.to_thread.run_sync(lambda: {*own_addresses(), *own_ipv6_addresses()})
        check = replace(check, addresses=tuple(sorted(map(str, own))))
        if not check.status.version:
            is_taken = await trio.to_thread.run_sync(_is_proxy_port_taken)
            check = replace(check, has_other_server=is_taken)
            return replace(check, installed=await _installed_version())
        with suppress(ForwardingFailed):
            ruleset = await read_ruleset(Nft(CommandRunner()))
            with suppress(ForwardingFailed, ValueError):  # without iptables, nft's listing counts
                listing = await CommandRunner().check_output("iptables", "-w", "1", "-S")
                ruleset.use_iptables(listing.decode(errors="replace"))
            interface = await trio.to_thread.run_sync(outer_interface)
            packets = {port: client_packet(port, interface) for port in PROXY_PORTS}
            closed_by = {
                port: ", ".join(block.chain for block in blocks)
                for port, packet in packets.items()
                if (blocks := ruleset.blocking_chains([packet]))
            }
            suspects = ruleset.suspect_chains(packets.values())
            check = replace(check, closed_by=closed_by, suspects=suspects)
    return check


def _is_proxy_port_taken() -> bool:
    return any(listener.port in PROXY_PORTS for listener in listening_sockets("tcp"))


async def _installed_version() -> str:
    try:
        output = await CommandRunner().check_output(find_haproxy() or "haproxy", "-v")
    except ForwardingFailed:
        return ""
    match = re.search(rb"version ([0-9][0-9.]*)", output)
    return match[1].decode() if match else ""


# --- lookups --------------------------------------------------------------------------------------


#: Timeout in seconds for all lookups of one report.
LOOKUP_TIMEOUT: Final = 3.0

#: The most threads that wait for the resolver, abandoned ones included.
_PARALLEL: Final = 32

#: The first label with which a wildcard is looked up.
_ANY_LABEL: Final = "swarmlet-check"


def resolve(host: str) -> tuple[str, ...] | None:
    """The addresses of a name, IPv4 first; empty if it has none, None if the lookup fails."""
    try:
        results = socket.getaddrinfo(host.encode(), None, type=socket.SOCK_STREAM)
    except OSError as exc:
        return () if exc.errno in {socket.EAI_NONAME, socket.EAI_NODATA} else None
    addresses = {str(result[4][0]) for result in results}
    return tuple(sorted(addresses, key=lambda address: (":" in address, address)))


async def resolve_all(
    hosts: Iterable[str], threads: trio.CapacityLimiter
) -> dict[str, tuple[str, ...]]:
    """The addresses by name. A name is absent if its lookup failed or timed out."""
    results: dict[str, tuple[str, ...]] = {}

    async def look_up(host: str) -> None:
        addresses = await trio.to_thread.run_sync(
            resolve, host.replace("*", _ANY_LABEL), abandon_on_cancel=True, limiter=threads
        )
        if addresses is not None:
            results[host] = addresses

    with trio.move_on_after(LOOKUP_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for host in sorted({host for host in hosts if not is_localhost(host)}):
                nursery.start_soon(look_up, host)
    return results
