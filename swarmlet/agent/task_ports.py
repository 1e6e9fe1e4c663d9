"""Connects a manager's stream to a port of a task, from inside the task's network namespace.

So it needs no program in the image, and reaches a port that listens only at 127.0.0.1.
"""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import trio

from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.errors import FailedPrecondition, NotFound, SwarmletError
from swarmlet.rpc import one_offs as streams
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime.splice import splice
from swarmlet.runtime.system_calls import checked, libc

#: Timeout in seconds for a connection, as to a server whose queue is full.
_CONNECT_TIMEOUT: Final = 10.0

#: CLONE_NEWNET of linux/sched.h
_NETWORK: Final = 0x40000000


async def serve_port(
    engine: Engine, request: streams.ConnectToTask, manager: RemoteNode, stream: TlsStream
) -> None:
    """Relay one connection from a manager to a port of a task.

    It is refused with NotFound if the task has no process, and with FailedPrecondition for any
    other failure.
    """
    try:
        task = await _connect(engine, request)
    except SwarmletError as exc:
        await streams.refuse(stream, manager.host, exc)
        return
    async with task:
        await splice(await streams.accept(stream, manager.host), task)


async def _connect(engine: Engine, request: streams.ConnectToTask) -> trio.SocketStream:
    details = await engine.inspect(request.container_id)
    container = convert.parse_container(details)
    if not container.task_id or not container.running:
        raise NotFound("the task's container has ended")
    if container.shows_ports:
        endpoints = (details["NetworkSettings"].get("Networks") or {}).values()
        addresses = ["127.0.0.1", "::1", *(endpoint.get("IPAddress") for endpoint in endpoints)]
        pid = container.pid
    else:  # it is in the host's network, or its runtime has a network stack of its own
        addresses = [container.address]
        pid = 0
    errors = []
    with trio.move_on_after(_CONNECT_TIMEOUT):
        for address in filter(None, addresses):
            try:
                return await _dial(pid, address, request.port)
            except FileNotFoundError:
                raise NotFound("the task's container has ended") from None
            except OSError as exc:
                errors.append(os.strerror(exc.errno or 0))
    reason = errors[0] if errors else "no answer"
    raise FailedPrecondition(f"the task takes no connection at port {request.port}: {reason}")


async def _dial(pid: int, address: str, port: int) -> trio.SocketStream:
    """Connect from the network namespace of process ``pid`` (0: our own). Raises OSError."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    plain = await trio.to_thread.run_sync(socket_of, pid, family) if pid else socket.socket(family)
    sock = trio.socket.from_stdlib_socket(plain)
    try:
        await sock.connect((address, port))
    except BaseException:
        sock.close()
        raise
    return trio.SocketStream(sock)


def socket_of(pid: int, family: socket.AddressFamily) -> socket.socket:
    """Create a socket in the network namespace of a process, where it stays for good."""

    def create() -> socket.socket:
        with open(f"/proc/{pid}/ns/net", "rb") as namespace:  # noqa: PTH123
            checked(libc.setns(namespace.fileno(), _NETWORK), namespace.name)
        return socket.socket(family)

    # A thread of its own, which ends. One of trio's would do its next job in that namespace.
    with ThreadPoolExecutor(max_workers=1) as thread:
        return thread.submit(create).result()
