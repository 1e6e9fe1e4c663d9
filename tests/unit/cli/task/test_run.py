"""``run`` does not report success for a command that it has cut short."""

import os
import subprocess
import sys

import pytest
import trio
from swarmlet.rpc.multiplex import Multiplexer

from tests.fakes.api_server import Upgraded

#: A line on stdout, in the engine's framing.
LINE = b"\x01\0\0\0\0\0\0\x02y\n"


async def print_and_go_on(connection):
    async def work():
        await client.accept()
        await (await client.accept()).send_all(LINE)

    with trio.socket.from_stdlib_socket(connection) as sock:
        client = Multiplexer(trio.SocketStream(sock), "the client")
        await client.serve(work)


@pytest.mark.parametrize("shares_pipe", [False, True])
def test_a_one_off_whose_reader_has_gone_is_no_success(api, tmp_path, shares_pipe):
    talk = Upgraded(lambda connection: trio.run(print_and_go_on, connection.dup()))
    api.on("POST /swarmlet/services/web/run", talk)
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/api.sock", "run", "web"],
        stdin=subprocess.DEVNULL, stdout=writer, stderr=writer if shares_pipe else subprocess.PIPE,
        check=False, timeout=60,
    )  # fmt: skip
    os.close(writer)
    assert done.returncode != 0
    if not shares_pipe:
        assert done.returncode == 141
        assert b"its output was closed" in done.stderr
