"""Changes of a Raft group's members, and of who leads it: one at a time, asked of the leader."""

import trio

from swarmlet.consensus.port import NoSuccessor, NotLeader
from swarmlet.consensus.promises import PendingProposals, Waiter
from swarmlet.consensus.settings import RaftSettings
from swarmlet.consensus.syncobj_core import RaftCore
from swarmlet.consensus.turns import RoundNotifier
from swarmlet.errors import FailedPrecondition, Unavailable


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
