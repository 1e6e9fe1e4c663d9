"""A deterministic one-member Consensus in memory, for unit tests of its users.

A proposal is applied at once, in the caller's task. The test controls leadership.
"""

import math
from collections.abc import AsyncGenerator
from contextlib import AbstractContextManager

import trio
from swarmlet.consensus.core.entries import MAX_COMMAND_BYTES, Proposal
from swarmlet.consensus.core.sessions import ClientSessions, ProposalResult, apply_command
from swarmlet.consensus.interface import (
    ApplyResult,
    Leadership,
    MemberStatus,
    NoSuccessor,
    NotLeader,
    OutcomeUnknown,
    ProposalId,
    RaftStatistics,
    ReadRequester,
    StateMachine,
)
from swarmlet.consensus.requests import LeadershipNotifier
from swarmlet.errors import Damaged, FailedPrecondition, InvalidInput, SwarmletError
from swarmlet.runtime.wakeup import Wakeup


class MemoryConsensus:
    """:class:`swarmlet.consensus.interface.Consensus` without peers, disk, or waiting."""

    def __init__(self, member_id: str, state_machine: StateMachine, *, leads: bool = True) -> None:
        self._me = member_id
        self._machine = state_machine
        self._sessions = ClientSessions()
        self._applied = 0
        self._sequence = 0
        self._members = [member_id]
        self.silent: set[str] = set()
        self._lose_answers = 0
        self._stopped: Damaged | None = None
        self._advanced = Wakeup()
        leader = member_id if leads else None
        self._leadership = LeadershipNotifier(Leadership(term=1, leader=leader, is_leader=leads))

    # -- controls for tests

    def lose_leadership(self, to: str | None = None) -> None:
        """Make ``to`` the leader, or leave the cluster without one."""
        self._leadership.publish(
            Leadership(term=self.leadership.term + 1, leader=to, is_leader=False)
        )

    def gain_leadership(self) -> None:
        """Become the leader, in a new term."""
        self._leadership.publish(
            Leadership(term=self.leadership.term + 1, leader=self._me, is_leader=True)
        )

    def lose_answers(self, count: int = 1) -> None:
        """Apply the next ``count`` proposals, and raise OutcomeUnknown to their callers."""
        self._lose_answers = count

    # -- Consensus

    @property
    def leadership(self) -> Leadership:
        """The leadership that the test set last."""
        return self._leadership.current

    @property
    def applied(self) -> int:
        """Index of the last entry applied."""
        return self._applied

    def watch_leadership(self) -> AsyncGenerator[Leadership, None]:
        """Yield the present leadership, then each change."""
        return self._leadership.watch()

    async def wait_leadership_change(self, deadline: float) -> None:
        await trio.sleep_until(deadline)

    def while_led_by(self, leader: str) -> AbstractContextManager[None]:
        """Cancel the block when ``leader`` stops leading."""
        return self._leadership.while_led_by(leader)

    async def propose(self, command: bytes, *, ident: ProposalId | None = None) -> ApplyResult:
        """Apply a command at once."""
        await trio.lowlevel.checkpoint()
        self._require_leader()
        if len(command) > MAX_COMMAND_BYTES:
            raise InvalidInput(f"a command of {len(command)} bytes, more than {MAX_COMMAND_BYTES}")
        self._sequence += 1
        identity = ident or ProposalId(self._me, self._sequence, self._sequence)
        self._advance()
        answer = self._sessions.apply_once(Proposal(*identity, command), self._apply)
        if self._lose_answers > 0:
            self._lose_answers -= 1
            raise OutcomeUnknown("the test lost this answer")
        if not answer.ok:
            raise SwarmletError(f"the proposal was not applied: {answer.value.decode()}")
        return ApplyResult(self._applied, answer.value)

    async def read_index(self, witness: ReadRequester | None = None) -> int:
        """Return the last index."""
        await trio.lowlevel.checkpoint()
        self._require_leader()
        return self._applied

    async def wait_applied(self, index: int) -> None:
        """Wait until the entry at ``index`` is applied."""
        await trio.lowlevel.checkpoint()
        while self._applied < index:
            await self._advanced.wait()

    def members(self) -> list[MemberStatus]:
        """The members that the test added: all up to date, and answering unless in ``silent``."""
        return [
            MemberStatus(
                id=member,
                voter=True,
                reachable=True,
                lag=0,
                answered_at=-math.inf if member in self.silent else math.inf,
            )
            for member in self._members
        ]

    def has_lease(self) -> bool:
        """Always False, so that each read needs a barrier."""
        return False

    def is_dialable(self) -> bool:
        """Always True: there is no network."""
        return True

    def has_quorum_contact(self) -> bool:
        """Whether this member leads; there is no network."""
        return self.leadership.is_leader

    def statistics(self) -> RaftStatistics:
        """Raft statistics in which every entry is committed and applied."""
        at = self._applied
        return RaftStatistics(term=self.leadership.term, commit=at, applied=at, last=at)

    def regressed_members(self) -> list[str]:
        """Always empty: no member loses its log."""
        return []

    async def add_member(self, member: str) -> None:
        """Add a voter."""
        await trio.lowlevel.checkpoint()
        self._require_leader()
        if member not in self._members:
            self._members.append(member)
            self._advance()

    async def remove_member(self, member: str) -> None:
        """Remove a voter."""
        await trio.lowlevel.checkpoint()
        self._require_leader()
        if self._members == [member]:
            raise FailedPrecondition("the last manager cannot be removed")
        if member == self._me:
            await self.transfer_leadership()
            raise NotLeader(self.leadership.leader)
        if member in self._members:
            self._members.remove(member)
            self._advance()

    async def transfer_leadership(self, target: str | None = None) -> None:
        """Let another member lead."""
        await trio.lowlevel.checkpoint()
        self._require_leader()
        others = [m for m in self._members if m != self._me and target in {None, m}]
        if not others:
            raise NoSuccessor(target)
        self.lose_leadership(others[0])

    # -- internals

    def _require_leader(self) -> None:
        if self._stopped is not None:
            raise self._stopped
        if not self.leadership.is_leader:
            raise NotLeader(self.leadership.leader)

    def _apply(self, command: bytes) -> ProposalResult:
        try:
            return apply_command(self._machine, self._applied, command)
        except Damaged as exc:
            self._stopped = exc
            self.lose_leadership()
            raise

    def _advance(self) -> None:
        self._applied += 1
        self._advanced.notify()
