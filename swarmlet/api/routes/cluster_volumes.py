"""``/swarmlet/volumes``: the volumes of all nodes, and the operations on them."""

import re
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, ApiResponse, Json, fresh_view
from swarmlet.control.volumes import notes, operations, planner, settings, user_requests
from swarmlet.errors import FailedPrecondition, InvalidInput, NotFound, SwarmletError, Unavailable
from swarmlet.manager.proposer import retry_on_conflict
from swarmlet.manager.volume_client import VolumeSurvey
from swarmlet.model import volume_labels as labels
from swarmlet.model.sizes import quote_input
from swarmlet.model.volume_requests import ASIDE_LABEL, NodeVolume, RemoveVolumes
from swarmlet.model.volumes import BackupSpec, OperationKind, VolumeGroup, VolumeOperation
from swarmlet.state.commands import ReplaceVolumeGroups
from swarmlet.state.lookup import find_node, node_name
from swarmlet.state.store import StoreView

#: The leader writes a group several times for each operation.
_TRIES: Final = 10

_MAX_COMMAND: Final = 10_000

_LIST_ALL: Final = "swarmlet volume ls lists all volumes"


class _MoveBody(msgspec.Struct, rename="pascal"):
    node: str = ""
    source: str = ""


class _BackupBody(msgspec.Struct, rename="pascal"):
    repository: str = ""
    secret: str = ""
    command: str | None = None
    pause: bool | None = None
    backup: str = ""
    node: str = ""


def _name(call: ApiCall) -> str:
    name = call.params["name"]
    if not re.fullmatch(labels.VOLUME_NAME, name):
        raise InvalidInput(f"{quote_input(name)} is no name of a volume")
    return name


def _not_found(name: str) -> NotFound:
    return NotFound(f"no node has a volume {name}", advice=_LIST_ALL)


# --- reading ------------------------------------------------------------------------------------


async def list_volumes(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/volumes``: an entry for each volume or copy on each node."""
    await fresh_view(call)
    survey = await call.backend.volume_client().survey(sizes=call.flag("size"))
    view = call.backend.view()
    stored = [name for group in view.volumes.ordered() for name in group.names]
    entries = await call.pacer.collect(_entries(view, survey, stored))
    return ApiResponse({"Volumes": entries, "Warnings": _warnings(view, survey)})


async def inspect_volume(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/volumes/{name}``."""
    name = _name(call)
    await fresh_view(call)
    survey = await call.backend.volume_client().survey(name, sizes=True)
    view = call.backend.view()
    group, entries = view.volumes.get(name), list(_entries(view, survey, [name]))
    if not entries and group is None:
        raise _not_found(name)
    return ApiResponse(
        {
            "Name": name,
            "Node": node_name(view, group.primary) if group else "",
            "Group": group.names if group else (),
            "Status": list(notes.group_lines(view, group)) if group else [],
            "Locations": entries,
            "Warnings": _warnings(view, survey),
        }
    )


def _warnings(view: StoreView, survey: VolumeSurvey) -> list[str]:
    reasons = dict.fromkeys(view.down_nodes(), "it is down") | survey.errors
    return sorted(f"node {node_name(view, n)} was not asked: {why}" for n, why in reasons.items())


def _entries(view: StoreView, survey: VolumeSurvey, stored: list[str]) -> Iterator[Json]:
    """What nodes list, and what the cluster knows beyond that."""
    seen: set[tuple[str, str, bool]] = set()
    for node_id, volumes in survey.listings.items():
        for volume in volumes:
            seen.add((volume.name, node_id, volume.is_snapshot))
            yield _entry(view, node_id, volume)
    for name in stored:
        group = view.volumes.get(name)
        if group is None or not group.primary:
            continue
        copies = ((copy.node_id, True) for copy in group.copies if name in copy.names)
        for node_id, is_snapshot in [(group.primary, False), *copies]:
            if (name, node_id, is_snapshot) not in seen:
                entry = _entry(view, node_id, NodeVolume(name=name, is_snapshot=is_snapshot))
                status = "not listed by its node" if node_id in survey.listings else "node is away"
                yield entry | {"Status": status}


def _entry(view: StoreView, node_id: str, volume: NodeVolume) -> Json:
    group = view.volumes.get(volume.name)
    role, status, data_at = "local", "", volume.modified_at
    templated = view.volumes.task_ids(volume.name)
    services = {
        task.service_name
        for task in view.tasks_on_node(node_id)
        if task.id in templated or any(m.source == volume.name for m in task.spec.container.mounts)
    }
    if volume.is_snapshot:
        copy = next((c for c in group.copies if c.node_id == node_id), None) if group else None
        role, data_at = ("copy", copy.data_at) if copy else ("partial", data_at)
        if volume.snapshots and group and not copy and planner.is_lost(view, group.primary):
            role, data_at = "copy", volume.snapshots[max(volume.snapshots)]
            status = "used only by volume move --from"
    elif volume.storage:
        role = volume.storage
    elif group and group.primary == node_id:
        failure = next((f"{result.kind} failed" for result in group.results if result.failures), "")
        role, status = "primary", notes.progress(view, group) or failure
    elif group and node_id in group.candidates:
        status = "on several nodes; choose one with volume move --from"
    elif ASIDE_LABEL in volume.labels:
        role = "set aside"
    if group and role in {"primary", "copy"}:
        services.update(service.spec.name for service in settings.services_of(view, group))
    return {
        "Name": volume.name,
        "Node": node_name(view, node_id),
        "NodeID": node_id,
        "Role": role,
        "Driver": volume.driver,
        "Labels": volume.labels,
        "Services": sorted(services),
        "Size": volume.size,
        "CreatedAt": rfc3339(volume.created_at) if volume.created_at else "",
        "UpdatedAt": rfc3339(data_at) if data_at else "",
        "Status": status,
    }


async def inspect_request(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/volumes/{name}/requests/{id}``: ``running``, ``done`` or ``failed``."""
    view, ident = await fresh_view(call), call.params["id"]
    group = view.volumes.get(_name(call))
    if group is None:
        raise _not_found(_name(call))
    result = next((r for r in group.results if r.request_id == ident), None)
    if group.operation and group.operation.request_id == ident and not group.operation.failed:
        state, message = "running", notes.progress(view, group)
    elif any(op and op.request_id == ident for op in (group.requested, group.operation)):
        state = "running"
        message = f"{result.message}; will try again" if result else notes.progress(view, group)
    elif result:
        state, message = "failed" if result.failures else "done", result.message
    else:
        state, message = "failed", "the request was cancelled or replaced"
    return ApiResponse({"State": state, "Message": message})


async def list_moving(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/nodes/{id}/moving-volumes``: a line for each that a drain has yet to move."""
    view = await fresh_view(call)
    return ApiResponse(list(notes.drain_lines(view, find_node(view, call.params["id"]).id)))


# --- operations ---------------------------------------------------------------------------------


async def _submit(
    call: ApiCall,
    change: Callable[[StoreView, VolumeGroup, str], VolumeGroup],
    *,
    creates: bool = False,
) -> ApiResponse:
    """Change the group of a volume, which is made if need be. ``ID`` is "" if nothing is to do."""
    name, ident, backend = _name(call), call.backend.new_id(), call.backend

    async def write() -> VolumeGroup:
        view = await fresh_view(call)
        if view.format < 6:
            raise FailedPrecondition(notes.NEEDS_UPGRADE, advice="upgrade the other managers")
        group = view.volumes.get(name) or await _locate(call, name)
        if not (group.version or group.primary or group.candidates or group.shared or creates):
            raise _not_found(name)
        group = change(backend.view(), group, ident)
        await backend.propose(operations.write(group))
        return group

    group = await retry_on_conflict(write, tries=_TRIES)
    is_open = any(op and op.request_id == ident for op in (group.requested, group.operation))
    warnings = [] if group.version else [f"from now on, tasks that mount {group.title} follow it"]
    return ApiResponse({"ID": ident if is_open else "", "Warnings": warnings})


async def _locate(call: ApiCall, name: str) -> VolumeGroup:
    survey = await call.backend.volume_client().survey(name)
    view = call.backend.view()
    for node_id, reason in survey.errors.items():
        raise Unavailable(f"node {node_name(view, node_id)} did not list its volumes: {reason}")
    return planner.locate(view, name, survey.listings)


async def move_volume(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/volumes/{name}/move``."""
    body = await call.body(_MoveBody)
    listings = (await call.backend.volume_client().survey()).listings if body.source else {}

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        source = body.source and find_node(view, body.source).id
        group = user_requests.with_found_data(view, group, source, listings.get(source, ()))
        return user_requests.move(view, group, find_node(view, body.node), source, ident)

    return await _submit(call, change)


async def back_up_volume(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/volumes/{name}/backup``."""
    body = await call.body(_BackupBody)

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        return user_requests.back_up(view, group, _backup_spec(view, group, body), ident)

    return await _submit(call, change)


async def restore_volume(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/volumes/{name}/restore``."""
    body = await call.body(_BackupBody)

    def change(view: StoreView, group: VolumeGroup, ident: str) -> VolumeGroup:
        operation = VolumeOperation(
            kind=OperationKind.RESTORE,
            target=body.node and find_node(view, body.node).id,
            names=(_name(call),),
            request_id=ident,
            backup=_backup_spec(view, group, body),
        )
        return user_requests.restore(view, group, operation)

    return await _submit(call, change, creates=bool(body.repository))


async def cancel_request(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/volumes/{name}/cancel``."""
    return await _submit(call, lambda _view, group, _ident: user_requests.cancel(group))


def _backup_spec(view: StoreView, group: VolumeGroup, body: _BackupBody) -> BackupSpec:
    if not re.fullmatch("([0-9a-f]{8,64})?", body.backup):
        raise InvalidInput(f"{quote_input(body.backup)} is no identifier of a backup")
    if len(body.command or "") > _MAX_COMMAND:
        raise InvalidInput(f"a command has at most {_MAX_COMMAND} characters")
    try:
        repository = labels.parse_repository(body.repository) if body.repository else None
    except ValueError as exc:
        raise InvalidInput(f"invalid place for backups: {exc}") from exc
    given = {
        labels.REPOSITORY.name: repository,
        labels.SECRET.name: body.secret or None,
        labels.COMMAND.name: body.command,
        labels.PAUSE.name: None if body.pause is None else str(body.pause).lower(),
    }
    spec = settings.backup_spec(view, group, {k: v for k, v in given.items() if v is not None})
    return msgspec.structs.replace(spec, backup_id=body.backup)


# --- removal ------------------------------------------------------------------------------------


async def remove_volume(call: ApiCall) -> ApiResponse:
    """``DELETE /swarmlet/volumes/{name}``; ``node`` picks one of several of that name."""
    name, view = _name(call), await fresh_view(call)
    chosen = find_node(view, call.query["node"]).id if call.query.get("node") else ""
    group = view.volumes.get(name)
    if group and group.primary and chosen in {"", group.primary}:
        if chosen and group.copies:
            raise FailedPrecondition(
                f"the copies of volume {name} on other nodes would be removed too",
                advice="leave out --node if you want that; swarmlet volume move keeps the data",
            )
        await remove_managed(call, group, name, force=call.flag("force"))
        return ApiResponse(status=204)
    survey = await call.backend.volume_client().survey(name)
    view = call.backend.view()
    holders = [n for n, volumes in survey.listings.items() if volumes and chosen in {"", n}]
    if not holders:
        message = "; ".join([f"volume {name} was not found", *_warnings(view, survey)])
        raise NotFound(message, advice=_LIST_ALL)
    if len(holders) > 1:
        nodes = ", ".join(sorted(node_name(view, ident) for ident in holders))
        raise FailedPrecondition(
            f"several nodes have a volume {name}: {nodes}", advice="choose one with --node"
        )
    user_requests.require_unrelated(view, name, holders[0])
    await _remove_from(call, holders[0], name)
    if group and holders[0] in group.candidates:  # the leader looks for the volume again
        await call.backend.propose(ReplaceVolumeGroups(expect={name: group.version}, groups=()))
    return ApiResponse(status=204)


async def remove_managed(call: ApiCall, group: VolumeGroup, name: str, *, force: bool) -> None:
    """Remove a volume of a group with its copies. ``force``: despite services and lost nodes."""
    for _ in range(_TRIES - 1):
        try:
            return await _remove_group_data(call, group, name, force=force)
        except FailedPrecondition:
            # On the nodes, an operation that the leader has begun meanwhile supersedes the removal.
            current = (await fresh_view(call)).volumes.get(name)
            if not current or current.version == group.version or current.primary != group.primary:
                raise
            group = current
    return await _remove_group_data(call, group, name, force=force)


async def _remove_group_data(call: ApiCall, group: VolumeGroup, name: str, *, force: bool) -> None:
    backend, view = call.backend, call.backend.view()
    user_requests.require_unused(view, name, force=force)
    others = {copy.node_id for copy in group.copies} | {stale.node_id for stale in group.stale}
    nodes = [group.primary, *sorted(others - {group.primary})]
    lost = [node_id for node_id in nodes if planner.is_lost(view, node_id)]
    if lost and not force:
        raise FailedPrecondition(
            f"node {node_name(view, lost[0])} has data of volume {name} and is away",
            advice="wait for it, or use --force: its data stays there, and tasks start empty",
        )
    for node_id in (node_id for node_id in nodes if node_id not in lost):
        await _remove_from(call, node_id, name, snapshots_only=node_id != group.primary)

    async def forget() -> None:
        if commands := user_requests.forget(await fresh_view(call), name, backend.new_id):
            await backend.propose(*commands)

    await retry_on_conflict(forget, tries=_TRIES)


async def _remove_from(
    call: ApiCall, node_id: str, name: str, *, snapshots_only: bool = False
) -> None:
    client, view = call.backend.volume_client(), call.backend.view()
    request = RemoveVolumes(names=(name,), attempt=view.index, snapshots_only=snapshots_only)
    node = node_name(view, node_id)
    try:
        await client.call(node_id, (await client.addresses()).get(node_id, ""), request)
    except SwarmletError as exc:
        raise FailedPrecondition(f"volume {name} stays on node {node}: {exc.message}") from exc
