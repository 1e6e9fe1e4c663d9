"""The scheduler's queue of pending tasks: it hands out bounded batches that may make progress.

Tasks wait in groups of one service and version. A group for which a decision changes nothing is
blocked, like an evaluation in Nomad, until it changes or a node that changed may have room for it.
Other changes can only outdate its explanation, which is refreshed at a bounded rate.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable
from itertools import islice
from typing import Final

from swarmlet.control import dirty, scheduler
from swarmlet.control.decision import Decision, earlier
from swarmlet.control.nodeset import NodeSet
from swarmlet.model import causes
from swarmlet.model.objects import Task, TaskState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.store import ChangeSet, StoreView

#: Ranking this many nodes for a group costs as much as placing one task.
_NODES_PER_TASK: Final = 8

#: The pause after a refresh of explanations, for each task's worth of work in it.
REFRESH_PAUSE: Final = SECOND // 1000

_GroupKey = tuple[str, int]


class _Group:
    """The pending tasks of one service and version, sorted by priority and grouped by error."""

    def __init__(self) -> None:
        self.order: list[scheduler.Priority] = []
        self.by_error: dict[str, dict[str, None]] = {}
        #: For a global service: the nodes for which its last decision still holds.
        self.examined_nodes: set[str] = set()
        #: Tasks that the present pass has yet to read, the first one last.
        self.unread: list[str] = []
        #: The IDs of the tasks that wait for more than a suitable node.
        self._waiting_for_more: set[str] = set()

    @property
    def lacks_node(self) -> bool:
        """Whether all its tasks wait only for a suitable node, not for a volume or an address."""
        return not self._waiting_for_more

    def add(self, task: Task, priority: scheduler.Priority) -> None:
        insort(self.order, priority)
        self.by_error.setdefault(task.status.err, {})[task.id] = None
        self.examined_nodes.discard(task.node_id)
        if task.status.err and not causes.lacks_only_node(task.status):
            self._waiting_for_more.add(task.id)

    def remove(self, task: Task, priority: scheduler.Priority) -> None:
        """Remove a task, given as it was added."""
        del self.order[bisect_left(self.order, priority)]
        self._waiting_for_more.discard(task.id)
        del self.by_error[task.status.err][task.id]
        if not self.by_error[task.status.err]:
            del self.by_error[task.status.err]


class TaskQueue:
    """The pending tasks and the load of the nodes, updated with each change of the state."""

    def __init__(self) -> None:
        self.nodes = NodeSet()
        self._tasks: dict[str, tuple[Task, scheduler.Priority]] = {}
        self._groups: dict[_GroupKey, _Group] = {}
        self._changed: set[_GroupKey] = set()
        #: Blocked groups are retried in passes. A pass ends before the next begins, or frequent
        #: changes would starve the last groups.
        self._pass: set[_GroupKey] = set()
        self._retry = False
        self._retry_at: Instant | None = None
        #: Nodes that changed since the last pass began. A pass first screens all groups with them.
        self._changed_nodes: set[str] = set()
        self._pass_nodes: set[str] = set()
        self._unscreened: set[_GroupKey] = set()
        #: Groups whose explanations may be outdated, in the order of their turns.
        self._stale: dict[_GroupKey, None] = {}
        self._refresh_pause: range | None = None

    @property
    def has_work(self) -> bool:
        """Whether a decision is useful now, before the wake-up time of the last one."""
        may_refresh = self._stale and self._refresh_pause is None
        may_retry = self._groups and (self._retry or self._changed_nodes)
        return bool(self._changed or self._pass or self._unscreened or may_retry or may_refresh)

    def retry(self) -> None:
        """Retry all pending tasks, because the last decision was not committed."""
        self._retry = True

    def update(self, view: StoreView, change: ChangeSet) -> None:
        version = self.nodes.policies.version
        self.nodes.update(view, change)
        self._retry |= bool(change.volumes) or version != self.nodes.policies.version
        self._retry |= change.cluster  # its default volume policy may have changed
        self._retry |= self._may_free_volume(view, change)
        self._changed_nodes |= change.nodes
        for task in change.tasks.values():
            was_scheduled = task.id in self._tasks and not _is_pending(task)
            if was_scheduled or not task.is_active or view.task(task.id) is None:
                self._changed_nodes.add(task.node_id)
            # A moved task, or a withdrawn nomination, changes a node without passing this queue.
            self._retry |= task.is_leaving or self._was_nominated(task)
            if task.id in self._tasks and not _waits_in(view, task.id):
                self._remove(task.id)
        if not self._groups:
            self._changed_nodes.clear()
        if not any(view.unassigned()):
            return
        # The priority of a task depends on the others in its slot.
        for key in dirty.touched_slots(view, change):
            for task in filter(_is_pending, view.tasks_in_slot(key)):
                self._put(task, scheduler.priority(view, task))

    def _may_free_volume(self, view: StoreView, change: ChangeSet) -> bool:
        """Whether a service has changed that may now share its volume with a waiting task."""
        services = filter(None, map(view.service, change.services))
        if not any(service.spec.task_template.container.mounts for service in services):
            return False
        return not all(group.lacks_node for group in self._groups.values())

    def _was_nominated(self, task: Task) -> bool:
        return task.id in self._tasks and bool(self._tasks[task.id][0].nominated_node)

    def decide(self, view: StoreView, now: Instant, limit: int) -> Decision:
        """Place about ``limit`` tasks, or record why they cannot be placed.

        ``limit`` must exceed :data:`.scheduler.DETAILED_TASKS`.
        """
        if self._retry_at is not None and self._retry_at <= now:
            self._retry = True
            self._retry_at = None
        if self._refresh_pause is not None and now not in self._refresh_pause:
            self._refresh_pause = None
        if not self._pass and not self._unscreened:
            self._begin_pass()
        self._screen(view, limit)
        if self._unscreened:  # a group of a higher priority may be among them
            return Decision(wake_at=self._wake_at)
        tasks: list[str] = []
        if urgent := self._changed | self._pass:
            tasks, _ = self._take(view, sorted(urgent, key=self._group_order), limit)
        elif self._stale and self._refresh_pause is None:
            tasks, cost = self._take(view, list(islice(self._stale, limit)), limit)
            self._refresh_pause = range(now, now + cost * REFRESH_PAUSE)
        decision = scheduler.decide(view, now, tasks=tasks, nodes=self.nodes)
        self._retry_at = self._retry_at or decision.wake_at
        return Decision(decision.commands, self._wake_at)

    @property
    def _wake_at(self) -> Instant | None:
        pause = self._refresh_pause
        return earlier(self._retry_at, None if pause is None else Instant(pause.stop))

    def _begin_pass(self) -> None:
        if self._retry:
            for key, group in self._groups.items():
                group.examined_nodes.clear()
                self._admit(key)
        elif self._changed_nodes:
            self._unscreened = set(self._groups)
        self._retry = False
        self._pass_nodes = self._changed_nodes
        self._changed_nodes = set()

    def _screen(self, view: StoreView, limit: int) -> None:
        """Queue some groups of unschedulable tasks for a retry, if changed nodes may fit them."""
        if not self._unscreened:
            return
        policies = self.nodes.policies
        loads = list(filter(None, map(self.nodes.loads.get, self._pass_nodes)))
        count = 1 + limit * _NODES_PER_TASK // (2 + len(loads))
        for _ in range(min(count, len(self._unscreened))):
            key = self._unscreened.pop()
            group = self._groups[key]
            first, _ = self._tasks[group.order[0][-1]]
            lacks_node = group.lacks_node
            if lacks_node and not scheduler.may_preempt(view, policies, first.service_id):
                group.examined_nodes -= self._pass_nodes
            else:
                group.examined_nodes.clear()
            if lacks_node and not scheduler.may_fit(view, policies, first, loads):
                self._stale[key] = None
            else:
                self._admit(key)

    def _admit(self, key: _GroupKey) -> None:
        """Queue a group of pending tasks for a retry; every task if their errors differ."""
        self._pass.add(key)
        group = self._groups[key]
        if len(group.by_error) > 1 and not group.lacks_node:
            group.unread = [priority[-1] for priority in reversed(group.order)]

    def _take(
        self, view: StoreView, keys: Iterable[_GroupKey], limit: int
    ) -> tuple[list[str], int]:
        """The IDs of the next tasks to schedule, and an estimate of the work to place them."""
        tasks: list[str] = []
        cost = 0
        for key in keys:
            if cost >= limit:
                break
            self._unmark(key)
            if view.service(key[0]) is not None:  # else the reaper removes its tasks
                batch = self._next_of(self._groups[key], limit)
                cost += len(batch) + len(self.nodes.loads) // _NODES_PER_TASK
                tasks += batch
                if self._groups[key].unread:
                    self._pass.add(key)
        return tasks, cost

    def _group_order(self, key: _GroupKey) -> tuple[int, scheduler.Priority]:
        return -self.nodes.policies.policy(key[0]).priority, self._groups[key].order[0]

    def _next_of(self, group: _Group, limit: int) -> list[str]:
        """The IDs of a group's pending tasks to try next: the first ones, plus some to recheck."""
        first, _ = self._tasks[group.order[0][-1]]
        if first.node_id:  # a global service: each task has a node and a reason of its own
            group.unread.clear()
            tasks = (self._tasks[priority[-1]][0] for priority in group.order)
            due = [task for task in tasks if task.node_id not in group.examined_nodes]
            group.examined_nodes.update(task.node_id for task in due)
            return [task.id for task in due]
        batch = [priority[-1] for priority in group.order[:limit]]
        if group.unread:
            unread = filter(self._tasks.__contains__, reversed(group.unread[-limit:]))
            batch = list(dict.fromkeys((*batch, *unread)))
            del group.unread[-limit:]
        elif usual := self._tasks[batch[-1]][0].status.err:
            taken = set(batch)
            others = (group.by_error[error] for error in sorted(group.by_error.keys() - {usual}))
            batch += islice((ident for ids in others for ident in ids if ident not in taken), limit)
        return batch

    def _put(self, task: Task, priority: scheduler.Priority) -> None:
        key = (task.service_id, task.spec_version)
        group = self._groups.setdefault(key, _Group())
        old = self._tasks.get(task.id)
        if old is not None:
            group.remove(*old)
        group.add(task, priority)
        self._tasks[task.id] = (task, priority)
        if old is not None and _is_reworded(old[0], task):
            self._stale[key] = None  # more of its tasks may need the new error text
        else:
            self._changed.add(key)

    def _remove(self, task_id: str) -> None:
        task, priority = self._tasks.pop(task_id)
        key = (task.service_id, task.spec_version)
        self._groups[key].remove(task, priority)
        self._changed.add(key)
        if not self._groups[key].order:
            del self._groups[key]
            self._unmark(key)

    def _unmark(self, key: _GroupKey) -> None:
        for keys in (self._changed, self._pass, self._unscreened):
            keys.discard(key)
        self._stale.pop(key, None)


def _is_pending(task: Task) -> bool:
    return task.is_active and task.status.state <= TaskState.PENDING


def _waits_in(view: StoreView, task_id: str) -> bool:
    task = view.task(task_id)
    return task is not None and _is_pending(task)


def _is_reworded(old: Task, new: Task) -> bool:
    """Whether a task still waits for a node, and only the text of its error has changed."""
    if old.status.err == new.status.err:
        return False
    return causes.lacks_only_node(old.status) and causes.lacks_only_node(new.status)
