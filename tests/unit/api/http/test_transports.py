"""The socket that the daemon listens on."""

import contextlib
import socket
import stat

import pytest
import trio
from swarmlet.api.http.transports import listening, open_unix_listener
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import FailedPrecondition

from tests.fakes.backend import FakeBackend


async def test_the_socket_is_for_owner_and_group_only(tmp_path):
    path = tmp_path / "new" / "api.sock"
    listener = open_unix_listener(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o660
    assert [p.name for p in path.parent.iterdir()] == ["api.sock"]
    await listener.aclose()


async def test_a_dead_socket_is_replaced_a_live_one_is_not(tmp_path):
    path = tmp_path / "api.sock"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    listener = open_unix_listener(path)
    with pytest.raises(FailedPrecondition, match="another daemon"):
        open_unix_listener(path)
    await listener.aclose()


async def test_a_regular_file_at_the_socket_path_is_not_overwritten(tmp_path):
    path = tmp_path / "api.sock"
    path.write_text("precious")
    with pytest.raises(FailedPrecondition, match="not a socket"):
        open_unix_listener(path)
    assert path.read_text() == "precious"


async def test_only_an_empty_directory_at_the_socket_path_is_replaced(tmp_path):
    path = tmp_path / "api.sock"
    path.mkdir()
    listener = open_unix_listener(path)
    assert path.is_socket()
    await listener.aclose()
    with pytest.raises(FailedPrecondition, match="not a socket"):
        open_unix_listener(tmp_path)


async def test_a_client_that_connects_before_serving_begins_is_answered(tmp_path):
    path = tmp_path / "api.sock"
    api = Api(FakeBackend(), EngineHttpClient(unix_connector(tmp_path / "engine.sock")))
    with listening(path) as listener:
        async with await trio.open_unix_socket(str(path)) as client:
            await client.send_all(b"GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(api.http.serve, listener)
                assert (await client.receive_some(1000)).startswith(b"HTTP/1.1 200")
                nursery.cancel_scope.cancel()
    assert not path.exists()


async def test_hundreds_of_clients_may_connect_at_once(tmp_path):
    """A non-blocking client must not get EAGAIN while the server has not accepted yet."""
    path = tmp_path / "api.sock"
    listener = open_unix_listener(path)
    with contextlib.ExitStack() as stack:
        for _ in range(500):
            client = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
            client.setblocking(False)
            client.connect(str(path))
    await listener.aclose()
