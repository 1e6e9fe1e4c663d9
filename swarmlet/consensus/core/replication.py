"""Log replication: a follower's progress, how entries fit its log, and logs that have forked.

PySyncObj sends without limit and steps back with each acknowledgement; here a window bounds what is
under way, so that neither a slow follower nor a large snapshot fills memory.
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

#: Bytes of commands in one message: a sync and a TLS write of sensible size.
MESSAGE_BYTES: Final = 1 << 20
#: Bytes unacknowledged towards one follower before only heartbeats go out.
WINDOW_BYTES: Final = 8 << 20
#: Messages unacknowledged: many small ones are as bad as few large ones.
WINDOW_MESSAGES: Final = 256

CHUNK_BYTES: Final = 256 << 10
#: Chunks of a snapshot under way at once: 2 MiB keep a 100 ms link busy at 20 MB/s.
WINDOW_CHUNKS: Final = 8


class SnapshotTransfer:
    """One snapshot being sent. It keeps its own bytes: a newer one must not restart it."""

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
        """Note how far the follower is; one that lost its beginning starts again."""
        if received > self._acked:
            self._acked, self._progressed = min(received, len(self.blob)), True
            self._sent = max(self._sent, self._acked)
        elif received < self._acked:
            self._acked = self._sent = received

    def rewind_if_stuck(self) -> None:
        """Rewind if nothing moved since the last heartbeat."""
        if not self._progressed:
            self.rewind()
        self._progressed = False

    def rewind(self) -> None:
        """Send again from the last acknowledged byte."""
        self._sent = self._acked


class Progress:
    """One follower, as its leader sees it."""

    def __init__(self) -> None:
        self.transfer: SnapshotTransfer | None = None
        self._flight: deque[tuple[int, int]] = deque()
        self._bytes = 0
        #: When the follower found, by its clock, that it lacks what it acknowledged; else 0.
        self.regressed = 0.0
        #: Whether a majority can dial the follower, as it says.
        self.dialled = True

    def has_room(self) -> bool:
        """Whether more entries may be sent before an acknowledgement."""
        return self._bytes < WINDOW_BYTES and len(self._flight) < WINDOW_MESSAGES

    def record_sent(self, entries: list[LogEntry]) -> None:
        """Count entries that went out."""
        size = sum(len(entry[0]) for entry in entries)
        self._flight.append((entries[-1][1], size))
        self._bytes += size

    def acknowledge(self, index: int) -> None:
        """Entries up to ``index`` arrived."""
        self.regressed = 0.0
        while self._flight and self._flight[0][0] <= index:
            self._bytes -= self._flight.popleft()[1]
        if self.transfer is not None and index >= self.transfer.mark.index:
            self.transfer = None

    def reset_inflight(self) -> None:
        """Forget what was under way: a new connection, or the follower asks for something else."""
        self._flight.clear()
        self._bytes = 0
        if self.transfer is not None:
            self.transfer.rewind()


# --- log matching -------------------------------------------------------------------------------
# How a leader's entries fit a follower's log: the rule that PySyncObj gets wrong.
#
# Stock, a late or short append cuts acknowledged entries that do not conflict with it, and repair
# goes back one entry a round trip. Here what matches is trimmed off first, an acknowledgement never
# covers more than was compared, and a conflict names the first index of its term. A follower that
# lacks what it acknowledged knows it by what its leader says of that.


_WHOSE_COPY: Final = "this manager, or most of the others, started from an older copy of a disk"


class AppendMatch(NamedTuple):
    """An append made harmless. ``hint`` is where the leader should start if it does not fit.

    ``matched`` is the last index known to be the leader's: what the ack and the commit may cover.
    """

    prev_index: int
    prev_term: int
    entries: list[LogEntry]
    matched: int
    hint: int | None


def has_lost_entries(wal: Wal, term: int, message: AppendEntries | SnapshotChunk) -> bool:
    """Whether this log lacks what it acknowledged to the very leader of ``message``.

    An acknowledgement leaves once the disk has the entries and the term; until that term is over
    nothing contradicts them, and a message of it can only name what was acknowledged before. So no
    delay, reordering or restart makes this true: only a disk that lied or was exchanged, or another
    member of the same name before this one.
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
        end = max(prev, end)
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
        raise RolledBack(f"the leader would remove entries that are committed here: {_WHOSE_COPY}")
    return AppendMatch(prev, wal.at(prev)[2], entries, max(end, commit), None)


def entry_checksum(wal: Wal, index: int) -> int:
    """What stands for the command of an entry; 0 for the first, whose command may be gone."""
    return 0 if index == wal.first else zlib.crc32(wal.at(index)[0])


def _require_same_entry(*, is_same: bool) -> None:
    """Index and term name one entry, unless a majority from old copies has used a term again."""
    if not is_same:
        raise RolledBack(f"the leader has another entry of the same index and term: {_WHOSE_COPY}")


def _has_entry(wal: Wal, entry: LogEntry) -> bool:
    return entry[1] <= wal.last and wal.at(entry[1])[2] == entry[2]


def _conflict(wal: Wal, commit: int, index: int) -> int:
    """Return the first index of the term that conflicts at ``index``, but nothing committed."""
    if index <= commit:
        raise RolledBack(f"a committed entry differs from the leader's: {_WHOSE_COPY}")
    term = wal.at(index)[2]
    while index > commit + 1 and wal.at(index - 1)[2] == term:
        index -= 1
    return index


# --- forks --------------------------------------------------------------------------------------
# A split cluster: one manager continued alone, and a majority of the others came back without it.
#
# Who goes on alone does so in a term far from any that the others know, and notes the last term
# that both share: its fork (docs/design/consensus.md). Whatever has a later term and is not of its
# own log was written by the others since, and may have been acknowledged to somebody.

#: Terms between the last one that a member knows and the one in which it goes on alone: entries
#: are told apart by index and term, and the others may have written some that it never heard of.
FORCED_TERM_GAP: Final = 1 << 20


def generation_of(term: int) -> int:
    """How often a member has gone on alone before a term."""
    return term // FORCED_TERM_GAP


def fork_term(forks: Sequence[int], term: int) -> int | None:
    """The last term that one who is in ``term`` shares with a cluster; None if it is of it."""
    return next((fork for fork in forks if term < fork + FORCED_TERM_GAP), None)


def has_own_writes(wal: Wal, fork: int) -> bool:
    """Whether a log holds commands of later terms than ``fork``, or held some: a snapshot may."""
    for position in reversed(range(len(wal))):
        command, _, term = wal[position]
        if term <= fork:
            return False
        if command[0] == REGULAR:
            return True
    return True
