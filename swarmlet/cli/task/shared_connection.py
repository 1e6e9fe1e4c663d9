"""The client's end of a connection that carries many streams, for one-offs and forwarded ports."""

from collections.abc import Awaitable, Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import TypeVar

import trio

from swarmlet.cli.errors import UnsupportedCommand
from swarmlet.client import typed
from swarmlet.client.api import Client, if_route_is_unknown
from swarmlet.client.duplex import DuplexStream
from swarmlet.errors import first_of
from swarmlet.model.api_routes import Request, TypedRoute, Upgraded
from swarmlet.rpc.multiplex import Multiplexer

T = TypeVar("T")


class _AsyncDuplex(trio.abc.Stream):
    """An upgraded connection for trio. Its owner closes it."""

    def __init__(self, duplex: DuplexStream) -> None:
        self._duplex = duplex

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        while not (data := self._duplex.read_buffered()) and not self._duplex.at_eof:
            await trio.lowlevel.wait_readable(self._duplex)
            self._duplex.receive()
        return data

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        self._duplex.write(bytes(data))
        while self._duplex.unsent:
            await self.wait_send_all_might_not_block()
            self._duplex.send()  # if the daemon has closed its end, the next read tells

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.wait_writable(self._duplex)

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


@contextmanager
def connect(
    client: Client, route: TypedRoute[Request, Upgraded], request: Request, target: str
) -> Generator[Multiplexer]:
    """Send a request about a service or task, and yield its connection. Raises SwarmletError."""
    too_old = UnsupportedCommand(
        "this manager runs an older release of swarmlet, which lacks this command",
        advice="upgrade the cluster: swarmlet upgrade",
    )
    with ExitStack() as stack:
        with if_route_is_unknown(too_old):
            duplex = stack.enter_context(typed.connect(client, route, request, id=target))
        yield Multiplexer(_AsyncDuplex(duplex), "the cluster")


def run_async(main: Callable[[], Awaitable[T]]) -> T:
    """Run trio, and unwrap the first error of an exception group, so that it is reported."""
    try:
        return trio.run(main)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise first_of(group, Exception) or group from None
