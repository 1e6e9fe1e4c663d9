"""Detects that other managers, or agents, cannot connect to this manager.

Outgoing connections still work behind a closed firewall or after an address change, so nobody would
notice the fault until this manager leads.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from swarmlet.consensus.interface import Consensus
from swarmlet.errors import LET_THROUGH, SwarmletError
from swarmlet.manager.replica import Replica
from swarmlet.runtime import log
from swarmlet.runtime.polling import poll_until

# Seconds that agents may fail to connect before the leader steps down; many need a while.
TRANSFER_AFTER: Final = 3.0

# Seconds before this manager steps down again: those nodes may be unable to reach any manager.
STEP_DOWN_INTERVAL: Final = 600.0

# Seconds within which a leader that is cut off from the other managers is normally replaced.
REPLACED_WITHIN: Final = 5.0

# Seconds between checks.
CHECK_EVERY: Final = 1.0


# Returns whether a node (by ID) could run tasks; None if its daemon does not answer at an address.
ReadinessProbe = Callable[[str, str], Awaitable[bool | None]]


class ReachabilityMonitor:
    """Tracks whether this manager is reachable. ``has_link`` checks the network interface."""

    def __init__(
        self,
        own_id: str,
        replica: Replica,
        member: Consensus,
        *,
        probe_health: ReadinessProbe,
        has_link: Callable[[], bool],
    ) -> None:
        self.own_id = own_id
        self._probe_health = probe_health
        self.has_link = has_link
        self._replica = replica
        self._member = member
        self._unreached_since: float | None = None
        self._step_down_at = self._last_contact = 0.0

    def can_detect_failures(self) -> bool:
        """Whether the leader can trust its failure detector.

        A leader without contact to a quorum pauses detection, as it is about to be replaced. If it
        is not replaced, detection resumes.
        """
        now = trio.current_time()
        if self._member.has_quorum_contact():
            self._last_contact = now
            return True
        return now - self._last_contact > REPLACED_WITHIN

    def is_active_follower(self, member: str) -> bool:
        """Whether a manager has recently answered this leader's Raft messages."""
        return any(peer.answers for peer in self._member.members() if peer.id == member)

    async def is_alive(self, node_id: str, addr: str) -> bool:
        """Probe whether a silent node is alive and could run tasks; a Raft reply also counts."""
        healthy = await self._probe_health(node_id, addr)
        return self.is_active_follower(node_id) if healthy is None else healthy

    def unreachable_address(self) -> str:
        """This manager's address if others cannot connect to it, otherwise ""."""
        if self._unreached_since is None and self._member.is_dialable():
            return ""
        node = self._replica.view.node(self.own_id)
        return node.manager_addr if node else ""

    def unreachable_managers(self) -> list[str]:
        """The names and addresses of active managers to which this manager cannot connect."""
        undialable = {member.id for member in self._member.members() if not member.dialable} - {
            self.own_id
        }
        nodes = (self._replica.view.node(ident) for ident in sorted(undialable))
        return [f"{node.hostname} ({node.manager_addr})" for node in nodes if node]

    def record(self, *, unreached: bool) -> bool:
        """Record whether agents fail to reach this leader; return whether it should step down."""
        now = trio.current_time()
        if not unreached:
            self._unreached_since = None
            return False
        if self._unreached_since is None:
            self._unreached_since = now
        return now >= max(self._unreached_since + TRANSFER_AFTER, self._step_down_at)

    def reset(self) -> None:
        self._unreached_since = None

    async def step_down(self) -> None:
        self._step_down_at = trio.current_time() + STEP_DOWN_INTERVAL
        try:
            await self._member.transfer_leadership()
        except SwarmletError as exc:
            log.warning("unreachable-leader-cannot-step-down", reason=exc.message)

    async def watch(self) -> None:
        """Log when this manager becomes unreachable and reachable again, until cancelled."""
        while True:
            await poll_until(self.unreachable_address, period=CHECK_EVERY)
            addr = self.unreachable_address()
            log.warning("manager-unreachable", addr=addr, advice=LET_THROUGH)
            await poll_until(lambda: not self.unreachable_address(), period=CHECK_EVERY)
            log.info("manager-reachable-again", addr=addr)
