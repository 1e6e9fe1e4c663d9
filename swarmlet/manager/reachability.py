"""Whether others get through to this manager: managers by Raft, agents while it leads.

Its own connections to them say nothing of that. A firewall that is closed here, or an address that
this machine does not have any more, leaves those as they are, and nobody else notices either until
this manager leads.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import structlog
import trio

from swarmlet.consensus.interface import Consensus
from swarmlet.errors import LET_THROUGH, SwarmletError
from swarmlet.manager.replica import Replica
from swarmlet.runtime.polling import poll_until

log = structlog.get_logger()

#: Seconds for which nodes may fail to get through before another manager leads. All agents look for
#: a new leader at the same time, and many take longer.
TRANSFER_AFTER: Final = 3.0

#: Seconds until this manager gives way again: it may be that those nodes get through to none.
GIVE_WAY_AGAIN: Final = 600.0

#: Seconds in which a leader is replaced that lost touch with the other managers, if it can be.
REPLACED_WITHIN: Final = 5.0

#: Seconds between two looks.
LOOK_EVERY: Final = 1.0


#: Whether a node (identifier) could run tasks; None if its daemon does not answer at an address.
ReadinessProbe = Callable[[str, str], Awaitable[bool | None]]


class ReachabilityMonitor:
    """What this manager knows of it.

    ``linked`` says whether this machine's network interface has a link.
    """

    def __init__(
        self,
        own_id: str,
        replica: Replica,
        member: Consensus,
        *,
        probe_health: ReadinessProbe,
        has_link: Callable[[], bool],
    ) -> None:
        self.me = own_id
        self._finds_fit = probe_health
        self.linked = has_link
        self._replica = replica
        self._member = member
        self._unreached_since: float | None = None
        self._step_down_at = self._last_contact = 0.0

    def can_detect_failures(self) -> bool:
        """Whether a node that this leader does not hear may be silent itself.

        A leader that the other managers do not get through to is about to be replaced. If it is
        not, somebody must find the dead.
        """
        now = trio.current_time()
        if self._member.has_quorum_contact():
            self._last_contact = now
            return True
        return now - self._last_contact > REPLACED_WITHIN

    def is_active_follower(self, member: str) -> bool:
        """Whether a manager has answered this leader by Raft a moment ago."""
        return any(peer.answers for peer in self._member.members() if peer.id == member)

    async def is_alive(self, node_id: str, addr: str) -> bool:
        """Whether a node that the leader does not hear lives, and could run tasks.

        A manager that nobody can dial may still answer by Raft.
        """
        fit = await self._finds_fit(node_id, addr)
        return self.is_active_follower(node_id) if fit is None else fit

    def unreachable_address(self) -> str:
        """The address at which others do not get through to this manager; "" where they do."""
        if self._unreached_since is None and self._member.is_dialable():
            return ""
        node = self._replica.view.node(self.me)
        return node.manager_addr if node else ""

    def unreachable_managers(self) -> list[str]:
        """Other managers that take part, and that this one cannot dial."""
        missed = {member.id for member in self._member.members() if not member.dialable} - {self.me}
        nodes = (self._replica.view.node(ident) for ident in sorted(missed))
        return [f"{node.hostname} ({node.manager_addr})" for node in nodes if node]

    def record(self, *, unreached: bool) -> bool:
        """Take what the failure detector found; return whether another manager should lead."""
        now = trio.current_time()
        if not unreached:
            self._unreached_since = None
            return False
        if self._unreached_since is None:
            self._unreached_since = now
        return now >= max(self._unreached_since + TRANSFER_AFTER, self._step_down_at)

    def reset(self) -> None:
        """This manager does not lead any more: what its failure detector found is over."""
        self._unreached_since = None

    async def step_down(self) -> None:
        """Let another manager lead, if there is one that can."""
        self._step_down_at = trio.current_time() + GIVE_WAY_AGAIN
        try:
            await self._member.transfer_leadership()
        except SwarmletError as exc:
            log.warning("unreachable-leader-cannot-step-down", reason=exc.message)

    async def watch(self) -> None:
        """Log when it begins and when it ends, until cancelled."""
        while True:
            await poll_until(self.unreachable_address, period=LOOK_EVERY)
            addr = self.unreachable_address()
            log.warning("manager-unreachable", addr=addr, advice=LET_THROUGH)
            await poll_until(lambda: not self.unreachable_address(), period=LOOK_EVERY)
            log.info("manager-reachable-again", addr=addr)
