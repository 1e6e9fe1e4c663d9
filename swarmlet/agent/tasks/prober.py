"""Runs the health checks that the engine does not run (:mod:`swarmlet.agent.core.healthcheck`)."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.core.healthcheck import ContainerHealth, WasPaused, health_after_check
from swarmlet.agent.tasks.store import TaskHandle
from swarmlet.engine.client import Engine, run_attached
from swarmlet.engine.core.convert import NO_EXIT, Container, HealthCheckResult
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Nanos, Seconds, WallClock

#: The engine's HTTP status for a container that is paused or stopping.
_CONFLICT: Final = 409

#: Bytes of a check's output that are kept, as engines do.
_KEPT_BYTES: Final = 4096


async def check_when_due(engine: Engine, handle: TaskHandle, container: Container) -> None:
    """Trigger a container's health check at its interval, until its process ends.

    This is for engines that do not schedule health checks themselves.
    """
    assert container.check is not None
    timeout = Seconds(container.check.timeout / SECOND)
    while True:
        await trio.sleep(container.check.interval / SECOND)
        if not handle.runs(container):
            return
        with suppress(EngineError, EngineUnavailable, NotFound):  # it is paused, or about to end
            await engine.check_health(container.id, within=timeout)


async def passes_early(
    engine: Engine, handle: TaskHandle, container: Container, clock: WallClock
) -> bool:
    """Check a starting container at its start interval, for engines that ignore that setting."""
    check = container.check
    spec = handle.task.spec.container.healthcheck
    running = None
    assert check is not None
    pause = (spec and spec.start_interval) or check.start_interval
    while pause < check.interval and clock() + pause < container.started_at + check.start_period:
        await trio.sleep(pause / SECOND)
        current = handle.observed.container
        if not (current and current.health == "starting" and handle.runs(container)):
            break
        with suppress(EngineError, EngineUnavailable, NotFound):  # it is paused, or about to end
            code, _, running = await run_check(
                engine, container.id, check.command, check.timeout / SECOND, running
            )
            if code == 0:
                return True
    return False


class HealthChecker:
    """Runs health checks by exec. Calls ``changed`` when a container's health changes."""

    def __init__(
        self,
        engine: Engine,
        changed: Callable[[Container], None],
        *,
        clock: WallClock,
        was_paused: WasPaused = lambda *_: False,
    ) -> None:
        self._engine = engine
        self._changed = changed
        self._clock = clock
        self._was_paused = was_paused
        self._probes: dict[str, _CheckedContainer] = {}

    def with_health(self, container: Container) -> Container:
        """The container with its health from the agent's own checks, if there are any."""
        if (probe := self._probe_of(container)) is None:
            return container
        return replace(
            container, health=probe.health.status, failed_checks=(), last_check=probe.result
        )

    def _probe_of(self, container: Container) -> "_CheckedContainer | None":
        """The health check state of a container's current process; None if it has none."""
        probe = self._probes.get(container.id)
        is_same = probe and container.running and container.started_at == probe.container.started_at
        return probe if is_same else None

    async def run(self, containers: Iterable[Container]) -> None:
        """Run the health checks of these containers, and no others, until they exit or restart."""
        self._probes = {c.id: self._probe_of(c) or _CheckedContainer(c) for c in containers}
        async with trio.open_nursery() as nursery:
            for probe in self._probes.values():
                log.info(
                    "health-checked-by-agent",
                    task=probe.container.task_id,
                    container=probe.container.id,
                    reason="Docker Engine before 23.0 does not check the health of containers "
                    "that live-restore kept running",
                )
                nursery.start_soon(self._check, probe)

    async def _check(self, probe: "_CheckedContainer") -> None:
        container = probe.container
        check = probe.container.check
        assert check is not None
        running: str | None = None  # the exec ID of a check that timed out and may still run
        began_at = self._clock()
        with suppress(NotFound):  # the container was removed
            while True:
                await trio.sleep(check.interval / SECOND)
                if running is None:
                    began_at = self._clock()
                try:
                    code, output, running = await run_check(
                        self._engine, container.id, check.command, check.timeout / SECOND, running
                    )
                except (EngineError, EngineUnavailable):
                    continue  # it is paused, or about to end, or the engine is slow
                passed = code == 0
                if not passed and self._was_paused(container.id, began_at, self._clock()):
                    began_at = self._clock()  # a check that hangs from now on counts
                    continue
                output = check.timeout_message if output is None else output
                probe.result = HealthCheckResult(
                    exit_code=code, output=output, started_at=began_at, ended_at=self._clock()
                )
                age = Nanos(self._clock() - container.started_at)
                health = health_after_check(probe.health, check, passed=passed, age=age)
                changed = health.status != probe.health.status
                probe.health = health
                if changed:
                    self._changed(container)


async def run_check(
    engine: Engine, container: str, command: tuple[str, ...], seconds: float, running: str | None
) -> tuple[int, str | None, str | None]:
    """Run one check, unless the earlier one with the exec ID ``running`` has not ended.

    Returns its exit code, its output (None after a timeout), and its exec ID if it still runs.
    """
    if running is not None:
        has_ended = await engine.wait_exit_code(running, seconds) is not None
        return NO_EXIT, None, None if has_ended else running
    try:
        exec_id = await engine.create_exec(container, command)
        code, output = await run_attached(engine, exec_id, seconds, slice(_KEPT_BYTES))
    except EngineError as exc:
        if exc.status == _CONFLICT:
            raise
        # A check that cannot start has failed (moby, daemon/health.go).
        return NO_EXIT, exc.message, None
    return (NO_EXIT, None, exec_id) if code is None else (code, output, None)


class _CheckedContainer:
    def __init__(self, container: Container) -> None:
        self.container = container
        self.health = ContainerHealth(container.health)
        self.result = container.last_check
