"""How a node goes: what refuses it, and the order in which it lets go."""

from collections.abc import Sequence
from typing import Final, NoReturn

import structlog
import trio

from swarmlet.api import wording
from swarmlet.api.backend import ManagerHealth
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.node.managing import RoleManager
from swarmlet.node.membership import Membership
from swarmlet.rpc.core.messages import GoodbyeReason

log = structlog.get_logger()

#: Seconds for the other managers to go on without this one.
MEMBER_TIMEOUT: Final = 5.0


async def wait_for_demotion(manager_role: RoleManager) -> None:
    """Wait for a demotion that is under way: as a worker the node may go."""
    if manager_role.is_demoted():
        with trio.move_on_after(MEMBER_TIMEOUT):
            await manager_role.manager_gone.wait()


def refuse_manager(managers: Sequence[ManagerHealth]) -> NoReturn:
    """Refuse to leave without force on a manager, one of these. Raises Unavailable.

    The words are the Engine API's.
    """
    text = wording.LEAVING_MANAGER
    if len(managers) <= 1:
        text += (
            "Removing the last manager erases all current state of the swarm. "
            "Use `--force` to ignore this message."
        )
        advice = (
            "to keep the state, first make another node a manager (swarmlet node promote NODE, "
            "or join with the token of swarmlet join-token manager), and demote this node there"
        )
    else:
        reachable = sum(1 for manager in managers if manager.reachable)
        text += (
            f"Removing this node leaves {reachable - 1} managers out of {len(managers)}. "
            "The only way to restore a swarm that has lost consensus is to reinitialize it with "
            "`--force-new-cluster`. Use `--force` to suppress this message."
        )
        advice = "demote this node first: swarmlet node demote NODE"
    raise Unavailable(text, advice=advice)


async def leave_cluster(membership: Membership, *, notify_managers: bool = True) -> None:
    """Let the cluster go on without this node, then stop its tasks. Never fails, never hangs.

    One that it does not have, as another machine is that node, has ``notify_managers`` off: it says
    nothing.
    """
    with trio.move_on_after(MEMBER_TIMEOUT):
        try:
            await membership.role_manager.leave_raft()
        except SwarmletError as exc:
            log.warning("left-as-raft-member", reason=exc.message)
    await membership.send_goodbye(GoodbyeReason.LEAVE)
    await membership.agent.tear_down(notify_managers=notify_managers)
