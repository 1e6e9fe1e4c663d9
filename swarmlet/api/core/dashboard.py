"""Builds the dashboard's table rows and events, and tracks which rows a client already has.

Rows are built only for changed objects and their dependents, in time slices (see
:mod:`swarmlet.api.streaming`). Only a hash of each sent row is kept.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import cache, partial
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from swarmlet.api.backend import ManagerHealth
from swarmlet.api.core.filters import template_of
from swarmlet.control import lost_nodes
from swarmlet.control.decision import short_reason
from swarmlet.control.health import ServiceHealth, evaluate_health, total_completions
from swarmlet.control.https.certificate_status import certificate_status
from swarmlet.control.service_notes import named_times, service_notes
from swarmlet.control.task_template import TaskTemplate
from swarmlet.display.cells import mode_of, short_image
from swarmlet.display.ports import format_ports
from swarmlet.model.autoscaling import is_asleep
from swarmlet.model.dashboard import (
    MARK_LENGTH,
    BoardEvent,
    BoardRow,
    BoardRows,
    HealthSummary,
    NetworkRow,
    NodeRow,
    RouteRow,
    ServiceRow,
    TaskRow,
    image_version,
    task_label,
)
from swarmlet.model.https.reports import CertificateState, NameReport, NameState
from swarmlet.model.https.requests import RouteLoads, route_name
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Network, Node, Service, Task, TaskCause, TaskState
from swarmlet.model.service_health import ServiceState
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import Resources, Role
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.labels import SECRET as BACKUP_SECRET
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state.events import ClusterEvent
from swarmlet.state.stopping import waits_for_job
from swarmlet.state.store import ChangeSet, StoreView, task_batches

# --- board routes ---------------------------------------------------------------------------------


_BAD_CERTIFICATES: Final = frozenset({CertificateState.WARNING, CertificateState.FAILED})
_BAD_NAMES: Final = frozenset({NameState.MISSING, NameState.WRONG_NODE})


class RouteFacts(NamedTuple):
    """The load of routes (None without a leader), and where the names looked up so far point."""

    loads: RouteLoads | None = None
    names: Mapping[str, NameReport] = {}


NO_FACTS: Final = RouteFacts()


def route_rows(view: StoreView, service_id: str, facts: RouteFacts) -> Iterator[RouteRow]:
    loads = facts.loads
    for route in view.routes.of(service_id):
        name, dns = route_name(route), facts.names.get(route.hosts[0])
        load = (loads or RouteLoads()).of(service_id, name)
        yield RouteRow(
            id=f"{service_id} {name}",
            name=name,
            service=service_id,
            port=route.port,
            aliases=route.names[1:],
            certificate="none" if route.plain else _certificate(view, route.hosts[0]),
            points_to=dns.summary if dns else "",
            problem=next(_problems(view, route, facts.names), ""),
            rate=None if loads is None else round(load.rate, 1),
            partial=bool(loads and loads.problem),
            requests=load.counts.finished,
            errors=load.counts.errors,
            p50=load.counts.percentile(0.5) or 0,
            p95=load.counts.percentile(0.95) or 0,
        )


def _certificate(view: StoreView, host: str) -> str:
    status = certificate_status(view, host)
    if status.state in {CertificateState.READY, CertificateState.WARNING}:
        return f"until {format_time(status.expires_at).partition(' ')[0]} ({status.issuer})"
    return status.state.value


def _problems(
    view: StoreView, route: RouteRecord, names: Mapping[str, NameReport]
) -> Iterator[str]:
    for host in route.names:
        if (dns := names.get(host)) and dns.state in _BAD_NAMES:
            yield f"{host} {dns.message}"
        if (
            not route.plain
            and (status := certificate_status(view, host)).state in _BAD_CERTIFICATES
        ):
            yield f"{host}: {status.message}"


# --- changes ------------------------------------------------------------------------------------

#: Encoded rows that are new or differ; None is a step without one.
RowStream = Iterator[msgspec.Raw | None]


class BoardDelta(msgspec.Struct, frozen=True):
    """An update for a dashboard: changed ``rows`` and the IDs of rows that are ``gone``, by table.

    ``troubled`` are newly failed or stuck tasks. It and ``gone`` are filled as ``rows`` is read.
    """

    rows: dict[str, RowStream] = {}
    gone: dict[str, list[str]] = {}
    troubled: list[Task] = []


class BoardTables:
    """Tracks the rows that one dashboard has received, so that only changes are sent."""

    def __init__(self) -> None:
        self._hashes: dict[str, dict[str, int]] = {
            table: {} for table in BoardRows.__struct_fields__
        }
        #: The state of each task that was shown with an error.
        self._errors: dict[str, str] = {}
        #: The template of each service by which its tasks were judged, by version.
        self._evaluated: dict[str, int] = {}
        self._route_facts = NO_FACTS

    def apply_change(
        self,
        view: StoreView,
        change: ChangeSet,
        health: Mapping[str, ManagerHealth],
        route_facts: RouteFacts = NO_FACTS,
    ) -> BoardDelta:
        """The rows to send after a state change, given the managers' ``health``."""
        delta = BoardDelta()
        tables = {
            "nodes": _nodes(view, change, health),
            "services": _services(view, change),
            "tasks": self._tasks(view, change, delta.troubled),
            "networks": _networks(view, change),
            "routes": self._routes(view, change, route_facts),
        }
        for table, rows in tables.items():
            delta.rows[table] = self._changed_rows(table, rows, delta.gone)
        return delta

    def _changed_rows(
        self, table: str, rows: Iterable[BoardRow | str | None], removed: dict[str, list[str]]
    ) -> RowStream:
        """Yield the rows that differ from those sent. A bare ID stands for a deleted object."""
        hashes = self._hashes[table]
        for row in rows:
            if isinstance(row, BoardRow):
                encoded = msgspec.json.encode(row)
                if hashes.get(row.id) != hash(encoded):
                    hashes[row.id] = hash(encoded)
                    yield msgspec.Raw(encoded)
                    continue
            elif row is not None and hashes.pop(row, None) is not None:
                removed.setdefault(table, []).append(row)
            yield None

    def _tasks(
        self, view: StoreView, change: ChangeSet, problem_tasks: list[Task]
    ) -> Iterator[BoardRow | str | None]:
        dirty, template = set(change.tasks), cache(partial(template_of, view))
        for tasks in chain.from_iterable(map(task_batches, self._affected_tasks(view, change))):
            dirty.update(task.id for task in tasks)
            yield None
        for ident in dirty:
            task, before = view.task(ident), self._errors.pop(ident, None)
            if task is None:
                yield ident
                continue
            row = task_row(lost_nodes.displayed_task(view, task), template(task.service_id))
            if _has_trouble(task):  # the loss of its node is an event of the node
                self._errors[ident] = row.state
                # A new error in the same state is no event: nodes come and go while a task waits.
                if row.state != before:
                    problem_tasks.append(task)
            yield row

    def _routes(
        self, view: StoreView, change: ChangeSet, facts: RouteFacts
    ) -> Iterator[BoardRow | str]:
        """The rows of all routes, if services or facts have changed; the IDs of removed ones."""
        if facts is self._route_facts and not change.services:
            return
        self._route_facts, removed = facts, set(self._hashes["routes"])
        for service_id in list(view.routes):
            for row in route_rows(view, service_id, facts):
                removed.discard(row.id)
                yield row
        yield from removed

    def _affected_tasks(self, view: StoreView, change: ChangeSet) -> Iterator[Iterable[Task]]:
        """Yield the tasks of changed nodes, and of services that were removed or got a new spec."""
        yield from map(view.tasks_on_node, change.nodes)
        for ident in change.services:
            service = view.service(ident)
            if service is None:
                self._evaluated.pop(ident, None)
            elif self._evaluated.get(ident) == service.spec_version:
                continue
            else:
                self._evaluated[ident] = service.spec_version
            yield view.tasks_of_service(ident)


def _nodes(
    view: StoreView, change: ChangeSet, health: Mapping[str, ManagerHealth]
) -> Iterator[BoardRow | str]:
    for ident in change.nodes | health.keys():
        node = view.node(ident)
        yield node_row(node, health.get(ident)) if node else ident


def _services(view: StoreView, change: ChangeSet) -> Iterator[BoardRow | str | None]:
    """Yield the dashboard rows of the services affected by a change; an ID for a removed one."""
    dirty = change.services | {task.service_id for task in change.tasks.values()}
    for group in filter(None, map(view.volumes.get, change.volumes)):
        dirty.update(service_id for service_id, _ in group.owners)
    for node_id in change.nodes:
        dirty.update(task.service_id for task in view.tasks_on_node(node_id))
        yield None
    for ident in dirty:
        if service := view.service(ident):
            health = yield from evaluate_health(view, service)
            notes = service_notes(view, service)
            row = service_row(service, health, notes, is_held=waits_for_job(view, service))
            yield msgspec.structs.replace(row, times=named_times(view, service))
        else:
            yield ident


def _networks(view: StoreView, change: ChangeSet) -> Iterator[BoardRow | str]:
    """The rows of networks that changed, or in which addresses may have been taken or freed."""
    if change.services or change.containers:
        dirty = {network.id for network in view.networks()}
    else:
        dirty = {
            attachment.network_id
            for task in change.tasks.values()
            for attachment in task.attachments
        }
    for ident in change.networks | dirty:
        network = view.network(ident)
        yield network_row(network, view) if network else ident


# --- rows ---------------------------------------------------------------------------------------
# Objects of the cluster as rows of a dashboard (:mod:`swarmlet.model.dashboard`).


def node_row(node: Node, health: ManagerHealth | None) -> NodeRow:
    """The dashboard row of a node. ``health`` is given for a manager that is in Raft."""
    description = node.description
    resources = description.resources if description else Resources()
    return NodeRow(
        id=node.id,
        name=node.display_name,
        role=node.spec.role,
        state=node.status.state,
        availability=node.spec.availability,
        manager=node.role is Role.MANAGER,
        leader=health is not None and health.leader,
        reachable=health is not None and health.reachable,
        message=node.status.message,
        addr=node.status.addr,
        engine=description.engine_version if description else "",
        nano_cpus=resources.nano_cpus,
        memory=resources.memory_bytes,
        labels=node.spec.labels,
    )


def service_row(
    service: Service,
    health: ServiceHealth,
    notes: tuple[tuple[str, str], ...] = (),
    *,
    is_held: bool = False,
) -> ServiceRow:
    spec, before, update = service.spec, service.previous_spec, service.update_status
    counts, reason, ports = health.counts, health.main_reason, service.ports or spec.ports
    container = spec.task_template.container
    is_stopped = health.state is ServiceState.STOPPED
    return ServiceRow(
        id=service.id,
        name=spec.name,
        mode=mode_of(spec),
        wanted=total_completions(service, counts) if spec.is_job else counts.wanted,
        health=HealthSummary(
            converged=health.converged,
            asleep=is_asleep(spec) and not is_stopped,
            stopped=is_stopped,
            waits_for_job=is_held,
            running=counts.running,
            completed=counts.completed,
            ended=health.ended,
            updated=health.updated,
            cause=reason.cause if reason else "",
            reason=reason.message if reason else "",
        ),
        image=short_image(spec.task_template.container.image),
        version=service.written or service.version,
        created=service.created_at,
        stack=spec.labels.get(STACK_LABEL, ""),
        before=short_image(before.task_template.container.image) if before else "",
        digest=_short_digest(spec.task_template.container.image),
        before_digest=_short_digest(before.task_template.container.image) if before else "",
        update=update.state if update else "",
        message=update.message if update else "",
        ports=tuple(format_ports([port]) for port in ports),
        published=ports,
        networks=tuple(attachment.network_id for attachment in service.attachments),
        notes=notes,
        main=main_name(spec),
        files=(
            *(secret.secret_id for secret in container.secrets),
            *(config.config_id for config in container.configs),
        ),
        backup_secret=BACKUP_SECRET.get(spec.labels, ""),
    )


def _short_digest(name: str) -> str:
    return name.partition("@sha256:")[2][:MARK_LENGTH]


def task_row(task: Task, template: TaskTemplate | None) -> TaskRow:
    """The dashboard row of a task. ``template`` is None if the task's service was removed."""
    limits = task.spec.limits
    return TaskRow(
        id=task.id,
        service=task.service_id,
        state=task.status.state.api_name,
        desired=task.api_desired_state.api_name,
        since=_since(task),
        created=task.created_at,
        node=task.node_id,
        slot=task.number,
        image=short_image(task.spec.container.image),
        digest=_short_digest(task.spec.container.image),
        error=task.status.reason,
        current=template is not None and template.is_up_to_date(task),
        nano_cpus=limits.nano_cpus,
        memory=limits.memory_bytes,
    )


def _since(task: Task) -> Instant:
    """When a task reached its current state; the managers' timestamp is preferred to the node's."""
    state = task.status.state
    timestamp = task.running_at if state is TaskState.RUNNING else task.ended_at
    return timestamp or task.status.at


def network_row(network: Network, view: StoreView) -> NetworkRow:
    return NetworkRow(
        id=network.id,
        name=network.spec.name,
        subnet=network.subnet,
        taken=view.allocated_addresses(network.id),
        ingress=network.spec.ingress,
        internal=network.spec.internal,
        attachable=network.spec.attachable,
        encrypted=network.spec.encrypted,
    )


# --- events -------------------------------------------------------------------------------------

#: The states of nodes and updates that are shown as problems.
_PROBLEM_STATES: Final = frozenset(
    {"down", "disconnected", UpdateState.PAUSED, UpdateState.ROLLBACK_STARTED}
    | {UpdateState.ROLLBACK_PAUSED}
)

_DONE: Final = {"create": "created", "remove": "removed"}


def describe_event(event: ClusterEvent, view: StoreView) -> BoardEvent:
    """A cluster event of a node, service, network, secret or config as a dashboard line.

    A node's join event has no name, so the node's current name is used.
    """
    attributes = event.attributes
    node = view.node(event.id)
    name = attributes["name"] or (node.hostname if node else "") or event.id[:SHORT_ID]
    changes = attributes.get("message") or ", ".join(_changes(attributes))
    text = _DONE.get(event.action) or changes or "changed"
    is_problem = attributes.get("level") == "warning" or any(
        attributes.get(f"{name}.new") in _PROBLEM_STATES for name in ("state", "updatestate")
    )
    return BoardEvent(at=event.at, kind=event.kind, name=name, text=text, bad=is_problem)


def _changes(attributes: Mapping[str, str]) -> Iterator[str]:
    """Describe each change that an event's attributes record (:mod:`swarmlet.state.events`)."""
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
        yield _image_change(attributes.get("image.old", ""), image)
    if update := attributes.get("updatestate.new"):
        yield _updates(update)


def _image_change(old: str, new: str) -> str:
    if short_image(old) != short_image(new):
        return f"image {short_image(old)} → {short_image(new)}"
    before = image_version(short_image(old), _short_digest(old))
    return f"image {before} → {_short_digest(new) or 'no digest'}"


def _updates(state: str) -> str:
    """An update's state as text, such as ``update started`` or ``rollback completed``."""
    if state == UpdateState.UPDATING:
        return "update started"
    return state.replace("_", " ") if state.startswith("rollback") else f"update {state}"


def _has_trouble(task: Task) -> bool:
    """Whether a task's status is worth an event. In a normal start, the first checks fail too."""
    status = task.status
    if status.state is TaskState.STARTING and status.cause is not TaskCause.UNHEALTHY:
        return bool(status.err)
    return bool(status.reason)


def describe_task(task: Task, view: StoreView) -> BoardEvent:
    """The dashboard event for a task that ended, waits, or fails its health check."""
    node = view.node(task.node_id)
    slot = task.number or (node.hostname if node else task.node_id)
    return BoardEvent(
        at=task.ended_at or (task.updated_at if task.status.failed_check else task.status.at),
        kind="task",
        name=task_label(f"{task.service_name}.{slot}", task.id),
        text=f"{task.status.state.api_name}: {short_reason(task)}",
        bad=True,
    )
