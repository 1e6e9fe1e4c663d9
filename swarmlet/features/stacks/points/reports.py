"""Describes points in replies, and admits the data's part of a rollback."""

from collections.abc import Iterable, Mapping

from swarmlet.api.access import policy
from swarmlet.api.access.permissions import require_permission
from swarmlet.api.handler import ApiCall
from swarmlet.api.routing import OPERATE
from swarmlet.control.access.denials import StackScope
from swarmlet.control.access.volumes import operation_denials
from swarmlet.control.stacks.points.keeping import point_for
from swarmlet.control.stacks.points.restores import restores_to
from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities
from swarmlet.model.api.return_points import PointReport
from swarmlet.model.return_points import DataReturn, PointState, ReturnPoint
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.state.store import StoreView


def describe(point: ReturnPoint) -> PointReport:
    return _report(point, (each.name for each in point.volumes), point.missing)


def _report(point: ReturnPoint, volumes: Iterable[str], missing: Mapping[str, str]) -> PointReport:
    return PointReport(
        id=point.id,
        at=point.at,
        until=point.until,
        is_taken=point.state is PointState.READY,
        volumes=tuple(sorted(name for name in volumes if not is_anchor(name))),
        missing={name: why for name, why in missing.items() if not is_anchor(name)},
    )


def point_before(view: StoreView, version: Deployment | None) -> PointReport | None:
    point = view.return_points.get(version.point_id) if version else None
    return describe(point) if point and point.state is not PointState.DROPPED else None


def admit_return(call: ApiCall, target: int) -> tuple[DataReturn, PointReport]:
    """What a rollback to a version would do to the data. Raises SwarmletError."""
    require_permission(call.caller, OPERATE)  # as for each restore that replaces data
    view = call.unfiltered.view()
    stack = call.params["name"]
    view.require(capabilities.RETURN_POINTS)
    for node in view.nodes():
        if node.lacks(capabilities.RETURN_POINTS):
            raise FailedPrecondition(
                f"node {node.display_name} runs an older release of swarmlet, which "
                + capabilities.RETURN_POINTS.lack,
                advice="run swarmlet upgrade",
            )
    point = point_for(view, stack, target)
    restores = restores_to(view, point, "")
    if not restores.groups:
        raise FailedPrecondition(
            f"no volume of {stack} can return to the time of version {target}: "
            + "; ".join(f"{name}: {reason}" for name, reason in restores.staying.items()),
            advice="swarmlet volume restore brings a volume back from its backups",
        )
    if not call.caller.is_admin:
        scope = StackScope(view, stack)
        denials = (denial for op in restores.operations for denial in operation_denials(scope, op))
        policy.refuse(call, f"return the data of stack {stack}", dict.fromkeys(denials))
    report = _report(point, restores.names, restores.staying)
    return DataReturn(point=point.id, volumes=restores.names), report
