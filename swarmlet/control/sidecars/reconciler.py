"""Keeps one task of a sidecar beside each task of its main service, and updates these tasks.

A slot may have two main tasks (a start-first update, a canary, a move, a lost node), so a sidecar
is reconciled by main task, not by slot. The state machine stops a sidecar with its main task.

An update prepares a new task beside the old one, and stops the old one only then: two versions
would need the same ports, and an image that cannot be pulled must cost no replica.
"""

from collections import defaultdict
from collections.abc import Callable
from functools import partial

from swarmlet.control import fallback, restart, updater
from swarmlet.control.autoscaling.sleepers import may_sleep
from swarmlet.control.budgets import RECHECK, Gate
from swarmlet.control.decision import Decision, change_commands, earlier, is_far_ahead, shut_down
from swarmlet.control.outcomes import incidents
from swarmlet.control.outcomes.attempts import (
    decided_at,
    deciding_attempt,
    failed_attempt,
    missed_deadline,
    progress_deadline,
    progress_grace,
)
from swarmlet.control.outcomes.updates import SlotFindings, UpdateJudge
from swarmlet.control.sidecars import versions
from swarmlet.control.sidecars.status import awaits_update
from swarmlet.control.slot_status import is_running
from swarmlet.control.task_template import TaskTemplate
from swarmlet.model.defaults import restart_policy
from swarmlet.model.objects import Service, Task, TaskState, WaitCause
from swarmlet.model.service_health import CRASH_LOOP
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand, CreateTasks, NewTask, PutService, TaskChange
from swarmlet.state.sidecars import main_of, sidecars_of, tasks_beside
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import may_run


def decide(  # noqa: PLR0913 - the inputs of one decision
    view: StoreView,
    sidecar: Service,
    now: Instant,
    new_id: Callable[[], str],
    limit: int,
    *,
    gate: Gate,
    steady_since: Instant,
) -> Decision:
    """The next changes of a sidecar's tasks and of its update; about ``limit`` at most."""
    return _SidecarReconciler(view, sidecar, now, new_id, gate, steady_since).decide(limit)


class _Pair:
    """A main task, and the tasks of one sidecar beside it."""

    def __init__(self, view: StoreView, main: Task, sidecar: Service, now: Instant) -> None:
        self.main = main
        self.tasks = [
            t for t in tasks_beside(view, main, sidecar.id) if t.desired < TaskState.REMOVE
        ]
        self.active = [task for task in self.tasks if task.is_active]
        #: The task that runs, and the one that starts or waits to replace it.
        self.running = next(filter(is_running, self.active), None)
        self.starting = next((t for t in reversed(self.active) if not is_running(t)), None)
        self.attempts = [
            task
            for task in self.tasks
            if task.spec_version == sidecar.spec_version
            and (task.is_active or decided_at(task, now))
        ]
        #: The update's deciding attempt (:mod:`swarmlet.control.outcomes.attempts`).
        self.attempt = deciding_attempt(self.attempts, now)
        self.decided_at = decided_at(self.attempt, now) if self.attempt else None


class _SidecarReconciler:
    def __init__(
        self,
        view: StoreView,
        service: Service,
        now: Instant,
        new_id: Callable[[], str],
        gate: Gate,
        steady_since: Instant,
    ) -> None:
        self._gate = gate
        self._steady_since = steady_since
        self._view = view
        self._service = service
        self._now = now
        self._new_id = new_id
        self._main = main_of(view, service)
        self._template = TaskTemplate(view, service)
        self._policy = updater.active_policy(service)
        self._is_paused = service.is_paused
        self._fallback = fallback.available(view, service)
        #: The IDs of the main tasks that keep the old version until they are replaced.
        self._old_groups = set[str]()
        self._waits_for: tuple[WaitCause, str] | None = None
        self._changes: list[TaskChange] = []
        #: By spec version.
        self._new = defaultdict[int, list[NewTask]](list)
        self._size = 0
        self._wake_at: Instant | None = None

    def decide(self, limit: int) -> Decision:
        placed = self._placed_main_tasks()
        for task in self._view.active_tasks(self._service.id):
            if task.main_task not in placed:  # it has no network namespace to run in
                self._changes.append(TaskChange(id=task.id, desired=TaskState.REMOVE))
        # On a down node no task can start or stop, and an update would wait for that group.
        pairs = [
            _Pair(self._view, main, self._service, self._now)
            for main in sorted(placed.values(), key=lambda task: (task.slot_key, task.id))
            if main.node_id not in self._view.down_nodes()
        ]

        # These two change which version is wanted. So each ends the decision, or tasks would be
        # created and stopped for a version that is about to be given up.
        if self._main is not None:
            if command := self._follow_main(self._main, pairs):
                return Decision((command,))
        judge = self._judge_of(pairs)
        halt = judge.halt() if judge else None
        if halt and halt.command:
            return self._halting(halt.command, halt.failed_by)

        # A group that lacks its sidecar gets no clients, so it is mended even while updates wait.
        update_ahead = self._update_ahead()
        for pair in pairs:
            if self._size < limit:
                self._keep_group_whole(pair)
        # Replacing a sidecar takes its group out of service. Beside another update of the same
        # groups, more of them would be out than either parallelism allows.
        if not (self._is_paused or halt) and update_ahead is None:
            self._advance_update([p for p in pairs if p.main.id not in self._old_groups], limit)

        commands = self._task_commands()
        # With commands, the status would be judged by tasks that are about to change.
        if judge and not (halt or commands):
            if status := self._next_status(judge, pairs, update_ahead):
                commands.append(status)
        self._wake_at = earlier(self._wake_at, judge.wake_at if judge else None)
        return Decision(tuple(commands), self._wake_at)

    def _placed_main_tasks(self) -> dict[str, Task]:
        """The main tasks that need this sidecar now, by ID: they are active, and have a node."""
        if self._main is None:
            return {}
        tasks = self._view.active_tasks(self._main.id)
        return {task.id: task for task in tasks if task.status.state >= TaskState.ASSIGNED}

    def _task_commands(self) -> list[AnyCommand]:
        """The collected changes and new tasks. Stops come first: a leader may vanish in between."""
        commands = list(change_commands(self._changes))
        for version, tasks in sorted(self._new.items()):
            commands.append(
                CreateTasks(service_id=self._service.id, spec_version=version, tasks=tuple(tasks))
            )
        return commands

    # --- one group ------------------------------------------------------------------------------

    def _keep_group_whole(self, pair: _Pair) -> None:
        """Ensure that a main task has this sidecar's task; start it once its predecessor ends."""
        for task in pair.active:
            if task not in (pair.running, pair.starting):  # two leaders have overlapped
                self._change_task(shut_down(task.id))
        version = self._version_for(pair)
        starting = pair.starting
        if starting is None:
            if pair.running is None and self._may_start(pair, version):
                self._create_task(pair, version)
        elif self._is_useless(pair, starting, version):
            self._change_task(shut_down(starting.id))
        elif starting.desired is TaskState.READY and not self._is_occupied(pair, starting):
            self._change_task(TaskChange(id=starting.id, desired=TaskState.RUNNING))
        else:
            self._watch_progress(starting)
        self._give_up_group(pair, version)

    def _version_for(self, pair: _Pair) -> Service:
        """The next task's version: the fallback while an update waits, if local data allows."""
        old = self._fallback
        if old is None or not (self._is_paused or pair.main.id in self._old_groups):
            return self._service
        has_data = has_local_data(old.spec.task_template, old.spec.labels)
        has_run = any(
            task.spec_version > old.spec_version
            and (task.running_at or task.status.state in {TaskState.STARTING, TaskState.FAILED})
            for task in pair.tasks
        )
        return self._service if has_data and has_run else old

    def _is_useless(self, pair: _Pair, starting: Task, version: Service) -> bool:
        """Whether a starting task should be stopped: it is late, outdated or no longer needed."""
        is_late = missed_deadline(starting, self._now)
        if pair.running is not None and (
            is_late or self._is_paused or self._template.is_up_to_date(pair.running)
        ):
            return True
        if starting.spec_version == version.spec_version:
            return False
        return is_late or not TaskTemplate(self._view, version).is_up_to_date(starting)

    def _next_start(self, pair: _Pair, version: Service) -> Instant | None:
        policy = restart_policy(version.spec.task_template)
        return restart.next_start(
            policy, pair.tasks, spec_version=version.spec_version, now=self._now, from_end=True
        )

    def _may_start(self, pair: _Pair, version: Service) -> bool:
        start = self._next_start(pair, version)
        return start is not None and self._is_due(start)

    def _is_occupied(self, pair: _Pair, beside: Task | None = None) -> bool:
        tasks = tasks_beside(self._view, pair.main, self._service.id)
        return any(task is not beside and may_run(self._view, task) for task in tasks)

    def _create_task(self, pair: _Pair, version: Service) -> None:
        main = pair.main
        desired = TaskState.READY if self._is_occupied(pair) else TaskState.RUNNING
        self._size += 1
        self._new[version.spec_version].append(
            NewTask(
                id=self._new_id(),
                slot=main.slot,
                node_id=main.node_id,
                desired=desired,
                main_task=main.id,
            )
        )

    def _change_task(self, change: TaskChange) -> None:
        self._size += 1
        self._changes.append(change)

    def _is_due(self, deadline: int) -> bool:
        if deadline > self._now:
            self._wake_at = earlier(self._wake_at, Instant(deadline))
        return deadline <= self._now

    def _is_over(self, since: int, period: int) -> bool:
        return is_far_ahead(since + period, period, self._now) or self._is_due(since + period)

    def _watch_progress(self, starting: Task) -> None:
        """Enforce an update's timeout on a task that may start."""
        if not self._service.is_updating:
            return
        deadline = progress_deadline(self._service, starting)
        is_prepared = starting.status.state is starting.desired is TaskState.READY
        if starting.late_at:
            self._is_due(starting.late_at)
        elif deadline is not None and not is_prepared and self._is_due(deadline):
            grace = progress_grace(self._service, starting)
            self._change_task(TaskChange(id=starting.id, late_at=Instant(self._now + grace)))

    def _give_up_group(self, pair: _Pair, version: Service) -> None:
        """Fail the main service's update if the sidecar keeps failing beside a new task."""
        main = pair.main
        if self._main is None or not self._main.is_updating:
            return
        if main.running_at or main.late_at or self._service.is_updating:
            return
        crashes = incidents.streak_among(
            self._view, self._service, pair.tasks, version.spec_version
        )
        is_final = not pair.active and self._next_start(pair, version) is None
        is_missing = any(member.service_id == self._service.id for member in main.missing_members)
        if is_missing and (is_final or crashes >= CRASH_LOOP):
            self._change_task(TaskChange(id=main.id, late_at=self._now))

    # --- the update -----------------------------------------------------------------------------

    def _follow_main(self, main: Service, pairs: list[_Pair]) -> AnyCommand | None:
        """Find the groups that keep the old version; link this update to the main service's."""
        view = self._view
        service = self._service
        # A client or a stack's rollback that writes the main service next must find it unchanged.
        # If the leader wrote it first, their write would conflict, or update it a second time.
        main_may_follow = self._may_main_be_written_next()
        command = versions.follow(view, service, main, self._now)

        rolls_main_back = isinstance(command, PutService) and command.service.id == main.id
        if rolls_main_back:
            # The leader's own rollback leaves no previous spec. After it, nobody else will write.
            is_by_client = service.previous_spec is not None
            if main_may_follow and is_by_client:
                return None
            return command

        needs_new_groups = False
        if versions.needs_new_groups(view, service, main):
            needs_new_groups = any(map(self._is_outdated, pairs))
        if main.has_open_update and (needs_new_groups or versions.is_with_main(service)):
            # The main service's update brings the new groups. Its old tasks keep the old sidecar,
            # or the new one would reach all of them before the canaries have been judged.
            template = TaskTemplate(view, main)
            self._old_groups = {p.main.id for p in pairs if not template.is_up_to_date(p.main)}
            change = "release" if main.release else "update"
            self._waits_for = (WaitCause.GROUP, f"the {change} of {main.spec.name}")
        elif needs_new_groups:
            # Replaced in place, the sidecar would skip the steps of a release, or as a companion
            # stop before the task that needs it. So the main service gets an update as well.
            self._old_groups = {pair.main.id for pair in pairs}
            if not main_may_follow:
                return versions.replace_groups(view, service, main, self._now)
        return command

    def _may_main_be_written_next(self) -> bool:
        """Whether this update is so new that its deployment may still write the main service."""
        status = self._service.update_status
        if not versions.is_being_deployed(self._view, self._service) or status is None:
            return False
        return not self._is_over(status.started_at, versions.MAIN_FOLLOWS)

    def _update_ahead(self) -> Service | None:
        """The service in the group whose update goes first, so two groups never stop at once."""
        main = self._main
        name = self._service.spec.name
        if main and main.release:
            return None
        others = [main] if main else []
        others += (other for other in sidecars_of(self._view, main) if other.spec.name < name)
        return next((other for other in others if other.is_updating), None)

    def _is_outdated(self, pair: _Pair) -> bool:
        return pair.running is not None and not self._template.is_up_to_date(pair.running)

    def _failed_attempt(self, pair: _Pair) -> Task | None:
        attempt = pair.attempt
        main = self._main
        if (
            attempt
            and attempt.status.state is TaskState.FAILED
            and main
            and main.is_canary(pair.main)
        ):
            return attempt  # as for a canary, a late failure counts too
        return failed_attempt(self._service, pair.attempts, self._policy.monitor, self._now)

    def _is_busy(self, pair: _Pair) -> bool:
        """Whether a group counts for the parallelism: being replaced, down, or in its delay."""
        if pair.decided_at is not None and not self._is_over(pair.decided_at, self._policy.delay):
            return True
        if pair.running is not None:
            return pair.starting is not None or awaits_update(self._view, pair.main)
        return not self._failed_attempt(pair) and self._next_start(pair, self._service) is not None

    def _advance_update(self, pairs: list[_Pair], limit: int) -> None:
        """Stop the old tasks whose replacements are prepared, and prepare further ones."""
        outdated = list(filter(self._is_outdated, pairs))
        if not outdated:
            return
        parallelism = self._policy.parallelism or len(pairs)
        # Two counts keep to the parallelism: groups whose turn has begun, and groups that get no
        # clients. Each group is compared with the others only, or it would wait for itself.
        busy = sum(map(self._is_busy, pairs))
        down = sum(awaits_update(self._view, pair.main) for pair in pairs)
        # Untried groups come first, or one in which the update keeps failing would take each turn.
        for pair in sorted(outdated, key=lambda pair: pair.attempt is not None):
            old = pair.running
            new = pair.starting
            if old is None or self._size >= limit:
                break
            if new is None:
                others_busy = busy - 1 if self._is_busy(pair) else busy
                if others_busy < parallelism and self._may_start(pair, self._service):
                    self._create_task(pair, self._service)
                    busy = others_busy + 1
            elif self._is_prepared(old, new) and not self._is_useless(pair, new, self._service):
                # Only now: an image that cannot be pulled must not cost the group its sidecar.
                others_down = down - 1 if awaits_update(self._view, pair.main) else down
                if others_down < parallelism and self._stop_within_budget(old):
                    down = others_down + 1

    def _stop_within_budget(self, task: Task) -> bool:
        """Stop a task. Returns False, and tries again later, while a budget forbids that."""
        if change := self._gate.stop(task):
            self._change_task(change)
        else:
            self._is_due(self._now + RECHECK)
            self._waits_for = (WaitCause.BUDGET, self._gate.waits_for)
        return change is not None

    @staticmethod
    def _is_prepared(old: Task, new: Task) -> bool:
        """Whether a replacement is READY, or cannot be until the old task frees its resources."""
        needs_same = bool(old.generic_resources) and (
            old.spec.reservations == new.spec.reservations
            and old.spec.placement == new.spec.placement
        )
        return needs_same or new.status.state >= TaskState.READY

    def _judge_of(self, pairs: list[_Pair]) -> UpdateJudge | None:
        """The judge of the sidecar's update; None if it has none that can fail or succeed."""
        service = self._service
        if not (service.is_updating or service.is_on_trial):
            return None
        findings = SlotFindings(
            failed=list(filter(None, map(self._failed_attempt, pairs))),
            total=sum(pair.attempt is not None or self._is_outdated(pair) for pair in pairs),
            is_changing_tasks=lambda: False,  # the status is not judged in such a decision
            awaited_member=partial(versions.awaited_member, self._view, service, self._now),
        )
        return UpdateJudge(self._view, service, findings, self._now, self._steady_since)

    def _halting(self, own: AnyCommand, failed_by: Task | None) -> Decision:
        """The decision that halts the update, and a main service's that is tried with it."""
        if isinstance(own, PutService):
            return Decision((own,))  # a rollback: the next decision collects the changes again
        commands = [*change_commands(self._changes), own]
        if failed_by and self._main and versions.is_tried_with(self._service, self._main):
            commands += versions.fail_main(self._view, self._main, failed_by, self._now)
        return Decision(tuple(commands))

    def _next_status(
        self, judge: UpdateJudge, pairs: list[_Pair], update_ahead: Service | None
    ) -> AnyCommand | None:
        """The command that completes the update, or names what it waits for."""
        if self._service.is_on_trial:
            return judge.end_trial()
        if update_ahead is not None:
            return judge.go_on_after(WaitCause.GROUP, f"the update of {update_ahead.spec.name}")
        if self._waits_for:
            return judge.go_on_after(*self._waits_for)
        if not pairs and self._main and may_sleep(self._main.spec):
            # The new version must run once. Otherwise the first client would be the one to test
            # it, when the update is over and nothing rolls it back.
            return judge.go_on_after(WaitCause.GROUP, f"{self._main.spec.name} to wake")
        if any(map(self._awaits_result, pairs)):
            return judge.go_on(_held_up_task(pairs))
        # A task that crashes soon after its start must still be able to fail the update.
        last_result_at = max((pair.decided_at or 0 for pair in pairs), default=0)
        if not self._is_over(last_result_at, self._policy.monitor):
            return judge.go_on(None)
        return judge.complete()

    def _awaits_result(self, pair: _Pair) -> bool:
        """Whether the sidecar's update is still undecided beside this main task."""
        if pair.decided_at is not None:
            return False
        # A task that already runs an equal version is not replaced, so it never gives a result.
        return pair.starting is not None or pair.running is None or self._is_outdated(pair)


def _held_up_task(pairs: list[_Pair]) -> Task | None:
    """A starting task that can tell users why the update waits: it has no room, or is not ready."""
    for pair in pairs:
        task = pair.starting
        if task is not None and (updater.is_unschedulable(task) or task.status.unready):
            return task
    return None
