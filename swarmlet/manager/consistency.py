"""Checks that all managers hold the same state; one that differs drops its state and rejoins.

They apply the same log, so a difference is a defect: of a release, of memory, of a disk. Nobody
notices it until that manager leads.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import structlog
import trio
from msgspec.structs import replace

from swarmlet.errors import SwarmletError
from swarmlet.manager.membership import MembershipServer
from swarmlet.manager.proposer import ManagerConnectionPool, Proposer
from swarmlet.manager.replica import Replica
from swarmlet.model.objects import STATE_DIFFERS, NodeState
from swarmlet.rpc.calls import DigestRequest, DigestResponse, ResetStateRequest
from swarmlet.runtime.polling import coarse_deadline
from swarmlet.state import formats
from swarmlet.state.commands import ChangeNodes, NodeChange

log = structlog.get_logger()

#: Seconds between two comparisons, and how many times as long as a comparison they rest after it.
EVERY: Final = 10.0
REST: Final = 10

#: Seconds for a manager to apply an entry and to say what it has there.
ANSWERED_WITHIN: Final = 10.0


class Divergence(NamedTuple):
    """Managers that differ, and whether it is from a majority; if not, it is from the leader."""

    diverged: frozenset[str]
    has_majority: bool


def find_divergence(digests: Mapping[str, bytes], leader: str, *, voters: int) -> Divergence:
    """Find managers that differ; ``voters`` counts those as well that did not answer."""
    common, count = Counter(digests.values()).most_common(1)[0]
    has_majority = 2 * count > voters
    right = common if has_majority else digests[leader]
    return Divergence(
        frozenset(m for m, member_digest in digests.items() if member_digest != right), has_majority
    )


class ConsistencyChecker:
    """The leader's part. ``reads`` says which format each manager reads that is connected."""

    def __init__(
        self,
        own_id: str,
        replica: Replica,
        proposer: Proposer,
        members: MembershipServer,
        links: ManagerConnectionPool,
        *,
        reads: Callable[[], Mapping[str, int]],
    ) -> None:
        self._own_id = own_id
        self._replica = replica
        self._proposer = proposer
        self._members = members
        self._links = links
        self._reads = reads
        self._compared_index = 0  # the entry behind which nothing is new
        self._resynced_members: set[str] = set()

    async def run(self) -> None:
        """Compare now and then, until cancelled."""
        rest = 0.0
        while True:
            await trio.sleep_until(coarse_deadline(EVERY + rest))
            started_at = trio.current_time()
            try:
                await self._compare()
            except SwarmletError as exc:
                log.info("consistency-check-failed", reason=exc.message)
            rest = REST * (trio.current_time() - started_at)

    async def _compare(self) -> None:
        voters, reads = self._members.roles.voters(), self._reads()
        others = [m for m in voters if m != self._own_id and reads.get(m, 0) >= formats.V0_2]
        if not others or self._replica.view.index == self._compared_index:
            return
        await self._proposer.propose_checkpoint()
        marked = self._replica.take_checkpoint()
        if marked is None:
            return
        index, compute = marked
        digests = {self._own_id: await trio.to_thread.run_sync(compute)}
        async with trio.open_nursery() as nursery:
            for other in others:
                nursery.start_soon(self._fetch_digest, other, index, digests)
        verdict = find_divergence(digests, self._own_id, voters=len(voters))
        await self._settle(digests, verdict)
        pending = verdict.has_majority and verdict.diverged - self._resynced_members
        if len(digests) == len(others) + 1 and not pending:
            self._compared_index = index

    async def _fetch_digest(self, member: str, index: int, digests: dict[str, bytes]) -> None:
        with trio.move_on_after(ANSWERED_WITHIN):
            try:
                answer = await self._links.call(member, DigestRequest(index=index))
            except SwarmletError:
                return  # it is asked again
            if isinstance(answer, DigestResponse) and answer.digest:
                digests[member] = answer.digest

    async def _settle(self, digests: Mapping[str, bytes], verdict: Divergence) -> None:
        """Say who differs, and have it begin anew if that is sure."""
        for member in digests:
            await self._record_divergence(member, differs=member in verdict.diverged)
        if not verdict.has_majority:
            return
        if self._own_id in verdict.diverged:
            await self._members.step_down()
            return
        for member in verdict.diverged - self._resynced_members:
            with trio.move_on_after(ANSWERED_WITHIN):
                await self._links.call(member, ResetStateRequest())
                self._resynced_members.add(member)  # once: the same defect may return

    async def _record_divergence(self, member: str, *, differs: bool) -> None:
        """Write down for operators whether a manager differs, if that is news."""
        node = self._replica.view.node(member)
        if node is None or node.status.state is not NodeState.READY:
            return
        if differs is (node.status.message == STATE_DIFFERS):
            return
        if differs:
            log.error("manager-state-differs", node=member, hostname=node.hostname)
        status = replace(node.status, message=STATE_DIFFERS if differs else "")
        await self._proposer.propose(ChangeNodes(changes=(NodeChange(id=member, status=status),)))
