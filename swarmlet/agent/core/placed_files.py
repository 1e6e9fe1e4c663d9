"""The record of the files that were placed into a volume, and which of them may be replaced.

The rule is dpkg's for configuration files: a file changes only while it is as it was placed. What a
program has changed, made or deleted is its data.
"""

import enum
import hashlib
from typing import Final, NamedTuple

from swarmlet.model.file_archives import EntryKind

# A record is an extended attribute, so it has room only for short digests. They need not withstand
# a forger: whoever can write a volume's files could as well delete them.
_KEY: Final = 5
_CONTENT: Final = 5
_DETAILS: Final = 3
_LINE: Final = _KEY + _CONTENT + _DETAILS


class Placed(NamedTuple):
    """The digests that a file, link or folder had when it was unpacked into a volume.

    ``details`` stands for a file's mode and owner, and for everything below a folder.
    """

    content: bytes
    details: bytes = bytes(_DETAILS)


#: What was placed, by :func:`key_of` its name.
Record = dict[bytes, Placed]


def _digest(data: bytes, size: int) -> bytes:
    return hashlib.sha256(data).digest()[:size]


def key_of(name: str) -> bytes:
    return _digest(name.encode(errors="surrogateescape"), _KEY)


def content_of(kind: EntryKind, data: bytes = b"") -> bytes:
    """The digest of an archive entry's type and content.

    Mode and owner are left out, because many programs chown their folder at each start.
    """
    return _digest(kind.value + data, _CONTENT)


def details_of(*values: object) -> bytes:
    return _digest(repr(values).encode(), _DETAILS)


FOLDER: Final = content_of(EntryKind.FOLDER)

#: The content of what no archive can hold, such as a socket.
FOREIGN: Final = bytes(_CONTENT)


def encode(record: Record) -> bytes:
    return b"".join(key + placed.content + placed.details for key, placed in record.items())


def decode(data: bytes) -> Record:
    """Parse the record of the files that were unpacked into a volume.

    This never fails, because a container can overwrite the record with any bytes.
    """
    lines = (data[start : start + _LINE] for start in range(0, len(data) - _LINE + 1, _LINE))
    return {line[:_KEY]: Placed(line[_KEY:-_DETAILS], line[-_DETAILS:]) for line in lines}


class FileVerdict(enum.Enum):
    #: The volume has the archive's content already.
    EQUAL = enum.auto()
    WRITE = enum.auto()
    #: Only a program has changed it.
    KEEP = enum.auto()
    #: Both a program and the archive have changed it. It is kept, and the user is told.
    CONFLICT = enum.auto()


def judge(wanted: bytes, placed: bytes | None, present: bytes | None) -> FileVerdict:
    """Decide whether to write a file, from its digests in archive, record and volume.

    None stands for a file that is absent.
    """
    if present == wanted:
        return FileVerdict.EQUAL  # also after a crash between a file and its record
    if present == placed:
        return FileVerdict.WRITE
    if wanted == placed:
        return FileVerdict.KEEP
    return FileVerdict.CONFLICT


#: What is appended to the name of a database, for a journal that holds commits until a checkpoint.
COMMIT_JOURNALS: Final = ("-wal", ".wal")

#: The same for a journal that undoes the half of a commit which a crash has left.
ROLLBACK_JOURNAL: Final = "-journal"

_JOURNALS: Final = (*COMMIT_JOURNALS, ROLLBACK_JOURNAL, "-shm")


def partners_of(name: str) -> list[str]:
    """The names of the files that belong with this one if it is a database or its journal."""
    database = next((name.removesuffix(end) for end in _JOURNALS if name.endswith(end)), name)
    files = (database, *(database + suffix for suffix in _JOURNALS))
    return [file for file in files if file and file != name]
