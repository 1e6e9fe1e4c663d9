"""Collects the resource usage of all nodes on a manager, only while a dashboard is open.

All dashboards share one stream per node. An unreachable node is left out, and retried later.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec
import trio

from swarmlet.engine.core.lines import LineSplitter
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.dashboard import PAST_SAMPLES, USAGE_BYTES, NodeUsage, UsageSample
from swarmlet.rpc.channel import stream_errors
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.legacy import USAGE
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.nodes import DIAL_BURST, DIAL_RATE
from swarmlet.runtime import log
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.pacing import RateLimiter, run_steps
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between attempts to connect to new and unreachable nodes.
RECONNECT_EVERY: Final = 5.0

#: Timeout in seconds for a node's next report. Nodes report every 2 s, unless sampling is slow.
REPORT_TIMEOUT: Final = 20.0

#: Timeout in seconds for the first report of all nodes, when a dashboard opens.
FIRST_SAMPLE_TIMEOUT: Final = 1.0

#: Passes a node's reports to a callback until disconnected. Raises SwarmletError or MsgspecError.
UsageStreamer = Callable[[Peer, Callable[[NodeUsage], None]], Awaitable[None]]

_usage_decoder: Final = msgspec.json.Decoder(NodeUsage)


class UsageAggregator:
    def __init__(self) -> None:
        self._current: dict[str, UsageSample] = {}
        #: The sum of the current samples, and the number of nodes that report each service.
        self._total = _empty_sample(Instant(0))
        self._reporters = Counter[str]()
        self._history: dict[Instant, UsageSample] = {}
        self._latest_at: dict[str, Instant] = {}

    def add(self, node_id: str, usage: NodeUsage) -> None:
        """Add a node's report. Past samples that the node sends again count only once."""
        self.mark_unreachable(node_id)
        self._current[node_id] = usage.now
        _add(self._total, usage.now)
        self._reporters.update(usage.now.services.keys())
        until = self._latest_at.get(node_id, 0)
        for sample in usage.past:
            if sample.at > until:
                _add(self._history.setdefault(sample.at, _empty_sample(sample.at)), sample)
                self._latest_at[node_id] = sample.at
        for timestamp in sorted(self._history)[:-PAST_SAMPLES]:
            del self._history[timestamp]

    def mark_unreachable(self, node_id: str) -> None:
        """Remove a node's current usage from the total."""
        sample = self._current.pop(node_id, None)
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
        """The summed samples of the last minutes, the oldest first."""
        return [self._history[timestamp] for timestamp in sorted(self._history)]

    def current(self, timestamp: Instant) -> UsageSample:
        """The current usage of all reachable nodes."""
        total = _empty_sample(timestamp)
        _add(total, self._total)
        return total


def _empty_sample(timestamp: Instant) -> UsageSample:
    return UsageSample(at=timestamp, nodes={}, services={}, tasks={})


def _add(total: UsageSample, sample: UsageSample) -> None:
    total.nodes.update(sample.nodes)
    total.tasks.update(sample.tasks)
    for ident, usage in sample.services.items():
        before = total.services.get(ident)
        total.services[ident] = before + usage if before else usage


class UsageSubscription(UsageAggregator):
    """Sums the usage streams of all nodes. All open dashboards share one subscription."""

    def __init__(
        self, nodes: Callable[[], Awaitable[Sequence[Peer]]], follow: UsageStreamer
    ) -> None:
        super().__init__()
        self.scope = trio.CancelScope()
        self._nodes = nodes
        self._follow = follow
        self._followed_ids: set[str] = set()
        self._dials = RateLimiter(rate=DIAL_RATE / 2, burst=DIAL_BURST)  # the rest is for others
        #: The initial nodes that have not reported yet; None until the nodes are listed.
        self._awaited: set[str] | None = None
        self._all_reported = trio.Event()

    async def run(self) -> None:
        """Stream usage from all nodes until ``scope`` is cancelled."""
        with self.scope:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._follow_new(nursery)
                    await trio.sleep(RECONNECT_EVERY)

    async def _follow_new(self, nursery: trio.Nursery) -> None:
        nodes = await self._nodes()
        if self._awaited is None:
            self._awaited = {peer.id for peer in nodes}
        for peer in nodes:
            if peer.id not in self._followed_ids:
                await self._dials.wait()
                self._followed_ids.add(peer.id)
                nursery.start_soon(self._follow_node, peer)

    async def _follow_node(self, peer: Peer) -> None:
        with trio.move_on_after(REPORT_TIMEOUT) as timeout_scope:

            def on_usage(usage: NodeUsage) -> None:
                timeout_scope.deadline = trio.current_time() + REPORT_TIMEOUT
                self.add(peer.id, usage)
                self._mark_reported(peer.id)

            try:
                await self._follow(peer, on_usage)
            except (SwarmletError, msgspec.MsgspecError) as exc:
                log.info("usage-unavailable", node=peer.id, reason=str(exc))
        self.mark_unreachable(peer.id)
        self._followed_ids.discard(peer.id)
        self._mark_reported(peer.id)

    def _mark_reported(self, node_id: str) -> None:
        """Stop waiting for a node's first report, because it has arrived or the stream failed."""
        if self._awaited is not None:
            self._awaited.discard(node_id)
            if not self._awaited:
                self._all_reported.set()

    async def wait_ready(self) -> None:
        """Wait until all nodes have reported once, or for FIRST_SAMPLE_TIMEOUT."""
        with trio.move_on_after(FIRST_SAMPLE_TIMEOUT):
            await self._all_reported.wait()


class UsageMonitor(NodePart):
    """Collects the usage of all nodes while a dashboard is open, and serves this node's usage."""

    def __init__(self, context: FeatureContext) -> None:
        self._calls = context.nodes
        self._nodes = context.nodes.directory.live_nodes
        self._collector = context.agent.usage_collector
        self._subscribers = 0
        self._requested = Wakeup()
        self._subscription = UsageSubscription(self._nodes, self._follow)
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
        """Run the subscription whenever it has a subscriber, until cancelled."""
        while True:
            await self._requested.wait()
            await self._subscription.run()

    @contextmanager
    def subscribe(self) -> Iterator[UsageSubscription]:
        """Subscribe to the usage of all nodes. The first subscriber starts a new subscription."""
        if not self._subscribers:
            self._subscription = UsageSubscription(self._nodes, self._follow)
            self._requested.set()
        self._subscribers += 1
        try:
            yield self._subscription
        finally:
            self._subscribers -= 1
            if not self._subscribers:
                self._requested.clear()
                self._subscription.scope.cancel()
