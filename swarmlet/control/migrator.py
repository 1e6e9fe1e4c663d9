"""Moves the tasks that a drain or a rebalance has queued, by the update settings of each service.

A move replaces its task as an update does (:mod:`.replacement`). Its progress is in
the :class:`~swarmlet.model.objects.Eviction` of the old task.
"""

from collections import defaultdict
from collections.abc import Callable
from functools import cached_property
from itertools import islice
from typing import Final

from msgspec.structs import replace

from swarmlet.control import (
    evictions,
    fallback,
    lost_nodes,
    replacement,
    restart,
    scheduler,
    start_order,
    updater,
)
from swarmlet.control.budgets import RECHECK, Gate
from swarmlet.control.decision import change_commands, earlier
from swarmlet.control.evictions import eviction_of, slot_name
from swarmlet.control.filters import explain
from swarmlet.control.nodeset import NodeSet
from swarmlet.control.outcomes.attempts import progress_deadline, progress_grace, ready_timeout
from swarmlet.control.placement.pinning import pin_reason
from swarmlet.control.slot_status import is_running
from swarmlet.model.defaults import update_policy
from swarmlet.model.objects import (
    EvictionReason,
    EvictionState,
    Node,
    NodeState,
    Service,
    Task,
    TaskState,
)
from swarmlet.model.start_order import LONGEST_WAIT
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, CreateTasks, NewTask, TaskAnnotation, TaskChange
from swarmlet.state.lookup import node_name
from swarmlet.state.sidecars import as_unplaced
from swarmlet.state.store import StoreView

#: A drain retries this long after a successor failed. It also waits this long for room for the last
#: replica of a service, and for a service that the successor must run beside.
RETRY_DELAY: Final = 5 * SECOND

#: A drain stops a task after this many failed successors, unless the last was rejected. The
#: scheduler avoids a node after five.
MAX_FAILURES: Final = 6

#: A drain obeys parallelism and delay for this long. After its deadline it waits for no successor
#: that has a container.
DRAIN_PACING: Final = 10 * 60 * SECOND
DRAIN_DEADLINE: Final = 15 * 60 * SECOND

#: The limit of tasks that one decision changes.
_STEP: Final = 100


class Migrator:
    """Computes the next commands that move one service's tasks to other nodes.

    ``blocked`` lists the moves that lack room or that a budget holds, each with the reason, if the
    service has no other move in progress.
    """

    def __init__(
        self,
        view: StoreView,
        service: Service,
        nodes: NodeSet,
        now: Instant,
        new_id: Callable[[], str],
    ) -> None:
        self.wake_at: Instant | None = None
        self.blocked: list[tuple[Task, str]] = []
        self._view = view
        self._service = service
        self._nodes = nodes
        self._now = now
        self._new_id = new_id
        self._gate = Gate(view, now)
        self._policy = update_policy(service.stable.spec.update_config)
        self._annotations: list[TaskAnnotation] = []
        self._inherited: list[TaskAnnotation] = []
        self._changes: list[TaskChange] = []
        #: By spec version.
        self._new = defaultdict[int, list[NewTask]](list)
        self._placed: list[tuple[str, Task]] = []
        self._has_failed = False
        self._expects_room = False

    def decide(self) -> None:
        """Follow the moves that have started, then start as many as the parallelism allows."""
        tasks = self._view.open_evictions().get(self._service.id, {}).values()
        queued = [task for task in tasks if not task.is_leaving]
        # Drains go first: somebody waits for the node, and a rebalance may have many moves.
        queued.sort(key=lambda task: eviction_of(task).reason is not EvictionReason.DRAIN)
        # The delay lies between two moves. After the last one, it would only keep a command
        # waiting.
        delay = self._policy.delay if queued else 0
        busy = 0
        for task in tasks:
            if task.is_leaving and self._follow_move(task, delay):
                busy += 1
        if self._has_failed and self._policy.failure_action != "continue":
            # The next successors may fail in the same way, and each could cost a replica.
            self._cancel_rebalance(queued)
            return
        for task in queued:
            if len(self._annotations) >= _STEP:
                break  # a long decision would hold up the heartbeats of Raft
            must_wait = 0 < self._policy.parallelism <= busy
            if must_wait and not self._skips_queue(task):
                continue
            if self._start_move(task):
                busy += 1
        # Committed successors return to the loads as changes, and would then count twice.
        for node_id, successor in self._placed:
            self._nodes.loads[node_id].add_task(successor, -1)
        if busy or self._annotations or self._expects_room:
            # Blocked moves may be cancelled. But what goes on here may still make room for them.
            self.blocked.clear()

    def _cancel_rebalance(self, queued: list[Task]) -> None:
        for task in queued:
            if eviction_of(task).reason is EvictionReason.REBALANCE:
                self.cancel(task, "another move of its service failed")

    def commands(self) -> tuple[AnyCommand, ...]:
        """The collected commands. Evictions come first, or a successor would count as surplus."""
        return (
            *evictions.annotation_commands(self._annotations),
            *(
                CreateTasks(service_id=self._service.id, spec_version=version, tasks=tuple(tasks))
                for version, tasks in self._new.items()
            ),
            *change_commands(self._changes),
            *evictions.annotation_commands(self._inherited),
        )

    def cancel(self, task: Task, reason: str) -> None:
        target = node_name(self._view, eviction_of(task).target)
        message = f"{slot_name(task)} did not move to {target}: {reason}"
        self._annotations.append(evictions.advance(task, EvictionState.CANCELLED, message))

    def _finish_move(self, task: Task, message: str = "") -> None:
        if self._stop(task):
            self._annotations.append(evictions.advance(task, EvictionState.DONE, message))

    def _stop(self, task: Task) -> bool:
        """Stop a task if it is active. Returns False while its budget forbids that."""
        if self._obstacle_to_stop(task):
            return False
        change = self._gate.stop(task) if task.is_active else None
        if change is not None:
            self._changes.append(change)
        return True

    def _obstacle_to_stop(self, task: Task) -> str:
        if reason := self._gate.obstacle(task):
            self.wake_at = earlier(self.wake_at, Instant(self._now + RECHECK))
        return reason and f"it would have to wait for {reason}"

    def _has_passed(self, since: Instant, period: int) -> bool:
        """Whether a period is over; it also is if the clock was set back to before it."""
        if since <= self._now < since + period:
            self.wake_at = earlier(self.wake_at, Instant(since + period))
            return False
        return True

    def _has_drained_for(self, task: Task, period: int) -> bool:
        """Whether a task's node has been draining for ``period``, allowing for clock skew."""
        eviction = eviction_of(task)
        return (
            eviction.reason is EvictionReason.DRAIN
            and evictions.is_drained(self._view, task)
            # A new leader's clock may be a little behind ``since``, which must not end the wait.
            and self._has_passed(Instant(eviction.since - period), 2 * period)
        )

    # Moves that have started.

    def _follow_move(self, task: Task, delay: int) -> bool:
        """Advance a started move. Returns whether it counts for the parallelism."""
        successor = self._view.task(eviction_of(task).successor)
        if successor is not None and restart.ended_by_itself(successor):
            self._fail_move(task, successor.status.reason or "its successor ended")
        elif successor is None or not successor.is_active:
            # Other work, such as an update, has stopped the successor. A move that stayed open
            # would hold up all later ones.
            if task.is_active:
                self._fail_move(task, "its successor was stopped")
            else:
                self._finish_move(task)
        elif successor.node_id in self._view.down_nodes():
            # It may still be reported as running, but must not replace a task that serves.
            self._stop(successor)
            self._fail_move(task, "the node of its successor is down")
        elif is_running(successor):
            # The move stays open for the monitor period, or a successor that crashes soon after
            # its start would not count as a failed move.
            if self._has_passed(successor.running_at, max(delay, self._policy.monitor)):
                self._finish_move(task)
            return not self._has_passed(successor.running_at, delay)
        elif self._is_overdue(task):
            self._finish_move(task, f"{slot_name(task)} stops: its successor did not start in time")
        else:
            self._await_start(task, successor)
        return True

    def _is_overdue(self, task: Task) -> bool:
        """Whether a drain must stop a task now, although its successor does not run."""
        if not task.is_active or replacement.lacks_successor(self._view, task):
            return False
        # Without a deadline, successors that hang at their start would keep the node occupied for
        # hours. But not even the deadline may break a quorum.
        return self._has_drained_for(task, DRAIN_DEADLINE) and not self._obstacle_to_stop(task)

    def _await_start(self, task: Task, successor: Task) -> None:
        """Advance a move whose successor does not run yet."""
        if updater.is_unschedulable(successor):
            self._end_without_room(task, successor)
            return
        deadline = progress_deadline(self._service, successor)
        if deadline and ready_timeout(self._service, successor):
            # An update adds the grace later. Without it, a move would cut the time to serve short.
            deadline = Instant(deadline + progress_grace(self._service, successor))
        if deadline is not None and deadline <= self._now:
            # A successor that hangs would hold up all later moves.
            self._stop(successor)
            reason = self._obstacle_to_stop(task) or "its successor did not start in time"
            self._fail_move(task, reason)
            return
        self.wake_at = earlier(self.wake_at, deadline)
        if self._policy.start_first or not task.is_active:
            return
        if replacement.is_prepared(self._view, successor):
            self._stop(task)
        elif successor.group:  # the changes of its sidecars do not wake this service
            self.wake_at = earlier(self.wake_at, Instant(self._now + RECHECK))

    def _end_without_room(self, task: Task, successor: Task) -> None:
        """End a move whose successor has found no node."""
        if not evictions.is_drained(self._view, task):
            # The task may stay where it is, so its move is not worth a replica.
            self._stop(successor)
            self._fail_move(task, successor.status.err)
            return
        if any(map(_may_be_stalled, self._view.nodes())):
            return  # within seconds it takes the successor, or counts as lost
        # A drain must empty its node even so. But it waits a moment for a service that the
        # successor must run beside, which may be moving too. It also does before it takes the whole
        # service down: room on another node may be about to become free.
        has_partner = self._nodes.policies.policy(task.service_id).affinity
        is_last_replica = not self._view.steady_slots(task.service_id)
        patience = RETRY_DELAY if has_partner or is_last_replica else 0
        if self._has_passed(successor.created_at, patience):
            self._finish_move(
                task, f"{slot_name(task)} stops without a successor: {successor.status.err}"
            )

    def _fail_move(self, task: Task, reason: str) -> None:
        """Give up a move's successor. A rebalance leaves the task, and a drain tries again."""
        eviction = eviction_of(task)
        if eviction.reason is EvictionReason.REBALANCE:
            self._has_failed = True
            self.cancel(task, reason)
            return
        if not task.is_active:
            self._finish_move(task)  # the restart policy has the slot now
            return
        host = node_name(self._view, task.node_id)
        failures = min(eviction.failures + 1, MAX_FAILURES)
        attempt = f"attempt {failures} of {MAX_FAILURES}"
        if replacement.lacks_successor(self._view, task):
            attempt = "it stays until another node can start it"
        message = f"{slot_name(task)} did not leave {host} ({attempt}): {reason}"
        again = replace(eviction, state=EvictionState.QUEUED, message=message, failures=failures)
        self._annotations.append(evictions.record(task, again))

    # Moves that wait for their turn.

    def _skips_queue(self, task: Task) -> bool:
        """Whether a queued eviction is handled at once, as its drain is overdue or cancelled.

        Otherwise a long delay between moves could keep a node draining for days.
        """
        return eviction_of(task).reason is EvictionReason.DRAIN and (
            not evictions.is_drained(self._view, task) or self._has_drained_for(task, DRAIN_PACING)
        )

    def _start_move(self, task: Task) -> bool:
        """Start a move if that is possible now. Returns whether it counts for the parallelism."""
        eviction = eviction_of(task)
        if not task.is_active:
            # Something else has stopped it. A successor would be a second task in its slot.
            self._finish_move(task)
            return False
        if eviction.reason is EvictionReason.REBALANCE:
            return self._start_at_target(task, eviction.target)
        if not evictions.is_drained(self._view, task):  # its node was activated again
            self._annotations.append(evictions.advance(task, EvictionState.CANCELLED))
            return True
        if self._follows_others and not self._has_drained_for(task, int(LONGEST_WAIT * SECOND)):
            # Its successor would start just when its database stops.
            self.wake_at = earlier(self.wake_at, Instant(self._now + RECHECK))
            return True
        if not self._policy.start_first and self._obstacle_to_stop(task):
            # Its successor could not start, and would count as failed. It leaves its turn to a
            # later task, which may serve nobody and so be free to stop.
            return False
        if eviction.failures and not self._has_passed(eviction.at, RETRY_DELAY):
            return True  # or a brief fault would use up all attempts at once
        starting = self._adopt_successor(task)
        # The attempts go on beyond their limit while the stop is useless, or a budget forbids it.
        must_stay = replacement.lacks_successor(self._view, task) or self._obstacle_to_stop(task)
        if eviction.failures < MAX_FAILURES or must_stay:
            self._record_start(task, starting or self._create_successor(task), "another node")
            return True
        # The task may hold a lock that its successors need, and then the drain would never end.
        self._finish_move(task, f"{slot_name(task)} stops: no successor starts while it runs")
        if not starting:
            # The restart policy counts the failed successors, and might not fill the slot again.
            self._create_successor(task, on_hold=True)
        return True

    @cached_property
    def _follows_others(self) -> bool:
        return bool(start_order.moves_after(self._view, self._service))

    def _adopt_successor(self, task: Task) -> str:
        """The ID of a replacement that an update has already created, or "". Stops stuck ones."""
        for other in self._view.tasks_in_slot(task.slot_key):
            is_starting = other.is_active and not is_running(other)
            if other.id == task.id or not is_starting:
                continue
            if self._service.is_canary(other):
                continue  # it is an extra task: a rollback of the release would empty the slot
            fails_check = other.status.failed_check or other.status.unready
            is_failing = self._working_version is not None and fails_check
            is_stuck = not other.node_id or is_failing
            # To replace it by a task of the same version would gain nothing.
            if not is_stuck or other.spec_version == self._version_after(task):
                return other.id
            # The drain would wait for a version that may never run, and then stop the task that
            # works.
            self._stop(other)
        return ""

    def _version_after(self, task: Task) -> int:
        """The spec version of a task's successor."""
        return fallback.version_after_move(self._service, self._working_version, task)

    @cached_property
    def _working_version(self) -> Service | None:
        return fallback.kept_by_moves(self._view, self._service)

    def _start_at_target(self, task: Task, target: str) -> bool:
        """Start a move of a rebalance. Returns whether it counts for the parallelism."""
        load = self._nodes.loads.get(target)
        source = self._view.node(task.node_id)
        are_available = load and load.node.schedulable and source and source.schedulable
        if load is None or not are_available or self._rebalance_obstacle:
            # The plan was made for another cluster. To wait would also hold up the next rebalance.
            self.cancel(task, self._rebalance_obstacle or "one of the two nodes is not available")
            return False
        if not self._policy.start_first:
            if self._starting_tasks:
                return True  # one replica is down already, and this move would take a second
            if obstacle := self._obstacle_to_stop(task):
                self.blocked.append((task, obstacle))
                return False
        successor = replace(task, spec=self._service.spec.template, generic_resources=())
        successor = as_unplaced(self._view, successor)
        needs = scheduler.requirements(self._view, self._nodes.policies, successor)
        reason = needs.failed_filter(load)
        if reason is not None:
            # It is not cancelled yet: another move of the plan may be about to free this room.
            self.blocked.append((task, explain([reason], needs.affinities)))
            self._expects_room |= load.stopping > 0
            self.wake_at = earlier(self.wake_at, Instant(self._now + SECOND))
            return False
        load.add_task(successor)  # or the next move of this decision could get the same room
        self._placed.append((target, successor))
        successor_id = self._create_successor(task)
        status = scheduler.assigned_status(self._now)
        self._changes.append(TaskChange(id=successor_id, node_id=target, status=status))
        self._record_start(task, successor_id, load.node.hostname)
        return True

    @cached_property
    def _starting_tasks(self) -> list[Task]:
        """A limited list of the service's tasks that are starting on a node, apart from moves."""
        slots = map(self._view.tasks_in_slot, self._view.unsteady_slots(self._service.id))
        tasks = (t for slot in slots if not any(other.is_leaving for other in slot) for t in slot)
        return list(
            islice((t for t in tasks if t.is_active and t.node_id and not is_running(t)), _STEP)
        )

    @cached_property
    def _rebalance_obstacle(self) -> str:
        """Why the rebalance of this service cannot go on, or ""."""
        if not self._policy.start_first and any(task.not_before for task in self._starting_tasks):
            return "another task of its service has failed"
        return pin_reason(self._view, self._service)

    def _create_successor(self, task: Task, *, on_hold: bool = False) -> str:
        desired = TaskState.RUNNING if self._policy.start_first and not on_hold else TaskState.READY
        slot = self._view.tasks_in_slot(task.slot_key)
        after_lost = lost_nodes.successor_not_before(self._view, slot, self._now)
        new = NewTask(id=self._new_id(), slot=task.slot, desired=desired, not_before=after_lost)
        self._new[self._version_after(task)].append(new)
        if task.usage is not None:
            self._inherited.append(TaskAnnotation(id=new.id, usage=task.usage))
        return new.id

    def _record_start(self, task: Task, successor: str, target: str) -> None:
        message = f"{slot_name(task)} moves from {node_name(self._view, task.node_id)} to {target}"
        started = replace(
            eviction_of(task), state=EvictionState.STARTED, successor=successor, message=message
        )
        self._annotations.append(evictions.record(task, started))


def _may_be_stalled(node: Node) -> bool:
    return node.is_awaited or node.status.state is NodeState.DISCONNECTED
