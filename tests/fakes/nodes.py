"""Nodes in one process that call each other over plain sockets, and contexts for features."""

import socket
from functools import partial
from random import Random
from unittest import mock

import trio
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.manager.leader_task import LeaderContext
from swarmlet.model.specs import Role
from swarmlet.rpc import calls, legacy
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.runtime.clock import wall_clock
from swarmlet.security.tls import AlpnProtocol


def feature_context(**fields):
    """A context for a feature's node part. What is not given is a mock."""
    defaults = dict.fromkeys(FeatureContext._fields, mock.Mock()) | {
        "rng": Random(1),
        "now": wall_clock,
        "parts": [],
        "acme_directory": "",
        "core_faults": dict,
    }
    return FeatureContext(**defaults | fields)


def leader_context(**fields):
    """A context for a leader task. What is not given is None."""
    return LeaderContext(**dict.fromkeys(LeaderContext._fields) | fields)


class PlainStream(trio.abc.Stream):
    """Stands in for a TLS stream, whose socket can be handed to a thread."""

    def __init__(self, sock):
        self._stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))

    async def send_all(self, data):
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes=None):
        return await self._stream.receive_some(max_bytes)

    @property
    def is_closed(self):
        return self._stream.socket.fileno() < 0

    def allow_stalls(self):
        """A plain socket has no timeout."""

    def detach(self):
        return socket.socket(fileno=self._stream.socket.detach())

    async def aclose(self):
        await self._stream.aclose()


class NodeNetwork:
    """An in-process network of nodes; those whose ID begins with "m" are managers.

    ``members`` and ``manager_ids`` are the cluster's view; a node missing from ``nodes`` is down.
    """

    def __init__(self, nursery, *members):
        self._nursery = nursery
        self.members = list(members)
        self.manager_ids = [name for name in members if name.startswith("m")]
        self.nodes = {}
        #: The caller's end of each connection so far, and the called node's.
        self.connections = []

    def add(self, node_id):
        """Start or replace a node, and return its NodeCalls."""
        self.nodes[node_id] = NodeCalls(node_id, self, partial(self.dial, node_id))
        return self.nodes[node_id]

    def managers(self):
        return [Peer(name, name) for name in self.manager_ids]

    def is_member(self, node_id):
        return node_id in self.members

    async def live_nodes(self):
        return [Peer(name, name) for name in self.members]

    async def dial(self, caller_id, peer, protocol):
        # A node's thread may still dial after the test has closed the nursery.
        if peer.id not in self.nodes or self._nursery.cancel_scope.cancel_called:
            raise ConnectionLost(f"{peer.id} is off")
        with socket.create_server(("127.0.0.1", 0)) as listener:
            near, (far, _) = socket.create_connection(listener.getsockname()), listener.accept()
        role = Role.MANAGER if caller_id.startswith("m") else Role.WORKER
        caller = RemoteNode(caller_id, role, "c1", caller_id)
        outgoing, incoming = PlainStream(near), PlainStream(far)
        self.connections.append((outgoing, incoming))
        self._nursery.start_soon(_serve, self.nodes[peer.id], protocol, incoming, caller)
        return outgoing


async def _serve(nodes, protocol, stream, caller):
    try:
        async with stream:
            if protocol is AlpnProtocol.BULK:
                await nodes.serve(stream, caller)
            elif protocol is AlpnProtocol.ENGINE:
                await legacy.serve_engine(nodes, stream, caller)
            elif protocol is AlpnProtocol.PROBE:
                await stream.send_all(b"!")
                await legacy.serve_after_probe(nodes, stream, caller)
            else:
                answer = partial(legacy.answer_call, nodes, caller=caller)
                await calls.serve_calls(stream, answer, peer=caller.host)
    except* SwarmletError:
        pass
