"""The program itself on a real terminal (pty), read as a person reads it."""

import os
import re
import signal
import termios
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count, islice
from pathlib import Path

import pytest
from swarmlet.cli.contexts import ContextStore

from tests.fakes import boards, swarm
from tests.fakes.api_server import Pieces, serve
from tests.fakes.terminal import PATIENCE, Seat, seat
from tests.unit.tui.conftest import Daemon


@contextmanager
def dashboard(socket: Path, *args: str, size: tuple[int, int] = (120, 40)) -> Iterator[Seat]:
    with seat("-H", f"unix://{socket}", "top", *args, size=size) as user:
        user.sees("prod-eu", "quit")
        yield user


def _is_given_back(user: Seat) -> None:
    """The terminal is as it was: its modes, its screen, its cursor, its mouse."""
    assert termios.tcgetattr(user.near) == user.modes
    for mode in (b"1049", b"25", b"7", b"2004", b"1000", b"1006"):
        on, off = user.received.rfind(b"\x1b[?%sh" % mode), user.received.rfind(b"\x1b[?%sl" % mode)
        assert (on > off) == (mode in (b"25", b"7")), mode


def test_every_view_a_new_size_and_the_end(socket, daemon):
    with dashboard(socket) as user:
        for key, word in zip(
            "234567812",
            ("ENGINE", "PORTS", "shop_web.1", "TASKS", "SUBNET", "WHAT", "quorum", "CPU", "ROLE"),
            strict=False,
        ):
            user.press(key)
            user.sees(word)
        user.resize(80, 24)
        user.sees("3 Serv ")
        daemon.say(boards.without_quorum(boards.shop()))
        user.sees("NO QUORUM")
        user.press("\x1b")
        user.until(lambda text: "force-new-cluster" not in text)
        user.press("q")
        assert user.end() == 0
        _is_given_back(user)


def test_the_age_of_the_first_board_is_counted_from_its_reading(socket, daemon):
    """The second answer may take long, over ssh say."""
    asked = count()
    daemon.on("GET /swarmlet/board", lambda _: Pieces(islice(daemon.lines(), next(asked), None)))
    with dashboard(socket) as user:
        age = re.search(r"(\d+) s old", user.sees("s old"))
        assert age
        assert int(age[1]) < PATIENCE


def test_another_manager_of_the_context_takes_over(tmp_path):
    first, second = Daemon(), Daemon()
    second.say(boards.without_quorum(boards.shop()))
    sockets = [tmp_path / name for name in ("first.sock", "second.sock")]
    hosts = [f"unix://{socket}" for socket in sockets]
    ContextStore(tmp_path / "swarmlet").create("prod", hosts, "", {})
    with ExitStack() as until, serve(second, sockets[1]):
        until.callback(second.end)
        with serve(first, sockets[0]):
            user = until.enter_context(
                seat("--context", "prod", "top", XDG_CONFIG_HOME=str(tmp_path))
            )
            user.sees("prod-eu", "quit")
            first.end()
        user.sees("NO QUORUM")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_ends_it_and_gives_the_terminal_back(socket, daemon, number):
    with dashboard(socket) as user:
        user.process.send_signal(number)
        assert user.end() == 0
        _is_given_back(user)


def test_it_ends_when_the_window_is_closed(socket, daemon):
    """Without a defect being reported, though nothing can be written any more."""
    with dashboard(socket) as user:
        user.hang_up()
        assert user.process.wait(timeout=60) == 0


def test_it_can_be_stopped_and_goes_on(socket, daemon):
    with dashboard(socket) as user:
        user.process.send_signal(signal.SIGTSTP)
        os.waitpid(user.process.pid, os.WUNTRACED)
        while user.look(0.1):
            pass
        _is_given_back(user)
        user.screen.reset()
        user.process.send_signal(signal.SIGCONT)
        user.sees("prod-eu", "quit")


def test_it_waits_for_a_daemon_that_went_away(socket):
    api, next_one = Daemon(), Daemon()
    with serve(api, socket), dashboard(socket) as user:
        socket.unlink()
        api.end()
        user.sees("NO CONNECTION", "cannot reach the swarmlet daemon", "shop_api")
        with serve(next_one, socket):
            user.press("r")
            user.until(lambda text: "NO CONNECTION" not in text)
            next_one.end()


def test_an_action_is_done_and_its_answer_shown(socket, daemon):
    node = swarm.node("wrk-1")
    daemon.on("GET /nodes/wrk-1", node)
    daemon.on(f"POST /nodes/{node['ID']}/update", None)
    with dashboard(socket, "--view", "nodes") as user:
        user.press("/wrk-1\rD")
        user.sees("Drain wrk-1", "$ swarmlet node drain wrk-1")
        user.press("\r")
        user.sees("Node wrk-1 is draining.")
        assert daemon.sent(f"POST /nodes/{node['ID']}/update")[0].body["Availability"] == "drain"
        daemon.refuse("GET /nodes/wrk-1", 503, "no leader", code="no-quorum")
        user.press("A\r")
        user.sees("no leader")


def test_a_command_gets_the_terminal_and_gives_it_back(socket, daemon):
    daemon.on("GET /services", [swarm.service("web")])
    with dashboard(socket) as user:
        user.press(":service ls\r")
        user.sees("MODE", "nginx:1.29", "back to the dashboard")
        user.press("\r")
        user.sees("prod-eu", "quit")
        user.press("q")
        assert user.end() == 0


def test_on_a_pipe_there_is_one_snapshot(socket, daemon):
    with seat("-H", f"unix://{socket}", "top", "--once", "--view", "nodes") as user:
        assert user.end() == 0
        assert "wrk-4" in user.text
        assert b"\x1b[" not in user.received
