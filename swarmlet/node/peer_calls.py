"""Calls between nodes outside of sessions: network checks, containers and resource usage.

An operator asks any node through this one; managers ask this one.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
import trio

from swarmlet.engine.client import Engine
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.core.lines import LineSplitter
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.remote_proxy import RemoteEngineProxy
from swarmlet.errors import NotAllowed, SwarmletError, Unavailable
from swarmlet.host import listeners
from swarmlet.model.board import USAGE_BYTES, USAGE_PATH, NodeUsage
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.listeners import LISTENERS_PATH, Listener
from swarmlet.node.agent import Agent
from swarmlet.node.listener_survey import LISTENERS_WITHIN, ListenerSurvey
from swarmlet.node.manager_role import RoleManager
from swarmlet.node.network_probe import NetworkChecker, known_peers
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.node.transport import NodeTransport
from swarmlet.node.usage import UsageMonitor
from swarmlet.rpc.calls import (
    AnnounceAddressRequest,
    AnnounceAddressResponse,
    RpcRequest,
    RpcResponse,
)
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import ConnectionRegistry, RemoteNode
from swarmlet.runtime.pacing import RateLimiter, run_steps

#: Connections that are opened to other nodes for API clients: a second, and at once. Each costs a
#: TLS handshake on the loop that also carries Raft's heartbeats.
DIAL_RATE: Final = 200
DIAL_BURST: Final = 8


class NodeCalls:
    """Asks other nodes, and answers those that ask at this node's port."""

    def __init__(
        self,
        notes: NodeFileStore,
        port: NodeTransport,
        manager_role: RoleManager,
        *,
        engine: Engine,
        agent: Agent,
        checker: NetworkChecker,
    ) -> None:
        self._notes = notes
        self._port = port
        self._manager_role = manager_role
        self._engine = engine
        self._networking = agent.networking
        self._meter = agent.usage_collector
        self._session = agent.session
        #: What nodes use.
        self.usage_monitor = UsageMonitor(self._nodes, self._follow_usage)
        self._checker = checker
        self._proxy = RemoteEngineProxy(
            engine,
            engine.http,
            {
                USAGE_PATH: agent.usage_collector.stream_usage,
                LISTENERS_PATH: listeners.send_listeners,
            },
            api=unix_connector(engine.api) if engine.api else None,
        )
        self._dials = RateLimiter(rate=DIAL_RATE, burst=DIAL_BURST)
        self._survey = ListenerSurvey(self._nodes, self._listeners_of, self._dials)
        self._callers = ConnectionRegistry()
        port.network_checker = self._answer_check
        port.engine_proxy = self._serve_engine

    async def check(self, node_id: str, *, fix: bool) -> NodeCheck:
        """Have a node look at its networks; "" is this one. A worker knows only itself."""
        if self._manager_role.manager is None:
            peers = known_peers(self._networking.tables, self._notes.file.managers)
            return await self._checker.check_local(peers, fix=fix)
        nodes = await self._manager_role.manager.addresses()
        peers = [peer for peer in nodes if peer.id != (node_id or self._notes.node_id)]
        if not node_id:
            return await self._checker.check_local(peers, fix=fix)
        return await self._checker.check_remote(_require_live_node(nodes, node_id), peers, fix=fix)

    async def connections(self, node_id: str, tasks: Sequence[str]) -> dict[str, int]:
        """How many connections tasks of a node have. Raises Unavailable when it does not answer."""
        if node_id == self._notes.node_id:
            return await self._checker.connections(None, tasks)
        return await self._checker.connections(await self._other(node_id), tasks)

    async def listeners(self) -> dict[str, Collection[Listener]]:
        """Which programs listen on the hosts of nodes, by identifier; those that say so in time."""
        return await self._survey.listeners()

    async def _listeners_of(self, node: Peer) -> Collection[Listener]:
        if node.id == self._notes.node_id:
            return await trio.to_thread.run_sync(listeners.list_listeners)
        gate = EngineHttpClient(partial(self._port.dial_engine, node.id, node.addr))
        answer = await gate.request("GET", LISTENERS_PATH, seconds=LISTENERS_WITHIN)
        return msgspec.json.decode(answer.body, type=tuple[Listener, ...])

    async def engine_of(self, node_id: str) -> EngineHttpClient:
        """The way to a node's engine. Raises Unavailable when the node is down."""
        if node_id == self._notes.node_id:
            return self._engine.http
        node = await self._other(node_id)
        return EngineHttpClient(partial(self._port.dial_engine, node.id, node.addr))

    async def _nodes(self) -> Sequence[Peer]:
        """Those that are not down, this one too; a worker knows none."""
        manager = self._manager_role.manager
        return await manager.addresses() if manager else []

    async def _other(self, node_id: str) -> Peer:
        await self._dials.wait()
        return _require_live_node(await self._nodes(), node_id)

    async def _follow_usage(self, peer: Peer, on_usage: Callable[[NodeUsage], None]) -> None:
        """See :data:`.usage.UsageStreamer`."""
        if peer.id == self._notes.node_id:
            with self._meter.subscribe() as next_usage:
                while True:
                    on_usage(await next_usage())
        gate = EngineHttpClient(partial(self._port.dial_engine, peer.id, peer.addr))
        lines = LineSplitter(USAGE_BYTES)
        async with gate.stream(USAGE_PATH) as pieces:
            async for piece in pieces:
                reports = (msgspec.json.decode(line, type=NodeUsage) for line in lines.feed(piece))
                await run_steps(map(on_usage, reports))

    def disconnect_former_managers(self) -> None:
        """Other nodes are managers now: end what is served to those that are none any more."""
        self._callers.retain(self._notes.is_manager)

    async def _serve_engine(self, stream: trio.abc.HalfCloseableStream, caller: RemoteNode) -> None:
        """A certificate outlives a demotion: who is a manager, its settings say."""
        if not self._notes.is_manager(caller.node_id):
            raise NotAllowed(f"node {caller.node_id} is not a manager")
        with self._callers.admit(caller.node_id):
            await self._proxy.serve(stream)

    async def _answer_check(self, request: RpcRequest, caller: RemoteNode) -> RpcResponse:
        managers = {peer.id for peer in self._notes.file.managers}
        if isinstance(request, AnnounceAddressRequest):
            return await self._take_announcement(request, caller.node_id)
        return await self._checker.handle(request, caller, managers=managers)

    async def _take_announcement(
        self, request: AnnounceAddressRequest, node_id: str
    ) -> AnnounceAddressResponse:
        """A manager says where it is, and each side shows the other its last leader's position."""
        others: tuple[Peer, ...] = ()
        generation = request.position.generation if request.position else 0
        # After a rollback, or a forced cluster, this node may know only the managers of before.
        is_outdated = self._manager_role.halted or generation > self._notes.last_leader.generation
        if is_outdated or self._notes.is_manager(node_id):
            others = self._session.record_manager_address(Peer(node_id, request.addr))
        if (manager := self._manager_role.manager) and manager.member.leadership.is_leader:
            with suppress(SwarmletError):
                await manager.members.lineage.require_descent(node_id, request.position)
        return AnnounceAddressResponse(managers=others, position=self._notes.last_leader.position)


def _require_live_node(nodes: Sequence[Peer], node_id: str) -> Peer:
    """A node, of those that are not down. Raises Unavailable."""
    node = next((peer for peer in nodes if peer.id == node_id), None)
    if node is None:
        raise Unavailable(f"node {node_id} is down")
    return node
