"""Power cuts, partitions and crashes: no acknowledged write is lost, and no task runs twice."""

import os
import re
import signal
import threading
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Self

import pytest
from swarmlet.agent.tasks.store import TaskStorage
from swarmlet.client.api import Client, DaemonUnreachable, RemoteError

from tests.e2e.cluster import FOREVER, HOST_NETWORK, IMAGE, Cluster, eventually
from tests.fakes.terminal import seat

#: Managers and workers of its playground.
HOSTS = (3, 2)

#: Longer than any answer may take; a bound against hanging, not a measurement.
AT_ONCE = 5.0


@pytest.fixture
def cluster(hosts):
    """The module's cluster with all hosts running, connected and ready, and no services."""
    hosts.revive()
    hosts.remove_all()
    return hosts


def one_in_each_slot(cluster: Cluster, service: str, count: int) -> bool:
    """Wait for ``count`` containers; assert that each has a task and no slot has two."""
    names = [c["Names"][0].strip("/") for c in cluster.wait_containers(service, count)]
    slots = Counter(name.rsplit(".", 1)[0] for name in names)
    assert max(slots.values(), default=0) <= 1, names
    tasks = {task["ID"] for task in cluster.tasks(service)}
    assert {name.rsplit(".", 1)[1] for name in names} <= tasks
    return True


class Writer:
    """Creates services through several managers, and keeps the names that were acknowledged."""

    def __init__(self, cluster: Cluster, hosts: list[str]) -> None:
        self.acknowledged: list[str] = []
        self._clients = [(host, cluster.client(host, timeout=10)) for host in hosts]
        self.pause = 0.02
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        number = 0
        while not self._stop.is_set():
            number += 1
            _, client = self._clients[number % len(self._clients)]
            name = f"write-{number}"
            with suppress(RemoteError, DaemonUnreachable):
                client.post("/services/create", service(name, replicas=0))
                self.acknowledged.append(name)
            self._stop.wait(self.pause)

    def wait_more(self, count: int = 5) -> None:
        """Wait until more writes are acknowledged: the cluster accepts them."""
        goal = len(self.acknowledged) + count
        eventually(lambda: len(self.acknowledged) >= goal, "writes are accepted")


def service(name: str, *, replicas: int = 1) -> dict[str, object]:
    return {
        "Name": name,
        "TaskTemplate": {"ContainerSpec": {"Image": IMAGE, "Args": list(FOREVER)}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    }


@pytest.mark.usefixtures("default_timers")
def test_no_acknowledged_write_is_lost_while_leaders_lose_power(cluster):
    """Three leaders in a row lose power. Their writes survive and their tasks move."""
    cluster.create("web", HOST_NETWORK, "--replicas=6")
    cluster.wait_running("web", 6)
    with Writer(cluster, ["m1", "m2", "m3"]) as writer:
        for _ in range(3):
            writer.pause = 0.02
            writer.wait_more()
            leader = cluster.wait_leader(alive_manager(cluster))
            cluster.playground.kill(leader)
            other = cluster.other_managers(leader)[0]
            cluster.wait_leader(other, other_than=leader)
            writer.wait_more()
            writer.pause = 0.2  # until the next leader is about to fail
            cluster.wait_state(leader, "down", at=other)
            cluster.wait_moved("web", 6, leader, other)
            cluster.playground.start(leader)
            cluster.wait_connected(at=other)
    for host in ("m1", "m2", "m3"):
        eventually(partial(knows_all, cluster, host, writer), f"{host} has all writes")
    cluster.wait_running("web", 6)
    one_in_each_slot(cluster, "web", 6)


def knows_all(cluster: Cluster, host: str, writer: Writer) -> bool:
    """Whether a manager has all the services whose creation was acknowledged."""
    known = {item["Spec"]["Name"] for item in cluster.client(host).get("/services")}
    return set(writer.acknowledged) <= known


def alive_manager(cluster: Cluster) -> str:
    return next(h.name for h in cluster.playground.status() if h.state == "running")


@pytest.mark.usefixtures("default_timers")
def test_tasks_of_a_worker_that_loses_power_move_and_do_not_restart_when_it_boots(cluster):
    cluster.create("web", HOST_NETWORK, "--replicas=5")
    cluster.wait_running("web", 5)
    cluster.playground.kill("w1")
    cluster.wait_state("w1", "down")
    cluster.wait_moved("web", 5, "w1")
    cluster.playground.start("w1")
    cluster.wait_state("w1", "ready")
    eventually(lambda: not cluster.containers_on("w1", "web"), "what was replaced does not run")
    cluster.wait_running("web", 5)
    one_in_each_slot(cluster, "web", 5)


@pytest.mark.usefixtures("default_timers")
def test_a_node_that_was_cut_off_keeps_its_containers(cluster):
    """Replacements run while the node is cut off, and stop when it is back."""
    cluster.create("web", HOST_NETWORK, "--replicas=5")
    cluster.wait_running("web", 5)
    before = {c["Id"] for c in cluster.containers_on("w2", "web")}
    assert before
    cluster.playground.cut("w2")
    cluster.wait_state("w2", "down")
    cluster.wait_moved("web", 5, "w2")
    assert {c["Id"] for c in cluster.containers_on("w2", "web")} == before
    cluster.playground.heal("w2")
    cluster.wait_state("w2", "ready")
    cluster.wait_containers("web", 5)
    assert {c["Id"] for c in cluster.containers_on("w2", "web")} == before
    one_in_each_slot(cluster, "web", 5)


@pytest.mark.usefixtures("default_timers")
def test_a_partitioned_minority_serves_stale_reads_and_refuses_writes(cluster):
    """One manager and a worker are split from the majority, which keeps working."""
    cluster.create("web", HOST_NETWORK, "--replicas=5")
    cluster.wait_running("web", 5)
    alone = cluster.wait_leader()
    others = cluster.other_managers(alone)
    cluster.playground.partition([alone, "w1"], [*others, "w2"])
    cluster.wait_leader(others[0], other_than=alone)

    eventually(lambda: stale(cluster, alone), "the old leader knows that it is alone")
    client = cluster.client(alone, timeout=AT_ONCE)
    assert len(client.get("/nodes")) == 5
    assert [s["Spec"]["Name"] for s in client.get("/services")] == ["web"]
    eventually(lambda: refusal(client) == 503, "it knows how many managers are missing")
    done = cluster.swarmlet(alone, "service", "ls", check=False)
    assert done.returncode == 0
    assert "web" in done.stdout
    assert "no quorum, so this may be old" in done.stderr
    done = cluster.docker(alone, "service", "scale", "-d", "web=1", check=False)
    assert done.returncode != 0
    assert "needed managers" in done.stderr

    cluster.create("new", host=others[0])
    cluster.wait_running("new", 1, others[1])
    cluster.wait_state("w1", "down", at=others[0])
    cluster.wait_running("web", 5, others[0])

    cluster.playground.heal()
    cluster.wait_connected(at=alone)
    eventually(
        lambda: (
            {s["Spec"]["Name"] for s in cluster.client(alone).get("/services")} == {"web", "new"}
        ),
        "it has caught up",
    )
    one_in_each_slot(cluster, "web", 5)


def refusal(client: Client) -> int:
    """Try a write; returns the HTTP status if the error names the missing quorum, else 0."""
    try:
        client.post("/services/create", service("lost"))
    except RemoteError as exc:
        return exc.status if "1 of 2 needed managers" in exc.message else 0
    raise AssertionError("a write without a quorum was acknowledged")


def stale(cluster: Cluster, host: str) -> str:
    reasons: list[str] = []
    path = cluster.client(host).path
    Client(path, timeout=AT_ONCE, on_stale=reasons.append).get("/services")
    return "".join(reasons)


@pytest.mark.usefixtures("default_timers")
def test_reads_work_without_a_quorum_and_writes_resume_with_it(cluster):
    """Two of three managers lose power: containers go on, reads are labelled, writes fail."""
    cluster.create("web", HOST_NETWORK, "--replicas=2", "--constraint=node.role==worker")
    cluster.wait_running("web", 2)
    before = cluster.started("web")
    cluster.playground.kill("m2", "m3")
    eventually(lambda: stale(cluster, "m1"), "m1 says that it is stale")
    client = cluster.client("m1", timeout=AT_ONCE)
    eventually(lambda: refusal(client) == 503, "it knows how many managers are missing")
    done = cluster.docker("m1", "service", "scale", "-d", "web=1", check=False)
    assert done.returncode != 0
    assert "1 of 2 needed managers" in done.stderr
    assert "web" in cluster.docker("m1", "service", "ls").stdout
    cluster.playground.start("m2")
    eventually(lambda: not stale(cluster, "m1"), "m1 has a quorum")
    cluster.create("again", HOST_NETWORK)
    cluster.wait_running("again", 1)
    cluster.playground.start("m3")
    cluster.wait_connected()
    assert cluster.started("web") == before
    eventually(lambda: not stale(cluster, "m1"), "a leader confirms what m1 reads")


def test_after_a_power_cut_of_all_hosts_the_same_tasks_run_again(cluster):
    """Everything was written to disk: same cluster, same tasks, same containers, started again."""
    cluster.create("web", "--replicas=5", "--label=kept=yes")
    cluster.wait_running("web", 5)
    tasks = {task["ID"] for task in cluster.running("web")}
    containers = {c["Id"] for c in cluster.containers("web")}
    nodes = {node["ID"] for node in cluster.client("m1").get("/nodes")}
    cluster.playground.kill(*cluster.hosts)
    cluster.playground.start(*cluster.hosts)
    cluster.wait_connected()
    assert {node["ID"] for node in cluster.client("m1").get("/nodes")} == nodes
    cluster.wait_running("web", 5)
    cluster.wait_containers("web", 5)
    assert {task["ID"] for task in cluster.running("web")} == tasks
    assert {c["Id"] for c in cluster.containers("web")} == containers
    web = cluster.client("m2").get("/services/web")
    assert web["Spec"]["Labels"] == {"kept": "yes"}
    one_in_each_slot(cluster, "web", 5)


def test_a_manager_that_boots_alone_serves_its_stored_state(cluster):
    """No quorum, no leader, a fresh start: reads are answered from the disk, and labelled."""
    cluster.create("web", "--mode=global")  # so that it has a task there
    cluster.wait_running("web", 5, "m3")
    [container] = cluster.containers_on("m3", "web")
    storage = TaskStorage(cluster.playground.host("m3").state_dir / "tasks")
    eventually(
        lambda: container["Id"].encode() in storage.path.read_bytes(),
        "m3 has its task on disk: that may take a moment longer",
    )
    cluster.playground.kill(*cluster.hosts)
    cluster.playground.start("m3")
    eventually(lambda: stale(cluster, "m3"), "m3 says that it is stale")
    assert set(cluster.nodes("m3")) == set(cluster.hosts)
    assert "web" in cluster.docker("m3", "service", "ls").stdout
    eventually(lambda: cluster.containers_on("m3", "web"), "it runs its tasks")
    cluster.playground.start("m1", "m2", "w1", "w2")
    cluster.wait_connected()
    cluster.wait_running("web", 5)
    one_in_each_slot(cluster, "web", 5)


@pytest.fixture
def slow_heartbeat(cluster, default_timers):
    """The cluster with five times the time before a silent node is down.

    Python itself takes seconds to start when the machine is short of processors; that must not
    decide what is claimed here.
    """
    cluster.docker("m1", "swarm", "update", "--dispatcher-heartbeat=5s")
    yield cluster
    cluster.docker("m1", "swarm", "update", "--dispatcher-heartbeat=1s")


@pytest.mark.parametrize("kill", [False, True], ids=["SIGTERM", "SIGKILL"])
def test_a_daemon_that_restarts_restarts_no_container_and_no_node_goes_down(slow_heartbeat, kill):
    """Each daemon restarts in turn, including the leader's."""
    cluster = slow_heartbeat
    cluster.create("web", HOST_NETWORK, "--replicas=5")
    cluster.wait_running("web", 5)
    started = cluster.started("web")
    tasks = {task["ID"] for task in cluster.tasks("web")}
    before = {host: len(cluster.log(host)) for host in cluster.hosts}
    for host in cluster.hosts:
        cluster.bounce_daemon(host, kill=kill)
        cluster.wait_connected()
    cluster.wait_running("web", 5)
    assert cluster.started("web") == started
    assert {task["ID"] for task in cluster.tasks("web")} == tasks
    news = [cluster.log(host)[before[host] :] for host in cluster.hosts]
    lines = [line for log in news for line in log.splitlines()]
    assert not [line for line in lines if "node-state" in line and "state=down" in line]


@pytest.mark.usefixtures("default_timers")
def test_a_leader_whose_port_is_closed_hands_over_and_no_node_goes_down(cluster):
    """The former leader stays a manager; tasks and other nodes are not affected."""
    cluster.create("web", HOST_NETWORK, "--replicas=5")
    cluster.wait_running("web", 5)
    tasks = {task["ID"] for task in cluster.tasks("web")}
    before = {host: len(cluster.log(host)) for host in cluster.hosts}
    leader = cluster.wait_leader()
    other = cluster.other_managers(leader)[0]
    rule = ("INPUT", "-p", "tcp", "--dport", "2377", "-j", "REJECT", "--reject-with", "tcp-reset")
    cluster.playground.run(leader, "iptables", "-w", "-I", *rule)
    try:
        eventually(
            lambda: (
                cluster.leader(other) not in {"", leader}
                and cluster.nodes(other)[leader]["ManagerStatus"]["Reachability"] == "unreachable"
            ),
            f"another manager leads than {leader}, which is unreachable",
        )
        cluster.wait_all_ready(*set(cluster.hosts) - {leader}, at=other)
    finally:
        cluster.playground.run(leader, "iptables", "-w", "-D", *rule)
    assert {task["ID"] for task in cluster.tasks("web")} == tasks
    news = [cluster.log(host)[before[host] :] for host in cluster.hosts]
    lines = [line for log in news for line in log.splitlines()]
    assert not [line for line in lines if "node-state" in line and "state=down" in line]


def test_a_container_exit_while_the_daemon_was_down_is_reported_afterwards(cluster):
    """A container that died meanwhile is a failed task, with its exit code, and is replaced."""
    cluster.create("job", "--constraint=node.hostname==w1", "--restart-delay=0s")
    [task] = cluster.wait_running("job", 1)
    [container] = cluster.containers_on("w1", "job")
    cluster.playground.stop_daemon("w1", kill=True)
    cluster.engine("w1", "kill", "-s", "KILL", container["Id"])
    cluster.playground.start_daemon("w1")
    eventually(
        lambda: cluster.client("m1").get(f"/tasks/{task['ID']}")["Status"]["State"] == "failed",
        "the truth is told",
    )
    status = cluster.client("m1").get(f"/tasks/{task['ID']}")["Status"]
    assert status["ContainerStatus"]["ExitCode"] == 137
    cluster.wait_running("job", 1)
    cluster.wait_containers("job", 1)


def test_containers_come_back_with_an_engine_that_was_killed(cluster):
    cluster.create("web", "--replicas=5")
    cluster.wait_running("web", 5)
    pid = cluster.playground.host("w2").engine_pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: cluster.playground.host("w2").state == "engine stopped", "no engine")
    cluster.playground.start("w2")
    cluster.wait_connected()
    cluster.wait_running("web", 5)
    one_in_each_slot(cluster, "web", 5)


@pytest.mark.usefixtures("default_timers")
def test_a_leader_without_an_engine_keeps_leading_and_its_tasks_move(cluster):
    """The node counts as down because it cannot run tasks, but its daemon accepts writes."""
    leader = cluster.wait_leader()
    cluster.create("web", HOST_NETWORK, "--replicas=5")
    cluster.wait_running("web", 5)
    before = cluster.playground.host(leader)
    assert before.engine_pid is not None
    os.kill(before.engine_pid, signal.SIGKILL)
    cluster.wait_state(leader, "down", at=leader)
    cluster.wait_moved("web", 5, leader, leader)
    cluster.create("more", "--replicas=4", HOST_NETWORK, host=leader)
    cluster.wait_running("more", 4, leader)
    assert cluster.playground.host(leader).daemon_pid == before.daemon_pid
    cluster.playground.start(leader)
    cluster.wait_connected()
    one_in_each_slot(cluster, "web", 5)


@pytest.mark.usefixtures("default_timers")
def test_a_hung_engine_loses_its_tasks_and_gets_no_more_until_it_answers(cluster):
    """SIGSTOP of the engine alone: it keeps every connection open, and its daemon lives."""
    cluster.create("web", HOST_NETWORK, "--replicas=5")
    cluster.wait_running("web", 5)
    before = cluster.playground.host("w1")
    assert before.engine_pid is not None
    os.kill(before.engine_pid, signal.SIGSTOP)
    try:
        cluster.create("more", "--replicas=5", HOST_NETWORK)  # the hung engine gets one
        cluster.wait_state("w1", "down")
        cluster.wait_moved("web", 5, "w1")
        cluster.wait_running("more", 5)
        assert not cluster.places("more")["w1"]
    finally:
        os.kill(before.engine_pid, signal.SIGCONT)
    cluster.wait_connected()
    # A resumed engine may briefly carry out requests from before it hung.
    for service in ("web", "more"):
        eventually(
            partial(one_in_each_slot, cluster, service, 5),
            f"no slot of {service} has two containers",
        )
    assert cluster.playground.host("w1").daemon_pid == before.daemon_pid


@pytest.mark.usefixtures("default_timers")
def test_a_frozen_node_goes_on_with_its_containers_when_it_thaws(cluster):
    """SIGSTOP of the daemon alone: the node is silent, its containers run on; then it thaws."""
    cluster.create("web", HOST_NETWORK, "--replicas=5")
    cluster.wait_running("web", 5)
    before = {c["Id"] for c in cluster.containers_on("w1", "web")}
    pid = cluster.playground.host("w1").daemon_pid
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    try:
        cluster.wait_state("w1", "down")
        cluster.wait_moved("web", 5, "w1")
    finally:
        os.kill(pid, signal.SIGCONT)
    cluster.wait_connected()
    cluster.wait_containers("web", 5)
    assert {c["Id"] for c in cluster.containers_on("w1", "web")} == before
    one_in_each_slot(cluster, "web", 5)


@pytest.mark.usefixtures("default_timers")
def test_the_dashboard_recovers_from_a_lost_leader_a_lost_quorum_and_a_daemon_restart(cluster):
    """The dashboard shows the last known state with a warning, and recovers by itself."""
    leader = cluster.wait_leader()
    watched, other = cluster.other_managers(leader)
    cluster.create("web", HOST_NETWORK, "--replicas=2")
    cluster.wait_running("web", 2)
    with seat("-H", f"unix://{cluster.client(watched).path}", "top", "--view", "services") as user:
        user.sees("web", "2/2", "●")
        cluster.playground.kill(leader)
        cluster.wait_leader(watched, other_than=leader)
        user.until(lambda screen: re.search(f"★ ({watched}|{other})", screen), "the new leader")
        user.until(is_live, "it is live again")
        user.press("s")
        user.sees("Scale web")
        user.press("\x153\r")
        user.sees("web", "3/3")
        cluster.playground.kill(other)
        user.sees("NO QUORUM", "web")
        cluster.playground.start(leader, other)
        user.until(is_live, "it is live again")
        cluster.playground.stop_daemon(watched, kill=True)
        user.sees("NO CONNECTION", "web")
        cluster.playground.start_daemon(watched)
        user.until(is_live, "it is live again")
        user.press("q")
        assert user.end() == 0


def is_live(screen: str) -> bool:
    """Whether the dashboard's screen shows live data."""
    return "●" in screen and "web" in screen
