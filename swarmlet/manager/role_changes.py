"""Promotions and demotions: checks them, and keeps Raft's voters in line with the nodes' roles.

A promoted node starts its own Raft member and asks the leader for a vote. A demoted one is taken
out of Raft first, and only then becomes a worker. :mod:`swarmlet.control.roles` decides.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.consensus.interface import Consensus, NotLeader
from swarmlet.control import roles
from swarmlet.errors import (
    FailedPrecondition,
    InvalidInput,
    NotAllowed,
    SwarmletError,
    Unavailable,
)
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import Replica
from swarmlet.model import capabilities
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Role
from swarmlet.rpc.calls import CheckRoleRequest
from swarmlet.runtime import log
from swarmlet.runtime.clock import WallClock
from swarmlet.state.commands import AnyCommand, ChangeNodes, NodeChange, PutNode, encode

#: Seconds for a new member to catch up and become a voter.
CATCH_UP_TIMEOUT: Final = 30.0

# Timeout for voters to answer before one is removed; the leader pings four times a second.
ANSWER_TIMEOUT: Final = 1.5

#: Seconds for which a request waits for a promotion or demotion that it depends on.
ROLE_CHANGE_TIMEOUT: Final = 10.0

# Seconds between polls of Raft's members, and between retries of a removal.
CHECK_EVERY: Final = 0.02
RETRY: Final = 1.0


class RoleChanger:
    """Promotes and demotes nodes. On the leader, ``formats`` returns each node's newest format."""

    def __init__(
        self, replica: Replica, consensus: Consensus, proposer: Proposer, *, now: WallClock
    ) -> None:
        self.formats: Callable[[], Mapping[str, int]] = dict
        self._replica = replica
        self._consensus = consensus
        self._proposer = proposer
        self._now = now
        # Held from reading the voters until their change is committed.
        self._lock = trio.Lock()
        self._catching_up: dict[str, trio.CancelScope] = {}

    def voters(self) -> list[str]:
        return [member.id for member in self._consensus.members() if member.voter]

    async def check(self, node_id: str, role: Role) -> None:
        """Refuse a role that a node cannot get now. Raises FailedPrecondition, or InvalidInput."""
        if self._replica.view.supports(capabilities.ROLE_CHECKS):
            request = CheckRoleRequest(node_id=node_id, role=role)
            if await self._proposer.ask_leader(request, seconds=2 * ROLE_CHANGE_TIMEOUT):
                return
        await self.check_here(node_id, role)

    async def check_here(self, node_id: str, role: Role) -> None:
        """Refuse an unsafe role change by this manager's own state, without calling the leader."""
        if role is Role.WORKER:
            await self._check_demotion(node_id)
        elif node := self._replica.view.node(node_id):
            roles.check_promotion(node)
            if reads := self.formats().get(node_id):
                self.require_log_format(reads, f"node {node.hostname}")

    async def _check_demotion(self, node_id: str) -> None:
        """Refuse a demotion unless the remaining voters form a quorum within a timeout."""
        started_at = trio.current_time()
        while True:
            view = self._replica.view
            voters = self.voters()
            answering = self._members_answering(started_at)
            refusal = roles.demotion_refusal(view, node_id, voters, answering)
            if refusal is None:
                return
            limit = ROLE_CHANGE_TIMEOUT if roles.awaits_promotion(view, voters) else ANSWER_TIMEOUT
            if trio.current_time() >= started_at + limit:
                raise refusal
            await trio.sleep(CHECK_EVERY)

    def _members_answering(self, since: float) -> set[str]:
        """The members that have answered since a time; on a follower, the connected ones."""
        members = self._consensus.members()
        if self._consensus.leadership.is_leader:
            answering = {member.id for member in members if member.answered_at >= since}
            return answering.difference(self._consensus.regressed_members())
        return {
            member.id
            for member in members
            if member.reachable
            and (node := self._replica.view.node(member.id))
            and node.status.state is NodeState.READY
        }

    def is_complete(self, node_id: str, role: Role) -> bool:
        """Whether a node has a role both in the state and in Raft's committed configuration."""
        node = self._replica.view.node(node_id)
        if node is None or roles.effective_role(node) is not role:
            return False
        votes = any(m.id == node_id and m.voter and m.committed for m in self._consensus.members())
        return role is Role.WORKER or votes

    def require_log_format(self, reads: int, subject: str = "this node") -> None:
        """Refuse a manager that cannot read the log: it would stop at once. Raises InvalidInput."""
        written = self._replica.view.format
        if reads < written:
            raise InvalidInput(
                f"the managers write format {written}, but {subject} reads only up to format "
                f"{reads}",
                advice=f"install the version of swarmlet that the managers run on {subject}",
            )

    # The rest runs on the leader.

    def require_leader(self) -> None:
        leadership = self._consensus.leadership
        if not leadership.is_leader:
            raise NotLeader(leadership.leader)

    async def _commit(self, *commands: AnyCommand) -> None:
        """Commit commands as the leader, without forwarding them. Raises NotLeader."""
        await self._consensus.propose(encode(commands, self._now(), self._replica.view.format))

    async def add_voter(self, node_id: str, addr: str) -> None:
        """Record a new manager's address, let it catch up, and make it a voter."""
        async with self._lock:
            if not roles.is_to_manage(self._replica.view, node_id):
                raise NotAllowed(f"node {node_id} was demoted")
            change = NodeChange(id=node_id, manager_addr=addr, role=Role.MANAGER)
            try:
                with trio.move_on_after(CATCH_UP_TIMEOUT) as self._catching_up[node_id]:
                    await self._commit(ChangeNodes(changes=(change,)))
                    await self._consensus.add_member(node_id)
                    await self._commit()  # an earlier try may have left its entry uncommitted
                    log.info("member-added", node=node_id, addr=addr)
                    return
            finally:
                del self._catching_up[node_id]
        raise Unavailable(
            "the new manager did not catch up in time", advice="look at the log of that manager"
        )

    async def remove_voter(self, node_id: str) -> None:
        """Remove a member from Raft and wait for the commit.

        Raises FailedPrecondition or NotLeader.
        """
        async with self._lock:
            await self._require_removable(node_id)
            await self._consensus.remove_member(node_id)
            await self._commit()

    async def _require_removable(self, node_id: str) -> None:
        self.require_leader()
        voters = self.voters()
        if voters == [node_id]:
            raise FailedPrecondition("attempting to remove the last manager of the swarm")
        if node_id in voters:
            await self._require_quorum([voter for voter in voters if voter != node_id])

    async def _require_quorum(self, voters: list[str]) -> None:
        """Wait for fresh answers from a majority of these voters. Raises FailedPrecondition."""
        started_at = trio.current_time()
        while not roles.has_quorum(voters, self._members_answering(started_at)):
            if trio.current_time() >= started_at + ANSWER_TIMEOUT:
                raise FailedPrecondition(roles.QUORUM_LOSS)
            await trio.sleep(CHECK_EVERY)
            self.require_leader()

    async def reconcile(self) -> None:
        """Complete each demotion once the remaining managers have a quorum, until cancelled."""
        last_errors: dict[str, str] = {}
        with self._replica.watch(lambda _, change: change.nodes) as watch:
            while True:
                await watch.wait()
                change, reset = watch.take()
                view = self._replica.view
                if view.cluster is None or not (reset or change.nodes or last_errors):
                    continue
                changed = [node.id for node in view.nodes()] if reset else change.nodes
                errors: dict[str, str] = {}
                for node_id in roles.to_demote(view, [*changed, *last_errors], self.voters()):
                    try:
                        await self.complete_demotion(node_id)
                    except SwarmletError as exc:
                        errors[node_id] = exc.message
                        if last_errors.get(node_id) != exc.message:
                            log.warning("member-not-removed", node=node_id, reason=exc.message)
                if last_errors := errors:
                    await trio.sleep(RETRY)
                    watch.wake()

    async def complete_demotion(self, node_id: str) -> None:
        """Take a demoted node out of Raft, and record that it is a worker. Raises SwarmletError."""
        with suppress(KeyError):
            self._catching_up[node_id].cancel()
        async with self._lock:
            view = self._replica.view
            if roles.is_to_manage(view, node_id):
                return  # promoted again meanwhile
            node = view.node(node_id)
            if node and self.voters() == [node_id] and not roles.awaits_promotion(view, [node_id]):
                # Concurrent demotions each relied on the other manager staying.
                kept = replace(node, spec=replace(node.spec, role=Role.MANAGER))
                await self._commit(PutNode(node=kept, expect=node.version))
                log.warning("demotion-reverted", node=node_id, reason=roles.LAST_MANAGER)
                return
            await self._require_removable(node_id)
            if roles.is_to_manage(self._replica.view, node_id):
                return  # promoted again during the wait for a quorum
            await self._consensus.remove_member(node_id)
            change = NodeChange(id=node_id, role=Role.WORKER, manager_addr="")
            await self._commit(ChangeNodes(changes=(change,)))
            log.info("member-removed", node=node_id)
