"""Commands on a real terminal (pty): width, colour, redrawing and prompts."""

import fcntl
import os
import pty
import signal
import struct
import subprocess
import sys
import termios
import threading
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.fakes import swarm
from tests.fakes.api_server import Request
from tests.unit.host.core.test_network_checks import report


def _on_terminal(
    socket: Path,
    *args: str,
    columns: int = 60,
    answer: bytes = b"",
    interrupt: bytes = b"",
    replies: Mapping[bytes, bytes] | None = None,
    **env: str,
) -> tuple[int, str]:
    """Run a command line in a child whose three streams are a terminal.

    It is interrupted (^C) when it prints ``interrupt``, and gets each reply when it asks for it.
    """
    master, slave = pty.openpty()
    fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
    clean = {k: v for k, v in os.environ.items() if k not in ("NO_COLOR", "COLUMNS", "LINES")}
    child = subprocess.Popen(
        [sys.executable, "-m", "swarmlet", "-H", f"unix://{socket}", *args],
        stdin=slave, stdout=slave, stderr=slave, close_fds=True,
        env=clean | {"TERM": "xterm", "PYTHONUTF8": "1"} | env,
    )  # fmt: skip
    os.close(slave)
    if answer:
        os.write(master, answer)
    output = b""
    left = dict(replies or {})
    while True:
        try:
            chunk = os.read(master, 65536)
        except OSError:  # the child closed its side
            break
        if not chunk:
            break
        output += chunk
        for question in [prompt for prompt in left if prompt in output]:
            os.write(master, left.pop(question))
        if interrupt and interrupt in output:
            child.send_signal(signal.SIGINT)
            interrupt = b""
    os.close(master)
    return child.wait(timeout=30), output.decode(errors="replace")


@pytest.fixture
def socket(api, tmp_path):
    api.on("GET /services", [swarm.service("web", image="registry.example.com/a/long/name:1.2.3")])
    return tmp_path / "api.sock"


def test_a_list_fits_the_terminal(socket):
    status, output = _on_terminal(socket, "service", "ls", columns=60)
    assert status == 0
    lines = output.replace("\r", "").splitlines()
    assert all(len(line) <= 60 for line in lines)
    assert "web" in lines[1]
    assert "…" in lines[1]


def test_an_unlock_key_is_not_echoed(socket, api):
    api.on("GET /info", {"Swarm": {"LocalNodeState": "locked"}})
    api.on("POST /swarm/unlock", None)
    status, output = _on_terminal(socket, "unlock", replies={b"Unlock key: ": b"SWMKEY-1-secret\n"})
    assert status == 0, output
    assert "secret" not in output
    assert api.sent("POST /swarm/unlock")[0].body == {"UnlockKey": "SWMKEY-1-secret"}


def test_no_trunc_cuts_nothing(socket):
    output = _on_terminal(socket, "service", "ls", "--no-trunc", columns=60)[1]
    assert "registry.example.com/a/long/name:1.2.3" in output


def test_states_are_coloured_on_a_terminal_and_not_with_no_color(socket):
    assert "\x1b[32m" in _on_terminal(socket, "node", "ls", columns=120)[1]
    assert "\x1b[" not in _on_terminal(socket, "node", "ls", columns=120, NO_COLOR="1")[1]


def test_an_error_is_red_on_a_terminal(tmp_path):
    status, output = _on_terminal(tmp_path / "none", "node", "ls")
    assert status == 6
    assert "\x1b[31m" in output


def test_confirmation_prompt_obeys_no_and_yes(socket, api):
    web = swarm.service("shop_web", Labels={"com.docker.stack.namespace": "shop"})
    api.on("GET /services", [web])
    api.on(f"DELETE /services/{web['ID']}", None)
    status, output = _on_terminal(socket, "stack", "rm", "shop", answer=b"n\n")
    assert status == 7
    assert "Continue? [y/N]" in output
    status, output = _on_terminal(socket, "stack", "rm", "shop", answer=b"y\n")
    assert status == 0
    assert len(api.sent(f"DELETE /services/{web['ID']}")) == 1


def test_service_create_draws_a_progress_bar_on_a_terminal(socket, api):
    web = swarm.service("web", UpdateConfig={"Monitor": 300_000_000})
    api.on("POST /services/create", (201, {"ID": web["ID"]}))
    api.on(f"GET /services/{web['ID']}", web)
    api.on("GET /tasks", [swarm.task(web, 1)])
    status, output = _on_terminal(socket, "service", "create", "nginx", columns=80, NO_COLOR="1")
    assert status == 0
    assert "████████████████████ 1/1" in output
    assert "ctrl-c ends only this command" in output


def test_ctrl_c_does_not_wait_for_an_unresponsive_node(socket, api):
    finished, timeouts = threading.Event(), list[str]()

    def check(request: Request) -> object:
        if request.query["node"] == swarm.node("wrk-1")["ID"] and not finished.wait(timeout=20):
            timeouts.append("the command ended only after this answer")
        return report()

    api.on("GET /swarmlet/network/check", check)
    status, output = _on_terminal(socket, "network", "doctor", interrupt=b"(1 of 2)")
    finished.set()
    assert (status, timeouts) == (130, [])
    assert "Traceback" not in output


def test_ctrl_c_during_create_restores_the_cursor_and_suggests_service_ps(socket, api):
    web = swarm.service("web")
    api.on("POST /services/create", (201, {"ID": web["ID"]}))
    api.on(f"GET /services/{web['ID']}", web)
    status, output = _on_terminal(
        *(socket, "service", "create", "--name", "web", "nginx"), columns=100, interrupt=b"0/1"
    )
    assert status == 130
    assert "the change continues; follow it with: swarmlet service ps web" in output
    assert output.rindex("\x1b[?25h") > output.rindex("\x1b[?25l"), "the cursor is shown again"
    assert "Traceback" not in output


def test_a_secret_is_asked_for_and_not_shown(socket, api):
    api.on("POST /secrets/create", (201, {"ID": "f1"}))
    replies = dict.fromkeys((b"password: ", b"confirmation: "), b"hunter2\n")
    status, output = _on_terminal(socket, "secret", "create", "password", replies=replies)
    assert status == 0
    assert "hunter2" not in output
    assert api.sent("POST /secrets/create")[0].body["Data"] == "aHVudGVyMg=="
