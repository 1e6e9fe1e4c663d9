"""Roles of nodes, and quorum arithmetic: what the loss of one manager would mean.

===========  ========  =============
managers     quorum    may be lost
===========  ========  =============
1            1         0
2            2         0
3            2         1
4            3         1
5            3         2
7            4         3
===========  ========  =============
"""

from collections.abc import Set as AbstractSet
from typing import Final

from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import Node, NodeState
from swarmlet.model.specs import Role
from swarmlet.state.store import StoreView

#: Docker's words (swarmkit's controlapi and raft), matched by clients.
LAST_MANAGER: Final = "attempting to demote the last manager of the swarm"
QUORUM_LOSS: Final = "can't remove member from the raft: this would result in a loss of quorum"
_PRECONDITION: Final = "rpc error: code = FailedPrecondition desc = "


def quorum(managers: int) -> int:
    """How many managers must agree."""
    return managers // 2 + 1


def effective_role(node: Node) -> Role:
    """The role that a node shall act in: a demoted manager acts until Raft has let it go."""
    manager = Role.MANAGER in (node.spec.role, node.role)
    return Role.MANAGER if manager else Role.WORKER


def current_managers(view: StoreView) -> list[Node]:
    """The managers of today: nodes whose certificate says so."""
    return [node for node in view.nodes() if node.role is Role.MANAGER]


def demotion_refusal(view: StoreView, node_id: str, reachable: AbstractSet[str]) -> str | None:
    """Why this manager may not be demoted or removed; None when it may.

    ``reachable`` are the managers that answer the leader, itself included. What counts is the
    cluster without this manager: a dead one may go when the others still have a quorum.
    """
    node = view.node(node_id)
    if node is None or effective_role(node) is not Role.MANAGER:
        return None
    managers = [other for other in view.nodes() if other.spec.role is Role.MANAGER]
    if not any(other.id != node_id for other in managers):
        return LAST_MANAGER
    if node.role is not Role.MANAGER:
        return None  # a promotion taken back: it is no member yet
    rest = [other.id for other in current_managers(view) if other.id != node_id]
    if not rest:
        return LAST_MANAGER
    if sum(other in reachable for other in rest) < quorum(len(rest)):
        return QUORUM_LOSS
    return None


def awaits_promotion(view: StoreView, node_id: str, reachable: AbstractSet[str]) -> bool:
    """Whether this manager may not be demoted now, while another node is becoming a manager."""
    return demotion_refusal(view, node_id, reachable) is not None and any(
        node.spec.role is Role.MANAGER and node.role is Role.WORKER and node.id in reachable
        for node in view.nodes()
    )


def check_demotion(view: StoreView, node_id: str, reachable: AbstractSet[str]) -> None:
    """Raise FailedPrecondition, in Docker's words, if the cluster cannot lose this manager."""
    if reason := demotion_refusal(view, node_id, reachable):
        raise FailedPrecondition(_PRECONDITION + reason)


def check_removal(node: Node, *, force: bool) -> None:
    """Raise FailedPrecondition, in Docker's words, if this node may not be removed."""
    if effective_role(node) is Role.MANAGER:
        raise FailedPrecondition(
            f"{_PRECONDITION}node {node.id} is a cluster manager and is a member of the raft "
            "cluster. It must be demoted to worker before removal"
        )
    if node.status.state is NodeState.READY and not force:
        raise FailedPrecondition(
            f"{_PRECONDITION}node {node.id} is not down and can't be removed",
            advice="run swarmlet leave on the node, then wait until swarmlet node ls shows it "
            "as Down; --force removes the node at once, and its containers stop",
        )
