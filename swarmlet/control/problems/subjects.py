"""Builds the problems of nodes and services, and finds those that were reported."""

from msgspec.structs import replace

from swarmlet.model.objects import Node, Service
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.specs import stack_of
from swarmlet.state.store import StoreView


def fault_id(kind: ProblemKind, node_id: str, fault: str) -> str:
    """The ID under which a node's fault appears in the list of problems."""
    return kind.id_for(f"{node_id}/{fault}")


def node_problem(kind: ProblemKind, node: Node, reason: str, since: int = 0) -> ClusterProblem:
    """A problem of a node. While the node is down, its other problems follow from that."""
    down = ProblemKind.NODE_DOWN
    return replace(
        ClusterProblem.of(kind, node.display_name, reason, since),
        id=kind.id_for(node.id),
        node_ids=(node.id,),
        caused_by=() if kind is down else (down.id_for(node.id),),
    )


def service_problem(
    kind: ProblemKind, service: Service, reason: str, since: int = 0, *, name: str = ""
) -> ClusterProblem:
    """A problem of a service, or of its part ``name``. It is keyed by name, not by service ID."""
    problem = ClusterProblem.of(kind, name or service.spec.name, reason, since)
    return replace(problem, stack=stack_of(service.spec), service=service.spec.name)


def open_problem(view: StoreView, ident: str) -> ClusterProblem | None:
    """The problem with this ID, if a notification has reported its beginning but not its end."""
    record = view.reported_problems.get(ident)
    return record.problem if record and not record.ended_at else None
