"""Derives from other replicas which ports a task must open, and gives related warnings."""

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from swarmlet.control.evictions import slot_name
from swarmlet.model import capabilities, newer_settings
from swarmlet.model.constraints import node_matches
from swarmlet.model.https.routes import PREFIX as ROUTE_PREFIX
from swarmlet.model.https.routes import changed_ports
from swarmlet.model.objects import Service, Task
from swarmlet.model.paths import name_some
from swarmlet.model.serving import (
    DEFAULT_TIMEOUT,
    OPTIONAL,
    TIMEOUT,
    ServingRule,
    is_optional,
    moved_targets,
    readiness_check,
)
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.clock import SECOND
from swarmlet.state.serving import MAX_COMPARED, serving_tasks
from swarmlet.state.store import StoreView

#: The least time for which a task must keep a port closed before it counts as a standby.
STANDBY_AFTER: Final = 10 * SECOND


def _listeners(view: StoreView, service_id: str) -> list[Task]:
    """The tasks of a service that take clients at some port; in a large service, some of them."""
    if not any(ports for _, ports in view.listened.get(service_id, ())):
        return []  # or each task of a service without ports would read all others
    listening = (task for task in serving_tasks(view, service_id) if task.status.listens)
    return list(islice(listening, MAX_COMPARED))


def listener_summary(view: StoreView, service_id: str) -> object:
    """A value that changes whenever :func:`with_other_replicas` may give another rule."""
    tasks = _listeners(view, service_id)
    counts = Counter((task.spec_version, task.status.listens) for task in tasks)
    shared = {kind: count > 1 for kind, count in counts.items()}
    return shared, view.exclusive_ports.get(service_id)


def with_other_replicas(
    view: StoreView, service: Service, task: Task, rule: ServingRule
) -> ServingRule:
    """Complete a task's readiness rule from the ports on which other replicas listen."""
    others = [other for other in _listeners(view, service.id) if other.id != task.id]
    # An old task does not stand in if its clients are sent to a new port already.
    targets = set(rule.routed) | set(rule.declared).intersection(rule.inherited)
    has_stand_in = any(
        other.ports == task.ports and targets.issubset(other.status.listens or ())
        for other in others
    )
    rule = replace(rule, has_stand_in=has_stand_in)
    # A group has no use for a standby sidecar.
    if not view.supports(capabilities.STANDBYS) or task.main_task:
        return rule

    known = view.exclusive_ports.get(service.id, ())
    # Where a task has listened before, one that does not is slow or broken. If it counted as a
    # standby, an update or a drain would go on to stop the last task that listens.
    is_first = not any(t.running_at for t in view.tasks_in_slot(task.slot_key))
    ports: list[int] = []
    wait = STANDBY_AFTER
    for port in sorted({*rule.routed, *rule.inherited}):
        listening = [other for other in others if port in (other.status.listens or ())]
        if len(listening) != 1:
            continue
        active = listening[0]
        if port in known:
            ports.append(port)
        elif is_first and active.spec_version == task.spec_version:
            ports.append(port)
            # It may only be slower than the task that listens.
            wait = STANDBY_AFTER + 2 * max(0, active.running_at - active.created_at)
    limit = TIMEOUT.get(service.spec.labels, DEFAULT_TIMEOUT) // 2
    return replace(rule, standby_ports=tuple(ports), standby_after=min(wait, limit) if ports else 0)


def standby_notes(view: StoreView, service: Service) -> Iterator[str]:
    """A line for each task that runs as a standby."""
    tasks = view.active_tasks(service.id) if service.id in view.exclusive_ports else ()
    for name in sorted(slot_name(task) for task in tasks if task.status.stands_by):
        yield f"{name} counts as a standby: it gets no clients until it listens as the other does"


def _ignored_by_older_nodes(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warn of labels for Compose's behaviour that older nodes would silently ignore."""
    release = OPTIONAL.since
    names = [
        setting.name for setting in newer_settings.of_service(spec) if setting.since == release
    ]
    if is_optional(spec.task_template):  # then older nodes get no task, but they serve the routes
        names = [name for name in names if name.startswith(ROUTE_PREFIX)]
    if not names:
        return
    if older := [node.display_name for node in view.nodes() if node.lacks(OPTIONAL)]:
        yield f"{', '.join(names)} does not hold on {name_some(older)}: upgrade swarmlet there"


def warnings(view: StoreView, spec: ServiceSpec, old: ServiceSpec | None = None) -> Iterator[str]:
    """Warnings for a service that is created, or updated from ``old``; also for ``service why``."""
    if old and old.template != spec.template:
        for before, after in sorted({*moved_targets(old, spec), *changed_ports(old, spec)}):
            yield (
                f"requests go to port {after} at once, and fail or wait until a task listens "
                "there; to lose none, first deploy a version that listens on "
                f"{before} and on {after}"
            )
    yield from _ignored_by_older_nodes(view, spec)
    if spec.is_job or not readiness_check(spec.task_template.container.labels):
        return
    constraints = spec.task_template.effective_placement.constraints
    older = [
        node.display_name
        for node in view.nodes()
        if node.lacks(capabilities.READINESS) and node_matches(constraints, node)
    ]
    if not view.supports(capabilities.READINESS):
        yield "the readiness check does not run: a manager runs an older release of swarmlet"
    elif older:
        yield f"the readiness check does not run on {name_some(older)}: upgrade swarmlet there"
