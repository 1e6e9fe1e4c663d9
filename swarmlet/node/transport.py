"""A node's connections: routes the incoming ones by protocol, and dials the outgoing ones."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from swarmlet.errors import InvalidInput, NotAllowed
from swarmlet.host.core.checks import listen_failure
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import RpcRequest, RpcResponse, call_in_turn, call_once
from swarmlet.rpc.channel import ConnectionLost, stream_errors
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import ConnectionHandler, ConnectionRegistry, RemoteNode, dial, serve
from swarmlet.rpc.nodes import NodeCalls, NodeDirectory
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.security.ca import MANAGER_NAME
from swarmlet.security.identity import IdentityFiles
from swarmlet.security.tls import AlpnProtocol, client_context, server_context

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager

#: The replies to a probe: the node can run tasks, or its engine does not answer.
FIT: Final = b"!"
UNFIT: Final = b"?"

#: Timeout in seconds for a probe.
PROBE_TIMEOUT: Final = 1.0

#: Timeout in seconds for a call to one manager, including the commit.
CALL_TIMEOUT: Final = 35.0


async def check_port_free(host: str, port: int) -> None:
    """Raise InvalidInput unless the port can be bound."""
    for listener in await bind(host, port):
        await listener.aclose()


async def bind(host: str, port: int, *, option: str = "--listen-addr") -> list[trio.SocketListener]:
    """Bind a TCP port. Raises InvalidInput if it is in use or the address is not local."""
    try:
        return await trio.open_tcp_listeners(port, host=host or None)
    except OSError as exc:
        message, advice = listen_failure(f"{host}:{port}", exc.strerror or str(exc), option)
        raise InvalidInput(message, advice=advice) from exc


class NodeTransport:
    """TLS contexts, inbound handlers and outbound dials of one node."""

    def __init__(
        self, identity_files: IdentityFiles, cluster_id: str, node_id: str, directory: NodeDirectory
    ) -> None:
        #: Calls and streams between this node and others.
        self.nodes = NodeCalls(node_id, directory, self._dial_node)
        self._identity_files = identity_files
        self._cluster_id = cluster_id
        self._server: ssl.SSLContext | None = None
        self._clients: dict[AlpnProtocol, ssl.SSLContext] = {}
        self._manager: Manager | None = None
        self._manager_connections = ConnectionRegistry()
        #: Nodes whose probes arrived here.
        self._probed_by: set[str] = set()
        #: Maps this node's advertised address to a local one. Behind NAT, or before the address is
        #: set up, a machine cannot reach itself at its advertised address.
        self.self_routes: dict[str, str] = {}
        #: Whether this node could run tasks.
        self.is_ready: Callable[[], bool] = lambda: True
        #: Returns why a node (by ID) is unreachable, or "".
        self.obstacle: Callable[[str], str] = lambda _: ""

    @property
    def manager(self) -> Manager | None:
        """The local manager; None on a worker."""
        return self._manager

    @manager.setter
    def manager(self, manager: Manager | None) -> None:
        """Replace the local manager, and close the connections that the previous one served."""
        self._manager = manager
        self._manager_connections.retain(lambda _: False)

    def reload(self) -> None:
        """Drop the cached TLS contexts, so that new connections and calls use a new identity."""
        self.nodes.kept.end_leases()
        self._server = None
        self._clients.clear()

    # Inbound.

    async def serve(self, listener: trio.SocketListener) -> None:
        handlers = {protocol: partial(self._route, protocol) for protocol in AlpnProtocol}
        await serve(listener, self._server_context, handlers)

    async def _route(
        self, protocol: AlpnProtocol, stream: trio.abc.Stream, caller: RemoteNode
    ) -> None:
        """Serve a connection, unless its certificate has expired or is of another cluster.

        A restored cluster shares the original's CA, and would order its nodes to stop their tasks.
        """
        if caller.node_id and caller.cluster_id != self._cluster_id:
            raise NotAllowed(
                f"node {caller.node_id} belongs to another cluster, which has the same CA"
            )
        if caller.expired is not None and protocol is not AlpnProtocol.MANAGER:  # for renewal
            raise NotAllowed(f"the certificate of node {caller.node_id} has expired")
        match protocol:
            case AlpnProtocol.PROBE:
                await self._on_probe(stream, caller)
            case AlpnProtocol.ENGINE:
                await legacy.serve_engine(self.nodes, stream, caller)
            case AlpnProtocol.BULK:
                await self.nodes.serve(stream, caller)
            case _:
                await self._on_manager(protocol, stream, caller)

    def _server_context(self) -> ssl.SSLContext:
        if self._server is None:
            self._server = server_context(self._identity_files)
        return self._server

    async def _on_manager(
        self, protocol: AlpnProtocol, stream: trio.abc.Stream, caller: RemoteNode
    ) -> None:
        """Let the local manager serve a connection, until that manager is replaced."""
        if self.manager is None:
            raise NotAllowed("this node is not a manager")
        handlers: dict[AlpnProtocol, ConnectionHandler] = {
            AlpnProtocol.JOIN: self.manager.serve_join,
            AlpnProtocol.AGENT: self.manager.serve_agent,
            AlpnProtocol.MANAGER: self.manager.serve_manager,
            AlpnProtocol.RAFT: self.manager.serve_raft,
        }
        with self._manager_connections.admit(caller.node_id):
            await handlers[protocol](stream, caller)

    async def _on_probe(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        """Answer a probe from any node with one byte: whether this node can run tasks."""
        if not caller.node_id:
            raise NotAllowed("a probe needs a certificate")
        self._probed_by.add(caller.node_id)
        with stream_errors(caller.host):
            await stream.send_all(FIT if self.is_ready() else UNFIT)
        await legacy.serve_after_probe(self.nodes, stream, caller)

    # Outbound.

    def _client_context(self, protocol: AlpnProtocol) -> ssl.SSLContext:
        if protocol not in self._clients:
            self._clients[protocol] = client_context(self._identity_files, protocol)
        return self._clients[protocol]

    async def _dial(self, addr: str, protocol: AlpnProtocol, name: str) -> TlsStream:
        """Connect to a node of this cluster. Raises ConnectionLost."""
        if obstacle := self.obstacle(name):
            raise ConnectionLost(obstacle)
        context = self._client_context(protocol)
        return await dial(addr, context, name=name, cluster_id=self._cluster_id)

    async def dial_agent(self, addr: str) -> trio.abc.Stream:
        """Connect to the dispatcher of whichever manager is at ``addr``. Raises ConnectionLost."""
        dial_addr = self.self_routes.get(addr, addr)
        return await self._dial(dial_addr, AlpnProtocol.AGENT, MANAGER_NAME)

    async def dial_manager(self, node_id: str, addr: str) -> trio.abc.Stream:
        """Open an RPC connection to a manager. Raises ConnectionLost."""
        if not addr:
            raise ConnectionLost(f"the address of manager {node_id} is not known")
        return await self._dial(addr, AlpnProtocol.MANAGER, node_id)

    async def dial_raft(self, node_id: str, addr: str) -> trio.abc.Stream:
        """Open a Raft connection to a manager. Raises OSError, as the Raft transport expects."""
        if not addr:
            raise OSError(f"the address of manager {node_id} is not known")
        try:
            return await self._dial(addr, AlpnProtocol.RAFT, node_id)
        except ConnectionLost as exc:
            raise OSError(exc.message) from exc

    async def _dial_node(self, node: Peer, protocol: AlpnProtocol) -> TlsStream:
        is_self = node.id == self.nodes.node_id
        addr = self.self_routes.get(node.addr, node.addr) if is_self else node.addr
        return await self._dial(addr, protocol, node.id)

    async def probe(self, node_id: str, addr: str) -> bool:
        return bool(await self._send_probe(node_id, addr))

    async def probe_readiness(self, node_id: str, addr: str) -> bool | None:
        """Whether the node could run tasks; None if its daemon does not answer."""
        reply = await self._send_probe(node_id, addr)
        return reply == FIT if reply else None

    async def _send_probe(self, node_id: str, addr: str) -> bytes:
        with trio.move_on_after(PROBE_TIMEOUT), suppress(ConnectionLost):
            stream = await self._dial(addr, AlpnProtocol.PROBE, node_id)
            try:
                with stream_errors(addr):
                    return bytes(await stream.receive_some(1))
            finally:
                await trio.aclose_forcefully(stream)
        return b""

    async def has_address_conflict(self, node_id: str, addr: str) -> bool:
        """Whether another machine with this node's identity answers at an address.

        Behind NAT the probe may come back to this machine, which is no conflict.
        """
        self._probed_by.discard(node_id)
        return await self.probe(node_id, addr) and node_id not in self._probed_by

    async def call_any(
        self,
        addrs: Sequence[str],
        request: RpcRequest,
        *,
        seconds: float = CALL_TIMEOUT,
        final: Collection[str] = (),
    ) -> RpcResponse:
        """Send a request with :func:`call_in_turn`. The error codes in ``final`` end the search."""

        async def call(addr: str) -> RpcResponse:
            dial_addr = self.self_routes.get(addr, addr)
            stream = await self._dial(dial_addr, AlpnProtocol.MANAGER, MANAGER_NAME)
            return await call_once(stream, request, peer=addr)

        return await call_in_turn(addrs, call, seconds=seconds, is_final=lambda code: code in final)
