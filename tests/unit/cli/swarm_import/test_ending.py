"""The way back and the last step, with machines and APIs that only record requests."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import import command, ending, services
from swarmlet.cli.swarm_import.core.facts import ClusterState, DataPlace, DataTransfer, ImportRecord
from swarmlet.cli.swarm_import.core.swarm import SwarmState, constraints_of

from tests.unit.cli.swarm_import.test_plan import node, service

TRANSFER = DataTransfer(
    source=DataPlace("a", "data"),
    target=DataPlace("x", "data"),
    copies=True,
    pins=True,
    services=("db",),
)


def machine(title, *containers):
    def engine(target, _body=None):
        volume = {"Driver": "local", "Mountpoint": "/volume"}
        return list(containers) if target == "/containers/json" else volume

    return SimpleNamespace(title=title, engine=engine, call=lambda *_, **__: {"kind": "data"})


def task(*volumes):
    labels = {"swarmlet.task": "", "com.docker.swarm.service.name": "db"}
    return {
        "Names": ["/db"],
        "Labels": labels,
        "Mounts": [{"Name": v, "RW": True} for v in volumes],
    }


def swarm(*items, **objects):
    return SwarmState({}, "a", {name: node(name) for name in "ab"}, items, **objects)


@pytest.fixture
def sides(monkeypatch):
    """An import of db from a to x. ``specs`` collects the updates of the Swarm's services."""
    sides = Mock(old={"a": machine("a")}, new={"x": machine("x")}, specs=[])
    sides.store.record = ImportRecord(started={"db": ()}, transfers=[TRANSFER])
    sides.app.client.find.return_value = None
    monkeypatch.setattr(ending, "read_cluster", lambda _: ClusterState({}, {}))
    monkeypatch.setattr(ending, "read_swarm", lambda _: swarm())
    monkeypatch.setattr(ending, "copy_folder", Mock())
    monkeypatch.setattr(ending, "_wait_until_running", Mock())
    monkeypatch.setattr(services, "wait_for_stop", Mock())
    monkeypatch.setattr(services, "wait_for_nodes", lambda *_: [(1, "a")])
    monkeypatch.setattr(services, "update_service", lambda _, __, f: sides.specs.append(f(None)))
    return sides


@pytest.mark.parametrize(
    ("ran_on", "old_data", "excluded"), [("", False, "b"), ("b", False, "b"), ("b", True, "a")]
)
def test_undo_restarts_a_service_on_the_node_of_its_data(
    sides, monkeypatch, ran_on, old_data, excluded
):
    db = service(*ran_on)._replace(is_stopped=True)
    monkeypatch.setattr(ending, "read_swarm", lambda _: swarm(db))
    ending.undo(sides, None, old_data=old_data)
    assert list(map(constraints_of, sides.specs)) == [[f"node.id!={excluded}"], []]


@pytest.mark.parametrize(
    ("ran_on", "taken_from", "old_data", "expected"),
    [
        ({1: "a", 2: "b", 3: "b"}, "abb", False, "abb"),
        ({1: "b", 3: "a"}, "bba", False, "bba"),
        ({}, "aba", False, "aba"),
        ({1: "a", 2: "a", 3: "b"}, "bab", False, "bab"),
        ({1: "a", 3: "b"}, "bbb", True, "abb"),
    ],
)
def test_undo_leaves_each_slot_only_the_node_of_its_volume(
    sides, monkeypatch, ran_on, taken_from, old_data, expected
):
    db = service(source="d{{.Task.Slot}}", mode={"Replicated": {"Replicas": 3}})
    db = db._replace(is_stopped=True, places=tuple(ran_on.items()))
    places = [DataPlace(name, f"d{slot}") for slot, name in enumerate(taken_from, 1)]
    sides.store.record.transfers = [
        DataTransfer(source=place, target=place, copies=False, pins=True, services=("db",))
        for place in places
    ]
    availability, chosen = dict.fromkeys("ab", "active"), []

    def schedule(*_):
        excluded = {text.removeprefix("node.id!=") for text in constraints_of(sides.specs[-1])}
        paused = {name for name in "ab" if availability[name] == "pause"}
        assert paused == sides.store.record.paused
        assert excluded.isdisjoint(chosen)
        [name] = {"a", "b"} - excluded - paused
        chosen.append(name)
        return list(enumerate(chosen, 1))

    def update_node(_, name, fields):
        availability[name] = fields["Availability"]

    monkeypatch.setattr(ending, "read_swarm", lambda _: swarm(db))
    monkeypatch.setattr(services, "wait_for_nodes", schedule)
    monkeypatch.setattr(services, "update_node", update_node)
    sides.swarm.get.return_value = [node("a"), node("b")]

    ending.undo(sides, None, old_data=old_data)

    assert "".join(chosen) == expected
    assert set(availability.values()) == {"active"}


def test_undo_first_resumes_the_nodes_that_a_killed_run_has_paused(sides, monkeypatch):
    sides.store.record.paused = {"a"}
    sides.connect_swarm.side_effect = CliError("no connection")
    monkeypatch.setattr(services, "update_node", update_node := Mock())
    with pytest.raises(CliError, match="no connection"):
        command._undo(Mock(), sides, None, {"old_data": False, "yes": True})
    update_node.assert_called_once_with(sides.swarm, "a", {"Availability": "active"})


def test_undo_changes_nothing_while_the_swarm_writes_to_the_volume(sides):
    sides.old["a"] = machine("a", task("data"))
    with pytest.raises(CliError, match="still writes to volume data on a"):
        ending.undo(sides, None, old_data=False)
    assert not sides.store.record.is_undoing


def test_undo_names_the_data_that_it_does_not_copy_back(sides):
    sides.new["x"] = machine("x", task("added", "f" * 64))
    ending.undo(sides, None, old_data=False)
    [warning] = sides.app.warn.call_args_list
    assert warning.args[0].startswith("volume added on x is not copied back")


def test_finish_refuses_to_lose_a_config(sides):
    with pytest.raises(CliError, match="config page is not imported"):
        ending.require_complete(sides, swarm(configs=({"Spec": {"Name": "page"}},)))


@pytest.mark.parametrize("copies", [True, False])
def test_import_on_the_same_machines_warns_of_deployments_to_the_swarm(sides, monkeypatch, copies):
    monkeypatch.setattr(command, "Takeover", Mock())
    place = TRANSFER.source
    sides.store.record.transfers = [DataTransfer(source=place, target=place, copies=copies)]
    how = {"nodes": {}, "volumes": {}, "skip": (), "dry_run": False, "yes": True}
    command._import(Mock(), sides, None, how)
    assert sides.app.warn.called != copies
