"""The daemon's access to a database's files, which a container may have replaced by links."""

import os
from contextlib import suppress

import pytest
import trio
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
