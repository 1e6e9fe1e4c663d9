"""The streams that a manager opens to a node for a client: to a one-off, and to a task's port.

The node first says whether it accepts the request, and then waits for one byte. Without that wait,
the reader of its answer could swallow the bytes that follow.
"""

from typing import Final

import msgspec
import trio

from swarmlet.errors import SwarmletError
from swarmlet.model.one_offs import OneOffRequest
from swarmlet.rpc.calls import ErrorResponse
from swarmlet.rpc.channel import Channel, ConnectionLost, stream_errors
from swarmlet.rpc.core.messages import Assignment, Payloads
from swarmlet.rpc.legacy import FramedDuplexStream
from swarmlet.rpc.nodes import NodeCalls, NodeMethod, Request, closed_on_error
from swarmlet.rpc.tls_stream import TlsStream

#: Timeout in seconds for each side's answer.
_ANSWER_TIMEOUT: Final = 30.0

_GO: Final = b"!"


class StartOneOff(msgspec.Struct, frozen=True, kw_only=True):
    """A manager's request that a node run a one-off.

    ``task`` has the ID of the one-off's record, and the spec to which the client's ``request`` is
    yet to be applied.
    """

    name: str
    node_name: str
    task: Assignment
    payloads: Payloads
    request: OneOffRequest
    #: The container whose network it shares. Tools share its processes too.
    beside: str = ""
    #: Whether a task of the service runs or is about to, on any node.
    has_tasks: bool = False


class ConnectToTask(msgspec.Struct, frozen=True):
    container_id: str
    port: int


ONE_OFF: Final = NodeMethod[StartOneOff, None]("one-off", StartOneOff)
#: A node of 0.5 lacks this method. By the one above, it would run a restore without its files.
ONE_OFF_WITH_PATHS: Final = NodeMethod[StartOneOff, None]("one-off-paths", StartOneOff)
#: A node of 0.6 lacks this one. By the others, it would stop the one-off when its client leaves.
DETACHED_ONE_OFF: Final = NodeMethod[StartOneOff, None]("one-off-detached", StartOneOff)
TASK_PORT: Final = NodeMethod[ConnectToTask, None]("task-port", ConnectToTask)


def method_for(request: OneOffRequest) -> NodeMethod[StartOneOff, None]:
    if request.detach:
        return DETACHED_ONE_OFF
    return ONE_OFF_WITH_PATHS if request.lent_paths else ONE_OFF


async def offer(
    nodes: NodeCalls, node_id: str, method: NodeMethod[Request, None], request: Request
) -> TlsStream:
    """Return a stream that a node has accepted. Raises the node's refusal, or Unavailable."""
    stream: TlsStream = await nodes.open(node_id, method, request)
    async with closed_on_error(stream):
        with stream_errors(node_id), trio.fail_after(_ANSWER_TIMEOUT):
            await method.read_reply(stream, node_id)
    return stream


async def begin(stream: TlsStream) -> FramedDuplexStream:
    """Tell the node to start using a stream that it has accepted. Raises ConnectionLost."""
    with stream_errors("the node"):
        await stream.send_all(_GO)
    stream.allow_stalls()
    return FramedDuplexStream(stream)


async def accept(stream: TlsStream, manager: str) -> FramedDuplexStream:
    """Accept a stream, and wait until the manager begins it. Raises ConnectionLost."""
    await Channel[object](stream, object, peer=manager).send(None)
    with stream_errors(manager), trio.fail_after(_ANSWER_TIMEOUT):
        if await stream.receive_some(len(_GO)) != _GO:
            raise ConnectionLost(f"{manager} has taken its request back")
    stream.allow_stalls()
    return FramedDuplexStream(stream)


async def refuse(stream: TlsStream, manager: str, error: SwarmletError) -> None:
    """Answer a manager's stream with an error. Raises ConnectionLost."""
    response = ErrorResponse(code=error.code, message=error.message, advice=error.advice)
    await Channel[object](stream, object, peer=manager).send(response)
