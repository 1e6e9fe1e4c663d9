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

from swarmlet.agent.tasks.serving import is_in_container
from swarmlet.api.handler import ApiCall
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container
from swarmlet.engine.core.volumes import is_stopped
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

#: What SQLite and DuckDB append to the name of a database, for the journal that outlasts a commit.
_SUFFIXES: Final = ("-wal", ".wal")

#: Seconds in which nodes must answer. This is only a warning, so none may hold up a command.
_ASK_WITHIN: Final = 2.0


class LooseJournalFinder(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._engine = context.engine
        context.nodes.handle(FIND, self._find)

    async def _find(self, wanted: list[str], _caller: str) -> list[tuple[str, str, str]]:
        found: list[tuple[str, str, str]] = []
        for listed in await self._engine.containers(labels=[convert.TASK_LABEL]):
            if listed["Id"] not in wanted or is_stopped(listed):
                continue
            with suppress(NotFound):
                container = convert.parse_container(await self._engine.inspect(listed["Id"]))
                pairs = await trio.to_thread.run_sync(_journals, container, abandon_on_cancel=True)
                found += ((container.id, path, journal) for path, journal in pairs)
        return found


def _journals(container: Container) -> list[tuple[str, str]]:
    """Each mounted file whose journal lies in no mount, with that journal. Blocks."""
    mounted = container.mount_paths
    pairs = ((path, path + suffix) for path in sorted(mounted) for suffix in _SUFFIXES)
    return [
        (path, journal)
        for path, journal in pairs
        if not _is_mounted(journal, mounted) and has_file(container, journal)
    ]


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
            running = (task for task in view.active_tasks(service.id) if task.container_id)
            tasks |= {task.container_id: task for task in running}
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
        with trio.move_on_after(_ASK_WITHIN):
            await for_each_node([node for node in live if node.id in node_ids], ask)
    return sorted(found, key=lambda each: (each.service, each.path))
