"""``-w``: lists that keep running and show changes."""

import pyte
from swarmlet.cli.common.ago import describe_age
from swarmlet.cli.common.watch import LiveRegion, diff_rows
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.terminal import seat


def _web(running: int) -> Json:
    return swarm.service("web", replicas=3, running=running)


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
