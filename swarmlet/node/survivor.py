"""Checks that a member has outlived the managers of its cluster, and may enter the restored one."""

from typing import Final

from swarmlet.errors import AlreadyInSwarm
from swarmlet.model.specs import Role
from swarmlet.node import join
from swarmlet.node.membership import Membership

_REFUSAL: Final = "this node is already part of a swarm, {}"


async def require_survivor(membership: Membership, cluster_id: str) -> None:
    """Raise AlreadyInSwarm unless this node is in the given cluster and no manager answers."""
    identity = membership.identity
    # The CA would not do: a rehearsal has it too, and its data must never pass for the newest.
    if identity.cluster_id != cluster_id:
        raise AlreadyInSwarm(
            _REFUSAL.format("and not of the one in the backup"),
            advice="use another machine; or end its tasks and delete its state: swarmlet leave "
            "--force",
        )
    if identity.role is Role.MANAGER and not membership.file.halted_without_state:
        raise AlreadyInSwarm(
            _REFUSAL.format("as a manager with its state, which a restore would delete"),
            advice="to go on from that state without the other managers: swarmlet init "
            "--force-new-cluster; to delete it and this node's stored images, first run swarmlet "
            "leave --force",
        )
    # The node may know managers that are newer than the backup.
    known = [peer.addr for peer in membership.file.managers if peer.id != identity.node_id]
    alive = await join.find_alive(known, identity.ca, cluster_id=cluster_id)
    if alive := alive or membership.agent.session.manager:
        raise AlreadyInSwarm(
            _REFUSAL.format(f"whose manager at {alive} still answers"),
            advice="no restore is needed; if that manager has no quorum, run swarmlet init "
            "--force-new-cluster on it",
        )
