"""Runs the health checks that the engine does not run (:mod:`swarmlet.agent.core.healthcheck`)."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, Protocol

import structlog
import trio
from msgspec.structs import replace

from swarmlet.agent.core.healthcheck import ContainerHealth, WasPaused, health_after_check
from swarmlet.clock import SECOND, Nanos, Seconds, WallClock
from swarmlet.engine.core.convert import Container, HealthCheck
from swarmlet.errors import EngineError, EngineUnavailable, NotFound

#: Seconds between two looks whether a check has ended: the first, and the longest.
FIRST_LOOK: Final = Seconds(0.02)
LAST_LOOK: Final = Seconds(1.0)

#: What an engine answers of a container that is paused, or about to end: no check can say more.
_NOT_NOW: Final = 409

log = structlog.get_logger(__name__)


class ExecRunner(Protocol):
    """The part of :class:`swarmlet.engine.client.Engine` that is needed."""

    async def execute(self, container: str, command: Sequence[str]) -> str:
        """Begin a command in a container; returns its identifier."""
        ...

    async def exit_code(self, ident: str) -> int | None:
        """How a command ended; None while it runs."""
        ...


class HealthCheckTrigger(Protocol):
    """The part of the same that :func:`check_when_due` needs."""

    async def check_health(self, container: str, *, within: Seconds) -> None:
        """Have it check the health of a container now."""
        ...


async def check_when_due(
    engine: HealthCheckTrigger, container: Container, *, runs: Callable[[], bool]
) -> None:
    """Have an engine check a container whenever it is time, as long as that runs.

    For one that leaves the time to somebody else.
    """
    assert container.check is not None
    timeout = Seconds(container.check.timeout / SECOND)
    while True:
        await trio.sleep(container.check.interval / SECOND)
        if not runs():
            return
        with suppress(EngineError, EngineUnavailable, NotFound):  # it is paused, or about to end
            await engine.check_health(container.id, within=timeout)


class HealthChecker:
    """Knows the health of the containers that it checks. ``changed`` is told of whom it changed."""

    def __init__(
        self,
        engine: ExecRunner,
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
        """A container that the engine showed, with the health that it really has."""
        probe = self._probes.get(container.id)
        if probe is None or not probe.is_same(container):
            return container
        return replace(container, health=probe.health.status, failed_checks=())

    async def run(self, containers: Iterable[Container]) -> None:
        """Check these until they end or are started anew, and no others any more."""
        before = self._probes
        self._probes = {}
        for container in containers:
            previous = before.get(container.id)
            is_same = previous is not None and previous.is_same(container)
            self._probes[container.id] = (
                previous if previous and is_same else _CheckedContainer(container)
            )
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
        container, check = probe.container, probe.container.check
        assert check is not None
        running: str | None = None  # a check that did not end in time, and may still run
        began_at = self._clock()
        with suppress(NotFound):  # it is gone
            while True:
                await trio.sleep(check.interval / SECOND)
                if running is None:
                    began_at = self._clock()
                try:
                    passed, running = await self._passes(container.id, check, running)
                except (EngineError, EngineUnavailable):
                    continue  # it is paused, or about to end, or the engine is slow
                if not passed and self._was_paused(container.id, began_at, self._clock()):
                    began_at = self._clock()  # a check that hangs from now on counts
                    continue
                age = Nanos(self._clock() - container.started_at)
                health = health_after_check(probe.health, check, passed=passed, age=age)
                changed, probe.health = health.status != probe.health.status, health
                if changed:
                    self._changed(container)

    async def _passes(
        self, container: str, check: HealthCheck, running: str | None
    ) -> tuple[bool, str | None]:
        """Whether a check ends well and in time; and if it runs on, its identifier."""
        try:
            ident = running or await self._engine.execute(container, check.command)
        except EngineError as exc:
            if exc.status == _NOT_NOW:
                raise
            return False, None  # it cannot begin at all: a failure (moby, daemon/health.go)
        pause = FIRST_LOOK
        with trio.move_on_after(check.timeout / SECOND):
            while (code := await self._engine.exit_code(ident)) is None:
                await trio.sleep(pause)
                pause = min(Seconds(2 * pause), LAST_LOOK)
            return code == 0 and running is None, None
        return False, ident


class _CheckedContainer:
    def __init__(self, container: Container) -> None:
        self.container = container
        self.health = ContainerHealth(container.health)

    def is_same(self, other: Container) -> bool:
        """Whether this is the same process still."""
        return other.running and other.started_at == self.container.started_at
