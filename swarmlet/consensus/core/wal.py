"""The Raft log: entries in memory, and what of them is not yet on disk.

Records are facts in order: an entry was added, entries from an index on were cut, term and vote
became so, the log was replaced by a snapshot. Nothing is rewritten; a whole segment goes once a
snapshot covers it. What is committed is noted along with other records, and when this member stops:
one that starts alone after a crash knows all but the last writes; the leader says the rest.

After a sync that failed the kernel takes what it could not write for written. The next process can
read it, too, until the machine loses power; its own sync has nothing to do, and succeeds. So a
start does not believe what it reads: unless a later write proves that all of it was synced, the
whole log is written anew, into a new file, before anything is said that relies on it.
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

#: Of so many segments a start makes one. Each start that writes something adds a segment.
MANY_SEGMENTS: Final = 16


class LogPosition(msgspec.Struct, frozen=True):
    """Where a snapshot stands in the log."""

    index: int
    term: int


class RaftConfiguration(msgspec.Struct, frozen=True):
    """The voters, and the index of the entry that named them."""

    index: int
    members: tuple[str, ...]


class Wal:
    """The log, in the shape PySyncObj expects of a journal where it touches it."""

    def __init__(self, disk: Disk, key: bytes) -> None:
        loaded = load_segments(disk, key)
        self._writer = SegmentWriter(disk, key, loaded.segments)
        #: Differs from every earlier life on this disk that wrote anything.
        self.life = 1 + (loaded.segments[-1].number if loaded.segments else 0)
        self.empty_disk = not loaded.segments
        self.torn = loaded.torn
        self.term = 0
        self.vote: str | None = None
        #: Every entry up to here is committed. Its note stands behind those entries in the log, so
        #: a log that lost its tail lost the note first.
        self.committed = 0
        self._recorded_commit = 0
        #: Terms after which this member went on without the others, oldest first.
        self.forks: list[int] = []
        self.configurations: list[RaftConfiguration] = []
        self._entries: list[LogEntry] = []
        self._bytes = 0
        for record in loaded.records:
            self._replay(record)
        self._pending: list[WalRecord] = []
        #: The next write shall hold the whole log.
        self._needs_rewrite = loaded.unsure or len(loaded.segments) >= MANY_SEGMENTS
        if not self._needs_rewrite:
            disk.sync(segment.name for segment in loaded.segments)
        #: The next write begins a segment, also if there is nothing new to note.
        self._rotate = self._needs_rewrite or self.empty_disk
        self._drop_to = 0

    # -- what is there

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
        """Index of the oldest entry; only its index and term may be asked for."""
        return self._entries[0][1]

    @property
    def last(self) -> int:
        """Index of the newest entry."""
        return self._entries[-1][1]

    @property
    def last_term(self) -> int:
        """Term of the newest entry."""
        return self._entries[-1][2]

    @property
    def size(self) -> int:
        """Bytes of all commands held."""
        return self._bytes

    @property
    def segments(self) -> int:
        """Files on disk."""
        return self._writer.segments

    @property
    def bytes_written(self) -> int:
        """Bytes given to the disk since the start."""
        return self._writer.bytes_written

    def at(self, index: int) -> LogEntry:
        """Return the entry with that index, which must be held."""
        return self._entries[index - self.first]

    def holds(self, mark: LogPosition) -> bool:
        """Whether the entry with that index is here, and of that term."""
        return bool(self._entries) and (
            self.first <= mark.index <= self.last and self.at(mark.index)[2] == mark.term
        )

    def batch(self, start: int, *, limit: int) -> list[LogEntry]:
        """Return entries from ``start`` on, about ``limit`` bytes of them but at least one."""
        position, size = start - self.first, 0
        begin = position
        while position < len(self._entries) and (size < limit or position == begin):
            size += len(self._entries[position][0])
            position += 1
        return self._entries[begin:position]

    def rekey(self, key: bytes) -> None:
        """Seal with another key from the next write on."""
        self._writer.key, self._rotate = key, True

    # -- changes, as PySyncObj calls them

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append one entry."""
        self._put((command, index, term))
        self._pending.append((ENTRY, index, term, command))

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802 -- PySyncObj calls it so
        """Cut the entry at ``position`` and all behind it."""
        index = self._entries[position][1] if position < len(self._entries) else self.last + 1
        self._truncate_from(index)
        self._pending.append((_CUT, index))

    def setCurrentTerm(self, term: int, vote: str | None) -> None:  # noqa: N802 -- as above
        """Note term and vote; they are durable before any message that depends on them leaves."""
        if (term, vote) != (self.term, self.vote):
            self.term, self.vote = term, vote
            self._pending.append((_VOTE, term, vote))

    def fork(self, term: int) -> None:
        """Note that whatever others write in later terms than this is not of this log."""
        self.forks.append(term)
        self._pending.append((_FORK, term))

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 -- as above
        """Do nothing: :attr:`committed` is set once a round, when all of it is known."""

    def onOneSecondTimer(self) -> None:  # noqa: N802 -- as above
        """Do nothing."""

    # -- snapshots

    def anchor(self, mark: LogPosition) -> None:
        """At start: make the log stand on the snapshot at ``mark``, or refuse to go on."""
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
        """Throw the log away: a snapshot, durable by then, stands in its place."""
        self._entries = [(NO_OP_COMMAND, mark.index, mark.term)]
        self.configurations = []
        self._bytes = 0
        self._pending = [(_RESET, mark.index, mark.term)]
        self._rotate, self._drop_to = True, ALL

    def trim(self, keep_from: int, *, durable: LogPosition) -> None:
        """Forget entries before ``keep_from``; the snapshot at ``durable`` is safely on disk."""
        count = max(0, min(keep_from, durable.index) - self.first)
        self._bytes -= sum(len(entry[0]) for entry in self._entries[:count])
        del self._entries[:count]
        self.configurations = [c for c in self.configurations if c.index > self.first]
        self._rotate, self._drop_to = True, max(self._drop_to, durable.index)

    def pending_write(self) -> Callable[[], None] | None:
        """Return the blocking write that makes everything so far durable, if there is any."""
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
        """Return the blocking write that notes what is committed when nothing follows, if need be.

        A :meth:`pending_write` notes all there is to note: after one that was left out, this is
        None. So it is in a life that wrote nothing: such lives leave no files behind.
        """
        if self._pending or self._rotate or not self._writer.has_begun:
            return None
        if self.committed == self._recorded_commit:
            return None
        self._recorded_commit = self.committed
        return partial(self._writer.append, [(_COMMIT, self.committed)])

    # -- inside

    def _all_records(self) -> list[WalRecord]:
        """Records that make this log from nothing; term, vote and forks are in each segment."""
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
