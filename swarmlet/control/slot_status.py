"""The status of one slot: its tasks, what it needs, and how it counts in an update.

A :class:`SlotStatus` follows from the tasks of the slot, their nodes, the service and the time.
It depends on no other slot, so it stays valid until one of these changes (:mod:`.slot_index`).
"""

import enum
from collections.abc import Iterator
from functools import cache, cached_property

import msgspec
from msgspec.structs import replace

from swarmlet.control import (
    fallback,
    host_shutdown,
    lost_nodes,
    replacement,
    restart,
    stalls,
    updater,
)
from swarmlet.control.autoscaling import sleepers
from swarmlet.control.budgets import BROKEN_AFTER
from swarmlet.control.decision import ALWAYS_STEADY, earlier, is_far_ahead, shut_down
from swarmlet.control.enforcer import keeps_tasks
from swarmlet.control.filters import is_eligible
from swarmlet.control.outcomes import trial
from swarmlet.control.outcomes.attempts import (
    decided_at,
    deciding_attempt,
    failed_attempt,
    missed_deadline,
    progress_deadline,
    progress_grace,
    ready_timeout,
)
from swarmlet.control.pressure import LONGEST_REST
from swarmlet.control.sidecars.status import awaits_update, suits_group
from swarmlet.control.task_template import TaskTemplate
from swarmlet.control.updater import is_unschedulable, was_already_unschedulable
from swarmlet.model import causes
from swarmlet.model.defaults import (
    GUARD_PERIOD,
    progress_timeout,
    restart_policy,
    update_policy,
)
from swarmlet.model.objects import Service, Task, TaskCause, TaskState
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.labels import has_local_data, is_managed
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import TaskChange
from swarmlet.state.store import SlotKey, StoreView
from swarmlet.state.task_claims import is_done, is_open, may_run


class SlotRank(enum.IntEnum):
    """The order in which a service's slots are kept when it has more slots than replicas."""

    #: The slot has an active task. In a job: it cannot get one now.
    FILLED = enum.auto()
    #: Its task had to leave its node. In a global service: its node fits.
    DISPLACED = enum.auto()
    #: Its task ended by itself, so the restart policy decides.
    ENDED = enum.auto()
    #: The slot is empty, and its number is as good as any unused one.
    FREE = enum.auto()
    #: It gets no task.
    UNUSED = enum.auto()


class SlotCondition(enum.IntEnum):
    """The states, such as RUNNING or EMPTY, by which slots are indexed. A slot can have several."""

    #: Its task runs; it has a task that does not; it has no task.
    RUNNING = enum.auto()
    STARTING = enum.auto()
    EMPTY = enum.auto()
    #: Its task runs, and does not serve.
    UNREADY = enum.auto()
    #: Its next task may be created now. Free slots of a replicated service go by number instead.
    STARTABLE = enum.auto()
    #: All of its active tasks are on nodes that are down.
    LOST = enum.auto()
    #: It has stops or follow-ups.
    ACTIONABLE = enum.auto()

    #: Its task runs and is not up to date.
    OUTDATED = enum.auto()
    #: An outdated slot that waits for its first turn; for another turn; for room beside its task.
    QUEUED = enum.auto()
    RETRY = enum.auto()
    BLOCKED = enum.auto()
    #: An outdated slot whose successor is held (:mod:`.replacement`); whose successor is on its way
    #: to being prepared; is prepared, so that the old task may stop.
    HOLDING = enum.auto()
    PREPARING = enum.auto()
    PREPARED = enum.auto()
    #: Its task is not up to date and does not run, so it is replaced at once.
    EXPENDABLE = enum.auto()

    #: The update's task in it is yet to come up (:mod:`.fallback`).
    TRYING = enum.auto()
    #: A task of the old version starts in it. It is expendable once the new version runs anywhere.
    STAND_IN = enum.auto()
    #: The update is paused or stuck and has not taken it, but its task is a new one that waits.
    PREMATURE = enum.auto()

    #: The update has reached it, or must.
    IN_SCOPE = enum.auto()
    #: The update cannot complete until this slot is done.
    UNFINISHED = enum.auto()
    #: It counts towards the parallelism: it does not run, has two tasks, or waits out the delay.
    BUSY = enum.auto()
    FAILED = enum.auto()
    #: The update waits for its task, which has no node or does not serve. Its task has no node, and
    #: the update skips it; skips it if the new version fits anywhere (:mod:`.updater`).
    WAITING = enum.auto()
    SKIPPED = enum.auto()
    SKIPPED_IF_FEASIBLE = enum.auto()

    #: During a release: it has a canary; it could take one; its canary has failed.
    CANARY = enum.auto()
    CANARY_VACANT = enum.auto()
    CANARY_FAILED = enum.auto()
    #: Its canary can take connections; its canary has no place; its stable task has no place.
    CANARY_SERVING = enum.auto()
    CANARY_PENDING = enum.auto()
    STABLE_PENDING = enum.auto()


class SlotStatus(msgspec.Struct, gc=False):
    """The state of one replica of a service: its tasks, and which to start or stop."""

    key: SlotKey
    rank: SlotRank = SlotRank.FILLED
    conditions: frozenset[SlotCondition] = frozenset()
    #: The task that fills the slot, and its replacement that starts or is held while it runs.
    task: Task | None = None
    beside: Task | None = None
    #: The task of a release's new version. All other fields are about the stable version.
    canary: Task | None = None
    #: The node of ``task``, if that runs.
    runs_on: str = ""
    #: The update's deciding attempt (:mod:`.outcomes.attempts`), and when it came up or failed.
    attempt: Task | None = None
    decided_at: Instant | None = None
    #: Changes that are due in any case, and those that are due unless ``task`` is replaced.
    stops: tuple[TaskChange, ...] = ()
    followups: tuple[TaskChange, ...] = ()
    #: When the status changes by time alone.
    expires_at: Instant | None = None


class SlotEvaluator:
    def __init__(
        self, view: StoreView, service: Service, now: Instant, steady_since: Instant = ALWAYS_STEADY
    ) -> None:
        self._view = view
        self._releasing = service if service.release else None
        self._service = service = service.stable
        self._now = now
        self._steady_since = steady_since
        self._down = view.down_nodes()
        self._global = service.spec.is_global
        self._restart_policy = restart_policy(service.spec.task_template)
        self._template = TaskTemplate(view, service)
        self._update_policy = updater.active_policy(service)
        self._updating = service.is_updating
        self._fallback = fallback.available(view, service)

    def evaluate(self, key: SlotKey, *, feasible: bool = False) -> SlotStatus | None:
        """Compute a slot's status; None if the slot has no tasks and needs none.

        ``feasible``: the version of its task is known to fit on some node.
        """
        tasks = self._stable_tasks(key)
        if not self._view.tasks_in_slot(key) and not (self._global and self._takes_tasks(key)):
            return None
        slot = SlotStatus(key)
        if self._service.spec.is_job:
            conditions = set(self._job_conditions(slot, tasks))
        else:
            conditions = set(self._service_conditions(slot, tasks, feasible=feasible))
        if self._releasing is not None:
            conditions.update(self._canary_conditions(slot, self._releasing))
        if slot.stops or slot.followups:
            conditions.add(SlotCondition.ACTIONABLE)
        slot.conditions = _intern(frozenset(conditions))
        return slot

    def next_start(
        self, key: SlotKey, *, from_end: bool = False, version: Service | None = None
    ) -> Instant | None:
        """When the restart policy allows the next task of a slot; None means never."""
        return restart.next_start(
            restart_policy(version.spec.task_template) if version else self._restart_policy,
            self._view.tasks_in_slot(key),
            spec_version=(version or self._service).spec_version,
            now=self._now,
            from_end=from_end,
        )

    def fallback_for(self, key: SlotKey) -> Service | None:
        """The service as it was before the update, if a slot's next task must use that version."""
        version = self._fallback
        if version is None:
            return None
        tasks = self._stable_tasks(key)
        node = self._view.node(key[2])
        if node is not None and not is_eligible(version.spec.task_template, node):
            return None
        if trial.gives_slot_back(self._service, tasks):
            return version
        last = fallback.last_old_task(version, tasks)
        if self._updating and last is not None and restart.ended_by_itself(last):
            if not self._restarts_instead(key, version):
                return None  # the update may fix the failure, and must not wait for this slot
        if self._service.is_paused and fallback.last_that_ran(version, tasks) is None:
            return version  # or the slot would stay down for a version that cannot start
        return None if fallback.is_taken(self._view, version, tasks) else version

    def _restarts_instead(self, key: SlotKey, old_version: Service) -> bool:
        """Whether a crashed old task starts again, because the new version has found no node."""
        tasks = self._stable_tasks(key)
        if not any(_fits_nowhere(task) and not self._is_fallback(task) for task in tasks):
            return False
        if fallback.last_that_ran(old_version, tasks) is not None:
            return False
        return self.next_start(key, version=old_version) is not None

    def is_occupied(self, key: SlotKey, *retained: Task | None) -> bool:
        """Whether a slot has a task besides ``retained`` that may still run, and is waited for."""
        tasks = self._stable_tasks(key)
        running = (t for t in tasks if may_run(self._view, t) or self._holds_slot(t))
        others = (t for t in running if t not in retained and not self._makes_way(t))
        return any(t.desired < TaskState.REMOVE or not self._wakes_first for t in others)

    @cached_property
    def _wakes_first(self) -> bool:
        return sleepers.wakes_beside_last_task(self._service.spec)

    def _stable_tasks(self, key: SlotKey) -> list[Task]:
        """The tasks of a slot, without the canaries of the current or an abandoned release."""
        tasks = self._view.tasks_in_slot(key)
        if self._releasing is None:
            return list(tasks)
        return [task for task in tasks if task.spec_version <= self._service.spec_version]

    def _canary_conditions(self, slot: SlotStatus, service: Service) -> Iterator[SlotCondition]:
        if slot.task is not None and is_unschedulable(slot.task):
            yield SlotCondition.STABLE_PENDING
        tasks = filter(service.is_canary, self._view.tasks_in_slot(slot.key))
        for task in sorted(tasks, key=lost_nodes.age_rank):
            if task.desired >= TaskState.REMOVE:
                continue
            if restart.ended_by_itself(task) or self._is_late(slot, task):
                slot.canary = task
                yield SlotCondition.CANARY_FAILED
                return
            if slot.canary is None and task.is_active and task.node_id not in self._down:
                slot.canary = task
            else:  # it leaves no history: the rolling update would take it for the deciding attempt
                slot.stops += (TaskChange(id=task.id, desired=TaskState.REMOVE),)
        if slot.canary is not None:
            yield SlotCondition.CANARY
            self._watch_progress(slot, service, slot.canary)
            if slot.canary.serves:
                yield SlotCondition.CANARY_SERVING
            elif is_unschedulable(slot.canary):
                yield SlotCondition.CANARY_PENDING
        elif self._takes_canary(slot.key, service):
            yield SlotCondition.CANARY_VACANT

    def _takes_canary(self, key: SlotKey, service: Service) -> bool:
        node = self._view.node(key[2])
        fits = node is None or is_eligible(service.spec.task_template, node)
        return fits and self._takes_tasks(key)

    def _is_due(self, slot: SlotStatus, deadline: int | None) -> bool:
        """Whether a deadline has passed. If it is still ahead, the slot's status expires then."""
        if deadline is not None and deadline > self._now:
            slot.expires_at = earlier(slot.expires_at, Instant(deadline))
        return deadline is not None and deadline <= self._now

    def _is_over(self, slot: SlotStatus, end: int | None, period: int) -> bool:
        """Whether a period has ended, or the clock was set back to long before it."""
        return end is not None and (is_far_ahead(end, period, self._now) or self._is_due(slot, end))

    def _is_late(self, slot: SlotStatus, task: Task) -> bool:
        return missed_deadline(task, self._now) or self._is_due(slot, task.late_at or None)

    def _takes_tasks(self, key: SlotKey) -> bool:
        """Whether the service may create a task in a slot. A paused node gets no new one."""
        if not self._global:
            return key[1] > 0
        node = self._view.node(key[2])
        return node is not None and node.schedulable and self._is_node_eligible(node.id)

    def _is_node_eligible(self, node_id: str) -> bool:
        view = self._view
        node = self._view.node(node_id)
        return node is not None and keeps_tasks(node) and suits_group(view, self._service, node)

    def _job_conditions(self, slot: SlotStatus, tasks: list[Task]) -> Iterator[SlotCondition]:
        """Classify a job's slot, and stop its tasks of earlier executions and needless retries."""
        done = any(is_done(self._service, task) for task in tasks)
        for task in tasks:
            if task.is_active and task.spec_version != self._service.spec_version:
                slot.stops += (TaskChange(id=task.id, desired=TaskState.REMOVE),)
            elif task.is_active and done:
                slot.stops += (shut_down(task.id),)
        if (
            self._takes_tasks(slot.key)
            and is_open(self._view, self._service, slot.key)
            and self._is_due(slot, self.next_start(slot.key, from_end=True))
        ):
            slot.rank = SlotRank.FREE
            yield SlotCondition.STARTABLE

    def _service_conditions(
        self, slot: SlotStatus, tasks: list[Task], *, feasible: bool
    ) -> Iterator[SlotCondition]:
        """Classify the slot of a service that is no job, and decide which of its tasks stay."""
        wanted_tasks: list[Task] = []
        lost: list[Task] = []
        for task in tasks:
            if task.late_at:
                # Called for the expiry that it sets. No write marks the moment at which the task
                # becomes late, so nothing else would evaluate the slot again.
                self._is_late(slot, task)
            if not task.is_active:
                continue
            if self._is_lost(slot, task):
                lost.append(task)
            else:
                wanted_tasks.append(task)

        if len(wanted_tasks) > 1:
            # A task whose down node was drained still looks as if it ran. As the older one,
            # it would drive out its healthy successor. The enforcer stops it.
            on_live_nodes = [task for task in wanted_tasks if task.node_id not in self._down]
            wanted_tasks = on_live_nodes or wanted_tasks
        self._choose_task(slot, wanted_tasks)

        attempts = [task for task in tasks if task.spec_version == self._service.spec_version]
        if slot.task is None:
            yield from self._empty_slot_conditions(slot, restart.newest_attempt(tasks), attempts)
            if lost:
                yield SlotCondition.LOST
            return

        slot.runs_on = slot.task.node_id if is_running(slot.task) else ""
        yield SlotCondition.RUNNING if slot.runs_on else SlotCondition.STARTING
        if slot.runs_on and not slot.task.serves:
            yield SlotCondition.UNREADY
        yield from self._filled_slot_conditions(slot, slot.task, attempts, feasible=feasible)
        slot.followups = tuple(self._followups(slot, slot.task, lost))

    def _is_lost(self, slot: SlotStatus, task: Task) -> bool:
        """Whether an active task gets a successor, because its node is down or shuts down."""
        view = self._view
        node = self._view.node(task.node_id)
        if node is None or self._holds_slot(task):
            return False
        if not node.is_shutting_down:
            return lost_nodes.may_resume(node, task)
        if host_shutdown.waits_for_reboot(view, self._service, task):
            deadline = host_shutdown.reboot_deadline(node, self._now, self._steady_since)
            if not self._is_due(slot, deadline):
                return False
        return lost_nodes.may_resume(node, task) or self._makes_way(task)

    def _holds_slot(self, task: Task) -> bool:
        return task.node_id in self._down and stalls.holds_slot(self._view, self._service, task)

    def _makes_way(self, task: Task) -> bool:
        return host_shutdown.makes_way(self._view, self._service, task)

    def _choose_task(self, slot: SlotStatus, wanted_tasks: list[Task]) -> None:
        """Keep the best task, and its replacement while that starts; stop the others.

        A slot has several tasks in an update or a move, when a lost node returns after
        its tasks were replaced, or after two leaders overlapped.
        """
        has_several = len(wanted_tasks) > 1
        if has_several:
            self._choose_among_several(slot, wanted_tasks)
        elif wanted_tasks:
            slot.task = wanted_tasks[0]

        # The slot of a global service is its node, and ends when that node no longer suits it.
        if self._global and slot.task is not None and not self._is_node_eligible(slot.task.node_id):
            slot.task = None
            slot.beside = None

        if has_several or slot.task is None:
            kept = (slot.task, slot.beside)
            slot.stops = tuple(shut_down(task.id) for task in wanted_tasks if task not in kept)

    def _choose_among_several(self, slot: SlotStatus, tasks: list[Task]) -> None:
        """Set the task that fills a slot, and the one that may start beside it."""
        successors = {t.eviction.successor for t in tasks if t.eviction and t.is_leaving}
        incoming: list[Task] = []
        outgoing: list[Task] = []
        for task in tasks:
            # While an update is paused or untried, a move's successor gets the old version. If it
            # counted as outgoing, it would be stopped as a duplicate of the task that it replaces.
            is_old_successor = task.id in successors and self._is_fallback(task)
            is_next = self._template.is_up_to_date(task) or is_old_successor
            # A task that moves away is up to date too. As the older one, it would keep the slot.
            if is_next and not task.is_leaving:
                incoming.append(task)
            else:
                outgoing.append(task)
        old = max(outgoing, key=lost_nodes.survivor_rank, default=None)
        new = max(incoming, key=lost_nodes.survivor_rank, default=None)

        if old is None or new is None or is_running(new):
            slot.task = new or old
        elif is_running(old) or self._stands_in(old, new):
            # The new task may never come up. Stopping the old one now would leave the slot down.
            slot.task = old
            # In a stop-first update the two must not run together, for they may share data. So a
            # new task that is not held is stopped, and the slot waits for its turn in the update.
            if old.is_leaving or self._starts_beside(old) or self._stays_held(new):
                slot.beside = new
        else:
            slot.task = new

    def _starts_beside(self, old: Task) -> bool:
        return replacement.starts_beside(self._view, self._service, old)

    def _stays_held(self, new: Task) -> bool:
        """Whether a new task keeps waiting for a running update to stop its predecessor."""
        goes_on = not self._service.is_paused and self._releasing is None
        return goes_on and new.desired is TaskState.READY

    def _stands_in(self, old: Task, new: Task) -> bool:
        """Whether ``old`` was created to serve until ``new`` runs, in a start-first update."""
        is_later = self._is_fallback(old) and old.created_at >= new.created_at
        may_start = not (old.is_leaving or is_unschedulable(old))
        return is_later and may_start and self._updating and self._update_policy.start_first

    def _is_fallback(self, task: Task) -> bool:
        return self._fallback is not None and task.spec_version <= self._fallback.spec_version

    def _followups(self, slot: SlotStatus, task: Task, lost: list[Task]) -> Iterator[TaskChange]:
        """Start tasks that are held at READY, and stop lost ones whose successor has settled."""
        candidates = [task]
        if slot.beside and self._may_overlap(task):
            candidates.append(slot.beside)

        for candidate in candidates:
            if candidate.desired is not TaskState.READY:
                continue
            if any(other.node_id == candidate.node_id for other in lost):
                continue  # both would run when their node is back, and may share a volume
            longest_delay = max(self._restart_policy.delay, GUARD_PERIOD)
            if any(other.status.ended_for for other in self._view.tasks_in_slot(slot.key)):
                longest_delay = max(longest_delay, LONGEST_REST)
            if not self._is_over(slot, candidate.not_before, longest_delay):
                continue
            # A predecessor that is still stopping may hold the slot's ports and write its data.
            if not self.is_occupied(slot.key, task, slot.beside):
                yield TaskChange(id=candidate.id, desired=TaskState.RUNNING)

        # A lost task stays wanted for a while, so that it keeps its slot if its node returns soon.
        for predecessor in lost:
            final_at = lost_nodes.replacement_final_at(
                predecessor, task, self._now, self._steady_since
            )
            if self._is_due(slot, final_at):
                yield shut_down(predecessor.id)

    def _may_overlap(self, old: Task) -> bool:
        """Whether the successor of a task may start while that task runs."""
        if old.is_leaving:
            # A move follows the update settings, also after a rollback.
            return update_policy(self._service.spec.update_config).start_first
        return self._starts_beside(old)

    def _empty_slot_conditions(
        self, slot: SlotStatus, last: Task | None, attempts: list[Task]
    ) -> Iterator[SlotCondition]:
        yield SlotCondition.EMPTY
        version = None if self._updating else self.fallback_for(slot.key)
        if version is not None:
            last = fallback.last_old_task(version, self._stable_tasks(slot.key)) or last
        slot.rank = self._empty_slot_rank(slot.key, last)
        # The successor of a rejected task would be rejected while it waits.
        rejected = last is not None and restart.was_rejected(last)
        start = self.next_start(slot.key, from_end=rejected, version=version)
        if start is None and last is not None and restart.has_succeeded(self._service.spec, last):
            return  # its work is done
        restarts = start is not None and slot.rank < SlotRank.FREE
        if restarts and (not rejected or self._is_due(slot, start)):
            yield SlotCondition.STARTABLE
        yield from self._progress_conditions(
            slot, attempts, required=True, down=True, skipped=False
        )

    def _empty_slot_rank(self, key: SlotKey, last: Task | None) -> SlotRank:
        if not self._takes_tasks(key):
            return SlotRank.UNUSED
        if self._global or last is None:
            return SlotRank.DISPLACED
        if not last.status.state.ended and not keeps_tasks(self._view.node(last.node_id)):
            return SlotRank.DISPLACED
        if restart.ended_by_itself(last) and key[1] <= self._service.spec.replicas:
            return SlotRank.ENDED
        was_stopped = last.desired is TaskState.SHUTDOWN and not restart.ended_by_itself(last)
        if was_stopped and self._needs_same_numbers:
            # Otherwise a stopped service would start in the lowest slots, with other volumes.
            return SlotRank.DISPLACED
        return SlotRank.FREE

    @cached_property
    def _needs_same_numbers(self) -> bool:
        """Whether slots must keep their numbers, because unmanaged volumes are named after them.

        Managed volumes are exempt, since they allow no gaps in the numbers.
        """
        spec = self._service.spec
        mounts = spec.task_template.container.mounts
        return any("Task.Slot" in mount.source for mount in mounts) and not is_managed(spec)

    def _filled_slot_conditions(
        self, slot: SlotStatus, task: Task, attempts: list[Task], *, feasible: bool
    ) -> Iterator[SlotCondition]:
        """How a slot with an active task counts in an update. ``attempts``: the update's tasks."""
        # A paused node gets no new task, so an update that covered its task would never end.
        updatable = self._is_updatable(task)
        outdated = updatable and self._is_outdated(task)
        down = updatable and not is_running(task)

        # A replica that had no place before the update is skipped: the update would wait for it
        # for ever. One that lost its place through the update is not skipped, or a version that
        # fits nowhere would stop one replica after the other.
        had_no_place = down and was_already_unschedulable(self._view, task)
        is_cause_unknown = had_no_place is None
        skipped = feasible if is_cause_unknown else bool(had_no_place)
        if skipped:
            yield SlotCondition.SKIPPED
        elif is_cause_unknown:
            yield SlotCondition.SKIPPED_IF_FEASIBLE

        # An outdated task that does not run is about to be replaced, so nothing waits for it.
        starting = task if down and not outdated else slot.beside
        if starting is not None and self._may_keep_waiting(slot, starting):
            waits_for_room = is_unschedulable(starting) and not skipped
            if waits_for_room or starting.status.unready:
                yield SlotCondition.WAITING
            # Until a task of the new version runs, other slots are filled with the old version.
            # Otherwise a crash elsewhere would spread a version that may never work.
            can_fall_back = self._updating and self._fallback is not None
            if can_fall_back and not skipped and not self._is_fallback(starting):
                yield SlotCondition.TRYING
            # A task that an earlier update left starting stands for this update too. Otherwise
            # this one would complete without knowing whether the task comes up.
            if starting.spec_version != self._service.spec_version:
                attempts = [*attempts, starting]

        if down and self._is_premature(slot, task):
            yield SlotCondition.PREMATURE

        needs_no_attempt = not outdated and not down
        if needs_no_attempt:
            # An attempt that was stopped before it ran proves nothing, and no other will follow.
            # If it counted, the slot would stay unfinished for ever.
            attempts = [t for t in attempts if t.is_active or decided_at(t, self._now)]
        yield from self._progress_conditions(
            slot, attempts, required=outdated, down=down, skipped=skipped
        )
        if outdated:
            yield from self._update_conditions(slot, task)

    def _is_premature(self, slot: SlotStatus, task: Task) -> bool:
        """Whether a new-version task that does not run should be replaced by an old-version task.

        In a running update this needs start-first, or a task that fits nowhere. It happens once for
        each loss of the old task.
        """
        if self._fallback is None or self._is_fallback(task):
            return False
        if self._updating:
            last = fallback.newest_old_task(self._fallback, self._stable_tasks(task.slot_key))
            spec = self._service.spec
            shares_data = task.node_id and has_local_data(spec.task_template, spec.labels)
            needs_stand_in = self._update_policy.start_first or _fits_nowhere(task)
            if shares_data or not (needs_stand_in and last and last.running_at):
                return False
            if not self._is_due(slot, last.created_at):
                # The clock was set back. No stand-in would count as newer, so each would be
                # followed by another one.
                return False
        return self.fallback_for(task.slot_key) is not None

    def _is_updatable(self, task: Task) -> bool:
        """Whether an update covers a task: as in swarmkit, not a global one on a paused node."""
        node = self._view.node(task.node_id) if self._global else None
        return node is None or node.spec.availability is Availability.ACTIVE

    def _is_outdated(self, task: Task) -> bool:
        """Whether the update must replace a task: it is outdated, or missed an earlier deadline."""
        if task.spec_version == self._service.spec_version:
            return False
        given_up = missed_deadline(task, self._now) and not is_running(task)
        return given_up or not self._template.is_up_to_date(task)

    def _may_keep_waiting(self, slot: SlotStatus, starting: Task) -> bool:
        """Whether a starting task may stay. Also enforces the update's progress timeout.

        After the timeout and a grace period, the task counts as failed. It is stopped only if the
        old task of its slot still runs.
        """
        if not self._updating:
            return True
        if missed_deadline(starting, self._now) and starting is slot.beside:
            slot.stops += (shut_down(starting.id),)
            slot.beside = None
            return False
        if starting.desired is starting.status.state is TaskState.READY:
            if starting is slot.beside and replacement.is_prepared(self._view, starting):
                return True  # it waits for its turn or for a budget, which is no fault of its own
            # It may have waited for long. Its time counts from the stop of the old task.
            last_change = max(task.updated_at for task in self._stable_tasks(slot.key))
            starting = replace(starting, updated_at=last_change)
        self._watch_progress(slot, self._service, starting)
        return True

    def _watch_progress(self, slot: SlotStatus, service: Service, starting: Task) -> None:
        deadline = progress_deadline(service, starting)
        if starting.late_at or deadline is None:
            return
        timeout = progress_timeout(starting.spec)
        longest = max(timeout + self._restart_policy.delay, ready_timeout(service, starting))
        if self._is_over(slot, deadline, longest):
            grace = progress_grace(service, starting)
            # If the clock was set back, the timeout begins anew.
            late_at = Instant(self._now + grace + (timeout if deadline > self._now else 0))
            slot.stops += (TaskChange(id=starting.id, late_at=late_at),)
            slot.expires_at = earlier(slot.expires_at, late_at)

    def _progress_conditions(
        self, slot: SlotStatus, attempts: list[Task], *, required: bool, down: bool, skipped: bool
    ) -> Iterator[SlotCondition]:
        """Classify a slot's progress in a rolling update: in scope, unfinished, failed or busy.

        ``required``: the update must give the slot a task. ``down``: the slot's task does not run.
        ``skipped``: that task has no place, and the update does not wait for one.
        """
        attempt = deciding_attempt(attempts, self._now)
        slot.attempt = attempt
        slot.decided_at = decided_at(attempt, self._now) if attempt else None

        delay = self._update_policy.delay
        longest = max(delay, self._update_policy.monitor)
        if slot.decided_at and is_far_ahead(slot.decided_at + longest, longest, self._now):
            # The clock was set back. The delay and the monitor would wait until it has caught up.
            slot.decided_at = Instant(0)

        if attempt or required:
            yield SlotCondition.IN_SCOPE
            # A skipped slot is done once it has the new version, since its task may never run.
            is_done_unplaced = attempt is not None and skipped
            if slot.decided_at is None and not is_done_unplaced:
                yield SlotCondition.UNFINISHED

        failed = None
        if (self._updating or self._service.is_on_trial) and attempt:
            monitor = self._update_policy.monitor
            failed = failed_attempt(self._service, attempts, monitor, self._now)
            if failed:
                slot.attempt = failed
                yield SlotCondition.FAILED
            elif attempt is slot.task and self._has_lapsed(attempt):
                # It came up, and then stopped serving. If that counted as a success, the update
                # would go on to replace the tasks that still serve.
                self._watch_progress(slot, self._service, attempt)
                yield from (SlotCondition.UNFINISHED, SlotCondition.BUSY, SlotCondition.WAITING)

        # Busy slots use up the parallelism, which bounds the missing and the extra tasks.
        waits_out_delay = False
        if slot.decided_at is not None:
            waits_out_delay = not self._is_over(slot, slot.decided_at + delay, delay)
        has_two_tasks = slot.beside is not None
        # Its task runs, but gets no connections: for the clients, the slot is down.
        awaits_sidecar = slot.task and slot.task.group and awaits_update(self._view, slot.task)
        # A failed or skipped slot may stay down, and would hold up the others for ever.
        is_coming_up = down and not failed and not skipped
        if waits_out_delay or has_two_tasks or awaits_sidecar or is_coming_up:
            yield SlotCondition.BUSY

    def _has_lapsed(self, task: Task) -> bool:
        """Whether an update's task has served and does so no longer, although its process runs."""
        if not (is_running(task) and task.status.unready):
            return False
        return self._updating or trial.has_lapsed_early(self._view, task)

    def _update_conditions(self, slot: SlotStatus, task: Task) -> Iterator[SlotCondition]:
        """The conditions that determine when the update replaces an outdated task."""
        if is_running(task):
            yield SlotCondition.OUTDATED
        if slot.beside is not None:
            if is_unschedulable(slot.beside):
                yield SlotCondition.BLOCKED
            if not task.is_leaving and not self._starts_beside(task):
                yield from self._holding_conditions(slot.beside)
        elif self._global and not self._takes_tasks(slot.key):
            return
        elif not is_running(task):
            status = self._service.update_status
            is_recent = status is not None and task.created_at >= status.started_at
            stands_in = is_recent and self._is_fallback(task)
            if stands_in and self._is_due(slot, progress_deadline(self._service, task)):
                stands_in = False  # no update waits for ever
            yield SlotCondition.STAND_IN if stands_in else SlotCondition.EXPENDABLE
        elif self._was_broken(slot, task):
            yield SlotCondition.EXPENDABLE
        elif slot.attempt is None:
            yield SlotCondition.QUEUED
        elif self._is_due(slot, self.next_start(slot.key, from_end=True)):
            yield SlotCondition.RETRY

    def _holding_conditions(self, successor: Task) -> Iterator[SlotCondition]:
        yield SlotCondition.HOLDING
        if replacement.is_prepared(self._view, successor):
            # On a down node it is still reported as ready, but would not start.
            if successor.node_id not in self._down:
                yield SlotCondition.PREPARED
        elif not is_unschedulable(successor):
            yield SlotCondition.PREPARING

    def _was_broken(self, slot: SlotStatus, task: Task) -> bool:
        """Whether a task has been unready since before the update, and so is replaced at once.

        Such tasks may need each other. One that fails later waits: the update may be the cause.
        """
        status = self._service.update_status
        is_earlier = status is not None and 0 < task.unready_since < status.started_at
        return is_earlier and self._is_due(slot, task.unready_since + BROKEN_AFTER)


def _fits_nowhere(task: Task) -> bool:
    """Whether a task lacks a node, and does not just wait for a volume or an address."""
    return is_unschedulable(task) and causes.of_task(task.status) in {
        TaskCause.NO_NODE,
        TaskCause.PINNED,
    }


def is_running(task: Task) -> bool:
    return task.status.state is TaskState.RUNNING


@cache
def _intern(conditions: frozenset[SlotCondition]) -> frozenset[SlotCondition]:
    """Share one object among equal sets: a set is larger than the rest of a status."""
    return conditions
