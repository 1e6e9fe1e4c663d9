"""Requests that wait for the Raft loop: proposals, membership changes and leadership transfers.

A proposal is queued, gets a ticket when it is submitted to the core, and an index when the leader
appends it. Its caller always gets a result: an answer, "not applied", or "outcome unknown".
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

#: The result of a committed membership change, which has no value.
_DONE: Final = ProposalResult(ok=True, value=b"")


class Waiter:
    """A caller that waits for the commit of a proposal, or of a membership change."""

    __slots__ = ("_done", "_failure", "_result")

    def __init__(self) -> None:
        self._done = trio.Event()
        self._result: ApplyResult | None = None
        self._failure: SwarmletError | None = None

    def resolve(self, index: int, answer: ProposalResult) -> None:
        if answer.ok:
            self._result = ApplyResult(index, answer.value)
        else:
            text = answer.value.decode(errors="replace")
            self._failure = SwarmletError(f"the proposal was not applied: {text}")
        self._done.set()

    def fail(self, failure: SwarmletError) -> None:
        self._failure = failure
        self._done.set()

    async def wait(self) -> ApplyResult:
        await self._done.wait()
        if self._result is None:
            raise self._failure or OutcomeUnknown("no answer")
        return self._result


class PendingProposals:
    def __init__(self) -> None:
        self._queue: deque[tuple[Waiter, Proposal]] = deque()
        self._tickets: dict[int, list[Waiter]] = {}
        self._awaiting_commit: dict[int, list[Waiter]] = {}
        self._term = -1

    @property
    def queued(self) -> int:
        """The number of proposals that are not yet submitted to the core."""
        return len(self._queue)

    @property
    def waiting(self) -> int:
        """The number of proposals that are queued or wait for their commit."""
        return len(self._queue) + sum(map(len, self._awaiting_commit.values()))

    def queue(self, proposal: Proposal) -> Waiter:
        waiter = Waiter()
        self._queue.append((waiter, proposal))
        return waiter

    def next_batch(self, *, limit: int) -> tuple[list[Waiter], list[Proposal]]:
        """Take the proposals for the next entry: at most ``limit``, or about 1 MiB."""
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
        """Record these callers under the ticket that the Raft core returned for their entry."""
        self._tickets[ticket] = waiters

    def mark_appended(self, placement: AppendedEntry, *, term: int, refusal: SwarmletError) -> None:
        """Record the index of an appended entry; if it was not appended, fail its waiters."""
        waiters = self._tickets.pop(placement.ticket)
        if placement.index is None:
            _fail(waiters, refusal)
        else:
            self._awaiting_commit[placement.index] = waiters
            self._term = term

    def resolve(self, results: Iterable[AppliedEntry]) -> None:
        for result in results:
            waiters = self._awaiting_commit.pop(result.index, [])
            for waiter, answer in zip(waiters, result.answers or [_DONE], strict=False):
                waiter.resolve(result.index, answer)

    def has_stale_term(self, *, leading_term: int | None) -> bool:
        """Whether uncommitted entries are from a term in which this member no longer leads."""
        return bool(self._awaiting_commit) and leading_term != self._term

    def fail_committing(self, failure: SwarmletError) -> None:
        """Fail the waiters whose entry is appended but not yet committed."""
        for waiters in self._awaiting_commit.values():
            _fail(waiters, failure)
        self._awaiting_commit.clear()

    def fail_all(self, failure: SwarmletError) -> None:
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
# A caller that waits for a condition in the core checks it after each round. It first checks that
# the member still leads: otherwise the condition may never hold, or hold in another leader's term.


#: Seconds by which the loop wakes after a deadline: the core acts only on those that have passed.
_PAST: Final = 1e-6


class RoundNotifier:
    """Wakes the Raft loop when callers have work for it, and the callers after each round."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._work = Wakeup()
        self._timer: trio.CancelScope | None = None
        self._round_done = trio.lowlevel.ParkingLot()
        self._waiter_count = 0
        self._stopped: SwarmletError | None = None

    # -- what the loop does

    async def wait_for_work(self, deadline: float) -> bool:
        """Wait until a caller has work for the Raft loop (True) or for the deadline (False).

        Work that arrives after the return makes the next call return at once.
        """
        core = self._core
        if core.applied_index < core.commit or deadline < trio.current_time():
            await trio.lowlevel.checkpoint()
        else:
            self._timer = trio.CancelScope(deadline=deadline + _PAST)
            try:
                await self._work.wait_within(self._timer)
            finally:
                self._timer = None
            if self._work.is_set():
                await trio.lowlevel.checkpoint()  # what arrived at the same time shares the round
        if not self._work.is_set():
            return False
        self._work.clear()
        return True

    @property
    def is_asleep(self) -> bool:
        """Whether the Raft loop waits for its deadline, and has no work."""
        return self._timer is not None and not self._work.is_set()

    def postpone(self, deadline: float) -> None:
        """Move the deadline of the sleeping Raft loop, without waking it."""
        if self._timer is not None:
            self._timer.deadline = deadline + _PAST

    def notify_round(self) -> None:
        if self._round_done:
            self._round_done.unpark_all()

    def stop(self, reason: SwarmletError) -> SwarmletError:
        """Record the error that stops the loop, and wake all waiters. Returns the first error."""
        self._stopped = self._stopped or reason
        self.notify_round()
        return self._stopped

    # -- what callers do

    @property
    def has_waiters(self) -> bool:
        """Whether any task waits for the end of a round, or was woken and may wait again."""
        return self._waiter_count > 0

    def wake(self) -> None:
        self._work.set()

    async def wait_round(self) -> None:
        """Wait until a round has ended. Raises the error that stopped the member, if any."""
        if self._stopped is not None:
            raise self._stopped
        self._waiter_count += 1
        try:
            await self._round_done.park()
        finally:
            self._waiter_count -= 1

    def require_leader(self) -> None:
        """Raise NotLeader unless this member leads, or the error that stopped the member."""
        if self._stopped is not None:
            raise self._stopped
        if not self._core.is_leader:
            raise NotLeader(self._core.leader_id)

    def require_term(self, term: int) -> None:
        """Like :meth:`require_leader`, but the member must lead in ``term``."""
        self.require_leader()
        if self._core.term != term:
            raise NotLeader(self._core.leader_id)


# --- membership changes -------------------------------------------------------------------------


class MembershipChanger:
    """Adds and removes members and transfers the leadership: on the leader, one at a time."""

    def __init__(
        self,
        core: RaftCore,
        proposals: PendingProposals,
        rounds: RoundNotifier,
        settings: RaftSettings,
    ) -> None:
        self._core = core
        self._proposals = proposals
        self._rounds = rounds
        self._settings = settings
        self._lock = trio.Lock()

    async def add(self, member: str) -> None:
        """Add a learner, let it catch up, and make it a voter. Cancellation drops the learner."""
        async with self._lock:
            self._rounds.require_leader()
            core, term = self._core, self._core.term
            if member in core.configuration.members:
                return
            core.add_learner(member)
            self._rounds.wake()
            try:
                while not core.has_caught_up(member):
                    await self._rounds.wait_round()
                    self._rounds.require_term(term)
                await self._change({*core.configuration.members, member})
            finally:
                if member not in core.configuration.members and core.is_leader:
                    core.drop_learner(member)

    async def remove(self, member: str) -> None:
        """Remove a voter; a leader asked to remove itself hands over and raises NotLeader."""
        async with self._lock:
            self._rounds.require_leader()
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
        """Transfer leadership to ``target``, by default to the most up-to-date member."""
        async with self._lock:
            self._rounds.require_leader()
            await self._transfer(target)

    async def _change(self, members: set[str]) -> None:
        term = self._core.term
        while not self._core.may_change:
            await self._rounds.wait_round()
            self._rounds.require_term(term)
        waiter = Waiter()
        self._proposals.mark_submitted(self._core.change_members(members), [waiter])
        self._rounds.wake()
        await waiter.wait()

    async def _transfer(self, target: str | None) -> None:
        core, time_limit = self._core, 2 * self._settings.election_max
        successor = await self._successor(target, time_limit)
        now = trio.current_time()
        core.start_transfer(successor, until=now + time_limit)
        self._rounds.wake()
        with trio.move_on_at(now + 2 * time_limit):
            while core.transferring or core.leader_id is None:
                await self._rounds.wait_round()
        if core.is_leader:
            raise Unavailable(f"{successor} did not take over in time")

    async def _successor(self, target: str | None, time_limit: float) -> str:
        """Choose the next leader. Waits for a member whose connection was just replaced."""
        core = self._core
        if target and (target == core.me or target not in core.configuration.members):
            raise NoSuccessor(target)
        with trio.move_on_after(time_limit):
            while True:
                others = core.successors()
                successor = target or next(iter(others), None)
                if successor in others and (not target or core.is_dialable(target)):
                    return successor
                await self._rounds.wait_round()
                self._rounds.require_leader()
        raise NoSuccessor(target)


# --- leadership ---------------------------------------------------------------------------------


class LeadershipNotifier:
    """Publishes the current leadership. A slow watcher gets only the newest, not each change."""

    def __init__(self, first: Leadership) -> None:
        self.current = first
        self._changed = Wakeup()
        self._leader_scopes: dict[trio.CancelScope, str] = {}

    def publish(self, leadership: Leadership) -> None:
        """Set the current leadership, and wake all watchers if it has changed."""
        if leadership != self.current:
            self.current = leadership
            self._changed.notify()
            for scope, leader in self._leader_scopes.items():
                if leader != leadership.leader:
                    scope.cancel()

    @contextmanager
    def while_led_by(self, leader: str) -> Iterator[None]:
        """A context that is cancelled once ``leader`` no longer leads."""
        with trio.CancelScope() as scope:
            self._leader_scopes[scope] = leader
            if leader != self.current.leader:
                scope.cancel()
            try:
                yield
            finally:
                del self._leader_scopes[scope]

    async def wait_change(self, deadline: float) -> None:
        await self._changed.wait_until(deadline)

    async def watch(self) -> AsyncGenerator[Leadership, None]:
        """Yield the current leadership, then each change."""
        last_seen = None
        while True:
            while self.current == last_seen:
                await self._changed.wait()
            last_seen = self.current
            yield last_seen
