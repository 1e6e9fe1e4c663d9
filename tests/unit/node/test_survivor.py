"""A worker that has outlived its managers enters the restored cluster, and keeps what it has."""

from unittest import mock

import pytest
import trio
from swarmlet.errors import DiskFailed, NotASwarmManager
from swarmlet.security.identity import IdentityFiles

from tests.sim.cluster.users import service_spec
from tests.unit.node.scenario import SETTLED, join, local_state, scenario, start, update
from tests.unit.node.test_lifecycle_guards import cluster_id, halt

KEPT = ("images/blobs/layer", "set-aside/1/raft/log")


async def with_database(manager, worker, files=KEPT):
    """Run a database on the worker, give it files that only it has, and return a backup."""
    spec = service_spec(
        "db",
        "serves:1",
        container={"Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]},
        template={"Placement": {"Constraints": [f"node.hostname=={worker.name}"]}},
    )
    assert (await manager.call("POST", "/services/create", spec)).ok
    await trio.sleep(SETTLED)
    assert worker.engine.running("db")
    for name in files:
        (worker.disk.root / name).parent.mkdir(parents=True)
        (worker.disk.root / name).write_text("only here")
    return backup_of(manager)


def backup_of(manager):
    return manager.process.node.state()()


def kept_files(machine):
    return tuple(name for name in KEPT if (machine.disk.root / name).exists())


async def lose(*managers):
    for manager in managers:
        manager.power_off()
    await trio.sleep(3 * SETTLED)


async def restore(machine, state, **fields):
    return await machine.call("POST", "/swarmlet/restore", {"State": state} | fields)


def is_untouched(worker, node_id):
    return worker.node_id == node_id and bool(worker.engine.running("db"))


@scenario("Worker")
async def test_a_surviving_worker_becomes_the_manager_and_keeps_its_images_and_volumes(
    manager, worker
):
    state = await with_database(manager, worker)
    [old_task] = worker.engine.running("db")
    await lose(manager)
    answer = await restore(worker, state)
    assert answer.ok, answer.body
    assert answer.body["Volumes"] == ["data"]
    assert old_task not in worker.engine.running("db")
    assert kept_files(worker) == KEPT
    assert [node["ID"] for node in (await worker.call("GET", "/nodes")).body] == [worker.node_id]


@scenario("Worker")
async def test_a_survivor_keeps_its_images_if_the_restore_fails_and_only_a_leave_deletes_them(
    manager, worker
):
    state = await with_database(manager, worker)
    await lose(manager)
    with mock.patch.object(IdentityFiles, "save", side_effect=DiskFailed("full")):
        assert "full" in (await restore(worker, state)).body
    assert kept_files(worker) == KEPT
    assert (await restore(worker, state)).ok
    assert (await worker.call("POST", "/swarm/leave?force=1")).ok
    assert kept_files(worker) == ()


@scenario("Worker", "")
async def test_a_surviving_worker_refuses_a_rehearsal_and_the_backup_of_another_cluster(
    manager, worker, other
):
    state, node_id = await with_database(manager, worker), worker.node_id
    assert (await restore(other, state, Rehearsal=True)).ok
    await lose(manager)
    assert "already part of a swarm" in (await restore(worker, state, Rehearsal=True)).body
    assert "not of the one in the backup" in (await restore(worker, backup_of(other))).body
    assert not (await worker.call("POST", f"/swarm/leave?lost={await cluster_id(other)}")).ok
    assert is_untouched(worker, node_id)


@scenario("Worker", "")
async def test_a_restore_is_refused_while_a_manager_that_joined_after_the_backup_still_answers(
    manager, worker, later
):
    """That manager has no quorum, but all changes since the backup."""
    state, node_id = await with_database(manager, worker), worker.node_id
    assert (await join(later, manager, "Manager")).ok
    await trio.sleep(SETTLED)
    await lose(manager)
    refusal = (await restore(worker, state, Force=True)).body
    assert f"manager at {later.address}:2377 still answers" in refusal
    assert is_untouched(worker, node_id)


@scenario()
async def test_a_halted_manager_accepts_a_restore_only_if_it_has_no_state_to_lose(manager):
    state = backup_of(manager)
    await halt(manager, "it was rolled back", halted_without_state=False)
    assert "a restore would delete" in (await restore(manager, state, Force=True)).body
    await halt(manager, "its log was empty", halted_without_state=True)
    assert (await restore(manager, state)).ok


@scenario("Worker")
async def test_a_survivor_joins_a_cluster_that_was_restored_at_its_managers_address(
    manager, worker
):
    """The new manager answers with the same CA, and must not pass for the old one."""
    state, lost_id = await with_database(manager, worker), await cluster_id(manager)
    assert "still answers" in (await worker.call("POST", f"/swarm/leave?lost={lost_id}")).body
    await manager.stop_daemon()
    manager.disk.restore({})
    await start(manager)
    assert (await restore(manager, state)).body["Volumes"] == []
    assert (await worker.call("POST", f"/swarm/leave?lost={lost_id}")).ok
    assert local_state(worker).state == "inactive"
    assert not worker.engine.running("db")
    assert (await join(worker, manager)).ok
    assert kept_files(worker) == KEPT


@scenario("Worker", "")
async def test_a_recovery_does_not_leave_out_a_worker_that_still_runs(manager, worker, new):
    """A backup would take the place of its data."""
    state, lost_id = await with_database(manager, worker, files=()), await cluster_id(manager)
    body = {"Source": "file", "State": state, "Taken": "2030-01-01T00:00:00Z"}
    assert "still runs" in (await new.call("POST", "/swarmlet/recovery/begin", body)).body
    await lose(manager)
    for cluster, is_named in (("another", False), (lost_id, True)):
        members = {"Members": {cluster: {worker.node_id: worker.name}}}
        answer = await new.call("POST", "/swarmlet/recovery/begin", body | members)
        assert answer.ok if is_named else f"backups: {worker.name} (" in answer.body

    assert (await worker.call("POST", f"/swarm/leave?lost={lost_id}")).ok
    assert (await join(worker, new)).ok
    assert (await new.call("POST", "/swarmlet/recovery/load")).ok
    await trio.sleep(3 * SETTLED)
    status = (await new.call("GET", "/swarmlet/recovery")).body
    assert status["Loaded"] == [f"volume data: keeps the data that is on {worker.name}"]
    assert worker.engine.running("db")


@scenario("", "")
async def test_neither_an_update_nor_a_restore_of_its_own_backup_ends_a_rehearsal(
    manager, first, second
):
    assert (await restore(first, backup_of(manager), Rehearsal=True)).ok
    assert (await update(first, "/swarm", Labels={"a": "b"})).ok
    assert (await restore(second, backup_of(first))).ok
    for machine in (first, second):
        assert (await machine.call("GET", "/swarm")).body["Rehearsal"]


@scenario("Worker")
async def test_a_worker_that_reaches_no_leader_advises_waiting_and_no_restore(manager, worker):
    def advice():
        with pytest.raises(NotASwarmManager) as refusal:
            backup_of(worker)
        return refusal.value.advice

    assert "node promote" in advice()
    await lose(manager)
    assert "wait if the managers are busy" in advice()
    assert "restore" not in advice()
    assert "node promote" not in advice()
