"""Checks this node's proxy, and on a manager gathers the checks of all nodes."""

from collections.abc import Collection, Iterable
from typing import Final

import trio

from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.proxy.core.messages import ProxyCheck
from swarmlet.features.proxy.node import ProxyNode
from swarmlet.features.route_status import host as host_check
from swarmlet.features.route_status import lookups
from swarmlet.features.route_status.core import proxies
from swarmlet.features.route_status.core import survey as surveys
from swarmlet.model.objects import Node, NodeState, Service
from swarmlet.model.route_reports import NodeProxyReport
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
        self._lookups = lookups.NameLookups()

    async def _check(self, _request: None = None, _caller: str = "") -> ProxyCheck:
        return await host_check.check_host(
            ProxyCheck(status=self._context.part(ProxyNode).status())
        )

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
        resolve_all = self._lookups.resolve_all
        with trio.move_on_after(TIMEOUT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(for_each_node, nodes, check_node)
                addresses = await resolve_all(hosts)
        return surveys.RouteSurvey(view, checks, addresses)

    async def service_notes(self, service: Service) -> Iterable[tuple[str, str]]:
        """The lines about a service's routes, their nodes and their names."""
        manager = self._context.manager()
        if manager is None or not (routes := manager.replica.view.routes.of(service.id)):
            return ()
        hosts = [host for route in routes for host in route.names]
        survey = await self.survey(manager.replica.view, hosts)
        reports = survey.routes_of(manager.replica.view, service)
        return list(surveys.service_notes(reports, survey.nodes))
