"""Tells whether a plain container on a node would find the data that a volume's name stands for."""

import msgspec

from swarmlet.model.objects import Task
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
    """None if the state knows of no node with such a volume."""
    here = node_name(view, node_id)
    group = view.volumes.get(name)
    if group and not group.shared and (group.primary or group.candidates):
        is_changing = bool(group.operation and group.operation.blocks_tasks)
        holders = [group.primary] if group.primary else group.candidates
        return Whereabouts(
            here=here,
            elsewhere="" if node_id in holders else node_name(view, holders[0]),
            is_managed=True,
            is_unsettled=is_changing or group.incomplete or group.outdated,
        )
    tasks = [task for task in _tasks_with(view, name) if task.node_id]
    # What an earlier task has left on this node is not the data of the one that runs now.
    present = [task for task in tasks if task.is_placed]
    latest = {task.slot_key: task for task in sorted(tasks, key=lambda task: task.created_at)}
    nodes = {task.node_id for task in present or latest.values()}
    if not nodes:
        return None
    return Whereabouts(here=here, elsewhere="" if node_id in nodes else node_name(view, min(nodes)))


def _tasks_with(view: StoreView, name: str) -> list[Task]:
    # The index knows names that a template has made, but leaves out global tasks.
    tasks = [*filter(None, map(view.task, view.volumes.task_ids(name)))]
    for service in view.services():
        if any(mount.source == name for mount in service.spec.task_template.container.mounts):
            tasks += view.tasks_of_service(service.id)
    return tasks
