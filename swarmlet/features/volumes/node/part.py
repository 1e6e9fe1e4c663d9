"""Loads this node's volume server at the first request."""

from collections.abc import Collection
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.volumes.messages import TRANSFER, VOLUME, ManagerRequest, TransferStep
from swarmlet.model.volumes.requests import FencedRequest, VolumeReply
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime.lazy import LazyModule, RestartNeeded

if TYPE_CHECKING:
    from swarmlet.features.volumes.node import server
else:
    server = LazyModule("swarmlet.features.volumes.node.server")


class NodeVolumes(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        #: The volumes of this node that only ``swarmlet volume rm`` removes.
        self.protected: Collection[str] = context.agent.volume_ledger.protected
        context.nodes.handle(VOLUME, self._answer_manager)
        context.nodes.handle_stream(TRANSFER, self._serve_sender)

    @cached_property
    def _server(self) -> "server.VolumeServer":
        """The volume server. Raises RestartNeeded."""
        return server.VolumeServer(self._context)

    async def run(self) -> None:
        """Remove the previous daemon's unfinished work, if this node has worked on volumes."""
        await self._context.agent.wait_started()
        if self._context.agent.volume_ledger.attempts:
            with suppress(RestartNeeded):  # it is logged, and the next daemon does the work
                await self._server.sweep()

    async def _answer_manager(
        self, request: ManagerRequest | FencedRequest, _caller: str
    ) -> VolumeReply:
        try:
            return await self._server.answer_manager(request)
        except RestartNeeded as exc:
            return VolumeReply(error=exc.message)

    async def _serve_sender(
        self, step: TransferStep, caller: RemoteNode, stream: TlsStream
    ) -> None:
        with suppress(RestartNeeded):  # the sender sees the stream close
            await self._server.serve_sender(step, caller, stream)
