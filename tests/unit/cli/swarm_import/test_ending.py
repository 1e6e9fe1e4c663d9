"""``--undo`` and ``--finish``, with real folders, and APIs that only record requests."""

import itertools
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.cli.swarm_import import command, copying, ending, helper_program, services
from swarmlet.cli.swarm_import.core.facts import ClusterState, DataPlace, DataTransfer, ImportRecord
from swarmlet.cli.swarm_import.core.swarm import SwarmState, constraints_of
from swarmlet.model.naming import STACK_LABEL

from tests.unit.cli.swarm_import.test_plan import node, service

HOW = {"nodes": {}, "volumes": {}, "skip": (), "dry_run": False, "yes": True, "old_data": False}


def machine(title, *containers):
    def engine(target, _body=None):
        volume = {"Driver": "local", "Mountpoint": "/volume"}
        return list(containers) if target == "/containers/json" else volume

    return SimpleNamespace(title=title, engine=engine, call=lambda *_, **__: {"kind": "data"})


def task(*volumes):
    labels = {"swarmlet.task": "", "com.docker.swarm.service.name": "db"}
    return {
        "Id": "1",
        "Names": ["/db"],
        "Labels": labels,
        "Mounts": [{"Name": v, "RW": True} for v in volumes],
    }


def running(ident):
    return {
        "ID": ident,
        "ServiceID": "s1",
        "DesiredState": "running",
        "Status": {"State": "running"},
    }


def swarm(*items, **objects):
    return SwarmState({}, "a", {name: node(name) for name in "ab"}, items, **objects)


def in_place(name, node_id):
    place = DataPlace(node_id, name)
    return DataTransfer(source=place, target=place, copies=False, pins=True, services=("db",))


def undo(sides, **how):
    command._undo(sides, HOW | how)


@pytest.fixture
def sides(monkeypatch):
    """An import of the service db from node a. ``specs`` collects the Swarm's service updates."""
    sides = Mock(old={n: machine(n) for n in "ab"}, new={"x": machine("x")}, specs=[])
    sides.store.record = ImportRecord(
        started={"db": ()}, done={"db"}, transfers=[in_place("data", "a")]
    )
    sides.app.client.find.return_value = None
    sides.cluster = ClusterState({}, {}, {"db": {"ID": "c1"}})
    sides.db = service("a")._replace(is_stopped=True)
    monkeypatch.setattr(ending, "read_cluster", lambda _: sides.cluster)
    monkeypatch.setattr(ending, "read_swarm", lambda _: swarm(*filter(None, [sides.db])))
    sides.limit, sides.app.monotonic.side_effect = 60, itertools.count()
    sides.swarm.get.side_effect = lambda path: sides.lists[path]()
    sides.lists = {"/tasks": lambda: list(map(running, "123"))}
    monkeypatch.setattr(command, "Takeover", Mock())
    monkeypatch.setattr(services, "wait_for_stop", Mock())
    monkeypatch.setattr(services, "wait_for_nodes", lambda *_: [(1, "a")])
    monkeypatch.setattr(services, "update_service", lambda _, __, f: sides.specs.append(f(None)))
    return sides


@pytest.fixture
def rows(sides, folders, tmp_path):
    """A file in a copied path, as (its old version in the Swarm, its new one in the cluster)."""
    old, new = folders
    sides.old["old"], sides.new["new"] = old.machine, new.machine
    transfer = DataTransfer(source=old.place, target=new.place, copies=True, services=("db",))
    sides.store.record.transfers = [transfer]
    (tmp_path / "new").mkdir()
    for side in ("old", "new"):
        (tmp_path / side / "rows").write_text(side)
    return tmp_path / "old" / "rows", tmp_path / "new" / "rows"


def test_undo_copies_before_and_after_the_stop_and_keeps_the_former_data(sides, rows, tmp_path):
    def stop(*_):
        assert rows[0].read_text() == "new"
        rows[1].write_text("last")

    folder = (tmp_path / "old").stat().st_ino  # a mount point cannot be replaced
    sides.app.client.delete.side_effect = stop
    undo(sides)
    assert (rows[0].read_text(), (tmp_path / "old").stat().st_ino) == ("last", folder)
    assert [file.read_text() for file in tmp_path.glob("old-aside-*/rows")] == ["old"]


@pytest.mark.parametrize(("old_data", "expected"), [(True, ["old"]), (False, ["added", "new"])])
def test_an_interrupted_undo_can_resume_with_the_old_or_the_new_data(
    sides, rows, tmp_path, old_data, expected
):
    rows[1].with_name("added").write_text("added")
    sides.app.client.delete.side_effect = [KeyboardInterrupt, None]
    with pytest.raises(KeyboardInterrupt):
        undo(sides)
    undo(sides, old_data=old_data)
    assert sorted(file.read_text() for file in (tmp_path / "old").iterdir()) == expected
    assert [file.read_text() for file in tmp_path.glob("old-aside-*/*")] == ["old"]


def test_undo_stops_nothing_if_the_disk_is_full(sides, rows, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    with pytest.raises(CliError, match=r"old-aside-.* has room for 0"):
        undo(sides)
    assert rows[0].read_text() == "old"
    sides.app.client.delete.assert_not_called()


def test_a_failed_import_is_undone_even_without_room_to_back_up_the_old_data(
    sides, rows, monkeypatch
):
    free = SimpleNamespace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: free)
    sides.store.record.done = set()
    command.Takeover().start.side_effect = DidNotConverge("it does not run")
    sides.app.client.delete.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        command._import(sides, HOW)
    assert sides.store.record.copies_back  # which refuses --old-data
    sides.app.client.delete.side_effect = None
    undo(sides)
    assert (rows[0].read_text(), sides.specs[-1]) == ("new", sides.db.spec)


def test_undo_does_not_count_a_task_that_keeps_crashing_as_running(sides):
    idents = itertools.count()
    sides.lists["/tasks"] = lambda: [running(next(idents))]
    with pytest.raises(DidNotConverge, match="not running in the Swarm: db"):
        undo(sides)


def test_old_data_that_an_interrupted_undo_has_set_aside_is_not_gone(sides, rows):
    [transfer] = sides.store.record.transfers
    sides.store.record.transfers = [msgspec.structs.replace(transfer, size=1)]
    rows[1].unlink()
    sides.app.client.delete.side_effect = [KeyboardInterrupt, None]
    with pytest.raises(KeyboardInterrupt):
        undo(sides)
    undo(sides, old_data=True)
    assert rows[0].read_text() == "old"


def test_undo_keeps_the_former_data_of_a_volume_on_a_network_disk(
    sides, rows, tmp_path, monkeypatch
):
    def engine(_session, target, **_):
        folder = tmp_path / target.removeprefix("/volumes/")
        return {"Driver": "local", "Mountpoint": str(folder)} if "/volumes/" in target else []

    monkeypatch.setattr(helper_program, "_MOUNTS", [f"gluster {tmp_path} fuse.glusterfs"])
    monkeypatch.setattr(helper_program.HelperSession, "_do_engine", engine)
    places = {"source": DataPlace("old", "old"), "target": DataPlace("new", "new")}
    sides.store.record.transfers = [DataTransfer(**places, copies=True, services=("db",))]
    undo(sides)
    assert rows[0].read_text() == "new"
    assert [file.read_text() for file in tmp_path.glob("old-aside-*/rows")] == ["old"]


def test_undo_with_old_data_stops_nothing_if_that_data_is_gone(sides, rows):
    [transfer] = sides.store.record.transfers
    sides.store.record.transfers = [msgspec.structs.replace(transfer, size=1)]
    rows[0].unlink()
    with pytest.raises(CliError, match="could not start in the Swarm") as error:
        undo(sides, old_data=True)
    assert "is gone" in error.value.why
    sides.app.client.delete.assert_not_called()
    undo(sides)
    assert rows[0].read_text() == "new"


@pytest.mark.parametrize(("state", "expected"), [("starting", 1), ("shutdown", 0)])
def test_undo_waits_for_a_task_that_has_no_running_container_yet(sides, state, expected):
    undo(sides)
    tasks = [{"ServiceID": "c1", "NodeID": "x", "Status": {"State": state}}]
    sides.app.client.get.side_effect = {"/nodes": [node("x")], "/tasks": tasks}.get
    assert services.wait_for_stop.call_args.args[1]() == expected


def test_undo_that_fails_after_the_stop_starts_the_services_in_the_cluster(
    sides, rows, monkeypatch
):
    monkeypatch.setattr(copying, "copy_folder", Mock(side_effect=[1, CliError("lost")]))
    with pytest.raises(CliError, match="lost"):
        undo(sides)
    command.Takeover().start.assert_called_once()
    assert (list(sides.store.record.started), sides.store.record.done) == (["db"], set())
    assert not sides.specs


@pytest.mark.parametrize("is_there", [True, False])
def test_undo_fills_a_read_only_folder_only_if_it_is_empty(sides, rows, is_there):
    [transfer] = sides.store.record.transfers
    sides.store.record.transfers = [msgspec.structs.replace(transfer, is_written=False)]
    if not is_there:
        rows[0].unlink()
    undo(sides)
    assert rows[0].read_text() == ("old" if is_there else "new")


@pytest.mark.parametrize("side", [0, 1])
def test_undo_stops_nothing_while_another_container_writes(sides, rows, containers, side):
    mount = {"Source": str(rows[side].parent), "RW": True}
    containers.append({"Names": ["/cron"], "Mounts": [mount]})
    with pytest.raises(CliError, match="cron still writes"):
        undo(sides)
    sides.app.client.delete.assert_not_called()


@pytest.mark.parametrize(
    ("lacks", "reason"),
    [
        ("node", "belongs on a, but it is down"),
        ("label", "meets node.labels.ssd==1"),
        ("image", "the image app"),
    ],
)
def test_undo_stops_no_service_that_could_not_start_in_the_swarm(sides, lacks, reason):
    sides.store.record.images["app"] = ("app@sha256:1", [])
    sides.old["a"].image = lambda _: lacks != "image"
    if lacks == "node":
        del sides.old["a"]
        sides.unreached = {"a": "it is down"}
    elif lacks == "label":
        sides.db = service("a", constraints=["node.labels.ssd==1"])
    with pytest.raises(CliError, match="could not start in the Swarm") as error:
        undo(sides)
    assert reason in error.value.why
    sides.app.client.delete.assert_not_called()


def test_service_that_the_swarm_no_longer_has_stays_in_the_cluster(sides):
    sides.db = None
    undo(sides)
    sides.app.client.delete.assert_not_called()
    assert "db" in sides.store.record.done


def test_undo_names_what_it_leaves_in_the_cluster(sides):
    labels = sides.db.spec["Labels"] = {STACK_LABEL: "shop"}
    secrets = {"own": {"ID": "1"}, "later": {"Spec": {"Labels": labels}}, "other": {}}
    sides.cluster = sides.cluster._replace(secrets=secrets)
    sides.store.record.objects = {"secret own", "image app:1"}
    sides.store.record.places = {DataPlace("x", "data")}
    undo(sides)
    sides.app.note.assert_any_call("left in the cluster: image app:1, secret later, volume data")
    sides.app.client.delete.assert_any_call("/secrets/1", None)


@pytest.mark.parametrize("step", ["switch", "start"])
def test_undoing_a_failed_import_spares_the_services_of_an_earlier_import(sides, step):
    record = sides.store.record
    record.started = {"web": (), "db": ()} if step == "start" else {"web": ()}
    record.done, record.objects = {"web"}, {"secret key"}
    sides.cluster = ClusterState(
        {}, {}, {n: {"ID": n} for n in record.started}, secrets={"key": {}}
    )
    getattr(command.Takeover(), step).side_effect = DidNotConverge("it does not run")
    with pytest.raises(DidNotConverge):
        command._import(sides, HOW)
    removed = [call.args[0] for call in sides.app.client.delete.call_args_list]
    assert removed == (["/services/db"] if step == "start" else [])
    assert (list(record.started), sides.specs[-1]) == (["web"], sides.db.spec)
    sides.app.warn.assert_called_once()


@pytest.mark.parametrize(
    ("ran_on", "old_data", "excluded"), [("", False, "b"), ("b", False, "b"), ("b", True, "a")]
)
def test_undo_restarts_a_service_on_the_node_of_its_data(sides, ran_on, old_data, excluded):
    sides.db = service(*ran_on)._replace(is_stopped=True)
    undo(sides, old_data=old_data)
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
def test_undo_schedules_each_slot_on_the_node_that_has_its_volume(
    sides, monkeypatch, ran_on, taken_from, old_data, expected
):
    db = service(source="d{{.Task.Slot}}", mode={"Replicated": {"Replicas": 3}})
    sides.db = db._replace(is_stopped=True, places=tuple(ran_on.items()))
    sides.store.record.transfers = [in_place(f"d{n}", at) for n, at in enumerate(taken_from, 1)]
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

    monkeypatch.setattr(services, "wait_for_nodes", schedule)
    monkeypatch.setattr(services, "update_node", update_node)
    sides.lists["/nodes"] = lambda: [node("a"), node("b")]

    undo(sides, old_data=old_data)

    assert "".join(chosen) == expected
    assert set(availability.values()) == {"active"}


def test_undo_names_the_data_that_it_does_not_copy_back(sides):
    sides.new["x"] = machine("x", task("added", "f" * 64))
    undo(sides)
    [warning] = sides.app.warn.call_args_list
    assert warning.args[0].startswith("volume added on x is not copied back")


def test_finish_refuses_to_lose_a_config(sides):
    with pytest.raises(CliError, match="config page is not imported"):
        ending.require_complete(sides, swarm(configs=({"Spec": {"Name": "page"}},)))


@pytest.mark.parametrize("copies", [True, False])
def test_import_on_the_same_machines_warns_of_deployments_to_the_swarm(sides, copies):
    place = DataPlace("a", "data")
    sides.store.record.transfers = [DataTransfer(source=place, target=place, copies=copies)]
    command._import(sides, HOW)
    assert sides.app.warn.called != copies
