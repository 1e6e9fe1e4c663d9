"""A manager writes its log to held space when a real file system is full."""

import subprocess
from contextlib import suppress

import pytest
from swarmlet.consensus.disk import FileDisk
from swarmlet.errors import DiskFailed
from swarmlet.runtime import disk_reserve
from swarmlet.runtime.disk_reserve import LAST_PIECES, SPARE_PIECES, DiskReserve

from tests.needs import needs
from tests.small_disk import SIZE, small_disk

pytestmark = needs("root")

PIECE = 8192


@pytest.fixture
def disk(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_reserve, "PIECE", PIECE)
    monkeypatch.setattr("swarmlet.consensus.disk.FIRST_GROWTH", PIECE)
    with small_disk(tmp_path) as disk:
        yield disk


@pytest.fixture
def reserve(disk):
    reserve = DiskReserve(disk.path / "reserve", disk.path / "raft")
    reserve.fill()
    return reserve


@pytest.fixture
def log(disk, reserve):
    log = FileDisk(disk.path / "raft", reserve)
    yield log
    log.close()


def take_what_is_free(disk):
    with suppress(OSError), (disk.path / "filler0").open("ab", buffering=0) as filler:
        for _ in range(SIZE // 4096):
            filler.write(bytes(4096))


def test_the_log_is_written_while_a_task_takes_all_that_is_free(disk, log):
    take_what_is_free(disk)
    log.replace("wal", b"head")
    for _ in range(4):
        take_what_is_free(disk)
        log.append("wal", b"x" * PIECE)
    assert log.read("wal").rstrip(b"\0") == b"head" + b"x" * 4 * PIECE


def test_the_log_is_written_when_no_file_can_be_created(disk, log):
    subprocess.run(["mount", "-o", "remount,nr_inodes=64", disk.path], check=True)
    with suppress(OSError):
        for number in range(64):
            (disk.path / f"filler{number}").touch()
    log.replace("wal", b"head")
    assert log.read("wal") == b"head"


def test_the_space_of_deleted_files_is_not_lost_to_the_task(disk, log):
    for _ in range(SPARE_PIECES // 2):
        take_what_is_free(disk)
        log.replace("snapshot", bytes(5 * PIECE))
        log.remove("snapshot")


def test_a_write_beyond_the_reserve_fails(disk, log):
    take_what_is_free(disk)
    with pytest.raises(DiskFailed, match="No space left"):
        log.replace("snapshot", bytes((SPARE_PIECES + 1) * PIECE))


def test_the_reserve_is_nearly_spent_only_while_the_disk_is_full(disk, reserve, log):
    take_what_is_free(disk)
    log.replace("small", b"x")
    assert not reserve.is_nearly_spent()
    log.replace("large", bytes((SPARE_PIECES - LAST_PIECES) * PIECE))
    assert reserve.is_nearly_spent()
    disk.repair()
    assert not reserve.is_nearly_spent()


def test_the_reserve_grows_with_the_log_since_a_start_rewrites_that(disk, reserve, log):
    log.replace("wal", bytes((SPARE_PIECES + 2) * PIECE))
    reserve.fill()
    take_what_is_free(disk)
    log.replace("rewritten", log.read("wal"))


def test_the_reserve_does_not_take_the_last_of_a_disk(disk):
    (disk.path / "data").write_bytes(bytes(SIZE - (SPARE_PIECES + 4) * PIECE))
    DiskReserve(disk.path / "reserve", disk.path / "raft").fill()
    assert not (disk.path / "reserve").exists()
