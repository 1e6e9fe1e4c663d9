"""The generic reconcile loop of the leader: wake, decide, propose, and again.

A loop holds no state but what is dirty. When a proposal is refused, because the state moved on,
everything stays dirty and the next decision is made on the new state.

A loop works in short steps, and all loops share one time slice: whatever the size of a change, the
event loop keeps running.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import structlog
import trio
from msgspec.structs import replace

from swarmlet.control.decision import Decision, DirtyKey, WakeupTimers
from swarmlet.control.dirty import take_batch
from swarmlet.errors import NoQuorum, SwarmletError
from swarmlet.manager.leader_task import LeaderTask
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import Replica, Watch
from swarmlet.model.objects import Task
from swarmlet.obs import metrics
from swarmlet.obs.metrics import MetricSample
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Instant, WallClock
from swarmlet.runtime.pacing import run_step
from swarmlet.state.commands import AnnotateTasks, AnyCommand, ChangeTasks, CreateTasks, DeleteTasks
from swarmlet.state.store import ChangeSet, StoreView, full_change_set

log = structlog.get_logger()


#: Tasks or slots, services, and nodes in one step: some milliseconds of work.
STEP_ITEMS: Final = 200
SERVICES_PER_STEP: Final = 50
NODES_PER_STEP: Final = 8

#: Tasks of a change that a loop reads in one step; that is cheaper than to decide on them.
PART_ITEMS: Final = 2 * STEP_ITEMS

#: Items in one proposal, so that a Raft entry stays far below its limit of 1 MiB. A step of an
#: update fits into one: between a stop and its successor, another task could take the place.
MAX_ITEMS: Final = 1_000

#: Seconds before a refused decision is made again: the reason is usually applied within one round.
CONFLICT_PAUSE: Final = 0.02

#: The pause doubles up to this while nothing else changes: what is refused for good is a defect of
#: ours, which must not keep the leader busy besides.
MAX_CONFLICT_PAUSE: Final = 1.28

#: With this many nodes, a loop that has caught up lets changes gather for so many seconds. A commit
#: costs far more than a task in it.
DEBOUNCE_NODES: Final = 50
DEBOUNCE: Final = 0.1

#: Seconds that a loop with a deadline sleeps at most: the wall clock may jump meanwhile.
CLOCK_CHECK: Final = 10.0


def debounce_time(view: StoreView) -> float:
    """Seconds for which changes gather in this cluster."""
    return DEBOUNCE if len(view.nodes()) >= DEBOUNCE_NODES else 0.0


class LoopSpec(NamedTuple):
    """What makes one loop: which identifiers a change makes dirty, and what is decided of them.

    The identifiers of one rule are of one kind (services, nodes, slots), which the types leave
    open: the loop only keeps them. One decision gets at most ``batch`` of them.
    """

    name: str
    dirty: Callable[[StoreView, ChangeSet], set[Any]]
    decide: Callable[[StoreView, set[Any], Instant], Decision]
    batch: int = STEP_ITEMS
    on_refusal: Callable[[], None] = lambda: None


class ChangeReader:
    """Cuts the changes of a watch into parts that are quick to handle."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._backlog = ChangeSet()
        self._unseen: list[Task] = []  # of a pass over the whole state

    @property
    def has_more(self) -> bool:
        """Whether parts are left of the changes that were taken from the watch."""
        return bool(self._backlog or self._unseen)

    def next_part(self, view: StoreView) -> ChangeSet:
        """The next part. After a reset of the watch, the parts cover the whole state."""
        change, reset = self._watch.take()
        self._backlog.merge(change)
        if reset:
            self._backlog.merge(full_change_set(view))
            self._unseen = list(view.tasks())
        self._backlog.tasks.update((task.id, task) for task in self._unseen[-PART_ITEMS:])
        del self._unseen[-PART_ITEMS:]
        return take_batch(view, self._backlog, PART_ITEMS)


async def feed_changes(replica: Replica, tasks: Sequence[LeaderTask]) -> None:
    """Show each change of the state to the leader's tasks, until cancelled."""

    def step() -> None:
        change = changes.next_part(replica.view)
        for task in tasks:
            task.observe(replica.view, change)

    with replica.watch() as watch:
        changes = ChangeReader(watch)
        while True:
            if not changes.has_more:
                await watch.wait()
            await run_step(step)


class ReconcileLoop(LeaderTask):
    """One reconcile loop. It counts its decisions, those that were refused, and its seconds."""

    def __init__(
        self,
        rule: LoopSpec,
        *,
        replica: Replica,
        proposer: Proposer,
        now: WallClock,
    ) -> None:
        self.name = rule.name
        self.decisions = self.refusals = 0
        self.seconds = 0.0
        self._rule = rule
        self._replica = replica
        self._proposer = proposer
        self._now = now

    async def run(self) -> None:
        """Reconcile until cancelled."""
        dirty: set[DirtyKey] = set()
        alarms = WakeupTimers()
        retry = Backoff(CONFLICT_PAUSE, MAX_CONFLICT_PAUSE)
        with self._replica.watch() as watch:
            while True:
                with trio.move_on_after(self._until(alarms.wake_at)):
                    await watch.wait()
                decided_ids, decision = await self._decide(watch, dirty, alarms)
                self.decisions += 1
                if await self._propose(decision.commands):
                    alarms.schedule(decided_ids, decision)
                    dirty |= decision.deferred
                    retry.reset()
                    if dirty:
                        watch.wake()
                    else:
                        dirty = set()  # a set that was large stays so
                        await self._debounce()
                else:
                    dirty |= decided_ids
                    self._rule.on_refusal()
                    self.refusals += 1
                    await trio.sleep(CONFLICT_PAUSE)
                    with trio.move_on_after(retry.delay() - CONFLICT_PAUSE):
                        await watch.wait()
                    watch.wake()

    def metrics(self) -> Iterator[MetricSample]:
        """The loop's counters."""
        yield MetricSample(metrics.LOOP_DECISIONS, self.decisions, (self.name,))
        yield MetricSample(metrics.LOOP_REFUSALS, self.refusals, (self.name,))
        yield MetricSample(metrics.LOOP_SECONDS, self.seconds, (self.name,))

    async def _debounce(self) -> None:
        if pause := debounce_time(self._replica.view):
            await trio.sleep(pause)

    async def _decide(
        self, watch: Watch, dirty: set[DirtyKey], alarms: WakeupTimers
    ) -> tuple[set[DirtyKey], Decision]:
        """Catch up with all changes, then take a batch out of ``dirty`` and decide on it."""
        changes, rule = ChangeReader(watch), self._rule

        def step() -> tuple[set[DirtyKey], Decision] | None:
            view, now, started_at = self._replica.view, self._now(), trio.current_time()
            dirty.update(rule.dirty(view, changes.next_part(view)))
            result = None
            if not changes.has_more:
                dirty.update(alarms.due(now, rule.batch))
                batch = {dirty.pop() for _ in range(min(rule.batch, len(dirty)))}
                result = batch, rule.decide(view, batch, now)
            self.seconds += trio.current_time() - started_at
            return result

        while True:
            if outcome := await run_step(step):
                return outcome

    def _until(self, wake_at: Instant | None) -> float:
        if wake_at is None:
            return math.inf
        return min(max(0.0, (wake_at - self._now()) / 1e9), CLOCK_CHECK)

    async def _propose(self, commands: Sequence[AnyCommand]) -> bool:
        """Whether all was accepted."""
        accepted = True
        for batch in split_batches(commands):
            try:
                outcomes = await self._proposer.propose_with_outcomes(*batch)
            except NoQuorum:
                return False
            except SwarmletError as exc:
                log.warning("decision-not-committed", loop=self._rule.name, reason=exc.message)
                return False
            refusals = [outcome for outcome in outcomes if outcome is not None]
            if refusals:
                log.debug("decision-refused", loop=self._rule.name, reason=refusals[0].message)
                accepted = False
        return accepted


def split_batches(commands: Sequence[AnyCommand]) -> Iterator[tuple[AnyCommand, ...]]:
    """Cut commands into proposals of at most MAX_ITEMS items each."""
    batch: list[AnyCommand] = []
    size = 0
    for command in commands:
        for piece in _pieces(command):
            weight = _items(piece)
            if batch and size + weight > MAX_ITEMS:
                yield tuple(batch)
                batch, size = [], 0
            batch.append(piece)
            size += weight
    if batch:
        yield tuple(batch)


def _items(command: AnyCommand) -> int:
    match command:
        case CreateTasks():
            return len(command.tasks)
        case ChangeTasks():
            return len(command.changes)
        case DeleteTasks():
            return len(command.ids)
        case AnnotateTasks():
            return len(command.annotations)
        case _:
            return 1


def _pieces(command: AnyCommand) -> Iterator[AnyCommand]:
    """A command with too many items, as several."""
    for start in range(0, max(1, _items(command)), MAX_ITEMS):
        part = slice(start, start + MAX_ITEMS)
        match command:
            case CreateTasks():
                yield replace(command, tasks=command.tasks[part])
            case ChangeTasks():
                yield replace(command, changes=command.changes[part])
            case DeleteTasks():
                yield replace(command, ids=command.ids[part])
            case AnnotateTasks():
                yield replace(command, annotations=command.annotations[part])
            case _:
                yield command
