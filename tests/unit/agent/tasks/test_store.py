"""Assignments on disk."""

import os

import pytest
from msgspec.structs import replace
from swarmlet.agent.tasks.store import StoredTask, TaskStorage
from swarmlet.errors import DiskFailed
from swarmlet.model.objects import ContainerStatus, TaskState, TaskStatus
from swarmlet.runtime.clock import Instant

from tests.rig import task


def stored_tasks() -> list[StoredTask]:
    status = TaskStatus(
        state=TaskState.RUNNING, at=Instant(7), container=ContainerStatus(container_id="c", pid=3)
    )
    return [
        StoredTask(
            task=task("a", env=("X=1",), labels={"k": "v"}), status=status, seen_in="boot,1@2"
        ),
        StoredTask(task=task("b")),
    ]


def test_saved_tasks_are_loaded_unchanged(tmp_path):
    saved = stored_tasks()
    TaskStorage(tmp_path / "deep" / "er").save(saved)
    assert TaskStorage(tmp_path / "deep" / "er").load() == saved


def test_a_missing_task_file_gives_no_tasks(tmp_path):
    assert TaskStorage(tmp_path).load() == []


def test_registry_logins_are_not_saved_to_disk(tmp_path):
    login = "eyJ1c2VybmFtZSI6ICJtZSJ9"
    TaskStorage(tmp_path).save([StoredTask(task=replace(task(), registry_auth=login))])
    (loaded,) = TaskStorage(tmp_path).load()
    assert loaded.task.registry_auth == ""
    assert login.encode() not in TaskStorage(tmp_path).path.read_bytes()


def test_the_task_file_is_readable_only_by_its_owner(tmp_path):
    """Environments may hold secrets."""
    storage = TaskStorage(tmp_path)
    storage.save(stored_tasks())
    assert storage.path.stat().st_mode & 0o777 == 0o600
    assert [p.name for p in tmp_path.iterdir()] == [storage.path.name]


@pytest.mark.parametrize("damage", [b"", b"\xff", b"\x01", b"\x01garbage", b"\x63\x90"])
def test_a_damaged_file_is_set_aside(tmp_path, damage):
    storage = TaskStorage(tmp_path)
    storage.path.write_bytes(damage)
    assert storage.load() == []
    assert storage.path.with_suffix(".damaged").read_bytes() == damage
    assert storage.load() == []


def test_an_unreadable_task_file_gives_no_tasks(tmp_path, unreadable):
    """The file is only a cache: managers send the tasks again."""
    storage = TaskStorage(tmp_path)
    storage.path.symlink_to(unreadable)
    assert storage.load() == []


def test_a_truncated_task_file_gives_no_tasks(tmp_path):
    storage = TaskStorage(tmp_path)
    storage.save(stored_tasks())
    raw = storage.path.read_bytes()
    for length in range(len(raw)):
        storage.path.write_bytes(raw[:length])
        assert storage.load() == []


def test_a_failed_save_raises_an_error_with_the_path(tmp_path):
    (tmp_path / "assignments.msgpack.tmp").mkdir()
    with pytest.raises(DiskFailed, match=os.fspath(tmp_path)):
        TaskStorage(tmp_path).save(stored_tasks())
