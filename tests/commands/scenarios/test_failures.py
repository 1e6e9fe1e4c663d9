"""Power cuts, partitions and stalls: no acknowledged write is lost, and no task runs twice."""

import itertools
from contextlib import contextmanager

import pytest
import trio

from tests.commands.scenarios.nodes import (
    ask,
    boot,
    is_stale,
    listed_nodes,
    power_off,
    refusal,
    wait_down,
    wait_new_leader,
    wait_ready,
)
from tests.commands.scenarios.services import (
    create,
    places,
    service_names,
    starts,
    tasks,
    wait_one_in_each_slot,
    wait_places,
)
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.users import service_spec


def assert_reads_but_does_not_write(cluster, name: str) -> None:
    def names_the_missing_managers() -> bool:
        answer = ask(cluster, name, "POST", "/services/create", service_spec("lost", "serves:1"))
        assert not answer.ok
        return answer.status == 503 and "1 of 2 needed managers" in answer.body

    cluster.until(lambda: is_stale(cluster, name))
    assert listed_nodes(cluster, name).keys() == cluster.machines.keys()
    listed = cluster.ok("service", "ls", on=name)
    assert "web" in listed.out
    assert "this may be old" in listed.err
    cluster.until(names_the_missing_managers)
    assert "1 of 2 needed managers" in refusal(cluster, "service", "scale", "-d", "web=1", on=name)


def test_no_acknowledged_write_is_lost_while_leaders_lose_power(make_cluster):
    cluster = make_cluster(managers=3)
    create(cluster, "web", "--replicas=3")
    numbers = itertools.count()
    acknowledged = set()

    async def write(machine) -> None:
        for _ in range(5):
            name = f"write-{next(numbers)}"
            if (await machine.call("POST", "/configs/create", {"Name": name, "Data": "eA=="})).ok:
                acknowledged.add(name)

    async def write_through_all(leader) -> None:
        """The leader fails with writes under way, and its last packets never leave."""
        enough = len(acknowledged) + 2
        async with trio.open_nursery() as writers:
            for machine in cluster.machines.values():
                writers.start_soon(write, machine)
            await cluster.world.until(lambda: len(acknowledged) >= enough, every=0.001)
            with cluster.world.isolated(leader):
                await trio.sleep(0.1)
                leader.power_off()

    for _ in range(3):
        leader = cluster.world.leader()
        wait(write_through_all, leader)
        wait_down(cluster, leader.name)
        wait_one_in_each_slot(cluster, "web", 3)
        boot(cluster, leader.name)
        wait_ready(cluster)
    for name in cluster.machines:
        listed = cluster.ok("config", "ls", "--format={{.Name}}", on=name)
        assert acknowledged <= set(listed.out.split())
    wait_one_in_each_slot(cluster, "web", 3)


def test_tasks_of_a_worker_that_loses_power_move_and_stay_away_when_it_boots(make_cluster):
    cluster = make_cluster(workers=1)
    create(cluster, "web", "--replicas=2")
    power_off(cluster, "n2")
    wait_places(cluster, "web", n1=2)
    wait_down(cluster, "n2")
    boot(cluster, "n2")
    wait_ready(cluster)
    cluster.sleep(10)
    wait_one_in_each_slot(cluster, "web", 2)
    assert places(cluster, "web") == {"n1": 2}


@contextmanager
def frozen(machine):
    machine.stand_still()
    yield
    machine.resume()


def cut_off(machine):
    return machine.world.isolated(machine)


@pytest.mark.parametrize("silent", [cut_off, frozen])
def test_a_node_that_returns_from_silence_keeps_its_container_and_the_replacement_stops(
    make_cluster, silent
):
    cluster = make_cluster(workers=1)
    create(cluster, "web", "--replicas=2")
    before = starts(cluster, "web")
    with silent(cluster.machines["n2"]):
        wait_places(cluster, "web", n1=2, n2=1)
        wait_down(cluster, "n2")
    wait_ready(cluster)
    wait_one_in_each_slot(cluster, "web", 2)
    assert starts(cluster, "web") == before


def test_a_partitioned_minority_serves_stale_reads_and_refuses_writes(make_cluster):
    cluster = make_cluster(managers=3, workers=1)
    create(cluster, "web", "--replicas=4")
    with cluster.world.isolated(cluster.machines["n1"], cluster.machines["n4"]):
        wait_new_leader(cluster, "n1")
        assert_reads_but_does_not_write(cluster, "n1")
        wait_places(cluster, "web", n1=1, n2=2, n3=2, n4=1)
        wait_down(cluster, "n4")
        create(cluster, "new", on="n2")
    wait_ready(cluster)
    cluster.until(lambda: not is_stale(cluster, "n1"))
    assert service_names(cluster, "n1") == {"web", "new"}
    wait_one_in_each_slot(cluster, "web", 4)


def test_reads_work_without_a_quorum_and_writes_resume_with_it(make_cluster):
    cluster = make_cluster(managers=3, workers=1)
    create(cluster, "web", "--replicas=2", "--constraint=node.role==worker")
    before = starts(cluster, "web")
    power_off(cluster, "n2", "n3")
    assert_reads_but_does_not_write(cluster, "n1")
    boot(cluster, "n2")
    cluster.until(lambda: not is_stale(cluster, "n1"))
    create(cluster, "again")
    boot(cluster, "n3")
    wait_ready(cluster)
    assert starts(cluster, "web") == before
    assert not is_stale(cluster, "n1")


def test_a_manager_that_boots_alone_serves_its_stored_state_and_runs_its_tasks(make_cluster):
    cluster = make_cluster(managers=3)
    create(cluster, "web", "--mode=global")
    cluster.sleep(2)  # the nodes store their tasks
    power_off(cluster, *cluster.machines)
    boot(cluster, "n3")
    cluster.until(lambda: is_stale(cluster, "n3"))
    assert listed_nodes(cluster, "n3").keys() == {"n1", "n2", "n3"}
    assert service_names(cluster, "n3") == {"web"}
    wait_places(cluster, "web", n3=1)
    boot(cluster, "n1", "n2")
    wait_ready(cluster)
    wait_places(cluster, "web", n1=1, n2=1, n3=1)


@pytest.mark.parametrize("kill", [False, True], ids=["stopped", "killed"])
def test_a_daemon_that_restarts_restarts_no_container_and_no_node_goes_down(make_cluster, kill):
    cluster = make_cluster(managers=3, workers=1)
    create(cluster, "web", "--replicas=4")
    before = starts(cluster, "web")
    for name, machine in cluster.machines.items():
        if kill:
            machine.kill()
        wait(machine.stop_daemon)
        boot(cluster, name)
        wait_ready(cluster)
    cluster.sleep(5)
    assert starts(cluster, "web") == before
    assert len(tasks(cluster, "web")) == 4
    assert not [line for line in cluster.world.story if "state=down" in line]
