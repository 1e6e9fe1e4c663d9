"""Finds the data that a rehearsal copies, and ties the copy's services to the nodes that have it.

A volume is copied on its own node, so no data crosses the network, and no bucket is needed.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.control.access.confinement import is_manager
from swarmlet.control.filters import is_eligible
from swarmlet.control.stacks.rehearsals.members import Original
from swarmlet.control.volumes.whereabouts import nodes_of_users
from swarmlet.errors import FailedPrecondition
from swarmlet.model.dependencies import reachable
from swarmlet.model.objects import Node, slot_number
from swarmlet.model.sidecars import main_name
from swarmlet.model.stack_rehearsals import CopySource
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.labels import is_local_volume, is_stable
from swarmlet.model.volumes.records import slot_volumes
from swarmlet.model.volumes.requests import NodeVolume
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: The volumes of each node that has answered.
Listings = Mapping[str, Sequence[NodeVolume]]

_OTHERS_ONLY: Final = "name the services to rehearse, without it"


class CopiedData(NamedTuple):
    sources: tuple[CopySource, ...]
    #: The node of each service that has a volume, or shares its tasks with one that has.
    nodes: dict[str, str]
    #: The volumes that no node has, apart from anchors.
    missing: list[str]


def find_data(view: StoreView, originals: Mapping[str, Original], listings: Listings) -> CopiedData:
    """Raises FailedPrecondition if the data cannot be copied, or a service cannot run beside it."""
    volumes = {name: volumes_of(each) for name, each in originals.items()}
    holders = {
        volume: _holders(view, volume, listings) for own in volumes.values() for volume in own
    }
    nodes: dict[str, str] = {}
    by_instant: dict[tuple[str, str], list[str]] = defaultdict(list)
    for services in _bound_together(originals, volumes):
        shared = sorted({volume for name in services for volume in volumes[name]})
        found = {volume: holders[volume] for volume in shared if holders[volume]}
        node = _choose_node(view, [originals[name] for name in services], found)
        nodes |= dict.fromkeys(services, node.id)
        for volume in found:
            group = view.volumes.get(volume)
            by_instant[node.id, group.id if group else ""].append(volume)
    sources = [CopySource(node_id, tuple(names)) for (node_id, _), names in by_instant.items()]
    # Databases first: a row must find the file that it names, and a file without a row is harmless.
    sources.sort(key=lambda source: not _has_database(view, source))
    missing = [volume for volume in sorted(holders) if not (holders[volume] or is_anchor(volume))]
    return CopiedData(tuple(sources), nodes, missing)


def volumes_of(original: Original) -> list[str]:
    """The names of the plain local volumes that the tasks of a service mount in production."""
    spec = original.spec
    service_id = original.present.id if original.present else ""
    job = spec.mode.replicated_job
    count = max((job.total_completions or 0) if job else spec.replicas, 1)
    numbers = (slot_number(slot, job=spec.is_job) for slot in range(1, count + 1))
    names = {
        name
        for number in numbers
        for name, mount in slot_volumes(spec.task_template, service_id, spec.name, number).items()
        if is_local_volume(mount) and is_stable(mount.source)
    }
    return sorted(names)


def obstacle(node: Node) -> str:
    """Why a node must not carry a rehearsal now; "" if it may."""
    if node.description and node.description.short_of:
        return f"is short of {' and '.join(node.description.short_of)}"
    if not node.schedulable:
        return "takes no new tasks"
    return ""


def _has_database(view: StoreView, source: CopySource) -> bool:
    group = view.volumes.get(source.names[0])
    return group is not None and group.database is not None


def _holders(view: StoreView, volume: str, listings: Listings) -> set[str]:
    """The nodes on which production has files in a volume."""
    listed = {
        node_id: each
        for node_id, own in listings.items()
        for each in own
        if each.name == volume and not (each.is_snapshot or each.storage)
    }
    group = view.volumes.get(volume)
    if group and group.primary and not group.shared:
        is_changing = group.operation is not None and group.operation.blocks_tasks
        if is_changing or group.incomplete or group.outdated:
            raise FailedPrecondition(
                f"volume {volume} is being moved or restored, or has lost its data",
                advice=f"see swarmlet volume inspect {volume}",
            )
        users = {group.primary}
    else:
        users = set(nodes_of_users(view, volume))
    # A rehearsal on an empty volume would pass, and say nothing of the real rows.
    if users and users.isdisjoint(listings):
        raise FailedPrecondition(
            f"volume {volume} is on node {node_name(view, min(users))}, which does not answer",
            advice="repeat the command when it is back",
        )
    if users:
        return users & listed.keys()
    return {node_id for node_id, each in listed.items() if each.size != 0}


def _bound_together(
    originals: Mapping[str, Original], volumes: Mapping[str, Collection[str]]
) -> Iterator[list[str]]:
    """The sets of services that must share a node because of their volumes."""

    def partners(name: str) -> Iterator[str]:
        for other, each in originals.items():
            is_one_group = other == main_name(originals[name].spec) or name == main_name(each.spec)
            if is_one_group or not set(volumes[name]).isdisjoint(volumes[other]):
                yield other

    seen: set[str] = set()
    for name in originals:
        if volumes[name] and name not in seen:
            services = sorted(reachable([name], partners))
            seen.update(services)
            yield services


def _choose_node(
    view: StoreView, services: Sequence[Original], holders: Mapping[str, set[str]]
) -> Node:
    names = ", ".join(each.spec.name for each in services)
    nodes = sorted(view.nodes(), key=lambda node: node.display_name)
    with_data = [node for node in nodes if all(node.id in own for own in holders.values())]
    if not with_data:
        raise FailedPrecondition(
            f"the volumes of {names} are on several nodes, and a rehearsal needs them on one",
            advice=_OTHERS_ONLY,
        )
    suitable = [node for node in with_data if all(may_run(each, node) for each in services)]
    if not suitable:
        place = (
            f"on node {with_data[0].display_name}, which has its data" if holders else "together"
        )
        raise FailedPrecondition(
            f"the copy of {names} cannot run {place}",
            why="a constraint, a platform or the stack's grants forbid that",
            advice=_OTHERS_ONLY,
        )
    for node in suitable:
        if not obstacle(node):
            return node
    raise FailedPrecondition(
        f"the copy of {names} needs node {suitable[0].display_name}, which {obstacle(suitable[0])}",
        advice="see swarmlet status",
    )


def may_run(service: Original, node: Node) -> bool:
    is_barred = service.needs_worker and is_manager(node)
    return is_eligible(service.spec.template, node) and not is_barred
