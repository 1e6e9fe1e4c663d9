"""Jobs to tasks: each slot is filled until one of its tasks has completed.

A replicated job has as many slots as completions are wanted, and fills so many at a time; a global
one has a slot on each node that fits, at any time. What is done and what is taken is read off the
tasks (:mod:`swarmlet.state.slots`), so a new leader carries on wherever the old one stopped.
Unlike those of services (:mod:`.plan`), a job's tasks are made when they may run, never held
before: a slot that waits for its restart delay leaves its room to others.
"""

from collections.abc import Iterable

from swarmlet.control import restart
from swarmlet.control.draft import Draft
from swarmlet.control.filters import belongs
from swarmlet.model.defaults import restart_policy
from swarmlet.state.slots import JobSlots, is_done
from swarmlet.state.store import SlotKey


class _Job(Draft):
    """What one job needs."""

    def slots(self) -> Iterable[SlotKey]:
        """The slots that are to be completed, in the order in which they begin."""
        raise NotImplementedError

    def make(self) -> None:
        """See :class:`.draft.Draft`."""
        slots = JobSlots(self.view, self.service)
        self._clear()
        policy = restart_policy(self.service.spec.task_template)
        version = self.service.spec_version
        for key in self.slots():
            if slots.room <= 0:
                return
            if not slots.takes(key):
                continue
            attempts = self.view.tasks_in_slot(key)
            start = restart.next_start(
                policy, attempts, spec_version=version, now=self.now, from_end=True
            )
            if start is not None and start <= self.now:
                slots.take(key)
                self.add(key)
            elif start is not None:
                self.look_again(start)

    def _clear(self) -> None:
        """Stop what nobody needs: earlier executions, and further tries of what is done.

        There are those when a node was lost, and comes back with its task completed. Ended tasks of
        earlier executions stay as history.
        """
        for task in self.view.wanted_tasks(self.service.id):
            if task.spec_version != self.service.spec_version:
                self.forget(task)
            elif any(is_done(self.service, t) for t in self.view.tasks_in_slot(task.slot_key)):
                self.stop(task)


class ReplicatedJob(_Job):
    """So many completions, so many at a time."""

    def slots(self) -> Iterable[SlotKey]:
        """See :class:`_Job`."""
        job = self.service.spec.mode.replicated_job
        total = job.total_completions or 0 if job else 0
        return ((self.service.id, number, "") for number in range(1, total + 1))


class GlobalJob(_Job):
    """One completion on each node that fits, also on those that come later."""

    def slots(self) -> Iterable[SlotKey]:
        """See :class:`_Job`."""
        template = self.service.spec.task_template
        nodes = (n for n in self.view.nodes() if n.schedulable and belongs(template, n))
        return sorted((self.service.id, 0, node.id) for node in nodes)
