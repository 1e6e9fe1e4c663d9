"""When a node is short of a supply, which task is to blame, and whether to end it. Pure.

One rule serves memory, disk space, inodes and processes. A node is *short* when less than a margin
is free. It is *running out* when it goes on to lose more. Only then is a task ended: the one that
has grown most and still grows, if that explains the shortage and if ending it helps.

Growth is measured over the later half of the time for which a task was watched. So a leak shows
whether it takes seconds or weeks, while a large service has no growth once its start is long past.
"""

import math
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from swarmlet.model.pressure import Supply
from swarmlet.node.pressure.core.data_ranks import DataRank


class _Scale(NamedTuple):
    #: The use per second that the next look must come in time for.
    fast_use: int
    #: Seconds after which growth no longer counts.
    longest_growth: float = math.inf


#: Data that grows for months is no fault of its task, so on a disk only the last hour counts.
_SCALES: Final = {
    Supply.MEMORY: _Scale(200 << 20),
    Supply.PROCESSES: _Scale(1_000),
    Supply.DISK: _Scale(200 << 20, 3_600),
    Supply.INODES: _Scale(10_000, 3_600),
}

#: Seconds between two looks: while the level moves, while it rests, and with ample room.
QUICKEST_LOOK: Final = 0.1
RESTING_LOOK: Final = 1.0
SLOWEST_LOOK: Final = 30.0

#: The growth of a task with data counts this much, so that it is ended last.
DATA_WEIGHT: Final = 1 / 8

#: A task with data must have taken this share of what its node has lost since it had room.
DATA_SHARE: Final = 1 / 4

#: Seconds after which the tasks of a short node are measured again, although its level rests.
MEASURE_AGAIN: Final = 60.0


class SupplyLevel(NamedTuple):
    """How much there is of a supply. ``place`` is a disk's folder, a cgroup, or "" for the host."""

    supply: Supply
    place: str
    size: int
    free: int

    @property
    def margin(self) -> float:
        return self.supply.margin(self.size)

    @property
    def spare(self) -> int:
        """What can still be used before the node is short; below 0 if it is."""
        return int(self.free - self.margin)

    @property
    def is_low(self) -> bool:
        """Whether a shortage is in sight."""
        return self.free < 3 * self.margin

    @property
    def is_at_end(self) -> bool:
        return self.free < self.margin / 4

    @property
    def is_exhausted(self) -> bool:
        return self.free < self.margin / 32


class Holding(NamedTuple):
    """What one task holds of a supply."""

    task_id: str
    #: What is certainly its own, and what it may share with others or was not counted in full.
    amount: int
    doubtful: int = 0
    reserved: int = 0
    rank: DataRank = DataRank.NONE
    #: The part of ``amount`` that stays in use after its end, such as its volumes.
    lasting: int = 0
    #: The part of ``amount`` that it is known to have gained within the last seconds.
    fresh: int = 0
    #: It has lately written data, which it could no longer do on a full disk.
    writes_data: bool = False
    #: The files and folders that make up ``amount``.
    counted: frozenset[str] = frozenset()

    @property
    def has_data(self) -> bool:
        return self.rank > DataRank.NONE

    @property
    def needs_room(self) -> bool:
        """Whether a full disk would harm it. A quiet database needs room for its next commit."""
        return self.writes_data or self.rank is DataRank.DATABASE


class _Mark(NamedTuple):
    """What a task held at a time, what was in use outside the measured tasks, and what was free."""

    at: float
    amount: int
    lasting: int
    outside: int
    free: int


class _Growth(NamedTuple):
    holding: Holding
    amount: int
    #: The part of ``amount`` that its end would free.
    freeable: int
    goes_on: bool

    @property
    def weight(self) -> float:
        return self.amount * DATA_WEIGHT if self.holding.has_data else self.amount


class SupplyWatch:
    """Follows one supply of a node. Times are seconds of a monotonic clock."""

    def __init__(self, level: SupplyLevel) -> None:
        self.level = level
        self.holdings: Sequence[Holding] = ()
        self.outside = 0
        #: When the node was last running out.
        self.ran_out_at = -math.inf
        #: What was free when the node became short, or last ended a task; None if it is not short.
        self._short_from: int | None = None
        self._marks: dict[str, list[_Mark]] = {}
        #: What was free, and what each task held, at the last measurement before a shortage, or
        #: else at the first one in it.
        self._free_before = level.free
        self._held_before: dict[str, int] = {}
        self._measured_free = level.free
        self._measured_at = -math.inf
        self._moved_at = -math.inf
        self._running: AbstractSet[str] = frozenset()

    @property
    def is_short(self) -> bool:
        return self._short_from is not None

    @property
    def is_running_out(self) -> bool:
        """Whether a short node goes on losing room. A peak or a start that stops here does not."""
        if self._short_from is None:
            return False
        has_lost_more = self.level.free <= self._short_from - self.level.margin / 4
        return has_lost_more or self.level.is_at_end

    def observe(self, level: SupplyLevel, now: float) -> None:
        self.level = level
        if self._has_moved():
            self._moved_at = now
        if level.free >= 1.5 * level.margin:  # more than the margin, or the state would flicker
            self._short_from = None
        elif self._short_from is not None:
            self._short_from = max(self._short_from, min(level.free, int(level.margin)))
        elif level.free < level.margin:
            self._short_from = level.free
        if self.is_running_out:
            self.ran_out_at = now
        if self._is_too_early_to_measure():
            # Against an old measurement, all growth since then would later seem sudden.
            self.holdings = ()
            self._marks = {}
            self._measured_free = level.free
            self._measured_at = -math.inf

    def seconds_to_next_look(self, now: float) -> float:
        """As long as a fast leak would need to reach the margin, so that ample room is cheap."""
        is_resting = now - self._moved_at > SLOWEST_LOOK
        shortest = RESTING_LOOK if is_resting else QUICKEST_LOOK
        return min(
            max(self.level.spare / _SCALES[self.level.supply].fast_use, shortest), SLOWEST_LOOK
        )

    def note_running(self, task_ids: AbstractSet[str]) -> None:
        """Have a short node measure a new task at once.

        A daemon that starts learns of its tasks only after its first look, and would report that
        no task holds anything.
        """
        if self.is_short and not task_ids <= self._running:
            self._measured_at = -math.inf
        self._running = task_ids

    def needs_holdings(self, now: float) -> bool:
        """Whether the tasks must be measured. While the level rests, they hold what they held."""
        if self._is_too_early_to_measure():
            return False
        if self._has_moved() or self._measured_at == -math.inf:
            return True
        return self.is_short and now - self._measured_at >= MEASURE_AGAIN

    def record(self, holdings: Sequence[Holding], now: float) -> None:
        """Take in what the running tasks hold at the level that was last observed."""
        counted_before = {holding.task_id: holding.counted for holding in self.holdings}
        for holding in holdings:
            # A volume that was shared, or too slow to read, would seem to have grown from nothing.
            if not holding.counted <= counted_before.get(holding.task_id, frozenset()):
                self._marks.pop(holding.task_id, None)
                self._held_before.pop(holding.task_id, None)
        if not (self.is_short and counted_before):
            self._free_before = self.level.free
            self._held_before = {holding.task_id: holding.amount for holding in holdings}
        self.holdings = holdings
        in_use = self.level.size - self.level.free
        self.outside = in_use - sum(holding.amount for holding in holdings)
        self._measured_free = self.level.free
        self._measured_at = now
        self._marks = {holding.task_id: self._with_mark(holding, now) for holding in holdings}

    def largest_has_dropped(self, holdings: Sequence[Holding]) -> bool:
        """Whether the task that held most has less than half of that in these newer holdings."""
        largest = max(self.holdings, key=lambda holding: holding.amount, default=None)
        if largest is None:
            return False
        left = sum(holding.amount for holding in holdings if holding.task_id == largest.task_id)
        return left < largest.amount / 2

    def note_relief(self) -> None:
        """Record that something was given up. The next victim needs a further loss of room."""
        if self.is_short:
            self._short_from = self.level.free
        self._measured_at = -math.inf

    def culprit(self, now: float) -> Holding | None:
        """The task whose growth explains the shortage, even if it has stopped growing."""
        large = (growth for growth in self._growths(now) if self._explains_shortage(growth.amount))
        worst = max(large, key=lambda g: (g.goes_on, g.weight), default=None)
        return worst.holding if worst else None

    def task_to_end(self, now: float) -> Holding | None:
        if not self.is_running_out:
            return None
        growing = (growth for growth in self._growths(now) if growth.goes_on)
        worst = max(growing, key=lambda growth: growth.weight, default=None)
        # If the worst one must be spared, ending the next would only make room for it.
        return worst.holding if worst and self._helps_to_end(worst) else None

    def _is_too_early_to_measure(self) -> bool:
        """Measuring a disk means reading the folders of all tasks, so it waits for a low level."""
        return self.level.supply.is_on_disk and not self.level.is_low

    def _has_moved(self) -> bool:
        return abs(self.level.free - self._measured_free) >= self.level.margin / 8

    def _with_mark(self, holding: Holding, now: float) -> list[_Mark]:
        mark = _Mark(now, holding.amount, holding.lasting, self.outside, self.level.free)
        marks = self._marks.get(holding.task_id)
        if marks is None:
            before = mark._replace(at=now - RESTING_LOOK, amount=holding.amount - holding.fresh)
            return [before, mark]
        # The distance between marks grows with their age, so that they stay few.
        if now - marks[-2].at < self._span(marks, now) / 8:
            marks = marks[:-1]
        start = _mark_at(marks, now - self._span(marks, now))
        return [marks[0], *(old for old in marks[1:] if old.at >= start.at), mark]

    def _span(self, marks: Sequence[_Mark], now: float) -> float:
        return min((now - marks[0].at) / 2, _SCALES[self.level.supply].longest_growth)

    def _growths(self, now: float) -> list[_Growth]:
        """The growth of the tasks that could explain the shortage, or take what is left."""
        found = []
        for holding in self.holdings:
            marks = self._marks[holding.task_id]
            span = self._span(marks, now)
            start = _mark_at(marks, now - span)
            growth = holding.amount - max(start.amount, holding.reserved)
            # Else a task would pay for a program of the host, or for another node on this kernel.
            is_main_cause = growth >= self.outside - start.outside
            if is_main_cause and self._is_large(growth, start):
                lately = holding.amount - _mark_at(marks, now - span / 4).amount
                goes_on = lately >= growth / 16 and not self._is_data_at_rest(holding)
                freeable = growth - (holding.lasting - start.lasting)
                found.append(_Growth(holding, growth, freeable, goes_on=goes_on))
        return found

    def _explains_shortage(self, growth: int) -> bool:
        return growth >= self.level.margin / 2

    def _is_large(self, growth: int, start: _Mark) -> bool:
        """Whether a task's growth since a mark may be a reason to end it.

        A disk stays short when its writer ends. A writer that starts on it, as after a restart by
        hand, would fill it before it had grown by half the margin. So it is enough there that the
        disk has lost more than is left, mostly to this task.
        """
        level = self.level
        if self._explains_shortage(growth):
            return True
        lost = start.free - level.free
        has_room_to_save = level.supply.is_on_disk and not level.is_exhausted
        return has_room_to_save and lost >= level.free and growth > lost / 2

    def _is_data_at_rest(self, holding: Holding) -> bool:
        """Whether a task with data has taken little of the room that its node has last lost.

        After a long life, a cache that was filled hours ago would still outweigh a leak.
        """
        first = self._marks[holding.task_id][0].amount
        taken = holding.amount - self._held_before.get(holding.task_id, first)
        return holding.has_data and taken < (self._free_before - self.level.free) * DATA_SHARE

    def _helps_to_end(self, growth: _Growth) -> bool:
        holding = growth.holding
        others = [other for other in self.holdings if other.task_id != holding.task_id]
        # After a small growth, its container would stay, and so would the shortage.
        if self._explains_shortage(growth.amount) and growth.freeable >= growth.amount / 2:
            # A database that fills its cache may yet stop. Alone, it harms nobody but itself.
            return not holding.has_data or (self.level.is_at_end and bool(others))
        # Its end only saves what is left, and it stays down until somebody makes room. So it must
        # save a task with more to lose, or a database would go down for a neighbour that only logs.
        is_saved = (other.needs_room and other.rank > holding.rank for other in others)
        return not self.level.is_exhausted and any(is_saved)


def _mark_at(marks: Sequence[_Mark], time: float) -> _Mark:
    """The last mark up to a time, or else the first."""
    return next((mark for mark in reversed(marks) if mark.at <= time), marks[0])
