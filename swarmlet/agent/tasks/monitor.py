"""Monitors the engine's health and events, and relists containers after missed events.

This is the agent's only source of container states. A gap in the event stream invalidates them,
because the engine may have restarted. A container that ended with its engine does not fail its task
(:mod:`swarmlet.agent.core.host_exits`).
"""

import math
import os
import signal
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

import trio
from msgspec.structs import replace

from swarmlet.agent.core import check_report, healthcheck
from swarmlet.agent.core.host_exits import ContainerExit, ended_by_host
from swarmlet.agent.core.lifecycle import runs_once
from swarmlet.agent.tasks.prober import HealthChecker, check_when_due, passes_early
from swarmlet.agent.tasks.serving import ServingWatcher, is_in_container
from swarmlet.agent.tasks.store import TaskHandle, TaskHandles
from swarmlet.engine.client import ContainerEvent, Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container, HealthCheckResult
from swarmlet.engine.core.versions import parse_version
from swarmlet.engine.incarnation import Incarnation
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.model.defaults import stop_grace
from swarmlet.model.serving import is_optional
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import SECOND, Instant, Rng, Seconds, WallClock
from swarmlet.runtime.polling import coarse_deadline
from swarmlet.runtime.system_calls import pidfd_open
from swarmlet.runtime.wakeup import Wakeup

# --- containers ---------------------------------------------------------------------------------

#: The container events that supervisors need. The engine filters out all others.
ACTIONS: Final = ("die", "kill", "oom", "health_status", "start", "destroy", "pause", "unpause")

#: The signals that ask a program to reload or to reopen its logs, as an event names them.
_RELOAD_SIGNALS: Final = frozenset(
    str(number.value) for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
)

#: Timeout in seconds for opening the engine's event stream.
OPEN_TIMEOUT: Final = 30.0

#: An answer of the engine is taken to be at most this old.
INSPECTED_WITHIN: Final = 10 * SECOND

#: Seconds in which a supervisor has usually inspected its container.
INSPECT_TIME: Final = 0.2


class EngineWatcher:
    """Keeps the task handles up to date with the states of their containers.

    ``calls`` limits the parallel calls of a resync. Callbacks: ``changed`` when a handle must be
    saved, ``halted`` when a task loses or regains its process, ``resynced`` after each resync.
    ``secret_values`` are masked in the reports of health checks.
    """

    def __init__(  # noqa: PLR0913 - dependencies and callbacks
        self,
        engine: Engine,
        handles: TaskHandles,
        *,
        calls: trio.CapacityLimiter,
        clock: WallClock,
        rng: Rng,
        changed: Callable[[], None],
        halted: Callable[[TaskHandle], None],
        resynced: Callable[[], None],
        was_paused: healthcheck.WasPaused,
        secret_values: Callable[[Assignment], list[str] | None],
    ) -> None:
        self._engine = engine
        self._handles = handles
        self._calls = calls
        self._clock = clock
        self._rng = rng
        self._changed = changed
        self._halted = halted
        self._on_resync = resynced
        self._incarnation = Incarnation(name="", started_at=convert.parse_instant(""))
        self._ready = Wakeup()  # set while the event stream is open and the handles are in sync
        self._engine_monitor = EngineMonitor(engine, missed=self._on_missed_ping)
        self._health_checker = HealthChecker(
            engine, self._health_changed, clock=clock, was_paused=was_paused
        )
        self._serving_watcher = ServingWatcher(
            engine,
            handles,
            clock=clock,
            was_paused=was_paused,
            describe=self._describe_failed_check,
        )
        self._was_paused = was_paused
        self._secret_values = secret_values
        self._check_scope = trio.CancelScope()
        self._engine_runs_checks = self._engine_checks_early = True
        self._stream = trio.CancelScope()  # of the current attempt to read the event stream
        self._nursery: trio.Nursery | None = None
        self._generation = 0  # counts resyncs: an inspection that spans one is discarded

    async def wait_ready(self) -> None:
        """Wait until the task handles are in sync with the engine's containers."""
        await self._ready.wait()

    @property
    def incarnation(self) -> str:
        """The name of the engine's current run; it changes with each restart."""
        return self._incarnation.name

    def downtime(self) -> Seconds:
        """Seconds for which the engine has been unavailable; 0 while it works."""
        return self._engine_monitor.downtime()

    # --- one container --------------------------------------------------------------------------

    async def inspect(self, handle: TaskHandle) -> None:
        generation = self._generation
        handle.stale = False
        container = await self._find(handle.container_ref)
        if generation != self._generation or not self._ready.is_set():
            handle.stale = True  # the engine may have restarted meanwhile
            return
        if container is None or container.task_id == handle.task.task_id:
            self.observe(handle, container)

    async def _find(self, name_or_id: str) -> Container | None:
        try:
            return self._with_owner(convert.parse_container(await self._engine.inspect(name_or_id)))
        except NotFound:
            return None

    def _with_owner(self, container: Container) -> Container:
        return replace(container, task_id=self._handles.owner_id(container.id, container.task_id))

    def observe(self, handle: TaskHandle, container: Container | None) -> None:
        """Update a task's handle with the state of its container; None if it has none."""
        if container is not None:
            container = self._with_corrections(handle, container)
        handle.observe(container=container)
        if container is not None and container.check is not None:
            self._update_check_report(handle, container)
        self._track_process(handle, container)
        self._handles.wake_group(handle)
        if container is None or not container.running:
            self._handles.wake_slot(handle)  # its successor may wait for this end
            return
        self.mark_running(handle)
        if handle.seen_in != self._incarnation.name:
            # This is kept on disk. With an outdated name, the task's next exit would be put down
            # to a restart of the engine, and escape its restart policy.
            handle.seen_in = self._incarnation.name
            self._changed()

    def _with_corrections(self, handle: TaskHandle, container: Container) -> Container:
        """Correct the health and state that the engine reports, where the agent knows better."""
        container = _as_own(handle, self._health_checker.with_health(container))
        if healthcheck.is_unhealthy_from_pause(container, self._was_paused):
            # Otherwise a pause for the copy of a volume would get its task killed.
            container = replace(container, health="starting" if container.running else "")
        if handle.early_health:
            handle.early_health = healthcheck.next_early_health(
                handle.early_health,
                container,
                self._was_paused,
                may_recover=is_optional(handle.task.spec),
            )
        if early := handle.early_health:
            # The engine has not seen the early check pass. It would keep the task from serving,
            # and forgive its failures for the rest of the start period.
            failure = container.last_check if early.health.streak else None
            container = replace(container, health=early.health.status, last_check=failure)
        if container.state == "paused":
            # Podman also shows the pauses for volumes, and not their ends. The task would stay
            # unready.
            now = self._clock()
            if self._was_paused(container.id, Instant(now - INSPECTED_WITHIN), now):
                container = replace(container, state="running")
        return container

    def watch_serving(self, handle: TaskHandle) -> None:
        """Make sure that a task's ports and readiness are watched, before its next step."""
        if self._nursery is not None:
            self._serving_watcher.watch(handle, self._nursery)

    def _describe_failed_check(
        self, handle: TaskHandle, result: HealthCheckResult, kind: str = "health"
    ) -> str:
        return check_report.describe_failure(result, self.secrets_of(handle), kind)

    def secrets_of(self, handle: TaskHandle) -> list[str] | None:
        """The secret values to mask in the output of a task's commands; None if unknown."""
        secrets = self._secret_values(handle.as_mounted(handle.task))
        if secrets is not None:
            secrets += check_report.secret_variables(handle.task.spec.container.env)
        return secrets

    def _update_check_report(self, handle: TaskHandle, container: Container) -> None:
        describe = partial(self._describe_failed_check, handle)
        last = container.last_check
        in_pause = last and self._was_paused(container.id, last.started_at, last.ended_at)
        if in_pause and container.health != "unhealthy":
            return
        handle.check_report = check_report.next_report(handle.check_report, container, describe)
        handle.observe(failed_check=handle.check_report.text)

    # --- its process ----------------------------------------------------------------------------

    def mark_starting(self, handle: TaskHandle) -> bool:
        """Clear a task's "has no process" flag before a start. Returns whether the flag was set."""
        return self._set_halted(handle, halted=False)

    def mark_running(self, handle: TaskHandle) -> None:
        """Record that a task's container has started, so that its next exit counts as its own."""
        if handle.observed.host_ended or (handle.observed.interrupted and not handle.awaits_boot):
            handle.observe(was_resumed=True)
        handle.observe(host_ended=False, was_signalled=False)
        if handle.observed.interrupted and not handle.awaits_boot:
            handle.observe(interrupted=False)
            self._changed()

    def _track_process(self, handle: TaskHandle, container: Container | None) -> None:
        if container is None or container.created:
            return
        if not container.running:
            self._set_halted(handle, halted=True)
        elif not handle.stale and container.pid != handle.ended_pid:
            # Otherwise the process may have ended, and the engine's answer be outdated.
            self._set_halted(handle, halted=False)
            self._watch_process(handle, container)

    def _set_halted(self, handle: TaskHandle, *, halted: bool) -> bool:
        if handle.halted is halted:
            return False
        handle.halted = halted
        self._halted(handle)
        return True

    def _watch_process(self, handle: TaskHandle, container: Container) -> None:
        if self._nursery is not None and handle.watched_pid != container.pid:
            handle.watched_pid = container.pid
            self._nursery.start_soon(self._await_exit, handle, container)
            if container.check is not None:
                self._nursery.start_soon(self._follow_checks, handle, container)
                if not self._engine_runs_checks:
                    self._nursery.start_soon(check_when_due, self._engine, handle, container)
                if not self._engine_checks_early:
                    self._nursery.start_soon(self._check_early, handle, container)

    async def _await_exit(self, handle: TaskHandle, container: Container) -> None:
        """Mark a task as halted when its process exits. Only the engine reports the cause."""
        if await wait_process_exit(container.pid, container.id):
            handle.ended_pid = container.pid
            if (
                handle.observed.container is not None
                and handle.observed.container.pid == container.pid
            ):
                self._set_halted(handle, halted=True)

    async def _check_early(self, handle: TaskHandle, container: Container) -> None:
        if await passes_early(self._engine, handle, container, self._clock):
            handle.early_health = healthcheck.EarlyHealth(container.started_at, self._clock())
            self._health_changed(container)

    async def _follow_checks(self, handle: TaskHandle, container: Container) -> None:
        """Inspect a container after each of its health checks until its process ends."""
        while handle.observed.container is not None and handle.runs(container):
            wait = check_report.seconds_to_next_result(handle.observed.container, self._clock())
            await trio.sleep(wait)
            self._health_changed(container)
            await trio.sleep(INSPECT_TIME)

    # --- all containers -------------------------------------------------------------------------

    async def follow_events(self) -> None:
        """Follow the engine's events until cancelled, and resync after each interruption."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._engine_monitor.watch)
            await self._follow_events()

    async def _follow_events(self) -> NoReturn:
        retry = Backoff(rng=self._rng)
        while True:
            started_at = trio.current_time()
            self._stream = trio.CancelScope(deadline=started_at + OPEN_TIMEOUT)
            reason = "silent"
            try:
                with self._stream:
                    await self._read_event_stream(retry)
            except (EngineUnavailable, EngineError, NotFound) as exc:
                reason = exc.message
            log.info("engine-event-stream-failed", reason=reason)
            if self._ready.is_set():
                self._ready.clear()
                self._engine_monitor.mark_suspect()
            else:
                self._engine_monitor.record_failure(started_at)
            await retry.wait()

    async def _read_event_stream(self, retry: Backoff) -> None:
        async with self._engine.events(labels=[convert.TASK_LABEL], actions=ACTIONS) as events:
            self._stream.deadline = math.inf
            await self._resync()
            self._engine_monitor.record_success()
            retry.reset()
            async for event in events:
                self._on_event(event)

    def _on_missed_ping(self) -> None:
        """Close the event stream after a failed ping, so that the containers are listed again.

        A resync in progress continues: its calls have their own timeouts.
        """
        if self._ready.is_set():
            self._stream.cancel()

    def _on_event(self, event: ContainerEvent) -> None:
        named_task = convert.task_id_in(event.attributes, event.attributes.get("name", ""))
        handle = self._handles.get(self._handles.owner_id(event.container_id, named_task))
        if handle is None:
            return  # not an assigned task
        container = handle.observed.container
        if container is not None and container.id != event.container_id:
            return
        runs = container is not None and container.running
        if event.action == "start" and (handle.acting or runs):
            return  # caused by our own call
        if event.action == "kill":
            if event.attributes.get("signal") not in _RELOAD_SIGNALS:
                handle.observe(was_signalled=True)
            return
        handle.stale = True
        if event.action == "die":
            # Do not wait for an inspection: a stopping engine answers no requests.
            self._set_halted(handle, halted=True)
        handle.wake()

    async def _resync(self) -> None:
        """List and inspect all task containers, and find those that died with host or engine."""
        incarnation = await self._engine.incarnation()
        self._engine_runs_checks = await self._engine.checks_health()
        api = parse_version(self._engine.api_version)
        dialect = await self._engine.dialect()
        self._engine_checks_early = dialect.times_checks and api >= healthcheck.START_INTERVAL_SINCE
        entries = await self._engine.containers(labels=[convert.TASK_LABEL])
        containers = await self._inspect([entry["Id"] for entry in entries])
        for entry in entries:
            task_id = self._handles.owner_id(entry["Id"], convert.task_id_of(entry))
            self._handles.register_container(task_id, convert.orphan_slot(entry))
        self._incarnation = incarnation
        self._classify_exits(containers)
        for handle in [*self._handles, *self._handles.orphans.values()]:
            handle.stale = False
            self.observe(handle, containers.get(handle.task.task_id))
            handle.wake()
        self._generation += 1
        self._on_resync()
        self._ready.set()
        unchecked = healthcheck.unchecked_containers(containers.values(), incarnation, api)
        if self._nursery is not None:
            self._nursery.start_soon(self._check_instead, unchecked)

    async def _check_instead(self, containers: list[Container]) -> None:
        """Run the health checks that the engine has dropped, until the next resync."""
        self._check_scope.cancel()
        with trio.CancelScope() as self._check_scope:
            await self._health_checker.run(containers)

    def _health_changed(self, container: Container) -> None:
        if handle := self._handles.get(container.task_id):
            handle.stale = True
            handle.wake()

    async def _inspect(self, container_ids: list[str]) -> dict[str, Container]:
        """Inspect containers in parallel, and return those that still exist by task ID."""
        containers: list[Container] = []
        failures: list[EngineUnavailable] = []

        async def inspect(container_id: str) -> None:
            try:
                async with self._calls:
                    if container := await self._find(container_id):
                        containers.append(container)
            except EngineUnavailable as exc:
                failures.append(exc)

        async with trio.open_nursery() as nursery:
            for container_id in container_ids:
                nursery.start_soon(inspect, container_id)
        if failures:
            raise failures[0]
        # A task may have taken one over while the others were inspected.
        return {each.task_id: each for each in map(self._with_owner, containers)}

    def _classify_exits(self, containers: dict[str, Container]) -> None:
        """Mark the tasks whose containers ended because the host or the engine went down."""
        exits = [
            ContainerExit(
                task_id=handle.task.task_id,
                exit_code=container.exit_code,
                finished_at=container.finished_at,
                seen_in=handle.seen_in,
                grace=stop_grace(handle.task.spec.container),
                runs_once=runs_once(handle.task),
            )
            for task_id, container in containers.items()
            if (handle := self._handles.get(task_id)) is not None
            and not (container.running or _as_own(handle, container).created)
            and not handle.observed.state(handle.task).ended
            and not handle.observed.interrupted
        ]
        for task_id in ended_by_host(exits, self._incarnation):
            log.warning("task-ended-by-host", task=task_id)
            if handle := self._handles.get(task_id):
                handle.observe(host_ended=True)


def _as_own(handle: TaskHandle, container: Container) -> Container:
    """A container without the exit of an earlier task that had it."""
    takeover = handle.observed.takeover
    return takeover.applied_to(container) if takeover else container


# --- engine health ------------------------------------------------------------------------------
# The engine is probed every few seconds.
#
# An open event stream proves nothing: a hung process keeps its connections and accepts new ones. So
# each ping uses a new connection, and only a response counts.

#: Seconds between pings, and so the longest delay in noticing a hung engine. A ping costs 0.4 ms
#: here and as much in the engine.
PROBE_EVERY: Final = 5.0

#: Timeout in seconds for a ping. ``/_ping`` needs only CPU time: an engine that was limited to 5 %
#: of a CPU and was starting four containers took up to 0.5 s. An engine that needs ten seconds
#: cannot start tasks in time either.
PROBE_TIMEOUT: Final = 10.0

#: Seconds between pings to an unavailable engine, which is usually just restarting.
PROBE_AGAIN: Final = 1.0


class EngineMonitor:
    """Pings the engine, and tracks how long it has been unavailable.

    ``missed`` is called after each unanswered ping.
    """

    def __init__(self, engine: Engine, *, missed: Callable[[], None]) -> None:
        self._engine = engine
        self._on_missed = missed
        self._silent_since: float | None = None  # answers no pings since then
        # Answers pings, but cannot list its containers since then.
        self._listing_failed_since: float | None = None
        self._check_requested = Wakeup()

    def downtime(self) -> Seconds:
        """Seconds for which the engine has been unavailable; 0 while it works."""
        now = trio.current_time()
        since = [s for s in (self._silent_since, self._listing_failed_since) if s is not None]
        return Seconds(now - min(since, default=now))

    def mark_suspect(self) -> None:
        """After a broken connection, count the engine as unresponsive and ping it at once."""
        self._mark_unresponsive(trio.current_time())
        self._check_requested.set()

    def record_failure(self, started_at: float) -> None:
        """Record that a listing of all containers, begun at ``started_at``, failed."""
        if self._silent_since is None and self._listing_failed_since is None:
            self._listing_failed_since = started_at

    def record_success(self) -> None:
        """Record that a listing of all containers succeeded."""
        self._silent_since = self._listing_failed_since = None

    async def watch(self) -> NoReturn:
        self._mark_unresponsive(trio.current_time())  # until it has answered once
        while True:
            if await self._engine_answers():
                self._silent_since = None
                with trio.move_on_at(coarse_deadline(PROBE_EVERY)):
                    await self._check_requested.wait()
                self._check_requested.clear()
            else:
                self._on_missed()
                await trio.sleep(PROBE_AGAIN)

    async def _engine_answers(self) -> bool:
        with trio.move_on_after(PROBE_TIMEOUT):
            try:
                await self._engine.ping()
            except EngineUnavailable:
                self._mark_unresponsive(trio.current_time())
                return False
            except (EngineError, NotFound):
                pass  # an error response also proves that it runs
            return True
        # Count back from now, not from the request: this process may have been suspended.
        self._mark_unresponsive(trio.current_time() - PROBE_TIMEOUT)
        return False

    def _mark_unresponsive(self, since: float) -> None:
        if self._silent_since is None:
            self._silent_since = since


# --- process exits ------------------------------------------------------------------------------
# The kernel reports the exit of a container's process, also while no engine runs.


async def wait_process_exit(pid: int, container_id: str) -> bool:
    """Wait for a container's process to exit. Returns False at once if it cannot be watched.

    The engine's PID may be from another PID namespace, or have been reused.
    """
    try:
        process = pidfd_open(pid)
    except OSError:
        return False
    try:
        if not is_in_container(pid, container_id):
            return False
        await trio.lowlevel.wait_readable(process)
        return True
    finally:
        os.close(process)
