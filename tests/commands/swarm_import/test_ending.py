"""``--undo`` and ``--finish`` of a Swarm's import, and the way back from one that fails."""

import math
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import import copying, helper_program, takeover
from swarmlet.cli.swarm_import.core.swarm import HELPER_LABEL
from swarmlet.model.naming import STACK_LABEL

from tests.commands.service.helpers import create, update
from tests.sim.cluster.laptop.command import COMMAND, KILLED, Command

FOLDER = {"Type": "bind", "Source": "/nowhere/data", "Target": "/data"}
VOLUME = {"Type": "volume", "Source": "data", "Target": "/data"}
CONFIG = {"ID": "c", "Spec": {"Name": "page", "Data": "eQ=="}}


def add_database(move, mount=FOLDER, **more):
    """Run db on the Swarm's node a, and return its file there."""
    move.docker.add("db", container={"Mounts": [mount]}, **more)
    old = move.old["a"].rows("data")
    old.write_text("old")
    return old


def import_database(move, mount=FOLDER, **more):
    """Returns a file of db, as (its old version in the Swarm, its new one in the cluster)."""
    old = add_database(move, mount, **more)
    assert "still reaches the Swarm" not in move.run()
    new = move.new.rows("data") if mount is VOLUME else move.new.root / "data/rows"
    assert (new.read_text(), move.docker.running()) == ("old", [])
    new.write_text("new")
    return old, new


def set_aside(move):
    return [file.read_text() for file in move.old["a"].root.glob("data-aside-*/*")]


def fill_disks(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))


def test_undo_copies_before_and_after_the_stop_and_keeps_the_former_data(move):
    old, new = import_database(move)
    folder = old.parent.stat().st_ino  # a mount point cannot be replaced
    move.run("--undo", at_stop=lambda _: new.write_text(f"{old.read_text()}, last"))
    assert (old.read_text(), old.parent.stat().st_ino) == ("new, last", folder)
    assert (set_aside(move), move.services()) == (["old"], [])


@pytest.mark.parametrize(("option", "expected"), [("--old-data", ["old"]), ("", ["added", "new"])])
def test_an_interrupted_undo_can_resume_with_the_old_or_the_new_data(move, option, expected):
    old, new = import_database(move)
    new.with_name("added").write_text("added")
    move.run("--undo", 130, at_stop=Command.interrupt)
    move.run(f"--undo {option}")
    assert sorted(file.read_text() for file in old.parent.iterdir()) == expected
    assert set_aside(move) == ["old"]


def test_undo_stops_nothing_while_another_container_writes_or_the_disk_is_full(move, monkeypatch):
    old, _ = import_database(move)
    for host in (move.old["a"], move.new):
        host.containers.append({"Names": ["/cron"], "Mounts": [FOLDER | {"RW": True}]})
        assert "cron still writes" in move.refused("--undo")
        host.containers.clear()
    fill_disks(monkeypatch)
    assert "has room for 0" in move.refused("--undo").partition("data-aside-")[2]
    assert old.read_text() == "old"


def test_a_failed_import_is_undone_even_without_room_to_back_up_the_old_data(move, monkeypatch):
    def write_until_full():
        (move.new.root / "data/rows").write_text("new")
        fill_disks(monkeypatch)

    old = add_database(move, image="crashes:1")
    move.cluster.machines["n1"].engine.on_create = write_until_full
    move.run("--timeout 15s", 130, at_stop=Command.interrupt)
    assert "the way back was interrupted" in move.run("--undo --old-data", 1)
    move.run("--undo")
    assert (old.read_text(), move.docker.running()) == ("new", ["db"])


def test_undo_does_not_count_a_task_that_keeps_crashing_as_running(move):
    move.docker.add("db")
    move.run()
    move.docker.crashes_until = math.inf
    assert "not running in the Swarm: db" in move.run("--undo --timeout 15s", 9)


def test_old_data_that_an_interrupted_undo_has_set_aside_is_not_gone(move):
    old, new = import_database(move)
    new.unlink()
    move.run("--undo", 130, at_stop=Command.interrupt)
    move.run("--undo --old-data")
    assert old.read_text() == "old"


def test_undo_keeps_the_former_data_of_a_volume_on_a_network_disk(move, monkeypatch):
    old, _ = import_database(move, VOLUME)
    monkeypatch.setattr(helper_program, "_MOUNTS", [f"gluster {move.old['a'].root} fuse.glusterfs"])
    move.run("--undo")
    assert (old.read_text(), set_aside(move)) == ("new", ["old"])


def test_undo_with_old_data_stops_nothing_if_that_data_is_gone(move):
    old, _ = import_database(move)
    old.unlink()
    assert "the old data of path /nowhere/data is gone" in move.refused("--undo --old-data")
    move.run("--undo")
    assert old.read_text() == "new"


def test_undo_waits_for_a_task_that_no_engine_lists_as_running(move):
    import_database(move, VOLUME)
    engine = move.cluster.machines["n1"].engine
    engine.shutdown_seconds = (8, 8)
    move.new.running = list  # as for a task that has yet to start
    beside_the_swarm = []
    move.docker.before_step = lambda _: beside_the_swarm.extend(engine.running())
    move.run("--undo")
    assert (move.docker.running(), beside_the_swarm) == (["db"], [])


def test_undo_that_fails_after_the_stop_starts_the_services_in_the_cluster(move, monkeypatch):
    import_database(move)
    monkeypatch.setattr(copying, "copy_folder", Mock(side_effect=[1, CliError("lost")]))
    assert "error: lost" in move.run("--undo", 1)
    assert move.cluster.world.running("db")
    assert (move.done(), move.docker.running()) == ({"db"}, [])


@pytest.mark.parametrize("is_there", [True, False])
def test_undo_fills_a_read_only_folder_only_if_it_is_empty(move, is_there):
    old, _ = import_database(move, FOLDER | {"ReadOnly": True})
    if not is_there:
        old.unlink()
    move.run("--undo")
    assert old.read_text() == ("old" if is_there else "new")


def test_undo_stops_no_service_that_could_not_start_in_the_swarm(move):
    labels = move.docker.nodes["a"]["Spec"]["Labels"]
    labels["ssd"] = "1"
    import_database(move, template={"Placement": {"Constraints": ["node.labels.ssd==1"]}})
    with move.record() as record:  # as after a push, whose layers are not simulated
        record.images["serves:1"] = ("serves:1@sha256:1", [])
    move.old["a"].any_image = None
    assert "no longer have the image serves:1" in move.refused("--undo")
    labels.clear()
    assert "meets node.labels.ssd==1" in move.refused("--undo")
    del move.old["a"]
    printed = move.refused("--undo")
    assert "db could not start in the Swarm" in printed
    assert "belongs on a, but it is down" in printed


def test_service_that_the_swarm_no_longer_has_stays_in_the_cluster(move):
    move.docker.add("db")
    move.run()
    move.docker.services.clear()
    move.run("--undo")
    assert (move.services(), move.done()) == (["db"], {"db"})


def test_undo_names_what_it_leaves_in_the_cluster(move, cluster):
    import_database(move, VOLUME, Labels={STACK_LABEL: "shop"})
    for name, labels in {"own": {}, "later": {STACK_LABEL: "shop"}, "other": {}}.items():
        cluster.post("/secrets/create", {"Name": name, "Labels": labels, "Data": "eQ=="})
    with move.record() as record:
        record.objects |= {"secret own", "image app:1"}
    assert "left in the cluster: image app:1, secret later, volume data\n" in move.run("--undo")
    assert {secret["Spec"]["Name"] for secret in cluster.get("/secrets")} == {"later", "other"}


@pytest.mark.parametrize("step", ["last copy", "start"])
def test_undoing_a_failed_import_spares_the_services_of_an_earlier_import(move, monkeypatch, step):
    move.docker.add("web")
    move.docker.configs.append(CONFIG)
    move.run()
    spec = move.docker.add("db", "crashes:1")
    if step == "last copy":
        monkeypatch.setattr(takeover, "copy_all", Mock(side_effect=[None, CliError("lost")]))
    assert move.run("--timeout 15s", 9 if step == "start" else 1).count("warning:") == 1
    assert (move.services(), move.done(), move.docker.running()) == (["web"], {"web"}, ["db"])
    assert move.docker.services["db"]["Spec"] == spec
    assert move.cluster.get("/configs/page")


@pytest.mark.parametrize(("option", "expected"), [("", "a"), ("--old-data", "b")])
def test_undo_restarts_a_service_on_the_node_of_its_data(move, option, expected):
    add_database(move, VOLUME, on="b")
    spec = move.docker.services["db"]["Spec"]
    move.run("--volume data=a")
    move.run(f"--undo {option}")
    assert (move.docker.candidates, move.docker.services["db"]["Spec"]) == ([expected], spec)


def test_undo_restarts_a_service_on_the_node_with_its_data_even_if_it_had_no_running_task(move):
    add_database(move, VOLUME)
    move.docker.tasks.clear()
    move.run()
    move.run("--undo")
    assert move.docker.candidates == ["a"]


def test_undo_puts_each_replica_on_its_volumes_node_and_unpauses_nodes_after_a_killed_run(move):
    def paused():
        return [n["ID"] for n in swarm.nodes.values() if n["Spec"]["Availability"] != "active"]

    def die_during_a_pause(_step):
        if paused():
            swarm.before_step = Mock(side_effect=SystemExit)  # its handlers reach nothing
            COMMAND.get().kill()
            move.cluster.sleep(0)

    swarm = move.docker
    swarm.add("db", on="bab", container={"Mounts": [VOLUME | {"Source": "d{{.Task.Slot}}"}]})
    for slot, name in enumerate("bab", 1):
        move.old[name].rows(f"d{slot}").write_text("old")
    move.run()
    swarm.before_step = die_during_a_pause
    move.run("--undo", KILLED)
    assert paused() == ["b"]
    swarm.before_step = lambda _: None
    move.cluster.run("import", "old", "--undo")  # it ends at its question
    assert paused() == []
    swarm.candidates.clear()
    move.run("--undo")
    assert (swarm.candidates, paused()) == (["b", "a", "b"], [])


def test_undo_names_the_data_that_it_does_not_copy_back(move, cluster):
    import_database(move, VOLUME)
    names = ("added", "f" * 64)
    for name in names:
        move.new.rows(name).write_text("new")
    update(cluster, " ".join(f"--mount-add src={name},dst=/{name}" for name in names), "db")
    cluster.until(lambda: any(len(c["Mounts"]) == 3 for c in move.new.running()))
    printed = move.run("--undo")
    assert printed.count("warning:") == 1
    assert "warning: volume added on n1 is not copied back" in printed


def test_data_that_an_older_version_has_half_copied_back_is_not_used(move):
    move.run()
    with move.record() as record:
        record.is_undoing = record.copies_back = True
    for options in ("", "--undo --old-data"):
        assert "the way back was interrupted" in move.refused(options)


def test_finish_refuses_to_lose_a_config(move):
    move.run()
    move.docker.configs.append(CONFIG)
    assert "config page is not imported" in move.refused("--finish")


@pytest.mark.parametrize("option", ["--finish", "--undo"])
def test_a_finish_that_was_killed_as_the_swarms_manager_left_can_be_repeated_but_not_undone(
    move, cluster, option
):
    move.run()
    create(cluster, f"--replicas 0 --label {HELPER_LABEL}=")
    with move.record() as record:
        record.last_engine = "e1"
    move.docker.info = {"ID": "e2", "Swarm": {"LocalNodeState": "inactive"}}
    assert "is no manager" in move.refused(option)
    move.docker.info["ID"] = "e1"
    if option == "--undo":
        assert "no way back" in move.refused(option)
    else:
        move.run(option)
    assert (move.services(), cluster.get("/configs")) == ([], [])


def test_import_on_the_same_machines_warns_that_the_swarm_remains_and_undo_copies_nothing(move):
    move.old["a"] = move.new
    move.new.swarm_node_id = "a"
    rows = add_database(move, VOLUME)
    assert "still reaches the Swarm" in move.run()
    rows.write_text("new")
    move.run("--undo")
    assert (rows.read_text(), list(move.new.volumes)) == ("new", ["data"])
    assert (move.services(), move.docker.running()) == ([], ["db"])
