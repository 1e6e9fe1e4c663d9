"""Snapshots: how one is encoded, sealed, kept on disk, and received in chunks.

A snapshot's plain form (as sent between managers, over TLS) is a header with format version
and CRC, then msgpack. On disk each member seals it with its own key. Files are named by index and
never overwritten, so one that is being taken and one that is being installed cannot collide.
"""

import re
import struct
import zlib
from collections.abc import Callable
from typing import Final, NamedTuple

import msgpack

from swarmlet.consensus.core.entries import TooNew, concatenate, pack_with_blob
from swarmlet.consensus.core.sessions import SessionSnapshot
from swarmlet.consensus.core.wal import LogPosition, RaftConfiguration
from swarmlet.consensus.disk import Disk
from swarmlet.errors import JOIN_ANEW, Damaged
from swarmlet.security.sealed import open_blob, seal_blob

FORMAT: Final = 1
_MAGIC: Final = b"SWARMSNP"
#: magic, format, crc32 of the body. Also the plain start of the sealed file, with crc32 0.
_HEADER: Final = struct.Struct(">8sHI")
_NAME: Final = re.compile(r"snapshot-\d{16}")


class RaftSnapshot(NamedTuple):
    """The whole replicated state at the log position ``mark``."""

    mark: LogPosition
    configuration: RaftConfiguration
    sessions: list[SessionSnapshot]
    state: bytes


def encode_snapshot(snapshot: RaftSnapshot) -> bytes:
    """Encode a snapshot, unencrypted, as it is sent to other managers."""
    mark, configuration = snapshot.mark, snapshot.configuration
    fields = [mark.index, mark.term, configuration.index, configuration.members, snapshot.sessions]
    body = pack_with_blob(fields, snapshot.state)
    return concatenate(_HEADER.pack(_MAGIC, FORMAT, zlib.crc32(body)), body)


def decode_snapshot(blob: bytes) -> RaftSnapshot:
    """Decode and verify a snapshot. Raises Damaged or TooNew."""
    body = memoryview(blob)[_HEADER.size :]
    if _version(blob) > FORMAT:
        raise TooNew("a snapshot", _version(blob))
    if zlib.crc32(body) != _HEADER.unpack_from(blob)[2]:
        raise Damaged("a snapshot fails its checksum", advice=JOIN_ANEW)
    index, term, config_index, members, sessions, state = msgpack.unpackb(
        body, use_list=False, max_bin_len=len(blob)
    )
    configuration = RaftConfiguration(config_index, tuple(members))
    return RaftSnapshot(LogPosition(index, term), configuration, list(sessions), state)


def _version(blob: bytes) -> int:
    if len(blob) < _HEADER.size or not blob.startswith(_MAGIC):
        raise Damaged("a snapshot has no header", advice=JOIN_ANEW)
    version: int = _HEADER.unpack_from(blob)[1]
    return version


def reseal_snapshot(raw: bytes, *, old: bytes, new: bytes) -> bytes:
    """Re-encrypt a snapshot file with key ``new``. Raises Damaged if ``old`` is not its key."""
    header = raw[: _HEADER.size]
    blob = open_blob(old, raw[_HEADER.size :], context=header)
    return header + seal_blob(new, blob, context=header)


class SnapshotStore:
    """The newest snapshot, in memory and on disk."""

    def __init__(self, disk: Disk, key: bytes) -> None:
        self._disk = disk
        #: The encryption key of the files.
        self.key = key
        self.blob: bytes | None = None
        self.mark = LogPosition(0, 0)
        self.configuration = RaftConfiguration(0, ())

    def load(self) -> RaftSnapshot | None:
        """Read the newest snapshot. Never an older one: the log may not reach back to it."""
        names = [name for name in self._disk.names() if _NAME.fullmatch(name)]
        if not names:
            return None
        try:
            blob = self._unseal(self._disk.read(names[-1]))
            snapshot = decode_snapshot(blob)
        except TooNew:
            raise
        except Damaged as exc:
            raise Damaged(f"{names[-1]}: {exc.message}", advice=JOIN_ANEW) from exc
        self._disk.sync(names[-1:])
        self.adopt(snapshot, blob)
        return snapshot

    def adopt(self, snapshot: RaftSnapshot, blob: bytes) -> None:
        """Make a snapshot the newest one in memory; :meth:`save` writes it to disk."""
        self.blob, self.mark, self.configuration = blob, snapshot.mark, snapshot.configuration

    def save(self, mark: LogPosition, blob: bytes) -> None:
        """Write a snapshot and drop older ones. Blocks; runs in a worker thread."""
        name = f"snapshot-{mark.index:016d}"
        header = _HEADER.pack(_MAGIC, FORMAT, 0)
        self._disk.replace(name, concatenate(header, seal_blob(self.key, blob, context=header)))
        for old in self._disk.names():
            if _NAME.fullmatch(old) and old < name:
                self._disk.remove(old)

    def _unseal(self, raw: bytes) -> bytes:
        if _version(raw) > FORMAT:
            raise TooNew("a snapshot", _version(raw))
        return open_blob(self.key, raw[_HEADER.size :], context=raw[: _HEADER.size])


class SavedSnapshot(NamedTuple):
    snapshot: RaftSnapshot
    blob: bytes


def take_snapshot(
    store: SnapshotStore, snapshot: RaftSnapshot, encode: Callable[[], bytes]
) -> SavedSnapshot:
    """Encode a copy of the state and save it as a snapshot. Blocks; runs in a worker thread."""
    full = snapshot._replace(state=encode())
    blob = encode_snapshot(full)
    store.save(full.mark, blob)
    return SavedSnapshot(full._replace(state=b"", sessions=[]), blob)


class SnapshotReceiver:
    """Assembles an incoming snapshot. Accepts only consecutive chunks of the same snapshot."""

    def __init__(self) -> None:
        self._mark: LogPosition | None = None
        self._buffer = bytearray()

    def feed(self, mark: LogPosition, offset: int, data: bytes) -> int:
        """Add a chunk if it is the next one, and return the number of bytes received so far."""
        if mark != self._mark:
            self._mark, self._buffer = mark, bytearray()
        if offset == len(self._buffer):
            self._buffer += data
        return len(self._buffer)

    def complete(self) -> bytes:
        """Return the assembled snapshot, and reset the receiver."""
        blob, self._buffer, self._mark = bytes(self._buffer), bytearray(), None
        return blob
