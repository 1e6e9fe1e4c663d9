"""Stops this node's tasks before its host shuts down, so that no client loses a request.

The tasks stay assigned to the node, and start again in place after the boot. No step needs a
manager, because the managers may shut down in the same minute.
"""

import enum
from collections.abc import Callable
from typing import Final

import trio

from swarmlet.agent.core.lifecycle import ShutdownPhase, runs_once
from swarmlet.agent.networks import drain
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.tasks.store import TaskHandle, TaskHandles, TaskPersister
from swarmlet.model import defaults, external_proxies
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.hooks import PRE_STOP, hooks_of
from swarmlet.model.objects import TaskState
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Seconds
from swarmlet.runtime.polling import poll_until

#: How long the last task of a start-first service waits until its successor is placed on another
#: node, and then until that serves.
PLACEMENT_TIMEOUT: Final = Seconds(10.0)
SUCCESSOR_TIMEOUT: Final = Seconds(120.0)

#: How long a task waits for the leader to confirm its withdrawal. The leader itself waits up to ten
#: seconds for the other nodes; a leader of an older release never confirms.
WITHDRAWAL_TIMEOUT: Final = Seconds(15.0)

#: How long a reboot waits for the jobs of deployments. systemd ends a shutdown after 30 minutes.
JOB_TIMEOUT: Final = Seconds(600.0)

#: Seconds without a session after which no step waits for a leader. An election takes less.
LEADER_GONE_AFTER: Final = Seconds(5.0)

#: Seconds for the engine's calls, beside a task's drain and grace periods.
ENGINE_MARGIN: Final = Seconds(30.0)

#: Seconds between two looks at the tasks. Polling is enough for what happens once in a boot.
POLL_INTERVAL: Final = Seconds(0.05)


class StopOrder(enum.IntEnum):
    """The order in which tasks stop.

    A task may need those that stop later to finish a request or a job.
    """

    FRONT = enum.auto()  # visitors reach it
    INTERNAL = enum.auto()
    PUBLISHED_DATA = enum.auto()  # a database, or an application that needs one
    INTERNAL_DATA = enum.auto()


def turn_of(task: Assignment, tables: ForwardingTables) -> StopOrder:
    service = tables.services.get(task.service_id)
    if service is not None and service.routes:
        return StopOrder.FRONT
    is_published = bool(task.ports) or (service is not None and service.is_exposed)
    if has_local_data(task.spec, task.service_labels):
        return StopOrder.PUBLISHED_DATA if is_published else StopOrder.INTERNAL_DATA
    return StopOrder.FRONT if is_published else StopOrder.INTERNAL


class TaskShutdown:
    """Takes each task through the phases of a shutdown. Its supervisor does the stopping."""

    def __init__(
        self, handles: TaskHandles, networks: NetworkManager, persister: TaskPersister
    ) -> None:
        self._handles = handles
        self._networks = networks
        self._persister = persister

    async def run(self, *, is_reboot: bool) -> None:
        """Stop all tasks, and return when they have ended or their time limits have passed."""
        self._networks.keep_for_boot()
        for handle in self._handles:
            handle.observe(shutdown=ShutdownPhase.QUEUED, interrupted=_is_underway(handle))
        # On disk before any signal: after the boot, an exit code cannot tell why a task ended.
        async with trio.open_nursery() as nursery:
            for handle in self._handles:
                nursery.start_soon(self._persister.wait_persisted, handle)
        # A machine that is switched off may be on a battery, and its databases need that time.
        if is_reboot:
            await self._await_jobs()
        mains = [handle for handle in self._handles if not self._handles.get(handle.task.main_task)]
        turns = {handle: turn_of(handle.task, self._networks.tables) for handle in mains}
        for turn in StopOrder:
            async with trio.open_nursery() as nursery:
                for handle in mains:
                    if turns[handle] is turn:
                        nursery.start_soon(self._stop_group, handle)

    async def _await_jobs(self) -> None:
        """Let migrations end before any task stops, since they may need any of them."""
        jobs = [each for each in self._handles if each.task.delays_reboot and not _has_ended(each)]
        for job in jobs:
            advice = f"to cut it short: swarmlet stop {job.task.service_name}"
            log.warning(
                "reboot-waits-for-job", task=job.task.name, seconds=JOB_TIMEOUT, advice=advice
            )
        if jobs:
            await _wait_for(lambda: all(map(_has_ended, jobs)), JOB_TIMEOUT)

    async def _stop_group(self, main: TaskHandle) -> None:
        """Stop a task with its sidecars."""
        if _takes_clients(main):
            await self._await_successor(main.task)
        await self._withdraw(main)
        # A process is seen to end before the engine tells its exit code. From the next phase on,
        # 0 counts as obeying the signal, and a finished migration would run again after the boot.
        await _wait_for(lambda: not _may_have_completed(main), ENGINE_MARGIN)
        members = [main, *self._handles.sidecars_of(main)]
        for member in members:
            member.observe(shutdown=ShutdownPhase.STOPPING)
            member.wake()
        timeout = ENGINE_MARGIN + sum(_time_to_stop(member.task) for member in members)
        if not await _wait_for(lambda: all(map(_has_ended, members)), timeout):
            log.warning("task-not-stopped", task=main.task.name, after_seconds=timeout)

    async def _await_successor(self, task: Assignment) -> None:
        """Let the last task of a start-first service serve until another node has taken over."""
        service = self._networks.tables.services.get(task.service_id)
        if service is None or not service.starts_first or len(self._networks.tables.peers) < 2:
            return

        def is_placed() -> bool:
            return _has_task_elsewhere(self._networks.tables, task)

        if await self._wait_with_leader(is_placed, PLACEMENT_TIMEOUT):
            await self._wait_with_leader(lambda: self._is_served_elsewhere(task), SUCCESSOR_TIMEOUT)

    async def _withdraw(self, handle: TaskHandle) -> None:
        """Take a task out of the load balancers, and wait until no node sends it new clients."""
        took_clients = _takes_clients(handle)
        handle.observe(shutdown=ShutdownPhase.WITHDRAWN)
        handle.wake()
        self._networks.set_out_of_service(self._handles.out_of_service())
        if not took_clients:
            return
        if handle.task.attachments:
            await self._wait_with_leader(
                lambda: handle.task.withdrawn or _has_ended(handle), WITHDRAWAL_TIMEOUT
            )
        # A proxy that polls for tasks needs longer than our own load balancers.
        delay = external_proxies.labelled_delay(handle.task.service_labels) / SECOND
        await _wait_for(lambda: not self._is_served_elsewhere(handle.task), delay)

    def _is_served_elsewhere(self, task: Assignment) -> bool:
        tables = self._networks.tables
        return any(other.node != tables.me for other in drain.other_backends(tables, task))

    async def _wait_with_leader(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait for a condition, but give up if the leader is gone. Returns whether it holds."""

        def is_decided() -> bool:
            return condition() or self._networks.disconnected_for() > LEADER_GONE_AFTER

        await _wait_for(is_decided, seconds)
        return condition()


def _is_underway(handle: TaskHandle) -> bool:
    """Whether a task has been started, and has not ended."""
    state = handle.observed.state(handle.task)
    return state >= TaskState.STARTING and not state.ended


def _has_ended(handle: TaskHandle) -> bool:
    return handle.halted or not handle.has_process


def _may_have_completed(handle: TaskHandle) -> bool:
    """Whether a task that runs only once may have just succeeded, without a record yet."""
    container = handle.observed.container
    if container is None or not (handle.halted and runs_once(handle.task) and _is_underway(handle)):
        return False
    return container.running or container.exit_code == 0


def _takes_clients(handle: TaskHandle) -> bool:
    status = handle.observed.status
    if status is None or handle.task.job or handle.task.desired > TaskState.RUNNING:
        return False
    return status.state is TaskState.RUNNING and not (status.halted or status.unready)


def _has_task_elsewhere(tables: ForwardingTables, task: Assignment) -> bool:
    others = (other for other in tables.tasks.values() if other.service_id == task.service_id)
    return any(other.node != tables.me for other in others)


def _time_to_stop(task: Assignment) -> float:
    """The longest time in seconds that a task's connections, hooks and process get to end."""
    container = task.spec.container
    grace = defaults.stop_grace(container)
    for_hooks = grace if hooks_of(task.spec, PRE_STOP) else 0
    return (defaults.drain_period(container) + for_hooks + grace) / SECOND


async def _wait_for(condition: Callable[[], bool], seconds: float) -> bool:
    """Wait until a condition holds. Returns False after a timeout."""
    with trio.move_on_after(seconds):
        await poll_until(condition, period=POLL_INTERVAL)
    return condition()
