"""The worker takes over tasks from managers and from disk, and runs a supervisor for each.

:mod:`swarmlet.agent.core.lifecycle` decides the next step of a task and :mod:`.executor` carries it
out. :mod:`.monitor` observes the engine, :mod:`.store` holds the state of each task, and
:mod:`.secrets` provides its secrets and configs. :mod:`.shutdown` stops all tasks with the host.
"""

import os
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Final

import msgspec
import trio

from swarmlet.agent.core import lifecycle, sidecars
from swarmlet.agent.core.lifecycle import ForcedEnd, LifecycleStep, ObservedTask, TaskAction
from swarmlet.agent.logs.keeper import LogKeeper
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.tasks.executor import TaskExecutor
from swarmlet.agent.tasks.monitor import EngineWatcher
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.tasks.shutdown import TaskShutdown
from swarmlet.agent.tasks.start_gate import RECHECK, StartGate
from swarmlet.agent.tasks.store import (
    StoredTask,
    TaskHandle,
    TaskHandles,
    TaskPersister,
    TaskStorage,
)
from swarmlet.agent.viewer_sockets import ViewerSockets
from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import Container
from swarmlet.errors import EngineError, EngineRulesGone, EngineUnavailable, VolumeInUse
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.sidecars import is_companion
from swarmlet.rpc.core.messages import Assignment, Assignments, Payloads
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Rng, Seconds, WallClock

#: Seconds that a starting node waits for a manager before it runs its tasks from disk, and the
#: extra wait for a reachable leader, which may find that this machine is a clone of another node.
ALONE_AFTER: Final = Seconds(5.0)
LEADER_TIMEOUT: Final = Seconds(25.0)
LEADER_POLL: Final = 0.1

#: Seconds that a shutdown waits for the engine's first list of containers.
LISTING_TIMEOUT: Final = Seconds(10.0)

#: Seconds between polls for the removal of the last container when a node leaves.
IDLE_CHECK: Final = 0.05

#: Parallel engine calls. Creating and starting are limited by CPU and disk: a few more calls than
#: CPUs keep both busy, while many more only slow each call and delay stops.
PARALLEL: Final = (os.cpu_count() or 1) * 2 + 2

#: Seconds for which a task's next step may fail before the task's status names the cause. Most
#: such failures pass within a moment, as when a network's record is still on its way.
OBSTACLE_AFTER: Final = Seconds(5.0)

#: The status message of a task whose process has ended, until the cause is known.
HALTED: Final = "its container ended"

StatusCallback = Callable[[str, TaskStatus], None]


class Worker:
    """Runs the tasks that are assigned to this node on its engine.

    ``report`` is called on the event loop at each change of a task's status; it must not block.
    ``engine_back`` is called after each resync with the engine, including the first.
    ``out_of_memory`` is called for a task that has ended for lack of memory.
    """

    def __init__(  # noqa: PLR0913 - dependencies and settings
        self,
        engine: Engine,
        storage: TaskStorage,
        report: StatusCallback,
        networks: NetworkManager,
        payload_store: PayloadStore,
        *,
        clock: WallClock,
        rng: Rng,
        protected_volumes: Collection[str] = (),
        pauser: ContainerPauser | None = None,
        logs: LogKeeper | None = None,
        viewer_sockets: ViewerSockets | None = None,
        awaits_leader: Callable[[], bool] = lambda: False,
        engine_back: Callable[[], None] = lambda: None,
        out_of_memory: Callable[[Assignment], None] = lambda _: None,
        puller: ImagePuller | None = None,
        alone_after: Seconds = ALONE_AFTER,
        parallel: int = PARALLEL,
    ) -> None:
        self._report = report
        self._networks = networks
        self._payload_store = payload_store
        self._viewer_sockets = viewer_sockets or ViewerSockets(Path())
        self._logs = logs
        self._awaits_leader = awaits_leader
        self._on_engine_recovered = engine_back
        self._on_out_of_memory = out_of_memory
        self._assignment_timeout = alone_after
        self._assignments_received = trio.Event()  # by the first full assignment
        self._containers_listed = trio.Event()  # by the first resync
        self._nursery: trio.Nursery | None = None
        self._handles = TaskHandles()
        self._persister = TaskPersister(storage, self._handles.to_stored)
        calls = trio.CapacityLimiter(parallel)
        self._watcher = EngineWatcher(
            engine,
            self._handles,
            calls=calls,
            clock=clock,
            rng=rng,
            changed=self._persister.mark_dirty,
            halted=self._on_halted,
            resynced=self._on_resync,
            was_paused=pauser.was_paused if pauser else lambda *_: False,
            secret_values=payload_store.secret_values,
        )
        self._supervisor = TaskSupervisor(
            self._handles,
            self._watcher,
            TaskExecutor(
                engine,
                self._watcher,
                networks,
                payload_store,
                self._persister,
                handles=self._handles,
                calls=calls,
                protected_volumes=protected_volumes,
                pauser=pauser,
                logs=logs,
                viewer_sockets=self._viewer_sockets,
                puller=puller or ImagePuller(engine),
                clock=clock,
            ),
            gate=StartGate(self._handles, self._has_leader),
            publish=self._publish,
            observed=self._on_observed,
            clock=clock,
            rng=rng,
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the tasks until cancelled; cancelling leaves their containers running.

        Reports that it has started once the saved tasks are loaded.
        """
        for record in await self._persister.load():
            self._restore(record)
        self._payload_store.prune(handle.files_id for handle in self._handles if _may_start(handle))
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._persister.run)
                nursery.start_soon(self._watcher.follow_events)
                nursery.start_soon(self._wait_for_managers)
                for handle in self._handles:
                    self._supervise_soon(handle)
                task_status.started()
        finally:
            self._nursery = None
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 2):
                await self._persister.save()

    async def stop_for_host(self, *, is_reboot: bool = False) -> None:
        """Stop all tasks because the host shuts down. They start again after the boot."""
        self._supervisor.hold_for_good()
        # A daemon that has only just started does not know yet which containers run.
        with trio.move_on_after(LISTING_TIMEOUT):
            await self._containers_listed.wait()
        await TaskShutdown(self._handles, self._networks, self._persister).run(is_reboot=is_reboot)

    async def save_users_of(self, volumes: Collection[str]) -> bool:
        """Save the state of the tasks that mount these volumes. False if the disk refuses that."""
        for handle in self._handles:
            container = handle.observed.container
            if container and not container.volumes.isdisjoint(volumes):
                if not await self._persister.wait_persisted(handle):
                    return False
        return True

    # --- queries --------------------------------------------------------------------------------

    def engine_downtime(self) -> Seconds:
        """Seconds for which the engine has been unavailable; 0 while it works."""
        return self._watcher.downtime()

    async def wait_idle(self) -> None:
        """Wait until all tasks, including unassigned ones, and their containers are removed.

        Returns at once if the worker is not running, since nothing would be removed.
        """
        # Polling is enough: this happens only once, when the node leaves.
        while self._handles and self._nursery is not None:  # noqa: ASYNC110
            await trio.sleep(IDLE_CHECK)

    def statuses(self) -> dict[str, TaskStatus]:
        """The last status of each assigned task, to report again on a new session.

        A task is reported as running only once the engine confirms it: the host may have booted.
        """
        return {
            handle.task.task_id: status
            for handle in self._handles
            if (status := handle.observed.status) is not None and not handle.gone
            if handle.observed.container or status.state is not TaskState.RUNNING
        }

    async def alive(self) -> tuple[str, ...]:
        """The IDs of the tasks that have a process, including orphans missing from the task file.

        Waits for the first resync with the engine.
        """
        await self._containers_listed.wait()
        return tuple(
            handle.task.task_id
            for handle in (*self._handles, *self._handles.orphans.values())
            if (container := handle.observed.container) and container.running and not handle.halted
        )

    @property
    def handles(self) -> Iterable[TaskHandle]:
        return self._handles

    def running(self) -> list[tuple[Assignment, Container]]:
        """The tasks that have a process, with their containers."""
        pairs = ((handle.task, handle.observed.container) for handle in self._handles)
        return [
            (task, container)
            for task, container in pairs
            if container is not None and container.running
        ]

    def ended(self) -> list[tuple[Assignment, Container]]:
        """The tasks that have ended for good and still have a container, with that."""
        return [
            (handle.task, container)
            for handle in self._handles
            if (container := handle.observed.container) and not container.running
            if handle.observed.state(handle.task).ended
        ]

    # --- shortages ------------------------------------------------------------------------------

    def note_forced_end(self, task_id: str, end: ForcedEnd | None) -> bool:
        """Record why a task is about to be killed, or take that back. False if it is no news."""
        handle = self._handles.get(task_id)
        if handle is None or (end and handle.observed.forced_end):
            return False
        handle.observe(forced_end=end)
        return True

    def discard_container(self, task_id: str) -> None:
        """Remove a task's container once the task has ended, although the task is still kept."""
        if handle := self._handles.get(task_id):
            handle.observe(is_discarded=True)
            handle.wake()

    # --- assignments ----------------------------------------------------------------------------

    def update_payloads(self, payloads: Payloads) -> None:
        """Store the secrets and configs that the next assignments need."""
        self._payload_store.update(payloads)

    def assign(self, assignments: Assignments) -> None:
        """Apply a full or incremental list of assignments from a manager."""
        for task in assignments.tasks:
            self._apply_assignment(task)
        removed = set(assignments.gone)
        if assignments.full:
            assigned_ids = {task.task_id for task in assignments.tasks} | set(assignments.others)
            removed |= self._handles.ids() - assigned_ids
            self._payload_store.retain(assignments.payloads)
            self._assignments_received.set()
            self._adopt_orphans(assigned_ids)
        for task_id in removed:
            if handle := self._handles.get(task_id):
                self._unassign(handle)
        if self._assignments_received.is_set():
            self._supervisor.release()
        self._persister.mark_dirty()

    def _restore(self, record: StoredTask) -> None:
        """Restore a task from disk. An assignment that has already arrived takes precedence."""
        handle = self._handles.get(record.task.task_id)
        if handle is not None:
            handle.observe(status=record.status, interrupted=record.interrupted)
            handle.observe(prepared=record.prepared)
            handle.seen_in = record.seen_in
            handle.joined = record.joined
            self._handles.record_takeover(handle, record.takeover)
            return
        observed = ObservedTask(
            status=record.status, interrupted=record.interrupted, prepared=record.prepared
        )
        handle = TaskHandle(record.task, observed, seen_in=record.seen_in)
        handle.joined = record.joined
        self._handles.add(handle)
        self._handles.record_takeover(handle, record.takeover)
        if self._assignments_received.is_set():
            self._unassign(handle)

    def _apply_assignment(self, task: Assignment) -> None:
        handle = self._handles.get(task.task_id)
        if handle is None:
            handle = self._handles.orphans.pop(task.task_id, None) or TaskHandle(
                task, ObservedTask()
            )
            handle.task = task  # an orphan's slot was only read from its labels
            self._handles.add(handle)
        if task.desired > TaskState.RUNNING and not task.service_labels:
            # An older leader sends none for a removed service. They name the stack of its log.
            task = msgspec.structs.replace(task, service_labels=handle.task.service_labels)
        handle.task = task
        handle.gone = False
        if task.desired > TaskState.RUNNING and handle.pulling is not None:
            handle.pulling.cancel()  # the image is no longer needed
        if not _may_start(handle) and not self._has_heir(handle):
            self._payload_store.release(handle.files_id)
        self._supervise_soon(handle)
        handle.wake()
        self._update_group(handle)

    def _has_heir(self, handle: TaskHandle) -> bool:
        """Whether a later task needs the files and the socket that are named after this one."""
        others = self._handles.in_slot_of(handle)
        return any(o.files_id == handle.files_id and not o.is_over for o in others)

    def _release_files(self, handle: TaskHandle) -> None:
        """Remove the files and close the socket of a task that has ended."""
        if not self._has_heir(handle):
            self._payload_store.release(handle.files_id)
            self._viewer_sockets.close(handle.files_id)

    def _unassign(self, handle: TaskHandle) -> None:
        self._apply_assignment(msgspec.structs.replace(handle.task, desired=TaskState.REMOVE))
        handle.gone = True
        if handle.draining is not None:
            handle.draining.cancel()  # without its forwarding record, no other backend is known

    def _on_resync(self) -> None:
        if not self._containers_listed.is_set():
            for task_id, status in self.statuses().items():
                self._report(task_id, status)
        self._containers_listed.set()
        if self._logs is not None:
            for handle in [*self._handles, *self._handles.orphans.values()]:
                self._on_observed(handle)
            self._logs.listed.set()
        self._on_engine_recovered()
        if self._assignments_received.is_set():
            self._adopt_orphans()

    def _adopt_orphans(self, assigned_ids: Collection[str] = ()) -> None:
        """Stop and remove the containers of tasks that are not in the full assignment."""
        for task_id, handle in list(self._handles.orphans.items()):
            if task_id in assigned_ids:
                continue
            del self._handles.orphans[task_id]
            self._handles.add(handle)
            self._unassign(handle)

    async def _wait_for_managers(self) -> None:
        with trio.move_on_after(self._assignment_timeout):
            await self._assignments_received.wait()
        with trio.move_on_after(LEADER_TIMEOUT):
            while self._awaits_leader() and not self._assignments_received.is_set():  # noqa: ASYNC110 - rare, short
                await trio.sleep(LEADER_POLL)
        if not self._assignments_received.is_set():
            log.warning(
                "no-manager-answers", consequence="this node runs the tasks that it has on disk"
            )
            self._supervisor.release()

    def _has_leader(self) -> bool:
        is_cut_off = self._networks.disconnected_for() > LEADER_TIMEOUT
        return self._assignments_received.is_set() and not is_cut_off

    # --- supervisors ----------------------------------------------------------------------------

    def _supervise_soon(self, handle: TaskHandle) -> None:
        if self._nursery is not None and not handle.supervised:
            handle.supervised = True
            self._nursery.start_soon(self._supervise, handle)

    async def _supervise(self, handle: TaskHandle) -> None:
        try:
            await self._supervisor.supervise(handle)
            self._handles.wake_slot(handle)
            self._handles.wake_group(handle)
            self._release_files(handle)
            self._handles.remove(handle)
            if self._logs is not None:
                self._on_observed(handle)
                self._logs.forget(handle.task.task_id)
            self._networks.set_halted(self._handles.halted())
            self._persister.mark_dirty()
        finally:
            handle.supervised = False

    def _on_observed(self, handle: TaskHandle) -> None:
        if self._logs is not None:
            self._logs.observe(handle.task, handle.observed)

    def _update_group(self, handle: TaskHandle) -> None:
        """Pass a task's change on to the other members of its group, and to forwarding."""
        self._handles.wake_group(handle)
        if handle.task.main_task:
            handle.has_served |= handle.observed.state(handle.task) is TaskState.RUNNING
            self._networks.set_out_of_service(self._handles.out_of_service())

    def _on_halted(self, handle: TaskHandle) -> None:
        """Update forwarding when a task loses or regains its process, and report a loss."""
        self._networks.set_halted(self._handles.halted())
        self._update_group(handle)
        status = handle.observed.status
        if status is None or status.state is not TaskState.RUNNING or status.halted:
            return
        if handle.halted and handle.task.desired <= TaskState.RUNNING:
            self._publish(handle, msgspec.structs.replace(status, halted=True, message=HALTED))

    def _publish(self, handle: TaskHandle, status: TaskStatus) -> None:
        handle.observe(status=status)
        self._persister.mark_dirty()
        self._update_group(handle)
        if status.state.ended:
            self._release_files(handle)
            self._handles.wake_slot(handle)
            if status.container and status.container.oom_killed:
                self._on_out_of_memory(handle.task)
        if not handle.gone:
            self._report(handle.task.task_id, status)


def _may_start(handle: TaskHandle) -> bool:
    """Whether a task's container may still be started or restarted."""
    return handle.task.desired <= TaskState.RUNNING and not handle.observed.state(handle.task).ended


# --- supervisor ---------------------------------------------------------------------------------
# The loop of each task: decide (:mod:`swarmlet.agent.core.lifecycle`), act, report, wait.


async def _wait_for_news(handle: TaskHandle) -> None:
    if handle.waits_since is None:
        await handle.wakeup.wait()
    else:
        await handle.wakeup.wait_until(trio.current_time() + RECHECK)


class TaskSupervisor:
    """Runs the lifecycle loop of each task, and passes each new status to ``publish``.

    ``observed`` is called with a task before each of its steps.
    """

    def __init__(  # noqa: PLR0913 - the worker wires it once
        self,
        handles: TaskHandles,
        watcher: EngineWatcher,
        executor: TaskExecutor,
        *,
        gate: StartGate,
        publish: Callable[[TaskHandle, TaskStatus], None],
        observed: Callable[[TaskHandle], None],
        clock: WallClock,
        rng: Rng,
    ) -> None:
        self._observed = observed
        self._handles = handles
        self._watcher = watcher
        self._executor = executor
        self._gate = gate
        self._publish = publish
        self._clock = clock
        self._rng = rng
        self._warned_incarnation = ""
        self._released = False  # a manager has sent assignments, or the wait timed out
        self._host_stops = False

    def hold_for_good(self) -> None:
        """Create and start no more containers, because the host shuts down."""
        self._host_stops = True

    def release(self) -> None:
        """Allow containers to be created and started, which is blocked when the daemon starts."""
        self._released = True
        for handle in self._handles:
            # Each list of assignments comes here. Waking all tasks would make the change of one
            # cost as much as the node has tasks.
            if handle.observed.hold or handle.observed.slot_busy or handle.waits_since is not None:
                handle.observe(hold=False)
                handle.wake()

    async def supervise(self, handle: TaskHandle) -> None:
        """Run one task's lifecycle, and retry after any error.

        Returns when the task is unassigned and its container is removed.
        """
        retry = Backoff(rng=self._rng)
        last_error = ""
        busy_since = trio.current_time()
        while not (handle.gone and lifecycle.is_cleaned_up(handle.task, handle.observed)):
            handle.wakeup.clear()
            try:
                await self._watcher.wait_ready()
                if not await self._advance(handle):
                    retry.reset()  # not after each call: one may work and the next fail
                    await _wait_for_news(handle)
                    busy_since = trio.current_time()
                continue
            except EngineUnavailable as exc:
                self._warn_once(exc)
                log.info("engine-unavailable", task=handle.task.task_id, reason=exc.message)
                obstacle = exc.message
            except VolumeInUse as exc:
                # It waits. If it failed, its successor might go to another node's empty volume.
                obstacle = exc.message
            except EngineError as exc:
                # A stop or a removal failed: a process may hang in the kernel.
                if exc.message != last_error:
                    log.warning("engine-refused", task=handle.task.task_id, reason=exc.message)
                obstacle = last_error = exc.message
            except Exception as exc:
                log.exception("task-supervisor-failed", task=handle.task.task_id)
                obstacle = f"{type(exc).__name__} in swarmletd; the node's log has the details"
            if trio.current_time() - busy_since >= OBSTACLE_AFTER:
                self._report_obstacle(handle, obstacle)
            handle.stale = True
            await retry.wait()

    def _report_obstacle(self, handle: TaskHandle, obstacle: str) -> None:
        """Put the reason why a task cannot start into its status. Its next status clears it."""
        status = handle.observed.status
        if status is None or not _may_start(handle) or status.err == obstacle:
            return
        if status.state < TaskState.RUNNING or status.halted:
            self._publish(handle, msgspec.structs.replace(status, err=obstacle))

    def _warn_once(self, exc: EngineUnavailable) -> None:
        """Log that the engine's firewall rules are missing, once per run of the engine."""
        incarnation = self._watcher.incarnation
        if isinstance(exc, EngineRulesGone) and self._warned_incarnation != incarnation:
            self._warned_incarnation = incarnation
            log.error("engine-firewall-rules-missing", reason=exc.message, advice=exc.advice)

    async def _advance(self, handle: TaskHandle) -> bool:
        """Run one lifecycle step of a task. Returns False if there was nothing to do."""
        if handle.stale:
            await self._watcher.inspect(handle)
            return True
        on_hold = self._host_stops or not self._released or self._executor.awaits_payloads(handle)
        handle.observe(hold=on_hold, slot_busy=self._handles.slot_busy(handle))
        if handle.observed.awaits_container:
            handle.observe(awaits_container=self._handles.awaits_holder(handle))
        self._watcher.watch_serving(handle)
        step = self._gate.checked(handle, self._next_step(handle))
        if step.status and step.status.state is TaskState.READY and step.action is TaskAction.WAIT:
            # Most tasks start right away. If the event loop ran in between, the managers would
            # commit both statuses, and learn of the start later.
            self._publish(handle, step.status)
            step = self._gate.checked(handle, self._next_step(handle))
        if step.status is not None:
            self._publish(handle, step.status)
        self._observed(handle)
        if step.action is not TaskAction.WAIT:
            try:
                await self._executor.execute(handle, step.action)
            finally:
                if (
                    handle.task.desired > TaskState.RUNNING
                    or handle.observed.state(handle.task).ended
                ):
                    self._handles.wake_slot(handle)
                self._handles.wake_group(handle)
        return step.status is not None or step.action is not TaskAction.WAIT

    def _next_step(self, handle: TaskHandle) -> LifecycleStep:
        task = handle.task
        observed = handle.observed
        now = self._clock()
        if task.main_task:
            main = self._handles.main_of(handle)
            return sidecars.sidecar_step(task, observed, main, handle.joined, now)
        step = lifecycle.next_step(task, observed, now)
        if not (members := self._handles.sidecars_of(handle)):
            return step
        first = (m for m in members if not is_companion(m.task.service_labels))
        return sidecars.main_step(
            step,
            sidecars_run=any(
                (c := m.observed.container) and (c.running or m.acting) for m in first
            ),
            sidecars_exist=any(m.observed.container or m.acting for m in members),
        )
