"""How a manager asks nodes about their volumes."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

import msgspec
import trio

from swarmlet.engine.core.volumes import parse_volume
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.model.volume_requests import ListVolumes, NodeVolume, VolumeReply
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.volumes import PURPOSE, exchange

#: Seconds for a node to measure its volumes, and to list them.
MEASURE_TIMEOUT: Final = 20.0
LIST_TIMEOUT: Final = 10.0

#: Nodes that are asked at once. Each costs a TLS handshake on the loop that carries Raft.
_CONCURRENCY: Final = 16


class NodeDialer(Protocol):
    """Opens connections to nodes."""

    async def dial_bulk(self, node_id: str, addr: str, purpose: str) -> trio.abc.Stream:
        """Open a bulk stream. Raises ConnectionLost."""
        ...

    async def dial_engine(self, node_id: str, addr: str) -> trio.abc.HalfCloseableStream:
        """Connect to a node's engine. Raises EngineUnavailable."""
        ...


class VolumeSurvey(NamedTuple):
    """The volumes of the nodes that answered, and why others that are not down did not."""

    listings: dict[str, Sequence[NodeVolume]]
    errors: dict[str, str]


class VolumeClient:
    """Calls to the nodes that are not down; ``peers`` says where those are."""

    def __init__(self, peers: Callable[[], Awaitable[Sequence[Peer]]], dialer: NodeDialer) -> None:
        self._peers = peers
        self._dialer = dialer

    async def addresses(self) -> dict[str, str]:
        """The addresses of the nodes, by identifier."""
        return {peer.id: peer.addr for peer in await self._peers()}

    async def call(self, node_id: str, addr: str, request: msgspec.Struct) -> VolumeReply:
        """Ask one node, for as long as it takes. Raises SwarmletError."""
        if not addr:
            raise Unavailable("the node is down")
        try:
            stream = await self._dialer.dial_bulk(node_id, addr, PURPOSE)
        except ConnectionLost as exc:
            raise ConnectionLost(
                f"the node does not answer, or runs an older release ({exc.message})"
            ) from exc
        async with stream:
            return await exchange(stream, request, peer=addr)

    async def survey(self, name: str = "", *, sizes: bool = False) -> VolumeSurvey:
        """List the volumes of one name, or all, on all nodes."""
        survey = VolumeSurvey({}, {})
        peers = iter(await self._peers())

        async def ask() -> None:
            for peer in peers:
                try:
                    survey.listings[peer.id] = await self._list(peer, ListVolumes(name, sizes))
                except SwarmletError as exc:
                    survey.errors[peer.id] = exc.message

        async with trio.open_nursery() as nursery:
            for _ in range(_CONCURRENCY):
                nursery.start_soon(ask)
        return survey

    async def _list(self, peer: Peer, request: ListVolumes) -> Sequence[NodeVolume]:
        seconds = MEASURE_TIMEOUT if request.sizes else LIST_TIMEOUT
        with suppress(ConnectionLost), trio.move_on_after(seconds):
            return (await self.call(peer.id, peer.addr, request)).volumes
        # The node has too many files to measure, or runs an older release.
        engine = EngineHttpClient(partial(self._dialer.dial_engine, peer.id, peer.addr))
        answer = await engine.request("GET", "/volumes", seconds=LIST_TIMEOUT)
        try:
            volumes = [*map(parse_volume, msgspec.json.decode(answer.body)["Volumes"] or ())]
        except (ValueError, LookupError, TypeError, AttributeError) as exc:
            raise Unavailable("its list of volumes cannot be read") from exc
        return [volume for volume in volumes if request.name in {"", volume.name}]
