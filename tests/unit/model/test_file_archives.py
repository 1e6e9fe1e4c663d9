"""Archives in secrets: what travels, and what a node refuses to unpack."""

import gzip
import io
import tarfile

import pytest
from swarmlet.model.file_archives import (
    MAX_PLACED,
    MAX_UNPACKED,
    ArchiveEntry,
    EntryKind,
    pack_archive,
    read_archive,
    require_placeable,
)

TOP = ArchiveEntry((), EntryKind.FOLDER, 0o750, 1000, 1001)
LONG = "ä" * 120


def member(name, kind=tarfile.REGTYPE, data=b"", **fields):
    header = tarfile.TarInfo(name)
    header.type = kind
    header.size = len(data)
    for field, value in fields.items():
        setattr(header, field, value)
    return header, data


def tar_of(*members, form=tarfile.PAX_FORMAT):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", format=form) as archive:
        for header, data in members:
            archive.addfile(header, io.BytesIO(data))
    return output.getvalue()


def test_a_packed_folder_is_read_back_unchanged_and_the_order_of_entries_does_not_matter():
    entries = [
        TOP,
        ArchiveEntry(("empty",), EntryKind.FOLDER, 0o1777),
        ArchiveEntry(("link",), EntryKind.LINK, 0o777, data=f"../{LONG}".encode()),
        ArchiveEntry(("nothing",), EntryKind.FILE, 0o600, 3_000_000_000),
        ArchiveEntry((LONG,), EntryKind.FILE, 0o755, data=bytes(range(256)) * 4),
    ]
    assert read_archive(pack_archive(entries)) == entries
    assert pack_archive(reversed(entries)) == pack_archive(entries)


def test_a_single_file_differs_from_a_folder_with_one_file():
    file = ArchiveEntry((), EntryKind.FILE, 0o640, data=b"x")
    assert read_archive(pack_archive([file])) == [file]
    folder = [TOP, file._replace(path=("file",))]
    assert read_archive(pack_archive(folder)) == folder


@pytest.mark.parametrize("form", [tarfile.PAX_FORMAT, tarfile.GNU_FORMAT])
def test_an_archive_of_tar_gets_its_missing_folders_and_copies_for_hard_links(form):
    data = tar_of(
        member(f"a/{LONG}", data=b"x", mode=0o6755),
        member("b", tarfile.LNKTYPE, linkname=f"a/{LONG}"),
        form=form,
    )
    assert [(entry.path, entry.mode, entry.data) for entry in read_archive(data)] == [
        ((), 0o755, b""),
        (("a",), 0o755, b""),
        (("a", LONG), 0o755, b"x"),  # and is no longer setuid
        (("b",), 0o755, b"x"),
    ]


BAD = {
    "leaves its folder": lambda: tar_of(member("a/../../b")),
    '"/etc/a" leaves': lambda: tar_of(member("/etc/a")),
    '"a" would have to be a folder': lambda: tar_of(
        member("a", tarfile.SYMTYPE, linkname="/etc"), member("a/b")
    ),
    '"." would have to be a folder': lambda: tar_of(member(".", tarfile.SYMTYPE, linkname="/")),
    '"disk" is no file': lambda: tar_of(member("disk", tarfile.BLKTYPE)),
    '"hard" is no file': lambda: tar_of(member("hard", tarfile.LNKTYPE, linkname="etc/shadow")),
    "twice": lambda: tar_of(member("a"), member("./a")),
    "folders deep": lambda: tar_of(member("a/" * 65)),
    "no valid owner": lambda: tar_of(member("a", uid=2**32), form=tarfile.GNU_FORMAT),
    "no whole tar file": lambda: b"password",
    "ends early": lambda: tar_of(member("a", data=bytes(5000)))[:2048],
    "damaged gzip": lambda: b"\x1f\x8b" + bytes(40),
    "larger than 32": lambda: gzip.compress(bytes(MAX_UNPACKED + 1), compresslevel=1),
    "when it is unpacked": lambda: tar_of(
        member("a", data=bytes(MAX_UNPACKED // 64)),
        *(member(str(number), tarfile.LNKTYPE, linkname="a") for number in range(64)),
    ),
}


@pytest.mark.parametrize("reason", BAD)
def test_an_archive_that_could_harm_a_node_or_is_damaged_is_refused(reason):
    with pytest.raises(ValueError, match=reason):
        read_archive(BAD[reason]())


def test_a_folder_with_too_many_entries_cannot_be_placed_into_a_volume():
    files = [ArchiveEntry(("a", str(n)), EntryKind.FILE, 0o644) for n in range(MAX_PLACED + 1)]
    require_placeable([TOP, *files[1:]])
    with pytest.raises(ValueError, match='its folder "a" has 251 entries'):
        require_placeable([TOP, *files])
