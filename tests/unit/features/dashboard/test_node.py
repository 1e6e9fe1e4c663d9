"""What all nodes use, for as many as watch, and for as long."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import pytest
import trio
from swarmlet.errors import EngineUnavailable
from swarmlet.features.dashboard.node import (
    ASK_AGAIN,
    FIRST_SAMPLE_TIMEOUT,
    SILENCE,
    UsageAggregator,
    UsageMonitor,
)
from swarmlet.model.board import PAST_SAMPLES, NodeUsage, ResourceUsage, UsageSample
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
    """Nodes that say something when they are asked, and again when the test wants that."""

    def __init__(self, *names: str) -> None:
        self.names = list(names)
        self.dead: set[str] = set()
        self.asked: list[str] = []
        self.followed: dict[str, Callable[[NodeUsage], None]] = {}

    async def listed(self) -> Sequence[Peer]:
        return [Peer(name, f"{name}:2377") for name in self.names]

    async def follow(self, peer: Peer, take: Callable[[NodeUsage], None]) -> None:
        self.asked.append(peer.id)
        if peer.id in self.dead:
            raise EngineUnavailable("no way")
        take(NodeUsage(now=sample(peer.id, web=ONE)))
        self.followed[peer.id] = take
        try:
            await trio.sleep_forever()
        finally:
            del self.followed[peer.id]


@pytest.fixture
def nodes():
    return Nodes("n1", "n2")


@pytest.fixture
def metering(nodes, nursery, monkeypatch):
    monkeypatch.setattr(UsageMonitor, "_follow", nodes.follow)
    monitor = UsageMonitor(feature_context(nodes=Mock(directory=Mock(live_nodes=nodes.listed))))
    nursery.start_soon(monitor.run)
    return monitor


async def test_nodes_are_asked_once_and_only_while_somebody_watches(
    metering, nodes, autojump_clock
):
    await trio.sleep(60)
    assert nodes.asked == []
    with metering.subscribe() as usage:
        await usage.wait_ready()
        with metering.subscribe() as other:
            await other.wait_ready()
        await trio.sleep(ASK_AGAIN * 3)
        assert sorted(nodes.asked) == ["n1", "n2"]
        assert usage.current(NOW).services == {"web": ONE + ONE}
        assert usage.current(NOW).tasks == {"n1-web": ONE, "n2-web": ONE}
    await trio.sleep(1)
    assert nodes.followed == {}


async def test_who_comes_again_begins_anew(metering, nodes, autojump_clock):
    for _ in range(2):
        with metering.subscribe() as usage:
            await usage.wait_ready()
            assert set(usage.current(NOW).nodes) == {"n1", "n2"}
    assert len(nodes.asked) == 4


async def test_a_node_that_does_not_answer_is_left_out_and_asked_again(
    metering, nodes, autojump_clock
):
    nodes.dead.add("n2")
    with metering.subscribe() as usage:
        await usage.wait_ready()
        assert set(usage.current(NOW).nodes) == {"n1"}
        nodes.dead.clear()
        await trio.sleep(ASK_AGAIN + 1)
        assert set(usage.current(NOW).nodes) == {"n1", "n2"}


async def test_a_node_that_falls_silent_is_left_out(metering, nodes, autojump_clock):
    with metering.subscribe() as usage:
        await usage.wait_ready()
        nodes.dead.add("n2")
        await trio.sleep(SILENCE / 2)
        nodes.followed["n1"](NodeUsage(now=sample("n1")))
        await trio.sleep(SILENCE / 2 + 1)
        assert set(usage.current(NOW).nodes) == {"n1"}


async def test_a_node_that_hangs_is_not_waited_for(metering, nodes, autojump_clock):

    async def hang(peer: Peer, take: Callable[[NodeUsage], None]) -> None:
        if peer.id == "n2":
            await trio.sleep_forever()
        await Nodes.follow(nodes, peer, take)

    metering._follow = hang
    with metering.subscribe() as usage:
        began = trio.current_time()
        await usage.wait_ready()
        assert trio.current_time() - began == pytest.approx(FIRST_SAMPLE_TIMEOUT, abs=0.1)
        assert set(usage.current(NOW).nodes) == {"n1"}


def test_the_past_of_nodes_is_added_up_by_time():
    sums = UsageAggregator()
    for node in ("n1", "n2"):
        past = tuple(sample(node, at, web=ONE) for at in (0, 10))
        sums.add(node, NodeUsage(past=past, now=sample(node)))
    assert [one.services for one in sums.history()] == [{"web": ONE + ONE}] * 2
    assert [set(one.nodes) for one in sums.history()] == [{"n1", "n2"}] * 2


def test_a_node_that_tells_its_past_again_is_not_counted_twice():
    sums = UsageAggregator()
    for until in (10, 20):
        past = tuple(sample("n1", at, web=ONE) for at in range(0, until + 1, 10))
        sums.add("n1", NodeUsage(past=past, now=sample("n1")))
    assert [one.services for one in sums.history()] == [{"web": ONE}] * 3


def test_the_past_does_not_grow():
    sums = UsageAggregator()
    for at in range(PAST_SAMPLES + 9):
        sums.add("n1", NodeUsage(past=(sample("n1", at * 10),), now=sample("n1")))
    assert len(sums.history()) == PAST_SAMPLES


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
