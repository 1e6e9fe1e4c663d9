"""Works out to which times a database can be restored from the saved pieces of its log.

A *series* is one history of one database: a restore begins another. Each piece begins with the
segment at which the one before it has ended, because that segment was not full then.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from swarmlet.model.volumes.wal import place_of, timeline_of
from swarmlet.runtime.clock import SECOND, Instant, format_time

#: As the moment of a restore: as late as the log goes.
END_OF_LOG: Final = Instant(2**63 - 1)

#: A log counts as being saved while the saved part lacks no more than this.
OVERDUE: Final = 90 * SECOND

_DAY: Final = 86_400 * SECOND

#: With the default retention, each second of this past time can be restored.
PROMISED: Final = 7 * _DAY

#: So long, the log stays although its backup has expired, if an earlier backup leads to it. The
#: backup from which the promised time begins can be a day older than that time.
RECENT: Final = PROMISED + 2 * _DAY

#: So long, a piece stays although a later one has replaced it: a restore may be reading it.
_IN_USE: Final = 600 * SECOND


class LogBase(NamedTuple):
    """A backup onto which the log can be replayed."""

    backup_id: str
    data_at: Instant
    series: str
    #: The last segment that the backup has itself.
    segment: str
    #: No failure or damage of it is known.
    is_good: bool = True


class LogPiece(NamedTuple):
    """One saved part of a database's write-ahead log, which is a restic snapshot.

    It has the segments from ``first`` to ``last``, and all commits before ``at``.
    """

    id: str
    series: str
    first: str
    last: str
    at: Instant
    #: When the timeline of ``last`` began; 0 for the database's first.
    branched_at: Instant = Instant(0)
    #: The latest backup when it was saved. It expires with that one.
    backup_id: str = ""
    #: Of ``last`` as it was saved (:func:`.wal.fingerprint`).
    fingerprint: str = ""
    #: The first segments of the latest timelines up to that of ``last``, as far as they are known.
    branched_in: tuple[str, ...] = ()
    #: While it is being saved with additions: what ``at`` would be without them; else 0.
    segments_at: Instant = Instant(0)


class LogSpan(msgspec.Struct, frozen=True):
    """A period within which a database can be restored to any second."""

    start: Instant
    end: Instant

    def __str__(self) -> str:
        return f"{format_time(self.start)} to {format_time(self.end)}"


def without_superseded(pieces: Iterable[LogPiece]) -> list[LogPiece]:
    """Sort the saved parts of a log, and drop those that a later one fully contains."""
    ordered = sorted(pieces, key=lambda piece: (piece.last, piece.at))
    latest = {(piece.series, timeline_of(piece.last), piece.first): piece for piece in ordered}
    kept = set(latest.values())
    return [piece for piece in ordered if piece in kept]


def later_than(base: LogBase, pieces: Iterable[LogPiece]) -> list[LogPiece]:
    """The saved parts of the log that are newer than a backup, even beyond a gap."""
    return [
        piece
        for piece in without_superseded(pieces)
        if piece.series == base.series
        # A node that was cut off goes on saving the timeline that a failover has ended.
        if timeline_of(piece.last) >= timeline_of(base.segment)
        if place_of(piece.last) >= place_of(base.segment)
    ]


def chain_from(base: LogBase, pieces: Iterable[LogPiece]) -> list[LogPiece]:
    """The saved parts of the log that follow a backup without a gap, in their order."""
    chain = []
    reached = base.segment
    for piece in later_than(base, pieces):
        if _follows(piece, reached):
            chain.append(piece)
            reached = piece.last
    return chain


def _follows(piece: LogPiece, reached: str) -> bool:
    """Whether a piece continues a log that ends with the segment ``reached``."""
    # If a failover has ended that timeline, its later segments are of a node that was cut off.
    branches = (first for first in piece.branched_in if timeline_of(first) > timeline_of(reached))
    return place_of(piece.first) <= min(map(place_of, (reached, *branches)))


def end_of_chain(base: LogBase, pieces: Collection[LogPiece]) -> Instant:
    """The time before which a backup and the log that follows it have all commits."""
    chain = chain_from(base, pieces)
    if not chain:
        return base.data_at
    timeline = timeline_of(chain[-1].last)
    # Behind a gap, a failover may have ended that timeline. Its node has gone on without clients.
    failovers = (
        piece.branched_at
        for piece in pieces
        if piece.series == base.series and piece.branched_at and timeline_of(piece.last) > timeline
    )
    return max(base.data_at, min([chain[-1].at, *failovers]))


def has_gap(base: LogBase, pieces: Collection[LogPiece]) -> bool:
    """Whether the newest log cannot be reached from a backup."""
    return later_than(base, pieces)[-1:] != chain_from(base, pieces)[-1:]


def up_to(chain: Sequence[LogPiece], moment: Instant) -> list[LogPiece] | None:
    """The saved parts of a log that are needed to reach ``moment``; None if they end earlier."""
    # What the former node has saved after a failover lacks the commits of the new one.
    in_use = (timeline_of(piece.last) for piece in chain if piece.branched_at <= moment)
    timeline = max(in_use, default="")
    for count, piece in enumerate(chain, start=1):
        if piece.at >= moment and timeline_of(piece.last) >= timeline:
            return list(chain[:count])
    return None


def resume_points(base: LogBase | None, pieces: Collection[LogPiece]) -> list[str]:
    """The WAL segments from which the saving of the log could continue, the best first.

    ``base`` is the latest backup, and ``pieces`` are those of its series.
    """
    saved = [piece.last for piece in without_superseded(pieces)[-1:]]
    if base is None:
        return saved
    # Behind a gap, the log goes on from ``saved``, for the backup that is about to be made.
    if chain := chain_from(base, pieces):
        return [chain[-1].last, *saved]
    # Else the seconds between the last piece and a quick backup could never be restored.
    before = [last for last in saved if place_of(last) <= place_of(base.segment)]
    return [*before, base.segment, *saved]


def segments_from(starts: Iterable[str], present: Sequence[str]) -> list[str]:
    """The ``present`` segments, beginning at the first of ``starts`` that lies within them.

    If none does, only the last segment is returned.
    """
    oldest = min(map(place_of, present))
    for start in starts:
        if place_of(start) >= oldest and start <= present[-1]:
            return [segment for segment in present if segment >= start]
    return [present[-1]]


def end_of_series(base: LogBase, bases: Iterable[LogBase]) -> Instant:
    """When a backup first showed the database of ``base`` replaced; else ``END_OF_LOG``.

    A machine that was given up may boot again, and save the log of its old data. No restore to a
    later moment must get those commits in place of the ones that the clients have seen.
    """
    others = (other.data_at for other in bases if other.series != base.series)
    return min((data_at for data_at in others if data_at > base.data_at), default=END_OF_LOG)


def reach_of(
    base: LogBase, bases: Collection[LogBase], pieces: Collection[LogPiece]
) -> LogSpan | None:
    """The moments to which one of the ``bases`` can be brought forward; None if there are none.

    What is offered and what a restore accepts both follow from this.
    """
    end = min(end_of_chain(base, pieces), end_of_series(base, bases))
    return LogSpan(base.data_at, end) if base.is_good and end > base.data_at else None


def base_for(
    moment: Instant, bases: Sequence[LogBase], pieces: Collection[LogPiece]
) -> LogBase | None:
    """The latest backup from which the log reaches a moment."""
    for base in reversed(bases):
        reach = reach_of(base, bases, pieces) if base.data_at <= moment else None
        if reach and moment <= reach.end:
            return base
    return None


def whole_seconds(span: LogSpan) -> LogSpan | None:
    """The part of a period that a user can name; None if it has no whole second."""
    start = Instant(span.start + -span.start % SECOND)
    end = Instant(span.end - span.end % SECOND)
    return LogSpan(start, end) if start <= end else None


def spans(bases: Collection[LogBase], pieces: Collection[LogPiece]) -> list[LogSpan]:
    """The whole seconds that can be restored, the earliest first."""
    reaches = filter(None, (reach_of(base, bases, pieces) for base in bases))
    found: list[LogSpan] = []
    for span in sorted(filter(None, map(whole_seconds, reaches)), key=lambda span: span.start):
        if found and span.start <= found[-1].end:
            found[-1] = LogSpan(found[-1].start, max(found[-1].end, span.end))
        else:
            found.append(span)
    return found


def promised_backups(
    bases: Sequence[LogBase], pieces: Collection[LogPiece], now: Instant
) -> set[str]:
    """The IDs of the backups that must not expire, because the last week's log begins at them."""
    since = now - PROMISED
    stretches: list[list[LogBase]] = []
    ends: list[Instant] = []
    for base in bases:
        reach = reach_of(base, bases, pieces)
        if reach is None or reach.end < since:
            continue
        is_same_history = bool(stretches) and stretches[-1][-1].series == base.series
        if is_same_history and reach.end <= ends[-1]:
            stretches[-1].append(base)
        else:  # the first backup of a history, or the first one after a gap
            stretches.append([base])
            ends.append(reach.end)
    needed: list[LogBase] = []
    for stretch in stretches:
        needed += [base for base in stretch if base.data_at <= since][-1:]
        # This one takes over when the week has moved on. Else ever older log would have to stay.
        needed += [base for base in stretch if base.data_at > since][:1]
    return {base.backup_id for base in needed}


def expired(bases: Sequence[LogBase], pieces: Collection[LogPiece], now: Instant) -> set[str]:
    """The IDs of the saved parts of the log that no backup needs.

    ``bases`` are all existing backups, the latest last.
    """
    kept: set[LogPiece] = set()
    for base in bases:
        chain = chain_from(base, pieces)
        kept.update(piece for piece in chain if base == bases[-1] or now - piece.at < RECENT)
        # Its chain begins with pieces from before the database's node has learnt of the backup.
        # And its last piece stays although a later one has replaced it, which will expire first.
        own_until = max((p.at for p in pieces if p.backup_id == base.backup_id), default=0)
        kept.update(chain_from(base, (piece for piece in pieces if piece.at <= own_until)))
    # A backup that is still being made needs the log since its start, also behind a gap.
    made_at = bases[-1].data_at if bases else 0
    kept.update(piece for piece in without_superseded(pieces) if piece.at >= made_at)
    kept.update(_showing_failovers(kept, pieces))
    return {piece.id for piece in pieces if piece not in kept and now - piece.at > _IN_USE}


def _showing_failovers(kept: Collection[LogPiece], pieces: Collection[LogPiece]) -> list[LogPiece]:
    """A piece of each timeline that began while the node of a ``kept`` one went on saving.

    Without it, the time for which that node was cut off would be offered again.
    """
    firsts: dict[tuple[str, str], LogPiece] = {}
    for piece in without_superseded(pieces):
        if piece.branched_at:
            firsts.setdefault((piece.series, timeline_of(piece.last)), piece)
    return [
        first
        for (series, timeline), first in firsts.items()
        if any(
            piece.series == series
            and timeline_of(piece.last) < timeline
            and piece.at > first.branched_at
            for piece in kept
        )
    ]
