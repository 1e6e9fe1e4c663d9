"""Plans for nodes behind NAT, and for clusters that encrypt all traffic."""

import itertools

import pytest
from msgspec.structs import replace
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    PeerRecord,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.net.plan.constants import FIRST_TABLE
from swarmlet.net.plan.facts import HostNetworkFacts, LocalTunnel
from swarmlet.net.plan.planner import build_plan
from swarmlet.net.plan.routing import reply_route
from swarmlet.net.plan.ruleset import diff_tables

from tests.unit.net.clusters import keys, network

HOST = HostNetworkFacts(tunnel=LocalTunnel(keys(1)))
VIP = "10.1.0.100"


def cluster(encryption: Encryption = Encryption.OFF, **changes: dict) -> ForwardingTables:
    """Node 1 of three. Node N has the task 10.1.0.1N of one service, in an unencrypted network."""
    peers, tasks = {}, {}
    for n in (1, 2, 3):
        peer = PeerRecord(
            id=f"n{n}",
            number=n,
            addr=f"192.0.2.{n}",
            tunnel=keys(n),
            network_version=1,
            encryption=encryption,
        )
        peers[peer.id] = replace(peer, **changes.get(peer.id, {}))
        attachment = Attachment("net1", f"10.1.0.1{n}")
        tasks[f"t{n}"] = TaskRecord(
            id=f"t{n}", service_id="s", name="t", node=n, attachments=(attachment,), serving=True
        )
    service = ServiceRecord(id="s", name="s", attachments=(Attachment("net1", VIP),))
    return ForwardingTables(
        me=1, peers=peers, networks={"net1": network(1)}, services={"s": service}, tasks=tasks
    )


def devices(plan) -> dict[int, str]:
    """For each peer, the one device that leads to its task, its own address and its clients."""
    by_node = {}
    for n in (2, 3):
        if route := plan.links.routes.get(f"10.1.0.1{n}"):
            others = (
                plan.links.routes[key] for key in (f"100.64.0.{n}", reply_route(FIRST_TABLE + n))
            )
            [by_node[n]] = {hop.device for hop in (route, *others)}
    assert len(plan.balanced[VIP]) == len(by_node) + 1
    return by_node


def plain_hosts(plan) -> set[str]:
    return {host for entry, host in plan.links.fdb.items() if entry.device == "swl0"}


def test_only_a_peer_behind_nat_gets_a_tunnel_and_plain_vxlan_from_it_is_refused():
    plan = build_plan(cluster(n3={"behind_nat": True}), HOST)
    assert devices(plan) == {2: "swl0", 3: "swl1"}
    [peer] = plan.links.tunnels["swlw0"].peers.values()
    assert (peer.endpoint, peer.keepalive) == ("", 0)
    assert "192.0.2.3" not in plan.rules["ip"].sets["peers"].items
    assert "nat_tunnels" in plan.rules["ip"].chains


def test_a_node_behind_nat_keeps_all_tunnels_alive_and_reaches_no_other_nat_node():
    behind = {"behind_nat": True}
    plan = build_plan(cluster(n1=behind, n2={"tunnel": keys(2, both=True)}, n3=behind), HOST)
    assert devices(plan) == {2: "swl1"}
    lanes = plan.links.tunnels["swlw0"].peers.values()
    assert {p.endpoint for p in lanes if p.keepalive} == {"192.0.2.2:4793", "192.0.2.2:4794"}


@pytest.mark.parametrize(
    ("stage", "device", "accepts_plain"),
    [
        (Encryption.RECEIVE, "swl0", True),
        (Encryption.SEND, "swl1", True),
        (Encryption.ON, "swl1", False),
    ],
)
def test_while_encryption_is_rolled_out_a_node_accepts_packets_of_adjacent_stages(
    stage, device, accepts_plain
):
    plan = build_plan(cluster(stage), HOST)
    assert devices(plan) == {2: device, 3: device}
    assert len(plan.links.tunnels["swlw0"].peers) == 2
    assert (plan.rules["ip"].sets["doors"].items["swl0"] != "drop") == accepts_plain


@pytest.mark.parametrize("lack", [{"tunnel": None}, {"network_version": 0}])
def test_with_all_traffic_encrypted_a_node_that_cannot_encrypt_gets_no_packets(lack):
    plan = build_plan(cluster(Encryption.ON, n3=lack), HOST)
    assert (devices(plan), plain_hosts(plan)) == ({2: "swl1"}, set())


def test_a_node_whose_tunnels_fail_does_not_fall_back_to_plain_packets():
    plan = build_plan(cluster(Encryption.ON), HostNetworkFacts(no_tunnel="wg fails"))
    assert (devices(plan), plain_hosts(plan)) == ({}, set())
    assert "wg fails" in plan.problems[0]


def test_an_incremental_plan_uses_the_new_path_to_each_peer():
    versions = [*map(cluster, Encryption), cluster(n3={"behind_nat": True})]
    for old, new in itertools.permutations(versions, 2):
        changed = build_plan(replace(old, peers=new.peers), HOST, build_plan(old, HOST))
        assert devices(changed) == devices(build_plan(new, HOST))


@pytest.mark.parametrize(("hostname", "is_old"), [("", False), ("w3", True)])
def test_a_joining_node_does_not_count_as_an_older_version(hostname, is_old):
    """The marks for older versions would come and go, each time with a reload of all rules."""
    plan = build_plan(cluster(n3={"network_version": 0, "hostname": hostname}), HOST)
    assert (diff_tables(plan.rules, build_plan(cluster(), HOST).rules) is None) == is_old


@pytest.mark.parametrize(("stage", "mtu"), [(Encryption.RECEIVE, 1450), (Encryption.ON, 1370)])
def test_a_bridge_created_while_all_traffic_is_encrypted_has_the_mtu_of_the_tunnels(stage, mtu):
    assert [bridge.mtu for bridge in build_plan(cluster(stage), HOST).bridges.values()] == [mtu]
