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

from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from typing import Final

from swarmlet.errors import FailedPrecondition, Unavailable
from swarmlet.model.objects import Node, NodeState
from swarmlet.model.specs import Role
from swarmlet.state.store import StoreView

#: Docker's messages (swarmkit's controlapi and raft), which clients match.
LAST_MANAGER: Final = "attempting to demote the last manager of the swarm"
QUORUM_LOSS: Final = "can't remove member from the raft: this would result in a loss of quorum"
_PRECONDITION: Final = "rpc error: code = FailedPrecondition desc = "


def quorum(managers: int) -> int:
    return managers // 2 + 1


def effective_role(node: Node) -> Role:
    """The role that a node acts in: a demoted manager stays one until it has left Raft."""
    manager = Role.MANAGER in (node.spec.role, node.role)
    return Role.MANAGER if manager else Role.WORKER


def is_to_manage(view: StoreView, node_id: str) -> bool:
    """Whether a node's spec asks for the manager role."""
    node = view.node(node_id)
    return node is not None and node.spec.role is Role.MANAGER


def has_quorum(voters: Collection[str], answering: AbstractSet[str]) -> bool:
    return len(answering & set(voters)) >= quorum(len(voters))


def demotion_refusal(
    view: StoreView, node_id: str, voters: Collection[str], answering: AbstractSet[str]
) -> FailedPrecondition | None:
    """Docker's error if demoting this manager would lose the quorum or the last manager.

    Only Raft's remaining voters count: not this one, none that is being demoted, and no node that
    is only being promoted. A dead manager may be demoted if the others still have a quorum.
    """
    if node_id not in voters:
        return None
    staying = [voter for voter in voters if voter != node_id and is_to_manage(view, voter)]
    if not staying:
        advice = "first make another node a manager: swarmlet node promote NODE"
        return FailedPrecondition(_PRECONDITION + LAST_MANAGER, advice=advice)
    if has_quorum(staying, answering):
        return None
    silent_nodes = (view.node(voter) for voter in staying if voter not in answering)
    silent = [node.hostname for node in silent_nodes if node is not None]
    advice = f"first start or demote the managers that do not answer: {', '.join(silent)}"
    return FailedPrecondition(_PRECONDITION + QUORUM_LOSS, advice=advice)


def awaits_promotion(view: StoreView, voters: Collection[str]) -> bool:
    """Whether some ready node is to become a manager and is not a voter yet."""
    return any(
        node.spec.role is Role.MANAGER
        and node.id not in voters
        and node.status.state is NodeState.READY
        for node in view.nodes()
    )


def to_demote(view: StoreView, changed: Iterable[str], voters: Iterable[str]) -> list[str]:
    """The voters, and managers among the changed nodes, whose spec no longer says manager."""
    managers = [node.id for node in map(view.node, changed) if node and node.role is Role.MANAGER]
    return sorted({ident for ident in (*managers, *voters) if not is_to_manage(view, ident)})


def check_promotion(node: Node) -> None:
    if node.behind_nat:
        raise FailedPrecondition(
            f"{_PRECONDITION}node {node.display_name} is behind NAT and cannot become a "
            "manager: all nodes must be able to connect to a manager",
            advice="promote another node; or forward the node's ports on its router, and join it "
            "again with --advertise-addr and the router's address",
        )
    if node.role is Role.WORKER and node.status.state is NodeState.DOWN:
        raise FailedPrecondition(
            f"{_PRECONDITION}node {node.display_name} is down and cannot become a manager",
            advice="start it, and promote it when swarmlet node ls shows it as Ready",
        )


def role_change_pending(name: str, role: Role, seconds: float) -> Unavailable:
    """The error for a promotion or demotion that was accepted, and is not complete."""
    cause = "the other managers must have a quorum without it"
    undo = "promote"
    if role is Role.MANAGER:
        cause = f"see swarmlet status, or open the port of {name} (2377/tcp by default) both ways"
        undo = "demote"
    return Unavailable(
        f"node {name} has not become a {role} within {seconds:g} s; the cluster keeps trying",
        advice=f"{cause}; swarmlet node {undo} {name} takes the change back",
    )


def check_removal(node: Node, *, force: bool) -> None:
    """Raise FailedPrecondition, with Docker's message, if this node may not be removed."""
    if effective_role(node) is Role.MANAGER:
        raise FailedPrecondition(
            f"{_PRECONDITION}node {node.id} is a cluster manager and is a member of the raft "
            "cluster. It must be demoted to worker before removal",
            advice="swarmlet node rm demotes a manager once it is Down; to take out one that runs: "
            f"swarmlet node rm --uninstall {node.display_name}",
        )
    if node.status.state is NodeState.READY and not force:
        raise FailedPrecondition(
            f"{_PRECONDITION}node {node.id} is not down and can't be removed",
            advice=f"swarmlet node rm --uninstall {node.display_name} takes it out; or run "
            "swarmlet leave on it first; --force removes it at once, and its containers stop",
        )
