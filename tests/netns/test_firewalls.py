"""Hosts with their own firewall: blocked traffic is reported, and passes once it is allowed.

The rules are the relevant ones of firewalld 1.3 and ufw 0.36.
"""

import random

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.networks.peer_health import probe_peers
from swarmlet.model.forwarding import Attachment, PublishedPort

from tests.netns.driven import PATIENCE
from tests.netns.rig import Host, Lan, connect, eventually, exchange, lan_of, tcp, udp

CLIENT = "10.88.0.100"
MANY = 24

FIREWALLD = """
table inet firewalld {
  chain filter_INPUT {
    type filter hook input priority filter + 10; policy accept;
    ct state { established, related } accept
    ct status dnat accept
    iifname "lo" accept
    ct state invalid drop
    jump filter_INPUT_ZONES
    reject with icmpx admin-prohibited
  }
  chain filter_FORWARD {
    type filter hook forward priority filter + 10; policy accept;
    ct state { established, related } accept
    ct status dnat accept
    iifname "lo" accept
    ct state invalid drop
    jump filter_FORWARD_ZONES
    reject with icmpx admin-prohibited
  }
  chain filter_INPUT_ZONES { goto filter_IN_public; }
  chain filter_FORWARD_ZONES { goto filter_FWD_public; }
  chain filter_IN_public {
    jump filter_IN_public_allow
    meta l4proto { icmp, ipv6-icmp } accept
    reject with icmpx admin-prohibited
  }
  chain filter_IN_public_allow { tcp dport 22 accept; }
  chain filter_FWD_public { reject with icmpx admin-prohibited; }
  chain filter_IN_trusted { accept; }
  chain filter_FWD_trusted { accept; }
}
"""

#: ``--add-port=4789/udp --add-port=2377/tcp``, and ``--zone=trusted --add-interface=...``.
FIREWALLD_PORTS = """
add rule inet firewalld filter_IN_public_allow udp dport 4789 accept
add rule inet firewalld filter_IN_public_allow tcp dport 2377 accept
"""
FIREWALLD_DEVICES = "\n".join(
    f'insert rule inet firewalld filter_{hook}_ZONES iifname "{device}" goto filter_{zone}_trusted'
    for hook, zone in (("INPUT", "IN"), ("FORWARD", "FWD"))
    for device in ("swl0", "sl-*")
)

UFW = """*filter
:INPUT DROP
:ufw-before-input -
:ufw-user-input -
-A INPUT -j ufw-before-input
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -p icmp --icmp-type echo-request -j ACCEPT
-A ufw-before-input -j ufw-user-input
-A ufw-user-input -p tcp --dport 22 -j ACCEPT
COMMIT
"""
UFW_PORTS = """*filter
-A ufw-user-input -p udp -m udp --dport 4789 -j ACCEPT
-A ufw-user-input -p tcp -m tcp --dport 2377 -j ACCEPT
COMMIT
"""

#: The way in which an engine with ``firewall-backend=nftables`` judges packets to its bridges.
ENGINE_TABLE = """
table ip docker-bridges {
  chain to-red {
    ct state established,related accept
    iifname "sl-red" accept
    ip daddr 10.10.9.11 tcp dport 81 accept
    counter %s
  }
  map to-bridges { type ifname : verdict; elements = { "sl-red" : jump to-red }; }
  chain filter-FORWARD { type filter hook forward priority filter; oifname vmap @to-bridges; }
}
"""


@pytest.fixture
def lan():
    """Two hosts with a task each."""
    for lan in lan_of(2):
        lan.network("red", 9)
        ports = (PublishedPort("tcp", 8080, 80), PublishedPort("udp", 5353, 80))
        lan.service("web", Attachment("red", "10.10.9.200"), ports=ports)
        for node in (1, 2):
            lan.task(f"web{node}", node, Attachment("red", f"10.10.9.1{node}"))
        lan.give()
        lan.settle()
        yield lan


def all_passes(lan: Lan) -> bool:
    """Assert that the tasks reach each other, and that all published ports work on both hosts."""
    first, second = (lan.containers[name].space for name in ("web1", "web2"))
    both = {f"web1 {CLIENT}", f"web2 {CLIENT}"}
    assert tcp(first, "10.10.9.12", 80) == "web2 10.10.9.11"
    assert tcp(second, "10.10.9.11", 80) == "web1 10.10.9.12"
    for client_space in (first, second):
        backends = {tcp(client_space, "10.10.9.200", 80).split()[0] for _ in range(MANY)}
        assert backends == {"web1", "web2"}
    for entry in ("10.88.0.1", "10.88.0.2"):
        assert {tcp(lan.client, entry, 8080) for _ in range(MANY)} == both
        assert {udp(lan.client, entry, 5353) for _ in range(MANY)} == both
    return True


def passes(lan: Lan, container: str, address: str) -> bool:
    try:
        with connect(lan.containers[container].space, (address, 80), patience=1) as sock:
            sock.settimeout(PATIENCE)  # the kernel connects at once, but the server is a thread
            return bool(exchange(sock))
    except OSError:
        return False


def refused(host: Host) -> set[tuple[str, str]]:
    refusals, _ = host.order("firewalls")
    return {(block["chain"].rpartition(" ")[2], block["traffic"]) for block in refusals}


def test_without_a_firewall_nothing_is_refused(lan):
    assert all_passes(lan)
    assert lan.hosts[1].order("firewalls") == [[], []]


def test_firewalld_must_allow_two_ports_and_two_devices(lan):
    """It is not enough that another base chain accepts a packet."""
    host = lan.hosts[1]
    host.space.run("nft", "-f", "-", stdin=FIREWALLD)
    assert not passes(lan, "web2", "10.10.9.11")
    inwards = {("filter_INPUT", "vxlan"), ("filter_INPUT", "control")}
    ours = {("filter_FORWARD", "tasks"), ("filter_INPUT", "names")}
    assert refused(host) == inwards | ours
    assert host.order("firewalls")[1] == ["firewalld"]
    host.space.run("nft", "-f", "-", stdin=FIREWALLD_PORTS)
    assert refused(host) == ours
    assert not passes(lan, "web2", "10.10.9.11")
    host.space.run("nft", "-f", "-", stdin=FIREWALLD_DEVICES)
    assert refused(host) == set()
    eventually(lambda: passes(lan, "web2", "10.10.9.11"))
    assert all_passes(lan)
    assert host.order("differences") == []


def test_ufw_must_allow_only_two_ports(lan):
    """Published ports bypass it, as the engine's own do."""
    host = lan.hosts[1]
    host.space.run("iptables-restore", "-n", stdin=UFW)
    assert not passes(lan, "web2", "10.10.9.11")
    assert host.order("firewalls")[1] == ["ufw"]
    lan.change("web2", serving=False)
    assert tcp(lan.client, "10.88.0.1", 8080) == f"web1 {CLIENT}"
    lan.change("web2", serving=True)
    host.space.run("iptables-restore", "-n", stdin=UFW_PORTS)
    eventually(lambda: passes(lan, "web2", "10.10.9.11"))
    assert all_passes(lan)


def test_tasks_reach_dns_at_their_gateway_despite_an_iptables_firewall(lan):
    host, client_space = lan.hosts[1], lan.containers["web1"].space
    before = host.space.run("iptables", "-S", "INPUT")
    host.space.run("iptables-restore", "-n", stdin=UFW)
    names, other = (lan.serve(host.space, name, port) for name, port in (("names", 53), ("no", 54)))
    eventually(lambda: "mark" in host.space.run("iptables", "-S", "INPUT"))
    assert udp(client_space, "10.10.9.1", 53) == "names 10.10.9.11"
    assert tcp(client_space, "10.10.9.1", 53) == "names 10.10.9.11"
    with pytest.raises(TimeoutError):
        connect(client_space, ("10.10.9.1", 54), patience=0.5)
    with pytest.raises(TimeoutError):
        connect(lan.client, (host.address, 53), patience=0.5)
    names.close()
    other.close()
    host.space.run("iptables", "-P", "INPUT", "ACCEPT")
    host.space.run("iptables", "-D", "INPUT", "-j", "ufw-before-input")
    eventually(lambda: host.space.run("iptables", "-S", "INPUT") == before)


def test_other_nodes_reach_a_task_despite_the_engines_raw_drop_rule_for_its_bridge(lan):
    """Engines from 28 on close it to all other devices, before connection tracking."""
    host = lan.hosts[1]
    rule = "PREROUTING -d 10.10.9.11 ! -i sl-red -j DROP"
    before = host.space.run("iptables", "-t", "raw", "-S")
    host.space.run("iptables", "-t", "raw", "-A", *rule.split())
    eventually(lambda: passes(lan, "web2", "10.10.9.11"))
    assert all_passes(lan)
    host.space.run("iptables", "-t", "raw", "-D", *rule.split())
    eventually(lambda: host.space.run("iptables", "-t", "raw", "-S") == before)


def test_forwarding_works_with_a_drop_policy_and_an_engine_without_iptables_rules(lan):
    host = lan.hosts[1]
    host.space.run("iptables-restore", "-n", stdin="*filter\n-F\n-X DOCKER-USER\nCOMMIT\n")
    assert "-P FORWARD DROP" in host.space.run("iptables", "-S", "FORWARD")
    eventually(lambda: "mark" in host.space.run("iptables", "-S", "FORWARD"))
    assert all_passes(lan)
    host.order("clear")
    assert "mark" not in host.space.run("iptables", "-S", "FORWARD")


def test_tasks_reach_the_outside_past_a_drop_policy_if_the_engine_has_its_rules_in_nftables(lan):
    host = lan.hosts[1]
    host.space.run("nft", "-f", "-", stdin=ENGINE_TABLE % "accept")
    host.space.run("iptables-restore", "-n", stdin="*filter\n-F\n-X DOCKER-USER\nCOMMIT\n")
    assert "-P FORWARD DROP" in host.space.run("iptables", "-S", "FORWARD")
    lan.serve(lan.client, "outside", 80)
    eventually(lambda: passes(lan, "web1", CLIENT))
    assert all_passes(lan)
    assert refused(host) == set()
    assert not host.order("closed")
    host.space.run("nft", "delete table ip docker-bridges")
    eventually(lambda: not passes(lan, "web1", CLIENT))


def test_a_bridge_that_the_engines_nftables_rules_block_is_reported(lan):
    host = lan.hosts[1]
    host.space.run("nft", "-f", "-", stdin=ENGINE_TABLE % "drop")
    assert not passes(lan, "web2", "10.10.9.11")
    assert refused(host) == {("filter-FORWARD", "tasks")}
    faults = host.order("closed")
    assert faults.keys() == {"closed-by-engine"}
    assert "docker-bridges, chain filter-FORWARD" in faults["closed-by-engine"]


def test_a_rule_that_drops_the_packets_of_tasks_is_a_fault_until_it_is_deleted(lan):
    host = lan.hosts[1]
    host.space.run("iptables", "-I", "FORWARD", "-j", "DROP")
    assert not passes(lan, "web2", "10.10.9.11")
    reason = "packets of tasks are refused by nft table ip filter, chain FORWARD"
    assert host.order("closed") == {"closed-by-firewall": reason}
    host.space.run("iptables", "-D", "FORWARD", "-j", "DROP")
    assert not host.order("closed")


def test_probes_blocked_by_the_nodes_own_firewall_give_no_result(lan):
    """As after ``ufw default deny outgoing``, with the ports of the cluster allowed."""
    peers = {key: replace(peer, network_version=1) for key, peer in lan.tables.peers.items()}
    tables, space = replace(lan.tables, me=1, peers=peers), lan.hosts[1].space

    def probe():
        return space.inside(lambda: trio.run(probe_peers, tables, random.Random(1), [2]))

    assert probe() == {2: True}
    space.run("iptables", "-A", "OUTPUT", "-d", "100.64.0.0/18", "-j", "DROP")
    assert probe() == {}
