"""The slots of one service, indexed by condition, so a reconciler reads only those it needs.

Like the scheduler's :class:`.nodeset.NodeSet`, a :class:`SlotIndex` is a cache. It gives the same
decisions whether it is rebuilt or updated incrementally (tests/property), so a new leader builds
its own.
"""

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Iterator
from itertools import islice, takewhile
from operator import itemgetter
from typing import Any, Final

from swarmlet.control import updater
from swarmlet.control.decision import ALWAYS_STEADY
from swarmlet.control.outcomes import proof, trial
from swarmlet.control.slot_status import SlotCondition, SlotEvaluator, SlotRank, SlotStatus
from swarmlet.model.objects import Service
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.sidecars import sidecars_of
from swarmlet.state.store import SlotKey, StoreView

#: The sort key of a slot in all lists: rank, number, node.
SlotPosition = tuple[int, int, str]

_END: Final[SlotPosition] = (SlotRank.UNUSED + 1, 0, "")
_NO_STATUS: Final = SlotStatus(("", 0, ""))


class SlotIndex:
    """A cache of the status of a service's slots. Its owner adds changed slots to ``stale``."""

    def __init__(self, view: StoreView, service: Service) -> None:
        self.stale = {*view.steady_slots(service.id), *view.unsteady_slots(service.id)}
        if service.spec.is_global:
            self.stale.update((service.id, 0, node.id) for node in view.nodes())
        self.steady_since = ALWAYS_STEADY
        #: Slots whose task runs, by node. This and all other lists are sorted.
        self.running: defaultdict[str, list[SlotPosition]] = defaultdict(list)
        self._service = service
        self._sidecars = sidecars_of(view, service)
        self._slots: dict[SlotKey, SlotStatus] = {}
        self._by_condition: defaultdict[SlotCondition, list[SlotPosition]] = defaultdict(list)
        self._used_numbers: list[int] = []
        self._decision_times: list[tuple[Instant, SlotPosition]] = []
        self._expiries: list[tuple[Instant, SlotKey]] = []
        self._refresh_order: list[SlotKey] = []
        self._refreshed_at = Instant(0)

    def refresh(
        self,
        view: StoreView,
        service: Service,
        now: Instant,
        limit: int,
        steady_since: Instant = ALWAYS_STEADY,
    ) -> int:
        """Recompute the status of up to ``limit`` stale slots. Returns how many it recomputed."""
        sidecars = sidecars_of(view, service)
        if service is not self._service or sidecars != self._sidecars:
            self._follow(view, service, sidecars)
        if now < self._refreshed_at - SECOND:  # the clock was set back
            self.stale.update(self._slots)
        self._refreshed_at = now
        self.steady_since = steady_since
        expired = takewhile(lambda entry: entry[0] <= now, self._expiries[: limit + 1])
        self.stale.update(key for _, key in expired)
        evaluator = SlotEvaluator(view, service, now, steady_since)
        count = min(limit, len(self.stale))
        for _ in range(count):
            if not self._refresh_order:  # lowest first, so that the sorted lists grow at their ends
                self._refresh_order = sorted(self.stale, key=itemgetter(1), reverse=True)
            key = self._refresh_order.pop()
            self.stale.discard(key)
            self._put(key, evaluator.evaluate(key))
        if not self.stale:
            self.stale.clear()  # frees the table of a set that was large
        return count

    def assume(self, key: SlotKey, slot: SlotStatus | None) -> None:
        """Override a slot's cached status, or delete it with None, until the next refresh."""
        self._put(key, slot)
        self.stale.add(key)

    def shrink(self, limit: int) -> int:
        """Drop up to ``limit`` slots, to free a large index in steps. Returns how many."""
        keys = list(islice(reversed(self._slots), limit))
        for key in keys:
            self._put(key, None)
        return len(keys)

    def at(self, position: SlotPosition) -> SlotStatus:
        return self._slots[self._service.id, position[1], position[2]]

    def positions(self, condition: SlotCondition) -> list[SlotPosition]:
        """The sort keys of all slots in a condition such as RUNNING, in order. Do not modify."""
        return self._by_condition[condition]

    def count(self, condition: SlotCondition, before: SlotPosition = _END) -> int:
        """How many slots that sort before ``before`` are in a condition such as RUNNING."""
        return bisect_left(self._by_condition[condition], before)

    def slots(self, condition: SlotCondition, before: SlotPosition = _END) -> Iterator[SlotStatus]:
        """The slots that sort before ``before`` and are in a condition such as RUNNING."""
        return map(self.at, takewhile(before.__gt__, self._by_condition[condition]))

    def running_from(self, slot: SlotStatus) -> Iterator[SlotStatus]:
        """The running slots on the same node as ``slot``, in order, starting with ``slot``."""
        positions = self.running[slot.runs_on]
        start = bisect_left(positions, (slot.rank, slot.key[1], slot.key[2]))
        return map(self.at, positions[start:])

    def free_number(self, nth: int) -> int:
        """The ``nth`` lowest slot number that is free, counted from 0."""
        numbers = self._used_numbers
        # Below used[i] there are used[i] - 1 - i free numbers.
        return nth + 1 + bisect_right(range(len(numbers)), nth, key=lambda i: numbers[i] - 1 - i)

    def last_decided_at(self, before: SlotPosition) -> Instant:
        """The latest time at which a slot's first updated task came up or failed; 0 if none."""
        times = (
            decided_at
            for decided_at, position in reversed(self._decision_times)
            if position < before
        )
        return next(times, Instant(0))

    @property
    def expires_at(self) -> Instant | None:
        """The earliest time at which a cached slot status expires, as when a delay ends."""
        return self._expiries[0][0] if self._expiries else None

    def _follow(self, view: StoreView, service: Service, sidecars: list[Service]) -> None:
        """Take in a changed service, and mark the slots that the change affects as stale."""
        old = self._service
        self._service = service
        old_sidecars = self._sidecars
        self._sidecars = sidecars
        old_inputs = [_status_inputs(member) for member in (old, *old_sidecars)]
        new_inputs = [_status_inputs(member) for member in (service, *sidecars)]
        if old_inputs != new_inputs:
            self.stale.update(self._slots)
            if service.spec.is_global:
                self.stale.update((service.id, 0, node.id) for node in view.nodes())
        elif old.spec.replicas != service.spec.replicas:
            self.stale.update(view.unsteady_slots(service.id))

    def _put(self, key: SlotKey, slot: SlotStatus | None) -> None:
        old = self._slots.get(key)
        if slot is None:
            self._slots.pop(key, None)
        else:
            self._slots[key] = slot
        for entries, entry in self._index_entries(old, unless=slot):
            del entries[bisect_left(entries, entry)]
        for entries, entry in self._index_entries(slot, unless=old):
            if entries and entry < entries[-1]:
                insort(entries, entry)
            else:
                entries.append(entry)

    def _index_entries(
        self, slot: SlotStatus | None, *, unless: SlotStatus | None
    ) -> Iterator[tuple[list[Any], Any]]:
        """The (sorted list, item) pairs that index a slot, except those shared with ``unless``."""
        if slot is None:
            return
        other = unless if unless is not None and unless.rank is slot.rank else _NO_STATUS
        _, number, node_id = slot.key
        position = (int(slot.rank), number, node_id)
        for condition in slot.conditions - other.conditions:
            yield self._by_condition[condition], position
        if other is _NO_STATUS and number and slot.rank < SlotRank.FREE:
            yield self._used_numbers, number
        if slot.runs_on not in ("", other.runs_on):
            yield self.running[slot.runs_on], position
        if slot.decided_at not in (None, other.decided_at):
            yield self._decision_times, (slot.decided_at, position)
        if slot.expires_at not in (None, other.expires_at):
            yield self._expiries, (slot.expires_at, slot.key)


def _status_inputs(service: Service) -> object:
    """The fields of a service that a :class:`SlotEvaluator` reads, except the replicas."""
    spec = service.spec
    template = (service.spec_version, spec.template, service.ports, service.attachments)
    grace_until = service.update_status and service.update_status.grace_until
    watched = (
        service.is_on_trial,
        trial.is_watched(service),
        proof.is_needed(service),
        grace_until,
    )
    update = (updater.active_policy(service), service.is_updating, not service.release, watched)
    fallback = service.update_status.fallback if service.update_status else None
    return template, update, fallback and fallback.spec_version, spec.is_global, spec.is_job
