"""Finds the bind sources that no node has, before a deployment waits for tasks that need them."""

import os
from contextlib import suppress
from typing import Final

import trio

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.api.stacks import HostPaths, MissingPaths
from swarmlet.rpc.nodes import NodeMethod, for_each_node

MISSING_PATHS: Final = NodeMethod[list[str], list[str]]("missing-paths", list[str], list[str])

#: Seconds for a node's answer. A path may lie on a network file system that hangs.
_PATIENCE: Final = 3.0


class PathFinder(NodePart):
    """Answers a manager's question of which host paths do not exist on this node."""

    def __init__(self, context: FeatureContext) -> None:
        context.nodes.handle(MISSING_PATHS, self._missing)

    async def _missing(self, paths: list[str], _caller: str) -> list[str]:
        def missing() -> list[str]:
            return [path for path in paths if not os.path.exists(path)]  # noqa: PTH110 - never raises

        return await trio.to_thread.run_sync(missing, abandon_on_cancel=True)


async def check_paths(call: ApiCall, request: HostPaths) -> MissingPaths:
    """``POST /swarmlet/services/check-paths``: those of some paths that every node lacks."""
    paths = request.paths
    view = await fresh_view(call)
    nowhere = set(paths)

    async def ask(node_id: str) -> None:
        missing: list[str] = []  # a node that does not answer may have them all
        with trio.move_on_after(_PATIENCE), suppress(SwarmletError):
            missing = await call.backend.nodes().call(node_id, MISSING_PATHS, paths)
        nowhere.intersection_update(missing)

    await for_each_node([node.id for node in view.nodes()], ask)
    return MissingPaths(sorted(nowhere))
