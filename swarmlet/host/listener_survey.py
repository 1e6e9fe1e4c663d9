"""Asks the nodes which programs listen on their hosts, for services that publish ports."""

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

import trio

from swarmlet.errors import SwarmletError
from swarmlet.host import listeners
from swarmlet.model.defaults import cluster_size
from swarmlet.model.listeners import Listener
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.legacy import LISTENERS
from swarmlet.rpc.nodes import DIAL_BURST, DIAL_RATE, NodeCalls
from swarmlet.runtime.clock import Seconds
from swarmlet.runtime.pacing import RateLimiter

#: Timeout in seconds for the nodes' lists of listening ports. An API request waits for them.
LISTENERS_WITHIN: Final = Seconds(1.5)

#: Seconds for which a large cluster caches a node's answer. Each call costs a handshake, and a
#: stack may publish a hundred ports.
ANSWER_TTL: Final = Seconds(60.0)

ListenersByNode = dict[str, Collection[Listener]]


class ListenerSurvey:
    def __init__(self, nodes: NodeCalls) -> None:
        self._nodes = nodes
        #: In a large cluster: the latest answers, and when each node was last asked.
        self._answers: ListenersByNode = {}
        self._asked_at: dict[str, float] = {}
        self._lock = trio.Lock()
        self._dials = RateLimiter(rate=DIAL_RATE, burst=DIAL_BURST)
        nodes.handle(LISTENERS, _list_own)

    async def listeners(self) -> ListenersByNode:
        """Fetch the listening ports of all nodes that answer in time; cached in large clusters."""
        answers: ListenersByNode = {}
        with trio.move_on_after(LISTENERS_WITHIN):
            nodes = await self._nodes.directory.live_nodes()
            if not cluster_size(len(nodes)):
                await self._survey(nodes, answers)
                return answers
            answers = self._answers
            async with self._lock:
                await self._survey(self._due(nodes), answers)
        return dict(answers)

    def _due(self, nodes: Sequence[Peer]) -> list[Peer]:
        """The nodes whose cached ports have expired, oldest first. Also evicts removed nodes."""
        self._asked_at = {node.id: self._asked_at.get(node.id, -math.inf) for node in nodes}
        for node_id in self._answers.keys() - self._asked_at.keys():
            del self._answers[node_id]
        expired = trio.current_time() - ANSWER_TTL
        due = [node for node in nodes if self._asked_at[node.id] <= expired]
        return sorted(due, key=lambda node: self._asked_at[node.id])

    async def _survey(self, nodes: Sequence[Peer], answers: ListenersByNode) -> None:
        async def ask(node: Peer) -> None:
            self._asked_at[node.id] = trio.current_time()
            with suppress(SwarmletError):  # 0.1.0 refuses
                listening = await self._nodes.call(node, LISTENERS, None)
                answers[node.id] = listening

        async with trio.open_nursery() as nursery:
            for node in nodes:
                await self._dials.wait()  # a node that waits for its turn does not count as asked
                nursery.start_soon(ask, node)


async def _list_own(_request: None, _caller: str) -> tuple[Listener, ...]:
    return tuple(await trio.to_thread.run_sync(listeners.list_listeners))
