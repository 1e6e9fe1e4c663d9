"""``-w``: lists that keep running and show changes."""

import json
from collections.abc import Iterator

import pyte
import pytest
from swarmlet.cli.common.ago import describe_age
from swarmlet.cli.common.watch import LiveRegion, diff_rows
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi
from tests.fakes.terminal import seat
from tests.unit.cli.conftest import Cli


def _serve_in_turn(api: FakeApi, cli: Cli, *later: Json) -> None:
    """Serve the next list of services after each sleep, then interrupt the command."""
    seconds: Iterator[Json] = iter(later)

    def sleep(_: float) -> None:
        services = next(seconds, None)
        if services is None:
            raise KeyboardInterrupt
        api.on("GET /services", services)

    cli._sleep = sleep


def _web(running: int) -> Json:
    return swarm.service("web", replicas=3, running=running)


def test_watch_prints_a_line_for_each_change_on_a_pipe(api, cli):
    api.on("GET /services", [_web(1)])
    both = [_web(3), swarm.service("db")]
    _serve_in_turn(api, cli, [_web(1)], both, both[1:])
    result = cli("service", "ls", "-w")
    assert result.status == 130
    rows = [json.loads(line) for line in result.out.splitlines()]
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
def test_watch_prints_changes_in_the_chosen_format(api, cli, args, expected):
    api.on("GET /services", [_web(1)])
    _serve_in_turn(api, cli, [_web(3)])
    assert cli("service", "ls", "--watch", *args).out == expected


def test_watch_survives_a_short_outage_of_the_daemon(api, cli):
    api.on("GET /services", [_web(1)])
    _serve_in_turn(api, cli, (503, {"message": "the swarm has no leader"}), [_web(2)])
    result = cli("service", "ls", "-w", "--format", "{{.Replicas}}")
    assert result.out == "1/3\n2/3\n"
    assert "still trying" in result.err


def test_watch_fails_at_once_for_an_unknown_service(api, cli):
    assert cli("service", "ps", "-w", "nope").status == 3


def test_watch_does_not_report_a_growing_age_as_a_change():
    def table(state, age, error=""):
        return {"a": {"ID": "a", "State": describe_age(swarm.ago(age), state), "Error": error}}

    assert diff_rows(table("Running", 60), table("Running", 120)) == []
    [row] = diff_rows(table("Running", 60), table("Failed", 1))
    assert row["Change"] == "changed"
    assert diff_rows(table("Failed", 1, "2 days ago"), table("Failed", 1, "3 days ago"))


def test_live_region_redraws_only_its_own_lines():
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


def test_watch_redraws_the_list_in_place_on_a_terminal(api, cli):
    api.on("GET /services", [_web(1)])
    with seat("-H", f"unix://{cli.socket}", "service", "ls", "-w", size=(80, 10)) as user:
        user.sees("1/3")
        api.on("GET /services", [_web(3)])
        text = user.sees("3/3")
        assert text.count("nginx") == 1
        user.press("\x03")
        assert user.end() == 130
