"""Says which points are still of use, and which one belongs to a rollback."""

from collections.abc import Iterator

from swarmlet.control.stacks.points.draft import can_change_data, is_short_of_disk, mounts_data
from swarmlet.errors import FailedPrecondition
from swarmlet.model.return_points import PointState, ReturnPhase, ReturnPoint
from swarmlet.model.specs import decode_spec
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.records import OperationPhase, VolumeGroup
from swarmlet.runtime.clock import Instant
from swarmlet.state.plans import running_plan
from swarmlet.state.stacks.deployments import is_removed
from swarmlet.state.stacks.return_points import ready_point, returning
from swarmlet.state.store import StoreView


def is_wanted(view: StoreView, point: ReturnPoint, now: Instant) -> bool:
    history = () if is_removed(view, point.stack) else view.deployments.get(point.stack, ())
    own = next((version for version in history if version.point_id == point.id), None)
    if own is None or point.state is PointState.DROPPED:
        return False
    if point.state is PointState.TAKING:
        plan = running_plan(view, point.stack)
        return plan is not None and plan.id == own.id  # else a later plan may change the data
    returns = [each.data for each in history if each.data and each.data.point == point.id]
    if any(each.phase is ReturnPhase.RETURNED for each in returns):
        return False  # a repeated command must not take away what was written since the first
    running = returning(view, point.stack)
    if running and running.data in returns:
        return True
    # No record tells which deployment has damaged the data, so each point keeps its stated time.
    is_in_the_way = any(is_short_of_disk(view.node(node)) for node in point.nodes)
    return now < point.until and not is_in_the_way


def point_for(view: StoreView, stack: str, target: int) -> ReturnPoint:
    """The point with the last data that fits version ``target``. Raises FailedPrecondition."""
    advice = (
        "leave out --with-data to return only the program; "
        "swarmlet volume restore brings a volume back from its backups"
    )
    for version in view.deployments[stack]:
        if version.number <= target:
            continue
        if point := ready_point(view, version):
            return point
        # A later point would have the data that this version has changed.
        if _may_have_changed_data(version):
            raise FailedPrecondition(
                f"stack {stack} has no point from before version {version.number}: "
                "none was taken, or it has been used or removed",
                advice=advice,
            )
    raise FailedPrecondition(
        f"no deployment of {stack} since version {target} has left a point to return to",
        advice=advice,
    )


def _may_have_changed_data(version: Deployment) -> bool:
    specs = ((decode_spec(c.before), decode_spec(c.after)) for c in version.changes.values())
    writes = [(old, new) for old, new in specs if new]
    # A renamed service is a new one, and may have brought a new program to the old volume.
    has_new_writer = any(old is None and mounts_data(new) for old, new in writes)
    has_returned_data = version.data is not None and version.data.has_replaced_data
    return has_returned_data or has_new_writer or can_change_data(writes)


def abandoned_restores(view: StoreView) -> Iterator[VolumeGroup]:
    """The groups whose restore waits for a rollback that has ended before it replaced any data."""
    stacks = {point.stack for point in view.return_points.values()}
    running = {version.id for stack in stacks if (version := returning(view, stack))}
    for group in view.volumes.ordered():
        request = group.requested
        if request and request.backup and request.backup.point:
            is_installing = group.operation and group.operation.phase is OperationPhase.INSTALL
            if request.request_id not in running and not is_installing:
                yield group
