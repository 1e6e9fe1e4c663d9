"""``exec``: its streams, its terminal, its exit status, and the choice of the task."""

import os
import signal
import subprocess
import sys
import termios
from pathlib import Path

import pytest

from tests.fakes import swarm
from tests.fakes.api_server import Upgraded
from tests.fakes.commands import Commands


@pytest.fixture
def web(api):
    """A service with two tasks, of which the second runs."""
    web = swarm.service("web", replicas=2)
    api.on("GET /services/web", web)
    api.on("GET /tasks", [swarm.task(web, 1, "failed"), swarm.task(web, 2)])
    return swarm.task(web, 2)


@pytest.fixture
def commands(api, web):
    return Commands(api, web["ID"])


def _run(tmp_path: Path, *args: str, stdin: bytes | None = None) -> tuple[int, bytes, bytes]:
    done = subprocess.run(
        [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/api.sock", "exec", *args],
        input=stdin, stdin=subprocess.DEVNULL if stdin is None else None,
        capture_output=True, check=False, timeout=60,
    )  # fmt: skip
    return done.returncode, done.stdout, done.stderr


def test_output_errors_and_exit_status_are_those_of_the_command(commands, tmp_path):
    done = _run(tmp_path, "web.2", "sh", "-c", "echo out; echo oops >&2; exit 7")
    assert done == (7, b"out\n", b"oops\n")
    assert commands.config["Tty"] is False


def test_exec_suggests_another_image_if_the_task_lacks_the_program(commands, tmp_path):
    status, _, errors = _run(tmp_path, "web", "sh", "-c", "no-such-program")
    assert status == 127
    assert b"swarmlet exec --image busybox web" in errors


def test_an_option_after_the_task_is_named_as_the_mistake(api, web, tmp_path):
    api.on(f"POST /containers/{web['ID']}/exec", {"Id": "x"})
    api.on("POST /exec/x/start", Upgraded(lambda connection: None))
    api.on("GET /exec/x/json", {"ExitCode": 127})
    status, _, errors = _run(tmp_path, "web", "-it", "sh")
    assert (status, errors) == (127, b"-it was taken for the command: put options before web\n")


def test_exec_passes_binary_data_and_the_end_of_stdin(commands, tmp_path):
    data = os.urandom(3_000_000)
    assert _run(tmp_path, "-i", "web", "cat", stdin=data) == (0, data, b"")


def test_exec_succeeds_if_the_command_ignores_its_stdin(commands, tmp_path):
    assert _run(tmp_path, "-i", "web", "true", stdin=bytes(3_000_000)) == (0, b"", b"")


def _start(tmp_path: Path, *args: str, stdin) -> subprocess.Popen[bytes]:
    line = [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/api.sock", "exec", *args]
    return subprocess.Popen(line, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def test_exec_passes_a_redirected_file_but_not_the_list_that_a_loop_reads(commands, tmp_path):
    (tmp_path / "input").write_bytes(b"one\ntwo\n")
    with (tmp_path / "input").open("rb", buffering=0) as file:
        whole = _start(tmp_path, "web", "--", "cat", stdin=file).communicate(timeout=60)
        assert whole == (b"one\ntwo\n", b"")
        file.seek(4)
        out, err = _start(tmp_path, "web", "cat", stdin=file).communicate(timeout=60)
        assert (out, file.tell()) == (b"", 4)
        assert b"does not get the redirected input: add -i" in err


def test_exec_warns_of_a_pipe_that_it_does_not_read_unless_that_has_ended(commands, tmp_path):
    for is_open in (True, False):
        read_end, write_end = os.pipe()
        with os.fdopen(read_end, "rb") as pipe, os.fdopen(write_end, "wb") as writer:
            if not is_open:
                writer.close()
            _, err = _start(tmp_path, "web", "cat", stdin=pipe).communicate(timeout=60)
        assert (b"add -i" in err) == is_open


def test_ctrl_c_in_exec_warns_that_the_command_keeps_running_in_the_task(commands, tmp_path):
    words = ("web", "sh", "-c", "echo up; exec sleep 60")
    process = _start(tmp_path, *words, stdin=subprocess.DEVNULL)
    assert process.stdout.readline() == b"up\n"
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=60)
    commands.process.kill()
    assert process.returncode == 130
    assert b"the command goes on in the task" in err


def test_exec_fails_if_the_connection_breaks_while_the_command_runs(api, commands, tmp_path):
    api.on("POST /exec/1/start", Upgraded(lambda client: client.sendall(b"\1\0\0\0\0\0\0\2hi")))
    api.on("GET /exec/1/json", {"Running": True, "ExitCode": None})
    status, out, err = _run(tmp_path, "web", "sleep", "9")
    assert (status, out) == (6, b"hi")
    assert b"the connection to the command was lost" in err
    del commands


class Terminal:
    """A user at a terminal, and ``swarmlet exec`` on it."""

    def __init__(self, tmp_path: Path, *args: str) -> None:
        self.near, self.far = os.openpty()
        termios.tcsetwinsize(self.far, (33, 77))
        self.before = termios.tcgetattr(self.far)
        line = [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/api.sock", "exec"]
        self.process = subprocess.Popen(
            [*line, *args], stdin=self.far, stdout=self.far, stderr=self.far
        )
        self.output = b""

    def type(self, text: bytes) -> None:
        os.write(self.near, text)

    def until(self, text: bytes) -> None:
        while text not in self.output:
            self.output += os.read(self.near, 4096)

    def end(self) -> int:
        """Wait for the exit status, and check that the terminal was restored."""
        status = self.process.wait(timeout=30)
        assert termios.tcgetattr(self.far) == self.before
        os.close(self.near)
        os.close(self.far)
        return status


def test_exec_on_a_terminal_runs_a_shell_and_forwards_keys_and_resizes(commands, tmp_path):
    user = Terminal(tmp_path, "web")
    user.type(
        b"until stty size | grep '33 77'; do sleep 0.05; done\n"
    )  # the size is sent after the start
    user.until(b"33 77\r\n")
    user.type(b"test -t 0 && echo is-$((40+2))\n")
    user.until(b"is-42")
    termios.tcsetwinsize(user.far, (20, 50))
    user.process.send_signal(signal.SIGWINCH)  # the kernel signals foreground processes only
    user.type(b"until stty size | grep '20 50'; do sleep 0.05; done\n")
    user.until(b"20 50\r\n")
    user.type(b"exit 5\n")
    assert user.end() == 5
    assert commands.config["ConsoleSize"] == [33, 77]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_exec_restores_the_terminal_after_a_signal(commands, tmp_path, number):
    user = Terminal(tmp_path, "web")
    user.type(b"echo is-$((40+2))\n")
    user.until(b"is-42")
    assert termios.tcgetattr(user.far) != user.before
    user.process.send_signal(number)
    assert user.end() == 128 + number
    assert commands.process
    commands.process.kill()


def test_exec_restores_the_terminal_when_the_connection_breaks(api, commands, tmp_path):
    api.on("POST /exec/1/start", Upgraded(lambda client: client.sendall(b"hello")))
    api.on("POST /exec/1/resize", None)
    api.on("GET /exec/1/json", (503, {"message": "no such node"}))
    user = Terminal(tmp_path, "web")
    user.until(b"no such node")
    assert user.end() == 6
    del commands
