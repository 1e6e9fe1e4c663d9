"""The choice of a Compose project, its stop, and its way back."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import import command, project_ending

from tests.commands.service.helpers import update
from tests.commands.swarm_import.docker import Engine
from tests.fakes.import_sources import details

FILE = """
services:
  db: {image: app, restart: always, volumes: ["data:/data"], healthcheck: {test: x, interval: 5s}}
  web: {image: app, restart: always, depends_on: [db]}
  once: {image: app, restart: always}
volumes: {data: {}}
"""
ORIGIN = {"project.working_dir": "/nowhere", "project.config_files": "/nowhere/compose.yml"}


@pytest.fixture
def image():
    return "serves"


@pytest.fixture
def docker(image):
    """Has a database, a service that depends on it, and a one-shot that has ended."""
    check = {"Test": ["CMD-SHELL", "x"], "Interval": 5 * 10**9}
    return Engine(
        details("db", ("shop_data", "/data"), Image=image, labels=ORIGIN, Healthcheck=check),
        details("web", Image=image, labels=ORIGIN | {"depends_on": "db:service_healthy:false"}),
        details("once", Image=image, labels=ORIGIN, runs=False),
    )


@pytest.fixture(autouse=True)
def old(move, cluster, image):
    """Give the project its Compose file and its image. Returns a file of its database."""
    host = move.old["a"]
    (host.root / "compose.yml").write_text(FILE.replace("app", image))
    host.any_image["RepoDigests"] = [cluster.world.registry.push(image).replace(":latest", "")]
    host.rows("shop_data").write_text("old")
    return host.rows("shop_data")


@pytest.fixture
def imported(move):
    """The import, after the cluster has written to the database."""
    move.run()
    move.new.rows("shop_data").write_text("new")
    return move


def test_import_picks_a_compose_project_by_itself_only_if_it_is_the_only_choice(
    move, docker, monkeypatch
):
    monkeypatch.setattr(command, "_import_project", chosen := Mock())
    move.run()
    docker.containers["page1"] = details("page", labels={"project": "wiki"})
    assert "has several Compose projects" in move.refused("")
    assert "has no Compose project blog" in move.refused("-p blog")
    docker.info["Swarm"]["LocalNodeState"] = "active"
    assert "is no manager of a Docker Swarm" in move.refused("")
    move.run("-p wiki")
    assert [call.args[0].name for call in chosen.call_args_list] == ["shop", "wiki"]


def test_dependents_stop_first_and_start_last_and_a_one_shot_does_not_run_again(move, docker):
    before = docker.states()
    move.run()
    assert docker.states() == [(f"{name}.imported", False, "no") for name, _, _ in before]
    assert "another image" not in move.run("--undo")
    steps = [step for step in docker.steps if step != "stop once1"]
    assert steps == ["stop web1", "stop db1", "start db1", "start web1"]
    assert docker.states() == before


def test_a_stop_that_was_interrupted_and_repeated_can_be_undone(move, docker):
    def interrupt(step):
        if steps[:1] == [step]:
            del steps[0]
            raise KeyboardInterrupt

    before = docker.states()
    steps = ["update web1", "rename web1", "stop db1"]
    docker.before_step = interrupt
    for status in (130, 130, 130, 0):
        move.run("", status)
    move.run("--undo")
    assert docker.states() == before


@pytest.mark.parametrize(("option", "expected"), [("", "new"), ("--old-data", "old")])
def test_undo_starts_the_containers_with_the_chosen_data_and_warns_if_another_image_wrote_it(
    imported, old, option, expected
):
    update(imported.cluster, "--image serves:2", "shop_db")
    seen = set()
    imported.docker.before_step = lambda _: seen.add((old.read_text(), len(imported.services())))
    printed = imported.run(f"--undo {option}")
    assert seen == {(expected, 0)}
    assert ("shop_db has got another image" in printed) == (expected == "new")
    with imported.record() as record:
        assert not record.containers


def test_an_undo_whose_final_copy_fails_restarts_only_the_services_that_were_running(
    imported, cluster, monkeypatch
):
    monkeypatch.setattr(project_ending, "copy_all", Mock(side_effect=CliError("the disk is full")))
    assert "error: the disk is full" in imported.run("--undo", 1)
    stopped = [s["Spec"]["Name"] for s in cluster.get("/services") if s.get("Stopped")]
    assert stopped == ["shop_once"]
    assert not any(runs for _, runs, _ in imported.docker.states())


def test_an_undo_goes_on_without_a_volume_that_was_removed_from_the_cluster(imported, cluster, old):
    cluster.ok("service", "rm", "shop_db")
    cluster.sleep(10)
    cluster.ok("volume", "rm", "--yes", "shop_data")
    assert "volume shop_data was removed" in imported.run("--undo")
    assert (old.read_text(), imported.services()) == ("old", [])


@pytest.mark.parametrize(("image", "goes_back"), [("crashes", True), ("slow", False)])
def test_an_import_is_undone_if_a_service_fails_but_not_if_it_is_only_slow(
    move, docker, old, goes_back
):
    engine = move.cluster.machines["n1"].engine
    engine.on_create = lambda: move.new.rows("shop_data").write_text("new")
    move.run("--timeout 8s", 9)
    assert docker.containers["db1"]["State"]["Running"] == goes_back
    assert old.read_text() == ("new" if goes_back else "old")


def test_finish_and_undo_are_refused_if_the_old_containers_differ_from_the_imports_record(
    imported, docker, old
):
    docker.post("/containers/db1/start")
    assert "shop-db-1 runs again" in imported.refused("--finish")

    del docker.containers["db1"]
    assert "could not start on old" in imported.refused("--undo")
    assert old.read_text() == "old"

    docker.containers = {"db1": details()}
    docker.info["ID"] = "e2"
    assert "from another machine" in imported.refused("--undo")


def test_undo_with_old_data_is_refused_for_a_volume_that_was_never_copied(imported):
    with imported.record() as record:
        record.transfers = [replace(transfer, copies=False) for transfer in record.transfers]
    assert "has no old data" in imported.refused("--undo --old-data")
