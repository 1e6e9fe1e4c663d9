"""How the dashboard reacts to keys, and to changes of the cluster."""

import pytest
from msgspec.structs import replace
from rich.cells import cell_len
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.dashboard import Board, BoardRows, RemovedRows
from swarmlet.tui.core.actions import combine_results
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
    assert user.selected == "shop_api"
    new = boards.service("aaa", 1, "new:1")
    old = f"svc-{'mon_agent'}"
    user.receive_board(
        Board(at=boards.NOW, rows=BoardRows(services=(new,)), gone=RemovedRows(services=(old,)))
    )
    assert user.selected == "shop_api"
    assert "mon_agent" not in user.text


def test_the_cursor_moves_to_the_next_row_when_its_row_is_removed(user):
    user.press("down")
    assert user.selected == "mon_agent"
    user.receive_board(Board(at=boards.NOW, gone=RemovedRows(services=("svc-mon_agent",))))
    assert user.selected == "mon_graf"


def test_a_view_keeps_its_filter_and_cursor_while_another_is_shown(user):
    user.press("/shop", "enter", "down", "4", "3")
    assert user.selected == "shop_db"
    assert "filter shop" in user.text


def test_enter_opens_nested_pages_and_esc_returns_through_them(user):
    """Stack, service, task, log; and Esc all the way back."""
    user.press("5", "/shop", "enter", "enter", "/web", "enter", "enter", "enter")
    assert "Stacks › shop › shop_web › shop_web.1" in user.text
    assert user.effects == [FollowLog(1, "task", user.state.page.scope.id)]
    user.press("esc", "esc", "esc", "esc", "esc")
    assert user.effects[1:] == [StopLog()]
    assert user.lines[1].startswith(" 0 Problems  1 Overview")


def test_esc_clears_marks_then_the_filter_then_goes_back(user):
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
    ("query", "expected"),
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
def test_a_filter_query_selects_the_matching_services(user, query, expected):
    user.press(f"/{query}")
    assert {getattr(row, "name", "") for row in user.state.page.panes[0].rows} == expected


def test_nodes_can_be_filtered_by_label(user):
    user.press("2", "/zone=a", "enter")
    assert [getattr(row, "name", "") for row in user.state.page.panes[0].rows] == ["wrk-1", "wrk-3"]


def test_ctrl_z_shows_only_services_with_problems(user):
    user.press("ctrl-z")
    names = [getattr(row, "name", "") for row in user.state.page.panes[0].rows]
    assert names == ["mon_graf", "shop_api"]


def test_sorting_by_cpu_puts_the_highest_usage_first(user):
    while "CPU▾" not in user.text:
        user.press("o")
    first = user.state.page.panes[0].rows[0]
    assert getattr(first, "name", "") == "batch_nightly"
    user.press("O")
    assert "CPU▴" in user.text
    assert user.state.page.panes[0].rows[-1] == first


def test_an_action_shows_its_command_and_runs_it_after_confirmation(user):
    user.press("/api", "enter", "s", "12")
    assert "$ swarmlet service scale --detach shop_api=12" in user.text
    assert not user.effects
    user.press("enter")
    assert user.effects == [RunCommands((("service", "scale", "--detach", "shop_api=12"),))]
    user.send(ActionFinished("shop_api scaled to 12", ok=True))
    assert user.lines[-1] == " shop_api scaled to 12"


def test_esc_cancels_a_dialog_without_running_anything(user):
    user.press("s", "esc")
    assert user.lines[-1] == " nothing was changed"
    assert not user.effects


def test_scaling_refuses_a_replica_count_that_is_not_a_number(user):
    user.press("/api", "enter", "s", "x", "enter")
    assert "type a number" in user.text
    assert not user.effects


def test_removing_a_service_requires_typing_its_name(user):
    user.press("/web", "enter", "ctrl-d", "enter")
    assert "type shop_web to confirm" in user.text
    user.press("shop_web", "enter")
    assert user.effects == [RunCommands((("service", "rm", "shop_web"),))]


def test_an_action_applies_to_all_marked_rows(user):
    user.press("/shop", "enter", "space", "space", "f")
    assert "Restart 2 marked" in user.text
    user.press("enter")
    (run,) = user.effects
    assert isinstance(run, RunCommands)
    assert [command[-1] for command in run.commands] == ["shop_api", "shop_db"]
    assert "marked" not in user.line(" Services ─")


def test_scaling_a_global_service_is_refused_without_a_dialog(user):
    user.press("/agent", "enter", "s")
    assert "a global service has one task on each node" in user.lines[-1]
    assert user.state.dialog is None


def test_a_readonly_dashboard_neither_offers_nor_runs_actions():
    user = User(boards.shop(), "services", readonly=True)
    assert "scale" not in user.lines[-1]
    user.press("s", "ctrl-d", "f", ":scale shop_api", "enter", ":service rm shop_api", "enter")
    assert user.state.dialog is None
    assert not user.effects


def test_actions_are_disabled_without_a_quorum(user):
    user.receive_board(boards.without_quorum(boards.shop()))
    user.press("esc", "s")
    assert "actions are disabled until the managers answer again" in user.lines[-1]
    user.receive_board(Board(at=boards.NOW))
    user.press("s")
    assert user.state.dialog is not None


def test_a_lost_connection_keeps_the_last_data_and_shows_the_next_retry(user):
    user.send(Ticked(100.0), Disconnected("gone", 103.0))
    assert "NO CONNECTION, next try in 3 s" in user.lines[0]
    assert "shop_api" in user.text
    user.receive_board(boards.shop(), 104.0)
    assert "●" in user.lines[0]


def test_the_header_shows_the_age_of_stale_data(user):
    user.receive_board(boards.shop(), 100.0)
    user.send(Ticked(104.0))
    assert "old" not in user.lines[0]
    user.send(Ticked(107.0))
    assert "7 s old" in user.lines[0]


def test_a_frozen_screen_ignores_updates_and_catches_up_when_unfrozen(user):
    user.press("z")
    before = user.lines
    for tick in range(1, 4):
        user.receive_board(boards.later(boards.shop(), tick))
    assert user.lines == before
    user.press("z")
    assert user.lines != before


def test_the_command_line_completes_a_name_and_opens_its_object(user):
    user.press(":node wr", "tab", "2", "enter")
    assert "Nodes › wrk-2" in user.text


@pytest.mark.parametrize(
    ("typed", "effect"),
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
def test_typed_commands_cause_their_effects(user, typed, effect):
    user.press(f":{typed}", "enter")
    assert user.effects == [effect]


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("frobnicate", "frobnicate: no such view or command"),
        ("scale nothing", "there is no service nothing"),
        ("service 'x", "no closing quotation"),
    ],
)
def test_invalid_typed_commands_show_an_error(user, typed, message):
    user.press(f":{typed}", "enter")
    assert message in user.lines[-1]


def test_a_paste_goes_into_an_open_prompt_and_is_otherwise_ignored(user):
    user.send(Pasted("q"))
    assert not user.effects
    user.press("/")
    user.send(Pasted("shop_db"))
    assert user.selected == "shop_db"


def test_a_log_follows_new_lines_until_the_user_scrolls_back(user):
    user.press("l")
    user.send(LinesReceived(1, tuple(PagerLine(f"line {n}", "web.1") for n in range(100))))
    assert "line 99" in user.text
    user.press("pgup")
    assert "line 99" not in user.text
    user.send(LinesReceived(1, (PagerLine("line 100", "web.1"),)))
    assert "line 100" not in user.text
    user.press("f")
    assert "line 100" in user.text
    user.press("/4")
    assert "line 50" not in user.text
    user.press("enter")
    user.send(LinesReceived(2, tuple(PagerLine(f"line {n}", "web.1") for n in range(101))))
    user.press("ctrl-s")
    assert user.effects[-1] == SaveFile(
        "log-batch_nightly", "".join(f"web.1 | line {n}\n" for n in range(101) if "4" in str(n))
    )


def test_late_lines_of_a_closed_log_do_not_appear_in_the_next_log(user):
    user.press("l", "esc", "l")
    user.send(LinesReceived(1, (PagerLine("of the first"),)))
    assert "of the first" not in user.text


def test_a_click_selects_a_row_and_a_second_click_opens_it(user):
    line = next(n for n, text in enumerate(user.lines) if "shop_db" in text)
    user.send(*render.hit_test(user.screen, MouseEvent("left", 10, line)))
    assert user.selected == "shop_db"
    user.send(*render.hit_test(user.screen, MouseEvent("left", 10, line)))
    assert "Services › shop_db" in user.text


def test_leadership_can_be_transferred_only_to_another_manager(user):
    user.press("8", "/mgr-2", "enter", "T", "enter")
    assert user.effects == [RunCommands((("node", "lead", "mgr-2"),))]
    user.press("esc", "/mgr-1", "enter", "T")
    assert "it is already the leader" in user.text


def test_the_restart_key_on_a_task_runs_task_restart(user):
    user.press("4", "/shop_web.1", "enter", "f", "enter")
    [effect] = user.effects
    assert isinstance(effect, RunCommands)
    assert effect.commands[0][:2] == ("task", "restart")


def test_views_and_hints_can_be_clicked_on(user):
    at = user.lines[1].index("Nodes")
    assert render.hit_test(user.screen, MouseEvent("left", at, 1)) == (KeyPressed("2"),)
    assert render.hit_test(user.screen, MouseEvent("left", user.lines[-1].index("quit"), 39)) == (
        KeyPressed("q"),
    )
    assert render.hit_test(user.screen, MouseEvent("down", 0, 0)) == (KeyPressed("down"),) * 3


def test_control_characters_in_cluster_data_never_reach_the_screen():
    """No line gets wider than the screen either."""
    evil = "\x1b[2J\r\n[red]世界\u202egnp\x07" * 4
    board = boards.shop()
    services = tuple(
        replace(row, name=evil, image=evil, message=evil) for row in board.rows.services
    )
    tasks = tuple(replace(row, error=evil) for row in board.rows.tasks)
    nodes = tuple(
        replace(row, name=evil, message=evil, labels={evil: evil}) for row in board.rows.nodes
    )
    rows = replace(board.rows, services=services, tasks=tasks, nodes=nodes)
    events = tuple(replace(row, name=evil, text=evil) for row in board.events)
    user = User(replace(board, rows=rows, cluster=evil, events=events))
    for view in "012345678":
        user.press(view, "enter")
        _is_proper(user)
        user.press("esc", "d", "esc", "D")
        _is_proper(user)
        user.press("esc")


@pytest.mark.parametrize(
    "size", [(1, 1), (40, 8), (41, 9), (60, 12), (79, 23), (99, 27), (300, 100)]
)
def test_every_view_renders_at_any_terminal_size(size):
    user = User(boards.shop())
    for view in "012345678VJC?":
        user.send(Resized(120, 40))
        user.press(view)
        user.send(Resized(*size))
        _is_proper(user)
        user.press("enter", "end", "s")
        _is_proper(user)
        user.press("esc", "esc")


def _is_proper(user: User) -> None:
    """Assert that the screen has exactly the terminal's size, and only printable text."""
    width, height = user.state.size
    assert len(user.screen.lines) == height
    for line in user.screen.lines:
        text = "".join(span.text for span in line)
        assert text.isprintable()
        assert cell_len(text) == width, text


def test_a_key_press_dismisses_a_notice_unless_it_is_a_failure(user):
    user.press("s", "esc")
    assert user.lines[-1] == " nothing was changed"
    user.press("down")
    assert "scale" in user.lines[-1]
    user.send(ActionFinished("it did not work", ok=False))
    user.press("down")
    assert user.lines[-1] == " it did not work"


def test_long_warnings_of_an_action_stay_until_a_key_is_pressed(user):
    text = "warning: a route is open " * 30 + "end"
    user.send(ActionFinished(text, ok=True, warned=True))
    user.send(Ticked(user.state.clock + 3600))
    assert user.lines[-1].endswith("end")
    user.press("down")
    assert "warning" not in user.text


def test_the_success_of_a_marked_row_does_not_hide_the_failure_of_another():
    failure = ActionFinished("no leader", ok=False)
    success = ActionFinished("web scaled to 2", ok=True)
    assert combine_results([success, failure, success]) == failure
    assert combine_results([success, success]) == success


def test_a_too_small_window_shows_a_message_and_recovers_when_enlarged(user):
    user.send(Resized(30, 5))
    assert user.lines[0] == "too small: 40x8 is needed"
    user.press("down")
    user.send(Resized(80, 24))
    assert "shop_api" in user.text


def test_the_only_manager_cannot_be_demoted():
    board = boards.shop()
    nodes = tuple(replace(n, manager=n.leader) for n in board.rows.nodes)
    user = User(replace(board, rows=replace(board.rows, nodes=nodes)), "nodes")
    user.press("/mgr-1", "enter", "M")
    assert "it is the only manager" in user.lines[-1]


def test_the_why_page_of_a_task_is_titled_with_its_name(user):
    user.press("4", "/shop_web.1", "enter", "W")
    assert user.lines[1] == " Tasks › shop_web.1"


@pytest.mark.parametrize(
    ("role", "view", "key", "is_offered"),
    [
        (ClientRole.VIEWER, "services", "s", False),
        (ClientRole.DEPLOYER, "services", "s", True),
        (ClientRole.DEPLOYER, "nodes", "D", False),
        (ClientRole.ADMIN, "nodes", "D", True),
    ],
)
def test_the_dashboard_offers_only_the_actions_of_the_clients_role(role, view, key, is_offered):
    user = User(replace(boards.shop(), role=role), view)
    assert ({"s": "scale", "D": "drain"}[key] in user.lines[-1]) == is_offered
    user.press(key)
    assert (user.state.dialog is not None) == is_offered


def test_a_typed_action_beyond_the_role_is_refused():
    user = User(replace(boards.shop(), role=ClientRole.VIEWER), "services")
    user.press(":scale shop_api", "enter")
    assert "a viewer may not scale" in user.lines[-1]
    assert not user.effects
