"""The routes that ask the nodes for their peaks of usage, and for what fills their disks."""

import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.core.json_stream import json_array, json_object
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes.events import parse_time
from swarmlet.control.access.ownership import expand_patterns
from swarmlet.errors import InvalidInput, SwarmletError
from swarmlet.features.dashboard.core.peak_sums import PeakSums
from swarmlet.features.dashboard.disk_meter import DISK_OWNERS, OwnersQuery
from swarmlet.features.dashboard.peak_recorder import READ_PEAKS, PeakQuery
from swarmlet.features.problems.survey import DISK_SPACE
from swarmlet.model.api.usage import DiskOwnersQuery, NodeQuery, PeaksQuery
from swarmlet.model.disks import DiskOwner, NodeDisk, NodeDisks, OwnerKind
from swarmlet.model.peaks import PEAK_WINDOW, PEAKS_KEPT_FOR, window_start
from swarmlet.model.silent_nodes import SilentNode
from swarmlet.model.specs import Resources, Role
from swarmlet.rpc.nodes import failure_reason, for_each_node
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.pacing import run_steps
from swarmlet.state import lookup
from swarmlet.state.store import StoreView

#: Timeouts in seconds for a node: for its free space, for its peaks, and for its owners. The last
#: is enough for one measurement that has to wait for another.
SPACE_TIMEOUT: Final = 5.0
PEAKS_TIMEOUT: Final = 20.0
OWNERS_TIMEOUT: Final = 60.0


class _Asked(NamedTuple):
    id: str
    name: str
    resources: Resources = Resources()


async def get_peaks(call: ApiCall, asked: PeaksQuery) -> ApiResponse:
    """The peak usage of nodes and services in the last two days, per five minutes.

    ``since`` and ``until`` limit the time, ``node`` names one node, and ``services`` has names of
    services or stacks, with commas between them. A worker answers only for itself.
    """
    query = _parse_peak_query(call, asked)
    count = max(0, (query.until - query.since) // PEAK_WINDOW + 1)
    sums = PeakSums(query.since, count)

    async def ask(node: _Asked) -> None:
        rest = query
        while True:
            page = await call.backend.nodes().call(node.id, READ_PEAKS, rest)
            sums.add_node(node.id, node.name, node.resources)
            await run_steps(map(partial(sums.add, node.id), page.windows))
            if page.continues_at <= rest.since:
                return
            rest = replace(rest, since=page.continues_at)

    missing = await _ask_nodes(await _select_nodes(call, asked.node), ask, PEAKS_TIMEOUT)
    history = {
        "start": query.since,
        "step": PEAK_WINDOW,
        "nodes": json_array(sums.nodes()),
        "services": json_array(sums.services()),
        "missing": missing,
    }
    return await streaming.respond_json(call, json_object(history))


def _parse_peak_query(call: ApiCall, asked: PeaksQuery) -> PeakQuery:
    now = call.backend.now()
    since = parse_time(asked.since)
    until = parse_time(asked.until) or now
    if since > until:
        raise InvalidInput("the period ends before it begins: since must be before until and now")
    stacks = None
    if not call.caller.sees_all_stacks:
        stacks = expand_patterns(call.unfiltered.view(), call.caller.stacks)
    return PeakQuery(
        since=window_start(max(since, now - PEAKS_KEPT_FOR)),
        until=Instant(min(until, now)),
        stacks=stacks,
        names=tuple(filter(None, asked.services.split(","))),
    )


async def get_disks(call: ApiCall, asked: NodeQuery) -> ApiResponse:
    """The free space on the disks that hold each node's state and its engine's data.

    ``node`` names one node. A worker answers only for itself.
    """
    reports: list[NodeDisks] = []

    async def ask(node: _Asked) -> None:
        spaces = await call.backend.nodes().call(node.id, DISK_SPACE, None)
        disks = tuple(NodeDisk(space=space) for space in spaces)
        reports.append(NodeDisks(id=node.id, name=node.name, disks=disks))

    missing = await _ask_nodes(await _select_nodes(call, asked.node), ask, SPACE_TIMEOUT)
    return await _respond_disks(call, reports, missing)


async def get_disk_owners(call: ApiCall, asked: DiskOwnersQuery) -> ApiResponse:
    """Measure what fills the disks of each node.

    ``node`` names one node. ``others=1`` also reads the folders that are not the cluster's. A
    worker answers only for itself.
    """
    query = OwnersQuery(others=asked.others)
    reports: list[NodeDisks] = []

    async def ask(node: _Asked) -> None:
        report = await call.backend.nodes().call(node.id, DISK_OWNERS, query)
        disks = report.disks
        if _is_manager(call):
            disks = tuple(_with_services(call.backend.view(), disk) for disk in disks)
        reports.append(replace(report, id=node.id, name=node.name, disks=disks))

    missing = await _ask_nodes(await _select_nodes(call, asked.node), ask, OWNERS_TIMEOUT)
    return await _respond_disks(call, reports, missing)


def _with_services(view: StoreView, disk: NodeDisk) -> NodeDisk:
    """Add service names to the volumes and copies on a disk that no local task uses."""

    def named(owner: DiskOwner) -> DiskOwner:
        if owner.services or owner.kind not in {OwnerKind.VOLUME, OwnerKind.COPY}:
            return owner
        services = filter(None, map(view.service, view.volumes.service_ids(owner.name)))
        return replace(owner, services=tuple(sorted(service.spec.name for service in services)))

    return replace(disk, owners=tuple(map(named, disk.owners)))


async def _respond_disks(
    call: ApiCall, reports: Sequence[NodeDisks], missing: Sequence[SilentNode]
) -> ApiResponse:
    by_name = sorted(reports, key=lambda report: (report.name, report.id))
    document = json_object({"nodes": json_array(by_name), "missing": missing})
    return await streaming.respond_json(call, document)


def _is_manager(call: ApiCall) -> bool:
    return call.backend.local_state().role is not Role.WORKER


async def _select_nodes(call: ApiCall, reference: str) -> list[_Asked]:
    """The nodes to ask. Raises NotFound, and NotASwarmManager if a worker is asked for a node."""
    if not reference and not _is_manager(call):
        return [_Asked(call.backend.local_state().node_id, socket.gethostname())]
    view = await fresh_view(call)
    nodes = [lookup.find_node(view, reference)] if reference else view.nodes()
    asked = []
    for node in nodes:
        resources = node.description.resources if node.description else Resources()
        asked.append(_Asked(node.id, node.display_name, resources))
    return asked


async def _ask_nodes(
    nodes: Sequence[_Asked], ask: Callable[[_Asked], Awaitable[None]], seconds: float
) -> list[SilentNode]:
    """Run ``ask`` for all nodes, and return those for which it has failed."""
    missing = []

    async def ask_in_time(node: _Asked) -> None:
        try:
            with trio.fail_after(seconds):
                await ask(node)
        except (SwarmletError, trio.TooSlowError) as exc:
            missing.append(SilentNode(id=node.id, name=node.name, reason=failure_reason(exc)))

    await for_each_node(nodes, ask_in_time)
    return sorted(missing, key=lambda node: (node.name, node.id))
