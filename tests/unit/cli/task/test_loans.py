"""What comes back from a one-off to a folder that it has borrowed."""

import io
import os
import tarfile

import pytest
from swarmlet.cli.common import archives
from swarmlet.cli.errors import CliError
from swarmlet.cli.task.loans import Loan
from swarmlet.model.naming import DATA_MARKS
from swarmlet.model.one_offs import LentPath


@pytest.fixture
def lent(tmp_path):
    """A loan that has been sent, its folder here, and its copy in the one-off."""
    here = tmp_path / "here"
    here.mkdir()
    for name in ("old", "notes", "mounted"):
        (here / name).write_text("first")
    loan = Loan(here, LentPath("/backup"), pytest.fail, covered=[here / "mounted"])
    there = tmp_path / "there"
    there.mkdir()
    with tarfile.open(fileobj=io.BytesIO(b"".join(loan.pack()))) as archive:
        unpacker = archives.Unpacker(there, "", is_named=False, keeps_owners=False, warn=print)
        unpacker.unpack(archive)
    return loan, here, there


def archive_of(folder):
    return archives.pack(folder, "backup", keeps_owners=False, warn=pytest.fail)


def contents(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


def test_a_one_offs_changes_are_copied_back_except_those_of_a_nested_mount(lent):
    loan, here, there = lent
    assert not (there / "mounted").exists()
    (there / "mounted").write_text("a secret")
    (there / "old").rename(there / "new")
    loan.take_back(archive_of(there))
    assert contents(here) == {"new": "first", "notes": "first", "mounted": "first"}


def test_a_local_edit_during_a_one_off_survives_when_its_files_are_copied_back(lent):
    loan, here, there = lent
    (there / "old").unlink()
    for name in ("old", "notes"):
        (here / name).write_text("edited")
    loan.take_back(archive_of(there))
    assert contents(here) == {"old": "edited", "notes": "edited", "mounted": "first"}


def test_no_local_file_is_removed_if_the_copy_back_from_a_one_off_breaks_off(lent):
    loan, here, there = lent
    (there / "old").unlink()

    def broken():
        yield from archive_of(there)
        raise EOFError

    with pytest.raises(EOFError):
        loan.take_back(broken())
    assert (here / "old").exists()


def test_a_changed_file_is_copied_back_although_its_size_and_time_are_the_same(lent):
    loan, here, there = lent
    untouched = (here / "notes").stat().st_mtime_ns
    time = (there / "old").stat().st_mtime
    (there / "old").write_text("other")
    os.utime(there / "old", (time, time))
    loan.take_back(archive_of(there))
    assert (here / "old").read_text() == "other"
    assert (here / "notes").stat().st_mtime_ns == untouched


def headers(*entries):
    """An archive of empty files, and of links that are written as ``NAME>TARGET``."""
    for text in entries:
        entry = tarfile.TarInfo()
        entry.name, _, entry.linkname = text.partition(">")
        entry.type = tarfile.SYMTYPE if entry.linkname else tarfile.REGTYPE
        yield entry.tobuf()
    yield bytes(2 * tarfile.BLOCKSIZE)


@pytest.mark.parametrize(
    "entries",
    [["backup>/mnt/backup"], ["backup/../there/escaped"], ["backup/up>..", "backup/up/escaped"]],
)
def test_no_link_or_name_from_a_container_removes_files_or_leaves_the_folder(lent, entries):
    loan, here, _ = lent
    with pytest.raises(CliError):
        loan.take_back(headers(*entries))
    assert (here / "old").exists()
    assert not list(here.parent.glob("**/escaped"))


def test_files_copied_back_from_a_container_cannot_overwrite_the_marker_files(lent):
    loan, here, _ = lent
    loan.take_back(headers(f"backup/{DATA_MARKS}>.."))
    assert not (here / DATA_MARKS).exists()
