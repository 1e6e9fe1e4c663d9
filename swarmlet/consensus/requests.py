"""Callers that wait for the Raft loop: for an entry, a round, a change of members or of leader.

A waiter moves from the queue to a ticket (submitted to the core), to an index (appended as a
leader), to its answer. Whatever happens, it is told: an answer, "certainly not", or "not known".
"""

from collections import deque
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from swarmlet.consensus.core.entries import MAX_COMMAND_BYTES, Proposal
from swarmlet.consensus.core.raft import AppendedEntry, AppliedEntry, RaftCore
from swarmlet.consensus.core.sessions import ProposalResult
from swarmlet.consensus.interface import (
    ApplyResult,
    Leadership,
    NoSuccessor,
    NotLeader,
    OutcomeUnknown,
    RaftSettings,
)
from swarmlet.errors import FailedPrecondition, SwarmletError, Unavailable
from swarmlet.runtime.wakeup import Wakeup

# --- proposals ----------------------------------------------------------------------------------

#: The answer to a membership change: that it is committed is all there is to say.
_DONE: Final = ProposalResult(ok=True, value=b"")


class Waiter:
    """One caller: of propose, or, without a proposal, of a membership change."""

    __slots__ = ("_done", "_failure", "_result", "proposal")

    def __init__(self, proposal: Proposal | None) -> None:
        self.proposal = proposal
        self._done = trio.Event()
        self._result: ApplyResult | None = None
        self._failure: SwarmletError | None = None

    def resolve(self, index: int, answer: ProposalResult) -> None:
        """Tell what the state machine said."""
        if answer.ok:
            self._result = ApplyResult(index, answer.value)
        else:
            text = answer.value.decode(errors="replace")
            self._failure = SwarmletError(f"the proposal was not applied: {text}")
        self._done.set()

    def fail(self, failure: SwarmletError) -> None:
        """Tell why there is no answer."""
        self._failure = failure
        self._done.set()

    async def wait(self) -> ApplyResult:
        """Wait to be told."""
        await self._done.wait()
        if self._result is None:
            raise self._failure or OutcomeUnknown("no answer")
        return self._result


class PendingProposals:
    """All waiters of one member."""

    def __init__(self) -> None:
        self._queue: deque[tuple[Waiter, Proposal]] = deque()
        self._tickets: dict[int, list[Waiter]] = {}
        self._awaiting_commit: dict[int, list[Waiter]] = {}
        self._term = -1

    @property
    def queued(self) -> int:
        """How many were not submitted yet."""
        return len(self._queue)

    @property
    def waiting(self) -> int:
        """How many wait in all."""
        return len(self._queue) + sum(map(len, self._awaiting_commit.values()))

    def queue(self, proposal: Proposal) -> Waiter:
        """Let a proposal wait for the next batch."""
        waiter = Waiter(proposal)
        self._queue.append((waiter, proposal))
        return waiter

    def next_batch(self, *, limit: int) -> tuple[list[Waiter], list[Proposal]]:
        """Take what shares the next entry: at most ``limit`` proposals, or about 1 MiB."""
        waiters: list[Waiter] = []
        proposals: list[Proposal] = []
        size = 0
        while self._queue and len(waiters) < limit and size < MAX_COMMAND_BYTES:
            waiter, proposal = self._queue.popleft()
            waiters.append(waiter)
            proposals.append(proposal)
            size += len(proposal.command)
        return waiters, proposals

    def mark_submitted(self, ticket: int, waiters: list[Waiter]) -> None:
        """Note that the core has them."""
        self._tickets[ticket] = waiters

    def mark_appended(self, placement: AppendedEntry, *, term: int, refusal: SwarmletError) -> None:
        """Note where an entry was appended, or refuse its waiters."""
        waiters = self._tickets.pop(placement.ticket)
        if placement.index is None:
            _fail(waiters, refusal)
        else:
            self._awaiting_commit[placement.index] = waiters
            self._term = term

    def resolve(self, results: Iterable[AppliedEntry]) -> None:
        """Answer those whose entry was applied."""
        for result in results:
            waiters = self._awaiting_commit.pop(result.index, [])
            for waiter, answer in zip(waiters, result.answers or [_DONE], strict=False):
                waiter.resolve(result.index, answer)

    def has_stale_term(self, *, leading_term: int | None) -> bool:
        """Whether entries wait that were appended in another term than the one led now."""
        return bool(self._awaiting_commit) and leading_term != self._term

    def fail_committing(self, failure: SwarmletError) -> None:
        """Tell those with an entry that its fate is not known."""
        for waiters in self._awaiting_commit.values():
            _fail(waiters, failure)
        self._awaiting_commit.clear()

    def fail_all(self, failure: SwarmletError) -> None:
        """Tell everybody."""
        self.fail_committing(failure)
        for waiters in self._tickets.values():
            _fail(waiters, failure)
        self._tickets.clear()
        _fail((waiter for waiter, _ in self._queue), failure)
        self._queue.clear()


def _fail(waiters: Iterable[Waiter], failure: SwarmletError) -> None:
    for waiter in waiters:
        waiter.fail(failure)


# --- rounds of the loop -------------------------------------------------------------------------
# Where callers and the loop meet: callers give it work, it tells them when a round has passed.
#
# A caller that waits for something in the core looks again after each round, and first whether the
# member still leads: what it waits for may never come, or come in another's term.


class RoundNotifier:
    """The rounds of one member's loop."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._work = Wakeup()
        self._round_done = trio.lowlevel.ParkingLot()
        self._stopped: SwarmletError | None = None

    # -- what the loop does

    async def wait_for_work(self) -> bool:
        """Wait until somebody has work for the next round (True), or the core has by itself.

        Work that comes from now on is the round's after that.
        """
        core = self._core
        if core.applied_index < core.commit or core.next_deadline < trio.current_time():
            await trio.lowlevel.checkpoint()
        else:
            await self._work.wait_until(core.next_deadline + 1e-6)
            if self._work.is_set():
                await trio.lowlevel.checkpoint()  # what arrived at the same time shares the round
        if not self._work.is_set():
            return False
        self._work.clear()
        return True

    def notify_round(self) -> None:
        """Let everybody who waits for a round look again."""
        if self._round_done:
            self._round_done.unpark_all()

    def stop(self, reason: SwarmletError) -> SwarmletError:
        """There are no more rounds. Returns why: the first reason counts."""
        self._stopped = self._stopped or reason
        self.notify_round()
        return self._stopped

    # -- what callers do

    @property
    def has_waiters(self) -> bool:
        """Whether somebody waits for a round."""
        return bool(self._round_done)

    def wake(self) -> None:
        """There is work for the loop."""
        self._work.set()

    async def wait_round(self) -> None:
        """Wait until a round has passed. Raises what the member stopped of."""
        if self._stopped is not None:
            raise self._stopped
        await self._round_done.park()

    def require_leader(self) -> None:
        """Go on only while this member leads. Raises NotLeader, or what the member stopped of."""
        if self._stopped is not None:
            raise self._stopped
        if not self._core.is_leader:
            raise NotLeader(self._core.leader_id)

    def require_term(self, term: int) -> None:
        """Go on only while this member leads in ``term``. Raises as :meth:`require_leader`."""
        self.require_leader()
        if self._core.term != term:
            raise NotLeader(self._core.leader_id)


# --- membership changes -------------------------------------------------------------------------
# Changes of a Raft group's members, and of who leads it: one at a time, asked of the leader.


class MembershipChanger:
    """Steps that a leader takes with the core, round by round."""

    def __init__(
        self,
        core: RaftCore,
        promises: PendingProposals,
        turns: RoundNotifier,
        settings: RaftSettings,
    ) -> None:
        self._core = core
        self._promises = promises
        self._turns = turns
        self._settings = settings
        self._lock = trio.Lock()

    async def add(self, member: str) -> None:
        """Add a learner, let it catch up, make it a voter. Cancelled, it is no learner any more."""
        async with self._lock:
            self._turns.require_leader()
            core, term = self._core, self._core.term
            if member in core.configuration.members:
                return
            core.add_learner(member)
            self._turns.wake()
            try:
                while not core.has_caught_up(member):
                    await self._turns.wait_round()
                    self._turns.require_term(term)
                await self._change({*core.configuration.members, member})
            finally:
                if member not in core.configuration.members and core.is_leader:
                    core.drop_learner(member)

    async def remove(self, member: str) -> None:
        """Remove a voter; a leader asked to remove itself hands over and raises NotLeader."""
        async with self._lock:
            self._turns.require_leader()
            members = set(self._core.configuration.members)
            if member not in members:
                return
            if members == {member}:
                raise FailedPrecondition("the last manager cannot be removed")
            if member == self._core.me:
                await self._transfer(None)
                raise NotLeader(self._core.leader_id)
            await self._change(members - {member})

    async def transfer(self, target: str | None) -> None:
        """Let ``target`` (or the member that is most up to date) take over."""
        async with self._lock:
            self._turns.require_leader()
            await self._transfer(target)

    async def _change(self, members: set[str]) -> None:
        term = self._core.term
        while not self._core.may_change:
            await self._turns.wait_round()
            self._turns.require_term(term)
        waiter = Waiter(None)
        self._promises.mark_submitted(self._core.change_members(members), [waiter])
        self._turns.wake()
        await waiter.wait()

    async def _transfer(self, target: str | None) -> None:
        core, time_limit = self._core, 2 * self._settings.election_max
        successor = await self._successor(target, time_limit)
        now = trio.current_time()
        core.start_transfer(successor, until=now + time_limit)
        self._turns.wake()
        with trio.move_on_at(now + 2 * time_limit):
            while (core.is_leader and core.transferring) or core.leader_id is None:
                await self._turns.wait_round()
        if core.is_leader:
            raise Unavailable(f"{successor} did not take over in time")

    async def _successor(self, target: str | None, time_limit: float) -> str:
        """Who takes over. A member whose connection was just replaced is waited for."""
        core = self._core
        if target and (target == core.me or target not in core.configuration.members):
            raise NoSuccessor(target)
        with trio.move_on_after(time_limit):
            while True:
                others = core.successors()
                successor = target or next(iter(others), None)
                if successor in others and (not target or core.is_dialable(target)):
                    return successor
                await self._turns.wait_round()
                self._turns.require_leader()
        raise NoSuccessor(target)


# --- leadership ---------------------------------------------------------------------------------
# What a member knows of leadership, and who waits to hear of a change.


class LeadershipNotifier:
    """The present leadership. Whoever is slow to listen hears the newest, not each."""

    def __init__(self, first: Leadership) -> None:
        self.current = first
        self._changed = trio.Event()
        self._bound: dict[trio.CancelScope, str] = {}

    def publish(self, leadership: Leadership) -> None:
        """Wake those who listen, if this is news."""
        if leadership != self.current:
            self.current = leadership
            self._changed.set()
            self._changed = trio.Event()
            for scope, leader in self._bound.items():
                if leader != leadership.leader:
                    scope.cancel()

    @contextmanager
    def while_led_by(self, leader: str) -> Iterator[None]:
        """Cancel what is inside once that member does not lead any more."""
        with trio.CancelScope() as scope:
            self._bound[scope] = leader
            if leader != self.current.leader:
                scope.cancel()
            try:
                yield
            finally:
                del self._bound[scope]

    async def watch(self) -> AsyncGenerator[Leadership, None]:
        """Yield the present leadership, then each change."""
        last_seen = None
        while True:
            while self.current == last_seen:
                await self._changed.wait()
            last_seen = self.current
            yield last_seen
