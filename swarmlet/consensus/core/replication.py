"""Log replication: a follower's progress, how entries fit its log, and logs that have forked.

PySyncObj sends without limit and steps back with each acknowledgement; here a window bounds what is
in flight, so that neither a slow follower nor a large snapshot fills memory.
"""

import zlib
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from swarmlet.consensus.core.entries import REGULAR, LogEntry
from swarmlet.consensus.core.messages import AppendEntries, SnapshotChunk
from swarmlet.consensus.core.wal import LogPosition, Wal
from swarmlet.errors import RolledBack

# --- progress of followers ----------------------------------------------------------------------

#: The limit on bytes of commands in one message, and so in one sync and one TLS write.
MESSAGE_BYTES: Final = 1 << 20
#: The limit on unacknowledged bytes for one follower; beyond it only heartbeats are sent.
WINDOW_BYTES: Final = 8 << 20
#: The limit on unacknowledged messages: many small ones cost as much as a few large ones.
WINDOW_MESSAGES: Final = 256

CHUNK_BYTES: Final = 256 << 10
#: Chunks of a snapshot in flight at once: 2 MiB keep a 100 ms link busy at 20 MB/s.
WINDOW_CHUNKS: Final = 8


class SnapshotTransfer:
    """A snapshot being sent to a follower. It keeps its bytes, so a newer one cannot restart it."""

    def __init__(self, mark: LogPosition, blob: bytes) -> None:
        self.mark = mark
        self.blob = blob
        self._acked = 0
        self._sent = 0
        self._progressed = True

    def next_chunk(self) -> tuple[int, bytes] | None:
        """Return (offset, data) if the window has room."""
        if self._sent >= min(len(self.blob), self._acked + WINDOW_CHUNKS * CHUNK_BYTES):
            return None
        offset = self._sent
        data = self.blob[offset : offset + CHUNK_BYTES]
        self._sent = offset + len(data)
        return offset, data

    def acknowledge(self, received: int) -> None:
        """Record how many bytes the follower has; if it has lost some, resend from there."""
        if received > self._acked:
            self._acked, self._progressed = min(received, len(self.blob)), True
            self._sent = max(self._sent, self._acked)
        elif received < self._acked:
            self._acked = self._sent = received

    def rewind_if_stuck(self) -> None:
        """Resend from the last acknowledged byte if there was no progress since the last call."""
        if not self._progressed:
            self.rewind()
        self._progressed = False

    def rewind(self) -> None:
        self._sent = self._acked


class Progress:
    """The leader's record of one follower: entries in flight, and any snapshot transfer."""

    def __init__(self) -> None:
        self.transfer: SnapshotTransfer | None = None
        self._in_flight: deque[tuple[int, int]] = deque()
        self._bytes = 0
        #: When the follower found acknowledged entries missing, by its own clock; else 0.
        self.regressed = 0.0
        #: Whether the follower reports that a majority can dial it.
        self.dialled = True

    def has_room(self) -> bool:
        """Whether more entries may be sent before an acknowledgement."""
        return self._bytes < WINDOW_BYTES and len(self._in_flight) < WINDOW_MESSAGES

    def record_sent(self, entries: list[LogEntry]) -> None:
        size = sum(len(entry[0]) for entry in entries)
        self._in_flight.append((entries[-1][1], size))
        self._bytes += size

    def acknowledge(self, index: int) -> None:
        """Remove the entries up to ``index`` from the window: the follower has them."""
        self.regressed = 0.0
        while self._in_flight and self._in_flight[0][0] <= index:
            self._bytes -= self._in_flight.popleft()[1]
        if self.transfer is not None and index >= self.transfer.mark.index:
            self.transfer = None

    def reset_inflight(self) -> None:
        """Empty the window, after a new connection or a rejected append."""
        self._in_flight.clear()
        self._bytes = 0
        if self.transfer is not None:
            self.transfer.rewind()


# --- log matching -------------------------------------------------------------------------------
# In stock PySyncObj, a late or short append truncates acknowledged entries that do not conflict
# with it, and repair goes back one entry for each round trip. Here, matching entries are removed
# from the append first, an acknowledgement covers only what was compared, and a conflict names the
# first index of its term. A follower detects lost entries from the leader's ``acked`` index.


_OLD_COPY_HINT: Final = "this manager, or most of the others, started from an older copy of a disk"


class AppendMatch(NamedTuple):
    """A leader's append, checked against the follower's log before PySyncObj receives it.

    ``matched``: the last index known to equal the leader's. ``hint``: where to retry on a mismatch.
    """

    prev_index: int
    prev_term: int
    entries: list[LogEntry]
    matched: int
    hint: int | None


def has_lost_entries(wal: Wal, term: int, message: AppendEntries | SnapshotChunk) -> bool:
    """Whether this log lacks entries that it acknowledged to the leader that sent ``message``.

    Entries are acknowledged only once they are on disk, and are not overwritten in that term. So
    the cause is never a delay, reordering or restart: the disk lost synced data or was exchanged,
    or the acknowledgement came from an earlier member of the same name.
    """
    if not message.acked:
        return False
    if term < message.term or wal.last < message.acked:
        return True
    if isinstance(message, SnapshotChunk) or not wal.first <= message.prev_index <= message.acked:
        return False
    return wal.at(message.prev_index)[2] != message.prev_term


def match_append(wal: Wal, commit: int, message: AppendEntries) -> AppendMatch:
    """Fit a leader's append to this log; raise RolledBack if it contradicts what is committed."""
    prev, prev_term, entries = message.prev_index, message.prev_term, message.entries
    end = prev + len(entries)
    if prev < wal.first:  # older than anything held: a snapshot covers it, so it is the leader's
        entries = [entry for entry in entries if entry[1] > wal.first]
        prev, prev_term = wal.first, wal.at(wal.first)[2]
    if prev > wal.last:
        return AppendMatch(prev, prev_term, [], commit, wal.last + 1)
    if wal.at(prev)[2] != prev_term:
        return AppendMatch(prev, prev_term, [], commit, _conflict(wal, commit, prev))
    checksum = entry_checksum(wal, prev) if message.prev_checksum else 0
    _require_same_entry(is_same=checksum in (0, message.prev_checksum))
    matched = 0
    while matched < len(entries) and _has_entry(wal, entries[matched]):
        command, index, _ = entries[matched]
        _require_same_entry(is_same=wal.at(index)[0] == command)
        matched += 1
    prev += matched
    entries = entries[matched:]
    if not entries and wal.last > prev:
        prev = wal.last  # nothing contradicts the rest of the log: keep it
    elif prev < commit:
        raise RolledBack(
            f"the leader would remove entries that are committed here: {_OLD_COPY_HINT}"
        )
    return AppendMatch(prev, wal.at(prev)[2], entries, max(end, commit), None)


def entry_checksum(wal: Wal, index: int) -> int:
    """The CRC of a log entry's command; 0 for the oldest entry, which may be compacted."""
    return 0 if index == wal.first else zlib.crc32(wal.at(index)[0])


def _require_same_entry(*, is_same: bool) -> None:
    """Raise RolledBack if the leader has a different log entry with the same index and term."""
    if not is_same:
        raise RolledBack(
            f"the leader has another entry of the same index and term: {_OLD_COPY_HINT}"
        )


def _has_entry(wal: Wal, entry: LogEntry) -> bool:
    return entry[1] <= wal.last and wal.at(entry[1])[2] == entry[2]


def _conflict(wal: Wal, commit: int, index: int) -> int:
    """The index to retry at after a log mismatch: the conflicting term's first uncommitted one."""
    if index <= commit:
        raise RolledBack(f"a committed entry differs from the leader's: {_OLD_COPY_HINT}")
    term = wal.at(index)[2]
    while index > commit + 1 and wal.at(index - 1)[2] == term:
        index -= 1
    return index


# --- forks --------------------------------------------------------------------------------------
# A split cluster: one manager continued alone, and a majority of the others came back without it.
#
# That manager continues in a term far above the others', and records the last term that they share:
# the fork (docs/design/consensus.md). An entry of a later term that is not in its own log was
# written by the others since, and may have been acknowledged to a client.

#: The number of terms that a forced new cluster skips. Entries are identified by index and term,
#: and the others may have used terms that the surviving member never saw.
FORCED_TERM_GAP: Final = 1 << 20


def generation_of(term: int) -> int:
    """The generation of a term: how many forced new clusters came before it."""
    return term // FORCED_TERM_GAP


def fork_term(forks: Sequence[int], term: int) -> int | None:
    """The last term before the forced new cluster that excluded a member in ``term``, or None."""
    return next((fork for fork in forks if term < fork + FORCED_TERM_GAP), None)


def has_own_writes(wal: Wal, fork: int) -> bool:
    """Whether a log, or possibly its snapshot, has writes from after a split in term ``fork``."""
    for position in reversed(range(len(wal))):
        command, _, term = wal[position]
        if term <= fork:
            return False
        if command[0] == REGULAR:
            return True
    return True
