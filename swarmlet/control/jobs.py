"""Jobs to tasks: each slot is filled until one of its tasks has completed.

A replicated job has as many slots as completions are wanted, and fills so many at a time; a global
one has a slot on each node that fits, at any time. What is done and what is taken is read off the
tasks (:mod:`swarmlet.state.slots`), so a new leader carries on wherever the old one stopped.
Unlike those of services (:mod:`.plan`), a job's tasks are made when they may run, never held
before: a slot that waits for its restart delay leaves its room to others.
"""

from collections.abc import Iterable
from itertools import count, islice, takewhile

from swarmlet.control.draft import BaseReconciler
from swarmlet.control.slot_status import SlotCondition
from swarmlet.state.slots import JobSlots
from swarmlet.state.store import SlotKey


class _JobReconciler(BaseReconciler):
    """What one job needs."""

    def slots(self) -> Iterable[SlotKey]:
        """The slots that may get a task now, in the order in which they begin."""
        raise NotImplementedError

    def reconcile(self) -> None:
        """See :class:`.draft.BaseReconciler`."""
        for slot in self.first_slots(SlotCondition.ACTIONABLE):
            self._changes += slot.stops
        capacity = JobSlots(self.view, self.service).capacity
        for key in islice(self.slots(), max(0, min(capacity, self.limit))):
            self.add(key)


class ReplicatedJobReconciler(_JobReconciler):
    """So many completions, so many at a time."""

    def slots(self) -> Iterable[SlotKey]:
        """See :class:`_JobReconciler`."""
        job = self.service.spec.mode.replicated_job
        total = job.total_completions or 0 if job else 0
        numbers = takewhile(lambda number: number <= total, map(self.index.free_number, count()))
        return ((self.service.id, number, "") for number in numbers)


class GlobalJobReconciler(_JobReconciler):
    """One completion on each node that fits, also on those that come later."""

    def slots(self) -> Iterable[SlotKey]:
        """See :class:`_JobReconciler`."""
        return (slot.key for slot in self.index.slots(SlotCondition.STARTABLE))
