"""A manager's client for the volume requests of nodes."""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.engine.core.volumes import parse_volume
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.features.volumes.messages import VOLUME, ManagerRequest, require_success
from swarmlet.model.volumes.requests import (
    UNKNOWN_STAMP,
    FencedRequest,
    ListVolumes,
    NodeVolume,
    VolumeReply,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.legacy import ENGINE
from swarmlet.rpc.nodes import CallInterrupted, NodeCalls, for_each_node

#: Timeouts in seconds for a node's list of volumes, with sizes and without.
MEASURE_TIMEOUT: Final = 20.0
LIST_TIMEOUT: Final = 10.0


class VolumeSurvey(NamedTuple):
    """The volumes of each node that replied, and the errors of the other live nodes."""

    listings: dict[str, Sequence[NodeVolume]]
    errors: dict[str, str]


class VolumeClient:
    def __init__(self, nodes: NodeCalls) -> None:
        self._nodes = nodes

    async def addresses(self) -> dict[str, str]:
        """The addresses of the nodes that are not down, by ID."""
        return {peer.id: peer.addr for peer in await self._nodes.directory.live_nodes()}

    async def call(
        self,
        node_id: str,
        request: ManagerRequest | FencedRequest,
        addrs: Mapping[str, str] | None = None,
    ) -> VolumeReply:
        """Call a node, without a timeout. ``addrs`` saves a lookup. Raises SwarmletError."""
        if not (addr := (addrs or await self.addresses()).get(node_id)):
            raise Unavailable("the node is down")
        try:
            return require_success(await self._nodes.call(Peer(node_id, addr), VOLUME, request))
        except CallInterrupted:
            raise
        except ConnectionLost as exc:
            raise ConnectionLost(
                f"the node does not answer, or runs an older release ({exc.message})"
            ) from exc

    async def survey(
        self, name: str = "", *, sizes: bool = False, seconds: float = math.inf
    ) -> VolumeSurvey:
        """List the volumes on the live nodes that answer in time; with ``name``, only that one."""
        survey = VolumeSurvey({}, {})

        async def list_on(peer: Peer) -> None:
            try:
                survey.listings[peer.id] = await self._list(peer, ListVolumes(name, sizes))
            except SwarmletError as exc:
                survey.errors[peer.id] = exc.message

        with trio.move_on_after(seconds):
            await for_each_node(await self._nodes.directory.live_nodes(), list_on)
        return survey

    async def list_on(self, node_id: str) -> Sequence[NodeVolume]:
        if not (addr := (await self.addresses()).get(node_id)):
            raise Unavailable("the node is down")
        return await self._list(Peer(node_id, addr), ListVolumes())

    async def _list(self, peer: Peer, request: ListVolumes) -> Sequence[NodeVolume]:
        seconds = MEASURE_TIMEOUT if request.sizes else LIST_TIMEOUT
        with suppress(ConnectionLost), trio.move_on_after(seconds):
            return (await self.call(peer.id, request, {peer.id: peer.addr})).volumes
        # The node has too many files to measure, or runs an older version.
        engine = EngineHttpClient(partial(self._nodes.open, peer, ENGINE, None))
        answer = await engine.request("GET", "/volumes", seconds=LIST_TIMEOUT)
        try:
            volumes = [*map(parse_volume, msgspec.json.decode(answer.body)["Volumes"] or ())]
        except (ValueError, LookupError, TypeError, AttributeError) as exc:
            raise Unavailable("its list of volumes cannot be read") from exc
        return [replace(v, stamp=UNKNOWN_STAMP) for v in volumes if request.name in {"", v.name}]
