"""Nodes come, change their role, and go: init, join, tokens, promote, demote, leave, rm."""

import json
import re
import shutil
import subprocess
from functools import partial

import pytest
from swarmlet.errors import AFTER_ROLLBACK, SwarmletError
from swarmlet.model.json_types import Json
from swarmlet.playground.images import BUSYBOX
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import HOST_NETWORK, Cluster, eventually

HOSTS = (3, 2)
OPTIONS = PlaygroundOptions(init=False)

FOREIGN = "SWMTKN-1-" + "1" * 50 + "-" + "a" * 25


@pytest.fixture
def apart(hosts):
    """No host is in a cluster."""
    for host in reversed(hosts.hosts):
        leave(hosts, host)


@pytest.fixture
def cluster(hosts):
    """The five hosts, restored to three managers and two workers after the previous test."""
    restore(hosts)
    hosts.use_patient_timers()
    return hosts


def swarm(cluster: Cluster, host: str) -> Json:
    return cluster.client(host).get("/info")["Swarm"]


def token(cluster: Cluster, role: str, host: str = "m1") -> str:
    return cluster.swarmlet(host, "join-token", "-q", role).stdout.strip()


def join(cluster: Cluster, host: str, role: str, *, via: str = "m1", check: bool = True) -> int:
    address = cluster.address(host)
    argv = ["join", "--advertise-addr", address, "--token", cluster.token(role, via)]
    return cluster.swarmlet(host, *argv, cluster.address(via), check=check).returncode


def restore(cluster: Cluster) -> None:
    if swarm(cluster, "m1")["LocalNodeState"] != "active":
        for host in cluster.hosts:
            leave(cluster, host)
        cluster.swarmlet("m1", "init", "--advertise-addr", cluster.address("m1"))
    listed = {node["ID"] for node in cluster.client("m1").get("/nodes")}
    present = {host: cluster.client(host).node_id() for host in cluster.hosts}
    for node_id in listed.difference(present.values()):
        cluster.docker("m1", "node", "rm", "--force", node_id)
    for host, node_id in present.items():
        if node_id not in listed:
            leave(cluster, host)
            join(cluster, host, "manager" if host in cluster.managers else "worker")
    cluster.wait_all_ready()
    for host, node in cluster.nodes().items():
        if bool(node.get("ManagerStatus")) != host.startswith("m"):
            cluster.docker("m1", "node", "promote" if host.startswith("m") else "demote", host)
            wait_role(cluster, host, is_manager=host.startswith("m"))
            cluster.wait_all_ready()
    cluster.wait_voters("m1", "m2", "m3")
    for host in cluster.managers:
        cluster.wait_leader(host)
        cluster.wait_all_ready(at=host)


def wait_role(cluster: Cluster, host: str, *, is_manager: bool) -> None:
    """Wait until a node acts in its new role. Its certificate changes a moment earlier."""

    def answers_as_manager() -> bool:
        try:
            return bool(cluster.nodes(host))
        except SwarmletError as exc:
            if "Worker nodes" not in exc.message:
                raise
            return False

    eventually(lambda: answers_as_manager() == is_manager, f"{host} has its new role")
    assert swarm(cluster, host)["ControlAvailable"] == is_manager


def leave(cluster: Cluster, host: str) -> None:
    if swarm(cluster, host)["LocalNodeState"] != "inactive":
        cluster.docker(host, "swarm", "leave", "--force")


@pytest.mark.usefixtures("apart")
def test_cluster_commands_outside_of_a_cluster_fail_with_a_clear_error(hosts):
    """The stock client gets Docker's error, and swarmlet's client also gets advice."""
    done = hosts.docker("m1", "node", "ls", check=False)
    assert done.returncode == 1
    assert "This node is not a swarm manager" in done.stderr
    done = hosts.swarmlet("m1", "node", "ls", check=False)
    assert done.returncode == 6
    assert "swarmlet init" in done.stderr
    done = hosts.docker("m1", "swarm", "leave", check=False)
    assert "not part of a swarm" in done.stderr


@pytest.mark.usefixtures("apart")
def test_init_makes_a_cluster_of_one_that_runs_services(hosts):
    """One manager is a whole cluster; a second init is refused; it leaves by force only."""
    hosts.docker("m3", "swarm", "init", "--advertise-addr", hosts.address("m3"))
    assert hosts.voters("m3") == {"m3"}
    hosts.create("one", host="m3")
    hosts.wait_running("one", 1, "m3")
    for command in (
        hosts.docker("m3", "swarm", "init", check=False),
        hosts.swarmlet("m3", "init", check=False),
    ):
        assert command.returncode != 0
        assert "already part of a swarm" in command.stderr

    hosts.bounce_daemon("m3", kill=True)
    hosts.wait_running("one", 1, "m3")

    assert "last manager" in hosts.docker("m3", "swarm", "leave", check=False).stderr
    hosts.docker("m3", "swarm", "leave", "--force")
    assert swarm(hosts, "m3")["LocalNodeState"] == "inactive"
    assert hosts.containers_on("m3", "one", running=False) == []


def test_nodes_join_in_the_role_of_their_token(cluster):
    """Three managers vote, two workers do not; any manager shows all of them."""
    for host in ("m1", "m2", "m3"):
        cluster.wait_voters("m1", "m2", "m3", at=host)
        assert set(cluster.nodes(host)) == set(cluster.hosts)
    assert token(cluster, "manager") == cluster.token("manager")
    assert not swarm(cluster, "w1")["ControlAvailable"]
    assert swarm(cluster, "m2")["ControlAvailable"]
    refused = cluster.docker("w1", "service", "ls", check=False)
    assert "Worker nodes can't be used to view or modify cluster state" in refused.stderr
    refused = cluster.swarmlet("w1", "service", "ls", check=False)
    assert "Worker nodes can't be used" in refused.stderr


def test_joining_twice_is_refused_and_changes_nothing(cluster):
    before = cluster.nodes()
    argv = ["--token", cluster.token(), cluster.address("m1")]
    for done in (
        cluster.swarmlet("w1", "join", *argv, check=False),
        cluster.docker("w1", "swarm", "join", *argv, check=False),
        cluster.docker("m2", "swarm", "init", check=False),
    ):
        assert done.returncode != 0
        assert "already part of a swarm" in done.stderr
    assert cluster.nodes().keys() == before.keys()


def test_each_wrong_token_has_its_own_clear_error(cluster):
    """The cases are a malformed, foreign, rotated and unknown token, and a wrong address."""
    cluster.swarmlet("w2", "leave")
    old = token(cluster, "worker")
    cluster.swarmlet("m2", "join-token", "--rotate", "worker")
    new = token(cluster, "worker")
    assert new != old
    unknown = new[:-25] + "a" * 25
    where = cluster.address("m1")
    nobody = f"{where}:9"
    cases = [
        ("SWMTKN-1-abc", where, "invalid join token"),
        (FOREIGN, where, "this join token belongs to another cluster"),
        (old, where, "token"),
        (unknown, where, "token"),
        (new, nobody, "no manager answers"),
    ]
    answers = set()
    for given, address, words in cases:
        ours = cluster.swarmlet("w2", "join", "--token", given, address, check=False)
        stock = cluster.docker("w2", "swarm", "join", "--token", given, address, check=False)
        for done in (ours, stock):
            assert done.returncode != 0, (given, done)
            assert words in done.stderr, (given, done)
            assert "Traceback" not in done.stderr
        answers.add(ours.stderr.splitlines()[0])
        assert swarm(cluster, "w2")["LocalNodeState"] == "inactive"
    assert len(answers) >= 4, answers
    cluster.docker("w2", "swarm", "join", "--token", new, where)
    eventually(lambda: cluster.states().get("w2") == "ready", "w2 is ready with the new token")


def test_a_leaving_worker_removes_its_containers_and_its_tasks_move(cluster):
    """The node is listed as down until it is removed."""
    cluster.create("web", "--replicas=5", HOST_NETWORK)
    cluster.wait_running("web", 5)
    cluster.swarmlet("w1", "leave")
    assert swarm(cluster, "w1")["LocalNodeState"] == "inactive"
    assert cluster.containers_on("w1", "web", running=False) == []
    cluster.wait_state("w1", "down")
    cluster.wait_moved("web", 5, "w1")
    cluster.docker("m2", "node", "rm", "w1")
    assert "w1" not in cluster.nodes()
    cluster.remove("web")


def test_a_manager_needs_force_to_leave_and_the_others_keep_their_quorum(cluster):
    for done in (
        cluster.docker("m2", "swarm", "leave", check=False),
        cluster.swarmlet("m2", "leave", check=False),
    ):
        assert done.returncode != 0
        assert "manager" in done.stderr
    assert cluster.voters() == {"m1", "m2", "m3"}

    cluster.use_default_timers()
    cluster.swarmlet("m2", "leave", "--force", "--yes")
    cluster.wait_state("m2", "down")
    cluster.swarmlet("m3", "leave", "--force", "--yes")
    # Had one of them stayed a voter, one manager of three could not write.
    cluster.wait_voters("m1")
    cluster.docker("m1", "node", "rm", "m2", "m3")
    cluster.create("still", HOST_NETWORK)
    cluster.wait_running("still", 1)
    cluster.remove("still")


def test_the_cluster_keeps_working_after_its_leader_leaves_by_force(cluster):
    leader = cluster.wait_leader()
    other = cluster.other_managers(leader)[0]
    cluster.docker(leader, "swarm", "leave", "--force")
    cluster.wait_leader(other, other_than=leader)
    cluster.create("after", HOST_NETWORK, host=other)
    cluster.wait_running("after", 1, other)
    cluster.remove("after", host=other)
    if leader == "m1":
        # Put it back here: the fixture restores with m1 as the manager it asks.
        cluster.docker(other, "node", "demote", "m1")  # a forced leave waits only five seconds
        cluster.wait_voters("m2", "m3", at=other)
        eventually(
            lambda: (
                cluster.docker(other, "node", "rm", "--force", "m1", check=False).returncode == 0
            ),
            "m1 is removed",
        )
        join(cluster, "m1", "manager", via=other)


def test_a_promoted_worker_votes_and_a_demoted_one_does_not(cluster):
    """With five managers, each one serves the API and votes."""
    cluster.docker("m1", "node", "promote", "w1", "w2")
    assert cluster.voters() == set(cluster.hosts)
    cluster.wait_all_ready()
    wait_role(cluster, "w2", is_manager=True)
    eventually(lambda: len(cluster.nodes("w2")) == 5, "w2 answers")
    cluster.create("any", HOST_NETWORK, host="w2")
    cluster.wait_running("any", 1, "w1")
    cluster.remove("any", host="w1")
    cluster.docker("m2", "node", "demote", "w1", "w2")
    assert cluster.voters("m2") == {"m1", "m2", "m3"}
    cluster.wait_voters("m1", "m2", "m3")
    for host in ("w1", "w2"):
        wait_role(cluster, host, is_manager=False)
    assert "Worker nodes" in cluster.docker("w1", "node", "ls", check=False).stderr
    cluster.wait_all_ready()


def test_a_demoted_leader_hands_over(cluster):
    leader = cluster.wait_leader()
    other = cluster.other_managers(leader)[0]
    cluster.docker(leader, "node", "demote", leader)
    cluster.wait_leader(other, other_than=leader)
    eventually(
        lambda: cluster.voters(other) == {"m1", "m2", "m3"} - {leader}, "the leader is a worker"
    )
    cluster.wait_all_ready(at=other)
    cluster.docker(other, "node", "promote", leader)
    eventually(lambda: cluster.voters(other) == {"m1", "m2", "m3"}, "it is a manager again")
    cluster.wait_all_ready(at=other)
    eventually(lambda: len(cluster.nodes(leader)) == 5, "it answers")


def test_the_cluster_recovers_when_all_managers_change_their_ip_addresses_at_once(cluster):
    """Only the workers keep their addresses, so the managers find each other through them."""
    for host in cluster.managers:
        cluster.playground.renumber(host)
    for host in cluster.managers:
        eventually(partial(cluster.is_located, host), f"{host} knows all new addresses")
    cluster.wait_all_ready()


def test_any_manager_can_transfer_the_leadership(cluster):
    leader = cluster.wait_leader()
    to, via = cluster.other_managers(leader)
    assert cluster.swarmlet(via, "node", "lead", to).stdout == f"Node {to} is the leader.\n"
    assert cluster.leader(via) == to


def test_the_leader_can_be_demoted_leave_and_be_removed_without_pauses(cluster):
    """Each command starts as soon as the previous one has returned."""
    leader = cluster.wait_leader()
    other = cluster.other_managers(leader)[0]
    cluster.use_default_timers()
    cluster.swarmlet(leader, "node", "demote", leader)
    cluster.swarmlet(leader, "leave")
    cluster.wait_state(leader, "down", at=other)
    cluster.swarmlet(other, "node", "rm", leader)
    assert leader not in cluster.nodes(other)
    if leader == "m1":
        join(cluster, "m1", "manager", via=other)  # the fixture asks m1


def test_a_manager_without_its_identity_does_not_start_and_loses_nothing(cluster):
    """Once its identity file is restored, the node is a manager again."""
    playground = cluster.playground
    pem = playground.layout.host("m3").state_dir / "identity" / "node.pem"
    kept = pem.read_bytes()
    playground.stop_daemon("m3")
    pem.unlink()
    with pytest.raises(SwarmletError) as caught:
        playground.start_daemon("m3")
    assert "node.pem" in str(getattr(caught.value, "why", caught.value))
    pem.write_bytes(kept)
    playground.start_daemon("m3")
    cluster.wait_all_ready()
    assert cluster.voters() == {"m1", "m2", "m3"}


def test_the_last_manager_cannot_be_demoted(cluster):
    cluster.docker("m1", "node", "demote", "m2", "m3")
    cluster.wait_voters("m1")
    done = cluster.docker("m1", "node", "demote", "m1", check=False)
    assert done.returncode != 0
    assert re.search("last manager", done.stderr), done.stderr
    done = cluster.swarmlet("m1", "node", "demote", "m1", check=False)
    assert done.returncode != 0
    assert "last manager" in done.stderr
    assert cluster.voters() == {"m1"}


def test_removing_a_ready_node_needs_force_and_stops_its_tasks(cluster):
    """The removed node reports its removal, and can leave and join again."""
    cluster.create("web", "--replicas=5", HOST_NETWORK)
    cluster.wait_running("web", 5)
    done = cluster.docker("m1", "node", "rm", "w2", check=False)
    assert done.returncode != 0
    assert "is not down and can't be removed" in done.stderr
    done = cluster.docker("m1", "node", "rm", "--force", "m2", check=False)
    assert done.returncode != 0
    assert "must be demoted" in done.stderr

    cluster.docker("m1", "node", "rm", "--force", "w2")

    assert "w2" not in cluster.nodes()
    eventually(lambda: swarm(cluster, "w2")["LocalNodeState"] == "error", "w2 knows its removal")
    assert "removed" in swarm(cluster, "w2")["Error"]
    cluster.wait_running("web", 5)
    eventually(
        lambda: not cluster.containers_on("w2", "web", running=False), "w2 stopped its tasks"
    )
    cluster.bounce_daemon("w2")
    eventually(lambda: swarm(cluster, "w2")["LocalNodeState"] == "error", "after a restart too")
    cluster.swarmlet("w2", "leave")
    assert swarm(cluster, "w2")["LocalNodeState"] == "inactive"
    join(cluster, "w2", "worker")
    cluster.wait_all_ready()
    cluster.remove("web")


def test_a_manager_removed_while_off_detects_its_removal_when_it_boots(cluster):
    """The node then reports an error and removes its containers."""
    cluster.create("web", "--replicas=5", HOST_NETWORK)
    cluster.wait_running("web", 5)
    cluster.use_default_timers()
    cluster.playground.kill("m3")
    cluster.wait_state("m3", "down")
    cluster.wait_all_ready("m1", "m2")
    cluster.docker("m1", "node", "demote", "m3")
    cluster.wait_voters("m1", "m2")
    cluster.docker("m1", "node", "rm", "m3")
    cluster.wait_moved("web", 5, "m3")
    cluster.playground.start("m3")
    eventually(lambda: swarm(cluster, "m3")["LocalNodeState"] == "error", "m3 knows its removal")
    eventually(lambda: not cluster.containers_on("m3", running=False), "m3 stopped its tasks")
    assert len(cluster.containers("web")) == 5
    cluster.remove("web")


def test_a_manager_restored_from_an_old_disk_stops_until_it_is_demoted_and_promoted(
    cluster, tmp_path
):
    """The other managers rely on entries that it acknowledged after the copy was made."""
    leader = cluster.wait_leader()
    old = next(host for host in ("m3", "m2") if host != leader)
    directory = cluster.playground.layout.host(old).state_dir
    cluster.playground.stop_daemon(old)
    shutil.copytree(directory, tmp_path / "backup")
    cluster.playground.start_daemon(old)
    cluster.wait_leader(old)
    cluster.wait_all_ready(at=leader)
    cluster.create("later", "--replicas=0", host=leader)
    assert "later" in cluster.docker(old, "service", "ls").stdout
    cluster.create("latest", "--replicas=0", host=old)
    cluster.playground.stop_daemon(old)
    shutil.rmtree(directory)
    shutil.copytree(tmp_path / "backup", directory)
    cluster.playground.start_daemon(old)
    eventually(lambda: AFTER_ROLLBACK in swarm(cluster, old)["Error"], f"{old} stops managing")
    assert "manager-stopped" in cluster.log(old)
    assert "this manager has stopped" in cluster.docker(old, "node", "ls", check=False).stderr
    others = cluster.other_managers(old)
    eventually(lambda: "manager-lost-its-log" in "".join(map(cluster.log, others)), "it is known")
    assert cluster.create("meanwhile", "--replicas=0", host=leader)
    cluster.create("here", HOST_NETWORK, f"--constraint=node.hostname=={old}", host=leader)
    cluster.wait_running("here", 1, leader)  # it still runs tasks
    forced = cluster.docker(old, "swarm", "init", "--force-new-cluster", check=False)
    assert "there would be two clusters" in forced.stderr

    cluster.swarmlet(leader, "node", "demote", old)
    cluster.swarmlet(leader, "node", "promote", old)
    assert list(directory.glob("set-aside/*/raft/*"))
    cluster.wait_voters("m1", "m2", "m3", at=old)
    cluster.wait_all_ready(at=old)
    services = cluster.docker(old, "service", "ls", "--format={{.Name}}").stdout.split()
    assert sorted(services) == ["here", "later", "latest", "meanwhile"]
    cluster.remove_all()


def test_a_node_that_is_off_can_be_demoted_but_not_promoted(cluster):
    """The demoted manager comes back as a worker; the worker can be promoted once it is back."""
    cluster.use_default_timers()
    cluster.playground.kill("m3", "w1")
    for host in ("m3", "w1"):
        cluster.wait_state(host, "down")
    cluster.wait_all_ready("m1", "m2")
    cluster.docker("m1", "node", "demote", "m3")
    refused = cluster.docker("m1", "node", "promote", "w1", check=False)
    assert "is down and cannot become a manager" in refused.stderr
    read = cluster.nodes()["w1"]
    cluster.wait_voters("m1", "m2")
    cluster.playground.start("m3", "w1")
    cluster.wait_all_ready()
    cluster.wait_all_ready()
    wait_role(cluster, "m3", is_manager=False)
    # A status change since the node was read does not make an update conflict.
    path = f"/nodes/{read['ID']}/update"
    changed = read["Spec"] | {"Labels": {"zone": "a"}}
    cluster.client("m1").post(path, changed, {"version": str(read["Version"]["Index"])})
    assert cluster.nodes()["w1"]["Spec"] == changed
    cluster.docker("m1", "node", "promote", "w1")
    cluster.wait_voters("m1", "m2", "w1")
    wait_role(cluster, "w1", is_manager=True)
    cluster.create("any", HOST_NETWORK, host="w1")
    cluster.wait_running("any", 1, "w1")
    cluster.remove("any", host="w1")


def test_a_join_that_cannot_listen_leaves_no_trace(cluster):
    """The port is in use. The error names it, and the host stays outside of any cluster."""
    leave(cluster, "w2")
    argv = ["--token", cluster.token(), "--advertise-addr", cluster.address("w2")]
    before = len(cluster.client("m1").get("/nodes"))
    taken = cluster.playground.command_on("w2", [str(BUSYBOX), "nc", "-l", "-p", "7946"])
    with subprocess.Popen(taken[0], env=taken[1]) as holder:
        try:
            listening = ["sh", "-c", "grep -q ':1F0A' /proc/net/tcp /proc/net/tcp6"]
            eventually(
                lambda: cluster.playground.run("w2", *listening, check=False).returncode == 0,
                "the port is taken",
            )
            done = cluster.swarmlet(
                "w2",
                "join",
                *argv,
                "--listen-addr=0.0.0.0:7946",
                cluster.address("m1"),
                check=False,
            )
        finally:
            holder.kill()
    assert done.returncode != 0
    assert "cannot listen on 0.0.0.0:7946" in done.stderr
    assert len(cluster.client("m1").get("/nodes")) == before
    cluster.bounce_daemon("w2")
    assert swarm(cluster, "w2")["LocalNodeState"] == "inactive"
    cluster.swarmlet("w2", "join", *argv, cluster.address("m1"))
    cluster.wait_all_ready()


def test_a_join_token_of_another_cluster_is_refused(cluster):
    """A token of one cluster does not join the other."""
    cluster.swarmlet("w1", "leave")
    cluster.swarmlet("w1", "init", "--advertise-addr", cluster.address("w1"))
    cluster.swarmlet("w2", "leave")
    foreign = cluster.token("worker", "w1")
    done = cluster.swarmlet("w2", "join", "--token", foreign, cluster.address("m1"), check=False)
    assert done.returncode != 0
    assert "this join token belongs to another cluster" in done.stderr
    cluster.swarmlet("w2", "join", "--token", foreign, cluster.address("w1"))
    assert set(cluster.nodes("w1")) == {"w1", "w2"}
    cluster.swarmlet("w2", "leave")
    cluster.swarmlet("w1", "leave", "--force", "--yes")


def test_force_new_cluster_recovers_from_a_permanently_lost_quorum(cluster):
    """State and containers are kept, and former managers return as workers."""
    refused = cluster.docker("m1", "swarm", "init", "--force-new-cluster", check=False)
    assert "have a quorum" in refused.stderr
    cluster.docker("m1", "secret", "create", "word", "-", stdin="x")
    cluster.create("web", "--replicas=3", "--secret=word", "--constraint=node.hostname!=m2")
    cluster.wait_running("web", 3)
    before = cluster.client("m1").get("/swarm")
    cluster.use_default_timers()
    cluster.playground.kill("m2", "m3")
    survivors = {c["Id"] for host in ("m1", "w1", "w2") for c in cluster.containers_on(host, "web")}
    eventually(lambda: cluster.docker("m1", "swarm", "init", "--force-new-cluster"), "it is made")
    after = cluster.client("m1").get("/swarm")
    assert [after[key] for key in ("ID", "JoinTokens")] == [
        before[key] for key in ("ID", "JoinTokens")
    ]
    cluster.wait_voters("m1")
    cluster.wait_running("web", 3)
    assert survivors <= {c["Id"] for c in cluster.containers("web")}
    cluster.playground.stop_daemon("m1", kill=True)
    file = cluster.playground.layout.host("m1").state_dir / "node.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"alone": True}))
    cluster.playground.start_daemon("m1")  # as if it had been killed before it was done
    cluster.playground.start("m2", "m3")
    for host in ("m2", "m3"):
        wait_role(cluster, host, is_manager=False)
    cluster.wait_all_ready()
    cluster.wait_voters("m1")
    cluster.docker("m1", "node", "promote", "m2", "m3")
    cluster.wait_voters("m1", "m2", "m3", at="m3")
    cluster.wait_all_ready()
    cluster.remove("web")
    cluster.docker("m1", "secret", "rm", "word")


def reports_two_clusters(cluster: Cluster, host: str) -> bool:
    return "two clusters" in swarm(cluster, host)["Error"]


def test_a_split_into_two_clusters_is_reported_until_one_is_given_up(cluster):
    """The manager that forced a new cluster is off when the others return; both sides write."""
    cluster.use_default_timers()
    cluster.playground.kill("m1", "m2")
    eventually(lambda: cluster.docker("m3", "swarm", "init", "--force-new-cluster"), "it is made")
    cluster.create("made-by-m3", "--replicas=0", host="m3")
    cluster.playground.kill("m3")
    cluster.playground.start("m1", "m2")
    cluster.wait_leader()
    cluster.wait_state("m3", "down")  # so their leader writes
    cluster.create("made-by-m1", "--replicas=0", host="m1")
    cluster.playground.start("m3")
    for bounced in (False, True):
        if bounced:
            cluster.bounce_daemon("m1")
        for host in ("m1", "m2", "m3"):
            eventually(
                partial(reports_two_clusters, cluster, host), f"{host} tells of two clusters"
            )
    assert "two clusters" in cluster.swarmlet("m1", "node", "ls").stderr
    eventually(lambda: "split-cluster-detected" in cluster.log("m3"), "it is in the log")
    for host in ("m1", "m2"):
        cluster.wait_leader(host)
        assert "made-by-m1" in cluster.docker(host, "service", "ls").stdout
    cluster.swarmlet("m3", "leave", "--force", "--yes")
    eventually(lambda: not swarm(cluster, "m1")["Error"], "one cluster is left")
    cluster.wait_all_ready("m1", "m2")
    cluster.docker("m1", "node", "demote", "m3")
    cluster.docker("m1", "node", "rm", "--force", "m3")
    join(cluster, "m3", "manager", via="m1")
    cluster.wait_voters("m1", "m2", "m3")
    cluster.remove("made-by-m1")
