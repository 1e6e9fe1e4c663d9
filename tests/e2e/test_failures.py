"""Power cuts, crashes and hangs of real daemons and engines: no task runs twice."""

import os
import re
import signal
from collections import Counter
from functools import partial

import pytest

from tests.e2e.cluster import HOST_NETWORK, Cluster, eventually
from tests.fakes.terminal import seat

#: Managers and workers of its playground.
HOSTS = (3, 2)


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
