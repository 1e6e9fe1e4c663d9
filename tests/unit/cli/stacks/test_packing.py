"""The archives of files and folders that travel with a stack."""

import os
import random

import pytest
from swarmlet.cli.errors import BadValue
from swarmlet.cli.stacks.packing import comparable_form, pack_path
from swarmlet.model.file_archives import ArchiveEntry, EntryKind, pack_archive, read_archive


def packed(path, *without: str, is_placed: bool = False) -> bytes:
    return pack_path(str(path), without, is_placed=is_placed)


def test_a_packed_folder_keeps_modes_links_and_empty_files_and_folders(tmp_path):
    (tmp_path / "empty").mkdir(0o700)
    (tmp_path / "nothing").touch(0o600)
    (tmp_path / "run").write_bytes(b"\x7fELF\0\xff")
    (tmp_path / "run").chmod(0o750)
    (tmp_path / "link").symlink_to("../outside")
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/rows").write_text("not for the cluster")
    _top, *entries = read_archive(packed(tmp_path, "data/"))
    assert [(*entry.path, entry.kind, entry.mode, entry.data) for entry in entries] == [
        ("data", EntryKind.FOLDER, 0o755, b""),
        ("empty", EntryKind.FOLDER, 0o700, b""),
        ("link", EntryKind.LINK, 0o777, b"../outside"),
        ("nothing", EntryKind.FILE, 0o600, b""),
        ("run", EntryKind.FILE, 0o750, b"\x7fELF\0\xff"),
    ]


def test_a_mounted_link_is_followed_and_a_missing_path_is_an_empty_folder(tmp_path):
    (tmp_path / "file").write_text("text")
    (tmp_path / "link").symlink_to("file")
    assert [entry.kind for entry in read_archive(packed(os.devnull))] == [EntryKind.FILE]
    assert packed(tmp_path / "link") == packed(tmp_path / "file")
    assert read_archive(packed(tmp_path / "missing")) == [ArchiveEntry((), EntryKind.FOLDER, 0o755)]


def test_an_archives_version_depends_on_modes_and_owners_but_not_on_times_or_the_deployer(
    tmp_path, monkeypatch
):
    (tmp_path / "a").touch(0o600)
    before = packed(tmp_path)
    os.utime(tmp_path / "a", (1, 1))
    assert packed(tmp_path) == before
    (tmp_path / "a").chmod(0o700)
    assert comparable_form(packed(tmp_path)) != comparable_form(before)

    def form(owner: int, user: int) -> bytes:
        monkeypatch.setattr(os, "getuid", lambda: user)
        monkeypatch.setattr(os, "getgid", lambda: user)
        return comparable_form(
            pack_archive([ArchiveEntry((), EntryKind.FILE, 0o600, owner, owner)])
        )

    assert form(owner=501, user=501) == form(owner=1001, user=1001) != form(owner=2000, user=501)


def test_files_that_are_too_large_or_too_many_for_the_cluster_are_refused(tmp_path):
    (tmp_path / "noise").write_bytes(random.Random(1).randbytes(600_000))
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(1 << 40)
    for name in ("noise", "sparse"):
        with pytest.raises(BadValue) as caught:
            packed(tmp_path / name)
        assert "larger than 500" in caught.value.why

    (tmp_path / "many").mkdir()
    for number in range(251):
        (tmp_path / f"many/{number}").touch()
    packed(tmp_path / "many")
    with pytest.raises(BadValue):
        packed(tmp_path / "many", is_placed=True)
