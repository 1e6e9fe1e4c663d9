"""Finds the data of a task whose volumes do not tie it to a node, and data left behind.

Such a task may start on any node, as in Swarm. But it prefers the node with its data, and data that
it leaves behind is a problem until a person has dealt with it, also if a policy is added later.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from swarmlet.model import capabilities
from swarmlet.model.objects import Service, Task
from swarmlet.model.paths import name_some
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.requests import NodeVolume
from swarmlet.model.volumes.uses import VolumeUse, written_volumes
from swarmlet.state import volumes
from swarmlet.state.commands import NoteVolumeData
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

# --- the node that a new task prefers -------------------------------------------------------------


def preferred_nodes(view: StoreView, task: Task) -> list[str]:
    """The nodes that have data of a new task's volumes, the best first."""
    service = view.service(task.service_id)
    if service is None or not task.slot or task.job_iteration is not None:
        return []  # only a replica has a predecessor whose data it continues
    written = _written_by_group(service, task)
    if not written:
        return []
    predecessors = [other for other in view.tasks_in_slot(task.slot_key) if other.running_at]
    predecessors.sort(key=lambda other: (other.is_active, other.version, other.id), reverse=True)

    # A task that runs now has newer data than any that is recorded.
    nodes = [other.node_id for other in predecessors if other.is_active]
    nodes += _recorded_nodes(view, service, task, written)
    if not nodes:
        # They ran before the cluster kept the record, which needs all managers to be upgraded.
        nodes = [other.node_id for other in predecessors]
    if task.slot == 1 or service.spec.replicas == 1:
        # The service has followed the volume's group for a time, as while it had one replica.
        groups = (view.volumes.get(name) for _, name in written)
        nodes += (group.primary for group in groups if group and group.primary)

    # A replica that has had to join another one would otherwise stay on that one's data for ever.
    # So the nodes of other replicas come last, and it returns to its own data when it can.
    ranked = list(dict.fromkeys(nodes))
    of_others = _nodes_of_other_replicas(view, service, task, written)
    own = [node for node in ranked if node not in of_others]
    shared = [node for node in ranked if node in of_others]
    return own + shared


def _recorded_nodes(
    view: StoreView, service: Service, task: Task, written: Iterable[tuple[str, str]]
) -> Iterator[str]:
    """The nodes on which a task's slot has written its volumes, for each the latest first."""
    for service_name, name in written:
        for use in reversed(_uses_to_inherit(view, service_name, name)):
            # The only replica inherits the data of any slot, as after a service was scaled down.
            if use.slot == task.slot or service.spec.replicas == 1:
                yield use.node_id


def _nodes_of_other_replicas(
    view: StoreView, service: Service, task: Task, written: Iterable[tuple[str, str]]
) -> set[str]:
    """The nodes on which the other slots of a service have last written a task's volumes."""
    nodes: set[str] = set()
    if service.spec.replicas <= 1:
        return nodes
    for service_name, name in written:
        uses = _uses_to_inherit(view, service_name, name)
        latest = {use.slot: use.node_id for use in uses if use.service == service_name}
        nodes.update(node for slot, node in latest.items() if slot != task.slot)
    return nodes


def _written_by_group(service: Service, task: Task) -> list[tuple[str, str]]:
    """Pairs of a service's name and a volume that it writes, for a task and its sidecars."""
    written: list[tuple[str, str]] = []
    if not labels.is_opted_out(service.spec.labels):
        own = written_volumes(task.spec, task.service_id, task.service_name, task.slot)
        written += ((task.service_name, name) for name in own)
    for member in task.group.members if task.group else ():
        written += ((member.name, name) for name in member.volumes)
    return written


def _uses_to_inherit(view: StoreView, service_name: str, name: str) -> list[VolumeUse]:
    """A service's recorded uses of a volume, or if it has none, those of removed services.

    Not those of another service: two databases whose volumes have one name would share their files.
    """
    uses = view.volume_uses.get(name, ())
    own = [use for use in uses if use.service == service_name]
    return own or [use for use in uses if view.service_by_name(use.service) is None]


# --- data that was left behind --------------------------------------------------------------------


class LeftData(NamedTuple):
    """A volume whose data on the ``left_on`` nodes is no longer used by ``service``."""

    name: str
    service: Service
    left_on: list[str]
    #: The nodes whose volume the service has in its place.
    used_on: list[str]


def find(view: StoreView, name: str) -> LeftData | None:
    """The data of a volume that a service has left behind, if any."""
    group = view.volumes.get(name)
    if name not in view.volume_uses or (group and (group.shared or group.candidates)):
        return None  # a choice among candidates is a problem of the group
    tasks = filter(None, map(view.task, view.volumes.task_ids(name)))
    active = [task for task in tasks if task.is_active]

    # A cleanup sets such data aside, and reports that.
    excused = {stale.node_id for stale in group.stale if stale.volumes} if group else set[str]()
    users: list[LeftData] = []
    unclaimed: set[str] = set()
    for service_name, uses in sorted(_uses_by_service(view, name, active).items()):
        nodes = {use.node_id for use in uses}
        service = view.service_by_name(service_name)
        if service is None or not _still_writes(service, name, uses):
            unclaimed |= nodes
        elif labels.is_opted_out(service.spec.labels):
            excused |= nodes  # its owner has asked for a volume on each node
        else:
            own = [task for task in active if task.service_id == service.id]
            used = _nodes_in_use(view, name, uses, own)
            users.append(LeftData(name, service, sorted(nodes - used), sorted(used)))

    # What a removed service has written is left behind only if no other one goes on with it.
    unclaimed.difference_update(_nodes_that_mount(view, name, unclaimed))
    unclaimed.difference_update(*(user.used_on for user in users))
    # A service that has left data itself is named before one that has never moved.
    for user in sorted(users, key=lambda user: not user.left_on):
        if left_on := unclaimed.union(user.left_on) - excused:
            return user._replace(left_on=sorted(left_on))
    return None


def _uses_by_service(view: StoreView, name: str, active: list[Task]) -> dict[str, list[VolumeUse]]:
    """Group a volume's recorded uses by service; a user without records gets an empty list."""
    by_service = defaultdict[str, list[VolumeUse]](list)
    for task in active:
        if task.running_at:
            by_service[task.service_name] = []
    group = view.volumes.get(name)
    for service_id, _ in group.owners if group else ():
        if owner := view.service(service_id):
            by_service[owner.spec.name] = []
    for use in view.volume_uses[name]:
        if view.node(use.node_id):
            by_service[use.service].append(use)
    return by_service


def _still_writes(service: Service, name: str, uses: list[VolumeUse]) -> bool:
    """Whether a service that has used a volume has it in its present spec."""
    spec = service.spec
    if not uses:
        return True  # it is known by a task that runs now, or as an owner of the volume's group
    return name in written_volumes(spec.task_template, service.id, spec.name, uses[-1].slot)


def _nodes_in_use(
    view: StoreView, name: str, uses: list[VolumeUse], active: list[Task]
) -> set[str]:
    """The nodes on which a service's replicas use a volume now, or will when they run again."""
    group = view.volumes.get(name)
    if group and group.primary and all(group in volumes.groups_of(view, t) for t in active):
        return {group.primary}
    by_slot = {use.slot: {use.node_id} for use in uses}  # the latest use of each slot comes last
    occupied = defaultdict[int, set[str]](set)
    for task in active:
        if task.running_at:
            occupied[task.slot].add(task.node_id)
    for slot, nodes in occupied.items():
        # A task on a down node stays active beside its successor, which has all the clients.
        by_slot[slot] = nodes.difference(view.down_nodes()) or nodes
    return set[str]().union(*by_slot.values())


def _nodes_that_mount(view: StoreView, name: str, node_ids: Iterable[str]) -> set[str]:
    """Those of the nodes on which any task writes to a volume, even one of a global service."""
    return {
        node_id
        for node_id in node_ids
        for task in view.tasks_on_node(node_id)
        if task.is_active
        and name in written_volumes(task.spec, task.service_id, task.service_name, task.number)
    }


def find_all(view: StoreView) -> list[LeftData]:
    return list(filter(None, (find(view, name) for name in sorted(view.volume_uses))))


def warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warn whoever deploys a service that it goes on without data that it has left behind."""
    if not spec.task_template.container.mounts or labels.is_opted_out(spec.labels):
        return
    for left in find_all(view):
        if left.service.spec.name == spec.name:
            nodes = name_some([node_name(view, node_id) for node_id in left.left_on])
            yield (
                f"volume {left.name} has data on {nodes} that the service does not use; "
                "swarmlet status says how to go back to it"
            )


# --- what the nodes list --------------------------------------------------------------------------


def _nodes_with_files(name: str, listings: Mapping[str, Collection[NodeVolume]]) -> set[str]:
    return {
        node_id
        for node_id, listed in listings.items()
        for volume in listed
        if volume.name == name and not volume.is_snapshot and volume.size != 0
    }


def note_gone(
    left: LeftData, listings: Mapping[str, Collection[NodeVolume]]
) -> NoteVolumeData | None:
    """The command that forgets left-behind data on the nodes that no longer list any."""
    all_listed = (volume for listed in listings.values() for volume in listed)
    if any(volume.name == left.name and volume.storage for volume in all_listed):
        gone = set(left.left_on)  # it was made by hand, on storage that all nodes share
    else:
        gone = set(left.left_on).intersection(listings) - _nodes_with_files(left.name, listings)
    return NoteVolumeData(name=left.name, gone_from=tuple(sorted(gone))) if gone else None


def note_others(
    view: StoreView, name: str, primary: str, listings: Mapping[str, Collection[NodeVolume]]
) -> NoteVolumeData | None:
    """The command that records which nodes besides the chosen ``primary`` have data of a volume.

    The service runs on, on what may be an empty volume. Without this, nothing would say so.
    """
    if not primary or not view.supports(capabilities.VOLUME_LOCATIONS):
        return None
    others = _nodes_with_files(name, listings)
    # A node that is down lists nothing, but a task has written there.
    tasks = filter(None, map(view.task, view.volumes.task_ids(name)))
    others.update(t.node_id for t in tasks if t.running_at and t.node_id not in listings)
    others.discard(primary)
    return NoteVolumeData(name=name, found_on=tuple(sorted(others))) if others else None


def note_removed(view: StoreView, name: str, node_id: str) -> NoteVolumeData | None:
    """The command that forgets a node's volume which a user has removed, if it is recorded."""
    if any(use.node_id == node_id for use in view.volume_uses.get(name, ())):
        return NoteVolumeData(name=name, gone_from=(node_id,))
    return None
