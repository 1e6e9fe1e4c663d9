"""An archive changes a volume's files only while they are as it has placed them."""

import errno
import os
import shutil
import subprocess
from pathlib import Path
from unittest import mock

import pytest
from swarmlet.agent.volumes import placing
from swarmlet.agent.volumes.placing import FilePlacement, Owner
from swarmlet.model.file_archives import MAX_PLACED, ArchiveEntry, EntryKind

from tests.needs import needs

pytestmark = needs("root")  # to give files their owners


@pytest.fixture
def volume(tmp_path):
    (tmp_path / "volume").mkdir()
    (tmp_path / "outside").mkdir()
    return tmp_path / "volume"


def archive(files, uid=501, mode=0o644):
    """The entries for a text, or for a mapping of names to texts and to such mappings."""
    if isinstance(files, str):
        return [ArchiveEntry((), EntryKind.FILE, mode, uid, 20, files.encode())]
    entries = [ArchiveEntry((), EntryKind.FOLDER, 0o750, uid, 20)]
    for name, inner in sorted(files.items()):
        entries += (e._replace(path=(name, *e.path)) for e in archive(inner, uid, mode))
    return entries


def place(volume, files, *, at="", by="web.1", in_use=False, owner=None, **details):
    placement = FilePlacement(archive(files, **details), at, owner, by, in_use)
    return sorted("/".join(path) for path in placing.place(volume, placement))


def files_in(path: Path):
    return path.read_text() if path.is_file() else {p.name: files_in(p) for p in path.iterdir()}


def details(path: Path):
    return path.stat().st_uid, path.stat().st_mode & 0o7777


def test_untouched_files_are_written_replaced_and_removed_without_a_visible_record(volume):
    place(volume, {"same": "1", "changed": "1", "gone": "1", "old": {"a": "1"}})
    assert not place(volume, {"same": "1", "changed": "2", "new": {"a": ""}})
    assert files_in(volume) == {"same": "1", "changed": "2", "new": {"a": ""}, "old": {}}


def change(path):
    path.write_text("data")


@pytest.mark.parametrize(
    ("program", "then", "left", "conflicts"),
    [
        (change, {"a": "1"}, {"a": "data"}, []),
        (change, {"a": "2"}, {"a": "data"}, ["a"]),
        (change, {}, {"a": "data"}, []),
        (change, {"a": {"b": "2"}}, {"a": "data"}, ["a"]),
        (Path.unlink, {"a": "1"}, {}, []),
        (Path.unlink, {"a": "2"}, {}, ["a"]),
        (lambda path: change(path.with_name("b")), {"b": "2"}, {"b": "data"}, ["b"]),
    ],
)
def test_files_that_a_program_has_changed_created_or_deleted_are_left_as_they_are(
    volume, program, then, left, conflicts
):
    place(volume, {"a": "1"})
    program(volume / "a")
    for _ in range(2):  # the user is told until it is put right
        assert place(volume, then) == conflicts
        assert files_in(volume) == left


@pytest.mark.parametrize(
    ("written", "then", "conflicts"),
    [
        ("a.db-wal", {"a.db": "2"}, ["a.db"]),
        ("a.db-wal", {}, []),
        ("a.db", {"a.db": "1", "a.db-shm": "2", "a.db-wal": "2"}, ["a.db-shm", "a.db-wal"]),
        ("a.db", {"a.db": "1", "a.db-journal": "2"}, ["a.db-journal"]),
    ],
)
def test_the_files_of_an_uploaded_database_are_never_mixed_with_those_written_by_a_task(
    volume, written, then, conflicts
):
    place(volume, {"a.db": "1"})
    change(volume / written)
    before = files_in(volume)
    assert place(volume, then) == conflicts
    assert files_in(volume) == before


def test_an_untouched_database_is_replaced_together_with_its_journal(volume):
    longest = "x" * 255
    for files in ({"a.db": "1", "a.db-wal": "1", longest: "1"}, {"a.db": "2", "a.db-wal": "2"}, {}):
        assert not place(volume, files)
        assert files_in(volume) == files


def test_a_folder_that_a_program_has_deleted_is_not_created_again(volume):
    place(volume, {"install": {"a": "1"}})
    shutil.rmtree(volume / "install")
    assert not place(volume, {"install": {"a": "1"}})
    assert place(volume, {"install": {"a": "2"}}) == ["install"]
    assert not files_in(volume)


@pytest.mark.parametrize("in_use", [False, True])
def test_a_conflict_ends_when_the_user_copies_the_new_file_in_and_later_versions_apply(
    volume, in_use
):
    place(volume, {"a": "1"})
    change(volume / "a")
    assert place(volume, {"a": "2"})
    (volume / "a").unlink()
    (volume / "a").write_text("2")
    assert not place(volume, {"a": "2"}, in_use=in_use)
    assert details(volume / "a") == (501, 0o644)
    assert not place(volume, {"a": "3"})
    assert files_in(volume) == {"a": "3"}


def test_a_file_can_replace_a_folder_and_the_reverse_unless_the_folder_has_data(volume):
    place(volume, {"a": "1", "b": {"x": "1"}, "c": {"x": "1"}})
    change(volume / "c/own")
    assert place(volume, {"a": {"x": "2"}, "b": "2", "c": "2"}) == ["c"]
    assert files_in(volume) == {"a": {"x": "2"}, "b": "2", "c": {"own": "data"}}


def test_a_single_file_cannot_take_the_place_of_a_whole_volume(volume):
    place(volume, {"a": "1"})
    with pytest.raises(IsADirectoryError, match="needs a subpath"):
        place(volume, "text")
    assert files_in(volume) == {"a": "1"}


def test_a_disk_error_at_the_removal_of_a_folder_is_not_taken_for_a_conflict(volume, monkeypatch):
    place(volume, {"a": {"b": "1"}})
    with monkeypatch.context() as patch:
        patch.setattr(os, "rmdir", mock.Mock(side_effect=OSError(errno.EIO, "the disk fails")))
        with pytest.raises(OSError, match="the disk fails"):
            place(volume, {"a": "2"})
    assert not place(volume, {"a": "2"})
    assert files_in(volume) == {"a": "2"}


def test_a_program_that_chowns_its_folder_keeps_it_and_still_gets_new_versions(volume):
    place(volume, {"a": "1"})
    for path in (volume, volume / "a"):
        os.chown(path, 999, 999)
        path.chmod(0o700)
    place(volume, {"a": "2"})
    assert files_in(volume) == {"a": "2"}
    assert details(volume) == details(volume / "a") == (999, 0o700)


def test_a_new_mode_or_owner_is_applied_but_not_to_a_folder_with_data(volume):
    files = {"run": "1", "data": {}, "empty": {}}
    place(volume, files)
    change(volume / "data/own")
    place(volume, files, uid=2000, mode=0o755)
    assert details(volume / "run") == (2000, 0o755)
    assert [details(volume / name)[0] for name in ("data", "empty")] == [501, 2000]


def test_a_new_volume_gets_its_owner_even_if_a_subpath_was_created_in_it_first(volume):
    placing.make_subpath(volume, "a/b", None)
    place(volume, {}, owner=Owner(33))
    assert details(volume) == (33, 0o750)


def test_files_that_were_in_the_volume_before_any_archive_are_never_replaced_or_removed(volume):
    change(volume / "a")
    assert place(volume, {"a": "1", "b": "1"}) == ["a"]
    assert not place(volume, {})
    assert files_in(volume) == {"a": "data"}
    assert details(volume)[0] == 0


def test_a_rollback_brings_the_old_files_back_but_an_old_task_that_restarts_does_not(volume):
    old, new = {"a": "1"}, {"a": "2", "b": "2"}
    place(volume, old, by="web.1")
    place(volume, old, by="worker.1", in_use=True)
    place(volume, new, by="web.1", in_use=True)
    assert not place(volume, old, by="worker.1", in_use=True)
    assert files_in(volume) == new
    place(volume, old, by="web.1", in_use=True)
    assert files_in(volume) == old


def test_an_old_task_that_restarts_does_not_undo_a_files_new_mode(volume):
    place(volume, {"run": "1"}, by="worker.1")
    place(volume, {"run": "1"}, by="web.1", in_use=True, mode=0o755)
    place(volume, {"run": "1"}, by="worker.1", in_use=True)
    assert details(volume / "run") == (501, 0o755)


def test_a_task_gets_its_own_version_of_the_files_if_no_other_task_uses_the_volume(volume):
    place(volume, {"a": "1"}, by="web.1")
    place(volume, {"a": "2"}, by="removed.1", in_use=True)
    place(volume, {"a": "1"}, by="web.1")
    assert files_in(volume) == {"a": "1"}


def test_a_restored_volume_still_knows_its_placed_files_and_gets_their_new_versions(
    volume, tmp_path
):
    place(volume, {"a": "1", "b": "1"})
    change(volume / "b")
    subprocess.run(["cp", "--archive", volume, tmp_path / "restored"], check=True)
    assert not place(tmp_path / "restored", {"a": "2", "b": "1"}, in_use=True)
    assert files_in(tmp_path / "restored") == {"a": "2", "b": "data"}


def test_placing_that_was_interrupted_is_completed_at_the_next_start(volume, monkeypatch):
    place(volume, {"a": "1", "b": "1"})
    rename = os.rename

    def fail_at_b(source, target, **folders):
        if target == "b":
            raise OSError
        rename(source, target, **folders)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", fail_at_b)
        with pytest.raises(OSError):  # noqa: PT011
            place(volume, {"a": "2", "b": "2"})
    assert not place(volume, {"a": "2", "b": "2"}, in_use=True)
    assert files_in(volume) == {"a": "2", "b": "2"}


def test_a_singly_mounted_file_is_updated_with_its_folder_and_restored_if_it_is_deleted(volume):
    place(volume, "1", at="conf/a")
    assert not place(volume, {"conf": {"a": "2"}}, by="other.1")
    assert files_in(volume) == {"conf": {"a": "2"}}
    (volume / "conf/a").unlink()
    place(volume, "1", at="conf/a", in_use=True)
    assert files_in(volume) == {"conf": {"a": "1"}}


def test_a_folder_with_the_most_files_allowed_can_be_placed_by_many_replicas(volume):
    files = {str(number): "" for number in range(MAX_PLACED)}
    for number in range(40):
        place(volume, files, by=f"web.{number}")
    assert files_in(volume) == files


def test_placing_never_follows_a_containers_links_out_of_the_volume(volume, tmp_path):
    outside = tmp_path / "outside"
    (outside / "a").write_text("1")
    place(volume, {"a": "1", "folder": {"a": "1"}, "old": {"a": "1"}})
    for name in ("folder", "old"):
        shutil.rmtree(volume / name)
        (volume / name).symlink_to(outside)
    (volume / "a").unlink()
    for name in ("a", ".swarmlet-unfinished"):
        (volume / name).symlink_to(outside / "a")
    os.mkfifo(volume / "pipe")
    conflicts = place(volume, {"a": "2", "folder": {"a": "2"}, "new": "2", "pipe": "2"})
    assert conflicts == ["a", "folder", "pipe"]
    assert files_in(outside) == {"a": "1"}
    assert details(outside)[0] == details(outside / "a")[0] == 0


@pytest.mark.parametrize("subpath", ["..", "a/../../outside", "link", "link/new", "/new"])
def test_a_subpath_cannot_leave_its_volume(volume, tmp_path, subpath):
    (volume / "link").symlink_to(tmp_path / "outside")
    for attempt in (
        lambda: placing.make_subpath(volume, subpath, None),
        lambda: place(volume, {"a": "1"}, at=subpath),
        lambda: placing.opened_subpath(volume, subpath).__enter__(),
    ):
        with pytest.raises(OSError, match="it leads out of the volume"):
            attempt()
    assert not files_in(tmp_path / "outside")


@pytest.mark.parametrize("path", [("link",), ("link", "new")])
def test_a_link_that_appears_after_the_check_of_a_subpath_is_not_followed(
    volume, tmp_path, monkeypatch, path
):
    (volume / "link").symlink_to(tmp_path / "outside")
    monkeypatch.setattr(placing, "_resolved", lambda *_: path)
    with pytest.raises(OSError, match="symbolic links"), placing.opened_subpath(volume, "link"):
        pass
    with pytest.raises(NotADirectoryError):
        place(volume, {"a": "1"}, at="link")
    assert not files_in(tmp_path / "outside")


def test_a_very_long_chain_of_symlinks_in_a_subpath_raises_an_oserror(volume):
    for number in range(1500):
        (volume / str(number)).symlink_to(str(number + 1))
    with pytest.raises(OSError), placing.opened_subpath(volume, "0"):  # noqa: PT011
        pass
