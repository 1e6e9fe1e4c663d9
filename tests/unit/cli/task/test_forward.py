"""The local side of ``forward`` and ``run``: ports, and what is said of an older manager."""

import socket
import subprocess
import sys
from functools import partial

import pytest
import trio
from swarmlet.cli.task import forward
from swarmlet.rpc.multiplex import Multiplexer

from tests.fakes.api_server import Upgraded


@pytest.mark.parametrize(
    ("text", "ports"),
    [("5432", (None, 5432)), ("8080:80", (8080, 80)), (":80", (0, 80)), ("80/tcp", (None, 80))],
)
def test_the_port_argument_of_forward_may_omit_the_local_port(text, ports):
    assert forward.parse_ports(text) == ports


@pytest.mark.parametrize("text", ["", "0", "70000", "53/udp", "0.0.0.0:80:80", "80:", "²"])
def test_forward_refuses_an_argument_that_is_not_a_tcp_port(cli, api, text):
    assert cli("forward", "db", text).status == 2
    assert api.requests == []


def test_forward_listens_only_on_loopback_addresses():
    for listener in forward._listen(0, 80):
        with listener:
            assert listener.getsockname()[0] in {"127.0.0.1", "::1"}


def test_a_local_server_is_found_also_where_the_system_would_share_its_port(cli, api, monkeypatch):
    """MacOS shares the port of a server that listens at all addresses."""
    monkeypatch.setattr(socket, "create_server", partial(socket.create_server, reuse_port=True))
    with socket.create_server(("127.0.0.1", 0)) as local:
        done = cli("forward", "db", str(local.getsockname()[1]))
    assert (done.status, "is in use on this machine" in done.err) == (4, True)


def test_forward_fails_if_the_local_port_is_already_in_use(cli, api):
    with socket.create_server(("127.0.0.1", 0)) as local:
        done = cli("forward", "db", str(local.getsockname()[1]))
    assert (done.status, "is in use on this machine" in done.err) == (4, True)


@pytest.mark.parametrize("words", [("forward", "db", "0:80"), ("run", "db")])
def test_the_error_says_so_if_the_manager_is_too_old_for_the_command(cli, api, words):
    api.refuse(f"POST /swarmlet/services/db/{words[0]}", 404, "page not found")
    done = cli(*words)
    assert (done.status, "older release" in done.err) == (16, True)


async def send_half(connection):
    """A task that answers each request with four bytes, and ends only one of the answers."""

    async def work():
        while True:
            stream = await client.accept()
            request = await stream.receive_some()
            await stream.send_all(b"half")
            if request == b"whole":
                await stream.send_eof()
            if request != b"endless":
                stream.close()

    with trio.socket.from_stdlib_socket(connection) as sock:
        client = Multiplexer(trio.SocketStream(sock), "the client")
        await client.serve(work)


def test_a_forwarded_connection_that_breaks_is_reset_and_not_closed_cleanly(api, tmp_path):
    talk = Upgraded(lambda connection: trio.run(send_half, connection.dup()))
    api.on("POST /swarmlet/services/db/forward", talk)
    program = [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/api.sock"]

    def begin(request):
        local = socket.create_connection(("127.0.0.1", port), timeout=60)
        local.sendall(request)
        assert local.recv(4) == b"half"
        return local

    with subprocess.Popen([*program, "forward", "db", "0:80"], stdout=subprocess.PIPE) as process:
        try:
            port = int(process.stdout.readline().split()[0].partition(b":")[2])
            with begin(b"whole") as local:
                assert local.recv(1) == b""
            with begin(b"cut") as local, pytest.raises(ConnectionResetError):
                local.recv(1)
            with begin(b"endless") as local:
                process.terminate()
                with pytest.raises(ConnectionResetError):
                    local.recv(1)
        finally:
            process.kill()
