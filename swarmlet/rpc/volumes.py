"""Requests about volumes. Each has a stream of its own, and ends when that is closed."""

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.model.volume_requests import TryVolumes, VolumeReply
from swarmlet.rpc.channel import Channel
from swarmlet.rpc.core.messages import Assignment, Payloads
from swarmlet.rpc.tls_stream import TlsStream

#: Of the streams from managers, and of those between two nodes.
PURPOSE: Final = "volume"
DATA_PURPOSE: Final = "volume-data"

#: Opens a bulk stream: node, address, purpose.
BulkDialer = Callable[[str, str, str], Awaitable[TlsStream]]


class PrefetchImages(msgspec.Struct, frozen=True, tag=True):
    """Pull the images of tasks that will follow a volume to this node."""

    tasks: tuple[Assignment, ...]


class VerifyBackup(msgspec.Struct, frozen=True, tag=True):
    """A trial, with the container that it starts."""

    trial: TryVolumes
    task: Assignment
    payloads: Payloads


class VolumeOutdated(FailedPrecondition):
    """A primary's volume is missing, or is not the one that the cluster has stamped."""


async def exchange(stream: trio.abc.Stream, request: msgspec.Struct, *, peer: str) -> VolumeReply:
    """Ask and wait for the answer. Raises ConnectionLost, or FailedPrecondition for a refusal."""
    channel: Channel[VolumeReply] = Channel(stream, VolumeReply, peer=peer)
    await channel.send(request)
    reply = await channel.receive()
    if reply.error:
        raise (VolumeOutdated if reply.outdated else FailedPrecondition)(reply.error)
    return reply
