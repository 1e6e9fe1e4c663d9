"""What a node reports about the traffic of its tasks, and when."""

import pytest
import trio
from swarmlet.agent.networks.traffic import TrafficMonitor
from swarmlet.errors import ForwardingFailed
from swarmlet.model.traffic import TaskTraffic
from swarmlet.net.kernel.conntrack import ConnectionCounts
from swarmlet.net.plan.frontends import Frontends
from swarmlet.net.plan.services import ServicePlan
from swarmlet.net.plan.traffic import MeteredService, PacketCounts
from swarmlet.rpc.core.messages import TrafficReport

AWAKE = ServicePlan(metered={"web": MeteredService(True, ("a", "b"), {"task": ("a", "b")})})
ASLEEP = ServicePlan(
    metered={"web": MeteredService(True, (), {})}, frontends=Frontends(held={"web": ""})
)


class Node:
    def __init__(self):
        self.counts = {"a": PacketCounts(), "b": PacketCounts()}
        self.open = self.half_closed = self.reads = self.walks = 0
        self.notify = self.latest = None
        self.sent = []
        self.has_log = True
        self.monitor = TrafficMonitor(self, self)

    async def counters(self):
        self.reads += 1
        if self.counts is None:
            raise ForwardingFailed("nft", "no table")
        return self.counts

    async def connections(self, addresses):
        self.walks += 1
        return {"a": ConnectionCounts(self.open, half_closed=self.half_closed)}

    async def watch_held_packets(self, notify, on_listening):
        if not self.has_log:
            raise ForwardingFailed("nft", "No such file or directory")
        on_listening()
        self.notify = notify
        await trio.sleep_forever()

    def report_traffic(self, report, *, changed):
        self.latest = report
        self.sent += [report] * changed

    async def follow(self, plan, seconds):
        self.monitor.set_plan(plan, 3)
        await trio.sleep(seconds)


@pytest.fixture
async def node(nursery):
    node = Node()
    nursery.start_soon(node.monitor.run)
    return node


async def test_traffic_counters_are_not_read_while_no_task_needs_traffic_metrics(
    node, autojump_clock
):
    await node.follow(ServicePlan(), 100)
    assert node.notify is None
    await node.follow(ASLEEP, 100)
    assert (node.reads, node.latest) == (0, None)


async def test_an_idle_tasks_traffic_is_reported_only_when_the_task_starts_and_stops(
    node, autojump_clock
):
    await node.follow(AWAKE, 101)
    walks = node.walks
    await trio.sleep(100)
    assert (node.latest.tasks["task"].idle, node.walks) == (200, walks)
    await node.follow(ASLEEP, 10)
    assert node.sent == [TrafficReport(tasks={"task": TaskTraffic()}), TrafficReport()]


async def test_connection_totals_sum_all_addresses_and_survive_a_counter_reset(
    node, autojump_clock
):
    await node.follow(AWAKE, 21)
    node.counts = {"a": PacketCounts(20, 2), "b": PacketCounts(10, 1)}
    await trio.sleep(2)
    node.counts = {"a": PacketCounts(5, 1), "b": PacketCounts()}
    await trio.sleep(2)
    assert node.sent[-1].tasks["task"] == TaskTraffic(rate=3.5, opened=35, failed=4)
    await trio.sleep(20)
    assert node.sent[-1].tasks["task"] == TaskTraffic(opened=35, failed=4, idle=10)


async def test_open_connections_and_datagrams_keep_a_task_from_being_idle(node, autojump_clock):
    node.open = 1
    await node.follow(AWAKE, 201)
    assert node.latest.tasks["task"] == TaskTraffic(open=1)
    node.open = 0
    await trio.sleep(20)
    node.counts["a"] = PacketCounts(received=1)
    await trio.sleep(2)
    assert [report.tasks["task"] for report in node.sent[1:]] == [TaskTraffic()] * 2


async def test_the_leader_hears_that_a_task_with_a_half_closed_client_is_not_idle(
    node, autojump_clock
):
    node.half_closed = 1
    await node.follow(AWAKE, 201)
    node.sent.clear()
    await trio.sleep(2)
    assert [report.tasks["task"] for report in node.sent] == [TaskTraffic()]


async def test_traffic_figures_are_withdrawn_if_the_counters_cannot_be_read(node, autojump_clock):
    await node.follow(AWAKE, 1)
    node.counts = None
    await trio.sleep(10)
    assert node.sent[1:] == [TrafficReport()]


@pytest.mark.parametrize(("plan", "seconds"), [(AWAKE, 0), (ASLEEP, 80)])
async def test_a_client_of_a_service_scaled_to_zero_is_reported_until_it_is_served_or_times_out(
    node, autojump_clock, plan, seconds
):
    await node.follow(ASLEEP, 1)
    for service, client in (("other", "10.0.0.7"), ("web", "10.0.0.8"), ("web", "10.0.0.9")):
        node.notify(service, client)
    await trio.sleep(60)
    assert node.sent == [TrafficReport(waiting={"web": "10.0.0.8"})]
    await node.follow(plan, seconds)
    assert node.sent[-1].waiting == {}


async def test_failure_and_recovery_of_client_detection_are_reported_to_the_leader(
    node, autojump_clock
):
    for node.has_log in (False, True):
        await node.follow(ASLEEP, 35)
    assert node.sent == [TrafficReport(cannot_wake=True), TrafficReport()]
