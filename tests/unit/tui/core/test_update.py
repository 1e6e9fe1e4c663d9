"""What happens when keys are pressed, and when the cluster changes."""

import pytest
from msgspec.structs import replace
from rich.cells import cell_len
from swarmlet.model.board import Board, BoardRows, RemovedRows
from swarmlet.tui.core.keys import MouseEvent
from swarmlet.tui.core.screen import render
from swarmlet.tui.core.state import (
    ActionFinished,
    CaptureCommand,
    Disconnected,
    FollowLog,
    KeyPressed,
    LinesReceived,
    PagerLine,
    Pasted,
    Quit,
    Resized,
    RunCommands,
    RunInTerminal,
    SaveFile,
    StopLog,
    Ticked,
)

from tests.fakes import boards
from tests.unit.tui.user import User


@pytest.fixture
def user():
    return User(boards.shop(), "services")


def test_the_cursor_stays_on_its_row_when_others_come_and_go(user):
    user.press("down", "down", "down")
    assert user.chosen == "shop_api"
    new = boards.service("aaa", 1, "new:1")
    old = f"svc-{'mon_agent'}"
    user.hears(
        Board(at=boards.NOW, rows=BoardRows(services=(new,)), gone=RemovedRows(services=(old,)))
    )
    assert user.chosen == "shop_api"
    assert "mon_agent" not in user.text


def test_when_its_row_goes_the_cursor_is_on_the_next(user):
    user.press("down")
    assert user.chosen == "mon_agent"
    user.hears(Board(at=boards.NOW, gone=RemovedRows(services=("svc-mon_agent",))))
    assert user.chosen == "mon_graf"


def test_a_view_is_found_again_as_it_was_left(user):
    user.press("/shop", "enter", "down", "4", "3")
    assert user.chosen == "shop_db"
    assert "filter shop" in user.text


def test_the_way_in_and_back(user):
    """Stack, service, task, log; and Esc all the way back."""
    user.press("5", "/shop", "enter", "enter", "/web", "enter", "enter", "enter")
    assert "Stacks › shop › shop_web › shop_web.1" in user.text
    assert user.effects == [FollowLog(1, "task", user.state.page.scope.id)]
    user.press("esc", "esc", "esc", "esc", "esc")
    assert user.effects[1:] == [StopLog()]
    assert user.lines[1].startswith(" 1 Overview")


def test_esc_takes_away_one_thing_at_a_time(user):
    user.press("enter", "/wrk", "enter", "space")
    assert "1 marked" in user.text
    user.press("esc")
    assert "marked" not in user.text
    assert "filter wrk" in user.text
    user.press("esc")
    assert "filter wrk" not in user.text
    user.press("esc")
    assert "1 Overview" in user.text


@pytest.mark.parametrize(
    ("sought", "found"),
    [
        ("shop", {"shop_api", "shop_db", "shop_web", "shop_worker"}),
        ("SHOP !w", {"shop_api", "shop_db"}),
        ("~_(db|api)$", set()),
        ("~shop_(db|api)", {"shop_api", "shop_db"}),
        (
            "~(",
            {
                "batch_nightly",
                "mon_agent",
                "mon_graf",
                "shop_api",
                "shop_db",
                "shop_web",
                "shop_worker",
            },
        ),
        ("state=pending", {"mon_graf"}),
        ("mode=global", {"mon_agent"}),
    ],
)
def test_filters(user, sought, found):
    user.press(f"/{sought}")
    assert {getattr(row, "name", "") for row in user.state.page.panes[0].rows} == found


def test_labels_of_nodes_are_found(user):
    user.press("2", "/zone=a", "enter")
    assert [getattr(row, "name", "") for row in user.state.page.panes[0].rows] == ["wrk-1", "wrk-3"]


def test_only_what_is_in_trouble(user):
    user.press("ctrl-z")
    names = [getattr(row, "name", "") for row in user.state.page.panes[0].rows]
    assert names == ["mon_graf", "shop_api"]


def test_sorting_by_cpu_has_the_hungriest_first(user):
    while "CPU▾" not in user.text:
        user.press("o")
    first = user.state.page.panes[0].rows[0]
    assert getattr(first, "name", "") == "batch_nightly"
    user.press("O")
    assert "CPU▴" in user.text
    assert user.state.page.panes[0].rows[-1] == first


def test_an_action_is_asked_about_and_is_a_command_line(user):
    user.press("/api", "enter", "s", "12")
    assert "$ swarmlet service scale --detach shop_api=12" in user.text
    assert not user.effects
    user.press("enter")
    assert user.effects == [RunCommands((("service", "scale", "--detach", "shop_api=12"),))]
    user.happens(ActionFinished("shop_api scaled to 12", ok=True))
    assert user.lines[-1] == " shop_api scaled to 12"


def test_esc_changes_nothing(user):
    user.press("s", "esc")
    assert user.lines[-1] == " nothing was changed"
    assert not user.effects


def test_a_number_that_is_none_is_not_sent(user):
    user.press("/api", "enter", "s", "x", "enter")
    assert "type a number" in user.text
    assert not user.effects


def test_what_cannot_be_undone_wants_the_name(user):
    user.press("/web", "enter", "ctrl-d", "enter")
    assert "type shop_web to confirm" in user.text
    user.press("shop_web", "enter")
    assert user.effects == [RunCommands((("service", "rm", "shop_web"),))]


def test_marks_are_acted_on_together(user):
    user.press("/shop", "enter", "space", "space", "f")
    assert "Restart 2 marked" in user.text
    user.press("enter")
    (run,) = user.effects
    assert isinstance(run, RunCommands)
    assert [command[-1] for command in run.commands] == ["shop_api", "shop_db"]
    assert "marked" not in user.line(" Services ─")


def test_what_makes_no_sense_is_refused_at_once(user):
    user.press("/agent", "enter", "s")
    assert "a global service has one task on each node" in user.lines[-1]
    assert user.state.dialog is None


def test_readonly_offers_and_does_nothing():
    user = User(boards.shop(), "services", readonly=True)
    assert "scale" not in user.lines[-1]
    user.press("s", "ctrl-d", "f", ":scale shop_api", "enter", ":service rm shop_api", "enter")
    assert user.state.dialog is None
    assert not user.effects


def test_without_a_quorum_nothing_is_changed(user):
    user.hears(boards.without_quorum(boards.shop()))
    user.press("esc", "s")
    assert "actions are disabled until the managers answer again" in user.lines[-1]
    user.hears(Board(at=boards.NOW))
    user.press("s")
    assert user.state.dialog is not None


def test_a_lost_connection_shows_what_was_and_when_it_is_tried_again(user):
    user.happens(Ticked(100.0), Disconnected("gone", 103.0))
    assert "NO CONNECTION, next try in 3 s" in user.lines[0]
    assert "shop_api" in user.text
    user.hears(boards.shop(), 104.0)
    assert "●" in user.lines[0]


def test_silence_is_told(user):
    user.hears(boards.shop(), 100.0)
    user.happens(Ticked(104.0))
    assert "old" not in user.lines[0]
    user.happens(Ticked(107.0))
    assert "7 s old" in user.lines[0]


def test_a_frozen_screen_goes_on_from_now(user):
    user.press("z")
    before = user.lines
    for tick in range(1, 4):
        user.hears(boards.later(boards.shop(), tick))
    assert user.lines == before
    user.press("z")
    assert user.lines != before


def test_the_command_line_leads_to_objects_and_is_completed(user):
    user.press(":node wr", "tab", "2", "enter")
    assert "Nodes › wrk-2" in user.text


@pytest.mark.parametrize(
    ("typed", "done"),
    [
        ("q", Quit()),
        ("service ls", RunInTerminal(("service", "ls"))),
        (
            "swarmlet node update --label-add a='b c' wrk-1",
            RunInTerminal(("node", "update", "--label-add", "a=b c", "wrk-1")),
        ),
        ("logs shop_db", FollowLog(1, "service", "svc-shop_db")),
        ("why shop_db", CaptureCommand(1, ("service", "why", "svc-shop_db"))),
        ("history shop_db", CaptureCommand(1, ("service", "history", "svc-shop_db"))),
    ],
)
def test_commands(user, typed, done):
    user.press(f":{typed}", "enter")
    assert user.effects == [done]


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("frobnicate", "frobnicate: no such view or command"),
        ("scale nothing", "there is no service nothing"),
        ("service 'x", "no closing quotation"),
    ],
)
def test_commands_that_are_none(user, typed, said):
    user.press(f":{typed}", "enter")
    assert said in user.lines[-1]


def test_a_paste_is_text_where_one_types_and_nothing_elsewhere(user):
    user.happens(Pasted("q"))
    assert not user.effects
    user.press("/")
    user.happens(Pasted("shop_db"))
    assert user.chosen == "shop_db"


def test_a_log_follows_until_one_scrolls_back(user):
    user.press("l")
    user.happens(LinesReceived(1, tuple(PagerLine(f"line {n}", "web.1") for n in range(100))))
    assert "line 99" in user.text
    user.press("pgup")
    assert "line 99" not in user.text
    user.happens(LinesReceived(1, (PagerLine("line 100", "web.1"),)))
    assert "line 100" not in user.text
    user.press("f")
    assert "line 100" in user.text
    user.press("/4", "enter")
    assert "line 50" not in user.text
    user.press("ctrl-s")
    assert user.effects[-1] == SaveFile(
        "log-batch_nightly", "".join(f"web.1 | line {n}\n" for n in range(101) if "4" in str(n))
    )


def test_lines_of_a_log_that_was_left_are_not_mixed_into_the_next(user):
    user.press("l", "esc", "l")
    user.happens(LinesReceived(1, (PagerLine("of the first"),)))
    assert "of the first" not in user.text


def test_a_click_chooses_and_a_click_on_the_chosen_opens(user):
    line = next(n for n, text in enumerate(user.lines) if "shop_db" in text)
    user.happens(*render.hit_test(user.screen, MouseEvent("left", 10, line)))
    assert user.chosen == "shop_db"
    user.happens(*render.hit_test(user.screen, MouseEvent("left", 10, line)))
    assert "Services › shop_db" in user.text


def test_the_lead_is_given_to_another_manager_only(user):
    user.press("8", "/mgr-2", "enter", "T", "enter")
    assert user.effects == [RunCommands((("node", "lead", "mgr-2"),))]
    user.press("esc", "/mgr-1", "enter", "T")
    assert "it is already the leader" in user.text


def test_one_task_is_started_anew(user):
    user.press("4", "/shop_web.1", "enter", "f", "enter")
    [done] = user.effects
    assert isinstance(done, RunCommands)
    assert done.commands[0][:2] == ("task", "restart")


def test_views_and_hints_can_be_clicked_on(user):
    at = user.lines[1].index("Nodes")
    assert render.hit_test(user.screen, MouseEvent("left", at, 1)) == (KeyPressed("2"),)
    assert render.hit_test(user.screen, MouseEvent("left", user.lines[-1].index("quit"), 39)) == (
        KeyPressed("q"),
    )
    assert render.hit_test(user.screen, MouseEvent("down", 0, 0)) == (KeyPressed("down"),) * 3


def test_names_never_steer_the_terminal():
    """Whatever text the cluster has: no control characters, and no line longer than the screen."""
    evil = "\x1b[2J\r\n[red]世界\u202egnp\x07" * 4
    board = boards.shop()
    services = tuple(
        replace(one, name=evil, image=evil, message=evil) for one in board.rows.services
    )
    tasks = tuple(replace(one, error=evil) for one in board.rows.tasks)
    nodes = tuple(
        replace(one, name=evil, message=evil, labels={evil: evil}) for one in board.rows.nodes
    )
    rows = replace(board.rows, services=services, tasks=tasks, nodes=nodes)
    events = tuple(replace(one, name=evil, text=evil) for one in board.events)
    user = User(replace(board, rows=rows, cluster=evil, events=events))
    for view in "12345678":
        user.press(view, "enter")
        _is_proper(user)
        user.press("esc", "d", "esc", "D")
        _is_proper(user)
        user.press("esc")


@pytest.mark.parametrize(
    "size", [(1, 1), (40, 8), (41, 9), (60, 12), (79, 23), (99, 27), (300, 100)]
)
def test_any_size_will_do(size):
    user = User(boards.shop())
    for view in ("1", "2", "3", "4", "5", "6", "7", "8", "?"):
        user.happens(Resized(120, 40))
        user.press(view)
        user.happens(Resized(*size))
        _is_proper(user)
        user.press("enter", "end", "s")
        _is_proper(user)
        user.press("esc", "esc")


def _is_proper(user: User) -> None:
    """The screen has exactly its cells, and text only."""
    width, height = user.state.size
    assert len(user.screen.lines) == height
    for line in user.screen.lines:
        text = "".join(span.text for span in line)
        assert text.isprintable()
        assert cell_len(text) == width, text


def test_what_was_said_makes_way_for_the_keys_but_for_failures(user):
    user.press("s", "esc")
    assert user.lines[-1] == " nothing was changed"
    user.press("down")
    assert "scale" in user.lines[-1]
    user.happens(ActionFinished("it did not work", ok=False))
    user.press("down")
    assert user.lines[-1] == " it did not work"


def test_a_window_that_is_too_small_says_so_and_may_grow_again(user):
    user.happens(Resized(30, 5))
    assert user.lines[0] == "too small: 40x8 is needed"
    user.press("down")
    user.happens(Resized(80, 24))
    assert "shop_api" in user.text


def test_the_only_manager_stays_one():
    board = boards.shop()
    nodes = tuple(replace(n, manager=n.leader) for n in board.rows.nodes)
    user = User(replace(board, rows=replace(board.rows, nodes=nodes)), "nodes")
    user.press("/mgr-1", "enter", "M")
    assert "it is the only manager" in user.lines[-1]


def test_what_is_read_of_a_task_has_its_name(user):
    user.press("4", "/shop_web.1", "enter", "W")
    assert user.lines[1] == " Tasks › shop_web.1"
