"""After every way of leaving a cluster, the host's whole state is as it was before joining."""

import json
import os
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from swarmlet.client.api import Client
from swarmlet.playground import cgroups
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import NO_STALLS, Cluster, diagnosed, eventually
from tests.e2e.conftest import ENGINES, engines_of

pytestmark = pytest.mark.release

Defer = Callable[..., object]
Host = dict[str, list[str]]

#: The command that dumps each part of a host's network state.
PARTS = {
    "iptables": "iptables-save; iptables-legacy-save",
    "ip6tables": "ip6tables-save",
    "nft": "nft list ruleset",
    "links": "ip -o -d link",
    "addresses": "ip -o addr",
    "routes": "ip route show table all; ip -6 route show table all",
    "policy": "ip rule; ip -6 rule",
    "neighbours": "ip neigh show nud permanent; ip neigh show proxy",
    "fdb": "bridge fdb show",
    "ports": "bridge -d link",
    "tunnels": "ip -d tunnel; ip xfrm state; ip xfrm policy",
    "settings": "sysctl net",
    "listening": "ss -Hlntu",
    "namespaces": "ip netns list-id",
}

#: Figures that change by themselves.
VOLATILE = (
    re.compile(r"^net\.netfilter\.nf_conntrack_count = .*"),
    re.compile(r"^net\.ipv[46]\.route\.gc_.*"),
    re.compile(r"^# .*"),
    re.compile(r"\[\d+:\d+\]$"),
    re.compile(r"(?<=counter )packets \d+ bytes \d+"),
    re.compile(r"(?<=_lft )\d+sec"),
    re.compile(r"\b(expires|age) \d+(sec)?"),
    re.compile(r"(?<=timer)\s+[\d.]+"),
)


@pytest.fixture(scope="module", params=ENGINES)
def hosts(make_shared_playground, request):
    """Three hosts in no cluster."""
    options = PlaygroundOptions(init=False, engines=engines_of(request.param))
    playground = make_shared_playground(managers=2, workers=1, options=options)
    with diagnosed(playground):
        yield Cluster(playground)


def snapshot(hosts: Cluster, host: str) -> Host:
    """Capture all of a host's state that a cluster could have changed."""
    playground = hosts.playground
    script = "; printf '\\0'; ".join(PARTS.values())
    outputs = playground.run(host, "sh", "-c", script, check=False).stdout.split("\0")
    parts = {part: _stable(output) for part, output in zip(PARTS, outputs, strict=True)}
    spot = playground.layout.host(host)
    engine = Client(spot.engine_socket)
    # By name: the engine's own networks get a new identifier whenever it starts.
    parts["network"] = sorted(
        f"{network['Driver']}:{network['Name']}" for network in engine.get("/networks")
    )
    parts["container"] = sorted(
        container["Id"] for container in engine.get("/containers/json", {"all": "1"})
    )
    parts["volume"] = sorted(volume["Name"] for volume in engine.get("/volumes")["Volumes"] or ())
    parts["processes"] = sorted(_names(cgroups.list_pids(spot.processes_cgroup)))
    parts["state"] = sorted(str(p.relative_to(spot.state_dir)) for p in spot.state_dir.rglob("*"))
    parts["run"] = sorted(p.name for p in spot.run_dir.iterdir())
    return parts


def _stable(output: str) -> list[str]:
    # Link-local addresses come by themselves, seconds after their links.
    lines = [line for line in output.splitlines() if "fe80::" not in line]
    for pattern in VOLATILE:
        lines = [pattern.sub("", line).rstrip() for line in lines]
    return sorted(line for line in lines if line)


def _names(pids: set[int]) -> Iterator[str]:
    """Yield the command line of each process that still exists."""
    for pid in pids:
        try:
            words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        yield b" ".join(words[:4]).decode(errors="replace")


def unlike(before: Host, after: Host) -> dict[str, list[str]]:
    """Return the lines that were removed and added, for each part of a host's state."""
    changes: dict[str, list[str]] = {}
    for part, was in before.items():
        gone = [f"- {line}" for line in was if line not in after[part]]
        come = [f"+ {line}" for line in after[part] if line not in was]
        if gone or come:
            changes[part] = gone + come
    return changes


def wait_as_before(hosts: Cluster, host: str, before: Host) -> None:
    """Wait until a host's state matches ``before``: an engine cleans up after responding."""

    def same() -> bool:
        difference = unlike(before, snapshot(hosts, host))
        assert not difference, json.dumps(difference, indent=1)
        return True

    eventually(same, f"{host} is as it was")


def join(hosts: Cluster, host: str, role: str = "worker") -> None:
    hosts.swarmlet(host, "join", "--token", hosts.token(role), f"{hosts.address('m1')}:2377")


def init_cluster(hosts: Cluster, defer: Defer) -> None:
    """Create a cluster on m1, and dissolve it when the test ends."""
    hosts.swarmlet("m1", "init")
    defer(dissolve, hosts)
    hosts.use_patient_timers()


def dissolve(hosts: Cluster) -> None:
    for host in reversed(hosts.hosts):
        if hosts.playground.host(host).daemon_pid is None:
            hosts.playground.start_daemon(host)
        hosts.docker(host, "swarm", "leave", "--force", check=False)


def use(hosts: Cluster, count: int) -> None:
    """Run tasks on every node, in networks of every kind, with published ports."""
    hosts.docker("m1", "network", "create", "-d", "overlay", "red")
    hosts.docker("m1", "network", "create", "-d", "overlay", "--internal", "dark")
    words = ["--network", "red", "--network", "dark", "--publish", "8080:80"]
    hosts.create("web", "--mode", "global", *words)
    hosts.create("plain", "--mode", "global", "--publish", "8081:80/udp")
    for service in ("web", "plain"):
        hosts.wait_running(service, count)


@pytest.mark.parametrize("bridge_nf", ["0", "1"])
def test_leaving_the_cluster_restores_the_hosts_of_workers_and_managers(hosts, defer, bridge_nf):
    """The nodes have tasks and networks up to the moment at which they leave."""
    for host in hosts.hosts:
        key = f"net.bridge.bridge-nf-call-iptables={bridge_nf}"
        hosts.playground.run(host, "sysctl", "-qw", key)
    before = {host: snapshot(hosts, host) for host in hosts.hosts}
    init_cluster(hosts, defer)
    join(hosts, "m2", "manager")
    join(hosts, "w1")
    use(hosts, 3)
    for host in hosts.hosts:
        now = unlike(before[host], snapshot(hosts, host))
        assert {"nft", "links", "routes", "settings", "network", "processes"} <= now.keys()
    hosts.swarmlet("w1", "leave")
    wait_as_before(hosts, "w1", before["w1"])
    hosts.swarmlet("m2", "leave", "--force", "--yes")
    wait_as_before(hosts, "m2", before["m2"])
    hosts.swarmlet("m1", "leave", "--force", "--yes")
    wait_as_before(hosts, "m1", before["m1"])


def test_leaving_after_a_daemon_crash_restores_the_host(hosts, defer):
    """The new daemon has only the disk and the kernel to find what the old one set up."""
    before = snapshot(hosts, "w1")
    init_cluster(hosts, defer)
    join(hosts, "w1")
    use(hosts, 2)
    hosts.bounce_daemon("w1", kill=True)
    hosts.swarmlet("w1", "leave")
    wait_as_before(hosts, "w1", before)


def test_leaving_without_a_reachable_manager_restores_the_host(hosts, defer):
    before = snapshot(hosts, "w1")
    init_cluster(hosts, defer)
    join(hosts, "w1")
    use(hosts, 2)
    hosts.playground.stop_daemon("m1", kill=True)
    hosts.swarmlet("w1", "leave")
    wait_as_before(hosts, "w1", before)


def test_a_node_that_was_removed_leaves_nothing(hosts, defer):
    """The node is removed by force while it is down, and detects that when it returns."""
    before = snapshot(hosts, "w1")
    init_cluster(hosts, defer)
    join(hosts, "w1")
    use(hosts, 2)
    hosts.swarmlet("m1", *NO_STALLS)
    hosts.playground.stop_daemon("w1", kill=True)
    hosts.wait_state("w1", "down")
    hosts.swarmlet("m1", "node", "rm", "--force", "w1")
    hosts.playground.start_daemon("w1")
    eventually(lambda: "node-removed" in hosts.log("w1"), "w1 learns that it was removed")
    hosts.swarmlet("w1", "leave")
    wait_as_before(hosts, "w1", before)


def test_a_join_that_fails_leaves_nothing(hosts, defer):
    """The causes are a wrong token, an unreachable manager, and a foreign listen address."""
    before = snapshot(hosts, "w1")
    init_cluster(hosts, defer)
    good, where = hosts.token(), f"{hosts.address('m1')}:2377"
    wrong = good[:-1] + ("0" if good[-1] != "0" else "1")
    for words in (
        ("--token", wrong, where),
        ("--token", good, f"{hosts.address('m2')}:2399"),
        ("--token", good, "--listen-addr", "192.0.2.1:2377", where),
    ):
        assert hosts.swarmlet("w1", "join", *words, check=False).returncode != 0
        wait_as_before(hosts, "w1", before)


def test_leaving_while_the_engine_is_down_removes_swarmlets_rules_and_devices(hosts, defer):
    """Containers and the engine's networks stay until the node next joins a cluster."""
    before = snapshot(hosts, "w1")
    init_cluster(hosts, defer)
    join(hosts, "w1")
    use(hosts, 2)
    kill_engine(hosts, "w1")
    defer(start_engine, hosts, "w1")
    hosts.swarmlet("w1", "leave")
    assert "containers-left-behind" in hosts.log("w1")
    ours = ("nft list tables", "ip -o link show swl0", "ip rule", "iptables -S DOCKER-USER")
    left = "".join(hosts.playground.run("w1", *o.split(), check=False).stdout for o in ours)
    assert not re.search("swarmlet|swl0|fwmark|mark", left), left
    hosts.docker("m1", "service", "rm", "web", "plain")
    start_engine(hosts, "w1")
    join(hosts, "w1")
    hosts.swarmlet("w1", "leave")
    # A killed engine loses track of its shims and their veth devices.
    lost = ("processes", "links", "addresses", "fdb", "ports", "settings", "namespaces")
    wait_as_before(hosts, "w1", {part: was for part, was in before.items() if part not in lost})


def kill_engine(hosts: Cluster, host: str) -> None:
    pid = hosts.playground.host(host).engine_pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: hosts.playground.host(host).engine_pid is None, "no engine")


def start_engine(hosts: Cluster, host: str) -> None:
    if hosts.playground.host(host).engine_pid is None:
        hosts.playground.start(host)
