"""Lists all long-running operations, for the command line, dashboards and problems."""

from collections.abc import Iterator, Sequence
from typing import Final

from swarmlet.control.health import Steps
from swarmlet.control.work.cluster import cluster_work
from swarmlet.control.work.machines import machine_work
from swarmlet.control.work.stacks import stack_work
from swarmlet.control.work.volumes import volume_work
from swarmlet.model.api.work import Work, WorkState, WorkSubject, work_id
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.store import StoreView

#: For this long, a list shows how work has ended.
END_SHOWN: Final = 900 * SECOND

_FIRST: Final[dict[str, int]] = {WorkState.RUNNING: 0, WorkState.WAITING: 1, WorkState.HALFWAY: 2}


def find_work(view: StoreView, now: Instant, *, with_past: bool = False) -> Steps[list[Work]]:
    """List the long-running operations; ``with_past`` adds all ended ones that stacks record."""
    found: list[Work] = []
    for stack in sorted({*view.plans, *view.deployments}):
        found += stack_work(view, stack, now, since=0 if with_past else now - END_SHOWN)
        yield None
    for group in view.volumes.ordered():
        found += volume_work(view, group)
        yield None
    if view.has_all_stacks:
        found += cluster_work(view, now)
        found += machine_work(view, now)
    return sorted(found, key=_position)


def _position(work: Work) -> tuple[int, int]:
    rank = _FIRST.get(work.state, len(_FIRST))
    return rank, 0 if work.is_open else -(work.began_at or work.ended_at)


def present_work(view: StoreView, found: Sequence[Work], now: Instant) -> Iterator[Work]:
    """Yield all unfinished operations, and for other objects one that has just ended."""
    shown: set[tuple[str, str]] = set()
    # A restart or an unchanged deployment must not hide that the stack's version has failed.
    failed_versions = {
        work_id(WorkSubject.STACK, stack, history[-1].id)
        for stack, history in view.deployments.items()
        if history and history[-1].state is DeploymentState.FAILED
    }
    for work in found:
        key = work.subject, work.name
        has_just_ended = abs(now - work.ended_at) < END_SHOWN
        is_latest = key not in shown or work.id in failed_versions
        if work.state in _FIRST or (has_just_ended and is_latest):
            yield work
        shown.add(key)


def named_work(found: Sequence[Work], name: str) -> list[Work]:
    """The operation with this ID, or else all operations on an object with this name.

    The ID comes first, or a stack that is named like it would hide that operation.
    """
    by_id = [work for work in found if work.id == name]
    return by_id or [work for work in found if name in {work.name, *work.other_names}]
