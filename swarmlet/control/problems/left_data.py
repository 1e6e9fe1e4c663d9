"""The problem of a service that runs without the data that an earlier task has written."""

from msgspec.structs import replace

from swarmlet.control.problems.subjects import service_problem
from swarmlet.control.volumes.left_data import LeftData
from swarmlet.model.objects import NodeState
from swarmlet.model.paths import name_some
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.volumes import labels
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView


def left_data_problem(view: StoreView, left: LeftData) -> ClusterProblem:
    left_on = name_some([_with_state(view, node_id) for node_id in left.left_on])
    used_on = name_some([node_name(view, node_id) for node_id in left.used_on])
    service_name = left.service.spec.name
    reason = (
        f"its task did not follow the volume, and has written to another one of that name; "
        f"the data that it uses is on {used_on}, and the other data on {left_on}"
    )
    return replace(
        service_problem(ProblemKind.DATA_LEFT_BEHIND, left.service, reason, name=left.name),
        headline=f"{service_name} has left data of volume {left.name} behind",
        advice=_ways_out(view, left),
        caused_by=tuple(map(ProblemKind.NODE_DOWN.id_for, left.left_on)),
    )


def _with_state(view: StoreView, node_id: str) -> str:
    """A node's name, followed by the reason if it takes no tasks: ``node2 (down)``."""
    node = view.node(node_id)
    name = node_name(view, node_id)
    if node is None or node.schedulable:
        return name
    if node.status.state is not NodeState.READY:
        return f"{name} ({node.status.state})"
    if node.is_shutting_down:
        return f"{name} (shutting down)"
    return f"{name} (availability {node.spec.availability})"


def _ways_out(view: StoreView, left: LeftData) -> str:
    name = left.name
    # The uses are recorded in their order, so this is the newest of the data that was left.
    newest = [use.node_id for use in view.volume_uses[name] if use.node_id in left.left_on][-1]
    node = node_name(view, newest)
    group = view.volumes.get(name)
    if group and left.service.spec.name in group.apart:
        # A move or a removal would act on the data of the services that stay with the volume.
        return (
            f"to go back to the data on {node}, let the service's constraints allow only {node}; "
            f"to go on with its own volume, set the service label {labels.POLICY.name} to none"
        )
    ways = []
    if len(left.used_on) == 1:  # else the command would gather all replicas on that node
        ways.append(
            f"to go back to the data on {node} once that node is active, and set the present data "
            f"aside: swarmlet volume move {name} {node} --from {node} --force"
        )
    ways.append(f"to delete the data on {node}: swarmlet volume rm --node {node} {name}")
    if group is None:
        ways.append(f"for a cache, set the service label {labels.POLICY.name} to none")
    return "; ".join(ways)
