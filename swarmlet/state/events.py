"""Derives the events of the Engine API from changes of the state. Pure.

An event follows from an object before and after a log entry (moby, daemon/events.go). So all
managers report the same event with the same time.
"""

from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Final, TypeAlias

import msgspec

from swarmlet.model.access.roles import Caller
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Config, Network, Node, NodeState, Secret, Service
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import EventSubject, ObjectChange, ServiceNotice, StoreView

_KINDS: Final[Mapping[type[EventSubject], str]] = {
    Node: "node",
    Service: "service",
    Network: "network",
    Secret: "secret",
    Config: "config",
}

#: Each attribute's name, old value and new value; "" if it had no value.
_Pairs: TypeAlias = Iterable[tuple[str, str, str]]


class ClusterEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An event of a cluster object: its ``action`` is create, update or remove.

    ``stack`` is the stack of the object; None for a node, whose events every client sees.
    """

    kind: str
    action: str
    id: str
    attributes: Mapping[str, str]
    at: Instant
    stack: str | None = None

    def is_visible_to(self, caller: Caller) -> bool:
        return self.stack is None or caller.sees_stack(self.stack)


def object_event(
    before: EventSubject | None, after: EventSubject | None, timestamp: Instant
) -> ClusterEvent:
    """The event of an object's creation (no ``before``), update, or removal (no ``after``)."""
    subject = after or before
    assert subject is not None
    if after is None:
        action = "remove"
    elif before is None:
        action = "create"
    else:
        action = "update"
    return ClusterEvent(
        kind=_KINDS[type(subject)],
        action=action,
        id=subject.id,
        attributes={
            "name": _subject_name(subject),
            **_changed_attributes(_differences(before, after)),
        },
        at=timestamp,
        stack=None if isinstance(subject, Node) else subject.spec.labels.get(STACK_LABEL, ""),
    )


def entry_events(
    written: Iterable[ObjectChange], notices: Iterable[ServiceNotice], timestamp: Instant
) -> list[ClusterEvent]:
    """The events of one log entry. A feature's message is added to its service's update event."""
    events = [object_event(before, after, timestamp) for before, after in written]
    updates = {event.id: index for index, event in enumerate(events) if event.action == "update"}
    for service, topic, message, warning in notices:
        index = updates.pop(service.id, len(events))
        if index == len(events):
            events.append(object_event(service, service, timestamp))
        notice = {"topic": topic, "message": message, "level": "warning" if warning else "info"}
        attributes = {**events[index].attributes, **notice}
        events[index] = msgspec.structs.replace(events[index], attributes=attributes)
    return events


def _subject_name(subject: EventSubject) -> str:
    if isinstance(subject, Node):
        return subject.spec.name or subject.hostname
    return subject.spec.name


def _differences(before: EventSubject | None, after: EventSubject | None) -> _Pairs:
    if isinstance(before, Node) and isinstance(after, Node):
        return _node_attributes(before, after)
    if isinstance(before, Service) and isinstance(after, Service):
        return _service_attributes(before, after)
    return ()


def _node_attributes(before: Node, after: Node) -> _Pairs:
    yield "availability", before.spec.availability, after.spec.availability
    yield "role", before.role, after.role
    yield "state", before.status.state, after.status.state
    if before.manager_addr and after.manager_addr:
        yield "reachability", _reachability(before), _reachability(after)


def _reachability(manager: Node) -> str:
    return "reachable" if manager.status.state is NodeState.READY else "unreachable"


def _service_attributes(before: Service, after: Service) -> _Pairs:
    previous = before.spec.task_template.container
    current = after.spec.task_template.container
    yield "image", previous.image, current.image
    yield "replicas", str(before.spec.replicas), str(after.spec.replicas)
    if after.update_status is not None:
        state = before.update_status.state if before.update_status else ""
        yield "updatestate", state, after.update_status.state


def _changed_attributes(pairs: _Pairs) -> dict[str, str]:
    """The event attributes ``NAME.old`` and ``NAME.new`` of changed values, unless empty."""
    return {
        f"{name}.{age}": str(value)
        for name, old, new in pairs
        if old != new
        for age, value in (("old", old), ("new", new))
        if value
    }


def leader_event(node: Node, timestamp: Instant, *, leads: bool) -> ClusterEvent:
    """The event of a manager that gains or loses the leadership, which no stored object shows."""
    changes = {"leader.old": str(not leads).lower(), "leader.new": str(leads).lower()}
    attributes = {"name": _subject_name(node), **changes}
    return ClusterEvent(
        kind="node", action="update", id=node.id, attributes=attributes, at=timestamp
    )


def events_between(old: StoreView, new: StoreView) -> list[ClusterEvent]:
    """The events for a state that was replaced by a snapshot: one for each changed object.

    They are sorted by time. Removals come last, because their times are unknown.
    """
    before = _subjects_by_id(old)
    after = _subjects_by_id(new)
    written = [
        object_event(before.get(ident), current, current.updated_at)
        for ident, current in after.items()
        if ident not in before or before[ident].version != current.version
    ]
    written.sort(key=lambda event: event.at)
    last = written[-1].at if written else max((o.updated_at for o in before.values()), default=0)
    return [
        *written,
        *(
            object_event(previous, None, Instant(last))
            for i, previous in before.items()
            if i not in after
        ),
    ]


def _subjects_by_id(view: StoreView) -> dict[str, EventSubject]:
    subjects: Iterable[EventSubject] = chain(
        view.nodes(), view.services(), view.networks(), view.secrets.all(), view.configs.all()
    )
    return {subject.id: subject for subject in subjects}
