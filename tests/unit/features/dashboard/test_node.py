"""A manager collects the usage of all nodes, only while a dashboard is subscribed."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import pytest
import trio
from swarmlet.errors import EngineUnavailable
from swarmlet.features.dashboard.node import (
    FIRST_SAMPLE_TIMEOUT,
    RECONNECT_EVERY,
    REPORT_TIMEOUT,
    UsageAggregator,
    UsageMonitor,
)
from swarmlet.model.dashboard import PAST_SAMPLES, NodeUsage, ResourceUsage, UsageSample
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime.clock import SECOND, Instant

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.waiting import eventually

NOW = Instant(1_800_000_000 * SECOND)
ONE = ResourceUsage(cpu=1)


def sample(node: str, seconds: int = 0, **services: ResourceUsage) -> UsageSample:
    tasks = {f"{node}-{service}": usage for service, usage in services.items()}
    at = Instant(NOW + seconds * SECOND)
    return UsageSample(at=at, nodes={node: ONE}, services=services, tasks=tasks)


class Nodes:
    """Fake nodes that report their usage on connect, and again when the test triggers it."""

    def __init__(self, *names: str) -> None:
        self.names = list(names)
        self.dead: set[str] = set()
        self.connected: list[str] = []
        self.followed: dict[str, Callable[[NodeUsage], None]] = {}

    async def listed(self) -> Sequence[Peer]:
        return [Peer(name, f"{name}:2377") for name in self.names]

    async def follow(self, peer: Peer, on_usage: Callable[[NodeUsage], None]) -> None:
        self.connected.append(peer.id)
        if peer.id in self.dead:
            raise EngineUnavailable("no way")
        on_usage(NodeUsage(now=sample(peer.id, web=ONE)))
        self.followed[peer.id] = on_usage
        try:
            await trio.sleep_forever()
        finally:
            del self.followed[peer.id]


@pytest.fixture
def nodes():
    return Nodes("n1", "n2")


@pytest.fixture
def usage_monitor(nodes, nursery, monkeypatch):
    monkeypatch.setattr(UsageMonitor, "_follow", nodes.follow)
    monitor = UsageMonitor(feature_context(nodes=Mock(directory=Mock(live_nodes=nodes.listed))))
    nursery.start_soon(monitor.run)
    return monitor


async def test_subscribers_share_one_stream_per_node_that_ends_with_the_last_of_them(
    usage_monitor, nodes, autojump_clock
):
    await trio.sleep(60)
    assert nodes.connected == []
    with usage_monitor.subscribe() as usage:
        await usage.wait_ready()
        with usage_monitor.subscribe() as other:
            await other.wait_ready()
        await trio.sleep(RECONNECT_EVERY * 3)
        assert sorted(nodes.connected) == ["n1", "n2"]
        assert usage.current(NOW).services == {"web": ONE + ONE}
        assert usage.current(NOW).tasks == {"n1-web": ONE, "n2-web": ONE}
    await trio.sleep(1)
    assert nodes.followed == {}


async def test_a_subscriber_after_the_last_one_left_reconnects_to_all_nodes(
    usage_monitor, nodes, autojump_clock
):
    for _ in range(2):
        with usage_monitor.subscribe() as usage:
            await usage.wait_ready()
            assert set(usage.current(NOW).nodes) == {"n1", "n2"}
    assert len(nodes.connected) == 4


async def test_an_unreachable_node_is_left_out_of_the_usage_and_retried(
    usage_monitor, nodes, autojump_clock
):
    nodes.dead.add("n2")
    with usage_monitor.subscribe() as usage:
        await usage.wait_ready()
        assert set(usage.current(NOW).nodes) == {"n1"}
        nodes.dead.clear()
        await trio.sleep(RECONNECT_EVERY + 1)
        assert set(usage.current(NOW).nodes) == {"n1", "n2"}


async def test_a_node_that_stops_reporting_is_left_out_of_the_usage(
    usage_monitor, nodes, autojump_clock
):
    with usage_monitor.subscribe() as usage:
        await usage.wait_ready()
        nodes.dead.add("n2")
        await trio.sleep(REPORT_TIMEOUT / 2)
        nodes.followed["n1"](NodeUsage(now=sample("n1")))
        await trio.sleep(REPORT_TIMEOUT / 2 + 1)
        assert set(usage.current(NOW).nodes) == {"n1"}


async def test_a_hanging_node_delays_the_first_usage_sample_only_until_a_timeout(
    usage_monitor, nodes, autojump_clock
):

    async def hang(peer: Peer, on_usage: Callable[[NodeUsage], None]) -> None:
        if peer.id == "n2":
            await trio.sleep_forever()
        await Nodes.follow(nodes, peer, on_usage)

    usage_monitor._follow = hang
    with usage_monitor.subscribe() as usage:
        began = trio.current_time()
        await usage.wait_ready()
        assert trio.current_time() - began == pytest.approx(FIRST_SAMPLE_TIMEOUT, abs=0.1)
        assert set(usage.current(NOW).nodes) == {"n1"}


def test_the_usage_history_of_nodes_is_summed_by_timestamp():
    aggregator = UsageAggregator()
    for node in ("n1", "n2"):
        past = tuple(sample(node, at, web=ONE) for at in (0, 10))
        aggregator.add(node, NodeUsage(past=past, now=sample(node)))
    assert [total.services for total in aggregator.history()] == [{"web": ONE + ONE}] * 2
    assert [set(total.nodes) for total in aggregator.history()] == [{"n1", "n2"}] * 2


def test_usage_history_that_a_node_sends_again_is_not_counted_twice():
    aggregator = UsageAggregator()
    for until in (10, 20):
        past = tuple(sample("n1", at, web=ONE) for at in range(0, until + 1, 10))
        aggregator.add("n1", NodeUsage(past=past, now=sample("n1")))
    assert [total.services for total in aggregator.history()] == [{"web": ONE}] * 3


def test_the_usage_history_has_a_bounded_length():
    aggregator = UsageAggregator()
    for at in range(PAST_SAMPLES + 9):
        aggregator.add("n1", NodeUsage(past=(sample("n1", at * 10),), now=sample("n1")))
    assert len(aggregator.history()) == PAST_SAMPLES


async def test_a_manager_adds_another_nodes_usage_to_its_own(nursery):
    network, monitors = NodeNetwork(nursery, "m1", "w1"), {}
    for name in network.members:
        reports = [NodeUsage(now=sample(name, web=ONE))]

        async def next_usage(reports=reports):
            return reports.pop() if reports else await trio.sleep_forever()

        collector = Mock(subscribe=partial(nullcontext, next_usage))
        context = feature_context(nodes=network.add(name), agent=Mock(usage_collector=collector))
        monitors[name] = UsageMonitor(context)
    nursery.start_soon(monitors["m1"].run)
    with monitors["m1"].subscribe() as usage:
        await eventually(lambda: usage.current(NOW).services == {"web": ONE + ONE})
