"""A task on a silent node keeps its clients and its names while no other task stands in."""

from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import PublishedPort, Reachability
from swarmlet.net.plan import shards
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.planner import build_plan, newly_dead_addresses

from tests.unit.net.plan.test_dns_names import addresses
from tests.unit.net.plan.test_members import ASKER, NETWORK, NEW, OLD, VIP, member, named, plan
from tests.unit.net.records import peer, tables

SUSPECT = peer(2, reach=Reachability.SUSPECT)
AWAITED = peer(2, reach=Reachability.LOST, awaited=True)
LOST = peer(2, reach=Reachability.LOST)

SERVICE = named(ports=(PublishedPort("tcp", 8080, 80),))
SILENT_TASK = member(OLD, serving=True, hostname="silent")
OTHER_TASK = member(NEW, slot=2, serving=True, node=1, hostname="other")


def backends(*records) -> set[str]:
    balanced = plan(SERVICE, *records).balanced
    assert balanced[VIP] == balanced["tcp . 8080"]
    return {backend.address for backend in balanced[VIP]}


@pytest.mark.parametrize("node", [SUSPECT, AWAITED])
@pytest.mark.parametrize(
    "others",
    [[], [replace(OTHER_TASK, serving=False)], [replace(OTHER_TASK, weight=0)]],
    ids=["alone", "a successor starts", "the other gets no clients"],
)
def test_the_only_task_of_a_service_keeps_old_and_new_connections_during_a_stall(node, others):
    planned = plan(SERVICE, node, SILENT_TASK, *others)
    assert OLD in planned.live
    assert planned.links.routes[OLD] == plan(SERVICE, SILENT_TASK).links.routes[OLD]
    assert backends(node, SILENT_TASK, *others) == {OLD}


@pytest.mark.parametrize("node", [SUSPECT, AWAITED])
@pytest.mark.parametrize("name", ["n2", "tasks.n2", "silent"])
def test_the_only_task_of_a_service_keeps_its_dns_names_during_a_stall(node, name):
    assert addresses(NETWORK, ASKER, named(""), node, SILENT_TASK, name=name) == {OLD}


@pytest.mark.parametrize("node", [SUSPECT, AWAITED])
def test_a_silent_task_gets_no_new_connection_if_another_serves(node):
    records = (node, SILENT_TASK, OTHER_TASK)
    assert backends(*records) == {NEW}
    assert addresses(NETWORK, ASKER, named(""), *records, name="n2") == {NEW}
    with mock.patch.object(shards, "SHARD_SIZE", 1):
        assert backends(*records) == {NEW}


@pytest.mark.parametrize("change", [LOST, OTHER_TASK], ids=["the wait ends", "another serves"])
def test_connections_to_a_stalled_task_end_once_the_task_is_no_longer_waited_for(change):
    before = plan(SERVICE, AWAITED, SILENT_TASK)
    later = tables(NETWORK, ASKER, SERVICE, AWAITED, SILENT_TASK, change)
    after = build_plan(later, HostNetworkFacts(), before)
    assert newly_dead_addresses(before, after) == {OLD}
    assert OLD not in after.links.routes
