"""The dashboard distinguishes image versions and tasks, and has room for reasons and nodes."""

import pytest
from msgspec.structs import replace
from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.model.dashboard import Board, BoardEvent, BoardRows, HealthSummary
from swarmlet.tui.core.pager import append_lines, draw_text
from swarmlet.tui.core.state import LinesReceived, Pager, PagerLine
from swarmlet.tui.theme import Theme

from tests.fakes import boards
from tests.unit.tui.user import User

SMALL = (80, 24)
CHECK = "health check failed (exit code 7): curl: (7) Failed to connect to localhost port 8000"


def board(*services, nodes=(), tasks=(), events=()):
    rows = BoardRows(services=services, nodes=nodes or (boards.node("mgr-1"),), tasks=tasks)
    return Board(at=boards.NOW, whole=True, rows=rows, events=events)


def web(**more):
    return boards.service("web", 1, "app:latest", **more)


@pytest.mark.parametrize(
    ("digests", "expected"),
    [
        (("1111111", "2222222"), "to   app:latest@1111111"),
        (("1111111", "1111111"), "with the same image app:latest"),
        (("", ""), "with an image named app:latest"),
    ],
)
def test_the_rollback_dialog_says_same_image_only_if_the_digests_are_equal(digests, expected):
    row = web(before="app:latest", before_digest=digests[0], digest=digests[1])
    user = User(board(row), "services", SMALL)
    user.press("b")
    assert expected in user.text
    assert ("same image" in user.text) == ("same image" in expected)


def test_tasks_of_two_images_with_one_name_show_their_digests():
    row = web(before="app:latest", before_digest="1111111", digest="2222222", update="updating")
    old, new = (boards.task(row, n, "mgr-1", digest=str(n) * 7) for n in (1, 2))
    user = User(board(row, tasks=(old, new)), "tasks")
    assert "app:latest@1111111" in user.line("web.1")
    assert "app:latest@2222222" in user.line("web.2")
    user.press("3")
    assert "app:latest@2222222 ← 1111111" in user.text


def test_the_failing_check_of_a_running_service_is_shown_in_full():
    health = HealthSummary(converged=True, running=1, cause="check-fails", reason=CHECK)
    user = User(board(web(health=health)), "services", SMALL)
    assert "check fails" in user.line(" web ")
    assert "port 8000" in user.text
    user.press("enter")
    assert "port 8000" in user.text


def test_a_long_event_text_does_not_truncate_the_name_column():
    events = (
        BoardEvent(at=boards.NOW, kind="service", name="mon_prometheus_server", text="created"),
        BoardEvent(at=boards.NOW, kind="task", name="web.1", text="failed " * 40),
    )
    assert "mon_prometheus_server" in User(board(events=events), "events", SMALL).text


def test_the_event_under_the_cursor_is_shown_whole():
    events = (BoardEvent(at=boards.NOW, kind="task", name="web.1", text=CHECK),)
    assert "8000" in User(board(events=events), "events", SMALL).text
    assert User(board(events=events), "events", (200, 24)).text.count("8000") == 1


def lines(source, *seconds):
    return LinesReceived(
        0, tuple(PagerLine(f"{source}{s}", source, f"00:00:0{s}") for s in seconds)
    )


def test_the_lines_of_several_tasks_are_in_the_order_of_time():
    pager = append_lines(Pager(top=-1), lines("new", 5, 6))
    pager = append_lines(pager, lines("old", 1, 2, 5))
    assert [line.text for line in pager.lines] == ["old1", "old2", "new5", "old5", "new6"]
    assert pager.top == -1


def test_a_paused_log_keeps_its_scroll_position_when_older_lines_arrive():
    pager = replace(append_lines(Pager(), lines("new", 5, 6, 7)), top=1)
    pager = append_lines(pager, lines("old", 1, 2, 8))
    assert pager.lines[pager.top].text == "new6"


def test_long_task_names_in_a_log_are_truncated_at_the_beginning():
    pager = append_lines(Pager(), lines(f"{'long_' * 8}web.1.q3x0f8c", 1))
    assert "web.1.q3x0f8c │" in draw_text(pager, ClusterModel(), 80, 5).lines[0][1].text


@pytest.mark.parametrize("services", [1, 12, 16, 17])
def test_the_small_overview_shows_a_node_that_is_down_in_whatever_room_is_left(services):
    nodes = (*(boards.node(f"wrk-{n}") for n in range(8)), boards.node("wrk-9", state="down"))
    rows = (boards.service(f"s{n}", 0, "app:1") for n in range(services))
    user = User(board(*rows, nodes=nodes), size=SMALL)
    if services < 17:
        assert "down" in user.line("wrk-9")
    assert f"s{services - 1} " in user.text


def test_the_theme_removes_control_characters_from_every_span():
    assert Theme(colours=False).encode((Span("a\x1b[2J\x9b\u202eb"),)) == "a [2J  b"


def test_an_image_id_is_shortened_in_the_table_of_services():
    row = boards.service("web", 1, image="sha256:" + "ab" * 32)
    assert " sha256:abababababab " in User(board(row), "services").line(" web ")
