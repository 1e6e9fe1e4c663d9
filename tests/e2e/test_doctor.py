"""``network plan`` and ``network doctor`` on a healthy cluster, and with blocked links."""

import itertools
import json
import tarfile
from collections.abc import Callable

import pytest
from swarmlet.model.json_types import Json

from tests.e2e.cluster import Cluster, eventually

Defer = Callable[..., object]

HOSTS = (2, 2)

#: Where w2 listens.
PORT = 2399


@pytest.fixture(scope="module")
def cluster(hosts):
    """Two managers and two workers, one of which does not listen on the usual port."""
    hosts.swarmlet("w2", "leave")
    hosts.swarmlet("m1", "node", "rm", "w2")
    listen = ("--listen-addr", f"0.0.0.0:{PORT}", "--advertise-addr", hosts.address("w2"))
    token = hosts.swarmlet("m1", "join-token", "-q", "worker").stdout.strip()
    hosts.swarmlet("w2", "join", "--token", token, *listen, f"{hosts.address('m1')}:2377")
    hosts.wait_all_ready()
    wait_well(hosts)
    return hosts


def doctor(cluster: Cluster, host: str, *words: str) -> tuple[int, list[Json]]:
    """Run ``network doctor``; returns its exit status and the result of each check."""
    done = cluster.swarmlet(host, "network", "doctor", "--format", "json", *words, check=False)
    return done.returncode, [json.loads(line) for line in done.stdout.splitlines()]


def problems(cluster: Cluster, host: str = "m1") -> list[tuple[str, str]]:
    """Return the place and the check of each problem that ``network doctor`` reports."""
    _, findings = doctor(cluster, host)
    return sorted((f["Where"], f["Check"]) for f in findings if f["Result"] == "problem")


def wait_well(cluster: Cluster) -> None:
    """Wait until ``network doctor`` passes: nodes must first receive their list of peers."""
    eventually(
        lambda: doctor(cluster, "m1")[0] == 0,
        "all is well",
        seen=lambda: cluster.swarmlet("m1", "network", "doctor", check=False).stdout,
    )


@pytest.mark.parametrize("manager", ["m1", "m2"])
def test_doctor_checks_every_pair_of_nodes_in_a_healthy_cluster(cluster, manager):
    """The result is the same from the leader and from a follower."""
    status, findings = doctor(cluster, manager)
    assert status == 0
    assert {f["Result"] for f in findings} == {"ok"}
    assert sorted((f["Where"], f["Check"]) for f in findings) == sorted(
        [(host, check) for host in cluster.hosts for check in ("forwarding", "names", "clock")]
        + [
            (pair, check)
            for pair in map(" <-> ".join, itertools.combinations(sorted(cluster.hosts), 2))
            for check in ("control port", "vxlan")
        ]
    )
    done = cluster.swarmlet(manager, "network", "doctor")
    assert "24 checks, no problem." in done.stderr
    assert "checked w2" in done.stderr


def test_doctor_on_a_worker_checks_it_and_its_links_to_other_nodes(cluster):
    status, findings = doctor(cluster, "w1")
    assert (status, {f["Result"] for f in findings}) == (0, {"ok"})
    assert {(f["Where"], f["Check"]) for f in findings} == {
        ("w1", "forwarding"),
        ("w1", "names"),
        ("m1 <-> w1", "control port"),
        ("m1 <-> w1", "vxlan"),
        ("m2 <-> w1", "control port"),
        ("m2 <-> w1", "vxlan"),
        ("w1 <-> w2", "vxlan"),
    }


def test_cluster_doctor_and_system_prune_reach_every_node(cluster):
    """A clock warning is allowed, since the playground's clock may be unsynchronised."""
    done = cluster.swarmlet("m2", "doctor", "--cluster", "--format", "json")
    findings = [json.loads(line) for line in done.stdout.splitlines()]
    troubles = {(f["Where"], f["Check"]) for f in findings if f["Result"] != "ok"}
    assert ("cluster", "managers") in troubles  # two managers tolerate no failure, like one
    expected = {"managers", "risks", "clock", "kernel", "memory", "disk"}
    assert {check for _, check in troubles} <= expected
    ports = {f["Where"]: f["Detail"] for f in findings if f["Check"] == "control-port"}
    assert ports.keys() == set(cluster.hosts)
    assert ports["w2"] == f"this node uses {PORT}/tcp"

    cluster.engine("w1", "create", "--name", "forgotten", "busybox:lab")
    pruned = cluster.swarmlet("m1", "system", "prune", "--yes", "--format", "json").stdout
    gone = {row["Node"]: row["Containers"] for row in map(json.loads, pruned.splitlines())}
    assert gone == {"m1": "0", "m2": "0", "w1": "1", "w2": "0"}
    assert not cluster.engine("w1", "ps", "-aq", "--filter", "name=forgotten").stdout


def test_network_plan_works_on_every_node(cluster):
    for host in cluster.hosts:
        text = cluster.swarmlet(host, "network", "plan").stdout
        assert "swl0: vxlan" in text
        for other in cluster.hosts:
            assert cluster.address(other) in text
        report = json.loads(cluster.swarmlet(host, "network", "plan", "--format", "json").stdout)
        assert (report["Failure"], report["Plan"]["links"]["devices"]["swl0"]["port"]) == ("", 4789)


def close(cluster: Cluster, defer: Defer, packets: str) -> None:
    """Make w1 drop the matching packets from w2 until the test ends."""
    run = cluster.playground.run
    run("w1", "nft", "add", "table", "ip", "firewall")
    defer(wait_well, cluster)
    defer(run, "w1", "nft", "delete", "table", "ip", "firewall")
    run("w1", "nft", "add chain ip firewall input { type filter hook input priority -10; }")
    rule = f"ip saddr {cluster.address('w2')} {packets} drop"
    run("w1", "nft", f"add rule ip firewall input {rule}")


def test_doctor_names_the_pair_of_nodes_whose_vxlan_is_blocked(cluster, defer):
    """The block is in a foreign nft table, which the forwarder leaves alone."""
    close(cluster, defer, "udp dport 4789")
    status, findings = doctor(cluster, "m1")
    assert status == 1
    [bad] = [f for f in findings if f["Result"] != "ok"]
    assert (bad["Where"], bad["Check"], bad["Result"]) == ("w1 <-> w2", "vxlan", "problem")
    assert bad["Detail"] == "no packet passes from w2 to w1, only in the other direction"
    way = f"from {cluster.address('w2')} to {cluster.address('w1')}"
    assert bad["Fix"].startswith(f"allow udp 4789 {way}: ")
    assert problems(cluster, "w2") == [("w1 <-> w2", "vxlan")]
    done = cluster.swarmlet("m1", "network", "doctor", check=False)
    assert "1 problem" in done.stderr
    assert "exit status 1" in done.stderr


def test_doctor_reports_a_link_that_drops_only_large_packets(cluster, defer):
    close(cluster, defer, "udp dport 4789 udp length > 1400")
    _, findings = doctor(cluster, "m1")
    [bad] = [f for f in findings if f["Result"] != "ok"]
    assert (bad["Where"], bad["Check"]) == ("w1 <-> w2", "vxlan")
    assert bad["Detail"] == "packets of 1450 bytes do not pass from w2 to w1, small ones do"


def test_doctor_reports_a_blocked_control_port(cluster, defer):
    """The port is blocked between two workers, which nothing else would detect."""
    close(cluster, defer, "tcp dport 2377")
    _, findings = doctor(cluster, "m1")
    [bad] = [f for f in findings if f["Result"] != "ok"]
    assert (bad["Where"], bad["Check"]) == ("w1 <-> w2", "control port")
    assert bad["Detail"] == f"w2 cannot reach w1 at {cluster.address('w1')}:2377"


def test_doctor_fix_restores_deleted_rules_and_devices(cluster):
    """The forwarder's own repair may come first; the result is the same."""
    cluster.playground.run("w1", "nft", "flush", "table", "ip", "swarmlet")
    cluster.playground.run("w1", "ip", "link", "del", "swl0")
    status, findings = doctor(cluster, "m1", "--fix")
    assert (status, {f["Result"] for f in findings} - {"ok", "repaired"}) == (0, set())
    assert "swl0: vxlan" in cluster.swarmlet("w1", "network", "plan").stdout
    cluster.playground.run("w1", "ip", "link", "show", "swl0")


@pytest.mark.usefixtures("default_timers")
def test_doctor_reports_a_down_node_once_and_not_for_each_pair(cluster, defer):
    defer(wait_well, cluster)
    defer(cluster.wait_connected)
    defer(cluster.playground.start_daemon, "w2")
    cluster.playground.stop_daemon("w2", kill=True)
    cluster.wait_state("w2", "down")
    assert problems(cluster) == [("w2", "control port")]


def test_a_support_bundle_has_the_error_and_not_the_password_in_it(cluster, tmp_path, defer):
    """Engines quote commands and mount options in their error messages."""
    defer(cluster.remove_all)
    mount = (
        "type=volume,source=share,target=/x,volume-opt=type=cifs,volume-opt=device=//127.0.0.1/x"
    )
    cluster.create("bad", "--env=PASSWORD=sesame", command=("--password=sesame",))
    cluster.create("worse", "--mount", f"{mount},volume-opt=o=password=sesame")

    def errors() -> str:
        tasks = [*cluster.tasks("bad"), *cluster.tasks("worse")]
        return "\n".join(str(task["Status"].get("Err")) for task in tasks)

    eventually(
        lambda: "executable" in errors() and "mount local volume" in errors(),
        "both failed",
        seen=errors,
    )
    assert "sesame" in errors()
    file, log = tmp_path / "b.tar.gz", cluster.playground.host("m1").log
    cluster.swarmlet("m1", "system", "support-bundle", "--log", str(log), str(file))
    with tarfile.open(file) as archive:
        texts = [
            stream.read().decode() for member in archive if (stream := archive.extractfile(member))
        ]
    whole = "\n".join(texts)
    assert "executable file not found" in whole
    assert "control port" in whole
    assert "sesame" not in whole
    assert cluster.swarmlet("m1", "join-token", "-q", "worker").stdout.strip()[-25:] not in whole
