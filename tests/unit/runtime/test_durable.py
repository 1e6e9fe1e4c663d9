"""Atomic and durable replacement of files."""

import errno
import os
import stat
from pathlib import Path
from unittest import mock

import pytest
from swarmlet.errors import DiskFailed
from swarmlet.runtime import durable


def test_replace_file_fsyncs_the_file_and_its_directory(tmp_path):
    """Without that sync, a crash could lose the file's new name."""
    with mock.patch.object(os, "fsync", wraps=os.fsync) as fsync:
        durable.replace_file(tmp_path / "file", b"new")
    assert fsync.call_count == 2
    assert (tmp_path / "file").read_bytes() == b"new"
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_a_saved_file_does_not_inherit_the_permissions_of_a_leftover_temporary_file(tmp_path):
    """A file left by a crash may be readable by others; the new file must not be."""
    leftover = tmp_path / f"key{durable.TEMPORARY}"
    leftover.write_bytes(b"half")
    leftover.chmod(0o644)
    durable.save_file(tmp_path / "key", b"whole")
    assert stat.S_IMODE((tmp_path / "key").stat().st_mode) == durable.OWNER_ONLY


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        (errno.ENOSPC, "free some space on that disk, then"),
        (errno.EDQUOT, "free some space"),
        (errno.EROFS, "remount,rw"),
        (errno.EACCES, "chown"),
        (errno.EIO, "dmesg"),
    ],
)
def test_a_disk_error_comes_with_advice(tmp_path, code, advice):
    failing = mock.patch.object(os, "open", side_effect=OSError(code, os.strerror(code)))
    with failing, pytest.raises(DiskFailed) as caught:
        durable.save_file(tmp_path / "file", b"new")
    assert advice in caught.value.advice


def test_a_directory_that_cannot_be_made_is_named(tmp_path):
    """At a daemon's first start, this is the first write that a disk can refuse."""
    refusing = mock.patch.object(Path, "mkdir", side_effect=OSError(errno.EROFS, "Read-only"))
    with refusing, pytest.raises(DiskFailed, match=f"{tmp_path / 'new'} cannot be made: Read-only"):
        durable.save_private_file(tmp_path / "new" / "file", b"")


def test_a_failed_sync_leaves_the_old_file_and_names_it(tmp_path):
    path = tmp_path / "file"
    durable.save_file(path, b"old")
    failing = mock.patch.object(os, "fsync", side_effect=OSError(errno.EIO, "I/O error"))
    with failing, pytest.raises(DiskFailed, match=rf"{path} cannot be written: I/O error"):
        durable.save_file(path, b"new")
    assert path.read_bytes() == b"old"


@pytest.mark.parametrize("name", ["folder", "", ".."])
def test_a_failed_replacement_leaves_no_temporary_file(tmp_path, name):
    """If a user names a folder as a backup file, no copy of the secret may stay beside it."""
    (tmp_path / "in" / "folder").mkdir(parents=True)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(OSError, match=r"."):
        durable.replace_file(tmp_path / "in" / name, b"secret")
    assert sorted(tmp_path.rglob("*")) == before
