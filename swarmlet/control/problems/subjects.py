"""Builds the problems of nodes and services, and finds those that were reported."""

from swarmlet.model.objects import Node, Service
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.stacks import stack_of
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView


def node_problem(kind: ProblemKind, node: Node, reason: str, since: int = 0) -> ClusterProblem:
    """A problem of a node. While the node is down, its other problems follow from that."""
    down = ProblemKind.NODE_DOWN
    return ClusterProblem(
        id=kind.id_for(node.id),
        kind=kind,
        object=node.display_name,
        reason=reason,
        since=Instant(since),
        node_ids=(node.id,),
        caused_by=() if kind is down else (down.id_for(node.id),),
    )


def service_problem(
    kind: ProblemKind, service: Service, reason: str, since: int = 0
) -> ClusterProblem:
    """A problem of a service. It continues if the service is created again under its name."""
    name = service.spec.name
    return ClusterProblem(
        id=kind.id_for(name),
        kind=kind,
        object=name,
        reason=reason,
        since=Instant(since),
        stack=stack_of(service.spec),
        service=name,
    )


def open_problem(view: StoreView, ident: str) -> ClusterProblem | None:
    """The problem with this ID, if a notification has reported its beginning but not its end."""
    record = view.reported_problems.get(ident)
    return record.problem if record and not record.ended_at else None
