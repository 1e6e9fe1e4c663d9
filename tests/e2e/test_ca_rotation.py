"""CA rotation while a node is down, the leader dies, and a node joins.

Also expired certificates, and one node identity copied to a second machine.
"""

import re
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace
from swarmlet.model.json_types import Json
from swarmlet.runtime.clock import Nanos, wall_clock
from swarmlet.runtime.durable import TEMPORARY
from swarmlet.security import ca
from swarmlet.security.backups import open_state
from swarmlet.security.identity import IdentityFiles
from swarmlet.state.snapshot import read_backup

from tests.e2e.cluster import HOST_NETWORK, Cluster, eventually

HOSTS = (3, 2)


@pytest.fixture(autouse=True)
def _without_former_nodes(hosts):
    """A host that has joined again has two nodes, so its name would be ambiguous."""
    present = {hosts.client(host).node_id() for host in hosts.hosts}
    for node in hosts.get("m1", "/nodes"):
        if node["ID"] not in present:
            hosts.docker("m1", "node", "rm", "--force", node["ID"])


def root(cluster: Cluster, host: str = "m1") -> str:
    return cluster.docker(host, "swarm", "ca").stdout.strip()


def state(cluster: Cluster, host: str = "m1") -> Json:
    return cluster.client(host).get("/swarm")


def info(cluster: Cluster, host: str) -> Json:
    return cluster.client(host).get("/info")["Swarm"]


def token(cluster: Cluster, host: str = "m1") -> str:
    return cluster.docker(host, "swarm", "join-token", "-q", "worker").stdout.strip()


def join(cluster: Cluster, host: str, secret: str, *, via: str, check: bool = True) -> str:
    addresses = ["--advertise-addr", cluster.address(host), cluster.address(via)]
    done = cluster.docker(host, "swarm", "join", "--token", secret, *addresses, check=check)
    return done.stdout + done.stderr


def behind(cluster: Cluster, host: str) -> set[str]:
    """Return the nodes whose certificates are not yet from the cluster's current CA."""
    wanted = state(cluster, host)["TLSInfo"]
    nodes = cluster.nodes(host).items()
    return {name for name, node in nodes if node["Description"]["TLSInfo"] != wanted}


def state_dir(cluster: Cluster, host: str) -> Path:
    return cluster.playground.layout.host(host).data_dir / "swarmlet"


def test_a_cluster_that_was_off_while_its_certificates_expired_comes_back(cluster, tmp_path):
    """The cluster recovers without an operator, and restarts no container."""
    cluster.create("kept", "--mode", "global", HOST_NETWORK)
    cluster.wait_running("kept", 5)
    before = cluster.started("kept")
    secret, backup = tmp_path / "secret", tmp_path / "backup"
    secret.write_text("long enough")
    cluster.swarmlet("m1", "system", "backup", "--passphrase-file", str(secret), str(backup))
    known = read_backup(open_state(backup.read_bytes(), "long enough")).cluster
    assert known is not None
    cluster.playground.stop_daemon(*cluster.hosts)
    for host in cluster.hosts:
        files = IdentityFiles(state_dir(cluster, host) / "identity")
        identity = files.load()
        assert identity is not None
        subject, request = (
            ca.subject_of_pem(identity.cert),
            ca.signing_request(identity.key.encode()),
        )
        over = ca.issue(known.issuer, request, subject, now=wall_clock(), lifetime=Nanos(0))
        files.save(replace(identity, cert=over))
    cluster.playground.start_daemon(*cluster.hosts)
    cluster.wait_connected()
    cluster.wait_running("kept", 5)
    assert cluster.started("kept") == before


@pytest.mark.usefixtures("default_timers")
def test_a_cloned_node_runs_nothing_and_reports_how_to_recover(cluster):
    """The original node is not affected."""
    cluster.create("single", "--mode", "global", HOST_NETWORK)
    cluster.wait_running("single", 5)
    before = {c["Id"] for c in cluster.containers_on("w1", "single")}
    cluster.playground.stop_daemon("w2", kill=True)  # soon down
    shutil.rmtree(state_dir(cluster, "w2"))
    unfinished = shutil.ignore_patterns(f"*{TEMPORARY}", "*.new")  # w1 renames them meanwhile
    shutil.copytree(state_dir(cluster, "w1"), state_dir(cluster, "w2"), ignore=unfinished)
    cluster.playground.start_daemon("w2")
    eventually(lambda: "leave --force" in info(cluster, "w2")["Error"], "w2 says what it is")
    eventually(lambda: not cluster.containers_on("w2"), "it runs nothing")
    message = f"refused a copy of this node at {cluster.address('w2')}"
    eventually(
        lambda: message in cluster.nodes()["w1"]["Status"].get("Message", ""),
        "the leader says where",
    )
    cluster.swarmlet("w2", "leave", "--force")
    cluster.wait_state("w2", "down")
    cluster.docker("m1", "node", "rm", "w2")
    join(cluster, "w2", token(cluster), via="m1")
    cluster.wait_all_ready()
    assert {c["Id"] for c in cluster.containers_on("w1", "single")} == before


def test_the_stock_client_replaces_the_ca(cluster):
    """The client waits for all nodes and prints the new root. Old tokens get a clear error."""
    before, old = root(cluster), token(cluster)
    output = cluster.docker("m2", "swarm", "ca", "--rotate").stdout
    assert "desired root digest" in output
    assert output.strip().endswith(root(cluster))
    assert root(cluster).startswith("-----BEGIN CERTIFICATE-----")
    assert root(cluster) != before
    assert token(cluster).split("-")[2] != old.split("-")[2]
    cluster.docker("w2", "swarm", "leave")
    refused = join(cluster, "w2", old, via="m1", check=False)
    assert re.search("an earlier CA", refused), refused
    join(cluster, "w2", token(cluster), via="m1")


@pytest.mark.usefixtures("default_timers")
def test_a_ca_rotation_survives_a_lost_leader_and_waits_for_a_down_node(cluster):
    """Meanwhile the cluster works, accepts joins, and restarts no container."""
    cluster.create("web", "--replicas", "4", "--constraint", "node.role==manager", HOST_NETWORK)
    cluster.create("everywhere", "--mode", "global", HOST_NETWORK)
    cluster.wait_running("web", 4)
    cluster.wait_running("everywhere", 5)
    before = root(cluster)
    cluster.playground.kill("w1")
    cluster.wait_state("w1", "down")
    cluster.swarmlet("m1", "ca", "--rotate", "--detach")
    leader = cluster.wait_leader()
    untouched = {c["Id"] for c in cluster.containers("web") if c["Host"] != leader}
    cluster.playground.stop_daemon(leader, kill=True)
    other = next(name for name in cluster.managers if name != leader)
    cluster.wait_leader(other, other_than=leader)
    cluster.playground.start_daemon(leader)
    eventually(lambda: behind(cluster, other) == {"w1"}, "all others have new certificates")
    assert state(cluster, other)["RootRotationInProgress"]
    assert root(cluster, other) == before
    cluster.docker("w2", "swarm", "leave")
    join(cluster, "w2", token(cluster, other), via=leader)
    late = cluster.swarmlet(other, "ca", "--rotate", "--timeout", "2s", check=False)
    assert late.returncode == 9
    eventually(lambda: behind(cluster, other) == {"w1"}, "all others follow this rotation too")
    late = cluster.swarmlet(other, "ca", "--wait", "--timeout", "1ms", check=False)
    assert "waiting for w1 (down)" in late.stderr
    cluster.docker(other, "node", "rm", "w1")
    eventually(lambda: not state(cluster)["RootRotationInProgress"], "the rotation ends")
    eventually(lambda: not behind(cluster, "m1"), "every node trusts the new root alone")
    assert root(cluster) != before
    assert untouched <= cluster.started("web").keys()
    cluster.playground.start("w1")  # nobody accepts its certificate any more
    eventually(lambda: info(cluster, "w1")["LocalNodeState"] == "error", "w1 knows its removal")
    assert not cluster.containers_on("w1", running=False)
    cluster.docker("w1", "swarm", "leave")
    join(cluster, "w1", token(cluster), via="m1")
    cluster.wait_all_ready()
    cluster.docker("m1", "service", "scale", "-d", "web=5")
    cluster.wait_running("web", 5)


def test_a_removed_node_that_missed_two_ca_rotations_reports_it_and_keeps_its_containers(cluster):
    """The node cannot verify its removal. It can leave and join again as usual."""
    cluster.create("steady", "--mode", "global", HOST_NETWORK)
    cluster.wait_running("steady", 5)
    itself = info(cluster, "w2")["NodeID"]
    cluster.playground.stop_daemon("w2", kill=True)
    cluster.docker("m1", "node", "rm", "--force", itself)
    for _ in range(2):
        cluster.swarmlet("m1", "ca", "--rotate", "--timeout", "60s")
    cluster.playground.start_daemon("w2")
    eventually(lambda: "leave --force" in info(cluster, "w2")["Error"], "w2 says what is wrong")
    assert cluster.containers_on("w2")
    cluster.swarmlet("w2", "leave", "--force")
    assert not cluster.containers_on("w2", running=False)
    join(cluster, "w2", token(cluster), via="m1")
    cluster.wait_all_ready()
