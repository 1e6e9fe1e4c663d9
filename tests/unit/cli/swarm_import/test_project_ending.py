"""The stop of a Compose project, and its way back, with an engine that only keeps states."""

import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.cli.service.wait import StillStarting
from swarmlet.cli.swarm_import import command, project_ending, project_sides, services, survey
from swarmlet.cli.swarm_import.core.facts import DataPlace, DataTransfer, ImportRecord
from swarmlet.cli.swarm_import.core.project import SOURCE
from swarmlet.cli.swarm_import.project_sides import ProjectSides

from tests.unit.cli.swarm_import.test_ending import HOW
from tests.unit.cli.swarm_import.test_project_plan import details

CHOICES = HOW | {"files": (), "env_files": (), "use_files": False}


class Engine:
    """Has a database, a service that depends on it, and a one-shot that has ended."""

    path, timeout = "engine", 30

    def __init__(self):
        web = details("web", labels={"depends_on": "db:service_healthy:false"})
        self.containers = {c["Id"]: c for c in (details(), web, details("once", runs=False))}
        self.steps = []
        self.before_step = lambda _: None

    def get(self, path, _query=None):
        if path == "/info":
            return {"Name": "old", "ID": "e1"}
        if path == "/containers/json":
            return [c["Config"] | {"Id": ident} for ident, c in self.containers.items()]
        return self.containers[path.split("/")[2]]

    find = get

    def post(self, path, body=None, query=None):
        _, _, ident, verb = path.split("/")
        self.before_step(f"{verb} {ident}")
        container = self.containers[ident]
        if verb == "update":
            container["HostConfig"] = body
        elif verb == "rename":
            container["Name"] = f"/{query['name']}"
        else:
            status = "running" if verb == "start" else "exited"
            container["State"] |= {"Running": verb == "start", "Status": status}
            self.steps.append(f"{verb} {ident}")

    def close(self):
        pass

    def states(self):
        return [
            (c["Name"], c["State"]["Running"], c["HostConfig"]["RestartPolicy"]["Name"])
            for c in self.containers.values()
        ]


@pytest.fixture
def sides(monkeypatch):
    """``stack`` has the cluster's services, each with whether it is stopped."""
    engine = Engine()
    monkeypatch.setattr(survey, "RecordStore", lambda *_: Mock(record=ImportRecord()))
    monkeypatch.setattr(project_sides, "Client", lambda *_, **__: engine)
    monkeypatch.setattr(services, "wait_for_stop", Mock())
    for step in ("connect_engine", "connect_cluster", "disconnect"):
        monkeypatch.setattr(ProjectSides, step, Mock())
    app = Mock(**{"monotonic.side_effect": itertools.count(), "client.find.return_value": None})
    sides = ProjectSides(app, engine, "shop", 60, with_auth=False)
    sides.stack = {}

    def listed(*_):
        return {
            name: SimpleNamespace(
                details=Mock(id=name, stopped=stopped, **{"spec.labels": {}}),
                spec_json={"TaskTemplate": {"ContainerSpec": {"Image": "db:2"}}},
            )
            for name, stopped in sides.stack.items()
        }

    def set_stopped(_app, name, *, stopped):
        sides.stack[name] = stopped

    commands = Mock(editable_services=listed, remove_services=lambda *_: sides.stack.clear())
    monkeypatch.setattr(project_ending, "commands", commands)
    monkeypatch.setattr(project_ending, "older_removal", commands)
    monkeypatch.setattr(project_ending, "set_stopped", set_stopped)
    monkeypatch.setattr(project_ending, "secrets", Mock(**{"list_stack_files.return_value": []}))
    monkeypatch.setattr(project_ending, "networks", Mock())
    return sides


@pytest.fixture
def rows(sides, folders, tmp_path):
    """An imported project's file, as (its old version, its new one in the cluster)."""
    old, new = folders
    sides.old, sides.new = {SOURCE: old.machine}, {"new": new.machine}
    source = DataPlace(SOURCE, old.place.name)
    sides.stop(sides.containers())
    record = sides.store.record
    record.started, record.done = {"shop_db": ()}, {"shop_db"}
    record.transfers = [
        DataTransfer(source=source, target=new.place, copies=True, services=("shop_db",))
    ]
    sides.stack |= {"shop_db": False, "shop_once": True}
    (tmp_path / "new").mkdir()
    for side in ("old", "new"):
        (tmp_path / side / "rows").write_text(side)
    return tmp_path / "old/rows", tmp_path / "new/rows"


def undo(sides, **how):
    command._undo_project(sides, CHOICES | how)


def test_dependents_stop_first_and_start_last_and_a_one_shot_does_not_run_again(sides):
    before = sides.engine.states()
    sides.stop(sides.containers())
    assert sides.engine.states() == [(f"{name}.imported", False, "no") for name, _, _ in before]
    undo(sides)
    steps = [step for step in sides.engine.steps if step != "stop once1"]
    assert steps == ["stop web1", "stop db1", "start db1", "start web1"]
    assert sides.engine.states() == before


@pytest.mark.parametrize("step", ["update web1", "rename web1", "stop db1"])
def test_a_stop_that_was_interrupted_and_repeated_can_be_undone(sides, step):
    def interrupt(reached):
        if reached == step:
            sides.engine.before_step = lambda _: None
            raise KeyboardInterrupt

    before = sides.engine.states()
    sides.engine.before_step = interrupt
    with pytest.raises(KeyboardInterrupt):
        sides.stop(sides.containers())
    sides.stop(sides.containers())
    undo(sides)
    assert sides.engine.states() == before


@pytest.mark.parametrize(("old_data", "expected"), [(False, "new"), (True, "old")])
def test_the_containers_start_with_the_chosen_data_once_the_stack_is_gone(
    sides, rows, old_data, expected
):
    seen = set()
    sides.engine.before_step = lambda _: seen.add((rows[0].read_text(), len(sides.stack)))
    undo(sides, old_data=old_data)
    assert seen == {(expected, 0)}
    assert not sides.store.record.containers


@pytest.mark.parametrize(
    ("image", "old_data", "warns"),
    [("db:1", False, True), ("db:1", True, False), ("db:2", False, False)],
)
def test_an_undo_warns_that_an_old_image_gets_upgraded_data(sides, rows, image, old_data, warns):
    sides.store.record.first_images = {"shop_db": image}
    undo(sides, old_data=old_data)
    assert ("shop_db has got another image" in str(sides.app.warn.mock_calls)) is warns


def test_a_failed_last_copy_starts_only_the_services_that_ran(sides, rows, monkeypatch):
    monkeypatch.setattr(project_ending, "copy_all", Mock(side_effect=CliError("the disk is full")))
    with pytest.raises(CliError, match="the disk is full"):
        undo(sides)
    assert sides.stack == {"shop_db": False, "shop_once": True}
    assert not any(runs for _, runs, _ in sides.engine.states())


def test_an_undo_changes_nothing_if_a_container_was_removed(sides, rows):
    del sides.engine.containers["db1"]
    with pytest.raises(CliError, match="could not start on old"):
        undo(sides)
    assert (rows[0].read_text(), sides.stack["shop_db"]) == ("old", False)


def test_an_undo_goes_on_without_a_volume_that_was_removed_from_the_cluster(sides, rows):
    [folder] = sides.store.record.transfers
    removed = msgspec.structs.replace(folder, target=DataPlace("new", "removed"), pins=True)
    sides.store.record.transfers = [removed]
    sides.new["new"].engine = lambda path: [] if path == "/containers/json" else None
    undo(sides)
    assert "volume removed was removed" in str(sides.app.warn.mock_calls)
    assert (rows[0].read_text(), sides.stack) == ("old", {})


def test_a_volume_that_stayed_in_place_has_no_old_data(sides, rows):
    place = DataPlace("new", "data")
    in_place = DataTransfer(source=DataPlace(SOURCE, "data"), target=place, copies=False)
    sides.store.record.transfers.append(in_place)
    with pytest.raises(CliError, match="has no old data"):
        undo(sides, old_data=True)


@pytest.mark.parametrize(
    ("error", "goes_back"), [(DidNotConverge("it fails"), True), (StillStarting("", "slow"), False)]
)
def test_a_failed_start_goes_back_and_a_slow_one_stays(sides, rows, monkeypatch, error, goes_back):
    sides.store.record.done = set()
    monkeypatch.setattr(command, "ProjectTakeover", lambda *_: Mock(**{"start.side_effect": error}))
    with pytest.raises(DidNotConverge):
        command._import_project(sides, CHOICES)
    assert sides.engine.containers["db1"]["State"]["Running"] == goes_back
    assert rows[0].read_text() == ("new" if goes_back else "old")


def test_an_import_from_another_machine_does_not_use_the_record(sides, rows):
    sides.engine.containers = Engine().containers
    sides.store.record.engine = "e2"
    with pytest.raises(CliError, match="from another machine"):
        sides.require_own_record()


def test_finish_is_refused_while_a_container_runs_again(sides, rows):
    sides.engine.post("/containers/db1/start")
    with pytest.raises(CliError, match="shop-db-1 runs again"):
        project_ending.require_running(sides)
