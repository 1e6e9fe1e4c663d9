"""Builds the messages for agents from the state: assignments, settings, secrets and configs."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.control import rehearsal
from swarmlet.control.filters import would_run_wrongly
from swarmlet.control.images.logins import is_same_registry
from swarmlet.control.images.store import image_source
from swarmlet.control.kept_containers import container_to_take
from swarmlet.control.lost_nodes import is_withdrawn
from swarmlet.control.running_jobs import is_deployed_job
from swarmlet.control.serving import with_other_replicas
from swarmlet.manager.core.peers import manager_peers
from swarmlet.model import capabilities, daemon_ports, defaults
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.logs.settings import select_log_labels
from swarmlet.model.objects import Config, Secret, Service, Task, TaskState
from swarmlet.model.pressure import END_TASKS
from swarmlet.model.secret_files import payloads_of
from swarmlet.model.serving import ServingRule, moved_targets
from swarmlet.model.specs import ClusterSpec, NetworkAttachment, Role, TaskSpec, stack_of
from swarmlet.rpc.core.messages import Assignment, Payloads, SessionSettings
from swarmlet.security import ca_rotation
from swarmlet.state.access import grants_of
from swarmlet.state.serving import inherited_ports
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import groups_of

#: Bytes of tasks in one message: far below a frame's limit, and a heartbeat fits in between.
MAX_ASSIGNMENTS: Final = 256 << 10


#: The networks of a sidecar's task, so that an agent of an older release gives it no way out.
_NO_NETWORK: Final = (NetworkAttachment(target="none"),)


def session_settings(view: StoreView) -> dict[Role, SessionSettings]:
    """The session settings for agents, by the effective role of their node."""
    spec = view.cluster.spec if view.cluster else ClusterSpec()
    size = defaults.cluster_size(len(view.nodes()))
    heartbeat = defaults.heartbeat_period(spec, size)
    peers = manager_peers(view)
    credentials = ca_rotation.desired_credentials(view.cluster) if view.cluster else None
    # With an older manager, nobody could turn the ending off, or store why a task has ended.
    ends_tasks = view.supports(END_TASKS) and END_TASKS.get(spec.labels, default=True)
    return {
        role: SessionSettings(
            heartbeat=heartbeat,
            managers=peers,
            role=role,
            credentials=credentials,
            cluster_size=size,
            port_labels=daemon_ports.select_labels(spec.labels),
            log_labels=select_log_labels(spec.labels),
            ends_tasks=ends_tasks,
        )
        for role in Role
    }


def is_dispatchable(task: Task) -> bool:
    """Whether the scheduler has assigned a task.

    A task that is only preassigned is not yet sent.
    """
    return task.status.state >= TaskState.ASSIGNED


def build_assignment(view: StoreView, task: Task) -> Assignment:
    service = view.service(task.service_id)
    spec = task.spec
    if service is not None:
        # An old task gets the labels, ports and login of its own version. Those of a new version
        # could keep it from serving, or from pulling its image.
        if not service.is_canary(task):
            service = service.stable
        if not task.is_active:
            spec = _with_time_to_stop(spec, service)
        old = service.fallback
        if old and task.spec_version <= old.spec_version:
            service = old
        labels = service.spec.labels
    else:
        labels = view.removed_labels(task.service_id) or {}
    stack = stack_of(service.spec) if service else ""
    grants = grants_of(view, stack if spec.container.mounts else "")
    is_confined = task.service_name in grants.confined
    spec = _with_defaults(view, replace(spec, networks=_NO_NETWORK) if task.main_task else spec)
    if task.hostname:
        spec = replace(spec, container_spec=replace(spec.container, hostname=task.hostname))
    return Assignment(
        task_id=task.id,
        service_id=task.service_id,
        service_name=task.service_name,
        slot=task.slot,
        node_id=task.node_id,
        spec=rehearsal.contained(view, spec),
        main_task=task.main_task,
        desired=_desired_state(view, task),
        state=task.status.state,
        ports=task.ports,
        attachments=task.attachments,
        generic_resources=task.generic_resources,
        registry_auth=service.registry_auth if service and task.is_active else "",
        image_source=image_source(view, spec.container.image, stack if service else None),
        service_labels=labels,
        job=task.job_iteration is not None,
        volumes=_managed_volumes(view, task),
        confined_to=stack if is_confined else "",
        granted_volumes=grants.of(VOLUME) if is_confined else (),
        serving=_serving_rule(view, service, task) if service else None,
        withdrawn=is_withdrawn(view, task),
        delays_reboot=service is not None and is_deployed_job(view, service),
        kept_container=container_to_take(view, task),
    )


def _desired_state(view: StoreView, task: Task) -> TaskState:
    """The desired state to send to a task's node.

    It is SHUTDOWN if the node can no longer run the task correctly, as after a downgrade.
    """
    node = view.node(task.node_id)
    is_unfit = node is not None and would_run_wrongly(task.spec, node)
    return max(task.desired, TaskState.SHUTDOWN) if is_unfit else task.desired


def _serving_rule(view: StoreView, service: Service, task: Task) -> ServingRule | None:
    """The ports that a task must listen on. A sidecar may listen on its main service's ports."""
    if not view.supports(capabilities.READINESS) or service.spec.is_job or not task.is_active:
        return None
    rule = rehearsal.serving_rule(view, service.spec)
    inherited = inherited_ports(view, task) or rule.inherited
    moved = moved_targets(service.previous_spec, service.spec)
    inherited += tuple(after for before, after in moved if before in inherited)
    main = main_of(view, service)
    main_task = view.task(task.main_task)
    if main and main_task:
        shared = rehearsal.serving_rule(view, main.spec)
        declared = (*rule.declared, *shared.declared)
        rule = replace(rule, listen=rule.listen and shared.listen, declared=declared)
        # Which of them the group needs depends on the version of its main task.
        needed = main_task.status.listens or inherited_ports(view, main_task)
        inherited = tuple(p for p in inherited if p in needed or p not in shared.declared)
    return with_other_replicas(view, service, task, replace(rule, inherited=inherited))


def _managed_volumes(view: StoreView, task: Task) -> dict[str, int]:
    groups = groups_of(view, task) if task.spec.container.mounts else ()
    return {name: group.stamp for group in groups for name in group.names}


def service_assignment(view: StoreView, service: Service, slot: int, node_id: str) -> Assignment:
    """An assignment for a one-off container with a service's spec, without a task."""
    service = service.stable
    spec = service.spec.template
    return Assignment(
        task_id="",
        service_id=service.id,
        service_name=service.spec.name,
        slot=slot,
        node_id=node_id,
        spec=rehearsal.contained(view, spec),
        desired=TaskState.RUNNING,
        state=TaskState.ASSIGNED,
        registry_auth=service.registry_auth,
        image_source=image_source(view, spec.container.image, stack_of(service.spec)),
        service_labels=service.spec.labels,
    )


def with_other_image(service: Service, image: str) -> Service:
    """A service with an image that somebody else has named, for :func:`service_assignment`."""
    service = service.stable
    template = service.spec.task_template
    template = replace(template, container_spec=replace(template.container, image=image))
    spec = replace(service.spec, task_template=template)
    # Whoever has named it must not get the login sent to a registry of theirs.
    login = service.registry_auth if is_same_registry(service.spec, spec) else ""
    return replace(service, spec=spec, registry_auth=login)


def one_off_assignment(
    view: StoreView, service: Service, draft: Task, *, by_deployer: bool
) -> Assignment:
    """An assignment for a client's one-off, from a task that is not stored."""
    assignment = replace(build_assignment(view, draft), serving=None, kept_container="")
    if not is_same_registry(service.stable.spec, replace(service.spec, task_template=draft.spec)):
        assignment = replace(assignment, registry_auth="")  # the node would send it there
    if not by_deployer:
        return assignment
    # Nodes would check the volumes only if a deployer had written the service.
    stack = stack_of(service.spec)
    return replace(assignment, confined_to=stack, granted_volumes=grants_of(view, stack).of(VOLUME))


def _with_time_to_stop(spec: TaskSpec, service: Service) -> TaskSpec:
    """A stopping task's spec, with the longer of its own and its service's stop grace period.

    An update that extends the grace period thus also covers the tasks that it replaces.
    """
    task_container = spec.container
    current = service.spec.template.container
    if defaults.stop_grace(current) <= defaults.stop_grace(task_container):
        return spec
    return replace(
        spec, container_spec=replace(task_container, stop_grace_period=defaults.stop_grace(current))
    )


def _with_defaults(view: StoreView, spec: TaskSpec) -> TaskSpec:
    """A task's spec with the cluster's default log driver filled in."""
    defaults = view.cluster.spec.task_defaults if view.cluster else None
    if spec.log_driver is not None or defaults is None or defaults.log_driver is None:
        return spec
    return replace(spec, log_driver=defaults.log_driver)


def chunk_assignments(tasks: Sequence[Assignment]) -> Iterator[tuple[Assignment, ...]]:
    """Tasks cut into messages that fit in a frame; one empty piece when there are none."""
    piece: list[Assignment] = []
    capacity = MAX_ASSIGNMENTS
    for task in tasks:
        size = len(msgspec.msgpack.encode(task))
        if piece and size > capacity:
            yield tuple(piece)
            piece = []
            capacity = MAX_ASSIGNMENTS
        piece.append(task)
        capacity -= size
    yield tuple(piece)


#: Bytes of data in one message; one that is larger goes alone.
MAX_DATA: Final = 1 << 20


class PayloadSync:
    """Tracks which secrets and configs (payloads) one node has.

    A payload is sent once, before the first task that uses it, and revoked when the last one ends.
    """

    def __init__(self) -> None:
        self._users: dict[str, set[str]] = {}
        self._ids_by_task: dict[str, frozenset[str]] = {}

    @property
    def sent_ids(self) -> tuple[str, ...]:
        """The IDs of the payloads that the node has been sent and still needs."""
        return tuple(sorted(self._users))

    def next_messages(self, view: StoreView, task_ids: Iterable[str]) -> list[Payloads]:
        """The messages that add and revoke payloads for these changed or deleted tasks."""
        before = set(self._users)
        for task_id in task_ids:
            self._track_references(task_id, _payload_ids(view.task(task_id)))
        in_use = set(self._users)
        return list(_payload_messages(view, sorted(in_use - before), sorted(before - in_use)))

    def _track_references(self, task_id: str, payload_ids: frozenset[str]) -> None:
        old_ids = self._ids_by_task.pop(task_id, frozenset())
        if payload_ids:
            self._ids_by_task[task_id] = payload_ids
        for ident in payload_ids - old_ids:
            self._users.setdefault(ident, set()).add(task_id)
        for ident in old_ids - payload_ids:
            users = self._users[ident]
            users.discard(task_id)
            if not users:
                del self._users[ident]


def all_payloads(view: StoreView, spec: TaskSpec) -> Payloads:
    """The secrets and configs of a spec, in one message."""
    ids = sorted(payloads_of(spec.container))
    payloads = (view.secrets.get(ident) or view.configs.get(ident) for ident in ids)
    return _payload_message([payload for payload in payloads if payload])


def _payload_ids(task: Task | None) -> frozenset[str]:
    """IDs of the secrets and configs that a task needs; none before assignment or once ended."""
    if task is None or not is_dispatchable(task) or task.status.state.ended:
        return frozenset()
    return payloads_of(task.spec.container)


def _payload_messages(
    view: StoreView, new: Sequence[str], removed: Sequence[str]
) -> Iterator[Payloads]:
    """Messages of bounded size that add and revoke payloads. Deleted payloads are left out."""
    piece: list[Secret | Config] = []
    bytes_left = MAX_DATA
    for ident in new:
        payload: Secret | Config | None = view.secrets.get(ident)
        payload = payload or view.configs.get(ident)
        if payload is None:
            continue
        if piece and len(payload.data) > bytes_left:
            yield _payload_message(piece)
            piece = []
            bytes_left = MAX_DATA
        piece.append(payload)
        bytes_left -= len(payload.data)
    if piece or removed:
        yield replace(_payload_message(piece), gone=tuple(removed))


def _payload_message(piece: Sequence[Secret | Config]) -> Payloads:
    return Payloads(
        data={payload.id: payload.data for payload in piece},
        templates=tuple(payload.id for payload in piece if payload.spec.templating is not None),
    )
