"""The Raft log: its entries in memory, and the records that are not yet on disk.

The disk holds a sequence of records: an entry was added, the log was truncated, term and vote
changed, a snapshot replaced the log. Nothing is rewritten in place; a segment is deleted once a
snapshot covers it. The commit index is written along with other records and at shutdown. So after a
crash, a member knows all but the last commits, and learns the rest from the leader.

After a failed sync the kernel treats the unwritten pages as clean. The next process can read them
until the machine loses power, and its own sync succeeds without writing. So a start does not trust
what it reads: unless a later write proves that everything was synced, the whole log is rewritten to
a new file before any message that relies on it is sent.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, overload

import msgspec

from swarmlet.consensus.core.entries import NO_OP_COMMAND, LogEntry, decode_members
from swarmlet.consensus.core.segments import ALL, ENTRY, SegmentWriter, WalRecord, load_segments
from swarmlet.consensus.disk import Disk
from swarmlet.errors import JOIN_ANEW, Damaged

_CUT: Final = 1
_VOTE: Final = 2
_RESET: Final = 3
_COMMIT: Final = 4
_FORK: Final = 5

#: With this many segments, a start merges them into one. Each start that writes adds a segment.
MANY_SEGMENTS: Final = 16


class LogPosition(msgspec.Struct, frozen=True):
    index: int
    term: int


class RaftConfiguration(msgspec.Struct, frozen=True):
    """The voters, and the index of the entry that named them."""

    index: int
    members: tuple[str, ...]


class Wal:
    """The write-ahead log, with the methods that PySyncObj calls on its journal."""

    def __init__(self, disk: Disk, key: bytes) -> None:
        loaded = load_segments(disk, key)
        self._writer = SegmentWriter(disk, key, loaded.segments)
        #: Differs from that of every earlier start that wrote to this disk.
        self.life = 1 + (loaded.segments[-1].number if loaded.segments else 0)
        self.empty_disk = not loaded.segments
        self.torn = loaded.torn
        self.term = 0
        self.vote: str | None = None
        #: The commit index. Its record follows the committed entries in the log, so a log that lost
        #: its tail lost that record first.
        self.committed = 0
        self._recorded_commit = 0
        #: The terms after which this member forced a new cluster, oldest first.
        self.forks: list[int] = []
        self.configurations: list[RaftConfiguration] = []
        self._entries: list[LogEntry] = []
        self._bytes = 0
        for record in loaded.records:
            self._replay(record)
        self._pending: list[WalRecord] = []
        #: Whether the next write must contain the whole log.
        self._needs_rewrite = loaded.unsure or len(loaded.segments) >= MANY_SEGMENTS
        if not self._needs_rewrite:
            disk.sync(segment.name for segment in loaded.segments)
        #: Whether the next write begins a segment, even without new records.
        self._rotate = self._needs_rewrite or self.empty_disk
        self._drop_to = 0

    # -- reading

    def __len__(self) -> int:
        return len(self._entries)

    @overload
    def __getitem__(self, position: int) -> LogEntry: ...
    @overload
    def __getitem__(self, position: slice) -> list[LogEntry]: ...
    def __getitem__(self, position: int | slice) -> LogEntry | list[LogEntry]:
        return self._entries[position]

    @property
    def first(self) -> int:
        """Index of the oldest entry in the log. That entry's command may have been compacted."""
        return self._entries[0][1]

    @property
    def last(self) -> int:
        return self._entries[-1][1]

    @property
    def last_term(self) -> int:
        return self._entries[-1][2]

    @property
    def size(self) -> int:
        """The total bytes of the commands in the log."""
        return self._bytes

    def at(self, index: int) -> LogEntry:
        """Return the entry with this index, which must be in the log."""
        return self._entries[index - self.first]

    def holds(self, mark: LogPosition) -> bool:
        """Whether the log has the entry with this index and term."""
        return bool(self._entries) and (
            self.first <= mark.index <= self.last and self.at(mark.index)[2] == mark.term
        )

    def batch(self, start: int, *, limit: int) -> list[LogEntry]:
        """Return entries from ``start`` on, about ``limit`` bytes of them but at least one."""
        position, size = start - self.first, 0
        begin = position
        while position < len(self._entries) and size < limit:
            size += len(self._entries[position][0])
            position += 1
        return self._entries[begin:position]

    def rekey(self, key: bytes) -> None:
        """Use a new encryption key from the next write on."""
        self._writer.key, self._rotate = key, True

    # -- changes, as PySyncObj calls them

    def add(self, command: bytes, index: int, term: int) -> None:
        self._put((command, index, term))
        self._pending.append((ENTRY, index, term, command))

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802 -- PySyncObj calls it so
        index = self._entries[position][1]
        self._truncate_from(index)
        self._pending.append((_CUT, index))

    def setCurrentTerm(self, term: int, vote: str | None) -> None:  # noqa: N802 -- as above
        """Record term and vote; they are synced before any message that depends on them."""
        if (term, vote) != (self.term, self.vote):
            self.term, self.vote = term, vote
            self._pending.append((_VOTE, term, vote))

    def fork(self, term: int) -> None:
        """Record a forced new cluster: ``term`` is the last term shared with the old cluster."""
        self.forks.append(term)
        self._pending.append((_FORK, term))

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 -- as above
        """Do nothing: the core sets :attr:`committed` once, at the end of each round."""

    def onOneSecondTimer(self) -> None:  # noqa: N802 -- as above
        """Do nothing: PySyncObj calls this on its journal, but this log needs no timer."""

    # -- snapshots

    def anchor(self, mark: LogPosition) -> None:
        """Make the loaded log continue from the snapshot at ``mark``. Raises Damaged on a gap."""
        if self.holds(mark):
            return
        if not self._entries or self.first == mark.index + 1:
            self._entries.insert(0, (NO_OP_COMMAND, mark.index, mark.term))
            return
        if self.first > mark.index:
            raise Damaged(
                f"the log starts at entry {self.first}, but the newest snapshot ends at "
                f"{mark.index}: a snapshot was lost",
                advice=JOIN_ANEW,
            )
        self.reset(mark)  # a crash came between an installed snapshot and the log's reset

    def reset(self, mark: LogPosition) -> None:
        """Discard the log in favour of the snapshot at ``mark``, which must be saved first."""
        self._entries = [(NO_OP_COMMAND, mark.index, mark.term)]
        self.configurations = []
        self._bytes = 0
        self._pending = [(_RESET, mark.index, mark.term)]
        self._rotate, self._drop_to = True, ALL

    def trim(self, keep_from: int, *, durable: LogPosition) -> None:
        """Compact the log up to index ``keep_from``, but not past the snapshot at ``durable``."""
        count = max(0, min(keep_from, durable.index) - self.first)
        self._bytes -= sum(len(entry[0]) for entry in self._entries[:count])
        del self._entries[:count]
        self.configurations = [c for c in self.configurations if c.index > self.first]
        self._rotate, self._drop_to = True, max(self._drop_to, durable.index)

    def pending_write(self) -> Callable[[], None] | None:
        """Return a blocking function that syncs the pending records; None if there are none."""
        records, self._pending = self._pending, []
        if self._needs_rewrite:
            records, self._needs_rewrite, self._drop_to = self._all_records(), False, ALL
        if self._rotate or (records and self.committed > self._recorded_commit):
            self._recorded_commit = self.committed
            records.append((_COMMIT, self.committed))
        if self._rotate or (records and not self._writer.has_begun):
            drop_to, self._rotate, self._drop_to = self._drop_to, False, 0
            hard_state = [(_VOTE, self.term, self.vote), *((_FORK, term) for term in self.forks)]
            records = [*hard_state, *(r for r in records if r[0] != _FORK)]
            return partial(self._writer.rotate, records, drop_to=drop_to)
        return partial(self._writer.append, records) if records else None

    def final_write(self) -> Callable[[], None] | None:
        """Return the blocking write that records the commit index at shutdown, if it is needed.

        It is None if the last :meth:`pending_write` recorded that index, or if records are still
        pending. It is also None if nothing was written since the start, which then leaves no file.
        """
        if self._pending or self._rotate or not self._writer.has_begun:
            return None
        if self.committed == self._recorded_commit:
            return None
        self._recorded_commit = self.committed
        return partial(self._writer.append, [(_COMMIT, self.committed)])

    # -- records

    def _all_records(self) -> list[WalRecord]:
        """The records that rebuild the whole log. Term, vote and forks are in each segment."""
        _, index, term = self._entries[0]
        entries = ((ENTRY, i, t, command) for command, i, t in self._entries[1:])
        return [(_RESET, index, term), *entries]

    def _put(self, entry: LogEntry) -> None:
        if self._entries and entry[1] != self.last + 1:
            raise Damaged(f"entry {entry[1]} follows entry {self.last} in the log")
        self._entries.append(entry)
        self._bytes += len(entry[0])
        members = decode_members(entry[0])
        if members is not None:
            self.configurations.append(RaftConfiguration(entry[1], members))

    def _truncate_from(self, index: int) -> None:
        if not self._entries:
            return
        position = max(0, index - self.first)
        self._bytes -= sum(len(entry[0]) for entry in self._entries[position:])
        del self._entries[position:]
        while self.configurations and self.configurations[-1].index >= index:
            self.configurations.pop()

    def _replay(self, record: WalRecord) -> None:
        match record:
            case (0, int(index), int(term), bytes(command)):
                self._put((command, index, term))
            case (1, int(index)):
                self._truncate_from(index)
            case (2, int(term), str() | None as vote):
                self.term, self.vote = term, vote
            case (3, int(index), int(term)):
                self._entries = [(NO_OP_COMMAND, index, term)]
                self.configurations, self._bytes = [], 0
            case (4, int(index)):
                self.committed = self._recorded_commit = index
            case (5, int(term)):
                if term not in self.forks:
                    self.forks.append(term)
            case _:
                raise Damaged(f"the log holds a record of unknown kind {record[0]!r}")
