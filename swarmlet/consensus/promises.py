"""Who waits for which entry, and what each is told in the end. No Raft, no I/O.

A waiter moves from the queue to a ticket (submitted to the core), to an index (appended as a
leader), to its answer. Whatever happens, it is told: an answer, "certainly not", or "not known".
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

import trio

from swarmlet.consensus.entries import MAX_COMMAND_BYTES, Proposal
from swarmlet.consensus.port import ApplyResult, OutcomeUnknown
from swarmlet.consensus.sessions import ProposalResult
from swarmlet.consensus.syncobj_core import AppendedEntry, AppliedEntry
from swarmlet.errors import SwarmletError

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
