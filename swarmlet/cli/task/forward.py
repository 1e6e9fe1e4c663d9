"""``forward``: a port of a service at this machine's loopback address."""

import errno
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Final

import click
import trio

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.local_ports import require_no_server
from swarmlet.cli.common.options import SERVICE
from swarmlet.cli.errors import CliError, parse_option
from swarmlet.cli.task import shared_connection
from swarmlet.errors import PortTaken, SwarmletError
from swarmlet.model.api.one_offs import FORWARD_PORT
from swarmlet.model.one_offs import ForwardRequest
from swarmlet.rpc.multiplex import MAX_STREAMS, Multiplexer, SharedStream
from swarmlet.runtime.splice import splice

_LOOPBACK: Final = "127.0.0.1"
_LOOPBACK_IPV6: Final = "::1"


@click.command(epilog=example("swarmlet forward shop_db 5432", "swarmlet forward shop_web 8080:80"))
@click.argument("service", type=SERVICE)
@click.argument("ports", metavar="[LOCAL:]PORT")
@pass_app
def forward(app: App, /, service: str, ports: str) -> None:
    """Make a TCP port of SERVICE reachable at 127.0.0.1 on this machine, until Ctrl-C.

    The service does not change, and the port need not be published. LOCAL is the port on this
    machine: by default the same as PORT, and 0 picks a free one. If the task is replaced, new
    connections go to the new task.
    """
    local, port = parse_option("PORT", parse_ports, ports)
    name, _, slot = service.partition(".")
    request = ForwardRequest(port=port, slot=slot)
    with ExitStack() as stack:
        listeners = [stack.enter_context(sock) for sock in _listen(local, port)]
        link = _Link(
            app, partial(shared_connection.connect, app.client, FORWARD_PORT, request, name)
        )
        stack.callback(link.close)
        link.connect()
        app.out(f"{_LOOPBACK}:{listeners[0].getsockname()[1]} leads to port {port} of {service}")
        app.note("press Ctrl-C to end this")
        shared_connection.run_async(partial(link.serve, listeners))


def parse_ports(text: str) -> tuple[int | None, int]:
    """The local port, if one is given, and the service's port. Raises ValueError."""
    *local, port = text.removesuffix("/tcp").split(":")
    numbers = [word or "0" for word in (*local, port)]
    if len(numbers) > 2 or not all(word.isascii() and word.isdecimal() for word in numbers):
        raise ValueError(f"expected a TCP port such as 5432, or LOCAL:PORT, not {text}")
    if not int(numbers[-1]) or any(int(word) > 65_535 for word in numbers):
        raise ValueError(f"a port is between 1 and 65535, unlike {text}")
    return int(numbers[0]) if local else None, int(numbers[-1])


def _listen(local: int | None, port: int) -> list[socket.socket]:
    number = port if local is None else local
    advice = f"choose another port here, such as 15000:{port}, or 0:{port} for any"
    try:
        return _listen_on_loopback(number)
    except OSError as exc:
        if exc.errno == errno.EADDRINUSE:
            # No other port is chosen: a client would reach the local server, and not notice.
            raise PortTaken(f"port {number} is in use on this machine", advice=advice) from exc
        if exc.errno == errno.EACCES and local is None:
            return _listen(0, port)  # only root may have the low ports
        raise CliError(f"cannot listen at port {number}: {exc.strerror}", advice=advice) from exc


def _listen_on_loopback(port: int) -> list[socket.socket]:
    """Listen at both addresses of ``localhost``, unless the machine has no IPv6."""
    require_no_server(_LOOPBACK, port)
    require_no_server(_LOOPBACK_IPV6, port)
    first = socket.create_server((_LOOPBACK, port), backlog=MAX_STREAMS)
    try:
        address = (_LOOPBACK_IPV6, first.getsockname()[1])
        return [first, socket.create_server(address, family=socket.AF_INET6, backlog=MAX_STREAMS)]
    except OSError as exc:
        if exc.errno != errno.EADDRINUSE:
            return [first]
        first.close()
        raise


class _Link:
    """The connection to a manager. After a loss, the next local client makes a new one."""

    def __init__(self, app: App, open_: Callable[[], AbstractContextManager[Multiplexer]]) -> None:
        self._app = app
        self._open = open_
        self._held = ExitStack()
        self._shared: Multiplexer | None = None
        self._lock = trio.Lock()
        self._last_failure = ""

    def connect(self) -> Multiplexer:
        self._shared = self._held.enter_context(self._open())
        return self._shared

    def close(self) -> None:
        self._shared = None
        self._held.close()

    async def serve(self, sockets: list[socket.socket]) -> None:
        listeners = [trio.SocketListener(trio.socket.from_stdlib_socket(s.dup())) for s in sockets]
        async with trio.open_nursery() as nursery:
            assert self._shared is not None
            nursery.start_soon(self._keep, self._shared)
            await trio.serve_listeners(partial(self._serve_client, nursery), listeners)

    async def _keep(self, shared: Multiplexer) -> None:
        await shared.run()
        self.close()
        self._warn("the connection to the cluster was lost; the next client makes a new one")

    async def _serve_client(self, nursery: trio.Nursery, client: trio.SocketStream) -> None:
        try:
            remote = await self._open_stream(nursery)
        except SwarmletError as exc:
            self._warn(exc.message)
            return
        try:
            await splice(client, remote)
        finally:
            remote.close()
        self._warn(remote.reason)

    async def _open_stream(self, nursery: trio.Nursery) -> SharedStream:
        async with self._lock:
            shared = self._shared
            if shared is None:
                shared = await trio.to_thread.run_sync(self.connect, abandon_on_cancel=True)
                nursery.start_soon(self._keep, shared)
            return shared.open()

    def _warn(self, failure: str) -> None:
        """Tell why a connection has failed, but not again for each retry of its client."""
        if failure and failure != self._last_failure:
            self._app.warn(failure)
        self._last_failure = failure
