"""Properties of plans with encrypted networks: no traffic bypasses the tunnels."""

import itertools

from hypothesis import assume
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.model.forwarding import Attachment, ForwardingTables, PeerRecord, TaskRecord
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.net.plan.constants import DEVICE, ENCRYPTED_DEVICE, LANE_DEVICES
from swarmlet.net.plan.facts import HostNetworkFacts, LocalTunnel
from swarmlet.net.plan.filtering import ip_chains
from swarmlet.net.plan.links import Destination, NextHop, diff_links
from swarmlet.net.plan.planner import build_plan
from swarmlet.net.plan.report import format_plan, plan_to_json

from tests.examples import given_few, given_shared
from tests.unit.net.clusters import clusters, hosts, key, keys, network
from tests.unit.net.kernel_model import apply_changes

OWN = HostNetworkFacts(tunnel=LocalTunnel(keys(1)))


def cluster(**peer_keys: TunnelKeys | None) -> ForwardingTables:
    """Node 1, with a task on node 2 in an encrypted network; other nodes ``n3=keys``."""
    peers = {
        name: PeerRecord(
            id=name, number=int(name[1:]), addr=f"192.0.2.{name[1:]}", hostname=name, tunnel=tunnel
        )
        for name, tunnel in ({"n1": keys(1), "n2": keys(2)} | peer_keys).items()
    }
    task = TaskRecord(
        id="t", service_id="s", name="t", node=2, attachments=(Attachment("net1", "10.1.0.9"),)
    )
    return ForwardingTables(
        me=1, peers=peers, networks={"net1": network(1, encrypted=True)}, tasks={"t": task}
    )


@given_shared(clusters(), hosts())
def test_encrypted_addresses_are_routed_only_through_the_tunnels(tables, host):
    links = build_plan(tables, host).links
    encrypted = {
        attachment.address
        for task in tables.tasks.values()
        for attachment in task.attachments
        if tables.networks[attachment.network_id].encrypted
    }
    for destination, to in links.routes.items():
        if destination in encrypted:
            assert to.device == ENCRYPTED_DEVICE
        elif str(destination).startswith("10."):
            assert to.device == DEVICE
    inside = {p.address for t in links.tunnels.values() for p in t.peers.values()}
    for entry, address in links.fdb.items():
        if entry.device == ENCRYPTED_DEVICE:
            assert address in inside
            assert links.routes[address].device in LANE_DEVICES
        else:
            assert address not in inside


@given_shared(clusters(), hosts())
def test_the_leak_guard_exists_exactly_when_there_is_an_encrypted_network(tables, host):
    """Also on a node that cannot create tunnels."""
    plan = build_plan(tables, host)
    table = plan.rules["ip"]
    subnets = {n.subnet for n in tables.networks.values() if n.encrypted}
    assert ("sealed" in table.chains) == bool(subnets)
    if subnets:
        assert set(table.sets["encrypted"].items) == subnets
        assert DEVICE not in table.sets["inside"].items
    else:
        assert not any("@encrypted" in str(r) for c in table.chains.values() for r in c.rules)
        assert not plan.links.tunnels
        assert plan.links.devices.keys() == {DEVICE}


@given_shared(clusters(), hosts())
def test_tunnels_exist_exactly_when_encrypted_packets_may_pass_between_nodes(tables, host):
    """That is, for a remote task, or for a local task with a published port."""
    is_needed = host.tunnel is not None and any(
        tables.networks[attachment.network_id].encrypted
        and (task.node != tables.me or (task.service_id and tables.services[task.service_id].ports))
        for task in tables.tasks.values()
        for attachment in task.attachments
    )
    links = build_plan(tables, host).links
    lanes = host.tunnel.keys.lanes if host.tunnel and is_needed else ("", "")
    assert links.tunnels.keys() == {
        name for name, lane in zip(LANE_DEVICES, lanes, strict=True) if lane
    }
    assert (ENCRYPTED_DEVICE in links.devices) == is_needed


@given_few(clusters(), hosts(), st.integers(0, 1))
def test_a_peers_key_rotation_recreates_and_removes_nothing(tables, host, lane):
    others = [p for p in tables.peers.values() if p.number != tables.me]
    assume(others)
    peer, host = others[0], replace(host, tunnel=host.tunnel or LocalTunnel(keys(5000)))

    def with_keys(tunnel: TunnelKeys) -> ForwardingTables:
        return replace(tables, peers=tables.peers | {peer.id: replace(peer, tunnel=tunnel)})

    n = peer.number
    steps = [keys(n, lane), keys(n, lane, both=True), keys(n, 1 - lane, both=True)]
    plans = [build_plan(with_keys(step), host).links for step in steps]
    for old, new in itertools.pairwise(plans):
        changes = diff_links(old, new)
        assert not any(change.recreate or change.gone for change in changes.tunnels)
        assert not changes.removals
        assert not any(str(line).startswith("link") for line in changes.ip)
        assert replace(apply_changes(old, changes), sysctls=new.sysctls) == new


def test_a_spare_wireguard_interface_sends_keepalives_only_before_a_key_switch():
    own = keys(1, both=True)
    tables = cluster(n2=keys(2, both=True))
    for warming in (False, True):
        links = build_plan(tables, HostNetworkFacts(tunnel=LocalTunnel(own, warming=warming))).links
        ready = {
            (name, peer.address)
            for name, tunnel in links.tunnels.items()
            for peer in tunnel.peers.values()
            if peer.keepalive
        }
        used = {("swlw0", "100.64.32.2")}
        assert ready == (used | {("swlw1", "100.64.32.2")} if warming else used)


def test_a_node_without_a_key_is_reported_and_its_tasks_are_unreachable():
    plan = build_plan(cluster(n2=None), OWN)
    assert plan.problems == (
        "node n2 has no tunnel key: this node cannot reach its tasks in encrypted networks",
    )
    assert not plan.live
    assert "10.1.0.9" not in plan.links.routes


def test_a_node_that_cannot_encrypt_reports_the_reason():
    plan = build_plan(cluster(), HostNetworkFacts(no_tunnel="wg is not installed"))
    assert plan.problems == (
        "this node cannot reach other nodes in encrypted networks: wg is not installed",
    )
    assert not plan.live
    assert plan.links.routes[Destination("100.64.32.0/19", kind="unreachable")] == NextHop()


def test_a_node_with_another_nodes_key_gets_no_tunnel():
    plan = build_plan(cluster(n3=keys(2), n4=TunnelKeys(lanes=("x; reboot", ""))), OWN)
    assert plan.problems == ("node n3: it has the same tunnel key as node n2",)
    assert plan.links.tunnels["swlw0"].peers.keys() == {key(0, 2)}


def test_the_text_and_json_of_a_plan_show_the_public_keys_of_tunnels():
    plan = build_plan(cluster(), OWN)
    text = format_plan(plan)
    assert f"swlw0: wireguard {key(0, 1)}, udp port 4793, mtu 1420" in text
    assert f"peer {key(0, 2)} at 192.0.2.2:4793, 100.64.32.2" in text
    assert plan_to_json(plan)["links"]["tunnels"]["swlw0"]["key"] == key(0, 1)


def test_the_wireguard_ports_cannot_be_redirected_by_a_published_port():
    for chain, ports in (("nat_in", "arriving"), ("nat_local", "published")):
        rules = ip_chains(4789, 2377, HostNetworkFacts(), vtep="100.64.0.1")[chain].rules
        own = rules.index("udp dport { 4789, 4793, 4794 } return")
        assert own < rules.index(f"fib daddr type local jump {ports}")
