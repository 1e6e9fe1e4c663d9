"""FileDisk: writes are durable and atomic, and stop for good after the first failure."""

import errno
import os
from pathlib import Path
from unittest import mock

import pytest
from swarmlet.consensus.disk import FIRST_GROWTH, FileDisk
from swarmlet.errors import DiskFailed


def test_appended_data_is_followed_by_zeros_only(tmp_path):
    """The file grows ahead of the data, so that a sync has no new size to commit."""
    disk = FileDisk(tmp_path)
    disk.replace("wal", b"head")
    disk.append("wal", b"one")
    disk.append("wal", b"two")
    raw = disk.read("wal")
    assert raw.rstrip(b"\0") == b"headonetwo"
    assert len(raw) == 4 + FIRST_GROWTH
    disk.close()


def test_temporary_files_left_by_a_crash_are_removed(tmp_path):
    (tmp_path / "snapshot.tmp").write_bytes(b"half")
    assert FileDisk(tmp_path).names() == []


def test_sync_makes_existing_files_and_their_directory_durable(tmp_path):
    """A copied file may be only in the page cache, and would be lost in a power failure."""
    (tmp_path / "wal").write_bytes(b"written, never synced")
    with mock.patch.object(os, "fsync") as fsync:
        FileDisk(tmp_path).sync(["wal"])
    assert fsync.call_count == 2  # the file and its directory


def test_files_are_for_the_owner_only(tmp_path):
    """Nobody else may even read the ciphertext."""
    disk = FileDisk(tmp_path / "state")
    disk.replace("wal", b"x")
    assert (tmp_path / "state" / "wal").stat().st_mode & 0o077 == 0
    assert (tmp_path / "state").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("call", ["pwrite", "fdatasync", "fsync"])
def test_disk_refuses_further_writes_after_a_failed_write_or_sync(tmp_path, call):
    """After one failure nothing is tried again, even if the disk would work."""
    disk = FileDisk(tmp_path)
    disk.replace("wal", b"head")
    failing = mock.patch.object(os, call, side_effect=OSError(errno.ENOSPC, "No space left"))
    with failing, pytest.raises(DiskFailed, match="No space") as caught:
        disk.append("wal", b"lost")
    assert "free some space" in caught.value.advice
    with mock.patch.object(os, "pwrite") as write, pytest.raises(DiskFailed):
        disk.append("wal", b"again")
    write.assert_not_called()
    disk.close()


def test_a_failed_replacement_leaves_the_old_file(tmp_path):
    disk = FileDisk(tmp_path)
    disk.replace("snapshot", b"old")
    failing = mock.patch.object(os, "fsync", side_effect=OSError(errno.EIO, "I/O error"))
    with failing, pytest.raises(DiskFailed):
        disk.replace("snapshot", b"new")
    assert (tmp_path / "snapshot").read_bytes() == b"old"


def test_an_append_is_whole_and_synced_though_the_kernel_takes_it_in_pieces(tmp_path):
    disk, pwrite, synced = FileDisk(tmp_path), os.pwrite, []
    disk.replace("wal", b"head")
    disk.append("wal", b"one")
    with mock.patch.multiple(
        os,
        pwrite=lambda fd, data, offset: pwrite(fd, data[:2], offset),
        fdatasync=lambda _: synced.append(disk.read("wal").rstrip(b"\0")),
    ):
        disk.append("wal", b"second")
    assert synced == [b"headonesecond"]
    disk.close()


def test_a_preallocated_file_keeps_its_data_and_doubles_in_size_up_to_a_limit(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("swarmlet.consensus.disk.FIRST_GROWTH", 8)
    monkeypatch.setattr("swarmlet.consensus.disk.FULL_GROWTH", 20)
    disk, sizes = FileDisk(tmp_path), []
    disk.replace("wal", b"head")
    for count in (8, 1, 12, 50):
        disk.append("wal", b"x" * count)
        sizes.append(len(disk.read("wal")))
    assert (sizes, disk.read("wal").rstrip(b"\0")) == ([12, 24, 44, 94], b"head" + b"x" * 71)
    disk.close()


def test_an_append_after_a_replacement_goes_to_the_new_file(tmp_path):
    """A change of the key replaces files."""
    disk = FileDisk(tmp_path)
    for content in (b"old", b"newer"):
        disk.replace("wal", content)
        disk.append("wal", b"!")
    assert disk.read("wal").rstrip(b"\0") == b"newer!"
    disk.close()


def test_no_file_stays_open_after_a_sync_a_removal_or_closing_the_disk(tmp_path):
    """A removed file that is open keeps its space."""

    def open_files():
        targets = (link.resolve() for link in Path("/proc/self/fd").iterdir())
        return [target.name for target in targets if target.parent == tmp_path.resolve()]

    disk = FileDisk(tmp_path)
    for name in ("old", "new"):
        disk.replace(name, b"head")
        disk.append(name, b"x")
    disk.sync(["new"])
    disk.remove("old")
    assert open_files() == disk.names() == ["new"]
    disk.close()
    assert open_files() == []


def test_files_are_listed_in_order_and_without_directories(tmp_path):
    names = [f"wal-{number}" for number in range(10)]
    for name in names[::2] + names[1::2]:
        (tmp_path / name).touch()
    (tmp_path / "lost+found").mkdir()
    assert FileDisk(tmp_path).names() == names
