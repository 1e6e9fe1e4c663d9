"""Lets any node ask the managers where the data of a volume is."""

import re
from contextlib import suppress
from typing import Final

import trio

from swarmlet.api.handler import ApiCall
from swarmlet.control.volumes.whereabouts import Whereabouts, find_whereabouts
from swarmlet.engine.core.volumes import parse_volume
from swarmlet.errors import NotFound, Unavailable
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.volumes.labels import VOLUME_NAME
from swarmlet.rpc.nodes import Callers, NodeMethod
from swarmlet.state.lookup import node_name

LOCATE: Final = NodeMethod[str, Whereabouts | None](
    "locate-volume", str, Whereabouts | None, callers=Callers.MEMBERS, limit=1024
)

#: Seconds for the nodes to list a volume, and for a manager to answer.
_SURVEY_WITHIN: Final = 3.0
_ANSWER_WITHIN: Final = 8.0


class VolumeLocator(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        context.nodes.handle(LOCATE, self._answer)

    async def locate(self, name: str) -> Whereabouts | None:
        with suppress(NotFound):
            if parse_volume(await self._context.engine.volume(name)).storage:
                return None  # its driver finds the files from any node
        with trio.move_on_after(_ANSWER_WITHIN):
            return await self._context.nodes.call_manager(LOCATE, name)
        raise Unavailable("no manager answers")

    async def _answer(self, name: str, caller: str) -> Whereabouts | None:
        if (manager := self._context.manager()) is None:
            raise Unavailable("this node is not a manager")
        if known := find_whereabouts(manager.replica.view, name, caller):
            return known
        # The state forgets an unmanaged volume with its stack, and guides run ``down`` first.
        survey = await VolumeClient(self._context.nodes).survey(name, seconds=_SURVEY_WITHIN)
        holders = [
            node_id
            for node_id, volumes in survey.listings.items()
            if any(STACK_LABEL in volume.labels for volume in volumes)
        ]
        if not holders:
            return None
        view = manager.replica.view
        elsewhere = "" if caller in holders else node_name(view, min(holders))
        return Whereabouts(here=node_name(view, caller), elsewhere=elsewhere)


async def locate(call: ApiCall, name: str) -> Whereabouts | None:
    """Ask the managers where a volume's data is; None if the cluster does not know it.

    Raises Unavailable if they cannot be asked.
    """
    if call.backend.local_state().state == "inactive" or not re.fullmatch(VOLUME_NAME, name):
        return None
    return await call.backend.part(VolumeLocator).locate(name)
