"""Tells whether a plain container on a node would find a named volume's real data there."""

import msgspec
from msgspec.structs import replace

from swarmlet.model.objects import Task
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView


class Whereabouts(msgspec.Struct, frozen=True, kw_only=True):
    """Where a volume of the cluster is, as seen from the node ``here``."""

    here: str
    #: The name of a node with the data; "" if it is here.
    elsewhere: str = ""
    is_managed: bool = False
    #: The data is being replaced or moved, or is lost.
    is_unsettled: bool = False


def find_whereabouts(view: StoreView, name: str, node_id: str) -> Whereabouts | None:
    """Where a volume is, as seen from a node; None if the state knows of no node that has it."""
    group = view.volumes.get(name)
    if group and (holders := _managed_holders(group)):
        is_changing = group.operation is not None and group.operation.blocks_tasks
        is_unsettled = is_changing or group.incomplete or group.outdated
        return replace(
            _seen_from(view, node_id, holders), is_managed=True, is_unsettled=is_unsettled
        )
    if holders := nodes_of_users(view, name):
        return _seen_from(view, node_id, holders)
    return None


def _seen_from(view: StoreView, node_id: str, holders: list[str]) -> Whereabouts:
    elsewhere = "" if node_id in holders else node_name(view, holders[0])
    return Whereabouts(here=node_name(view, node_id), elsewhere=elsewhere)


def _managed_holders(group: VolumeGroup) -> list[str]:
    """The node with a managed volume's data, or those among which nobody has chosen yet."""
    if group.shared:
        return []
    return [group.primary] if group.primary else list(group.candidates)


def nodes_of_users(view: StoreView, name: str) -> list[str]:
    """The nodes on which tasks use a volume, or else those on which each slot has last used it."""
    tasks = [task for task in _tasks_with(view, name) if task.node_id]
    # What an earlier task has left on a node is not the data of the one that runs now.
    if present := {task.node_id for task in tasks if task.is_placed}:
        return sorted(present)
    # A stopped service has only ended tasks, and a script's backup must still find its data.
    oldest_first = sorted(tasks, key=lambda task: task.created_at)
    last_nodes = {task.slot_key: task.node_id for task in oldest_first}
    return sorted(set(last_nodes.values()))


def _tasks_with(view: StoreView, name: str) -> list[Task]:
    # The index knows names that a template has made, but leaves out global tasks.
    tasks = [*filter(None, map(view.task, view.volumes.task_ids(name)))]
    for service in view.services():
        if any(mount.source == name for mount in service.spec.task_template.container.mounts):
            tasks += view.tasks_of_service(service.id)
    return tasks
