"""A service that is named like its host is reached before it serves, also from other nodes."""

from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import PublishedPort, Reachability
from swarmlet.net.plan import shards
from swarmlet.net.plan.dns_names import A, DnsIndex
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.planner import build_plan

from tests.unit.net.plan.test_dns_names import addresses
from tests.unit.net.records import network, peer, service, tables, task

NETWORK = replace(network("net", "10.0.1.0/24"), id="net")
VIP, OLD, NEW = "10.0.1.100", "10.0.1.11", "10.0.1.12"


def in_network(record, **more):
    """The record with IDs that can name a chain."""
    attachments = tuple(replace(a, network_id="net") for a in record.attachments)
    return replace(record, attachments=attachments, **more)


def member(address, slot=1, **more):
    fields = {"hostname": "n2", "serving": False, "node": 2} | more
    record = task(f"s_n2.{slot}.t{address[-2:]}", f"net={address}", **fields)
    return in_network(record, service_id="sn2")


def named(address=VIP, **more):
    return in_network(service("s_n2", f"net={address} N2"), id="sn2", **more)


ASKER = in_network(task("s_n1.1.t99", "net=10.0.1.99"), service_id="sn1")


def plan(*records):
    return build_plan(tables(NETWORK, ASKER, *records), HostNetworkFacts())


def by_virtual_address(*records, **more):
    records = (named(**more), *records)
    assert addresses(NETWORK, ASKER, *records, name="n2") == {VIP}, "a client may keep the answer"
    return {backend.address for backend in plan(*records).balanced[VIP]}


def by_dnsrr(*records, **more):
    return addresses(NETWORK, ASKER, named("", **more), *records, name="n2")


@pytest.fixture(params=[by_virtual_address, by_dnsrr])
def reached(request):
    return request.param


@pytest.mark.parametrize("node", [1, 2])
def test_the_service_name_reaches_a_member_even_if_it_does_not_serve(reached, node):
    assert reached(member(OLD, node=node)) == {OLD}


def test_the_service_name_prefers_a_serving_task_to_its_starting_successor(reached):
    assert reached(member(OLD, serving=True), member(NEW)) == {OLD}


def test_a_host_name_leads_to_the_stopping_task_until_its_successor_has_started(reached):
    assert reached(member(OLD), member(NEW, no_process=True)) == {OLD}


@pytest.mark.parametrize(
    "records",
    [
        pytest.param([member(OLD, hostname="other")], id="another host name"),
        pytest.param([member(OLD), member(NEW, slot=2)], id="replicas"),
        pytest.param([member(OLD, slot=0), member(NEW, slot=0, node=1)], id="global"),
        pytest.param([member(OLD, no_process=True)], id="not started"),
        pytest.param([member(OLD, weight=0)], id="weight 0"),
        pytest.param([member(OLD), peer(2, reach=Reachability.LOST)], id="lost node"),
        pytest.param([replace(member(OLD), service_id="other")], id="task of another service"),
    ],
)
def test_the_name_leads_to_no_other_task_that_does_not_serve(reached, records):
    assert reached(*records) == set()


def test_clients_of_a_service_that_may_sleep_still_wait_until_it_serves():
    assert by_virtual_address(member(OLD), on_demand=True) == set()


def test_published_ports_and_the_proxy_do_not_reach_a_member_that_does_not_serve():
    planned = plan(named(ports=(PublishedPort("tcp", 80, 80),)), member(OLD))
    assert planned.balanced["tcp . 80"] == ()
    rules = planned.rules["ip"].chains["v_sn2_net"].rules
    assert list(map(str, rules)) == ["fib saddr type local return", f"dnat to {OLD}"]


def test_an_unready_replica_gets_no_traffic_although_it_is_alone_in_its_shard():
    others = [member(f"10.0.1.2{slot}", slot, serving=True, node=1) for slot in (2, 3)]
    with mock.patch.object(shards, "SHARD_SIZE", 2):
        assert by_virtual_address(member(OLD), *others) == {"10.0.1.22", "10.0.1.23"}


def test_a_host_name_of_a_slot_prefers_the_task_that_has_a_process():
    stopping, waiting = member(OLD, hostname="m-1"), member(NEW, hostname="m-1", no_process=True)
    assert addresses(NETWORK, ASKER, stopping, waiting, name="m-1") == {OLD}
    assert addresses(NETWORK, ASKER, waiting, name="m-1") == {NEW}


# --- optional readiness -------------------------------------------------------------------------


def optional(address, slot=1, **more):
    return member(address, slot, **({"hostname": "", "is_ready_optional": True} | more))


def test_tasks_with_optional_readiness_are_reached_only_while_none_serves(reached):
    starting = optional(NEW, 2, fills_in=True)
    assert reached(optional(OLD, fills_in=True), starting) == {OLD, NEW}
    assert reached(optional(OLD, serving=True), starting) == {OLD}
    assert reached(optional(OLD, hostname="n2")) == set(), "it stops"


@pytest.mark.parametrize(("in_gap", "backends"), [(False, [OLD]), (True, [])])
def test_a_published_port_reaches_an_unready_optional_task_unless_its_clients_can_wait(
    in_gap, backends
):
    service = named(ports=(PublishedPort("tcp", 80, 80),), in_gap=in_gap)
    balanced = plan(service, optional(OLD, fills_in=True)).balanced["tcp . 80"]
    assert [backend.address for backend in balanced] == backends


def resolved_by(address, name, *records):
    index = DnsIndex(tables(NETWORK, ASKER, *records))
    return set(index.lookup(index.find_client(address), name, A).addresses)


@pytest.mark.parametrize("name", ["n2", "s_n2", "n2.net"])
def test_a_task_with_optional_readiness_resolves_its_services_names_to_its_own_address(name):
    records = (named(), optional(OLD), member(NEW, 2))
    assert resolved_by(OLD, name, *records) == {OLD}
    assert resolved_by(NEW, name, *records) == {VIP}
    assert resolved_by("10.0.1.99", name, *records) == {VIP}


def test_a_link_alias_resolves_only_for_the_tasks_of_the_linking_service():
    asking = in_network(service("s_n1", "net=10.0.1.101"), id="sn1", links=(("db", "s_n2"),))
    records = (asking, named(), member(OLD))
    assert resolved_by("10.0.1.99", "DB", *records) == {VIP}
    assert resolved_by(OLD, "db", *records) == set()
