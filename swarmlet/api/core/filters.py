"""Docker's ``filters`` query parameter, in both encodings, and how each filter matches."""

import datetime as dt
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from itertools import chain
from typing import Any, Final

import msgspec

from swarmlet.api.core.json_stream import sort_incrementally
from swarmlet.control import lost_nodes
from swarmlet.control.task_template import TaskTemplate
from swarmlet.display.cells import mode_of
from swarmlet.errors import InvalidInput
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.objects import Config, Node, Secret, Service, Task, TaskState
from swarmlet.model.quantities import parse_duration
from swarmlet.model.specs import Role
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.events import ClusterEvent
from swarmlet.state.store import StoreView

Filters = Mapping[str, tuple[str, ...]]

NODE_FILTERS: Final = frozenset({"id", "label", "membership", "name", "node.label", "role"})
SERVICE_FILTERS: Final = frozenset({"id", "label", "mode", "name", "runtime"})
TASK_FILTERS: Final = frozenset(
    {"_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"}
)
NETWORK_FILTERS: Final = frozenset({"dangling", "driver", "id", "label", "name", "scope", "type"})
PRUNE_FILTERS: Final = frozenset({"label", "label!", "until"})
OBJECT_FILTERS: Final = frozenset({"id", "label", "name", "names"})

_MODES: Final = frozenset({"replicated", "global", "replicated-job", "global-job"})

#: The values of the ``desired-state`` filter, as the engine accepts them.
_DESIRED: Final = {state.api_name: state for state in TaskState}


def parse_filters(text: str, allowed: frozenset[str] | None = None) -> Filters:
    """Read ``{"name": {"a": true}}`` (Go clients) or ``{"name": ["a"]}`` (all others).

    ``allowed`` are the valid filter names; None accepts any.
    """
    if not text:
        return {}
    try:
        raw: Any = msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError) as exc:
        raise InvalidInput(f"invalid filter: {exc}") from exc
    if not isinstance(raw, dict):
        raise InvalidInput("invalid filter: an object is needed")
    unknown = sorted(set(raw) - allowed) if allowed is not None else ()
    if unknown:
        raise InvalidInput(f"Invalid filter '{unknown[0]}'")
    return {name: _values(name, raw_values) for name, raw_values in raw.items()}


def _values(name: str, raw_values: object) -> tuple[str, ...]:
    if not isinstance(raw_values, dict | list) or not all(isinstance(v, str) for v in raw_values):
        raise InvalidInput(f"Invalid filter '{name}': names or a list of names is needed")
    return tuple(raw_values)


def _matches_prefix(criteria: Filters, key: str, *actual: str) -> bool:
    """Whether the filter is absent, or one of its values is a prefix of an actual value."""
    values = criteria.get(key)
    return not values or any(a.startswith(value) for a in actual for value in values)


def _matches_labels(criteria: Filters, key: str, labels: Mapping[str, str]) -> bool:
    """Whether labels match all label filters: ``k=v`` needs that value, ``k`` and ``k=`` any."""
    terms = (term.partition("=") for term in criteria.get(key, ()))
    return all(name in labels and value in {"", labels[name]} for name, _, value in terms)


def matches_engine_labels(criteria: Filters, labels: Mapping[str, str]) -> bool:
    """Whether labels pass a label filter by the engine's rule: ``k=`` asks for an empty value."""
    return all(_has_label(labels, term) for term in criteria.get("label", ()))


def _has_label(labels: Mapping[str, str], term: str) -> bool:
    name, equals, value = term.partition("=")
    return labels.get(name) == value if equals else name in labels


def _enum_values(criteria: Filters, key: str, allowed: Iterable[str]) -> tuple[str, ...]:
    """The lower-cased values of a filter. Raises InvalidInput for one that is not allowed."""
    values = tuple(value.lower() for value in criteria.get(key, ()) if value)
    for value in values:
        if value not in allowed:
            raise InvalidInput(f"Invalid {key} filter: '{value}'")
    return values


def filter_nodes(view: StoreView, criteria: Filters) -> list[Node]:
    roles = _enum_values(criteria, "role", [role.value for role in Role])
    memberships = _enum_values(criteria, "membership", ["accepted", "pending"])
    if memberships and "accepted" not in memberships:
        return []  # a node that may not join is never stored
    return [
        node
        for node in view.nodes()
        if _matches_prefix(criteria, "id", node.id)
        and _matches_prefix(criteria, "name", node.hostname, node.spec.name)
        and _matches_labels(
            criteria, "label", node.description.engine_labels if node.description else {}
        )
        and _matches_labels(criteria, "node.label", node.spec.labels)
        and (not roles or node.spec.role.value in roles)
    ]


def filter_services(view: StoreView, criteria: Filters) -> list[Service]:
    modes = _enum_values(criteria, "mode", _MODES)
    runtimes = criteria.get("runtime", ())
    if runtimes and "container" not in runtimes:
        return []
    return [
        service
        for service in view.services()
        if _matches_prefix(criteria, "id", service.id)
        and _matches_prefix(criteria, "name", service.spec.name)
        and _matches_labels(criteria, "label", service.spec.labels)
        and (not modes or mode_of(service.spec) in modes)
    ]


def filter_tasks(view: StoreView, criteria: Filters) -> Iterator[Task | None]:
    """Yield the tasks that match the filters, sorted by ID, and None between short steps.

    The filters ``service`` and ``node`` must hold IDs here, not names.
    """
    desired = {_DESIRED[word] for word in _enum_values(criteria, "desired-state", _DESIRED)}
    runtimes = criteria.get("runtime", ())
    if runtimes and "container" not in runtimes:
        return iter(())
    if not criteria:
        return sort_incrementally(view.tasks())
    node_ids, template = set(criteria.get("node", ())), cache(partial(template_of, view))

    def matches(task: Task) -> bool:
        return (
            _matches_prefix(criteria, "id", task.id)
            and _matches_prefix(criteria, "name", task.name, task.service_name)
            and (not node_ids or task.node_id in node_ids)
            and (not desired or lost_nodes.displayed_task(view, task).api_desired_state in desired)
            and _fits_service(view, criteria, task, template)
        )

    return (
        t if t and matches(t) else None for t in sort_incrementally(_candidates(view, criteria))
    )


def _candidates(view: StoreView, criteria: Filters) -> Iterable[Task]:
    """The tasks to filter, from an index if possible: clients poll a service's tasks often."""
    for name, index in (("service", view.tasks_of_service), ("node", view.tasks_on_node)):
        if criteria.get(name):
            return chain.from_iterable(map(index, set(criteria[name])))
    return view.tasks()


def template_of(view: StoreView, service_id: str) -> TaskTemplate | None:
    """A service's current task template, for finding outdated tasks; None if it was removed."""
    service = view.service(service_id)
    return TaskTemplate(view, service) if service else None


def _fits_service(
    view: StoreView, criteria: Filters, task: Task, templates: Callable[[str], TaskTemplate | None]
) -> bool:
    """Whether a task passes the filters on its service's labels and on being up to date.

    Clients wait for the tasks of a removed stack by its label.
    """
    labels, current = criteria.get("label"), criteria.get("_up-to-date")
    if not labels and not current:
        return True
    service = view.service(task.service_id)
    if not _matches_labels(
        criteria, "label", service.spec.labels if service else _last_labels(view, task)
    ):
        return False
    template = templates(task.service_id)
    # The stock client ends its wait when enough current tasks run, even if steps are left.
    is_final = service is not None and service.release is None
    is_current = is_final and template is not None and template.is_up_to_date(task)
    return not current or is_current in {value.lower() in {"1", "true"} for value in current}


def _last_labels(view: StoreView, task: Task) -> Mapping[str, str]:
    """The labels of a task's removed service if they were saved, else the container's labels."""
    saved_labels = view.removed_labels(task.service_id)
    return task.spec.container.labels if saved_labels is None else saved_labels


# --- secrets and configs ------------------------------------------------------------------------


def matches_file(obj: Secret | Config, criteria: Filters) -> bool:
    """Whether a secret or config matches any of the ID and name filters, and all label filters."""
    matchers = (
        ("id", obj.id.startswith),
        ("name", obj.spec.name.startswith),
        ("names", obj.spec.name.__eq__),
    )
    active = [(fits, criteria[key]) for key, fits in matchers if criteria.get(key)]
    name_matches = not active or any(fits(value) for fits, values in active for value in values)
    return name_matches and _matches_labels(criteria, "label", obj.spec.labels)


# --- events -------------------------------------------------------------------------------------

#: Object types that are also filters on a name or ID prefix (moby, daemon/events/filter.go).
_SUBJECTS: Final = (
    "config", "container", "daemon", "network", "node", "plugin", "secret", "service", "volume",
)  # fmt: skip


def matches_event(event: ClusterEvent, criteria: Filters) -> bool:
    """Whether a cluster event matches the filters. Unknown filters are ignored."""
    exact = {"type": event.kind, "event": event.action, "scope": "swarm", "image": event.id}
    return (
        all(not criteria.get(key) or value in criteria[key] for key, value in exact.items())
        and all(
            _matches_prefix(criteria, key, event.id, event.attributes["name"]) for key in _SUBJECTS
        )
        and matches_engine_labels(criteria, event.attributes)
    )


# --- networks -----------------------------------------------------------------------------------

_YES: Final = frozenset({"1", "true", "t"})
_NO: Final = frozenset({"0", "false", "f"})


def matches_network(shape: Mapping[str, Any], criteria: Filters, *, in_use: bool) -> bool:
    """Whether an overlay network, in the Engine API's form, matches."""
    return (
        matches_scope_and_type(shape, criteria)
        and _matches_substring(criteria, "id", str(shape["Id"]))
        and _matches_substring(criteria, "name", str(shape["Name"]))
        and matches_engine_labels(criteria, shape["Labels"] or {})
        and shape["Driver"] in (criteria.get("driver") or {shape["Driver"]})
        and parse_flag(criteria, "dangling") in {None, not in_use}
    )


def matches_scope_and_type(shape: Mapping[str, Any], criteria: Filters) -> bool:
    """Whether a network, in the Engine API's form, matches the filters ``scope`` and ``type``."""
    types = _enum_values(criteria, "type", ["custom", "builtin"])
    scopes = criteria.get("scope")
    kind = "builtin" if shape.get("Name") in NODE_LOCAL else "custom"
    return (not types or kind in types) and (not scopes or shape.get("Scope") in scopes)


def _matches_substring(criteria: Filters, key: str, actual: str) -> bool:
    """Whether a filter value is a substring of the actual value; ``^`` and ``$`` are anchors.

    The engine takes any regular expression; clients send names, some with these anchors.
    """
    values = criteria.get(key)
    return not values or any(_is_part(value, actual) for value in values)


def _is_part(value: str, actual: str) -> bool:
    text = value.removeprefix("^").removesuffix("$")
    return (
        text in actual
        and (not value.startswith("^") or actual.startswith(text))
        and (not value.endswith("$") or actual.endswith(text))
        and (value != f"^{text}$" or actual == text)
    )


def parse_flag(criteria: Filters, name: str) -> bool | None:
    """The value of a boolean filter; None if it is absent."""
    values = criteria.get(name, ())
    word = values[0].lower() if len(values) == 1 else ""
    if values and word not in _YES | _NO:
        raise InvalidInput(f"Invalid filter '{name}={list(values)}'")
    return word in _YES if values else None


def excluded_by_labels(labels: Mapping[str, str], criteria: Filters) -> bool:
    """Whether the ``label`` and ``label!`` filters exclude an object from a prune."""
    return not matches_engine_labels(criteria, labels) or any(
        _has_label(labels, term) for term in criteria.get("label!", ())
    )


def parse_until(criteria: Filters, now: Instant) -> Instant:
    """The time before which a prune removes: a duration ago, or a date, or seconds since 1970."""
    values = criteria.get("until", ())
    if len(values) > 1:
        raise InvalidInput("more than one until filter specified")
    if not values:
        return now
    text = values[0]
    try:
        if text.replace(".", "", 1).isdigit():
            return Instant(int(float(text) * SECOND))
        if text[:1].isdigit() and "-" in text:
            return Instant(int(dt.datetime.fromisoformat(text).timestamp()) * SECOND)
        return Instant(now - parse_duration(text))
    except (ValueError, OverflowError) as exc:
        raise InvalidInput(f'failed to parse value as time or duration: "{text}"') from exc
