"""``run`` can be interrupted, and does not report success for a command that it has cut short."""

import os
import pty
import select
import subprocess
import sys
import tty
from contextlib import suppress

import pytest
import trio
from swarmlet.model.one_offs import OneOffEnded, OneOffStarted, StopOneOff
from swarmlet.rpc.channel import Channel, ConnectionLost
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
def test_run_fails_if_the_reader_of_its_output_has_closed_the_pipe(api, tmp_path, shares_pipe):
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


def test_a_terminal_with_piped_input_is_refused_before_anything_runs(api, tmp_path):
    done = subprocess.run(
        [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/api.sock", "run", "-t", "web"],
        input=b"hi\n", capture_output=True, check=False, timeout=60,
    )  # fmt: skip
    assert (done.returncode, api.requests) == (2, [])
    assert b"leave out -t" in done.stderr


@pytest.mark.parametrize(
    ("words", "is_refused"),
    [
        *(("--entrypoint sh", True), ("--user=root id", True), ("-it sh", True)),
        *(("-- --user=mysql", False), ("-c port=5433", False), ("command -e", False)),
    ],
)
def test_an_option_of_run_after_the_service_is_refused(cli, api, words, is_refused):
    done = cli("run", "db", *words.split())
    assert ("put it before db" in done.err) == is_refused
    assert bool(api.sent("POST /swarmlet/services/db/run")) != is_refused


@pytest.mark.parametrize("line", ["run --help", "run --interactive=false db", "compose run --help"])
def test_a_script_is_advised_to_redirect_stdin_from_dev_null(cli, line):
    done = cli(*line.split())
    assert "</dev/null" in done.out + done.err


async def echo_interrupts(connection, prompt):
    """A command whose terminal shows each Ctrl-C, and then a prompt. The key q ends it."""

    async def echo(command, control):
        async for keys in command:
            if keys == b"q":
                await end(command, control)
                return
            await command.send_all(b"^C" + prompt)

    async def end(command, control):
        await command.send_eof()
        await control.send(OneOffEnded(0))

    async def work():
        control = Channel(await client.accept(), StopOneOff, peer="the client")
        command = await client.accept()
        await control.send(OneOffStarted())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(echo, command, control)
            with suppress(ConnectionLost):
                await control.receive()
                await end(command, control)

    with trio.socket.from_stdlib_socket(connection) as sock:
        client = Multiplexer(trio.SocketStream(sock), "the client")
        await client.serve(work)


def read_until(keyboard, *texts):
    shown = b""
    while not any(text in shown for text in texts):
        assert select.select([keyboard], [], [], 60)[0], shown
        shown += os.read(keyboard, 4096)


@pytest.mark.parametrize(("prompt", "status"), [(b"", 130), (b"\r\n$ ", 0)], ids=["sleep", "shell"])
def test_a_third_ctrl_c_stops_only_a_command_that_ignores_the_key(api, tmp_path, prompt, status):
    talk = Upgraded(lambda connection: trio.run(echo_interrupts, connection.dup(), prompt))
    api.on("POST /swarmlet/services/web/run", talk)
    keyboard, terminal = pty.openpty()
    tty.setraw(terminal)  # so that only the command echoes
    with subprocess.Popen(
        [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/api.sock", "run", "web"],
        stdin=terminal, stdout=terminal, stderr=terminal,
    ) as process:  # fmt: skip
        try:
            for _ in range(3):
                os.write(keyboard, b"\x03")
                read_until(keyboard, b"^C", b"stopping the one-off")
            os.write(keyboard, b"q")
            assert process.wait(60) == status
        finally:
            process.kill()
            os.close(keyboard)
            os.close(terminal)
