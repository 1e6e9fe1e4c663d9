"""``/swarmlet/volumes/{name}/…``: moves, backups, restores and verifications."""

import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.api.access import policy
from swarmlet.api.access.permissions import require_permission
from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import OPERATE
from swarmlet.control.access import volumes as volume_policy
from swarmlet.control.access.confinement import avoids_managers, is_manager
from swarmlet.control.access.denials import StackScope
from swarmlet.control.access.ownership import Owners
from swarmlet.control.planned_work import risk_warnings
from swarmlet.control.volumes import (
    architectures,
    checks,
    dumps,
    grouping,
    lost_failovers,
    notes,
    operations,
    refresh,
    settings,
    trial_replays,
    user_requests,
)
from swarmlet.control.volumes.node_requests import secret_of
from swarmlet.control.volumes.sources import newer_than_backups, restoring_node
from swarmlet.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidInput,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.features.volumes.database_calls import ship_log
from swarmlet.features.volumes.removal import TRIES
from swarmlet.features.volumes.routes.cluster_volumes import (
    no_such_volume,
    survey_volumes,
    volume_name,
)
from swarmlet.model import capabilities
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.api.volume_operations import (
    AcceptedRequest,
    RepositoryQuery,
    RequestProgress,
    RestorableSpan,
    VolumeBackup,
    VolumeBackupListing,
    VolumeBackupRequest,
    VolumeMoveRequest,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.quantities import quote_input
from swarmlet.model.volumes import choice, labels, places, unpaused
from swarmlet.model.volumes.checks import Damage
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    NO_DATA,
    BackupSpec,
    OperationKind,
    Unpaused,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.model.volumes.requests import ListBackups, VolumeReply
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import SECOND, Instant, format_time
from swarmlet.state import formats
from swarmlet.state.lookup import find_node, node_name
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import tasks_of

_MAX_COMMAND: Final = 10_000

#: Timeouts in seconds for a node's list of backups: on request, and before a restore.
_LIST_TIMEOUT: Final = 120.0
_PREVIEW_TIMEOUT: Final = 20.0

#: Seconds for which a list of backups waits for a database to save its latest commits.
_SHIP_TIMEOUT: Final = 20.0


async def inspect_request(call: ApiCall, _: Nothing) -> RequestProgress:
    """Whether a request runs, is done or failed."""
    view = await fresh_view(call)
    ident = call.params["id"]
    name = await volume_name(call, reaches_data=False)
    group = view.volumes.get(name)
    if group is None:
        raise no_such_volume(name)
    result = next((r for r in group.outcomes if r.request_id == ident), None)
    if op := _open_request(group, ident):
        state = "running"
        message = notes.attempt_line(view, group, op)
    elif result:
        state = "failed" if result.failures else "done"
        message = result.message
    else:
        state = "failed"
        message = "the request was cancelled or replaced"
    return RequestProgress(state=state, message=message, output=result.output if result else "")


def _open_request(group: VolumeGroup, ident: str) -> VolumeOperation | None:
    candidates = (*group.operations, group.requested)
    return next((op for op in candidates if op and op.request_id == ident), None)


async def _submit(
    call: ApiCall,
    name: str,
    change: Callable[[StoreView, VolumeGroup, str], VolumeGroup],
    *,
    creates: bool = False,
) -> AcceptedRequest:
    """Commit a request such as a move or a backup. The reply's ``ID`` is "" if it is a no-op."""
    backend = call.backend
    ident = backend.new_id()

    async def write() -> VolumeGroup:
        view = await fresh_view(call)
        if not view.supports(capabilities.MANAGED_VOLUMES):
            raise FailedPrecondition(notes.NEEDS_UPGRADE, advice="upgrade the other managers")
        _require_allowed(call, name)
        group = view.volumes.get(name) or await _locate(call, name)
        exists = group.version or group.primary or group.candidates or group.shared
        if not (exists or creates):
            raise no_such_volume(name)  # else a mistyped name would get a record
        group = change(backend.view(), group, ident)
        # Again, for the operation: it may reach volumes and nodes that the request did not name.
        _require_allowed(call, name, op=_open_request(group, ident))
        await backend.propose(operations.write(group))
        return group

    group = await retry_on_conflict(write, tries=TRIES)
    warnings = []
    if not group.version:
        warnings.append(f"from now on, tasks that mount {group.title} follow it")
    op = _open_request(group, ident)
    if op and op.kind is OperationKind.MOVE:
        warnings += risk_warnings(backend.view(), tasks_of(backend.view(), *group.names))
    if op and op.kind is OperationKind.RESTORE and op.backup and not op.backup.sources:
        warnings += filter(None, [newer_than_backups(backend.view(), group)])
    if op and op.kind in {OperationKind.MOVE, OperationKind.RESTORE}:
        warnings += filter(None, [_lost_failover(call, group, op.target)])
    if op and op.kind in {OperationKind.MOVE, OperationKind.FAILOVER}:
        # A restore learns the architecture of its data from the backup.
        written_on = architectures.of_data(backend.view(), group)
        target = backend.view().node(op.target)
        warnings += filter(None, [architectures.change_warning(written_on, target)])
    return AcceptedRequest(id=ident if op else "", warnings=tuple(warnings))


def _lost_failover(call: ApiCall, group: VolumeGroup, target: str) -> str:
    view = call.unfiltered.view()
    return lost_failovers.move_warning(view, group, target, call.caller, call.backend.now())


def _require_allowed(
    call: ApiCall,
    name: str,
    *,
    body: VolumeBackupRequest | None = None,
    op: VolumeOperation | None = None,
) -> None:
    """Refuse a deployer's request that reaches beyond the volume's stack and its grants."""
    if call.caller.is_admin:
        return
    stack = Owners(call.unfiltered.view()).owner(VOLUME, name)
    if not call.caller.has_stack(stack):
        raise no_such_volume(name)
    scope = StackScope(call.unfiltered.view(), stack)
    denials = list(volume_policy.volume_denials(scope, "Volume", name))
    if body is not None:
        denials += volume_policy.request_denials(scope, _named_place(body), body.secret)
        if body.name:
            denials += volume_policy.volume_denials(scope, "Name", body.name)
    if op is not None:
        denials += volume_policy.operation_denials(scope, op)
    policy.refuse(call, f"do this with volume {name}", dict.fromkeys(denials))


async def _check_backup_request(call: ApiCall, body: VolumeBackupRequest) -> None:
    """Refuse a command, location or secret that the caller may not use, or a mistyped location."""
    if body.command:  # it runs in a task, or with the data of a backup
        require_permission(call.caller, OPERATE)
    name = await volume_name(call)
    await fresh_view(call)
    _require_allowed(call, name, body=body)
    await _require_right_place(call, name, body)


async def _require_right_place(call: ApiCall, name: str, body: VolumeBackupRequest) -> None:
    """Refuse a backup location that looks mistyped, unless it has a repository."""
    flaw = _flaw_of(_named_place(body))
    if not flaw:
        return
    group = call.backend.view().volumes.get(name) or await _locate(call, name)
    backup = _backup_spec(call.backend.view(), group, body)
    try:
        await _read_backups(call, _reading_node(call, group, body), name, backup, _PREVIEW_TIMEOUT)
    except FailedPrecondition as exc:
        raise InvalidInput(f"invalid place for backups: {flaw} ({exc.message})") from None


def _named_place(body: VolumeBackupRequest) -> str:
    """The backup location that a request names; "" if none. Raises InvalidInput."""
    if not body.repository:
        return ""
    try:
        place = places.parse_repository(body.repository)
    except ValueError as exc:
        raise InvalidInput(f"invalid place for backups: {exc}") from exc
    if not places.can_have_backups(place):
        raise InvalidInput(f"invalid place for backups: {places.flaw_of(place)}")
    return place


def _flaw_of(place: str) -> str:
    return places.flaw_of(place) if place and not labels.is_archive(place) else ""


async def _locate(call: ApiCall, name: str) -> VolumeGroup:
    survey = await survey_volumes(call, name)
    view = call.backend.view()
    for node_id, reason in survey.errors.items():
        raise Unavailable(f"node {node_name(view, node_id)} did not list its volumes: {reason}")
    return grouping.locate(view, name, survey.listings)


def _require_upgraded(view: StoreView, action: str) -> None:
    if not view.supports(capabilities.FURTHER_RESTORES):
        raise formats.older_manager(f"does not support {action}")


async def move_volume(call: ApiCall, body: VolumeMoveRequest) -> AcceptedRequest:
    """Request a volume's move to another node."""
    name = await volume_name(call)
    if body.source:  # the data of other nodes is given up
        require_permission(call.caller, OPERATE)
    listings = (await survey_volumes(call)).listings if body.source else {}

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        target = find_node(view, body.node)
        if not body.source:
            if not body.force:
                user_requests.require_no_anchor(view, group, target)
            return user_requests.move(view, group, target, ident)
        source = find_node(view, body.source).id
        chosen = user_requests.DataChoice(source, listings.get(source, ()), body.force)
        moved = user_requests.move_from(view, group, target, chosen, ident)
        if not body.keep_others:
            return moved
        return replace(moved, stale=tuple(s for s in moved.stale if s in group.stale))

    return await _submit(call, name, change)


async def back_up_volume(call: ApiCall, body: VolumeBackupRequest) -> AcceptedRequest:
    """Request a backup of a volume."""
    await _check_backup_request(call, body)

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        backup = replace(_backup_spec(view, group, body), is_new=body.new_repository)
        return user_requests.back_up(view, group, backup, ident)

    return await _submit(call, call.params["name"], change)


async def verify_backup(call: ApiCall, body: VolumeBackupRequest) -> AcceptedRequest:
    """Request the verification of a backup, which tries to start on its restored data."""
    await _check_backup_request(call, body)

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        _require_upgraded(view, "volume verify")
        backup = settings.verify_spec(view, group, _backup_spec(view, group, body))
        if body.command is not None:
            backup = replace(backup, command=body.command)
        node_id = body.node and find_node(view, body.node).id
        return user_requests.verify(group, backup, node_id, ident)

    return await _submit(call, call.params["name"], change)


async def cancel_request(call: ApiCall, _: Nothing) -> AcceptedRequest:
    """Cancel the requested operation that is in progress on a volume."""
    name = await volume_name(call)
    now = call.backend.now()
    return await _submit(call, name, lambda _v, g, _i: user_requests.cancel(g, now))


def _backup_spec(view: StoreView, group: VolumeGroup, body: VolumeBackupRequest) -> BackupSpec:
    if not re.fullmatch("([0-9a-f]{8,64})?", body.backup):
        raise InvalidInput(
            f"{quote_input(body.backup)} is no identifier of a backup",
            advice=f"swarmlet volume backups {group.id} lists them",
        )
    if len(body.command or "") > _MAX_COMMAND:
        raise InvalidInput(f"a command has at most {_MAX_COMMAND} characters")
    overrides = {
        labels.REPOSITORY.name: _named_place(body) or None,
        labels.SECRET.name: body.secret or None,
        labels.COMMAND.name: body.command,
        labels.PAUSE.name: None if body.pause is None else str(body.pause).lower(),
    }
    spec = settings.backup_spec(view, group, {k: v for k, v in overrides.items() if v is not None})
    return replace(spec, backup_id=body.backup)


def _restore_spec(call: ApiCall, group: VolumeGroup, body: VolumeBackupRequest) -> BackupSpec:
    view = call.backend.view()
    spec = _backup_spec(view, group, body)
    if not body.until:
        return spec
    view.require(capabilities.RESTORES_TO_A_TIME)
    if body.backup or labels.is_archive(spec.repository):
        raise InvalidInput("a restore to a moment needs a repository, and picks its backup itself")
    if not 0 < body.until * SECOND <= call.backend.now():
        raise InvalidInput(
            f"that moment is not in the past: it is now {format_time(call.backend.now())}",
            advice="check its day and its time zone; without --at, you get the latest commits",
        )
    return replace(spec, until=Instant(round(body.until * 1e6) * 1000))


# --- backups and restores -------------------------------------------------------------------------


async def backup_to_read(
    call: ApiCall, query: RepositoryQuery, *, unpacks: bool
) -> tuple[str, BackupSpec, str]:
    """Resolve a request to read backups: the volume, the backup settings and the node."""
    name = await volume_name(call)
    view = await fresh_view(call)
    body = VolumeBackupRequest(
        repository=query.repository, secret=query.secret, backup=query.backup, node=query.node
    )
    _require_allowed(call, name, body=body)
    group = view.volumes.get(name) or VolumeGroup(names=(name,))
    spec = _backup_spec(view, group, body)
    reader = _reading_node(call, group, body)
    if unpacks and reader != group.primary:  # as in a restore, a deployer's files avoid managers
        _require_allowed(call, name, op=_restore_operation(reader, [name], spec, ""))
    return name, spec, reader


async def volume_to_read(call: ApiCall, name: str = "") -> VolumeGroup:
    """The group of a GET request's volume, whose primary has the present data."""
    name = await volume_name(call, name)
    view = await fresh_view(call)
    _require_allowed(call, name)
    group = view.volumes.get(name) or await _locate(call, name)
    if group.primary:
        return group
    if group.candidates or group.shared:
        raise FailedPrecondition(
            f"the data of volume {name} is not on one node",
            advice=f"swarmlet volume inspect {name} shows where it is",
        )
    raise no_such_volume(name)


async def list_backups(call: ApiCall, query: RepositoryQuery) -> VolumeBackupListing:
    """List the complete backups of a volume, the oldest first."""
    name, backup, reader = await backup_to_read(call, query, unpacks=False)
    group = call.backend.view().volumes.get(name) or VolumeGroup(names=(name,))
    if group.backup_record(backup.repository):
        # A restore does so too, and would accept later times than the list offers.
        await ship_log(call.backend.view(), call.backend.nodes(), group, _SHIP_TIMEOUT)
    reply = await _read_backups(call, reader, name, backup, _LIST_TIMEOUT, with_spans=True)
    backups = reply.backups
    verified_at = rfc3339(group.verified_at) if group.verified_id else ""
    record = group.backup_record(backup.repository)
    check = checks.check_for(call.backend.view(), group, backup.repository)
    entries = [
        VolumeBackup(
            id=listed.id,
            created_at=rfc3339(listed.data_at),
            volumes=listed.names,
            size=listed.size,
            of_new_volume=listed.is_of_new_volume,
            verified_at=verified_at if listed.id == group.verified_id else "",
            failure=listed.failure or "",
            damaged=check.is_damaged(listed.id),
            unpaused=dumps.verdict_on(call.backend.view(), group, listed) or "",
        )
        for listed in choice.with_refuted(backups, [group.failed_id])
    ]
    usual = group.backup_record(settings.usual_place(call.backend.view(), group))
    notes = [
        f"It was also backed up to {other.repository}: {settings.how_to_read(other.repository)}"
        for other in group.backups
        if other not in (record, usual)
    ]
    spans = [RestorableSpan(rfc3339(span.start), rfc3339(span.end)) for span in reply.spans]
    warnings = list(reply.warnings)
    if spans and (error := trial_replays.backup_error(call.backend.view(), group)):
        warnings.append(f"not all of these times can be restored: a trial has failed: {error}")
    if backups:
        warnings += checks.missing_latest(group, backup.repository, name, backups[-1])
    if record and not check.is_lost(record.backup_id):
        if not backups or checks.lacks_latest(record, name, backups[-1]):
            await report_damage(call, name, backup.repository, None)
    return VolumeBackupListing(
        repository=backup.repository,
        backups=tuple(entries),
        spans=tuple(spans),
        notes=tuple(notes),
        warnings=tuple(warnings),
    )


async def report_damage(call: ApiCall, name: str, repository: str, damage: Damage | None) -> None:
    """Have a repository checked now. The scheduled checks may need a month to find the damage."""

    async def record() -> None:
        await fresh_view(call)
        if command := checks.after_failed_read(call.unfiltered.view(), name, repository, damage):
            await call.unfiltered.propose(command)

    with suppress(SwarmletError):  # the user must get the error that names a whole backup
        await retry_on_conflict(record, tries=TRIES)


def _reading_node(call: ApiCall, group: VolumeGroup, body: VolumeBackupRequest) -> str:
    """The node that reads the backups: the requested one, the volume's, or else a spare one."""
    view = call.backend.view()
    if body.node:
        return find_node(view, body.node).id
    if settings.is_lost(view, group.primary):
        return _spare_node(call, group)
    return group.primary


def _spare_node(call: ApiCall, group: VolumeGroup) -> str:
    """The node for a volume that has none: this one, or a worker if it must avoid managers."""
    own_id = call.backend.local_state().node_id
    view = call.unfiltered.view()
    if call.caller.is_admin or not avoids_managers(view, Owners(view).owner(VOLUME, group.id)):
        return own_id
    workers = (node.id for node in view.nodes() if node.schedulable and not is_manager(node))
    return min(workers, default=own_id)


def secret_for_node(call: ApiCall, backup: BackupSpec) -> bytes:
    """The secret with which a node reads a backup.

    It must never appear in a reply. Call this only after the request was allowed.
    """
    # A deployer's view lacks the cluster's key. Any other secret must be one that it may use.
    is_clusters = backup.secret_id == CLUSTER_KEY
    backend = call.unfiltered if is_clusters else call.backend
    return secret_of(backend.view(), backup)


async def _read_backups(
    call: ApiCall,
    node_id: str,
    name: str,
    backup: BackupSpec,
    seconds: float,
    *,
    with_spans: bool = False,
) -> VolumeReply:
    client = VolumeClient(call.backend.nodes())
    view = call.backend.view()
    group = view.volumes.get(name) or VolumeGroup(names=(name,))
    damaged = checks.check_for(view, group, backup.repository).damaged_ids
    bad = tuple(filter(None, (group.failed_id, *damaged)))
    request = ListBackups(name, backup, secret_for_node(call, backup), with_spans, bad)
    reason = "there is no answer"
    with trio.move_on_after(seconds):
        try:
            return await client.call(node_id, request)
        except ConnectionLost as exc:
            reason = f"{exc.message}; if it runs an older release, name another with --node"
        except SwarmletError as exc:
            reason = exc.message
    raise FailedPrecondition(
        f"node {node_name(view, node_id)} cannot read {backup.repository}: {reason}",
        advice=_likely_mistake(view, backup.repository),
    )


def _likely_mistake(view: StoreView, repository: str) -> str:
    """The advice for a repository that cannot be read; "" if its form is right."""
    cluster = view.cluster_backups
    if cluster and repository.rstrip("/") in {cluster.place, cluster.cluster_repository}:
        return f"the cluster's backups of volumes are in {cluster.volumes_repository}"
    for record in (record for group in view.volumes.ordered() for record in group.backups):
        if record.repository.rpartition("/")[0] == repository.rstrip("/"):
            return f"that place has backups of volumes in {record.repository}"
    return _flaw_of(repository)


async def _wanted_backup(
    call: ApiCall, group: VolumeGroup, backup: BackupSpec, body: VolumeBackupRequest, seconds: float
) -> dumps.Wanted | None:
    """The backup that is to be restored; None if there is no such backup."""
    node_id = _reading_node(call, group, body)
    backups = (await _read_backups(call, node_id, call.params["name"], backup, seconds)).backups
    listed = choice.with_refuted(backups, [group.failed_id])
    chosen = [b for b in listed if not b.id or b.id.startswith(backup.backup_id)]
    if not chosen:
        return None
    # Anybody may have written the backup, and these names become paths.
    names = tuple(name for name in chosen[-1].names if re.fullmatch(labels.VOLUME_NAME, name))
    return dumps.Wanted(group, backup, replace(chosen[-1], names=names), listed)


def _judge_files(
    call: ApiCall, wanted: dumps.Wanted, body: VolumeBackupRequest, targets: dict[str, str]
) -> list[str]:
    """Refuse to start a database on files that changed while they were read. Returns warnings.

    ``targets`` has the volume that gets the data, for each volume of the backup that is restored.
    """
    view = call.backend.view()
    if body.until:
        return []  # it takes only a backup that a database's log follows
    verdict = dumps.verdict_on(
        view, wanted.group, replace(wanted.backup, names=tuple(targets)), targets
    )
    # A copy that nothing mounts is the way to the dump, and to the files for who insists on them.
    is_mere_copy = bool(body.name) and not body.replace and not _is_mounted(view, targets.values())
    if verdict is not Unpaused.ONLY_DUMP or is_mere_copy:
        return list(filter(None, [unpaused.warning(wanted.backup, verdict)]))
    if not body.backup:
        choice.require_clear_latest(wanted.listed)  # else the steps would load a doubtful dump
    reasons = (unpaused.reason(wanted.backup), choice.failure_warning(wanted.backup))
    raise FailedPrecondition(
        "; ".join(filter(None, reasons)),
        advice=dumps.advice(view, wanted, targets, _node_for_steps(call, body, targets)),
    )


def _is_mounted(view: StoreView, names: Collection[str]) -> bool:
    """Whether a service mounts one of these volumes, even one that is stopped."""
    specs = (service.spec.task_template.container for service in view.services())
    is_named = any(mount.source in names for spec in specs for mount in spec.mounts)
    return is_named or any(task.is_active for task in tasks_of(view, *names))


def _node_for_steps(call: ApiCall, body: VolumeBackupRequest, targets: dict[str, str]) -> str:
    """The node that the steps of a restore must name; "" if the volumes stay on theirs."""
    view = call.backend.view()
    name = body.name or call.params["name"]
    group = view.volumes.get(name) or VolumeGroup(names=tuple(targets.values()))
    if body.node:
        return find_node(view, body.node).hostname
    if not settings.is_lost(view, group.primary):
        return ""
    node_id = restoring_node(view, group)
    return node_name(view, node_id) if node_id else "NODE"


async def restore_volume(call: ApiCall, body: VolumeBackupRequest) -> AcceptedRequest:
    """Request a restore (``Name``: into another one)."""
    name = await volume_name(call)
    view = await fresh_view(call)
    if not body.name or body.replace:  # it replaces a volume's data
        require_permission(call.caller, OPERATE)
    if (body.replace and not body.name) or (body.discard and not body.replace):
        # Else a script's empty variable would restore production itself.
        raise InvalidInput("Replace needs a Name, and Discard needs Replace")
    stored = view.volumes.get(name) or VolumeGroup(names=(name,))
    node_id = body.node and find_node(view, body.node).id
    if body.repository == NO_DATA:
        return await _restore_empty(call, body, node_id)
    if re.fullmatch(labels.VOLUME_NAME, body.repository) and not body.name:
        if body.until:
            raise InvalidInput(f"volume {body.repository} has no log, so it has no earlier moments")
        if body.backup:
            raise InvalidInput(f"{body.repository} is a volume, so it has no backup {body.backup}")
        _require_allowed(call, name, body=VolumeBackupRequest(name=body.repository))
        return await _restore_from_volume(call, stored, body.repository, node_id)
    _require_allowed(call, name, body=body)
    await _require_right_place(call, name, body)
    if body.replace:
        return await _restore_into(call, stored, body, node_id)
    if body.name:
        return await _restore_as(call, stored, body, node_id)
    wanted = None
    if view.supports(capabilities.FURTHER_RESTORES):
        with suppress(SwarmletError):  # the restore fails for the same reason, or names the rest
            backup = _backup_spec(view, stored, body)
            wanted = await _wanted_backup(call, stored, backup, body, _PREVIEW_TIMEOUT)
    saved = wanted.backup.names if wanted else ()

    def names_to_restore() -> tuple[str, ...]:
        # In a deployer's view, another stack's volume would look vacant, and be asked for too.
        return (name, *user_requests.restorable_with(call.unfiltered.view(), set(saved) - {name}))

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        op = _restore_operation(
            node_id, names_to_restore(), _restore_spec(call, group, body), ident
        )
        return user_requests.restore(view, group, op)

    warnings = []
    if wanted:
        targets = {each: each for each in (*names_to_restore(), *stored.names) if each in saved}
        warnings = _judge_files(call, wanted, body, targets)
    # A volume that was removed is known only by its backups.
    accepted = await _submit(call, name, change, creates=bool(body.repository or saved))
    return replace(accepted, warnings=(*warnings, *accepted.warnings))


async def _restore_empty(call: ApiCall, body: VolumeBackupRequest, node_id: str) -> AcceptedRequest:
    """Set a volume's data aside, and start its tasks on an empty one, as for loading a dump."""
    if body.name or body.backup or body.until:
        raise InvalidInput(
            f"{NO_DATA} has no backups: it only empties the volume",
            advice="leave out --as, --into, --backup and --at",
        )
    name = await volume_name(call)
    _require_upgraded(call.backend.view(), "a restore from a volume")
    backup = BackupSpec(repository="", sources={name: NO_DATA})

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        _require_together(view, group, node_id or group.primary)
        return user_requests.restore(
            view, group, _restore_operation(node_id, [name], backup, ident)
        )

    # A volume that was removed, or whose service is yet to be deployed, needs its node too.
    return await _submit(call, name, change, creates=bool(node_id))


def _restore_operation(
    node_id: str, names: Sequence[str], backup: BackupSpec, ident: str
) -> VolumeOperation:
    return VolumeOperation(
        kind=OperationKind.RESTORE,
        target=node_id,
        names=tuple(names),
        request_id=ident,
        backup=backup,
    )


async def _restore_as(
    call: ApiCall, source: VolumeGroup, body: VolumeBackupRequest, node_id: str
) -> AcceptedRequest:
    """Restore under a new name, which also prefixes the names of the backup's other volumes."""
    view = call.backend.view()
    name = call.params["name"]
    _require_upgraded(view, "volume restore --as")
    backup = _restore_spec(call, source, body)
    wanted = await _require_backup(call, source, backup, body)
    sources = {body.name: name} | {f"{body.name}-{n}": n for n in wanted.backup.names if n != name}
    command = f"swarmlet volume restore --into {body.name} {name}"
    way = f"choose another name; to replace its data: {command}"
    if body.backup or body.until:
        way += ", with the same --backup or --at"  # else it would take the latest backup
    for new in sources:
        await _require_vacant(call, new, advice=way)
    target = node_id or _reading_node(call, source, body)
    return await _submit_renamed(call, body, wanted, target, replace(backup, sources=sources))


async def _restore_into(
    call: ApiCall, source: VolumeGroup, body: VolumeBackupRequest, node_id: str
) -> AcceptedRequest:
    """Give another volume, and those that are mounted with it, the data of a backup."""
    name = call.params["name"]
    _require_valid_name(body.name)
    await volume_name(call, body.name)
    _require_upgraded(call.backend.view(), "volume restore --into")
    backup = _restore_spec(call, source, body)
    wanted = await _require_backup(call, source, backup, body)
    group = call.backend.view().volumes.get(body.name) or await _locate(call, body.name)
    sources = refresh.sources_into(group, body.name, source, name, wanted.backup.names)
    for original in sources.values():  # the backup may be of a time when they were shared
        _require_allowed(call, original)
    for new in sorted(sources.keys() - group.names):
        await _require_vacant(call, new, advice="remove it, or choose another name")
    target = node_id or _receiving_node(call, group, _reading_node(call, source, body))
    backup = replace(backup, sources=sources, discards=body.discard)
    return await _submit_renamed(call, body, wanted, target, backup)


async def _require_backup(
    call: ApiCall, source: VolumeGroup, backup: BackupSpec, body: VolumeBackupRequest
) -> dumps.Wanted:
    """The backup that is to be restored. Raises NotFound if there is none."""
    name = call.params["name"]
    wanted = await _wanted_backup(call, source, backup, body, _LIST_TIMEOUT)
    if wanted is None:
        raise NotFound(
            f"there is no such backup of volume {name}",
            advice=f"swarmlet volume backups {name} lists them",
        )
    return wanted


def _require_valid_name(name: str) -> None:
    if len(name) < 2 or not re.fullmatch(labels.VOLUME_NAME, name):
        raise InvalidInput(
            f"{quote_input(name)} is no name of a volume",
            advice="use 2 to 220 letters, digits, _, . and -, beginning with a letter or digit",
        )


async def _require_vacant(call: ApiCall, name: str, *, advice: str) -> None:
    """Refuse a volume that has data: nobody has agreed to replace it."""
    _require_valid_name(name)
    existing = call.backend.view().volumes.get(name) or await _locate(call, name)
    if not operations.is_vacant(existing):
        raise AlreadyExists(f"volume {name} exists already", advice=advice)


async def _submit_renamed(
    call: ApiCall, body: VolumeBackupRequest, wanted: dumps.Wanted, target: str, backup: BackupSpec
) -> AcceptedRequest:
    targets = {original: new for new, original in backup.sources.items()}
    warnings = _judge_files(call, wanted, body, targets)

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        op = _restore_operation(target, list(backup.sources), backup, ident)
        return user_requests.restore(view, group, op)

    accepted = await _submit(call, body.name, change, creates=True)
    return replace(accepted, warnings=(*warnings, *accepted.warnings))


def _receiving_node(call: ApiCall, group: VolumeGroup, preferred: str) -> str:
    """The node of a volume; for a new one, a node on which its tasks can run."""
    if group.primary:
        return group.primary
    view = call.backend.view()
    nodes = sorted(view.nodes(), key=lambda node: (node.id != preferred, node.id))
    usable = (n.id for n in nodes if not settings.task_exclusions(view, group, n))
    return next(usable, preferred)


async def plan_upload(call: ApiCall, node: str) -> tuple[VolumeGroup, str]:
    """The group that an upload is for, and the node that gets it.

    Raises now what the restore would raise after the upload.
    """
    name = await volume_name(call)
    _require_valid_name(name)
    _require_upgraded(await fresh_view(call), "volume restore --upload")
    group = call.backend.view().volumes.get(name) or await _locate(call, name)
    view = call.backend.view()
    if node:
        node_id = find_node(view, node).id
    else:
        node_id = _receiving_node(call, group, call.backend.local_state().node_id)
    operation = _restore_operation(node_id, [name], BackupSpec(repository=""), "")
    user_requests.restore(view, group, operation)
    _require_together(view, group, node_id)
    return group, node_id


def _require_together(view: StoreView, group: VolumeGroup, node_id: str) -> None:
    """Refuse to fill one volume on another node, where the rest of its group would start empty."""
    if (
        len(group.names) > 1
        and node_id != group.primary
        and not settings.is_lost(view, group.primary)
    ):
        raise FailedPrecondition(
            f"{group.title} is on node {node_name(view, group.primary)}, and stays together",
            advice="leave out --node; swarmlet volume move changes the node afterwards",
        )


async def _restore_from_volume(
    call: ApiCall, stored: VolumeGroup, source: str, node_id: str
) -> AcceptedRequest:
    """Restore from another volume, and from the volumes that were created along with it."""
    name = call.params["name"]
    survey = await survey_volumes(call)
    view = call.backend.view()
    _require_upgraded(view, "a restore from a volume")
    plain = {
        ident: {v.name: v for v in listed if not (v.is_snapshot or v.storage)}
        for ident, listed in survey.listings.items()
        if node_id in {"", ident}
    }
    holders = [ident for ident, volumes in plain.items() if source in volumes]
    if source == name:
        # The volume of this name on another node is meant. The primary's is what it replaces.
        holders = [ident for ident in holders if ident != stored.primary]
    if not holders:
        raise InvalidInput(
            f"invalid place for backups: no node has another volume {source}",
            advice="give an absolute path, an s3: address, or a name from swarmlet volume ls; "
            "for a file of this machine, use --upload",
        )
    if len(holders) > 1:
        nodes = ", ".join(sorted(node_name(view, ident) for ident in holders))
        raise FailedPrecondition(
            f"several nodes have a volume {source}: {nodes}", advice="choose one with --node"
        )
    sources = user_requests.sources_for(stored, name, source, plain[holders[0]])
    if source != name:
        refresh.require_stopped(view, source, holders[0], name)
    backup = BackupSpec(repository="", sources=sources)

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        user_requests.require_others_kept(view, group, name, plain[holders[0]][source], holders[0])
        op = _restore_operation(holders[0], [name], backup, ident)
        return user_requests.restore(view, group, op)

    return await _submit(call, name, change, creates=True)
