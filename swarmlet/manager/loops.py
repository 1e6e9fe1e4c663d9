"""The generic reconcile loop of the leader: wake, decide, propose, and again.

A loop keeps only a set of dirty keys. After a refused proposal the keys stay dirty, and the loop
decides again on the new state. All loops work in short steps that share one time slice.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.control.decision import Decision, DirtyKey, WakeupTimers
from swarmlet.control.dirty import take_batch
from swarmlet.errors import NoQuorum, SwarmletError
from swarmlet.manager.leader_task import LeaderTask
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import ChangeFilter, Replica, Watch
from swarmlet.model.objects import Task
from swarmlet.obs import metrics
from swarmlet.obs.metrics import MetricSample
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Instant, WallClock
from swarmlet.runtime.pacing import run_step
from swarmlet.state.commands import AnnotateTasks, AnyCommand, ChangeTasks, CreateTasks, DeleteTasks
from swarmlet.state.store import ChangeSet, StoreView, full_change_set

#: Tasks or slots, services, and nodes in one step: some milliseconds of work.
STEP_ITEMS: Final = 200
SERVICES_PER_STEP: Final = 50
NODES_PER_STEP: Final = 8

# Changed tasks that a loop reads in one step; reading is cheaper than deciding.
PART_ITEMS: Final = 2 * STEP_ITEMS

# Items in one proposal, far below Raft's entry limit of 1 MiB. A step of an update must fit into
# one proposal, or another task could take the place between a stop and its replacement.
MAX_ITEMS: Final = 1_000

# Seconds before a refused decision is retried: the conflicting write is usually applied by then.
CONFLICT_PAUSE: Final = 0.02

# The longest backoff while nothing changes, so that a permanent refusal cannot busy the leader.
MAX_CONFLICT_PAUSE: Final = 1.28

# From this many nodes on, an idle loop batches changes for this many seconds: commits are costly.
DEBOUNCE_NODES: Final = 50
DEBOUNCE: Final = 0.1

# The longest sleep in seconds of a loop with a deadline: the wall clock may jump meanwhile.
CLOCK_CHECK: Final = 10.0


def debounce_time(view: StoreView) -> float:
    """Seconds for which changes are batched; 0 in a small cluster."""
    return DEBOUNCE if len(view.nodes()) >= DEBOUNCE_NODES else 0.0


class LoopSpec(NamedTuple):
    """Defines a reconcile loop: which keys a change makes dirty, and the decision function.

    Keys identify services, nodes or slots. One decision gets at most ``batch`` keys.
    ``wakes_for`` spares the loop the changes that mean nothing to ``dirty``. It may be ``dirty``
    itself, if that keeps no state and costs no more than the change.
    """

    name: str
    dirty: Callable[[StoreView, ChangeSet], set[Any]]
    decide: Callable[[StoreView, set[Any], Instant], Decision]
    batch: int = STEP_ITEMS
    on_refusal: Callable[[], None] = lambda: None
    wakes_for: ChangeFilter | None = None


class ChangeReader:
    """Splits a watch's accumulated state changes into small batches."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._backlog = ChangeSet()
        self._unseen: list[Task] = []  # the rest of a pass over the whole state

    @property
    def has_more(self) -> bool:
        return bool(self._backlog or self._unseen)

    def next_part(self, view: StoreView) -> ChangeSet:
        """The next batch of changes.

        After a reset of the watch, the batches cover the whole state.
        """
        change, reset = self._watch.take()
        self._backlog.merge(change)
        if reset:
            self._backlog.merge(full_change_set(view))
            self._unseen = list(view.tasks())
        self._backlog.tasks.update((task.id, task) for task in self._unseen[-PART_ITEMS:])
        del self._unseen[-PART_ITEMS:]
        return take_batch(view, self._backlog, PART_ITEMS)


async def feed_changes(replica: Replica, tasks: Sequence[LeaderTask]) -> None:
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
    """Runs a LoopSpec on the leader, and counts its decisions, refusals and time spent."""

    def __init__(
        self, spec: LoopSpec, *, replica: Replica, proposer: Proposer, now: WallClock
    ) -> None:
        self.name = spec.name
        self.decisions = self.refusals = 0
        self.seconds = 0.0
        self._spec = spec
        self._replica = replica
        self._proposer = proposer
        self._now = now

    async def run(self) -> None:
        dirty: set[DirtyKey] = set()
        timers = WakeupTimers()
        backoff = Backoff(CONFLICT_PAUSE, MAX_CONFLICT_PAUSE)
        with self._replica.watch(self._spec.wakes_for) as watch:
            while True:
                await self._wait_for_work(watch, timers.wake_at)
                decided_ids, decision = await self._decide(watch, dirty, timers)
                self.decisions += 1
                if await self._propose(decision.commands):
                    timers.schedule(decided_ids, decision)
                    dirty |= decision.deferred
                    backoff.reset()
                    if dirty:
                        watch.wake()
                    else:
                        dirty = set()  # a set never shrinks its memory
                        await self._debounce()
                else:
                    dirty |= decided_ids
                    self._spec.on_refusal()
                    self.refusals += 1
                    await trio.sleep(CONFLICT_PAUSE)
                    with trio.move_on_after(backoff.delay() - CONFLICT_PAUSE):
                        await watch.wait()
                    watch.wake()

    def metrics(self) -> Iterator[MetricSample]:
        yield MetricSample(metrics.LOOP_DECISIONS, self.decisions, (self.name,))
        yield MetricSample(metrics.LOOP_REFUSALS, self.refusals, (self.name,))
        yield MetricSample(metrics.LOOP_SECONDS, self.seconds, (self.name,))

    async def _debounce(self) -> None:
        if pause := debounce_time(self._replica.view):
            await trio.sleep(pause)

    async def _decide(
        self, watch: Watch, dirty: set[DirtyKey], timers: WakeupTimers
    ) -> tuple[set[DirtyKey], Decision]:
        """Read all pending changes, then run the decision function on a batch of ``dirty`` keys."""
        changes = ChangeReader(watch)
        spec = self._spec

        def step() -> tuple[set[DirtyKey], Decision] | None:
            view = self._replica.view
            now = self._now()
            started_at = trio.current_time()
            dirty.update(spec.dirty(view, changes.next_part(view)))
            result = None
            if not changes.has_more:
                dirty.update(timers.due(now, spec.batch))
                batch = {dirty.pop() for _ in range(min(spec.batch, len(dirty)))}
                result = batch, spec.decide(view, batch, now)
            self.seconds += trio.current_time() - started_at
            return result

        while True:
            if outcome := await run_step(step):
                return outcome

    async def _wait_for_work(self, watch: Watch, wake_at: Instant | None) -> None:
        # Loops wake often, so one without a deadline is spared the cost of a timer.
        if wake_at is None:
            await watch.wait()
            return
        seconds = min(max(0.0, (wake_at - self._now()) / 1e9), CLOCK_CHECK)
        await watch.wait_until(trio.current_time() + seconds)

    async def _propose(self, commands: Sequence[AnyCommand]) -> bool:
        """Propose commands in batches; return whether all were accepted."""
        accepted = True
        for batch in split_batches(commands):
            try:
                outcomes = await self._proposer.propose_with_outcomes(*batch)
            except NoQuorum:
                return False
            except SwarmletError as exc:
                log.warning("decision-not-committed", loop=self._spec.name, reason=exc.message)
                return False
            refusals = [outcome for outcome in outcomes if outcome is not None]
            if refusals:
                log.debug("decision-refused", loop=self._spec.name, reason=refusals[0].message)
                accepted = False
        return accepted


def split_batches(commands: Sequence[AnyCommand]) -> Iterator[tuple[AnyCommand, ...]]:
    """Cut commands into proposals of at most MAX_ITEMS items each."""
    batch: list[AnyCommand] = []
    size = 0
    for command in commands:
        for piece in _split_command(command):
            weight = _count_items(piece)
            if batch and size + weight > MAX_ITEMS:
                yield tuple(batch)
                batch = []
                size = 0
            batch.append(piece)
            size += weight
    if batch:
        yield tuple(batch)


def _count_items(command: AnyCommand) -> int:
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


def _split_command(command: AnyCommand) -> Iterator[AnyCommand]:
    """Split a command into commands of at most MAX_ITEMS items."""
    for start in range(0, max(1, _count_items(command)), MAX_ITEMS):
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
