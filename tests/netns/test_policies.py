"""Network policies while they change, nodes differ, or the rules are gone."""

import json
import socket
from contextlib import ExitStack

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import Attachment, NetworkPolicy, PublishedPort
from swarmlet.model.network_policies.labels import FROM, TO

from tests.netns.conftest import MODES, bridge_nf
from tests.netns.rig import connect, eventually, tcp

DB = "10.10.9.11"


@pytest.fixture
def lan(empty):
    """``db`` on host 1 allows ``api``; its clients are on host 2."""
    empty.network("red", 9)
    empty.network("blue", 10)
    empty.service("db", Attachment("red", "10.10.9.200"), ports=(PublishedPort("tcp", 8080, 80),))
    for name, node, network, address in (
        ("db1", 1, "red", DB),
        ("api2", 2, "red", "10.10.9.12"),
        ("bad2", 2, "red", "10.10.9.13"),
        ("far2", 2, "blue", "10.10.10.14"),
    ):
        task = empty.task(name, node, Attachment(network, address))
        empty.tables.tasks[name] = replace(task, name=f"{task.service_id}.1.{name}")
    for ident, peer in empty.tables.peers.items():
        empty.tables.peers[ident] = replace(peer, network_version=1)
    empty.give()
    return empty


def with_policy(tables, rules):
    db = replace(tables.services["db"], policy=NetworkPolicy(sources=FROM.parse(rules)))
    return replace(tables, services={"db": db})


def is_served(space, address, port):
    try:
        return tcp(space, address, port).startswith("db")
    except ConnectionRefusedError:
        return False


def test_a_node_of_an_older_release_opens_no_way_around_a_policy(lan):
    lan.tables.peers["n2"] = replace(lan.tables.peers["n2"], network_version=0)
    lan.hosts[1].give(with_policy(lan.tables, "api,10.88.0.0/24"))
    api, bad, far = (lan.containers[name].space for name in ("api2", "bad2", "far2"))
    assert is_served(api, DB, 80)
    assert not is_served(bad, DB, 80)
    for node in ("10.88.0.1", "10.88.0.2"):
        assert is_served(lan.client, node, 8080)
        assert not is_served(bad, node, 8080)
        assert not is_served(far, node, 8080)


@pytest.mark.parametrize("current", [1, 2])
def test_a_reused_address_inherits_no_access_even_if_one_node_has_stale_records(lan, current):
    tables = with_policy(lan.tables, "api")
    for host in lan.hosts.values():
        host.give(tables)
    assert is_served(lan.containers["api2"].space, DB, 80)
    tasks = dict(tables.tasks)
    tasks["bad3"] = replace(tasks.pop("api2"), id="bad3", service_id="bad", name="bad.2.bad3")
    lan.hosts[current].give(replace(tables, tasks=tasks))
    assert not is_served(lan.containers["api2"].space, DB, 80)


def test_refusals_stay_counted_when_a_new_daemon_replaces_the_rules(lan):
    """As after an upgrade."""
    host, tables = lan.hosts[1], with_policy(lan.tables, "api")
    host.give(tables)
    assert not is_served(lan.containers["bad2"].space, DB, 80)
    assert host.order("refusals", "db") == 1
    host.kill()
    host.space.run("nft", "add chain ip swarmlet of_an_older_release")
    host.start()
    host.give(tables)
    assert "older_release" not in host.space.run("nft", "list", "chains")
    assert host.order("refusals", "db") == 1


def test_policy_changes_cause_no_drift_and_removing_the_last_policy_removes_its_rules(lan):
    host = lan.hosts[1]
    for rules in ("api", "bad:80,far,outside", "none"):
        host.give(with_policy(lan.tables, rules))
        assert not [line for line in host.order("differences") if line.startswith("nft")]
    assert "table ip6 swarmlet" in host.space.run("nft", "list", "tables")
    host.give(lan.tables)
    ruleset = host.space.run("nft", "list", "ruleset")
    assert not [
        word
        for word in ("policy_", "named_", "refused_", "allowed_", "ip6 swarmlet", "inet swarmlet")
        if word in ruleset
    ]


def test_a_connection_that_is_redirected_to_the_node_survives_a_restart_of_the_daemon(lan):
    """With a policy, containers reach their own node's proxy in this way, at their gateway."""
    host = lan.hosts[1]
    chain = "chain c { type nat hook prerouting priority -150; tcp dport 81 redirect; }"
    host.space.run("nft", f"table ip redirection {{ {chain}; }}")
    with host.space.socket(socket.SOCK_STREAM) as server:
        server.bind(("", 81))
        server.listen()
        client = connect(lan.containers["db1"].space, ("10.88.0.2", 81))
        with client, server.accept()[0] as accepted:
            host.kill()
            host.start()
            host.give(lan.tables)
            accepted.sendall(b"news")
            assert client.recv(99) == b"news"


def test_a_tightened_policy_resets_a_client_whose_server_is_reset_already(lan):
    """The new rules reset the server first if it sends before the client is probed."""
    host, db = lan.hosts[1], lan.tables.services["db"]
    lan.tables.services["db"] = replace(db, ports=(PublishedPort("tcp", 8081, 81),))
    lan.give()
    chain = "chain c { type filter hook forward priority 0; tcp sport 81 reject with tcp reset; }"
    with lan.containers["db1"].space.socket(socket.SOCK_STREAM) as server:
        server.bind(("", 81))
        server.listen()
        with connect(lan.client, ("10.88.0.1", 8081)) as client, server.accept()[0] as peer:
            host.space.run("nft", f"table ip early {{ {chain}; }}")
            peer.sendall(b"news")
            with pytest.raises(ConnectionResetError):
                peer.recv(99)
            host.space.run("nft", "delete table ip early")
            host.give(with_policy(lan.tables, "api"))
            with pytest.raises(ConnectionResetError):
                client.recv(99)


def _is_reset(sock):
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == 7  # TCP_CLOSE


@pytest.mark.parametrize(
    ("mode", "side", "first"),
    [(MODES[0], "from", 2), (MODES[1], "from", 1), (MODES[0], "to", 1), (MODES[1], "to", 2)],
)
def test_a_tightened_policy_resets_client_and_server_of_each_forbidden_connection(
    lan, mode, side, first
):
    bridge_nf(lan, mode)
    ports = (PublishedPort("tcp", 8081, 81),)
    lan.tables.services["db"] = replace(lan.tables.services["db"], ports=ports)
    for name, network, address in (("bad1", "red", "10.10.9.15"), ("far1", "blue", "10.10.10.16")):
        task = lan.task(name, 1, Attachment(network, address))
        lan.tables.tasks[name] = replace(task, name=f"{task.service_id}.1.{name}")
    lan.service("bad", Attachment("red", "10.10.9.201"))
    lan.service("far", Attachment("blue", "10.10.10.202"))
    lan.give()
    published = [("10.88.0.1", 8081), ("10.88.0.2", 8081)]
    every_way = [(DB, 81), ("10.10.9.200", 81), *published]
    ways = {"bad1": every_way, "bad2": every_way, "far1": published, "far2": published}
    ways |= {"api2": every_way, "outside": published}
    services = dict(lan.tables.services)
    for name in ("db",) if side == "from" else ("bad", "far"):
        rules = (
            {"sources": FROM.parse("api")} if side == "from" else {"destinations": TO.parse("api")}
        )
        services[name] = replace(services[name], policy=NetworkPolicy(**rules))
    allowed = {"api2"} if side == "from" else {"api2", "outside"}
    with ExitStack() as stack, lan.containers["db1"].space.socket() as server:
        server.bind(("", 81))
        server.listen()
        ends = {}
        for name, addresses in ways.items():
            space = lan.client if name == "outside" else lan.containers[name].space
            for way in addresses:
                ends[name, way, "client"] = stack.enter_context(connect(space, way))
                ends[name, way, "server"] = stack.enter_context(server.accept()[0])
        for number in (first, 3 - first):
            lan.hosts[number].give(replace(lan.tables, services=services))

        def wrong():
            return [end for end, sock in ends.items() if _is_reset(sock) == (end[0] in allowed)]

        eventually(lambda: not wrong())


@pytest.mark.parametrize("mode", MODES)
def test_flushing_nftables_while_the_daemon_is_down_does_not_bypass_a_policy(lan, mode):
    bridge_nf(lan, mode)
    lan.task("bad1", 1, Attachment("red", "10.10.9.15"))
    lan.give()
    lan.settle()
    tables = with_policy(lan.tables, "api")
    for host in lan.hosts.values():
        host.give(tables)
    assert is_served(lan.containers["api2"].space, DB, 80)
    for host in lan.hosts.values():
        host.kill()
        host.space.run("nft", "flush", "ruleset")
    for name in ("bad1", "bad2"):
        with pytest.raises(TimeoutError):
            connect(lan.containers[name].space, (DB, 80), patience=0.3)
    for host in lan.hosts.values():
        host.start()
        host.give(tables)
    assert is_served(lan.containers["api2"].space, DB, 80)
    for host in lan.hosts.values():
        host.kill()
        host.start()
        host.give(lan.tables)
    assert is_served(lan.containers["bad1"].space, DB, 80)


def test_doctor_warns_while_the_tc_filter_of_a_policy_cannot_be_installed(lan):
    host = lan.hosts[1]
    lan.settle()
    links = json.loads(host.space.run("ip", "-j", "link", "show", "type", "veth"))
    name = next(link["ifname"] for link in links if "master" in link)
    host.space.run("tc", "qdisc", "add", "dev", name, "ingress")  # it excludes the seal's qdisc
    host.give(with_policy(lan.tables, "api"))
    assert "would suspend network policies" in str(host.order("doctor"))
    host.order("repair")
    assert host.log().count("forwarding-not-sealed") == 1
    host.space.run("tc", "qdisc", "del", "dev", name, "ingress")
    host.order("repair")
    assert host.order("doctor") == []
    assert "bpf" in host.space.run("tc", "filter", "show", "dev", name, "egress")


def test_ports_with_another_programs_qdisc_keep_their_traffic(lan):
    lan.settle()
    for host in lan.hosts.values():
        links = json.loads(host.space.run("ip", "-j", "link", "show", "type", "veth"))
        names = [link["ifname"] for link in links if "master" in link]
        for name in names:
            host.space.run("tc", "qdisc", "add", "dev", name, "ingress")
        host.give(with_policy(lan.tables, "api"))
        assert not any(host.space.run("tc", "filter", "show", "dev", n, "ingress") for n in names)
    assert is_served(lan.containers["api2"].space, DB, 80)


def test_link_local_addresses_are_no_way_around_a_policy(lan):
    lan.task("bad1", 1, Attachment("red", "10.10.9.15"))
    lan.give()
    lan.settle()
    db, bad = (lan.containers[name].space for name in ("db1", "bad1"))
    for number, space in enumerate((db, bad), 1):
        space.ip(f"addr add fe80::{number}/64 dev eth0 nodad")

    def attempt():
        with socket.socket(socket.AF_INET6) as sock:
            sock.settimeout(0.3)
            sock.connect(("fe80::1", 81, 0, socket.if_nametoindex("eth0")))

    with db.inside(lambda: socket.create_server(("::", 81), family=socket.AF_INET6)):
        eventually(lambda: _succeeds(lambda: bad.inside(attempt)))
        lan.hosts[1].give(with_policy(lan.tables, "api"))
        assert not _succeeds(lambda: bad.inside(attempt))


def _succeeds(attempt):
    try:
        attempt()
    except TimeoutError:
        return False
    return True
