"""Asks nodes which databases are mounted as one file, and have their journal in the container.

The latest commits are only in that journal. No copy or backup has it, and a move leaves it behind.
"""

import os
import posixpath
import stat
from collections.abc import Collection
from contextlib import suppress
from typing import Final

import trio

from swarmlet.agent.core.placed_files import COMMIT_JOURNALS
from swarmlet.agent.tasks.journals import sizes_in_container
from swarmlet.agent.tasks.serving import is_in_container
from swarmlet.api.handler import ApiCall
from swarmlet.control.kept_containers import holder
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container
from swarmlet.errors import NotFound, SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.api.anonymous_files import JournalQuery, LooseJournal
from swarmlet.model.kept_containers import keeps_containers, may_write_single_file
from swarmlet.model.objects import Task
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import NodeMethod, for_each_node

#: The request has the IDs of containers. Each answer is such an ID, a file and its journal.
FIND: Final = NodeMethod[list[str], list[tuple[str, str, str]]](
    "loose-journals", list[str], list[tuple[str, str, str]]
)

#: Seconds in which nodes must answer. None may hold up ``status``, which asks about all services.
#: A command that is about to leave a journal behind waits for a node that is only busy.
_ASK_ABOUT_ALL_WITHIN: Final = 2.0
_ASK_ABOUT_SOME_WITHIN: Final = 10.0


class LooseJournalFinder(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._engine = context.engine
        context.nodes.handle(FIND, self._find)

    async def _find(self, wanted: list[str], _caller: str) -> list[tuple[str, str, str]]:
        found: list[tuple[str, str, str]] = []
        for listed in await self._engine.containers(labels=[convert.TASK_LABEL]):
            if listed["Id"] not in wanted:
                continue
            with suppress(NotFound):
                container = convert.parse_container(await self._engine.inspect(listed["Id"]))
                files = _files_by_journal(container)
                present = await self._present(container, files)
                found += ((container.id, files[journal], journal) for journal in present)
        return found

    async def _present(self, container: Container, paths: Collection[str]) -> Collection[str]:
        if not container.running:
            return await sizes_in_container(self._engine, container, paths)
        # The engine could tell this too, but it would mount all volumes anew for each path.
        return await trio.to_thread.run_sync(
            lambda: [path for path in paths if has_file(container, path)], abandon_on_cancel=True
        )


def _files_by_journal(container: Container) -> dict[str, str]:
    """The journals that a container's mounts could have outside all mounts, each with its file."""
    mounted = container.mount_paths
    pairs = ((path + suffix, path) for path in sorted(mounted) for suffix in COMMIT_JOURNALS)
    return {journal: path for journal, path in pairs if not _is_mounted(journal, mounted)}


def _is_mounted(path: str, mounted: Collection[str]) -> bool:
    return any(posixpath.commonpath((path, each)) == each for each in mounted)


def has_file(container: Container, path: str) -> bool:
    """Whether a running container has a regular file at a path. Blocks."""
    with suppress(OSError):
        # The engine's PID may be from another PID namespace, or have been reused.
        if is_in_container(container.pid, container.id):
            return stat.S_ISREG(os.lstat(f"/proc/{container.pid}/root{path}").st_mode)
    return False


async def list_loose_journals(call: ApiCall, query: JournalQuery) -> list[LooseJournal]:
    """The journals that lie in containers, beside databases that are mounted as one file."""
    services = set(query.services.split(",")) - {""}
    view = call.backend.view()
    tasks: dict[str, Task] = {}
    for service in view.services():
        is_named = not services or service.spec.name in services
        if is_named and keeps_containers(service.spec) and may_write_single_file(service.spec):
            # A stopped service has its journals too, and no program that would empty them in time.
            slots = {task.slot_key for task in view.tasks_of_service(service.id)}
            holders = (holder(service, view.tasks_in_slot(slot)) for slot in slots)
            tasks |= {task.container_id: task for task in holders if task}
    found: list[LooseJournal] = []

    async def ask(node: Peer) -> None:
        own = [container for container, task in tasks.items() if task.node_id == node.id]
        with suppress(SwarmletError):
            for container, path, journal in await call.backend.nodes().call(node, FIND, own):
                if container in own:
                    found.append(
                        LooseJournal(tasks[container].service_name, node.id, path, journal)
                    )

    if node_ids := {task.node_id for task in tasks.values()}:
        live = await call.backend.nodes().directory.live_nodes()
        with trio.move_on_after(_ASK_ABOUT_SOME_WITHIN if services else _ASK_ABOUT_ALL_WITHIN):
            await for_each_node([node for node in live if node.id in node_ids], ask)
    return sorted(found, key=lambda each: (each.service, each.path))
