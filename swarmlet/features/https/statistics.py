"""Fetches the load of routes from the leader, the only node that has the reports of all proxies."""

from contextlib import suppress
from typing import Final

import trio

from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.https.requests import RouteLoads
from swarmlet.rpc.nodes import NodeMethod
from swarmlet.runtime.pacing import run_steps

ROUTE_LOADS: Final = NodeMethod[None, RouteLoads]("route-loads", None, RouteLoads)

#: Timeout in seconds for the leader's reply. Lists of routes must also work without a leader.
TIMEOUT: Final = 1.0
#: Seconds for which all callers share one reply.
MAX_AGE: Final = 1.0


class RouteStatistics(NodePart):
    """Serves the load of routes on the leader, and fetches it on any manager."""

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        self._lock = trio.Lock()
        self._loads: RouteLoads | None = None
        self._expires_at = float("-inf")
        context.nodes.handle(ROUTE_LOADS, self._add_up)

    async def _add_up(self, _request: None, _caller: str) -> RouteLoads:
        manager, leader = self._context.leading()
        table = leader.dispatcher.traffic.requests
        loads = await run_steps((s, table.route_loads(s)) for s in table.active_services())
        return RouteLoads(dict(loads), table.problem(manager.replica.view))

    async def fetch(self) -> RouteLoads | None:
        """The load of the routes of all stacks; None if the leader does not answer."""
        async with self._lock:
            if trio.current_time() >= self._expires_at:
                self._loads = None
                with trio.move_on_after(TIMEOUT), suppress(SwarmletError):
                    self._loads = await self._context.call_leader(ROUTE_LOADS, None)
                self._expires_at = trio.current_time() + MAX_AGE
            return self._loads
