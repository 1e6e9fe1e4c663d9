"""The dashboard as a process on a real terminal (pty)."""

import json
import os
import re
import signal
import termios
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count, islice
from pathlib import Path

import pytest
from msgspec.structs import replace
from swarmlet.cli.contexts import ContextStore

from tests.fakes import boards, swarm, trouble
from tests.fakes.api_server import Pieces, serve
from tests.fakes.terminal import PATIENCE, Seat, seat
from tests.unit.tui.conftest import Daemon


@contextmanager
def dashboard(socket: Path, *args: str, size: tuple[int, int] = (120, 40)) -> Iterator[Seat]:
    with seat("-H", f"unix://{socket}", "top", *args, size=size) as user:
        user.sees("prod-eu", "quit")
        yield user


def _assert_restored(user: Seat) -> None:
    """Assert that the terminal's modes, screen, cursor and mouse reporting are restored."""
    assert termios.tcgetattr(user.near) == user.modes
    for mode in (b"1049", b"25", b"7", b"2004", b"1000", b"1006"):
        on, off = user.received.rfind(b"\x1b[?%sh" % mode), user.received.rfind(b"\x1b[?%sl" % mode)
        assert (on > off) == (mode in (b"25", b"7")), mode


def test_the_dashboard_shows_every_view_follows_a_resize_and_quits(socket, daemon):
    with dashboard(socket) as user:
        for key, word in zip(
            "234567812",
            ("ENGINE", "PORTS", "shop_web.1", "TASKS", "SUBNET", "WHAT", "quorum", "CPU", "ROLE"),
            strict=False,
        ):
            user.press(key)
            user.sees(word)
        user.resize(80, 24)
        user.until(lambda text: text.splitlines()[2].startswith(" 7 Events"))
        daemon.publish(boards.without_quorum(boards.shop()))
        user.sees("NO QUORUM")
        user.press("\x1b")
        user.until(lambda text: "force-new-cluster" not in text)
        user.press("q")
        assert user.end() == 0
        _assert_restored(user)


def test_the_dashboard_counts_the_age_of_its_first_data_from_when_it_arrived(socket, daemon):
    """The second line may take long, since it waits for the usage of all nodes."""
    with dashboard(socket) as user:
        age = re.search(r"(\d+) s old", user.sees("s old"))
        assert age
        assert int(age[1]) < PATIENCE


def test_the_dashboard_goes_on_with_the_stream_that_has_brought_its_first_screen(socket, daemon):
    requests = count()
    daemon.on("GET /swarmlet/board", lambda _: Pieces(islice(daemon.lines(), next(requests), None)))
    with dashboard(socket) as user:
        daemon.publish(boards.without_quorum(boards.shop()))
        user.sees("NO QUORUM")
        assert next(requests) == 1


def test_the_dashboard_fails_over_to_another_manager_of_the_context(tmp_path):
    first, second = Daemon(), Daemon()
    second.publish(boards.without_quorum(boards.shop()))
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


def test_the_dashboard_switches_to_a_context_and_stays_if_that_does_not_answer(
    socket, daemon, tmp_path
):
    staging, other_socket = Daemon(), tmp_path / "staging.sock"
    staging._boards[0] = replace(trouble.board(), cluster="default")
    staging.on("GET /secrets", trouble.ANSWERS["/secrets"])
    store = ContextStore(tmp_path / "swarmlet")
    for name, path in (("staging", other_socket), ("gone", tmp_path / "gone.sock")):
        store.create(name, [f"unix://{path}"], "", {})
    with ExitStack() as until:
        until.enter_context(serve(staging, other_socket))
        until.callback(staging.end)
        options = ("-H", f"unix://{socket}", "top")
        user = until.enter_context(seat(*options, XDG_CONFIG_HOME=str(tmp_path)))
        user.sees("prod-eu", "quit")
        user.press(":ctx gone\r")
        user.sees("prod-eu", "gone: cannot reach")
        user.press(":ctx staging\r")
        user.sees("swarmlet  staging", "wiki_app")
        user.press("S")
        user.sees("shop_old_key")
        user.press(":ctx default\r")
        user.sees("prod-eu", "mon_graf")
        user.press("q")
        assert user.end() == 0
        _assert_restored(user)
    assert not daemon.sent("GET /secrets")
    assert store.current() == "default"


def test_the_filter_of_a_stacks_log_is_sent_to_the_nodes(socket, daemon):
    def log(request):
        text = "an old \x1b[31mtimeout" if request.query.get("grep") == "timeout" else "a new line"
        line = {"Stream": 1, "Time": "2026-03-14T14:01:00.000000000Z", "Task": "t", "Text": text}
        return Pieces([json.dumps({"Lines": [line]}).encode() + b"\n"])

    daemon.on("GET /swarmlet/logs", log)
    with dashboard(socket) as user:
        user.press(":logs shop\r")
        user.sees("a new line")
        user.press("/timeout\r")
        user.sees("an old timeout", "in the whole log")
    assert {request.query["stack"] for request in daemon.sent("GET /swarmlet/logs")} == {"shop"}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_ends_the_dashboard_and_restores_the_terminal(socket, daemon, number):
    with dashboard(socket) as user:
        user.process.send_signal(number)
        assert user.end() == 0
        _assert_restored(user)


def test_the_dashboard_exits_cleanly_when_its_window_is_closed(socket, daemon):
    """It reports no error, although it can no longer write to the terminal."""
    with dashboard(socket) as user:
        user.hang_up()
        assert user.process.wait(timeout=60) == 0


def test_the_dashboard_can_be_suspended_and_resumed(socket, daemon):
    with dashboard(socket) as user:
        user.process.send_signal(signal.SIGTSTP)
        os.waitpid(user.process.pid, os.WUNTRACED)
        while user.look(0.1):
            pass
        _assert_restored(user)
        user.screen.reset()
        user.process.send_signal(signal.SIGCONT)
        user.sees("prod-eu", "quit")


def test_the_dashboard_reconnects_to_a_restarted_daemon(socket):
    api, next_api = Daemon(), Daemon()
    with serve(api, socket), dashboard(socket) as user:
        socket.unlink()
        api.end()
        user.sees("NO CONNECTION", "cannot reach the swarmlet daemon", "shop_api")
        with serve(next_api, socket):
            user.press("r")
            user.until(lambda text: "NO CONNECTION" not in text)
            next_api.end()


def test_a_dashboard_action_calls_the_api_and_shows_the_result(socket, daemon):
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


def test_draining_several_marked_nodes_shows_the_interrupted_sites_of_each(socket, daemon):
    for name in ("wrk-1", "wrk-2"):
        node = swarm.node(name)
        daemon.on(f"GET /nodes/{name}", node)
        daemon.on(f"POST /nodes/{node['ID']}/update", None)
        daemon.on(f"GET /swarmlet/nodes/{node['ID']}/visitors", {"Interrupted": [f"{name}.test"]})
    with dashboard(socket, "--view", "nodes") as user:
        user.press("/wrk\rg  D")
        user.sees("Drain 2 marked rows")
        user.press("\r")
        user.sees("wrk-1.test", "wrk-2.test")


def test_a_command_gets_the_terminal_and_gives_it_back(socket, daemon):
    daemon.on("GET /services", [swarm.service("web")])
    with dashboard(socket) as user:
        user.press(":service ls\r")
        user.sees("MODE", "nginx:1.29", "back to the dashboard")
        user.press("\r")
        user.sees("prod-eu", "quit")
        user.press("q")
        assert user.end() == 0


def test_top_once_prints_one_plain_snapshot(socket, daemon):
    with seat("-H", f"unix://{socket}", "top", "--once", "--view", "nodes") as user:
        assert user.end() == 0
        assert "wrk-4" in user.text
        assert b"\x1b[" not in user.received


def test_only_one_of_the_dashboards_requests_waits_for_the_usage_of_all_nodes(socket, daemon):
    with dashboard(socket) as user:
        user.until(lambda _: len(daemon.sent("GET /swarmlet/board")) == 2)
    assert ["eager" in sent.query for sent in daemon.sent("GET /swarmlet/board")] == [True, False]
