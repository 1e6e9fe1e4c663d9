"""Runs the placer on the leader, and records what tasks use if a service is placed by that."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import trio

from swarmlet.control.evictions import annotation_commands
from swarmlet.control.measured_use import usage_change
from swarmlet.control.placer import Placer
from swarmlet.errors import SwarmletError
from swarmlet.manager.loops import STEP_ITEMS, LoopSpec
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import Replica
from swarmlet.manager.usage import UsagePoller
from swarmlet.model import placement
from swarmlet.model.board import TaskUsage
from swarmlet.model.specs import Resources
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.commands import TaskAnnotation
from swarmlet.state.store import ChangeSet, StoreView

#: Seconds between two measurements.
MEASURE_EVERY: Final = 30.0


class PlacementRunner:
    """``rule`` is the scheduler's loop."""

    def __init__(self, replica: Replica, proposer: Proposer, new_id: Callable[[], str]) -> None:
        self._replica = replica
        self._proposer = proposer
        self._placer = placer = Placer(new_id, STEP_ITEMS)
        self._needs_usage = trio.Event()
        self.rule = LoopSpec("scheduler", self._update, placer.decide, on_refusal=placer.retry)

    def _update(self, view: StoreView, change: ChangeSet) -> set[str]:
        dirty = self._placer.update(view, change)
        if self._placer.policies.uses_measurements:
            self._needs_usage.set()
        return dirty

    async def record_usage(self, poller: UsagePoller) -> None:
        """Measure until cancelled. It has no timer while no service needs the figures."""
        policies, previous = self._placer.policies, set[str]()
        while True:
            if not policies.uses_measurements and not previous:
                self._needs_usage = trio.Event()
                await self._needs_usage.wait()
            view = self._replica.view
            if view.format >= placement.FORMAT:
                current = {s.id for s in view.services() if policies.policy(s.id).measured}
                changes = self._changes(current, previous, await poller.tasks(current))
                with suppress(SwarmletError):  # the next round repeats it
                    await self._write(await run_steps(changes))
                    previous = current
            await trio.sleep(MEASURE_EVERY)

    def _changes(
        self, current: set[str], previous: set[str], measured: Mapping[str, TaskUsage]
    ) -> Iterator[TaskAnnotation | None]:
        """New figures; services that are no longer measured lose theirs."""
        for service_id in current | previous:
            for task in list(self._replica.view.active_tasks(service_id)):
                if service_id in current:
                    yield usage_change(self._replica.view, task, measured)
                elif task.usage is not None:
                    yield TaskAnnotation(id=task.id, usage=Resources())

    async def _write(self, notes: list[TaskAnnotation]) -> None:
        for start in range(0, len(notes), STEP_ITEMS):
            await self._proposer.propose(*annotation_commands(notes[start : start + STEP_ITEMS]))
