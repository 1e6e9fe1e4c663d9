"""Events of the cluster in words, as a dashboard shows them. Pure."""

from collections.abc import Iterator, Mapping
from typing import Final

from swarmlet.api.board_rows import short_image
from swarmlet.model.board import BoardEvent
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.objects import Task, UpdateState
from swarmlet.state.events import ClusterEvent
from swarmlet.state.store import StoreView

#: States that want somebody's attention.
_PROBLEM_STATES: Final = frozenset(
    {"down", "disconnected", UpdateState.PAUSED, UpdateState.ROLLBACK_STARTED}
    | {UpdateState.ROLLBACK_PAUSED}
)

_DONE: Final = {"create": "created", "remove": "removed"}


def describe_event(event: ClusterEvent, view: StoreView) -> BoardEvent:
    """What happened to a node, a service, a network, a secret or a config.

    A node that had just joined had no name yet; by now it has.
    """
    attributes = event.attributes
    node = view.node(event.id)
    name = attributes["name"] or (node.hostname if node else "") or event.id[:SHORT_ID]
    text = _DONE.get(event.action) or ", ".join(_changes(attributes)) or "changed"
    is_problem = any(
        attributes.get(f"{name}.new") in _PROBLEM_STATES for name in ("state", "updatestate")
    )
    return BoardEvent(at=event.at, kind=event.kind, name=name, text=text, bad=is_problem)


def _changes(attributes: Mapping[str, str]) -> Iterator[str]:
    """Those that :mod:`swarmlet.state.events` tells, each in its words."""
    if state := attributes.get("state.new"):
        yield state
    if availability := attributes.get("availability.new"):
        yield f"availability {availability}"
    if role := attributes.get("role.new"):
        yield f"is a {role}"
    if leads := attributes.get("leader.new"):
        yield "leads" if leads == "true" else "no longer leads"
    if replicas := attributes.get("replicas.new"):
        yield f"scaled from {attributes.get('replicas.old', '0')} to {replicas}"
    if image := attributes.get("image.new"):
        yield f"image {short_image(attributes.get('image.old', ''))} → {short_image(image)}"
    if update := attributes.get("updatestate.new"):
        yield _updates(update)


def _updates(state: str) -> str:
    """``update paused``, ``rollback completed``; what is under way has only begun."""
    if state == UpdateState.UPDATING:
        return "update started"
    return state.replace("_", " ") if state.startswith("rollback") else f"update {state}"


def describe_task(task: Task, view: StoreView) -> BoardEvent:
    """Why a task ended, or waits."""
    node = view.node(task.node_id)
    slot = task.number or (node.hostname if node else task.node_id)
    return BoardEvent(
        at=task.ended_at or task.status.at,
        kind="task",
        name=f"{task.service_name}.{slot}",
        text=f"{task.status.state.api_name}: {task.status.err.removeprefix('task: ')}",
        bad=True,
    )
