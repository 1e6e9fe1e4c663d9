"""What a node tells the leader about a supply: its shortage now, and its recent harm. Pure."""

import enum
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from swarmlet.model.pressure import Shortage, SupplyHolder
from swarmlet.node.pressure.core.rule import SupplyWatch

#: Seconds for which a harm is reported. A task that is ended again and again stays listed.
REPORTED_FOR: Final = 900.0

#: The most tasks that a report names in one role.
NAMED: Final = 3


class Harm(enum.Enum):
    ENDED = enum.auto()
    KILLED = enum.auto()
    CLEARED = enum.auto()


def describe(watch: SupplyWatch, names: Mapping[str, SupplyHolder], now: float) -> Shortage:
    """A supply as it was last measured. ``names`` has the measured tasks by ID."""
    level = watch.level
    holders = {
        holding.task_id: replace(names[holding.task_id], amount=holding.amount + holding.doubtful)
        for holding in watch.holdings
        if holding.task_id in names
    }
    largest = sorted(holders.values(), key=lambda holder: -holder.amount)[:NAMED]
    culprit = watch.culprit(now)
    return Shortage(
        supply=level.supply,
        path=level.place if level.supply.is_on_disk else "",
        size=level.size,
        free=level.free,
        is_exhausted=level.is_exhausted,
        holders=tuple(holder for holder in largest if holder.amount),
        outside=max(0, watch.outside - sum(holding.doubtful for holding in watch.holdings)),
        culprit=holders.get(culprit.task_id) if culprit else None,
    )


class ShortageRecord:
    """The shortage of one supply."""

    def __init__(self) -> None:
        #: The supply when it was last short. A kill is noticed only after it has made room.
        self.last_seen: Shortage | None = None
        self._at_harm: Shortage | None = None
        self._harms: dict[tuple[Harm, str], tuple[float, SupplyHolder]] = {}

    def note_short(self, shortage: Shortage, *, goes_on: bool) -> None:
        """Keep the culprit while a shortage ``goes_on``: on a full disk, it grows no more."""
        if goes_on and shortage.culprit is None and self.last_seen is not None:
            earlier = self.last_seen.culprit
            still_there = (h for h in shortage.holders if earlier and h.name == earlier.name)
            shortage = replace(shortage, culprit=next(still_there, None))
        self.last_seen = shortage

    def note_harm(self, harm: Harm, task: SupplyHolder, shortage: Shortage, now: float) -> None:
        self._forget_old(now)
        self._harms[harm, task.name] = now, task
        if harm is Harm.CLEARED and self._at_harm is not None:
            return  # the figures of the moment at which the task was ended say more
        if shortage.culprit is None and self._at_harm is not None:
            shortage = replace(shortage, culprit=self._at_harm.culprit)
        self._at_harm = shortage

    def report(self, *, is_present: bool, now: float) -> Shortage | None:
        self._forget_old(now)
        shortage = self.last_seen if is_present else self._at_harm
        if shortage is None:
            return None
        earlier_culprit = self._at_harm.culprit if self._at_harm else None
        return replace(
            shortage,
            is_present=is_present,
            culprit=shortage.culprit or earlier_culprit,
            ended=self._tasks(Harm.ENDED),
            killed=self._tasks(Harm.KILLED),
            cleared=self._tasks(Harm.CLEARED),
        )

    def _tasks(self, harm: Harm) -> tuple[SupplyHolder, ...]:
        found = [task for (kind, _), (_, task) in self._harms.items() if kind is harm]
        return tuple(found[-NAMED:])

    def _forget_old(self, now: float) -> None:
        self._harms = {k: v for k, v in self._harms.items() if now - v[0] < REPORTED_FOR}
        if not self._harms:
            self._at_harm = None
