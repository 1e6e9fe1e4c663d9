"""Sends nodes the leader's log position, and stops a manager whose state was rolled back.

:mod:`swarmlet.model.lineage` decides; docs/design/consensus.md has the reasons.
"""

import hmac
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final, NoReturn

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.consensus.core.replication import generation_of
from swarmlet.consensus.interface import Consensus
from swarmlet.errors import OlderLeader, RolledBack, SwarmletError
from swarmlet.manager.replica import Replica
from swarmlet.model import capabilities, ids
from swarmlet.model.lineage import Descent, Epoch, LeaderPosition, judge_descent
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import log
from swarmlet.runtime.clock import Rng, WallClock
from swarmlet.state.commands import BeginEpoch, encode

# Timeout for nodes to report their position. A node that is off delays a sole manager this long.
ANSWER_TIMEOUT: Final = 0.5

# Fetches the last leader position that a node has seen. Raises SwarmletError.
PositionReader = Callable[[Peer], Awaitable[LeaderPosition | None]]


class LaterStateKnown(RolledBack):
    """A node has seen a later state, at ``position``, than this manager has."""

    def __init__(self, node: str, position: LeaderPosition) -> None:
        super().__init__(
            f"node {node} has obeyed a later state of the cluster, which this manager lacks: "
            "the state directory of this manager was replaced by an older copy"
        )
        self.position = position


class LineageGuard:
    """Detects that this manager's state was rolled back. ``barrier`` updates the replica."""

    def __init__(
        self,
        replica: Replica,
        member: Consensus,
        *,
        barrier: Callable[[], Awaitable[None]],
        now: WallClock,
        rng: Rng,
    ) -> None:
        self._replica = replica
        self._member = member
        self._barrier = barrier
        self._now = now
        self._rng = rng
        self._led_term = -1
        self._position: LeaderPosition | None = None
        self._rolled_back: LaterStateKnown | None = None
        self._rollback_detected = trio.Event()
        self._warned: set[str] = set()

    async def watch(self) -> NoReturn:
        """Raise LaterStateKnown once a node has shown that this manager was rolled back."""
        await self._rollback_detected.wait()
        assert self._rolled_back is not None
        raise self._rolled_back

    async def begin_epoch(self, term: int, after: int) -> None:
        """Commit a random ID for this leadership if the log format allows. Raises SwarmletError."""
        view = self._replica.view
        if view.supports(capabilities.EPOCHS):
            command = BeginEpoch(epoch=Epoch(ids.new_id(self._rng), after))
            # Not forwarded: another leader has an epoch of its own.
            await self._member.propose(encode((command,), self._now(), view.format))
        self._led_term = term
        self._position = None

    async def await_format(self) -> None:
        """Wait until the log format supports leadership IDs (epochs), then commit the first one."""
        with self._replica.watch() as watch, suppress(SwarmletError):  # the leadership is over
            while not self._replica.view.supports(capabilities.EPOCHS):
                watch.take()
                await watch.wait()
            if not self._replica.view.epochs:
                await self.begin_epoch(self._led_term, self._replica.view.index)

    def position(self) -> LeaderPosition | None:
        """The signed log position to send to nodes; frozen once this leader's term is over."""
        view = self._replica.view
        if self._position is not None and self._position.index == view.index:
            return self._position
        if view.cluster is not None and self._member.statistics().term == self._led_term:
            position = LeaderPosition(
                generation=generation_of(self._led_term),
                epoch=view.epochs[-1].id if view.epochs else "",
                index=view.index,
                voters=self._voter_ids(),
            )
            signature = _position_signature(position, view.cluster.root_ca.key)
            self._position = replace(position, signature=signature)
        return self._position

    async def require_descent(self, node_id: str, position: LeaderPosition | None) -> None:
        """Refuse a node that has seen a leader's log position which this manager's history lacks.

        Raises OlderLeader, or Unavailable while no quorum confirms this state.
        """
        if self._rolled_back is not None:
            raise OlderLeader
        if position is None or self._judge(position) is Descent.CONTINUES:
            return
        await self._barrier()  # a deposed leader, or a follower, may only be behind
        descent = self._judge(position)
        if descent is Descent.CONTINUES:
            return
        node = self._replica.view.node(node_id)
        name = (node and node.hostname) or node_id
        if descent is Descent.ROLLED_BACK and self._is_genuine(position):
            self._rolled_back = LaterStateKnown(name, position)
            self._rollback_detected.set()
        elif node is not None and node_id not in self._warned:
            self._warned.add(node_id)
            log.error("node-knows-diverged-state", node=name, advice="run swarmlet doctor there")
        raise OlderLeader

    async def compare_with(self, nodes: Iterable[Peer], read: PositionReader) -> None:
        """Detect a rollback of this manager: check the log position that each node last saw."""

        async def check(node: Peer) -> None:
            with suppress(SwarmletError):
                await self.require_descent(node.id, await read(node))

        with trio.move_on_after(ANSWER_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    nursery.start_soon(check, node)

    def _voter_ids(self) -> tuple[str, ...]:
        return tuple(member.id for member in self._member.members() if member.voter)

    def _judge(self, position: LeaderPosition) -> Descent:
        view = self._replica.view
        return judge_descent(
            position,
            generation=generation_of(self._member.leadership.term),
            epochs=view.epochs,
            index=view.index,
            voters=self._voter_ids(),
            known_voters=[voter for voter in position.voters if view.node(voter)],
        )

    def _is_genuine(self, position: LeaderPosition) -> bool:
        """Whether a manager signed a log position; a forged one could stop the managers."""
        cluster = self._replica.view.cluster
        authorities = (cluster.root_ca, cluster.issuer) if cluster else ()
        return any(
            hmac.compare_digest(position.signature, _position_signature(position, authority.key))
            for authority in authorities
        )


def _position_signature(position: LeaderPosition, key: str) -> bytes:
    fields = (position.generation, position.epoch, position.index, position.voters)
    return hmac.digest(key.encode(), msgspec.msgpack.encode(fields), "sha256")[:16]
