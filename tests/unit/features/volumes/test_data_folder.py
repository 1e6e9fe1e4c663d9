"""The daemon's access to a database's files, which a container may have replaced by links."""

import errno
import os
from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.postgres import server, tablespaces
from swarmlet.features.volumes.node.postgres.backup_mode import BackupMode
from swarmlet.features.volumes.node.postgres.folder import DataFolder, ServerFile
from swarmlet.features.volumes.node.postgres.server import DatabaseContainer
from swarmlet.model.volumes import postgres_settings

from tests.fakes.wal import segment, segment_name

WAITING = postgres_settings.with_settings("a = 1\n", [3], keeps_log=True)


@pytest.fixture
def folder(tmp_path):
    for name in ("pg_wal", "pg_tblspc"):
        (tmp_path / "volume/18" / name).mkdir(parents=True)
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside" / postgres_settings.FILE).write_text(WAITING)
    return DataFolder(tmp_path / "volume", "data/18")


def test_removing_swarmlets_postgres_settings_keeps_the_users_lines_byte_for_byte(folder):
    file = folder.top / "18" / postgres_settings.FILE
    file.write_bytes(b"# caf\xe9\n" + WAITING.encode())
    folder.make_ordinary()
    assert file.read_bytes() == b"# caf\xe9\na = 1\n"


@pytest.mark.parametrize("kind", ["file", "folder", "pipe"])
def test_editing_postgres_settings_follows_no_symlink_out_of_the_volume(folder, tmp_path, kind):
    file = folder.top / "18" / postgres_settings.FILE
    outside = tmp_path / "outside" / postgres_settings.FILE
    if kind == "file":
        file.symlink_to(outside)
    elif kind == "pipe":
        os.mkfifo(file)
    else:
        file.parent.rename(folder.top / "moved")
        file.parent.symlink_to(outside.parent)
    with pytest.raises(OSError, match=r"no regular file|leads out"):
        folder.make_ordinary()
    assert outside.read_text() == WAITING


@pytest.mark.parametrize("terms", [[], [4], [3, 4]])
def test_a_power_cut_at_any_step_of_a_change_leaves_the_old_settings_or_the_new(
    folder, monkeypatch, terms
):
    file = folder.top / "18" / postgres_settings.FILE
    file.write_text(WAITING)
    new = postgres_settings.with_settings(WAITING, terms, keeps_log=True)
    names, durable = sorted(file.parent.iterdir()), [WAITING]

    def sync(_descriptor):
        assert sorted(file.parent.iterdir()) == names
        text = file.read_text()
        # The data may reach the disk without the new size, or the size without the data.
        for left in (text, text[: len(durable[-1])], durable[-1][: len(text)]):
            assert left.rstrip() in {WAITING.rstrip(), new.rstrip()}
        durable.append(text)

    monkeypatch.setattr(os, "fsync", sync)
    folder.change_settings(WAITING, new)
    assert durable[-1] == new


def test_a_missing_file_of_settings_is_not_created(folder):
    with pytest.raises(FileNotFoundError):
        folder.change_settings("", WAITING)
    assert not folder.has_settings()


@pytest.mark.parametrize("how", ["before", "replaced", "appended"])
def test_a_users_change_at_the_same_time_as_swarmlets_is_not_lost(folder, monkeypatch, how):
    file = folder.top / "18" / postgres_settings.FILE
    file.write_text(WAITING + ("b = 2\n" if how == "before" else ""))
    write = os.pwrite

    def change_first(*arguments):
        if how == "replaced":  # as by ALTER SYSTEM
            file.unlink()
        file.write_text(f"{WAITING}b = 2\n")
        return write(*arguments)

    if how != "before":
        monkeypatch.setattr(os, "pwrite", change_first)
    with suppress(BlockingIOError):
        folder.change_settings(WAITING, postgres_settings.ordinary(WAITING))
    assert "\nb = 2\n" in file.read_text()


async def test_the_pid_file_of_a_killed_server_does_not_count_while_its_container_goes_on():
    container = DatabaseContainer("", os.getpid(), 0, "", frozenset(), True, "")
    process = await trio.run_process(["sh", "-c", "echo $$"], capture_stdout=True)
    assert await container.runs(ServerFile(os.getpid(), 1, 5432, has_tcp=True))
    assert not await container.runs(ServerFile(int(process.stdout), 1, 5432, has_tcp=True))


def test_a_log_or_a_tablespace_elsewhere_is_an_obstacle_and_is_not_read(folder, tmp_path):
    assert folder.obstacle() == ""
    (folder.top / "18/pg_tblspc/16384").symlink_to("/space")
    assert "tablespace" in folder.obstacle()
    (tmp_path / "outside" / segment_name(1)).write_bytes(segment(1))
    (folder.top / "18/pg_wal").rmdir()
    (folder.top / "18/pg_wal").symlink_to(tmp_path / "outside")
    assert "pg_wal is a link" in folder.obstacle()
    with pytest.raises(NotADirectoryError):
        folder.last_segment()


@pytest.mark.parametrize(
    ("end", "expected"),
    [
        ("*\n  54 0\nready   \n", ServerFile(1, 1700, 5433, has_tcp=True)),
        ("\n  54 0\nready   \n", ServerFile(1, 1700, 5433, has_tcp=False)),
        ("*\n  54 0\nstopping\n", None),
        ("", None),
    ],
)
def test_the_readiness_of_a_server_is_read_from_its_postmaster_pid_file(folder, end, expected):
    (folder.top / "18/postmaster.pid").write_text(f"1\n/data\n1700\n5433\n/run/postgresql\n{end}")
    assert folder.ready_server() == expected


def test_a_huge_file_of_settings_is_not_written_back_without_its_end(folder):
    file = folder.top / "18" / postgres_settings.FILE
    file.write_text(text := WAITING + "# a remark\n" * 100_000 + "b = 2\n")
    with pytest.raises(OSError, match="File too large"):
        folder.make_ordinary()
    assert file.stat().st_size == len(text)


def test_a_change_of_settings_that_the_disk_takes_only_in_part_fails_and_leaves_the_old_ones(
    folder, monkeypatch
):
    file = folder.top / "18" / postgres_settings.FILE
    file.write_text("a = 1\n")
    write = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: write(fd, data[:9], offset))
    with pytest.raises(OSError, match="No space left"):
        folder.change_settings("a = 1\n", WAITING)
    assert file.read_text().rstrip() == "a = 1"


async def test_a_reload_of_settings_whose_signal_was_not_sent_fails(folder, monkeypatch):
    ended = (1, "kill: Operation not permitted\n")
    monkeypatch.setattr(server, "run_attached", mock.AsyncMock(return_value=ended))
    file = ServerFile(7, 1, 5432, has_tcp=True)
    postgres = server.PostgresServer(mock.AsyncMock(), SimpleNamespace(id="c"), folder, file)
    with pytest.raises(FailedPrecondition, match="has failed: kill: Operation not permitted"):
        await postgres.reload()


def test_a_database_whose_only_segment_is_unwritten_has_no_log(folder):
    (folder.top / "18/pg_wal" / segment_name(1)).write_bytes(segment(1, pages=0))
    with pytest.raises(FailedPrecondition, match="the database in data/18 has no log"):
        folder.last_segment()


class TestTheEndOfABackupFromSegment2To3:
    @pytest.fixture
    def close(self, folder, tmp_path):
        """Ends backup mode while the database has some segments. Returns those of the backup."""
        (folder.top / "18/global").mkdir()
        (folder.top / "18/global/pg_control").write_bytes(b"control")
        (backup := tmp_path / "backup").mkdir()

        async def close(*numbers, tablespace_map=""):
            for number in numbers:
                (folder.top / "18/pg_wal" / segment_name(number)).write_bytes(segment(number))
            row = SimpleNamespace(last=segment_name(3), labelfile="", spcmapfile=tablespace_map)
            session = mock.AsyncMock(**{"row.return_value": row})
            await BackupMode(folder, session, "stop()", segment_name(2)).close(backup)
            return sorted(path.name for path in backup.glob("18/pg_wal/*"))

        return close

    async def test_adds_the_log_that_was_written_meanwhile(self, close):
        assert await close(1, 2, 3, 4) == [segment_name(2), segment_name(3)]

    @pytest.mark.parametrize("present", [(3, 4), (1, 2), (4,)])
    async def test_fails_if_that_log_lacks_its_start_or_its_end(self, close, present):
        with pytest.raises(FailedPrecondition, match="has removed the log"):
            await close(*present)

    async def test_fails_if_a_tablespace_has_rows_outside_the_volume(self, close):
        with pytest.raises(FailedPrecondition, match="tablespace with a LOCATION of its own"):
            await close(2, 3, tablespace_map="16384 /space\n")


def test_a_tablespace_that_was_replayed_into_the_container_is_noticed(folder):
    (folder.top / "18/pg_tblspc/16400").symlink_to("/var/lib/postgresql")
    with pytest.raises(FailedPrecondition, match="cannot keep the tablespace in /var/lib/postg"):
        tablespaces.settle(folder)


def test_a_disk_error_at_a_tablespace_is_not_taken_for_a_sign_that_it_has_rows(folder):
    (substitute,) = tablespaces.provide(folder, ["/space"]).values()
    (substitute / "rows").touch()
    tablespaces.settle(folder)
    assert (substitute / "rows").exists()
    with (
        mock.patch.object(os, "rmdir", side_effect=OSError(errno.EIO, "Input/output error")),
        pytest.raises(OSError, match="Input/output error"),
    ):
        tablespaces.settle(folder)
