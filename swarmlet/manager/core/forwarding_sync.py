"""Forwarding records, encoded once and published to the nodes that need them.

Each record belongs to topics (:func:`swarmlet.control.forwarding.topics`). A node's session
subscribes to topics, and keeps only its position in their change logs.
"""

import hashlib
import math
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final, TypeVar

import msgpack
import msgspec
from msgspec.structs import replace

from swarmlet.control import forwarding
from swarmlet.model.forwarding import (
    ForwardingRecord,
    NetworkRecord,
    PeerRecord,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.rpc.core.messages import ForwardingUpdate
from swarmlet.state.store import StoreView

T = TypeVar("T")

#: Records in one message, about 200 bytes each. A TLS connection keeps a buffer of that size.
MAX_RECORDS: Final = 400

#: The number of a session's first message, which brings the node up to date in all topics.
FIRST_SEQ: Final = 1

#: Changes of a topic that a node may have missed, and still get only those in its next session.
MAX_HISTORY: Final = 1000

# Recent updates that are cached for other subscribers at the same position.
_SHARED_UPDATES: Final = 4

# A subscriber that is this many whole pages behind in a log gets shared, prebuilt pages.
_WHOLE_PAGES: Final = 3

# A page of this many rows is compressed after this many uses; compressing costs ten messages.
COMPRESS_ROWS: Final = 50
COMPRESS_AFTER: Final = 10

_DIGEST_BYTES: Final = 32

_FIELDS: Final[dict[type[ForwardingRecord], str]] = {
    PeerRecord: "peers",
    NetworkRecord: "networks",
    ServiceRecord: "services",
    TaskRecord: "tasks",
}

#: Rows for one field of a message: encoded records, or identifiers for :data:`_GONE`.
_Rows = tuple[str, list[Any]]

_GONE: Final = "gone"


class EncodedRecord(msgspec.Struct, frozen=True, gc=False):
    """A forwarding record, such as a task's addresses, encoded once for all nodes.

    ``exposure`` is every topic that it has ever been in; ``node`` is a task's or container's node.
    """

    id: str
    field: str
    data: bytes
    topics: tuple[str, ...]
    exposure: tuple[str, ...]
    node: int | None


class _Page:
    """The encoded forwarding records that fit in one message, grouped by message field."""

    def __init__(self, rows: dict[str, list[Any]]) -> None:
        self._rows = rows
        self._is_large = sum(map(len, rows.values())) >= COMPRESS_ROWS
        self._uses = 0
        self._compressed = b""

    def fields(self, *, compress: bool) -> dict[str, Any]:
        """This page as ForwardingUpdate arguments; compressed if it is large and often sent."""
        self._uses += 1
        if not (compress and self._is_large and self._uses > COMPRESS_AFTER):
            return _encode_page(self._rows)
        if not self._compressed:
            content = ForwardingUpdate(seq=0, **_encode_page(self._rows))
            self._compressed = zlib.compress(msgspec.msgpack.encode(content), level=1)
        return {"compressed": self._compressed}


class TopicHistory:
    """The digest of a topic's records, and its latest changes.

    The digest is a sum of hashes, so each leader gets the same one for the same records.
    """

    def __init__(self) -> None:
        self.digest = bytes(_DIGEST_BYTES)
        #: For each change, newest first: the record, and the digest before it.
        self._idents: deque[str] = deque(maxlen=MAX_HISTORY)
        self._digests: deque[bytes] = deque(maxlen=MAX_HISTORY)

    def add(self, ident: str, difference: int) -> None:
        """Record a change of a record, and add ``difference`` to the digest."""
        self._idents.appendleft(ident)
        self._digests.appendleft(self.digest)
        total = int.from_bytes(self.digest) + difference
        self.digest = (total % (1 << 8 * _DIGEST_BYTES)).to_bytes(_DIGEST_BYTES)

    def changed_since(self, digest: bytes) -> list[str] | None:
        """The records that changed since the topic had this digest; None if that is unknown."""
        if digest == self.digest:
            return []
        if digest not in self._digests:
            return None
        return list(islice(self._idents, self._digests.index(digest) + 1))


class TopicSnapshot:
    """The records of a large topic at one moment, as messages that all new subscribers share.

    ``stale`` names the records that changed since. Subscribers get those after the snapshot.
    """

    def __init__(self, topic: str, records: list[EncodedRecord]) -> None:
        self.size = len(records)
        self.stale: set[str] = set()
        #: Beyond this a new snapshot costs less than the changes for each subscriber.
        self.max_stale = min(self.size // 2, max(MAX_RECORDS, self.size // 10))
        self._source = _split_into_pages(_rows_by_field(records, frozenset({topic})))
        self._pages: list[_Page] = []

    def __iter__(self) -> Iterator[_Page]:
        """Yield the pages, building each on first use."""
        for number in range(math.ceil(self.size / MAX_RECORDS)):
            if number == len(self._pages):
                self._pages.append(next(self._source))
            yield self._pages[number]


class ChangeLog:
    """The latest change of each record of one topic and kind, kept until all nodes were sent it."""

    def __init__(self, field: str) -> None:
        # The subscribers that are behind, each with the position of its next row; the lowest first.
        self.cursors: dict[ForwardingSync, int] = {}
        self._field = field
        self._first = 0
        #: Whole pages, by the position of their first row.
        self._pages: dict[int, _Page | None] = {}
        self._rows: list[bytes | str | None] = []
        self._positions: dict[str, int] = {}

    @property
    def end(self) -> int:
        return self._first + len(self._rows)

    def put(self, ident: str, row: bytes | str | None) -> None:
        """Append a record's new encoding and drop its previous one; None only drops that."""
        if (position := self._positions.pop(ident, None)) is not None:
            self._rows[position - self._first] = None
        self._positions[ident] = self.end
        self._rows.append(row)

    def take(self, subscriber: "ForwardingSync") -> tuple[list[_Page], list[Any]]:
        """Return a subscriber's unsent changes: cached pages, then single records to send after.

        Subscribers share the pages, which may hold outdated records whose replacements follow.
        Deletions are never shared: the node may still need the record for another topic.
        """
        cursor = self.cursors[subscriber]
        starts = range(cursor + -cursor % MAX_RECORDS, self.end - MAX_RECORDS + 1, MAX_RECORDS)
        if len(starts) < _WHOLE_PAGES or self._field == _GONE:
            pages = []
            rows = self._rows_between(cursor, self.end)
        else:
            pages = list(filter(None, map(self._page_from, starts)))
            rows = self._rows_between(cursor, starts[0])
            rows += self._rows_between(starts[-1] + MAX_RECORDS, self.end)
        self.skip(subscriber)
        return pages, rows

    def _rows_between(self, start: int, stop: int) -> list[Any]:
        return list(filter(None, self._rows[start - self._first : stop - self._first]))

    def _page_from(self, start: int) -> _Page | None:
        if start not in self._pages:
            rows = self._rows_between(start, start + MAX_RECORDS)
            self._pages[start] = _Page({self._field: rows}) if rows else None
        return self._pages[start]

    def skip(self, subscriber: "ForwardingSync") -> None:
        """Mark a subscriber as up to date, and drop the changes that no subscriber still needs."""
        del self.cursors[subscriber]
        oldest = next(iter(self.cursors.values()), self.end)
        if 2 * (oldest - self._first) > len(self._rows):
            del self._rows[: oldest - self._first]
            self._first = oldest
            self._positions = {i: p for i, p in self._positions.items() if p >= oldest}
            self._pages = {start: page for start, page in self._pages.items() if start >= oldest}


class RecordTable:
    """All forwarding records of the cluster, and their subscribers."""

    def __init__(self) -> None:
        self.records: dict[str, EncodedRecord] = {}
        # By topic: its records, its subscribers, and the subscribers with an unconfirmed change.
        self.members: dict[str, set[str]] = {}
        self.subscribers: dict[str, set[ForwardingSync]] = {}
        self.lagging: dict[str, set[ForwardingSync]] = {}
        #: By topic and field: the changes that are published, and those that are not yet.
        self.logs: dict[tuple[str, str], ChangeLog] = {}
        self._changed = defaultdict[tuple[str, str], dict[str, bytes | str | None]](dict)
        self._snapshots: dict[str, TopicSnapshot] = {}
        self.histories = defaultdict[str, TopicHistory](TopicHistory)
        # Pages of recent updates, by the position of the subscribers that need them.
        self.shared: dict[Hashable, list[_Page]] = {}
        #: By node number: grows whenever the node may have entered or left a network.
        self.revisions = Counter[int | None]()
        #: Whether a change that is not published yet must not wait.
        self.urgent = False
        #: The services that go to all nodes although they have lost their routes, and until when.
        self.lingering: dict[str, float] = {}

    def refresh(self, view: StoreView, ident: str, *, urgent: bool = True) -> bool:
        """Bring the record of an object up to date; return whether it changed."""
        old = self.records.get(ident)
        new = _encode(view, ident, old.exposure if old else (), self.lingering)
        if new == old:
            return False
        self.urgent |= urgent
        self.shared.clear()
        for record in filter(None, (old, new)):
            self.revisions[record.node] += 1
        before = old.topics if old else ()
        after = new.topics if new else ()
        if new is None:
            del self.records[ident]
        else:
            self.records[ident] = new
        for topic in {*before, *after}:
            if new and topic in after:
                self._changed[topic, new.field][ident] = new.data
                self.members.setdefault(topic, set()).add(ident)
            elif old:
                self._changed[topic, old.field][ident] = None
                self._changed[topic, _GONE][ident] = ident
                _discard(self.members, topic, ident)
            self.histories[topic].add(ident, _record_hash(new, topic) - _record_hash(old, topic))
            if topic not in self.members:
                del self.histories[topic]
            if snapshot := self._snapshots.get(topic):
                snapshot.stale.add(ident)
                if len(snapshot.stale) > snapshot.max_stale:
                    del self._snapshots[topic]
        return True

    def snapshot(self, topic: str) -> TopicSnapshot | None:
        """A recent snapshot of a topic; None if the topic fits in one message."""
        members = self.members.get(topic, ())
        if len(members) > MAX_RECORDS and topic not in self._snapshots:
            self._snapshots[topic] = TopicSnapshot(topic, [self.records[i] for i in members])
        return self._snapshots.get(topic)

    def digests(self, topics: Iterable[str]) -> tuple[tuple[str, bytes], ...]:
        """The digest of each non-empty topic; empty while changes wait for :meth:`publish`."""
        if self._changed:
            return ()
        return tuple((t, self.histories[t].digest) for t in topics if t in self.histories)

    def is_published(self, ident: str) -> bool:
        """Whether a record goes to all nodes because of a published port."""
        return ident in self.members.get(forwarding.PUBLISHED, ())

    def publish(self, limit: float = math.inf) -> "set[ForwardingSync]":
        """Append pending changes to the change logs; return the subscribers that need an update.

        It stops after ``limit`` notifications, and marks the remaining changes as urgent.
        """
        notified: set[ForwardingSync] = set()
        while self._changed and limit > 0:
            self.shared.clear()
            (topic, field), rows = self._changed.popitem()
            if topic not in self.subscribers:
                continue
            log = self.logs.setdefault((topic, field), ChangeLog(field))
            for subscriber in self.subscribers[topic].difference(log.cursors):
                log.cursors[subscriber] = log.end
                subscriber.mark_behind(topic, field)
                notified.add(subscriber)
                limit -= 1
            for ident, row in rows.items():
                log.put(ident, row)
        self.urgent = bool(self._changed)
        return notified

    def unconfirmed(self, topics: Collection[str]) -> dict[str, int]:
        """The nodes with unconfirmed updates of these topics, and the message number awaited."""
        required: dict[str, int] = {}
        for topic in topics:
            for subscriber in self.lagging.get(topic, ()):
                required[subscriber.node_id] = max(
                    required.get(subscriber.node_id, 0), subscriber.unconfirmed[topic]
                )
        return required


class ForwardingSync:
    """One node's subscription to forwarding records. ``digests`` describe those it already has."""

    def __init__(
        self,
        node_id: str,
        table: RecordTable,
        digests: Iterable[tuple[str, bytes]] = (),
        *,
        compress: bool = False,
    ) -> None:
        self.node_id = node_id
        self._table = table
        self._digests = dict(digests)
        self._compress = compress
        self._revision = -1
        self._topics: frozenset[str] = frozenset()
        self._pending: list[Collection[str]] = []
        self._unread_logs: list[tuple[str, str]] = []
        self._seq = 0
        self._confirmation_seq = 0  # of the latest message that requests a confirmation
        #: False while the node may still forward by the records of an earlier session.
        self.synced = False
        #: By topic: the number of the message with its latest change, until the node confirms it.
        self.unconfirmed: dict[str, int] = {}

    def mark_behind(self, topic: str, field: str) -> None:
        """Include the unsent changes of a topic's change log in the node's next message."""
        self._unread_logs.append((topic, field))
        self._enqueue(topic, ())

    def _enqueue(self, topic: str, idents: Collection[str]) -> None:
        self._pending.append(idents)
        if topic not in self.unconfirmed:
            self._table.lagging.setdefault(topic, set()).add(self)
        self.unconfirmed[topic] = self._seq + 1

    def request_confirmation(self, seq: int) -> bool:
        """Request confirmation of message ``seq`` or later; True if that needs a new message."""
        if seq <= self._confirmation_seq:
            return False
        self._confirmation_seq = self._seq + 1
        self._pending.append(())
        return True

    def confirm(self, seq: int) -> None:
        """Record that the node has applied all messages up to ``seq``."""
        self.synced = True
        for topic in [topic for topic, required in self.unconfirmed.items() if required <= seq]:
            del self.unconfirmed[topic]
            _discard(self._table.lagging, topic, self)

    def close(self) -> None:
        self._skip_logs()
        for topic in self._topics:
            _discard(self._table.subscribers, topic, self)
        for topic in self.unconfirmed:
            _discard(self._table.lagging, topic, self)

    def next_messages(self, view: StoreView) -> Iterable[ForwardingUpdate]:
        """The messages that bring the node up to date. Later changes do not affect them.

        The table must have all changes of the view.
        """
        node = view.node(self.node_id)
        cluster = view.cluster
        number = node.number if node else 0
        full = False
        snapshots = []
        if self._revision != self._table.revisions[number]:
            self._revision = self._table.revisions[number]
            topics = forwarding.subscriptions(view, self.node_id)
            full = not self._seq and not self._resume(topics)
            snapshots = self._subscribe(topics)
        if not self._pending:
            return ()
        pages = self._own_pages() if any(self._pending) else self._shared_pages()
        self._pending = []
        self._seq += 1
        header = ForwardingUpdate(
            seq=self._seq,
            full=full,
            confirm=self._seq == self._confirmation_seq,
            me=number,
            data_port=cluster.data_port if cluster else DEFAULT_DATA_PORT,
            digests=self._table.digests(self._topics),
        )
        return _page_messages(header, chain(*snapshots, pages), compress=self._compress)

    def _resume(self, topics: frozenset[str]) -> bool:
        """Queue only the changes that a reconnected node missed; False if it needs everything."""
        missed: dict[str, list[str]] = {}
        for topic, digest in self._digests.items():
            history = self._table.histories.get(topic) if topic in topics else None
            idents = None if history is None else history.changed_since(digest)
            if idents is None:
                return False
            missed[topic] = idents
        for topic, idents in missed.items():
            self._enqueue(topic, idents)
            self._table.subscribers.setdefault(topic, set()).add(self)
        self._topics = frozenset(missed)
        self._confirmation_seq = FIRST_SEQ
        return bool(missed)

    def _own_pages(self) -> Iterator[_Page]:
        whole_pages, logged = self._read_logs()
        # A record that left one topic may be in another one, or be back.
        idents = set[str]().union(*self._pending, logged.pop(_GONE, ()))
        records = self._table.records
        deleted = idents.difference(records)
        others = _rows_by_field([records[ident] for ident in idents - deleted], self._topics)
        rows = chain(logged.items(), [(_GONE, list(deleted))], others)
        return chain(whole_pages, _split_into_pages(rows))

    def _shared_pages(self) -> list[_Page]:
        """The node's unsent changes, built once for all nodes that need the same ones."""
        logs = self._table.logs
        shared = self._table.shared
        position = self._topics, frozenset((k, logs[k].cursors[self]) for k in self._unread_logs)
        pages = shared[position] = shared.pop(position, []) or list(self._own_pages())
        self._skip_logs()
        if len(shared) > _SHARED_UPDATES:
            del shared[next(iter(shared))]
        return pages

    def _skip_logs(self) -> None:
        while self._unread_logs:
            key = self._unread_logs.pop()
            self._table.logs[key].skip(self)
            if not self._table.logs[key].cursors:
                del self._table.logs[key]

    def _read_logs(self) -> tuple[list[_Page], dict[str, list[Any]]]:
        """Take the node's unsent changes from all change logs: cached pages, and other records."""
        whole_pages: list[_Page] = []
        fields: dict[str, list[Any]] = {}
        merged: set[str] = set()
        while self._unread_logs:
            topic, field = key = self._unread_logs.pop()
            pages, rows = self._table.logs[key].take(self)
            if not self._table.logs[key].cursors:
                del self._table.logs[key]
            if field == _GONE or topic in self._topics:
                whole_pages += pages
                if field in fields:
                    merged.add(field)
                fields.setdefault(field, []).extend(rows)
        return whole_pages, fields | {name: list(dict.fromkeys(fields[name])) for name in merged}

    def _subscribe(self, topics: frozenset[str]) -> list[TopicSnapshot]:
        """Subscribe to exactly these topics; return the snapshots of new ones, to be sent first."""
        snapshots: list[TopicSnapshot] = []
        for topic in topics ^ self._topics:
            self._confirmation_seq = self._seq + 1  # so that old topics are dropped
            snapshot = self._table.snapshot(topic) if topic in topics else None
            if snapshot:
                snapshots.append(snapshot)
                self._enqueue(topic, snapshot.stale)
            else:
                self._enqueue(topic, self._table.members.get(topic, ()))
            if topic in topics:
                self._table.subscribers.setdefault(topic, set()).add(self)
            else:
                _discard(self._table.subscribers, topic, self)
        self._topics = topics
        return snapshots


def _encode(
    view: StoreView, ident: str, exposure: tuple[str, ...], lingering: Collection[str]
) -> EncodedRecord | None:
    record = forwarding.find_record(view, ident)
    if record is None:
        return None
    owner = record.service_id if isinstance(record, TaskRecord) else ident
    topics = (forwarding.PUBLISHED,) if owner in lingering else forwarding.topics(view, record)
    exposure = tuple(dict.fromkeys(exposure + topics)) if exposure else topics
    data = msgspec.msgpack.encode(record)
    node = record.node if isinstance(record, TaskRecord) else None
    return EncodedRecord(ident, _FIELDS[type(record)], data, topics, exposure, node)


def _record_hash(record: EncodedRecord | None, topic: str) -> int:
    """A record's contribution to the digest of a topic."""
    if record is None or topic not in record.topics:
        return 0
    return int.from_bytes(hashlib.blake2b(record.data, digest_size=_DIGEST_BYTES).digest())


def _rows_by_field(records: Sequence[EncodedRecord], topics: frozenset[str]) -> Iterator[_Rows]:
    """Group encoded records by message field; list records outside ``topics`` as deleted."""
    for start in range(0, len(records), MAX_RECORDS):
        fields: defaultdict[str, list[bytes | str]] = defaultdict(list)
        for record in records[start : start + MAX_RECORDS]:
            if topics.isdisjoint(record.topics):
                fields[_GONE].append(record.id)
            else:
                fields[record.field].append(record.data)
        yield from fields.items()


def _split_into_pages(fields: Iterable[_Rows]) -> Iterator[_Page]:
    """Split encoded records into pages that each fit in one message; at least one page."""
    page: dict[str, list[Any]] = {}
    room = MAX_RECORDS
    for field, rows in fields:
        start = 0
        while start < len(rows):
            if not room:
                yield _Page(page)
                page = {}
                room = MAX_RECORDS
            part = rows[start : start + room]
            page.setdefault(field, []).extend(part)
            start += len(part)
            room -= len(part)
    yield _Page(page)


def _encode_page(page: dict[str, list[Any]]) -> dict[str, Any]:
    """Encode a page's rows as message fields, without decoding the records again."""
    header = msgpack.Packer(buf_size=16).pack_array_header
    return {
        field: tuple(rows) if field == _GONE else msgspec.Raw(b"".join([header(len(rows)), *rows]))
        for field, rows in page.items()
    }


def _page_messages(
    header: ForwardingUpdate, pages: Iterator[_Page], *, compress: bool
) -> Iterator[ForwardingUpdate]:
    page = next(pages)
    full = header.full
    for following in pages:
        yield replace(header, full=full, last=False, digests=(), **page.fields(compress=compress))
        page = following
        full = False
    yield replace(header, full=full, **page.fields(compress=compress))


def _discard(index: dict[str, set[T]], topic: str, member: T) -> None:
    index[topic].remove(member)
    if not index[topic]:
        del index[topic]
