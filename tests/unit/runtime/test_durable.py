"""Files that are replaced whole."""

import errno
import os
import stat
from pathlib import Path
from unittest import mock

import pytest
from swarmlet.errors import DiskFailed
from swarmlet.runtime import durable


def test_a_replacement_is_synced_with_its_directory(tmp_path):
    """A name that is not on disk is as bad as data that is not."""
    with mock.patch.object(os, "fsync", wraps=os.fsync) as fsync:
        durable.replace_file(tmp_path / "file", b"new")
    assert fsync.call_count == 2
    assert (tmp_path / "file").read_bytes() == b"new"
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_a_leftover_does_not_lend_its_mode(tmp_path):
    """What a crash left behind may be readable for others; what replaces it is not."""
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
def test_a_disk_that_fails_comes_with_a_way_out(tmp_path, code, advice):
    failing = mock.patch.object(os, "open", side_effect=OSError(code, os.strerror(code)))
    with failing, pytest.raises(DiskFailed) as caught:
        durable.save_file(tmp_path / "file", b"new")
    assert advice in caught.value.advice


def test_a_directory_that_cannot_be_made_is_named(tmp_path):
    """At the first start it is the first thing that a disk refuses."""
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
def test_what_cannot_be_put_in_its_place_leaves_nothing_behind(tmp_path, name):
    """Somebody names a folder for a backup: nobody would look for a copy beside it."""
    (tmp_path / "in" / "folder").mkdir(parents=True)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(OSError, match=r"."):
        durable.replace_file(tmp_path / "in" / name, b"secret")
    assert sorted(tmp_path.rglob("*")) == before
