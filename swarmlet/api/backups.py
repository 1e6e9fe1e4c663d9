"""``/swarmlet/backup`` and ``/swarmlet/restore``: the whole replicated state, out and in.

It travels in plain, secrets and the CA's key included: who may use the API rules every host anyway.
The command line seals it before it lies on a disk (:mod:`swarmlet.security.backups`).
"""

import base64
from typing import Final

import msgspec
import trio

from swarmlet.api import bodies
from swarmlet.api.backend import RestoreRequest
from swarmlet.api.calls import ApiCall, ApiResponse
from swarmlet.api.freshness import fresh_view
from swarmlet.model.naming import docker_name

#: Largest state that is taken back, in base64. One of some hundred megabytes fits no manager.
STATE_BYTES: Final = 512 * 1024 * 1024

#: Seconds for it to arrive.
_STATE_SECONDS: Final = 300.0

#: Bytes of the state that are sent at once. base64 pads no multiple of three.
_CHUNK_BYTES: Final = 3 << 16


async def create_backup(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/backup``: without a quorum too, as far as this manager knows."""
    await fresh_view(call)
    state = await trio.to_thread.run_sync(call.backend.state())

    async def send() -> None:
        await call.exchange.send(b'{"State":"')
        for start in range(0, len(state), _CHUNK_BYTES):
            await call.exchange.send(base64.b64encode(state[start : start + _CHUNK_BYTES]))
        await call.exchange.send(b'"}\n')

    return ApiResponse(headers=[(b"Content-Type", b"application/json")], stream=send)


class RestoreBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    """``POST /swarmlet/restore``."""

    state: bytes
    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    force: bool = False


async def restore_backup(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/restore``: this node becomes the only manager of what a backup holds."""
    raw = await call.exchange.read_body(limit=STATE_BYTES, seconds=_STATE_SECONDS)
    body = bodies.decode_body(raw, RestoreBody)
    request = RestoreRequest(
        state=body.state,
        listen_addr=body.listen_addr,
        advertise_addr=body.advertise_addr,
        data_addr=body.data_path_addr,
        force=body.force,
    )
    done = await call.backend.restore(request)
    return ApiResponse({"NodeID": done.node_id, "Former": done.former})
