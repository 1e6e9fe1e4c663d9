"""Over random lives of a database: what is offered can be restored, and expiry keeps the week."""

import random

import pytest
from swarmlet.features.volumes.node import expiry
from swarmlet.features.volumes.node.restic import Backup
from swarmlet.model.volumes import log_pieces, retention
from swarmlet.model.volumes.log_pieces import PROMISED, LogBase, LogPiece
from swarmlet.model.volumes.requests import BackupFailure
from swarmlet.model.volumes.wal import place_of, timeline_of
from swarmlet.runtime.clock import SECOND

from tests.cases import few_of
from tests.fakes.wal import segment_name

HOUR = 3600 * SECOND
START = 1_800_000_000 * SECOND


class Life:
    """A database, hour by hour. ``all_bases`` and ``all_pieces`` are as if nothing expired."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.every = self.rng.choice([3, 6, 24, 24, 7 * 24])
        self.busyness = self.rng.choice([0.0, 0.05, 0.5])
        self.now = START
        self.series = 0
        self.timeline = 1
        self.branched_at = 0
        self.branched_in = ()
        self.number = 1
        self.first = self.segment
        self.bases = []
        self.pieces = []
        self.all_bases = []
        self.all_pieces = []
        #: Since when the clients' commits have gone to which segment of which series.
        self.writes = []
        self.back_up()

    @property
    def segment(self):
        return segment_name(self.number, self.timeline)

    def tick(self):
        self.now += self.rng.randrange(1, 40 * SECOND)
        self.writes.append((self.now, str(self.series), self.segment))

    def back_up(self, *, is_good=True):
        self.tick()
        base = LogBase(str(self.now), self.now, str(self.series), self.segment, is_good)
        self.bases.append(base)
        self.all_bases.append(base)
        self.save()
        self.first = self.segment
        self.expire_backups()

    def save(self, **fields):
        self.tick()
        piece = LogPiece(
            *(str(self.now), str(self.series), self.first, self.segment, self.now),
            branched_at=self.branched_at,
            branched_in=self.branched_in,
            backup_id=self.bases[-1].backup_id,
        )._replace(**fields)
        self.pieces.append(piece)
        self.all_pieces.append(piece)

    def expire_backups(self):
        backups = [
            Backup(base.backup_id, base.data_at, ("data",), None)._replace(
                failure=None if base.is_good else BackupFailure.VERIFICATION
            )
            for base in self.bases
        ]
        gone = expiry.expired(backups, ["data"], retention.DEFAULT, 0)
        gone -= {b.id for b in backups if retention.is_recent(b.data_at, self.now, by_hand=False)}
        gone -= log_pieces.promised_backups(self.bases, self.pieces, self.now)
        self.bases = [base for base in self.bases if base.backup_id not in gone]

    def tidy(self):
        gone = log_pieces.expired(self.bases, self.pieces, self.now)
        self.pieces = [piece for piece in self.pieces if piece.id not in gone]

    def begin_history(self):
        self.series += 1
        self.first = self.segment
        self.back_up()

    def leave_gap(self):
        for _ in range(2):
            self.number += 1
            self.tick()
        self.first = self.segment
        self.save()
        self.back_up()

    def fail_over(self):
        """The former node is only cut off, and goes on saving its own timeline."""
        former = {
            "first": self.first,
            "last": segment_name(self.number + self.rng.randrange(4), self.timeline),
            "branched_at": self.branched_at,
            "branched_in": self.branched_in,
        }
        self.timeline += 1
        self.tick()
        self.branched_at = self.now
        self.first = self.segment
        self.branched_in += (self.segment,)
        self.save(**former)
        if self.rng.random() < 0.5:
            self.leave_gap()

    def live_an_hour(self, hour):
        self.now = START + hour * HOUR
        if self.rng.random() < self.busyness:
            self.number += 1
        self.save()
        if self.rng.random() < 0.3:
            self.first = self.segment
        if hour % self.every == 0:
            self.back_up(is_good=self.rng.random() < 0.9)
        if self.rng.random() < 0.03:
            self.rng.choice([self.begin_history, self.leave_gap, self.fail_over, self.back_up])()
        self.save()
        self.tidy()

    def require_whole_replay(self, base, moment):
        """The pieces that a restore fetches have each segment that clients have written to."""
        needed = log_pieces.up_to(log_pieces.chain_from(base, self.pieces), moment)
        assert base.is_good
        assert needed
        for at, series, segment in self.writes:
            # Until a new history's first backup, the old one is all that there is.
            if base.data_at <= at < moment and series == base.series:
                assert any(
                    timeline_of(piece.last) == timeline_of(segment)
                    and place_of(piece.first) <= place_of(segment) <= place_of(piece.last)
                    for piece in needed
                )


def is_offered(second, spans):
    return any(span.start <= second <= span.end for span in spans)


def seconds_to_try(life, spans):
    edges = [*(span.start for span in spans), *(span.end for span in spans), life.now - PROMISED]
    edges += (life.rng.randrange(START, life.now) for _ in range(10))
    return [edge - edge % SECOND + step * SECOND for edge in edges for step in (-1, 0, 1)]


@pytest.mark.parametrize("seed", few_of(range(100), always=(0, 5, 33)))
def test_exactly_the_offered_seconds_can_be_restored_and_none_of_the_last_week_expires(seed):
    life = Life(seed)
    for hour in range(1, 18 * 24):
        life.live_an_hour(hour)
        if hour % 29:
            continue
        offered = log_pieces.spans(life.bases, life.pieces)
        without_expiry = log_pieces.spans(life.all_bases, life.all_pieces)
        for second in seconds_to_try(life, offered + without_expiry):
            base = log_pieces.base_for(second, life.bases, life.pieces)
            assert bool(base) == is_offered(second, offered)
            if base:
                life.require_whole_replay(base, second)
            if second >= life.now - PROMISED and is_offered(second, without_expiry):
                assert base
    if life.every < 24:
        assert len(life.bases) < len(life.all_bases) * 2 / 3  # expiry still removes most
