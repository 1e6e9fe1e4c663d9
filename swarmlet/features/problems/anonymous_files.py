"""Asks nodes which tasks have files in anonymous volumes. No spec shows an image's ``VOLUME``."""

import os
from contextlib import suppress
from typing import Final

import trio

from swarmlet.api.handler import ApiCall
from swarmlet.control.kept_containers import outlasts_restart
from swarmlet.engine.core.convert import TASK_LABEL
from swarmlet.engine.core.volumes import anonymous_volumes
from swarmlet.errors import NotFound, SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.api.anonymous_files import AnonymousFiles, AnonymousQuery, AnonymousReport
from swarmlet.model.objects import Task
from swarmlet.rpc.channel import OlderPeer
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import NodeMethod, for_each_node
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: Each entry is the ID of a container, and a path in it.
FIND: Final = NodeMethod[None, list[tuple[str, str]]](
    "anonymous-files", None, list[tuple[str, str]]
)

#: Seconds in which nodes must answer. None may hold up ``status``, which asks about all services.
#: A deployment is refused without an answer, so it waits for a node that is only busy.
_ASK_ABOUT_ALL_WITHIN: Final = 2.0
_ASK_ABOUT_SOME_WITHIN: Final = 30.0


class AnonymousFileFinder(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._engine = context.engine
        context.nodes.handle(FIND, self._find)

    async def _find(self, _request: None, _caller: str) -> list[tuple[str, str]]:
        found = []
        for container in await self._engine.containers(labels=[TASK_LABEL]):
            for path, name in anonymous_volumes(container).items():
                with suppress(NotFound):
                    folder = (await self._engine.volume(name))["Mountpoint"]
                    if await trio.to_thread.run_sync(_has_file, folder, abandon_on_cancel=True):
                        found.append((container["Id"], path))
        return found


def _has_file(folder: str) -> bool:
    return any(files for _, _, files in os.walk(folder))


async def list_anonymous_files(call: ApiCall, query: AnonymousQuery) -> AnonymousReport:
    """Where tasks have files in anonymous volumes."""
    services = set(query.services.split(",")) - {""}
    found: list[AnonymousFiles] = []

    def is_meant(task: Task) -> bool:
        is_named = not services or task.service_name in services
        may_have_some = not task.status.no_anonymous_volumes
        if not (is_named and may_have_some and _is_latest(call.backend.view(), task)):
            return False
        return not (query.lost_at_restart and outlasts_restart(call.unfiltered.view(), task))

    def has_such_tasks(node: Peer) -> bool:
        return any(map(is_meant, call.backend.view().tasks_on_node(node.id)))

    async def ask(node: Peer) -> None:
        try:
            mounts = await call.backend.nodes().call(node, FIND, None)
        except OlderPeer:
            mounts = []  # it can never tell, and its services must still restart
        except SwarmletError:
            return
        silent.remove(node.id)
        for container, path in mounts:
            task = call.backend.view().task_by_container(container)  # only one of the caller's
            if task and task.node_id == node.id and is_meant(task):
                found.append(AnonymousFiles(task.service_name, container, path, task.is_placed))

    call.backend.view()  # raises on a worker, which would find nothing
    nodes = list(filter(has_such_tasks, await call.backend.nodes().directory.live_nodes()))
    silent = {node.id for node in nodes}
    with trio.move_on_after(_ASK_ABOUT_SOME_WITHIN if services else _ASK_ABOUT_ALL_WITHIN):
        await for_each_node(nodes, ask)
    found.sort(key=lambda each: (each.service, each.path))
    names = sorted(node_name(call.unfiltered.view(), node_id) for node_id in silent)
    return AnonymousReport(tuple(found), tuple(names))


def _is_latest(view: StoreView, task: Task) -> bool:
    """Whether a task has the present files of its slot, also if its service is stopped."""
    if view.service(task.service_id) is None:
        return False
    later = (t for t in view.tasks_in_slot(task.slot_key) if t.created_at > task.created_at)
    return task.is_placed or not any(other.container_id for other in later)
