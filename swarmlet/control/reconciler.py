"""Reconciles a service as a whole: which slots are filled, and which are next in an update.

:mod:`.slot_status` decides all that concerns one slot alone. :mod:`.orchestrator` defines the slots
of each mode.
"""

from collections.abc import Callable, Iterator
from functools import cached_property, partial
from itertools import chain, islice
from typing import Final

from swarmlet.control import replacement, updater
from swarmlet.control.autoscaling.sleepers import may_sleep
from swarmlet.control.base_reconciler import AT_ONCE, BaseReconciler
from swarmlet.control.budgets import Gate
from swarmlet.control.outcomes.updates import SlotFindings, UpdateJudge
from swarmlet.control.releases import canaries
from swarmlet.control.sidecars import versions
from swarmlet.control.slot_index import SlotIndex, SlotPosition
from swarmlet.control.slot_status import (
    SlotCondition,
    SlotEvaluator,
    SlotRank,
    SlotStatus,
)
from swarmlet.control.updater import fits_instead
from swarmlet.model.objects import Service, Task, TaskState, WaitCause
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand, PutService, TaskChange
from swarmlet.state.store import SlotKey, StoreView

#: A wide update takes several tasks of a node together, because a message to a node costs the
#: leader more than a task in it. A batch has at most MAX_NODE_BATCH tasks, and the parallelism must
#: be enough for MIN_BATCHES such batches.
MAX_NODE_BATCH: Final = 8
MIN_BATCHES: Final = 25


class ServiceReconciler(BaseReconciler):
    """Scales, restarts and updates the tasks of one service that is not a job.

    :meth:`scale` chooses the slots that count as replicas: those that sort before ``cutoff``, and
    ``new_slots`` more that never had a task.
    """

    def __init__(  # noqa: PLR0913 - the inputs of one decision
        self,
        view: StoreView,
        service: Service,
        now: Instant,
        new_id: Callable[[], str],
        *,
        index: SlotIndex,
        limit: int,
        gate: Gate,
    ) -> None:
        super().__init__(view, service, now, new_id, index=index, limit=limit, gate=gate)
        self.cutoff: SlotPosition = (SlotRank.UNUSED, 0, "")
        self.new_slots = 0
        self._evaluator = SlotEvaluator(view, service, now, index.steady_since)
        self._replaced_slots: set[SlotKey] = set()
        self._update_command: AnyCommand | None = None

    def scale(self) -> bool:
        """Remove surplus slots and fill empty ones. Returns False if surplus ones are left."""
        raise NotImplementedError

    def reconcile(self) -> None:
        """Collect the task changes of the service."""
        rollback = canaries.check_failures(self) if self.service.release else None
        if rollback:
            # It comes first, or the failed canary would simply be replaced.
            self._update_command = rollback
            return
        is_scaled = self.scale()
        actionable = self.first_slots(SlotCondition.ACTIONABLE)
        for slot in actionable:
            for change in slot.stops:
                self._stop_or_remove(change)
        # An update waits until all other stops have been issued. Otherwise it would choose its
        # next slots from counts that are about to change.
        has_all_stops = len(actionable) == self.index.count(SlotCondition.ACTIONABLE)
        if is_scaled and has_all_stops:
            self._update()
        for slot in actionable:
            # These changes were worked out for the task that the update has just replaced.
            if slot.key not in self._replaced_slots:
                self._changes += slot.followups

    def _stop_or_remove(self, change: TaskChange) -> None:
        """Add a task's stop or removal to the changes. A stop obeys its disruption budget."""
        task = self.view.task(change.id) if change.desired is TaskState.SHUTDOWN else None
        if task:
            self.stop(task)
        else:
            self._changes.append(change)

    def commands(self) -> list[AnyCommand]:
        """The collected task changes, followed by any change of the update's status."""
        if isinstance(self._update_command, PutService):
            return [self._update_command]  # a rollback: all else follows from the restored spec
        commands = super().commands()
        return commands if self._update_command is None else [*commands, self._update_command]

    def remove_slot(self, key: SlotKey) -> None:
        """Remove a slot for good, with its tasks, their history and their containers."""
        self.index.assume(key, None)
        for task in self.view.tasks_in_slot(key):
            self.remove_task(task)

    def fill_slot(self, key: SlotKey) -> None:
        """Create the next task of a slot whose restart policy allows one."""
        is_open = self.service.is_paused or self._is_undecided or self._wakes_for_update
        version = self._evaluator.fallback_for(key) if is_open else None
        start = self._evaluator.next_start(key, version=version)
        self._create(key, start or self.now, version=version)

    @cached_property
    def _is_undecided(self) -> bool:
        """Whether an update has created tasks of the new version, and none of them runs yet."""
        return bool(self.index.count(SlotCondition.TRYING)) and not self._has_new_task_running

    @property
    def _wakes_for_update(self) -> bool:
        """Whether a service that may sleep needs an old task until its start-first update runs."""
        is_start_first = updater.active_policy(self.service).start_first
        return is_start_first and may_sleep(self.service.spec) and not self._has_new_task_running

    @property
    def _has_new_task_running(self) -> bool:
        return self.index.count(SlotCondition.RUNNING) > self.index.count(SlotCondition.OUTDATED)

    def _create(
        self,
        key: SlotKey,
        start: Instant,
        *,
        predecessor: Task | None = None,
        version: Service | None = None,
    ) -> None:
        is_delayed = start > self.now
        if is_delayed:
            self.requeue_at(start)
        on_hold = is_delayed or self._evaluator.is_occupied(key, predecessor)
        self.add(key, on_hold=on_hold, not_before=start if is_delayed else AT_ONCE, version=version)

    def _count_slots(self, condition: SlotCondition) -> int:
        return self.index.count(condition, self.cutoff)

    def _update(self) -> None:
        """Advance the rolling update or canary release, or end, pause or roll it back."""
        if self.service.is_paused:
            self._restore_premature()
            return
        if self.service.release:
            self._update_command = canaries.reconcile(self, self.cutoff, self.new_slots)
            return
        self._skip_feasible()
        if not (self.service.is_updating or self.service.is_on_trial):
            self._advance()
            return
        findings = self._findings()
        judge = UpdateJudge(self.view, self.service, findings, self.now, self.index.steady_since)
        # Failures are counted before the next slots are taken, or each would cost one more task.
        halt = judge.halt()
        if self.service.is_on_trial:
            has_lapsed = any(slot.runs_on for slot in self.index.slots(SlotCondition.WAITING))
            self._update_command = halt.command if halt else judge.end_trial(has_lapsed=has_lapsed)
            self._advance()
        elif halt:
            self._update_command = halt.command
        else:
            self._advance()
            self._update_command = self._next_status(judge)
        self.requeue_at(judge.wake_at)

    def _findings(self) -> SlotFindings:
        failed = self.index.slots(SlotCondition.FAILED, self.cutoff)
        failures = ((s.decided_at or 0, s.attempt.id, s.attempt) for s in failed if s.attempt)
        total = self._count_slots(SlotCondition.IN_SCOPE)
        if self.service.is_updating:
            total += self.new_slots
        view = self.view
        return SlotFindings(
            failed=[attempt for _, _, attempt in sorted(failures)],
            total=total,
            is_changing_tasks=lambda: self.size > 0,
            awaited_member=partial(versions.awaited_member, view, self.service, self.now),
        )

    def _next_status(self, judge: UpdateJudge) -> AnyCommand | None:
        """The command that completes the update, or records its progress or what it waits for."""
        if self._is_complete():
            skipped = map(_task_of, self.index.slots(SlotCondition.SKIPPED))
            return judge.complete(skipped, self._count_slots(SlotCondition.SKIPPED))
        if self._waits_for:
            return judge.go_on_after(WaitCause.BUDGET, self._waits_for)
        return judge.go_on(self._awaited_task())

    def _awaited_task(self) -> Task | None:
        """The first new task that holds up the update, if one does."""
        waiting = SlotCondition.SKIPPED if self._is_untried else SlotCondition.WAITING
        slot = next(self.index.slots(waiting), None)
        if slot is None:
            return None
        return slot.beside or slot.task

    def _restore_premature(self) -> None:
        """Recreate old-version tasks in slots that lost theirs before the new task was running."""
        for slot in self.first_slots(SlotCondition.PREMATURE):
            task = _task_of(slot)
            version = self._evaluator.fallback_for(slot.key)
            is_paused = self.service.is_paused
            if version is None or (SlotCondition.EXPENDABLE in slot.conditions and not is_paused):
                continue
            if is_paused or updater.is_unschedulable(task):
                self._replace(task, version)
            else:  # the task that runs first keeps the slot
                self._create(slot.key, self.now, predecessor=task, version=version)

    @property
    def _is_untried(self) -> bool:
        """Whether all slots were skipped as unschedulable, so that the new version never ran."""
        skipped = self._count_slots(SlotCondition.SKIPPED)
        are_all_skipped = 0 < skipped == self._count_slots(SlotCondition.IN_SCOPE)
        return are_all_skipped and self.service.fallback is not None

    def _is_complete(self) -> bool:
        """Whether the update has reached every slot, and watched it for long enough."""
        if self.new_slots or self._count_slots(SlotCondition.UNFINISHED) or self._is_untried:
            return False
        until = (
            self.index.last_decided_at(self.cutoff) + updater.active_policy(self.service).monitor
        )
        if until > self.now:
            self.requeue_at(Instant(until))
        return until <= self.now

    def _skip_feasible(self) -> None:
        """Let the update skip pending tasks that would fit on a node in place of a running task."""
        slots = self.index.slots
        running = next(chain(slots(SlotCondition.OUTDATED), slots(SlotCondition.RUNNING)), None)
        if running is None:
            return
        feasible: dict[int, bool] = {}
        for task in [_task_of(slot) for slot in slots(SlotCondition.SKIPPED_IF_FEASIBLE)]:
            if task.spec_version not in feasible:
                feasible[task.spec_version] = fits_instead(self.view, task, _task_of(running))
            if feasible[task.spec_version]:
                key = task.slot_key
                self.index.assume(key, self._evaluator.evaluate(key, feasible=True))

    def _advance(self) -> None:
        """Update the next slots: all that do not run, then as many as the parallelism allows."""
        self._stop_for_replacement()
        expendable = self.first_slots(SlotCondition.EXPENDABLE)
        if self._has_new_task_running:
            expendable += self.first_slots(SlotCondition.STAND_IN)
        else:
            self._restore_premature()
            if not self._is_undecided:  # the new version may fit where the old one does not
                stand_ins = self.index.slots(SlotCondition.STAND_IN)
                unplaced = (slot for slot in stand_ins if updater.is_unschedulable(_task_of(slot)))
                expendable += islice(unplaced, self.limit)
        for slot in expendable:
            self._replace(_task_of(slot))
        policy = updater.active_policy(self.service)
        busy = self._count_slots(SlotCondition.BUSY) + self.new_slots
        # A slot that its budget holds gives up its turn: the budget may wait for a later one.
        busy -= self._stop_for_prepared(policy.parallelism, busy)
        queue = chain(self._queued_slots(policy.parallelism), self.index.slots(SlotCondition.RETRY))
        for slot in islice(queue, self.limit):
            if 0 < policy.parallelism <= busy:
                break
            if not self._begin_turn(_task_of(slot)):
                continue  # a later slot may serve nobody, and so be free to stop
            busy += SlotCondition.BUSY not in slot.conditions

    def _begin_turn(self, task: Task) -> bool:
        """Create the successor of a task that runs. Returns False while its budget forbids that."""
        if replacement.starts_beside(self.view, self.service, task):
            self._create(task.slot_key, self.now, predecessor=task)
            return True
        if not replacement.can_hold_successor(self.view, self.service, task, self.now):
            return self._replace(task)
        if not self.may_stop(task):
            return False
        self.add(task.slot_key, on_hold=True)
        return True

    def _stop_for_prepared(self, parallelism: int, busy: int) -> int:
        """Stop old tasks whose successors are prepared.

        Returns how many stops their budget has refused.
        """
        if not parallelism and self.index.count(SlotCondition.PREPARING):
            return 0  # all stop together, or the two versions would serve side by side
        # Other slots may have gone down during the pull.
        down = busy - self._count_slots(SlotCondition.HOLDING)
        refused = 0
        for slot in self.first_slots(SlotCondition.PREPARED):
            if 0 < parallelism <= down:
                break
            if self.stop(_task_of(slot)):
                down += 1
            else:
                refused += 1
        return refused

    def _queued_slots(self, parallelism: int) -> Iterator[SlotStatus]:
        """The slots yet to be updated, lowest first, in small batches that share a node."""
        size = max(1, min(parallelism // MIN_BATCHES, MAX_NODE_BATCH))
        seen: set[SlotKey] = set()
        for lowest in self.index.slots(SlotCondition.QUEUED):
            if lowest.key in seen:
                continue
            on_node = self.index.running_from(lowest)
            for slot in islice((s for s in on_node if SlotCondition.QUEUED in s.conditions), size):
                seen.add(slot.key)
                yield slot

    def _stop_for_replacement(self) -> None:
        """Stop old tasks whose replacements cannot be placed, on nodes above ``max_replicas``.

        On such a node, the replacement of another task has taken their place.
        """
        max_replicas = self.service.spec.task_template.effective_placement.max_replicas
        if not max_replicas:
            return
        replicas: dict[str, int] = {}
        for task in map(_task_of, self.index.slots(SlotCondition.BLOCKED)):
            if task.node_id not in replicas:
                others = self.view.tasks_on_node(task.node_id)
                # A held task has taken no place yet, and may never start.
                started = (t for t in others if t.is_active and t.desired is TaskState.RUNNING)
                replicas[task.node_id] = sum(t.service_id == task.service_id for t in started)
            if replicas[task.node_id] > max_replicas and self.stop(task):
                self._replaced_slots.add(task.slot_key)

    def _replace(self, task: Task, version: Service | None = None) -> bool:
        if is_stopped := self.stop(task):
            self._replaced_slots.add(task.slot_key)
            # An old version that has crashed keeps to its restart delay.
            start = self._evaluator.next_start(task.slot_key, version=version) if version else None
            self._create(task.slot_key, start or self.now, version=version)
        return is_stopped


def _task_of(slot: SlotStatus) -> Task:
    assert slot.task is not None
    return slot.task
