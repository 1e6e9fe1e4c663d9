"""Assignments on disk."""

import os

import pytest
from msgspec.structs import replace
from swarmlet.agent.tasks.store import StoredTask, TaskStorage
from swarmlet.errors import DiskFailed
from swarmlet.model.objects import ContainerStatus, TaskState, TaskStatus
from swarmlet.runtime.clock import Instant

from tests.rig import task


def kept() -> list[StoredTask]:
    status = TaskStatus(
        state=TaskState.RUNNING, at=Instant(7), container=ContainerStatus(container_id="c", pid=3)
    )
    return [
        StoredTask(
            task=task("a", env=("X=1",), labels={"k": "v"}), status=status, seen_in="boot,1@2"
        ),
        StoredTask(task=task("b")),
    ]


def test_what_is_saved_is_loaded(tmp_path):
    saved = kept()
    TaskStorage(tmp_path / "deep" / "er").save(saved)
    assert TaskStorage(tmp_path / "deep" / "er").load() == saved


def test_no_file_is_no_tasks(tmp_path):
    assert TaskStorage(tmp_path).load() == []


def test_no_disk_has_logins_for_registries(tmp_path):
    login = "eyJ1c2VybmFtZSI6ICJtZSJ9"
    TaskStorage(tmp_path).save([StoredTask(task=replace(task(), registry_auth=login))])
    (loaded,) = TaskStorage(tmp_path).load()
    assert loaded.task.registry_auth == ""
    assert login.encode() not in TaskStorage(tmp_path).path.read_bytes()


def test_only_root_reads_it(tmp_path):
    """Environments may hold secrets."""
    storage = TaskStorage(tmp_path)
    storage.save(kept())
    assert storage.path.stat().st_mode & 0o777 == 0o600
    assert [p.name for p in tmp_path.iterdir()] == [storage.path.name]


@pytest.mark.parametrize("damage", [b"", b"\xff", b"\x01", b"\x01garbage", b"\x63\x90"])
def test_a_damaged_file_is_set_aside(tmp_path, damage):
    storage = TaskStorage(tmp_path)
    storage.path.write_bytes(damage)
    assert storage.load() == []
    assert storage.path.with_suffix(".damaged").read_bytes() == damage
    assert storage.load() == []


def test_a_disk_that_cannot_be_read_keeps_no_node_from_its_start(tmp_path, unreadable):
    """The file is a cache: managers say it again."""
    storage = TaskStorage(tmp_path)
    storage.path.symlink_to(unreadable)
    assert storage.load() == []


def test_a_file_cut_anywhere_is_never_half_believed(tmp_path):
    storage = TaskStorage(tmp_path)
    storage.save(kept())
    raw = storage.path.read_bytes()
    for length in range(len(raw)):
        storage.path.write_bytes(raw[:length])
        assert storage.load() == []


def test_a_disk_that_fails_is_named(tmp_path):
    (tmp_path / "assignments.msgpack.tmp").mkdir()
    with pytest.raises(DiskFailed, match=os.fspath(tmp_path)):
        TaskStorage(tmp_path).save(kept())
