"""Pings the nodes that get new connections, so that a stalled one is avoided at once.

The kernel reports those connections. Without them, nothing is sent and no timer runs. Nodes are
named as in :mod:`.peer_health`, where a tunnel beside a plain path counts as a node of its own.
"""

from collections.abc import Callable
from contextlib import closing
from typing import Final

import trio

from swarmlet.agent.core.stalls import ROUND, StallDetector
from swarmlet.agent.networks.peer_health import tunnel_of
from swarmlet.errors import ForwardingFailed
from swarmlet.model.networks import NodeAddressKind, node_address, node_number
from swarmlet.model.paths import NETWORK_VERSION
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.kernel.ping import EchoSocket, answering_tcp
from swarmlet.net.plan.constants import DEVICE, ENCRYPTED_DEVICE
from swarmlet.runtime import log
from swarmlet.runtime.clock import Rng
from swarmlet.runtime.wakeup import Wakeup

#: Pings in a round for a node whose reply is overdue, so that lost ones do not look like a stall.
PINGS_IN_DOUBT: Final = 3

#: Seconds before the watch begins again after a failure.
RETRY_AFTER: Final = 60.0


class StallWatch:
    """Reports the stalled nodes to ``on_change``, whenever they change."""

    def __init__(
        self, forwarder: Forwarder, on_change: Callable[[frozenset[int]], None], *, rng: Rng
    ) -> None:
        self._forwarder = forwarder
        self._on_change = on_change
        self._rng = rng
        self._detector = StallDetector()
        self._reported: frozenset[int] = frozenset()
        #: The nodes that have got a connection since the last round began.
        self._connected: set[int] = set()
        self._has_connections = Wakeup()
        self._failure = ""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._listen)
            while True:
                await self._has_connections.take()
                try:
                    echoes = EchoSocket(self._rng)
                except OSError as exc:
                    await self._pause_after(f"cannot ping: {exc}")
                    continue
                with closing(echoes):
                    while self._begin_round():
                        await self._ping(echoes, nursery)

    async def _listen(self) -> None:
        while True:
            try:
                await self._forwarder.watch_new_connections(self._on_connection)
            except ForwardingFailed as exc:
                await self._pause_after(exc.message)

    async def _pause_after(self, failure: str) -> None:
        if failure != self._failure:
            log.warning("stalls-not-watched", reason=failure)
        self._failure = failure
        await trio.sleep(RETRY_AFTER)

    def _on_connection(self, task_address: str) -> None:
        parts = self._forwarder.plan.parts
        hop = parts.whole.routes.get(task_address)
        if hop is None or parts.topology is None:
            return
        number = node_number(hop.gateway)
        is_separate_tunnel = hop.device == ENCRYPTED_DEVICE and number in parts.topology.plain
        self._connected.add(tunnel_of(number) if is_separate_tunnel else number)
        self._has_connections.set()

    def _begin_round(self) -> bool:
        """Choose the nodes to ping; return whether there are any."""
        now = trio.current_time()
        while self._connected:
            self._detector.on_connection(self._connected.pop(), now)
        self._detector.begin_round(now, self._is_eligible)
        self._report()
        return bool(self._detector.watched)

    def _is_eligible(self, node: int) -> bool:
        """Whether a node is worth pinging: it counts as ready, and its release answers probes."""
        topology = self._forwarder.plan.parts.topology
        if topology is None or abs(node) not in topology.ready:
            return False
        # An older release may drop probes although it forwards.
        return topology.peers[abs(node)].network_version >= NETWORK_VERSION

    async def _ping(self, echoes: EchoSocket, nursery: trio.Nursery) -> None:
        """Ping the watched nodes, and judge them when the round is over."""
        detector = self._detector
        nodes: dict[str, int] = {}
        for node in detector.watched:
            device, address = self._path_to(node)
            nodes[address] = node
            for _ in range(PINGS_IN_DOUBT if detector.is_in_doubt(node) else 1):
                if not echoes.send(device, address, detector.round):
                    detector.excuse(node)
            if detector.needs_other_probe(node):
                nursery.start_soon(self._try_tcp, node, device, address)
        await trio.sleep(ROUND)
        replies = {nodes[a]: number for a, number in echoes.replies().items() if a in nodes}
        detector.end_round(replies, trio.current_time())

    def _path_to(self, node: int) -> tuple[str, str]:
        """The device and the address by which to probe a node."""
        if node < 0:
            return ENCRYPTED_DEVICE, node_address(-node, NodeAddressKind.ENCRYPTED)
        topology = self._forwarder.plan.parts.topology
        is_tunnelled = topology is not None and node in topology.tunnelled
        return ENCRYPTED_DEVICE if is_tunnelled else DEVICE, node_address(node)

    async def _try_tcp(self, node: int, device: str, address: str) -> None:
        """Probe a silent node by TCP and excuse it if it answers, since hosts may ignore pings."""
        port = self._forwarder.plan.tables.control_port
        if await answering_tcp([address], port, device=device):
            self._detector.excuse(node)

    def _report(self) -> None:
        stalled = self._detector.stalled
        if stalled == self._reported:
            return
        if numbers := sorted({abs(node) for node in stalled - self._reported}):
            log.info("peers-stalled", numbers=numbers)
        self._reported = stalled
        self._on_change(stalled)
