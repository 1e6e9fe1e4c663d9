"""The replicated state machine: ``apply`` one batch of commands to the store.

Deterministic and total: no clock, no randomness, no I/O, and no exception for any command that
decodes. An invalid command is refused with a reason, and changes nothing. Every replica that
applied the same log holds the same bytes (tests/property).
"""

from collections.abc import Iterable
from functools import partial
from itertools import takewhile
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from swarmlet.errors import About, AlreadyExists, InvalidInput, NotFound
from swarmlet.model.defaults import runs_again
from swarmlet.model.kept_containers import keeps_containers
from swarmlet.model.network_policies.labels import needs_address
from swarmlet.model.objects import (
    THE_CLUSTER,
    AttachedContainer,
    Config,
    Eviction,
    EvictionState,
    JobStatus,
    Secret,
    Service,
    StoreObject,
    Task,
    TaskCause,
    TaskState,
    TaskStatus,
)
from swarmlet.model.sidecars import is_sidecar, main_name
from swarmlet.model.specs import Resources, ServiceSpec, TaskSpec
from swarmlet.runtime.clock import Instant
from swarmlet.state import (
    access,
    allocator,
    budgets,
    claims,
    cluster_backups,
    commands,
    confined_specs,
    encryption,
    formats,
    history,
    hostnames,
    images,
    ingress,
    notifications,
    outcomes,
    recovery,
    repositories,
    schedules,
    secrets,
    serving,
    shared_ports,
    sidecars,
    stopping,
    task_claims,
    volume_uses,
    volumes,
    web,
)
from swarmlet.state.attachments import allocate_attachments
from swarmlet.state.commands import STALE, Batch, NewTask, Outcome, Refusal, TaskChange
from swarmlet.state.https import certificates, routes
from swarmlet.state.stacks import (
    deployments,
    plan_commands,
    rehearsals,
    removed_services,
    return_points,
    standing,
)
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import APPLY_FUNCTIONS, Store, applies
from swarmlet.state.tables import NamedTable
from swarmlet.state.task_claims import JobSlots

_N = TypeVar("_N", Secret, Config)
_O = TypeVar("_O", Task, AttachedContainer)

#: The features that have commands. Their modules register the functions that apply them.
FEATURES: Final = (
    access,
    certificates,
    cluster_backups,
    encryption,
    images,
    notifications,
    outcomes,
    plan_commands,
    recovery,
    rehearsals,
    repositories,
    return_points,
    schedules,
    deployments,
    volumes,
    web,
)

#: If a removed service has more tasks than this, the reaper removes them. Part of format 6.
REMOVED_AT_ONCE: Final = 500


def apply(store: Store, batch: Batch, index: int) -> list[Outcome]:
    """Apply the commands of one log entry in order. Returns an outcome for each.

    The rules are those of the entry's format, even if the cluster writes a newer one by now.
    """
    store.index = index
    store.at = batch.at
    store.effective_format = batch.format
    if batch.format > store.format:  # features of services may have waited for it
        store.change.services.update(service.id for service in store.services())
    if store.format < formats.V0_4 <= batch.format:
        claims.record_earlier(store)
        confined_specs.mend(store)
        routes.apply_options(store)
    elif store.format < formats.V0_5 <= batch.format:
        routes.apply_options(store)
    if store.format < formats.V0_7 <= batch.format:
        standing.record_earlier(store)
    store.format = max(store.format, batch.format)
    # The commands after a refused stop may build on it, so they are refused too.
    allowed = takewhile(lambda command: not budgets.overdraws(store, command), batch.commands)
    results = [APPLY_FUNCTIONS[type(c)](store, c, batch.at) for c in allowed]
    store.effective_format = store.format
    if batch.format < formats.V0_5:
        # Snapshots hold the latest outcomes, and those of older managers lack this field.
        results = [result and replace(result, about=None) for result in results]
    return results + [STALE] * (len(batch.commands) - len(results))


def _metadata(store: Store, old: StoreObject | None, now: Instant) -> dict[str, Any]:
    """The version and timestamps for an object that is being written."""
    created = now if old is None else old.created_at
    return {"version": store.index, "created_at": created, "updated_at": now}


def _has_version(old: StoreObject | None, expect: int) -> bool:
    return (0 if old is None else old.version) == expect


@applies
def _put_cluster(store: Store, command: commands.PutCluster, now: Instant) -> Outcome:
    old = store.cluster
    if not _has_version(old, command.expect):
        return STALE
    store.put_cluster(replace(command.cluster, **_metadata(store, old, now)))
    web.end_outdated(store)
    claims.record_stacks(
        store, (s for client in command.cluster.api_clients for s in client.stacks)
    )
    return None


@applies
def _begin_epoch(store: Store, command: commands.BeginEpoch, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_3:
        return Refusal(InvalidInput.code, f"epochs need format {formats.V0_3}")
    store.add_epoch(command.epoch)
    return None


@applies
def _put_node(store: Store, command: commands.PutNode, now: Instant) -> Outcome:
    old = store.node(command.node.id)
    if not _has_version(old, command.expect):
        return STALE
    fields = _metadata(store, old, now)
    if old is None:
        fields["number"] = allocator.free_node_number(store, command.avoid)
    else:
        fields["number"] = old.number
    node = replace(command.node, **fields)
    if node.is_awaited and node.is_drained and not (old and old.is_drained):
        # Who drains a silent node does not wait for it. An earlier drain says no such thing: its
        # copy of a volume may be the very cause of the stall.
        node = replace(node, status=replace(node.status, awaited=False))
    store.put_node(node)
    return None


@applies
def _change_nodes(store: Store, command: commands.ChangeNodes, now: Instant) -> None:
    for change in command.changes:
        old = store.node(change.id)
        if old is None:
            continue
        fields = {}
        for name in ("status", "description", "role", "manager_addr"):
            value = getattr(change, name)
            if value is not None and value != getattr(old, name):
                fields[name] = value
        if fields:  # a needless new version would fail an operator's update
            new = replace(old, **fields)
            # Waits are counted from a node's last change, and would never end on a busy node.
            updated_at = old.updated_at if new.is_only_measured_since(old) else now
            store.put_node(replace(new, version=store.index, updated_at=updated_at))


@applies
def _delete_node(store: Store, command: commands.DeleteNode, now: Instant) -> Outcome:
    old = store.node(command.id)
    if old is None:
        return Refusal(NotFound.code, f"node {command.id} not found")
    if not _has_version(old, command.expect):
        return STALE
    store.delete_node(command.id)
    repositories.note_removed_host(store, old, now)
    orphaned = TaskStatus(state=TaskState.ORPHANED, at=now, message="its node was removed")
    for task in _replay_order(store, store.tasks_on_node(command.id)):
        if not task.status.state.ended:  # a task that has ended keeps its reason
            _update_task(store, task, now, status=_advance_status(task.status, orphaned))
    for container in _replay_order(store, store.containers_on_node(command.id)):
        store.delete_container(container.id)
    return None


def _replay_order(store: Store, objects: Iterable[_O]) -> list[_O]:
    """Sort objects by ID, so that all managers release their addresses in the same order.

    Log format 5 left them in dict order, which differs after a snapshot is restored.
    """
    return (
        sorted(objects, key=lambda obj: obj.id)
        if store.effective_format >= formats.V0_2
        else list(objects)
    )


@applies
def _put_service(store: Store, command: commands.PutService, now: Instant) -> Outcome:
    """Create or update a service: run all checks, store it, then apply the side effects."""
    new = command.service
    old = store.service(new.id)
    if not _has_version(old, command.expect):
        return STALE  # it would overwrite a change that its author has not seen
    if access.is_outdated(store, command):
        return STALE  # it may use a grant that was withdrawn, or quota that another write took
    if refusal := _name_refusal(store, new, old):
        return refusal
    if refusal := deployments.write_refusal(store, command):
        return refusal  # a slow client would change a stack that was rolled back meanwhile
    if refusal := secrets.missing_references(store, new, old):
        return refusal  # its tasks could never start

    # The allocation changes the store, and nothing undoes that. So no refusal may come after it.
    may_displace = partial(deployments.may_displace, store, command)
    is_confined = access.is_confined(store, command, old)
    is_resting = shared_ports.rests(store, old) if old else command.is_stopped
    standing = allocator.Standing(is_confined, is_resting)
    endpoint = allocator.allocate_endpoint(store, new, old, may_displace, standing)
    if isinstance(endpoint, Refusal):
        return endpoint

    fields = _metadata(store, old, now)
    fields["attachments"] = endpoint.attachments
    fields["ports"] = endpoint.ports
    fields["written"] = store.index
    is_new_format = store.effective_format >= formats.V0_7
    fields["spares_machines"] = old.spares_machines if old else is_new_format
    if old is None or _needs_new_version(store, command, old, endpoint, is_confined=is_confined):
        fields["spec_version"] = store.index
    else:
        # A mere scaling or a new label must not make a running update forget its progress.
        fields["spec_version"] = old.spec_version
    if not command.keeps_execution:
        starts_update = fields["spec_version"] == store.index
        fields["job_status"] = _next_job_status(new, old, now, starts_update=starts_update)
    if new.update_status and new.release and not new.release.canary_version:
        # A release begins. Only the version tells canaries from stable tasks, so it must be one
        # that no task has yet, and the writer could not know the index of this entry.
        release = replace(new.release, canary_version=store.index)
        fields["update_status"] = replace(new.update_status, release=release)
        fields["spec_version"] = store.index
    _write_service(store, replace(new, **fields), old, now)
    if command.is_stopped and old is None and store.effective_format >= formats.V0_5:
        store.put(store.stopped, new.id, now)

    # A name may be on its way to a service that the deployment has yet to write. If this service
    # gave it up now, clients would get a 404 until then.
    is_deploying = deployments.applying_deployment(store, command) is not None
    routes.assign_routes(store, new, endpoint.routes, keeps_leftovers=is_deploying)
    if old is not None:
        _stop_abandoned_canaries(store, old, new, now)
        _announce_release(store, old, new)
    # Old logs have no authors. Their writes stay out of the history, or a manager that replays
    # them would differ from one that has restored a snapshot of that time.
    if command.author is not None:
        by_hand = old is not None and command.author != THE_CLUSTER and not command.deployment
        history.record_revision(store, new, old, command.author, command.reason, by_hand=by_hand)
    deployments.record_write(store, command, old, new.spec)
    removed_services.record_write(store, new.spec)
    access.record_write(store, command, old, is_confined=is_confined)
    return None


def _name_refusal(store: Store, new: Service, old: Service | None) -> Refusal | None:
    """Refuse a name that another service has, since DNS could not tell the two apart."""
    if old is not None and old.spec.name == new.spec.name:
        return None  # it would conflict with itself
    name_taken = store.service_names.conflict(new.spec.name, store.effective_format)
    if not name_taken:
        return None
    return Refusal(
        AlreadyExists.code,
        "rpc error: code = AlreadyExists desc = name conflicts with an existing object: "
        f"service {name_taken} already exists",
    )


def _needs_new_version(
    store: Store,
    command: commands.PutService,
    old: Service,
    endpoint: allocator.ServiceEndpoint,
    *,
    is_confined: bool,
) -> bool:
    """Whether a write gives a service a new ``spec_version``.

    A task with the service's version counts as up to date without any comparison. So whatever must
    reach the tasks needs a new version.
    """
    new = command.service
    if command.keeps_execution:
        return False  # stopping a job, or renewing its login, must not run it again
    if _replaces_tasks(store, old, new):
        return True
    if _starts_update(old, new):
        # An update is judged by the tasks of its version. With the old version, an update that
        # resumes would count the failures that had paused it, and pause again at once.
        return True
    if not old.attachments and _needs_network(store, new.spec, endpoint, is_confined=is_confined):
        # A label can ask for this, without a change of the template. The present tasks have no
        # address, so no proxy would reach them and no policy would hold for them.
        return True
    # A confined service that moves to another stack would stay among the old stack's tasks.
    return ingress.leaves_own_network(store, old, new.spec)


def _needs_network(
    store: Store, spec: ServiceSpec, endpoint: allocator.ServiceEndpoint, *, is_confined: bool
) -> bool:
    """Whether a service's running tasks need an overlay address, even if it names no network."""
    if endpoint.routes:
        return True
    if store.effective_format < formats.V0_3:
        return False  # the managers of that time knew no policies, and kept the version
    if spec.is_job:
        return False  # a new version would run it again
    return needs_address(spec) or (is_confined and ingress.lacks_network(spec))


def _write_service(store: Store, new: Service, old: Service | None, now: Instant) -> None:
    """Store a service, and update the groups that it belongs to or leaves."""
    if store.effective_format < formats.V0_3:
        store.put_service(new)
        return
    changes_group = old is not None and main_name(old.spec) != main_name(new.spec)
    if changes_group:
        new = replace(new, spec_version=store.index)
    if is_sidecar(new.spec):
        new = replace(new, spec=sidecars.with_main_replicas(store, new))
    store.put_service(new)
    # No task may run on outside its new namespace, or inside its old one.
    if changes_group:
        for task in _replay_order(store, store.active_tasks(new.id)):
            _update_task(store, task, now, desired=TaskState.REMOVE)
    _refresh_groups(store, now, new, old or new)


def _stop_abandoned_canaries(store: Store, old: Service, new: Service, now: Instant) -> None:
    """Stop the canary tasks of an abandoned release, or they would get normal traffic."""
    if old.release and not (new.release and new.release.canary_version):
        for task in _replay_order(store, filter(old.is_canary, store.active_tasks(old.id))):
            _update_task(store, task, now, desired=TaskState.SHUTDOWN)


def _announce_release(store: Store, old: Service, new: Service) -> None:
    before = old.update_status
    after = new.update_status
    if (old.release or new.release) and after and (not before or before.message != after.message):
        store.announce(new, "release", after.message, warning=after.aborted)


def _next_job_status(
    new: Service, old: Service | None, now: Instant, *, starts_update: bool
) -> JobStatus | None:
    """A job's status after its spec is written: an update starts the job's next execution."""
    if not new.spec.is_job:
        return None
    before = None if old is None else old.job_status
    if before is None:
        return JobStatus(began_at=now)
    return JobStatus(iteration=before.iteration + 1, began_at=now) if starts_update else before


def _replaces_tasks(store: Store, old: Service, new: Service) -> bool:
    """Whether a service's tasks must be replaced: template, networks or published ports differ.

    For a job: whether it runs again. In format 5 it does if anything but its labels differs.
    """
    if new.spec.is_job:
        if store.effective_format >= formats.V0_2:
            return runs_again(old.spec, new.spec) or _was_cut_short(store, old)
        return replace(old.spec, labels=new.spec.labels) != new.spec
    return old.spec.template != new.spec.template or old.spec.ports != new.spec.ports


def _was_cut_short(store: Store, job: Service) -> bool:
    """Whether a job was stopped before it completed."""
    return job.is_stopped and not task_claims.has_completed(store, job)


def _starts_update(old: Service, new: Service) -> bool:
    """Whether an update or a rollback begins, or a paused one resumes."""
    before = old.update_status
    after = new.update_status
    if after is None or not after.state.in_progress:
        return False
    return before is None or (before.state, before.started_at) != (after.state, after.started_at)


@applies
def _set_update_status(store: Store, command: commands.SetUpdateStatus, now: Instant) -> Outcome:
    old = store.service(command.id)
    if old is None or not _has_version(old, command.expect):
        return STALE
    new = replace(old, update_status=command.update_status, version=store.index, updated_at=now)
    store.put_service(new)
    _refresh_groups(store, now, new)
    _announce_release(store, old, new)
    return None


@applies
def _scale_service(store: Store, command: commands.ScaleService, now: Instant) -> Outcome:
    old = store.service(command.id)
    status = command.status
    if (
        old is None
        or not _has_version(old, command.expect)
        or old.spec.is_global
        or old.spec.is_job
        or is_stopped(store, old)
    ):
        return STALE
    spec = old.spec.with_replicas(command.replicas)
    new = replace(old, spec=spec, scaling=status, version=store.index, updated_at=now)
    store.put_service(new)
    if spec.replicas != old.spec.replicas:
        history.pin_replicas(store, old)
        _refresh_groups(store, now, new)
        store.announce(new, "scaling", f"scaled {status.message}")
    if status.problem != (old.scaling.problem if old.scaling else ""):
        message = f"autoscaler: {status.problem or 'the problem is over'}"
        store.announce(new, "scaling", message, warning=bool(status.problem))
    return None


@applies
def _set_stopped(store: Store, command: commands.SetStopped, now: Instant) -> Outcome:
    if store.effective_format < formats.V0_5:
        return STALE
    old = store.service(command.id)
    if old is None:
        return Refusal(NotFound.code, f"service {command.id} not found")
    if command.for_job and old.id in store.stopped and old.id not in store.held_for_jobs:
        return None  # a user has stopped it, and only a user starts it
    if not command.is_stopped and (refusal := allocator.start_refusal(store, old)):
        return refusal
    if command.for_job and command.is_stopped:
        store.put(store.held_for_jobs, old.id, now)
    else:
        store.delete(store.held_for_jobs, old.id)
    if command.is_stopped and stopping.is_held(store, old):
        # As if stopped before the loss: the recovery does not start it, and its data still counts.
        store.put(store.stopped, old.id, Instant(store.stopped[old.id] - 1))
    if command.is_stopped == (old.id in store.stopped):
        return None
    group = (old, *sidecars.sidecars_of(store, old))
    if command.is_stopped:
        store.put(store.stopped, old.id, now)
    else:
        store.delete(store.stopped, old.id)
        for service in group:
            _forget_failures(store, service, now)
    for service in group:
        # The new version refuses what the leader has decided before, such as the end of an update.
        new = replace(service, version=store.index, updated_at=now)
        store.put_service(new)
        store.announce(new, "stop", "stopped" if command.is_stopped else "started")
    return None


def _forget_failures(store: Store, service: Service, now: Instant) -> None:
    """Remove failed tasks, or a slot that has used up its restarts would stay down at a start."""
    if service.spec.is_job:
        return  # a failed migration must not run again only because its stack starts
    is_kept = store.effective_format >= formats.V0_7 and keeps_containers(service.spec)
    for task in _replay_order(store, store.tasks_of_service(service.id)):
        if task.status.state not in {TaskState.FAILED, TaskState.REJECTED}:
            continue
        if is_kept and task.container_id and store.task_by_container(task.container_id) is task:
            # Its container would go with it. The restart policy counts no task of another version.
            _update_task(store, task, now, spec_version=0)
        else:
            _update_task(store, task, now, desired=TaskState.REMOVE)


@applies
def _delete_service(store: Store, command: commands.DeleteService, now: Instant) -> Outcome:
    old = store.service(command.id)
    if old is None:
        return Refusal(NotFound.code, f"service {command.id} not found")
    if refusal := deployments.write_refusal(store, command):
        return refusal
    labels = access.enforced_spec(store, old).labels
    store.delete_service(command.id)
    routes.assign_routes(store, old, ())
    deployments.record_write(store, command, old, None)
    removed_services.record_removal(store, old.spec)
    store.forget_service(old.id)
    _refresh_groups(store, now, old)
    tasks = store.tasks_of_service(command.id)
    if store.effective_format >= formats.V0_2 and tasks:
        store.put(store.tombstones, command.id, labels)
        if len(tasks) > REMOVED_AT_ONCE:
            return None
    for task in list(tasks):
        _update_task(store, task, now, desired=TaskState.REMOVE)
    return None


@applies
def _put_network(store: Store, command: commands.PutNetwork, now: Instant) -> Outcome:
    network = allocator.allocate_network(store, command.network, command.avoid)
    if isinstance(network, Refusal):
        return network
    store.put_network(replace(network, **_metadata(store, None, now)))
    return None


@applies
def _delete_network(store: Store, command: commands.DeleteNetwork, _now: Instant) -> Outcome:
    network_ids = ingress.removed_together(store, command.id)
    for network_id in network_ids:
        refusal = allocator.network_in_use(store, network_id)
        if refusal is not None:
            return refusal
    for network_id in network_ids:
        store.delete_network(network_id)
    return None


@applies
def _put_secret(store: Store, command: commands.PutSecret, now: Instant) -> Outcome:
    return _put_named(store, "secret", store.secrets, command.secret, command.expect, now)


@applies
def _put_config(store: Store, command: commands.PutConfig, now: Instant) -> Outcome:
    return _put_named(store, "config", store.configs, command.config, command.expect, now)


def _put_named(
    store: Store, kind: str, table: NamedTable[_N], new: _N, expect: int, now: Instant
) -> Outcome:
    """Create or update a secret or a config. An update changes only the labels."""
    old = table.get(new.id)
    if not _has_version(old, expect):
        return STALE
    name_taken = table.names.conflict(new.spec.name, store.effective_format) if old is None else ""
    if name_taken:
        return Refusal(
            AlreadyExists.code,
            f"rpc error: code = AlreadyExists desc = {kind} {name_taken} already exists",
        )
    if old is not None:
        new = replace(old, spec=replace(old.spec, labels=new.spec.labels))
    new = replace(new, **_metadata(store, old, now))
    table.put(new)
    store.change.of(table).add(new.id)
    if kind == "secret" and store.routes.guarded_names():  # routes name such secrets
        store.change.services.update(store.routes)
    store.record_write(old, new)
    return None


@applies
def _delete_secret(store: Store, command: commands.DeleteSecret, _now: Instant) -> Outcome:
    return _delete_named(store, "secret", store.secrets, command.id)


@applies
def _delete_config(store: Store, command: commands.DeleteConfig, _now: Instant) -> Outcome:
    return _delete_named(store, "config", store.configs, command.id)


def _delete_named(store: Store, kind: str, table: NamedTable[_N], ident: str) -> Outcome:
    stored = table.get(ident)
    if stored is None:
        return Refusal(NotFound.code, f"{kind} {ident} not found")
    users = secrets.referencing_services(store, kind, ident)
    if users:
        services = "service" if len(users) == 1 else "services"
        about = About("service", tuple(users), f"the following {services}: {', '.join(users)}")
        return Refusal(
            InvalidInput.code,
            f"rpc error: code = InvalidArgument desc = {kind} '{stored.spec.name}' is in use by "
            f"{about.words}",
            about,
        )
    table.delete(ident)
    store.change.of(table).add(ident)
    store.record_write(stored, None)
    return None


@applies
def _create_tasks(store: Store, command: commands.CreateTasks, now: Instant) -> Outcome:
    """Create tasks. The command may come late, from a former leader, so each is checked again."""
    service = store.service(command.service_id)
    if service is not None and service.spec_version != command.spec_version:
        # During an unfinished update or a release, tasks of the earlier version are created too.
        service = service.fallback or service.stable
    if service is None or service.spec_version != command.spec_version:
        return STALE  # the tasks would get another spec than the one that they were decided for
    if is_stopped(store, service):
        return STALE  # its user may be working on its data
    spec = service.spec.template  # one object for all tasks
    slots = JobSlots(store, service) if service.spec.is_job else None
    for new in command.tasks:
        if store.task(new.id) is not None:
            continue  # it would overwrite a task that may run already
        if new.node_id and store.node(new.node_id) is None:
            continue  # the node was removed, and nobody would ever start the task
        if not sidecars.accepts_task(store, command, new):
            continue  # a sidecar would lack its main task, or run twice beside it
        task = _new_task(store, service, spec, new, now)
        task = sidecars.in_group(store, task)
        task = _with_derived_fields(task, now)
        task = hostnames.with_hostname(store, service, task)
        if command.run is not None:
            task = replace(task, job_iteration=command.run)
            if not schedules.run_accepts(store, task):
                continue  # it would outlive its scheduled run, or do the work of a slot twice
        elif slots is not None:
            if not slots.is_available(task.slot_key):
                continue  # the job would do a slot's work twice, or run too many tasks at once
            slots.occupy(task.slot_key)
        store.put_task(task)
    return None


def _new_task(store: Store, service: Service, spec: TaskSpec, new: NewTask, now: Instant) -> Task:
    return Task(
        id=new.id,
        version=store.index,
        created_at=now,
        updated_at=now,
        service_id=service.id,
        service_name=service.spec.name,
        slot=new.slot,
        node_id=new.node_id,
        spec=spec,
        spec_version=service.spec_version,
        ports=service.ports,
        attachments=allocator.task_attachments(service),
        status=TaskStatus(state=TaskState.PENDING, at=now, message="pending task scheduling"),
        desired=new.desired,
        not_before=new.not_before,
        main_task=new.main_task,
        job_iteration=service.job_status.iteration if service.job_status else None,
    )


@applies
def _change_tasks(store: Store, command: commands.ChangeTasks, now: Instant) -> None:
    for change in command.changes:
        task = store.task(change.id)
        if task is not None:
            _update_task(store, task, now, **_applicable_fields(store, task, change))


def _applicable_fields(store: Store, task: Task, change: TaskChange) -> dict[str, Any]:
    """The fields of a task change that still apply; it may have been decided on an older state."""
    fields: dict[str, Any] = {}
    # Desired states only advance, or a late command could revive a task that was told to stop.
    if change.desired is not None and change.desired > task.desired:
        fields["desired"] = change.desired
    if change.node_id is not None and not _may_place(store, task, change.node_id):
        return fields  # the status belongs to the placement, which came too late
    if change.late_at is not None:
        # The first deadline stays, so that a repeated command does not put it off.
        fields["late_at"] = task.late_at or change.late_at
    if change.node_id is not None:
        placement = _place_task(store, task, change.node_id)
        if isinstance(placement, TaskStatus):
            fields["status"] = placement
            return fields
        fields |= placement
    if change.status is not None:
        # Without a node, a task from ASSIGNED on would be stuck: no agent runs it, and the
        # scheduler takes it for placed.
        has_node = bool(change.node_id or task.node_id)
        if has_node or change.status.state < TaskState.ASSIGNED:
            fields["status"] = _advance_status(task.status, change.status)
    return fields


def _place_task(store: Store, task: Task, node_id: str) -> dict[str, Any] | TaskStatus:
    """Give a task what it needs on a node, and return its new fields.

    If that has been taken since the scheduler looked, returns a pending status with the reason.
    """
    resources = task_claims.claim_resources(store, task, node_id)
    if not task.node_id:
        # Its volumes may be on another node by now. Here it would start without its data.
        if refusal := volumes.placement_refusal(store, task, node_id):
            return allocator.pending_status(store, task, refusal)
    if resources is None:  # two tasks would get the same device
        return allocator.pending_status(
            store, task, task_claims.NONE_LEFT, TaskCause.NO_NODE, lacks_room=True
        )
    attachments = allocator.allocate_task_addresses(store, task)
    if isinstance(attachments, TaskStatus):
        return attachments
    # Last, or a task that stays pending would bind its new volumes to this node.
    volumes.bind(store, task, node_id)
    return {"node_id": node_id, "attachments": attachments, "generic_resources": resources}


def _may_place(store: Store, task: Task, node_id: str) -> bool:
    """Whether a task is active and on no other node, and the node exists."""
    return task.node_id in {"", node_id} and task.is_active and store.node(node_id) is not None


@applies
def _annotate_tasks(store: Store, command: commands.AnnotateTasks, now: Instant) -> Outcome:
    if store.effective_format < formats.V0_2:
        return STALE
    for annotation in command.annotations:
        task = store.task(annotation.id)
        if task is None:
            continue
        fields: dict[str, Any] = {}
        revision = task.eviction.revision if task.eviction else 0
        if annotation.eviction is not None and annotation.eviction.revision == revision:
            fields["eviction"] = replace(annotation.eviction, revision=revision + 1, at=now)
            _announce_eviction(store, task, annotation.eviction)
        if annotation.nominated_node is not None:
            fields["nominated_node"] = annotation.nominated_node
        if annotation.is_overridden:
            fields["overridden_at"] = now
        if annotation.usage is not None:
            fields["usage"] = None if annotation.usage == Resources() else annotation.usage
        _update_task(store, task, now, **fields)
    return None


def _announce_eviction(store: Store, task: Task, eviction: Eviction) -> None:
    service = store.service(task.service_id)
    if service is not None and eviction.message:
        warning = eviction.state is not EvictionState.STARTED
        store.announce(service, eviction.reason.value, eviction.message, warning=warning)


@applies
def _report_tasks(store: Store, command: commands.ReportTasks, now: Instant) -> None:
    for report in command.reports:
        task = store.task(report.id)
        if task is None or task.node_id != command.node_id:
            continue
        # A node's clock may run ahead; restart windows count in the managers' time.
        status = _advance_status(task.status, replace(report.status, at=min(report.status.at, now)))
        if status.state.ended and task.late_at and task.status.unready:
            status = replace(status, unready=task.status.unready)  # keep why it timed out
        serving.remember_ports(store, task, status.listens)
        is_news = status != task.status and not (status.unready and task.status.unready)
        in_time = is_news and task.late_at > now
        _update_task(
            store, task, now, status=status, late_at=Instant(0) if in_time else task.late_at
        )
        serving.remember_standbys(store, task.service_id)


@applies
def _delete_tasks(store: Store, command: commands.DeleteTasks, now: Instant) -> None:
    for task_id in command.ids:
        if (task := store.task(task_id)) is not None:
            store.delete_task(task_id)
            for sidecar in _replay_order(store, store.sidecar_tasks(task_id)):
                _update_task(store, sidecar, now, desired=TaskState.REMOVE)
            if not task.status.state.ended:
                _refresh_group_of(store, task, now)


@applies
def _attach_container(store: Store, command: commands.AttachContainer, now: Instant) -> Outcome:
    new = command.container
    old = store.container(new.id)
    attachments = allocate_attachments(store, new, old)
    if isinstance(attachments, Refusal):
        return attachments
    if old is None or attachments != old.attachments:
        fields = _metadata(store, old, now)
        store.put_container(replace(old or new, attachments=attachments, **fields))
    if new.one_off is not None:
        volumes.bind_to_one_off(store, new.one_off, new.node_id)
        if new.one_off.takes_clients:
            shared_ports.mark_publishers(store, new.one_off.service_id)
    return None


@applies
def _detach_containers(store: Store, command: commands.DetachContainers, now: Instant) -> None:
    for ident in command.ids:
        old = store.container(ident)
        if old is None or old.node_id != command.node_id:
            continue
        remaining = tuple(
            a for a in old.attachments if command.network_id not in {"", a.network_id}
        )
        if not remaining:
            store.delete_container(ident)
        elif remaining != old.attachments:
            store.put_container(
                replace(old, attachments=remaining, version=store.index, updated_at=now)
            )


@applies
def _report_containers(store: Store, command: commands.ReportContainers, now: Instant) -> None:
    for report in command.reports:
        old = store.container(report.id)
        if old is None or old.node_id != command.node_id:
            continue
        new = replace(
            old, container_id=report.container_id, name=report.name, running=report.running
        )
        if new != old:
            store.put_container(replace(new, version=store.index, updated_at=now))


def _advance_status(old: TaskStatus, new: TaskStatus) -> TaskStatus:
    """The later of two statuses: states only advance, and in the same state ``new`` wins.

    The result keeps a container that was reported earlier, so that its logs can be found, and an
    ended task keeps its ports for its successor.
    """
    if new.state < old.state:
        return old
    if new.listens is None and new.state.ended and old.listens is not None:
        new = replace(new, listens=old.listens)
    if new.container is None and old.container is not None:
        return replace(new, container=old.container)
    return new


def _update_task(store: Store, task: Task, now: Instant, **fields: Any) -> None:  # noqa: ANN401 - struct fields
    """Write a task with these fields, unless it has them already."""
    if all(getattr(task, name) == value for name, value in fields.items()):
        return
    new = replace(task, **fields)
    if task.group is not None:
        new = sidecars.with_group(store, new)
        if new == task:
            return
    if _has_resumed(task, new) and store.effective_format >= formats.V0_6:
        new = replace(new, resumed_at=now)
    new = _write_task(store, new, now)
    volume_uses.record(store, task, new)
    if new.desired > max(task.desired, TaskState.RUNNING):
        for sidecar in _replay_order(store, store.sidecar_tasks(task.id)):
            _update_task(store, sidecar, now, desired=max(sidecar.desired, new.desired))
    if task.main_task:
        _refresh_group_of(store, task, now)


def _has_resumed(old: Task, new: Task) -> bool:
    """Whether a task that has run has a new process. The report of its halt may have been lost."""
    if not old.running_at:
        return False
    if not new.is_up:
        # After a boot, a process may start and end before a manager is there to hear of it.
        return new.status.was_resumed and not old.resumed_at
    # The end of a halt is no sign of a new process: a node may also report it just before an exit.
    return old.status.container != new.status.container


def _write_task(store: Store, task: Task, now: Instant) -> Task:
    task = _with_derived_fields(replace(task, version=store.index, updated_at=now), now)
    is_due = task.status.state is TaskState.RUNNING or bool(task.status.unready)
    is_unready = task.is_active and is_due and not task.serves
    if is_unready != bool(task.unready_since) and store.effective_format >= formats.V0_4:
        task = replace(task, unready_since=now if is_unready else Instant(0))
    store.put_task(task)
    return task


def _refresh_group_of(store: Store, sidecar: Task, now: Instant) -> None:
    if main := store.task(sidecar.main_task):
        _refresh_group(store, main, now)


def _refresh_group(store: Store, main: Task, now: Instant) -> None:
    """Rewrite a main task if its sidecars have changed what it reserves, or whether it serves."""
    if not main.is_active:
        return
    new = sidecars.with_group(store, main)
    if new != main:
        new = _write_task(store, new, now)
        volume_uses.record(store, main, new)  # it counts as running only with its sidecars


def _refresh_groups(store: Store, now: Instant, *written: Service) -> None:
    """Update the sidecars' replicas and the main tasks in the groups of these services."""
    if store.effective_format < formats.V0_3:
        return
    for name in sorted({main_name(s.spec) or s.spec.name for s in written}):
        named = sorted(store.sidecars_naming(name), key=lambda sidecar: sidecar.id)
        for sidecar in named:
            if (spec := sidecars.with_main_replicas(store, sidecar)) != sidecar.spec:
                history.pin_replicas(store, sidecar)
                store.put_service(replace(sidecar, spec=spec, version=store.index, updated_at=now))
        main = store.service_by_name(name)
        if main is not None and (named or any(is_sidecar(s.spec) for s in written)):
            store.change.services.add(main.id)
            for task in _replay_order(store, store.active_tasks(main.id)):
                _refresh_group(store, task, now)


def _with_derived_fields(task: Task, now: Instant) -> Task:
    """Set the fields of a task that follow from its state, so that no loop has to.

    An ended task is no longer active. An inactive task that was never assigned ends at once.
    """
    if task.status.state.ended:
        ended_at = task.ended_at or now
        return replace(task, desired=max(task.desired, TaskState.SHUTDOWN), ended_at=ended_at)
    if task.desired >= TaskState.SHUTDOWN and task.status.state < TaskState.ASSIGNED:
        never_started = TaskStatus(
            state=TaskState.SHUTDOWN, at=now, message="shut down before it started"
        )
        return replace(task, status=never_started, ended_at=now)
    if task.status.state is TaskState.RUNNING and not task.running_at:
        return replace(task, running_at=now)
    return task
