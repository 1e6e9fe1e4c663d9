"""How long an import waits for its services, and when it takes them back to the Swarm."""

from itertools import product

import pytest
import trio
from swarmlet.cli.swarm_import.survey import ImportSides
from swarmlet.runtime.clock import SECOND

from tests.cases import few_of
from tests.commands.outages import crash_for
from tests.fakes.routes import route_labels
from tests.sim.cluster.engine import LISTENS_AFTER

MINUTE = 60
SLOW = ("loads", "is deaf", "pulls")


@pytest.fixture
def add(move, cluster, monkeypatch):
    """Add a service to the Swarm that has a trouble in the cluster for so many seconds."""

    def add(name, trouble, seconds, **more):
        image = f"{name}.test/{name}:1"
        cluster.world.registry.push(image)
        if trouble == "pulls":
            cluster.world.registry.delays[f"{name}.test"] = seconds
        elif trouble == "crashes":
            crash_for(cluster, image, seconds)
        elif trouble == "has no node":
            more["template"] = {"Resources": {"Reservations": {"MemoryBytes": 1 << 40}}}
        elif trouble == "loads":
            monkeypatch.setitem(LISTENS_AFTER, name, seconds)
            check = {"Test": ["CMD", "x"], "Interval": 5 * SECOND, "StartPeriod": 3600 * SECOND}
            more["container"] = {"Healthcheck": check}
        else:
            monkeypatch.setitem(LISTENS_AFTER, name, seconds)
            more["Labels"] = route_labels("shop.test") | {"swarmlet.ready.timeout": "10s"}
        move.docker.add(name, image, **more)

    return add


@pytest.mark.parametrize(
    ("trouble", "option", "minutes"),
    few_of(
        [
            *((trouble, "", 9) for trouble in (*SLOW, "crashes")),
            *((trouble, "--timeout=20m", 19) for trouble in SLOW),
            *((trouble, "--timeout=", 21) for trouble in SLOW),
            ("is deaf", "--timeout=", 1),
        ],
        always=[("is deaf", "--timeout=", 1), ("crashes", "", 9)],
    ),
)
def test_an_import_waits_the_whole_timeout_for_a_slow_or_crashing_service(
    move, add, trouble, option, minutes
):
    add("db", trouble, minutes * MINUTE)
    move.run(option)
    assert move.done() == {"db"}


@pytest.mark.parametrize(
    ("trouble", "of_its_client"),
    few_of(list(product(SLOW, ("crashes", "pulls"))), always=[("loads", "crashes")]),
)
def test_slow_services_stay_in_the_cluster_and_a_second_run_completes(
    move, add, trouble, of_its_client
):
    add("db", trouble, 25)
    add("web", of_its_client, 25)
    printed = move.run("--timeout 15s", 9)
    assert "within 15 s" in printed
    assert "run the command again" in printed
    assert (move.services(), move.docker.running(), move.done()) == (["db", "web"], [], set())
    move.run()
    assert move.done() == {"db", "web"}


def test_an_import_is_not_undone_if_its_timeout_was_too_short_to_watch_the_services(move):
    move.docker.add("db")
    assert "too short" in move.run("--timeout 1s", 9)
    assert (move.services(), move.docker.running()) == (["db"], [])


@pytest.mark.parametrize(
    ("trouble", "seconds", "swarm_needs"),
    [("crashes", 1000, 10 * MINUTE), ("has no node", 1000, 0), ("crashes", 11, 0)],
    ids=["crashes", "has no node", "has not run for long since its crashes"],
)
def test_a_failing_service_undoes_the_import_and_the_undo_may_outlast_a_short_timeout(
    move, add, trouble, seconds, swarm_needs
):
    add("db", "loads", 5)
    add("web", trouble, seconds, UpdateConfig={"Monitor": MINUTE * SECOND})
    move.docker.crashes_until = trio.current_time() + swarm_needs
    printed = move.run("--timeout 25s", 9)
    assert "web did not" in printed
    assert "services that run in the Swarm again: 2" in printed
    assert (move.services(), move.docker.running()) == ([], ["db", "web"])


def test_without_a_timeout_tasks_may_take_any_time_to_stop(cluster, docker):
    with cluster.app() as app:
        assert ImportSides(app, docker, None, with_auth=False).limit is None
