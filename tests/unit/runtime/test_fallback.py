"""Files that their disk refuses are kept in memory, and never outlive a newer version."""

import shutil

import pytest
from swarmlet.errors import DiskFailed
from swarmlet.node.state_dir import StateDir
from swarmlet.runtime import durable, fallback

from tests.small_disk import unwritable


@pytest.fixture(params=["over a file", "without a file"])
def path(request, tmp_path, monkeypatch):
    """A file whose latest content, ``new``, is only in memory."""
    path = tmp_path / "state" / "tasks" / "file"
    if request.param == "over a file":
        durable.save_private_file(path, b"old")
    with unwritable(monkeypatch, tmp_path / "state"), pytest.raises(DiskFailed, match="No space"):
        fallback.save(path, b"new")
    return path


def copies():
    return [path for path in fallback.MEMORY.rglob("*") if path.is_file()]


def test_a_file_that_the_disk_refused_is_read_from_memory_until_a_boot(path):
    assert fallback.locate(path).read_bytes() == b"new"
    assert fallback.locate(path).stat().st_mode & 0o077 == 0
    shutil.rmtree(fallback.MEMORY)
    assert fallback.locate(path) == path


@pytest.mark.parametrize(
    "write", [fallback.save, lambda path, data: fallback.write(path, lambda p: p.write_bytes(data))]
)
def test_the_next_write_to_the_disk_removes_the_copy_in_memory(path, write):
    write(path, b"newer")
    assert (fallback.locate(path).read_bytes(), copies()) == (b"newer", [])


def test_a_file_that_an_older_release_writes_overrides_the_copy_in_memory(path):
    durable.save_private_file(path, b"newer")
    assert fallback.locate(path).read_bytes() == b"newer"


def test_removing_a_file_removes_its_copy_in_memory(path):
    fallback.remove(path)
    assert (path.exists(), copies()) == (False, [])


def test_a_node_that_leaves_removes_its_copies_in_memory(path):
    StateDir(path.parents[1]).wipe()
    assert copies() == []


def test_the_disks_error_is_raised_if_memory_fails_too(tmp_path, monkeypatch):
    monkeypatch.setattr(fallback, "MEMORY", tmp_path / "memory")

    def refuse(target):
        raise OSError("disk" if target.parent == tmp_path else "memory")

    with pytest.raises(OSError, match="disk"):
        fallback.write(tmp_path / "file", refuse)
