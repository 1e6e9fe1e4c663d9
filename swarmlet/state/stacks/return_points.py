"""Stores the points to which stacks can return, and the progress of a return to one."""

from msgspec.structs import replace

from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.return_points import PointState, ReturnPoint
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, AdvanceReturn, Outcome, PutReturnPoint
from swarmlet.state.stacks.deployments import current, replace_version
from swarmlet.state.store import APPLY_FUNCTIONS, Store, StoreView, applies


def ready_point(view: StoreView, version: Deployment) -> ReturnPoint | None:
    """The point from before a version, if a rollback can use it."""
    point = view.return_points.get(version.point_id)
    return point if point and point.state is PointState.READY else None


def returning(view: StoreView, stack: str) -> Deployment | None:
    """A stack's rollback with data, until it has written all services."""
    version = current(view, stack)
    is_running = version is not None and version.state is DeploymentState.APPLYING
    return version if version and is_running and version.data else None


@applies
def _put_point(store: Store, command: PutReturnPoint, _now: Instant) -> Outcome:
    new = command.point
    old = store.return_points.get(new.id)
    if store.effective_format < formats.V0_7 or new.version != (old.version if old else 0):
        return STALE
    if new.state is PointState.DROPPED and not new.nodes:
        store.delete(store.return_points, new.id)
    else:
        store.put(store.return_points, new.id, replace(new, version=store.index))
    return None


@applies
def _advance_return(store: Store, command: AdvanceReturn, now: Instant) -> Outcome:
    version = returning(store, command.stack)
    if version is None or (version.id, version.version) != (command.id, command.expect):
        return STALE
    if groups := command.groups:
        if refusal := APPLY_FUNCTIONS[type(groups)](store, groups, now):
            return refusal
    replace_version(store, command.stack, replace(version, data=command.data))
    return None
