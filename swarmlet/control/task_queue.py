"""Which of the waiting tasks the scheduler looks at next: a bounded number, and none in vain.

Tasks wait in groups of one service and version. A group for which a decision changes nothing is
blocked, like an evaluation in Nomad, until it changes or there may be room somewhere.
"""

from bisect import bisect_left, insort
from itertools import islice
from typing import Final

from swarmlet.clock import Instant
from swarmlet.control import dirty, scheduler
from swarmlet.control.decision import Decision
from swarmlet.control.nodeset import NodeSet
from swarmlet.model.objects import Task, TaskState
from swarmlet.state.store import ChangeSet, StoreView

#: Ranking so many nodes for a group costs as much as placing one task.
_NODES_PER_TASK: Final = 8

_GroupKey = tuple[str, int]


class _Group:
    """The waiting tasks of one service and version: in order, and by why they wait."""

    def __init__(self) -> None:
        self.order: list[scheduler.Priority] = []
        self.by_error: dict[str, dict[str, None]] = {}


class TaskQueue:
    """The waiting tasks and the load of the nodes, led along by changes."""

    def __init__(self) -> None:
        self.nodes = NodeSet()
        self._tasks: dict[str, tuple[Task, scheduler.Priority]] = {}
        self._groups: dict[_GroupKey, _Group] = {}
        self._changed: set[_GroupKey] = set()
        #: Blocked groups are retried in passes. A pass ends before the next begins, or frequent
        #: changes would keep the last groups from their turn.
        self._pass: set[_GroupKey] = set()
        self._retry = False
        self._retry_at: Instant | None = None

    @property
    def has_work(self) -> bool:
        """Whether a decision may change anything."""
        return bool(self._changed or self._pass or (self._retry and self._groups))

    def retry(self) -> None:
        """Look at all groups again: the last decision was not committed."""
        self._retry = True

    def update(self, view: StoreView, change: ChangeSet) -> None:
        """Follow what an entry touched."""
        self._retry |= bool(change.volumes or change.nodes)
        version = self.nodes.policies.version
        self.nodes.update(view, change)
        self._retry |= version != self.nodes.policies.version
        for task in change.tasks.values():
            was_scheduled = task.id in self._tasks and not _waits(task)
            self._retry |= was_scheduled or not task.is_active or view.task(task.id) is None
            # A moved task, or a withdrawn nomination, changes a node without passing this queue.
            self._retry |= task.is_leaving or self._was_nominated(task)
            self._remove(task.id)
        if not any(view.unassigned()):
            return
        # The priority of a task depends on the others in its slot.
        for key in dirty.touched_slots(view, change):
            for task in filter(_waits, view.tasks_in_slot(key)):
                self._remove(task.id)
                self._add(task, scheduler.priority(view, task))

    def _was_nominated(self, task: Task) -> bool:
        return task.id in self._tasks and bool(self._tasks[task.id][0].nominated_node)

    def decide(self, view: StoreView, now: Instant, limit: int) -> Decision:
        """Place about ``limit`` tasks, or say why they wait."""
        if self._retry_at is not None and self._retry_at <= now:
            self._retry, self._retry_at = True, None
        if self._retry and not self._pass:
            self._retry, self._pass = False, set(self._groups)
        tasks: list[str] = []
        examined: set[_GroupKey] = set()
        budget = limit
        for key in sorted(self._changed | self._pass, key=self._order):
            if budget <= 0:
                break
            examined.add(key)
            if view.service(key[0]) is not None:  # else the reaper removes its tasks
                batch = self._next_of(self._groups[key], limit)
                budget -= len(batch) + len(self.nodes.loads) // _NODES_PER_TASK
                tasks += batch
        decision = scheduler.decide(view, now, tasks=tasks, nodes=self.nodes)
        self._pass -= examined
        self._changed -= examined
        self._retry_at = self._retry_at or decision.wake_at
        return Decision(decision.commands, self._retry_at)

    def _order(self, key: _GroupKey) -> tuple[int, scheduler.Priority]:
        return -self.nodes.policies.policy(key[0]).priority, self._groups[key].order[0]

    def _next_of(self, group: _Group, limit: int) -> list[str]:
        """The first tasks of a group; if they had no place, also some that give another reason."""
        first, _ = self._tasks[group.order[0][-1]]
        if first.node_id:  # a global service: each task has a node and a reason of its own
            return [priority[-1] for priority in group.order]
        batch = [priority[-1] for priority in group.order[:limit]]
        if first.status.err:
            others = (ids for error, ids in group.by_error.items() if error != first.status.err)
            batch += islice((task_id for ids in others for task_id in ids), limit)
        return batch

    def _add(self, task: Task, priority: scheduler.Priority) -> None:
        key = (task.service_id, task.spec_version)
        group = self._groups.setdefault(key, _Group())
        self._tasks[task.id] = (task, priority)
        insort(group.order, priority)
        group.by_error.setdefault(task.status.err, {})[task.id] = None
        self._changed.add(key)

    def _remove(self, task_id: str) -> None:
        if task_id not in self._tasks:
            return
        task, priority = self._tasks.pop(task_id)
        key = (task.service_id, task.spec_version)
        group = self._groups[key]
        del group.order[bisect_left(group.order, priority)]
        del group.by_error[task.status.err][task_id]
        if not group.by_error[task.status.err]:
            del group.by_error[task.status.err]
        self._changed.add(key)
        if not group.order:
            del self._groups[key]
            self._changed.discard(key)
            self._pass.discard(key)


def _waits(task: Task) -> bool:
    return task.is_active and task.status.state <= TaskState.PENDING
