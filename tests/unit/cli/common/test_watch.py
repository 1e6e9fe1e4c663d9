"""``-w``: lists that go on with what changes."""

import json
from collections.abc import Iterator
from typing import Any

import pyte
import pytest
from swarmlet.cli.common.watch import LiveRegion, diff_rows

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi
from tests.fakes.terminal import seat
from tests.unit.cli.conftest import Cli

Json = Any


def _goes_on(api: FakeApi, cli: Cli, *later: Json) -> None:
    """The services of each further second; then the user has seen enough."""
    seconds: Iterator[Json] = iter(later)

    def sleep(_: float) -> None:
        services = next(seconds, None)
        if services is None:
            raise KeyboardInterrupt
        api.on("GET /services", services)

    cli._sleep = sleep


def _web(running: int) -> Json:
    return swarm.service("web", replicas=3, running=running)


def test_a_pipe_gets_a_line_for_each_change(api, cli):
    api.on("GET /services", [_web(1)])
    both = [_web(3), swarm.service("db")]
    _goes_on(api, cli, [_web(1)], both, both[1:])
    found = cli("service", "ls", "-w")
    assert found.status == 130
    rows = [json.loads(line) for line in found.out.splitlines()]
    assert [(row["Name"], row["Replicas"], row["Change"]) for row in rows] == [
        ("web", "1/3", "added"),
        ("db", "1/1", "added"),
        ("web", "3/3", "changed"),
        ("web", "3/3", "removed"),
    ]


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["-q"], "svc-web00000\n" * 2),
        (["--format", "{{.Replicas}} {{.Change}}"], "1/3 added\n3/3 changed\n"),
    ],
)
def test_changes_have_the_form_of_the_list(api, cli, args, expected):
    api.on("GET /services", [_web(1)])
    _goes_on(api, cli, [_web(3)])
    assert cli("service", "ls", "--watch", *args).out == expected


def test_a_daemon_that_is_away_for_a_moment_ends_nothing(api, cli):
    api.on("GET /services", [_web(1)])
    _goes_on(api, cli, (503, {"message": "the swarm has no leader"}), [_web(2)])
    found = cli("service", "ls", "-w", "--format", "{{.Replicas}}")
    assert found.out == "1/3\n2/3\n"
    assert "still trying" in found.err


def test_an_unknown_name_is_told_at_once(api, cli):
    assert cli("service", "ps", "-w", "nope").status == 3


def test_time_that_passes_is_no_change():
    before = {"a": {"ID": "a", "State": "Running about a minute ago"}}
    assert diff_rows(before, {"a": {"ID": "a", "State": "Running 2 minutes ago"}}) == []
    [row] = diff_rows(before, {"a": {"ID": "a", "State": "Failed 1 second ago"}})
    assert row["Change"] == "changed"


def test_a_frame_replaces_the_one_before_and_leaves_the_rest():
    screen = pyte.Screen(20, 6)
    stream = pyte.Stream(screen)
    stream.feed("$ swarmlet ls -w\r\n")
    frame = LiveRegion()
    for lines in (["NAME", "web", "db"], ["NAME", "a name that is longer than a line"], ["NAME"]):
        stream.feed(frame.render(lines, 20, 6).replace("\n", "\r\n"))
    assert [line.rstrip() for line in screen.display][:3] == ["$ swarmlet ls -w", "NAME", ""]
    assert frame.render(["NAME"], 20, 6) == ""
    stream.feed(frame.render([str(i) for i in range(9)], 20, 6).replace("\n", "\r\n"))
    assert [line.rstrip() for line in screen.display] == ["0", "1", "2", "3", "… and 5 more", ""]


def test_a_terminal_is_drawn_again_in_place(api, cli):
    api.on("GET /services", [_web(1)])
    with seat("-H", f"unix://{cli.socket}", "service", "ls", "-w", size=(80, 10)) as user:
        user.sees("1/3")
        api.on("GET /services", [_web(3)])
        text = user.sees("3/3")
        assert text.count("nginx") == 1
        user.press("\x03")
        assert user.end() == 130
