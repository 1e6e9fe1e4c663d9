"""The daemon's access to a database's files, which a container may have replaced by links."""

import os

import pytest
from swarmlet.features.volumes.node.postgres.folder import DataFolder, ServerFile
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
