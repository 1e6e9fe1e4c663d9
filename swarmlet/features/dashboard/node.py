"""What all nodes use: managers ask them while somebody watches, and only then.

Each node is followed once, however many watch. One that does not answer is left out, and asked
again a little later.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec
import structlog
import trio

from swarmlet.engine.core.lines import LineSplitter
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.board import PAST_SAMPLES, USAGE_BYTES, NodeUsage, UsageSample
from swarmlet.rpc.channel import stream_errors
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.legacy import USAGE
from swarmlet.rpc.listener import RemoteNode
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.pacing import run_steps
from swarmlet.runtime.wakeup import Wakeup

log = structlog.get_logger(__name__)

#: Seconds before nodes that do not answer, and new ones, are asked.
ASK_AGAIN: Final = 5.0

#: Seconds of silence after which a node counts as one of those. It says something every two, but
#: where looking takes it long.
SILENCE: Final = 20.0

#: Seconds that who begins to watch waits for the first word of all nodes.
FIRST_SAMPLE_TIMEOUT: Final = 1.0

#: Follows a node until the connection breaks, and hands on what it says. Raises SwarmletError, and
#: MsgspecError for what is not understood.
UsageStreamer = Callable[[Peer, Callable[[NodeUsage], None]], Awaitable[None]]

_usage_decoder: Final = msgspec.json.Decoder(NodeUsage)


class UsageAggregator:
    """What nodes have said, added up."""

    def __init__(self) -> None:
        self._now: dict[str, UsageSample] = {}
        #: The sum of those, and how many nodes add to each of its services.
        self._total = _empty_sample(Instant(0))
        self._reporters = Counter[str]()
        self._history: dict[Instant, UsageSample] = {}
        self._until: dict[str, Instant] = {}

    def add(self, node_id: str, usage: NodeUsage) -> None:
        """Add what a node says; a part of its past that it says again counts once."""
        self.mark_unreachable(node_id)
        self._now[node_id] = usage.now
        _add(self._total, usage.now)
        self._reporters.update(usage.now.services.keys())
        until = self._until.get(node_id, 0)
        for sample in usage.past:
            if sample.at > until:
                total = self._history.setdefault(sample.at, _empty_sample(sample.at))
                _add(total, sample)
                self._until[node_id] = sample.at
        for timestamp in sorted(self._history)[:-PAST_SAMPLES]:
            del self._history[timestamp]

    def mark_unreachable(self, node_id: str) -> None:
        """A node does not answer: what it uses now is not known."""
        sample = self._now.pop(node_id, None)
        if sample is None:
            return
        for ident in sample.nodes:
            self._total.nodes.pop(ident, None)
        for ident in sample.tasks:
            self._total.tasks.pop(ident, None)
        for ident, usage in sample.services.items():
            self._total.services[ident] -= usage
            self._reporters[ident] -= 1
            if not self._reporters[ident]:
                del self._reporters[ident], self._total.services[ident]

    def history(self) -> list[UsageSample]:
        """The last minutes, by time."""
        return [self._history[timestamp] for timestamp in sorted(self._history)]

    def current(self, timestamp: Instant) -> UsageSample:
        """What all nodes use that answer."""
        total = _empty_sample(timestamp)
        _add(total, self._total)
        return total


def _empty_sample(timestamp: Instant) -> UsageSample:
    return UsageSample(at=timestamp, nodes={}, services={}, tasks={})


def _add(total: UsageSample, sample: UsageSample) -> None:
    """A service may have tasks on several nodes; a node and a task are there once."""
    total.nodes.update(sample.nodes)
    total.tasks.update(sample.tasks)
    for ident, usage in sample.services.items():
        before = total.services.get(ident)
        total.services[ident] = before + usage if before else usage


class UsageSubscription:
    """All nodes, followed from the first who watches to the last."""

    def __init__(
        self, nodes: Callable[[], Awaitable[Sequence[Peer]]], follow: UsageStreamer
    ) -> None:
        self.scope = trio.CancelScope()
        self._nodes = nodes
        self._follow = follow
        self._sums = UsageAggregator()
        self._followed_ids: set[str] = set()
        #: Of the first nodes, those of which nothing was heard yet; None: they are not known.
        self._silent: set[str] | None = None
        self._complete = trio.Event()

    async def run(self) -> None:
        """Follow until ``scope`` is cancelled."""
        with self.scope:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._follow_new(nursery)
                    await trio.sleep(ASK_AGAIN)

    async def _follow_new(self, nursery: trio.Nursery) -> None:
        nodes = await self._nodes()
        if self._silent is None:
            self._silent = {peer.id for peer in nodes}
        for peer in nodes:
            if peer.id not in self._followed_ids:
                self._followed_ids.add(peer.id)
                nursery.start_soon(self._follow_node, peer)

    async def _follow_node(self, peer: Peer) -> None:
        with trio.move_on_after(SILENCE) as timeout_scope:

            def on_usage(usage: NodeUsage) -> None:
                timeout_scope.deadline = trio.current_time() + SILENCE
                self._sums.add(peer.id, usage)
                self._mark_reported(peer.id)

            try:
                await self._follow(peer, on_usage)
            except (SwarmletError, msgspec.MsgspecError) as exc:
                log.info("usage-unavailable", node=peer.id, reason=str(exc))
        self._sums.mark_unreachable(peer.id)
        self._followed_ids.discard(peer.id)
        self._mark_reported(peer.id)

    def _mark_reported(self, node_id: str) -> None:
        """A node has said something, or will not."""
        if self._silent is not None:
            self._silent.discard(node_id)
            if not self._silent:
                self._complete.set()

    async def wait_ready(self) -> None:
        """Wait for the first word of all nodes, or long enough."""
        with trio.move_on_after(FIRST_SAMPLE_TIMEOUT):
            await self._complete.wait()

    def history(self) -> list[UsageSample]:
        """What was used in the last minutes, by time."""
        return self._sums.history()

    def current(self, timestamp: Instant) -> UsageSample:
        """What is used, by all nodes that answer."""
        return self._sums.current(timestamp)


class UsageMonitor(NodePart):
    """Follows the usage of all nodes while a dashboard is open, and reports this node's."""

    def __init__(self, context: FeatureContext) -> None:
        self._calls = context.nodes
        self._nodes = context.nodes.directory.live_nodes
        self._collector = context.agent.usage_collector
        self._watchers = 0
        self._requested = Wakeup()
        self._subscriptions = UsageSubscription(self._nodes, self._follow)
        context.nodes.handle_stream(USAGE, self._send_usage)

    async def _send_usage(self, _: None, _caller: RemoteNode, stream: trio.abc.Stream) -> None:
        with self._collector.subscribe() as next_usage:
            while True:
                await stream.send_all(msgspec.json.encode(await next_usage()) + b"\n")

    async def _follow(self, peer: Peer, on_usage: Callable[[NodeUsage], None]) -> None:
        if peer.id == self._calls.node_id:
            with self._collector.subscribe() as next_usage:
                while True:
                    on_usage(await next_usage())
        lines = LineSplitter(USAGE_BYTES)
        async with await self._calls.open(peer, USAGE, None) as stream:
            with stream_errors(peer.addr):
                async for piece in stream:
                    reports = map(_usage_decoder.decode, lines.feed(piece))
                    await run_steps(map(on_usage, reports))

    async def run(self) -> None:
        """Follow whenever somebody watches, until cancelled."""
        while True:
            await self._requested.wait()
            await self._subscriptions.run()

    @contextmanager
    def subscribe(self) -> Iterator[UsageSubscription]:
        """Watch inside. Who comes first begins anew."""
        if not self._watchers:
            self._subscriptions = UsageSubscription(self._nodes, self._follow)
            self._requested.set()
        self._watchers += 1
        try:
            yield self._subscriptions
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._requested.clear()
                self._subscriptions.scope.cancel()
