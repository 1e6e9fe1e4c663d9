"""What keeps each task going: ask :mod:`swarmlet.agent.lifecycle`, act, report, wait for news."""

from collections.abc import Callable

import structlog
import trio

from swarmlet.agent import lifecycle
from swarmlet.agent.actions import TaskExecutor
from swarmlet.agent.backoff import Backoff
from swarmlet.agent.lifecycle import TaskAction
from swarmlet.agent.units import TaskHandle, TaskHandles
from swarmlet.agent.watch import EngineWatcher
from swarmlet.clock import Rng, WallClock
from swarmlet.errors import EngineError, EngineRulesGone, EngineUnavailable
from swarmlet.model.objects import TaskStatus

log = structlog.get_logger(__name__)


class TaskSupervisor:
    """Runs one loop a task. ``publish`` takes each status that is news."""

    def __init__(
        self,
        units: TaskHandles,
        watch: EngineWatcher,
        actions: TaskExecutor,
        *,
        publish: Callable[[TaskHandle, TaskStatus], None],
        clock: WallClock,
        rng: Rng,
    ) -> None:
        self._units = units
        self._watch = watch
        self._actions = actions
        self._publish = publish
        self._clock = clock
        self._rng = rng
        self._warned_incarnation = ""
        self._free = False  # a manager spoke, or none did for long enough

    def release(self) -> None:
        """Let new containers begin."""
        self._free = True
        for unit in self._units:
            unit.observe(hold=False)
            unit.wake()

    async def supervise(self, unit: TaskHandle) -> None:
        """Keep one task going, whatever happens to it: the one place that catches everything.

        Returns when a task that is gone has left nothing behind.
        """
        retry, last_error = Backoff(self._rng), ""
        while not (unit.gone and lifecycle.is_cleaned_up(unit.task, unit.known)):
            unit.wakeup = trio.Event()
            try:
                await self._watch.wait_ready()
                if not await self._advance(unit):
                    retry.reset()  # not after each call: one may work and the next fail
                    await unit.wakeup.wait()
            except EngineUnavailable as exc:
                self._warn_once(exc)
                log.info("engine-unavailable", task=unit.task.task_id, reason=exc.message)
                unit.stale = True
                await retry.wait()
            except EngineError as exc:
                # A stop or a removal that it cannot do now: a process may hang in the kernel.
                if exc.message != last_error:
                    log.warning("engine-refused", task=unit.task.task_id, reason=exc.message)
                last_error, unit.stale = exc.message, True
                await retry.wait()
            except Exception:
                log.exception("task-supervisor-failed", task=unit.task.task_id)
                unit.stale = True
                await retry.wait()

    def _warn_once(self, exc: EngineUnavailable) -> None:
        """Say once in an engine's life what only somebody else can put right."""
        incarnation = self._watch.incarnation
        if isinstance(exc, EngineRulesGone) and self._warned_incarnation != incarnation:
            self._warned_incarnation = incarnation
            log.error("engine-rules-gone", reason=exc.message, advice=exc.advice)

    async def _advance(self, unit: TaskHandle) -> bool:
        """Make one step. Returns whether anything was done (else: wait for news)."""
        if unit.stale:
            await self._watch.inspect(unit)
            return True
        on_hold = not self._free or self._actions.awaits_payloads(unit)
        unit.observe(hold=on_hold, slot_busy=self._units.slot_busy(unit))
        step = lifecycle.next_step(unit.task, unit.known, self._clock())
        if step.status is not None:
            self._publish(unit, step.status)
        if step.action is not TaskAction.WAIT:
            await self._actions.execute(unit, step.action)
        return step.status is not None or step.action is not TaskAction.WAIT
