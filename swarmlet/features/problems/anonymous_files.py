"""Asks nodes which tasks have files in anonymous volumes. No spec shows an image's ``VOLUME``."""

import os
from contextlib import suppress
from typing import Final

import trio

from swarmlet.api.handler import ApiCall
from swarmlet.engine.core.convert import TASK_LABEL
from swarmlet.engine.core.volumes import anonymous_volumes
from swarmlet.errors import NotFound, SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.anonymous_files import AnonymousFiles, AnonymousReport
from swarmlet.model.api_routes import Nothing
from swarmlet.model.objects import Task
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import NodeMethod, for_each_node
from swarmlet.state.store import StoreView

#: Each entry is the ID of a container, and a path in it.
FIND: Final = NodeMethod[None, list[tuple[str, str]]](
    "anonymous-files", None, list[tuple[str, str]]
)

#: Seconds in which nodes must answer, so that none holds up ``status``.
_ASK_WITHIN: Final = 2.0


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


async def list_anonymous_files(call: ApiCall, _request: Nothing) -> AnonymousReport:
    """``GET /swarmlet/anonymous-files``: where tasks have files in anonymous volumes."""
    found: list[AnonymousFiles] = []

    async def ask(node: Peer) -> None:
        if not call.backend.view().tasks_on_node(node.id):
            return
        with suppress(SwarmletError):
            for container, path in await call.backend.nodes().call(node, FIND, None):
                view = call.backend.view()  # it has only the caller's tasks
                task = view.task_by_container(container)
                if task and task.node_id == node.id and _is_latest(view, task):
                    found.append(AnonymousFiles(task.service_name, container, path, task.is_placed))

    call.backend.view()  # raises on a worker, which would find nothing
    with trio.move_on_after(_ASK_WITHIN), suppress(SwarmletError):
        await for_each_node(await call.backend.nodes().directory.live_nodes(), ask)
    return AnonymousReport(tuple(sorted(found, key=lambda each: (each.service, each.path))))


def _is_latest(view: StoreView, task: Task) -> bool:
    """Whether a task has the present files of its slot, also if its service is stopped."""
    if view.service(task.service_id) is None:
        return False
    later = (t for t in view.tasks_in_slot(task.slot_key) if t.created_at > task.created_at)
    return task.is_placed or not any(other.container_id for other in later)
