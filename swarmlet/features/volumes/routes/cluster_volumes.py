"""``/swarmlet/volumes``: the volumes of all nodes, how they are protected, and their removal."""

import re
from collections.abc import Iterator
from typing import Final

from msgspec.structs import asdict, replace

from swarmlet.api.access import ownership
from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.control.access.ownership import Owners
from swarmlet.control.volumes import (
    default_policy,
    grouping,
    notes,
    operations,
    protection,
    settings,
    sources,
    user_requests,
)
from swarmlet.errors import About, FailedPrecondition, InvalidInput, NotFound
from swarmlet.features.volumes.client import VolumeClient, VolumeSurvey
from swarmlet.features.volumes.removal import LIST_WITHIN, remove_from, remove_managed
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.api.nodes import MovingQuery
from swarmlet.model.api.volumes import (
    GroupProtection,
    ListedVolume,
    ProtectionProblem,
    ReplacementSource,
    VolumeDetails,
    VolumeListing,
    VolumeListQuery,
    VolumeProtection,
    VolumeRemovalQuery,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.compose_projects import IMPORTED_SUFFIX
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.quantities import quote_input
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.records import OperationKind, VolumeGroup
from swarmlet.model.volumes.reports import DrainWait, VolumeLoss
from swarmlet.model.volumes.requests import (
    ASIDE_LABEL,
    UNKNOWN_STAMP,
    VERIFY_LABEL,
    NodeVolume,
)
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.commands import ReplaceVolumeGroups
from swarmlet.state.lookup import find_node, node_name
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import is_unneeded

_LIST_ALL: Final = "swarmlet volume ls lists all volumes"


async def volume_name(call: ApiCall, name: str = "", *, reaches_data: bool = True) -> str:
    """Validate and return the name of a request's volume, by default the one in its path.

    Raises InvalidInput, or NotFound for a volume of another stack.
    """
    name = name or call.params["name"]
    if not re.fullmatch(labels.VOLUME_NAME, name):
        raise InvalidInput(f"{quote_input(name)} is no name of a volume")
    if call.caller.sees_all_stacks:
        return name
    await fresh_view(call)
    view = call.unfiltered.view()
    is_read = call.exchange.request.method == "GET"
    if is_read and not _sees_volume(call, Owners(view), NodeVolume(name=name)):
        raise no_such_volume(name)
    if reaches_data:
        ownership.require_own_volume(view, call.caller, name)
        listings = (await VolumeClient(call.backend.nodes()).survey(name)).listings.values()
        for label in {v.labels.get(STACK_LABEL, "") for volumes in listings for v in volumes}:
            ownership.require_own_volume(call.unfiltered.view(), call.caller, name, label)
    return name


def _sees_volume(call: ApiCall, owners: Owners, volume: NodeVolume) -> bool:
    """Whether the caller sees a volume: with its group if it is managed, else by the claims."""
    group = call.unfiltered.view().volumes.get(volume.name)
    if group and not group.shared:
        return call.backend.view().volumes.get(volume.name) is not None
    label = volume.labels.get(STACK_LABEL, "")
    return ownership.sees_volume(owners, call.caller, volume.name, label)


async def survey_volumes(call: ApiCall, name: str = "", *, sizes: bool = False) -> VolumeSurvey:
    """List the visible volumes of all nodes. Raises NotFound for a foreign ``name``."""
    survey = await VolumeClient(call.backend.nodes()).survey(name, sizes=sizes)
    if call.caller.sees_all_stacks:
        return survey
    owners = Owners(call.unfiltered.view())
    for node_id, listed in survey.listings.items():
        survey.listings[node_id] = [v for v in listed if _sees_volume(call, owners, v)]
        if name and len(survey.listings[node_id]) < len(listed):
            raise no_such_volume(name)
    return survey


def no_such_volume(name: str) -> NotFound:
    return NotFound(
        f"no node has a volume {name}", advice=_LIST_ALL, about=About("volume", (name,))
    )


# --- reading ------------------------------------------------------------------------------------


async def _survey_with_view(
    call: ApiCall, name: str = "", *, sizes: bool
) -> tuple[VolumeSurvey, StoreView]:
    """List the volumes of all nodes. One backed up or copied meanwhile is not shown as outdated."""
    groups = (await fresh_view(call)).volumes.ordered()
    before = {(name, g.primary): g.stamp for g in groups for name in g.names}
    survey = await survey_volumes(call, name, sizes=sizes)
    view = call.backend.view()

    def with_present_stamp(node_id: str, volume: NodeVolume) -> NodeVolume:
        # The group's stamp may have risen since the node answered. Good data would then look
        # outdated, and the advice would be to replace it with a copy.
        group = view.volumes.get(volume.name)
        if group and volume.stamp >= before.get((volume.name, node_id), 0):
            return replace(volume, stamp=group.stamp)
        return volume

    for node_id, listed in survey.listings.items():
        survey.listings[node_id] = [with_present_stamp(node_id, volume) for volume in listed]
    return survey, view


async def list_volumes(call: ApiCall, query: VolumeListQuery) -> VolumeListing:
    """An entry for each volume or copy on each node."""
    survey, view = await _survey_with_view(call, sizes=query.size)
    unasked = {*view.down_nodes(), *survey.errors}
    stored = [
        name
        for group in view.volumes.ordered()
        # The engine may have removed a volume that no service needs, but only its node can tell.
        if group.primary in unasked or not is_unneeded(view, group)
        for name in group.names
    ]
    entries = await run_steps(_listing_entries(view, survey, stored, call.backend.now()))
    silent = sorted(node_name(view, node_id) for node_id in survey.errors)
    return VolumeListing(
        volumes=tuple(entries),
        silent_nodes=tuple(silent),
        warnings=tuple(_unasked_nodes(view, survey)),
    )


async def inspect_volume(call: ApiCall, _: Nothing) -> VolumeDetails:
    """A volume with its copies on all nodes."""
    name = await volume_name(call, reaches_data=False)
    survey, view = await _survey_with_view(call, name, sizes=True)
    now = call.backend.now()
    group = view.volumes.get(name)
    if group:
        group = grouping.with_survey(view, group, survey.listings)
    entries = list(_listing_entries(view, survey, [name], now))
    if not entries and group is None:
        raise no_such_volume(name)
    return VolumeDetails(
        name=name,
        node=node_name(view, group.primary) if group else "",
        group=group.names if group else (),
        status=tuple(_status_lines(view, group, survey, now)) if group else (),
        sources=tuple(_source_entries(view, group)) if group else (),
        locations=tuple(entries),
        warnings=tuple(_unasked_nodes(view, survey)),
    )


def _source_entries(view: StoreView, group: VolumeGroup) -> list[ReplacementSource]:
    """The data that could replace a lost primary's, the newest first."""
    return [
        ReplacementSource(
            kind=source.kind,
            node=node_name(view, source.node_id) if source.node_id else "",
            data_at=_time_if_any(source.data_at),
            command=sources.command_for(view, group, source),
        )
        for source in sources.newest_first(view, group)
        if sources.is_sought(view, group)
    ]


def _status_lines(
    view: StoreView, group: VolumeGroup, survey: VolumeSurvey, now: Instant
) -> Iterator[str]:
    yield from notes.group_lines(view, group)
    yield from notes.risk_lines(view, group, now)
    yield from map(str, _plain_writers(view, group, survey))


def _plain_writers(
    view: StoreView, group: VolumeGroup, survey: VolumeSurvey
) -> Iterator[protection.Problem]:
    """The plain containers that block a group's operations, and that the state has no record of."""
    for node_id in (group.primary, *(c.node_id for c in group.copies if not c.writer)):
        node = node_name(view, node_id)
        for volume in (v for v in survey.listings.get(node_id, ()) if v.name in group.names):
            for name, runs in sorted(volume.writers.items()):
                if runs:
                    yield protection.writer_problem(f"container {name}", volume.name, node)
                elif node_id == group.primary:
                    is_way_back = name.endswith(IMPORTED_SUFFIX)
                    yield protection.Problem(
                        f"stopped container {name} on {node} blocks a move of volume {volume.name}",
                        "end the import with --finish" if is_way_back else "remove it",
                    )


def _unasked_nodes(view: StoreView, survey: VolumeSurvey) -> list[str]:
    reasons = dict.fromkeys(view.down_nodes(), "it is down") | survey.errors
    return sorted(f"node {node_name(view, n)} was not asked: {why}" for n, why in reasons.items())


def _listing_entries(
    view: StoreView, survey: VolumeSurvey, stored: list[str], now: Instant
) -> Iterator[ListedVolume]:
    """The volumes that nodes list, then those that exist only in the cluster's state."""
    seen: set[tuple[str, str, bool]] = set()
    for node_id, volumes in survey.listings.items():
        for volume in volumes:
            seen.add((volume.name, node_id, volume.is_snapshot))
            yield _listing_entry(view, survey, node_id, volume, now)
    for name in stored:
        group = view.volumes.get(name)
        if group is None or not group.primary:
            continue
        copies = ((copy.node_id, True) for copy in group.copies if name in copy.names)
        for node_id, is_snapshot in [(group.primary, False), *copies]:
            if (name, node_id, is_snapshot) in seen:
                continue
            if node_id in survey.listings:
                stamp = 0
                status = "not listed by its node"
            else:
                stamp = UNKNOWN_STAMP  # data counts as lost only if its node has said so
                status = "node is away"
            volume = NodeVolume(name=name, is_snapshot=is_snapshot, stamp=stamp)
            yield replace(_listing_entry(view, survey, node_id, volume, now), status=status)


def _snapshot_role(
    view: StoreView, group: VolumeGroup | None, node_id: str, volume: NodeVolume
) -> tuple[str, str, Instant]:
    copy = next((c for c in group.copies if c.node_id == node_id), None) if group else None
    if copy:
        return "copy", "", copy.data_at
    if volume.snapshots and group and settings.is_lost(view, group.primary):
        status = f"to use it: {sources.takeover_command(view, group, node_id)}"
        return "copy", status, volume.snapshots[max(volume.snapshots)]
    if group and any(stale.node_id == node_id for stale in group.stale):
        return "partial", "", volume.modified_at
    return "left over", "not refreshed, and not counted as a copy", volume.modified_at


def _primary_status(view: StoreView, group: VolumeGroup, volume: NodeVolume) -> str:
    if volume.is_older_than(group.stamp):
        return "not the cluster's data"
    results = (r for r in group.results if r.failures and r.kind is not OperationKind.FAILOVER)
    return next(iter([*notes.progress(view, group), *(f"{r.kind} failed" for r in results)]), "")


def _volume_role(
    view: StoreView, group: VolumeGroup | None, node_id: str, volume: NodeVolume
) -> tuple[str, str]:
    if volume.storage:
        return volume.storage, ""
    if group and group.primary == node_id:
        return "primary", _primary_status(view, group, volume)
    if group and node_id in group.candidates:
        return "local", "on several nodes; choose one with volume move --from"
    if former := volume.labels.get(ASIDE_LABEL):
        return "set aside", f"to use it: swarmlet volume restore {former} --from {volume.name}"
    if group and group.primary:
        return "local", _status_beside_primary(view, group, node_id, volume)
    return "local", "verifies a backup" if VERIFY_LABEL in volume.labels else ""


def _status_beside_primary(
    view: StoreView, group: VolumeGroup, node_id: str, volume: NodeVolume
) -> str:
    """The status of a volume that has a managed volume's name, but is on another node."""
    name = volume.name
    node = node_name(view, node_id)
    if any(stale.node_id == node_id and name in stale.volumes for stale in group.stale):
        return "replaced by the primary's data; being cleaned up"
    command = f"swarmlet volume restore {name} --from {name} --node {node}"
    return "empty" if volume.size == 0 else f"to use it: {command}"


def _listing_entry(
    view: StoreView, survey: VolumeSurvey, node_id: str, volume: NodeVolume, now: Instant
) -> ListedVolume:
    """A row of ``volume ls``: one volume, or its snapshots, on one node."""
    group = view.volumes.get(volume.name)
    if volume.is_snapshot:
        role, status, data_at = _snapshot_role(view, group, node_id, volume)
    else:
        role, status = _volume_role(view, group, node_id, volume)
        data_at = volume.modified_at
    services = _mounting_services(view, node_id, volume.name)
    if group and role in {"primary", "copy"}:
        # No task mounts a copy, or the data of a sleeping service. They must not look unused.
        services.update(service.spec.name for service in settings.services_of(view, group))
    if group and role == "primary" and volume.is_older_than(group.stamp):
        # The leader detects it only at the next task or copy. Until then it would look protected.
        group = replace(group, outdated=True)
    protection_report = None
    # Only on the primary's row. Until a primary is chosen, any row may become that one.
    if group and not volume.is_snapshot and group.primary in {"", node_id}:
        protection_report = _protection_report(view, group, now, survey)
        if group.backed_up_at and volume.name in group.unsaved_names:
            protection_report = replace(protection_report, backed_up_at="", verified_at="")
    return ListedVolume(
        name=volume.name,
        node=node_name(view, node_id),
        node_id=node_id,
        role=role,
        driver=volume.driver,
        labels=volume.labels,
        services=tuple(sorted(services)),
        size=volume.size,
        created_at=_time_if_any(volume.created_at),
        updated_at=_time_if_any(data_at),
        status=status,
        protection=protection_report,
    )


def _mounting_services(view: StoreView, node_id: str, name: str) -> set[str]:
    """The names of the services whose tasks on a node mount a volume."""
    # The index knows names that a template has made, but leaves out global tasks.
    indexed = view.volumes.task_ids(name)
    return {
        task.service_name
        for task in view.tasks_on_node(node_id)
        if task.id in indexed or any(m.source == name for m in task.spec.container.mounts)
    }


def _protection_report(
    view: StoreView, group: VolumeGroup, now: Instant, survey: VolumeSurvey
) -> VolumeProtection:
    copies = protection.complete_copies(group)
    problems = [*protection.all_problems(view, group, now), *_plain_writers(view, group, survey)]
    return VolumeProtection(
        copied_at=_time_if_any(copies[0].data_at) if copies else "",
        backed_up_at=_time_if_any(group.backed_up_at),
        unpaused=group.unpaused or "",
        verified_at=_time_if_any(group.verified_at),
        at_risk=protection.writes_at_risk(group, now),
        problems=tuple(ProtectionProblem(problem.message, problem.advice) for problem in problems),
    )


def _time_if_any(time: Instant) -> str:
    return rfc3339(time) if time else ""


async def list_protection(call: ApiCall, _: Nothing) -> list[GroupProtection]:
    """The copies, backups and problems of managed volumes."""
    survey = VolumeSurvey({}, {})
    if (await fresh_view(call)).volumes:
        survey = await VolumeClient(call.backend.nodes()).survey(seconds=LIST_WITHIN)
    view = call.backend.view()
    now = call.backend.now()
    entries = (
        GroupProtection(
            group.names,
            node_name(view, group.primary),
            **asdict(_protection_report(view, group, now, survey)),
        )
        for group in view.volumes.ordered()
    )
    return await run_steps(entries)


async def list_services_at_risk(call: ApiCall, _: Nothing) -> list[str]:
    """The services that the default volume policy would protect."""
    return default_policy.services_at_risk(await fresh_view(call))


async def list_losses(call: ApiCall, _: Nothing) -> list[VolumeLoss]:
    """List the volume data that exists only on this node.

    For a drained node, ``LastCopyFailed`` is the reason why that data has no copy.
    """
    view = await fresh_view(call)
    return [
        VolumeLoss(
            text,
            protection.last_copy_failure(view, group),
            orphaned=not (group.owners or group.by_default),
        )
        for group, text in protection.losses(view, find_node(view, call.params["id"]).id)
    ]


async def list_moving(call: ApiCall, query: MovingQuery) -> list[DrainWait | str]:
    """The volumes that a drain has yet to move.

    Each is a line of text; with ``details``, an object that also says whether no node can take it.
    """
    view = await fresh_view(call)
    waits = notes.drain_waits(view, find_node(view, call.params["id"]).id)
    if query.details:
        return list(waits)
    return [wait.message for wait in waits]


# --- removal ------------------------------------------------------------------------------------


async def remove_volume(call: ApiCall, query: VolumeRemovalQuery) -> Nothing:
    """Remove a volume; ``node`` selects one of several."""
    name = await volume_name(call)
    view = await fresh_view(call)
    if not call.caller.is_admin:
        ownership.require_unshared(call.unfiltered.view(), call.caller, VOLUME, name)
    chosen = find_node(view, query.node).id if query.node else ""
    group = view.volumes.get(name)
    if group and group.primary and chosen in {"", group.primary}:
        if chosen and group.copies:
            # Whoever names a node expects the data on the others to stay.
            raise FailedPrecondition(
                f"the copies of volume {name} on other nodes would be removed too",
                advice="leave out --node if you want that; swarmlet volume move keeps the data",
            )
        await remove_managed(call.backend, group, name, force=query.force)
        return Nothing()
    holder = await _only_holder(call, name, chosen)
    # The cluster would go on counting a copy that is gone.
    user_requests.require_unrelated(call.backend.view(), name, holder)
    await remove_from(call.backend, holder, name)
    if group and holder in group.candidates:
        # Without its record, the leader looks for the volume again, and may find only one.
        await call.backend.propose(ReplaceVolumeGroups(expect={name: group.version}, groups=()))
    elif group and holder == group.found_on:
        # Else the advice would go on naming data that is gone.
        await call.backend.propose(operations.write(replace(group, found_on="")))
    return Nothing()


async def _only_holder(call: ApiCall, name: str, chosen: str) -> str:
    """The node whose volume is meant: the ``chosen`` one, or the only one that has such a volume.

    Raises NotFound; FailedPrecondition if there may be several, since each has its own data.
    """
    survey = await survey_volumes(call, name)
    view = call.backend.view()
    holders = [n for n, volumes in survey.listings.items() if volumes and chosen in {"", n}]
    if not holders:
        message = "; ".join([f"volume {name} was not found", *_unasked_nodes(view, survey)])
        raise NotFound(message, advice=_LIST_ALL)
    if len(holders) > 1:
        nodes = ", ".join(sorted(node_name(view, ident) for ident in holders))
        raise FailedPrecondition(
            f"several nodes have a volume {name}: {nodes}", advice="choose one with --node"
        )
    if survey.errors and not chosen:
        # The user may mean the silent node's volume, and the data of this one would be gone.
        holder = node_name(view, holders[0])
        silent = min(survey.errors)
        raise FailedPrecondition(
            f"node {holder} has a volume {name}, and {node_name(view, silent)} may have another: "
            f"{survey.errors[silent]}",
            advice=f"try again later, or add --node {holder}",
        )
    return holders[0]
