"""Checks that all managers hold the same state; one that differs drops its state and rejoins.

Managers apply the same log, so a difference means a fault in the software, memory or disk.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.errors import SwarmletError
from swarmlet.manager.membership import MembershipServer
from swarmlet.manager.proposer import ManagerConnectionPool, Proposer
from swarmlet.manager.replica import Replica
from swarmlet.model import capabilities, causes, older_texts
from swarmlet.model.objects import STATE_DIFFERS, NodeCause, NodeState
from swarmlet.model.since import knows
from swarmlet.rpc.calls import DigestRequest, DigestResponse, ResetStateRequest
from swarmlet.runtime import log
from swarmlet.runtime.polling import coarse_deadline
from swarmlet.state.commands import ChangeNodes, NodeChange

# Seconds between comparisons, plus this multiple of the time that the last digest took.
INTERVAL: Final = 10.0
REST_FACTOR: Final = 10

# Timeout in seconds for a manager to apply an entry and return its digest.
ANSWER_TIMEOUT: Final = 10.0


class Divergence(NamedTuple):
    """The managers whose state differs from the majority's or, without a majority, the leader's."""

    diverged: frozenset[str]
    has_majority: bool


def find_divergence(digests: Mapping[str, bytes], leader: str, *, voters: int) -> Divergence:
    """Find the managers whose digest differs. ``voters`` includes those that sent no digest."""
    common, count = Counter(digests.values()).most_common(1)[0]
    has_majority = 2 * count > voters
    expected = common if has_majority else digests[leader]
    return Divergence(
        frozenset(m for m, member_digest in digests.items() if member_digest != expected),
        has_majority,
    )


class ConsistencyChecker:
    """Compares the managers' digests. ``reads`` returns each connected node's newest format."""

    def __init__(
        self,
        own_id: str,
        replica: Replica,
        proposer: Proposer,
        members: MembershipServer,
        pool: ManagerConnectionPool,
        *,
        reads: Callable[[], Mapping[str, int]],
    ) -> None:
        self._own_id = own_id
        self._replica = replica
        self._proposer = proposer
        self._members = members
        self._pool = pool
        self._reads = reads
        # The log index and the other managers of the last complete comparison.
        self._compared: tuple[int, set[str]] = (0, set())
        self._digest_time = 0.0
        self._resynced_members: set[str] = set()

    async def run(self) -> None:
        while True:
            await trio.sleep_until(coarse_deadline(INTERVAL + REST_FACTOR * self._digest_time))
            try:
                await self._compare()
            except SwarmletError as exc:
                log.info("consistency-check-failed", reason=exc.message)

    async def _compare(self) -> None:
        voters = self._members.roles.voters()
        reads = self._reads()
        others = {
            m
            for m in voters
            if m != self._own_id and knows(reads.get(m, 0), capabilities.STATE_COMPARISON)
        }
        if not others or (self._replica.view.index, others) == self._compared:
            return
        await self._proposer.propose_checkpoint()
        checkpoint = self._replica.take_checkpoint()
        if checkpoint is None:
            return
        index, compute = checkpoint
        started_at = trio.current_time()
        digests = {self._own_id: await trio.to_thread.run_sync(compute)}
        self._digest_time = trio.current_time() - started_at
        async with trio.open_nursery() as nursery:
            for other in sorted(others):
                nursery.start_soon(self._fetch_digest, other, index, digests)
        divergence = find_divergence(digests, self._own_id, voters=len(voters))
        await self._resolve(digests, divergence)
        pending = divergence.has_majority and divergence.diverged - self._resynced_members
        if len(digests) == len(others) + 1 and not pending:
            self._compared = index, others

    async def _fetch_digest(self, member: str, index: int, digests: dict[str, bytes]) -> None:
        with trio.move_on_after(ANSWER_TIMEOUT):
            try:
                answer = await self._pool.call(member, DigestRequest(index=index))
            except SwarmletError:
                return  # retried in the next comparison
            if isinstance(answer, DigestResponse) and answer.digest:
                digests[member] = answer.digest

    async def _resolve(self, digests: Mapping[str, bytes], divergence: Divergence) -> None:
        """Record which managers differ, and reset their state if a majority agrees."""
        for member in digests:
            await self._record_divergence(member, differs=member in divergence.diverged)
        if not divergence.has_majority:
            return
        if self._own_id in divergence.diverged:
            await self._members.step_down()
            return
        for member in divergence.diverged - self._resynced_members:
            with trio.move_on_after(ANSWER_TIMEOUT):
                await self._pool.call(member, ResetStateRequest())
                self._resynced_members.add(member)  # only once: the fault may recur

    async def _record_divergence(self, member: str, *, differs: bool) -> None:
        node = self._replica.view.node(member)
        if node is None or node.status.state is not NodeState.READY:
            return
        if differs is (causes.of_node(node.status) is NodeCause.STATE_DIFFERS):
            return
        if differs:
            log.error("manager-state-differs", node=member, hostname=node.hostname)
            message = STATE_DIFFERS
            if not self._replica.view.supports(capabilities.CAUSES):
                # Only the message is stored. If it were not recognised, it would never be cleared.
                message = older_texts.STATE_DIFFERS_MESSAGE
            status = replace(node.status, cause=NodeCause.STATE_DIFFERS, message=message)
        else:
            status = replace(node.status, cause=None, message="")
        await self._proposer.propose(ChangeNodes(changes=(NodeChange(id=member, status=status),)))
