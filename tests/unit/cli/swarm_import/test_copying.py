"""Copies between folders, through two sessions of the temporary tasks' program."""

import os
from unittest.mock import Mock

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import import helper_program
from swarmlet.cli.swarm_import.copying import FolderCopy, copy_all, copy_folder
from swarmlet.cli.swarm_import.core.facts import ImportRecord

from tests.needs import needs


@needs("root")
def test_copy_keeps_owners_modes_links_holes_and_odd_names(folders, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    with (old / "sparse").open("wb") as file:
        file.seek(1 << 30)
        file.write(b"end")
    os.chown(old / "sparse", 70, 71)
    (old / "sparse").chmod(0o4750)
    (old / "twin").hardlink_to(old / "sparse")
    (old / "link").symlink_to("/nowhere")
    os.mkfifo(old / "pipe")
    (old / os.fsdecode(b"\xff\n")).write_text("odd")
    old.chmod(0o710)

    assert copy_folder(*folders, {}, final=True) == 6

    status = (new / "sparse").stat()
    assert (status.st_uid, status.st_gid, status.st_mode) == (70, 71, 0o104750)
    assert (status.st_size, status.st_blocks < 1000) == ((1 << 30) + 3, True)
    assert (new / "twin").samefile(new / "sparse")
    assert str((new / "link").readlink()) == "/nowhere"
    assert (new / "pipe").is_fifo()
    assert (new / os.fsdecode(b"\xff\n")).read_text() == "odd"
    assert new.stat().st_mode == old.stat().st_mode


def test_final_copy_finds_changes_that_keep_size_and_time(folders, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    (old / "rows").write_text("before")
    (old / "gone").mkdir()
    (old / "gone" / "file").touch()
    (old / "kind").symlink_to(tmp_path)
    copy_folder(*folders, {}, final=False)
    status = (old / "rows").stat()
    (old / "rows").write_text("after!")
    os.utime(old / "rows", ns=(status.st_atime_ns, status.st_mtime_ns))
    (old / "kind").unlink()
    (old / "gone").rename(old / "kind")

    copy_folder(*folders, {}, final=True)

    assert (new / "rows").read_text() == "after!"
    assert sorted(str(p.relative_to(new)) for p in new.rglob("*")) == ["kind", "kind/file", "rows"]
    assert not (tmp_path / "file").exists()


def test_copy_that_stays_different_is_an_error(folders, tmp_path, monkeypatch):
    (tmp_path / "old" / "rows").write_text("rows")
    monkeypatch.setattr(helper_program, "_digest", str)
    with pytest.raises(CliError, match="differs from it"):
        copy_folder(*folders, {}, final=True)


@pytest.mark.parametrize("side", ["old", "new"])
def test_final_copy_is_refused_while_a_container_writes(folders, containers, tmp_path, side):
    containers.append({"Names": ["/db"], "Mounts": [{"Source": str(tmp_path / side), "RW": True}]})
    with pytest.raises(CliError, match="the container db still writes"):
        copy_folder(*folders, {}, final=True)


def test_missing_source_removes_nothing(folders, tmp_path):
    (tmp_path / "old").rename(tmp_path / "new")
    with pytest.raises(CliError, match="is gone"):
        copy_folder(*folders, {}, final=True)
    assert (tmp_path / "new").exists()


def test_folder_is_not_copied_onto_itself(folders, tmp_path):
    (tmp_path / "new").symlink_to(tmp_path / "old")
    with pytest.raises(CliError, match="are the same folder"):
        copy_folder(*folders, {}, final=True)


def test_folder_inside_another_is_copied_and_set_aside_with_it(folders, tmp_path):
    for side in ("old", "new"):
        (tmp_path / side / "db").mkdir(parents=True)
        (tmp_path / side / "db" / "rows").write_text(side)
    inner = [folder.beside(f"{folder.place.name}/db") for folder in folders]
    sides = Mock()
    sides.store.record = ImportRecord(written={folders[1].place, inner[1].place})

    copy_all(sides, [FolderCopy(*inner, {}), FolderCopy(*folders, {})], final=False)

    [aside] = sides.store.record.asides.values()
    assert (tmp_path / aside / "db" / "rows").read_text() == "new"
    assert (tmp_path / "new" / "db" / "rows").read_text() == "old"


def test_new_disk_counts_as_empty(folders, tmp_path):
    (tmp_path / "old" / "lost+found").mkdir()
    assert not folders[0].has_data()


def test_first_copy_finds_a_read_only_disk_although_nothing_differs(folders, monkeypatch):
    copy_folder(*folders, {}, final=False)
    monkeypatch.setattr(os, "lchown", Mock(side_effect=OSError("Read-only file system")))
    with pytest.raises(CliError, match="Read-only"):
        copy_folder(*folders, {}, final=False)


def test_a_folder_that_cannot_be_read_does_not_pass_for_an_empty_one(folders, monkeypatch):
    def fail(*_, **__):
        raise OSError("Input/output error")

    assert not folders[1].has_data()
    monkeypatch.setattr(helper_program.HelperSession, "_do_measure", fail)
    with pytest.raises(CliError, match="Input/output error"):
        folders[1].has_data()


@pytest.mark.parametrize("volume", [None, {"Driver": "nfs", "Options": {"o": "addr=a"}}])
def test_a_volume_that_is_missing_or_has_a_driver_has_no_data(folders, monkeypatch, volume):
    monkeypatch.setattr(helper_program.HelperSession, "_do_engine", lambda *_, **__: volume)
    assert not folders[0].beside("data").has_data()
