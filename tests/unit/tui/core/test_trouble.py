"""What the dashboard shows of a cluster in trouble, to a reader in New York, on 80 columns."""

from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace
from swarmlet.display.reads import ReadResult
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.dashboard import Board
from swarmlet.model.risks import Risk
from swarmlet.tui.core.local_lists import CONTEXTS, ContextRow
from swarmlet.tui.core.screen import render
from swarmlet.tui.core.state import (
    ActionFinished,
    CaptureCommand,
    FollowLog,
    LinesReceived,
    PagerLine,
    ReadFinished,
    RunCommands,
    RunInTerminal,
    StartForward,
    SwitchContext,
)

from tests.fakes import boards, trouble
from tests.unit.tui.user import User


@pytest.fixture
def user():
    return User(trouble.board(), size=(80, 24), zone=ZoneInfo("America/New_York"))


def go(user, keys):
    """Press keys, answer what each page reads, and return the screen as one line."""
    for key in keys.split():
        user.press(key)
        user.answer(trouble.ANSWERS)
    return " ".join(user.text.replace("└", " ").split())


def test_on_a_small_screen_the_help_lists_the_keys_that_the_footer_has_no_room_for(user):
    go(user, "3")
    assert "? help" in user.lines[-1]
    go(user, "?")
    assert {"E", "F", "f", "x", "X"} <= {line.split()[0] for line in user.lines if line.strip()}


def test_the_since_key_cycles_a_log_through_its_periods_and_keeps_the_filter(user):
    assert "since 5m ago" in go(user, "5 l s s")
    assert "s since" in user.lines[-1]
    go(user, "/timeout enter s s s s s")
    now = user.state.cluster.at
    minutes = [e.since and (now - e.since) // (60 * 10**9) for e in user.effects[1:]]
    assert minutes == [1, 5, 5, 15, 60, 360, 1440, 0]
    assert user.effects[-1].text == "timeout"


def test_cpu_and_memory_totals_count_only_the_nodes_that_report_usage(user):
    assert "2/3 nodes" in user.lines[0]
    assert "96 %" in user.line("CPU")
    assert "56 %" in user.line("Memory").partition("Memory")[2]


@pytest.mark.parametrize(
    ("context", "name", "title"),
    [
        ("production", "default", "production"),
        ("production", "prod-eu", "production (prod-eu)"),
        ("prod-eu", "prod-eu", "prod-eu"),
        ("", "prod-eu", "prod-eu"),
        ("", "default", "ssh://root@a"),
    ],
)
def test_the_header_and_each_dialog_name_the_cluster(context, name, title):
    user = User(replace(trouble.board(), cluster=name), "services", (80, 24))
    user.state = replace(user.state, context=context, host="ssh://root@a")
    user.press("ctrl-d")
    assert user.lines[0].startswith(f" swarmlet  {title}   4 problems")
    assert f"In the cluster {title} " in user.text


def test_the_header_counts_the_risks():
    board = trouble.board()
    risks = (Risk(kind="no-backup", title="", advice=""),)
    user = User(
        replace(board, problems=replace(board.problems, risks=risks)), "services", (160, 24)
    )
    assert "1 risk: swarmlet status" in user.lines[0]


@pytest.mark.parametrize("keys", ["1", "1 down", "0 G", "3 enter", "5", "V G", "V enter"])
def test_a_deadline_is_shown_uncut_and_in_local_time_even_in_a_row_that_is_not_selected(user, keys):
    text = go(user, keys)
    assert "takes over at 10:07:08 (in 5 minutes), and the writes since 10:00:35 are lost" in text
    assert "UTC" not in text
    assert "…" not in text


@pytest.mark.parametrize("keys", ["1 down", "3 down"])
def test_rows_of_healthy_services_are_hidden_to_show_the_whole_reason_of_a_failing_one(keys):
    board = trouble.board()
    healthy = [replace(board.rows.services[0], id=f"svc-{n}", name=f"web{n}") for n in range(30)]
    rows = replace(board.rows, services=(*board.rows.services, *healthy))
    text = go(User(replace(board, rows=rows), size=(80, 24)), keys)
    assert "are lost then" in text
    assert "run 41 failed: exit 1" in text


def test_the_output_of_service_why_is_wrapped_and_shows_local_times(user):
    go(user, "3 W")
    reason = trouble.board().problems.found[1].reason
    user.send(LinesReceived(1, (PagerLine(reason),), "end"))
    assert "at 10:07:08 (in 5 minutes), and the writes since 10:00:35 are lost then" in go(user, "")


def test_a_long_error_of_an_action_is_shown_in_full(user):
    user.send(ActionFinished("it did not work " * 10 + "do this instead", ok=False))
    assert user.lines[-1].endswith("do this instead")


def test_a_narrow_screen_shows_all_tabs_and_the_hints_for_why_filter_command_and_help(user):
    assert all(tab in user.text for tab in ("0 Problems", "V Volumes", "J Jobs", "C Contexts"))
    assert all(hint in user.lines[-1] for hint in ("W why", "/ filter", ": cmd", "? help"))


def test_details_that_do_not_fit_the_screen_can_be_opened_with_a_key():
    board = trouble.board()
    notes = tuple(("volume", f"note {number}") for number in range(6))
    services = tuple(replace(row, notes=notes) for row in board.rows.services)
    user = User(replace(board, rows=replace(board.rows, services=services)), size=(80, 20))
    assert "more lines" in go(user, "3 enter")
    assert "note 5" not in user.text
    assert "note 5" in go(user, "i G")


# --- lists that are read besides the board ------------------------------------------------------


def test_a_list_says_that_it_is_empty_only_after_an_answer(user):
    user.press("I")
    assert "loading" in user.text
    user.send(ReadFinished("/swarmlet/images", ReadResult(error="no leader")))
    assert ("no leader" in user.text, "stores no images" in user.text) == (True, False)
    user.answer({"/swarmlet/images": []})
    assert ("no leader" in user.text, "stores no images" in user.text) == (False, True)


def test_a_list_keeps_its_rows_after_an_error_and_after_a_new_connection(user):
    assert "shop_password 9d shop_db" in go(user, "S")
    user.send(ReadFinished("/secrets", ReadResult(error="no leader")))
    user.receive_board(trouble.board())
    assert "this may be old: no leader" in user.text
    assert "shop_password" in user.text


def test_a_volume_shows_its_copies_and_opens_its_backups(user):
    assert "shop_uploads mgr-a protected mgr-b 12s 11h" in go(user, "V")
    assert "node mgr-c was not asked" in user.text
    assert "b81d03aa 13 Mar 23:02:10 11h" in go(user, "enter")


def test_a_job_shows_its_next_run_and_opens_its_runs_and_their_logs(user):
    text = go(user, "J")
    assert "shop_migrate complete – – once" in text
    assert "shop_report scheduled failed 2m10s ago in 58 minutes" in text
    assert "shop_db: no route to host" in go(user, "G enter")
    user.press("enter")
    assert user.effects == [CaptureCommand(1, ("job", "history", "--log", "41", "svc-shop_report"))]


def test_a_problem_leads_to_the_log_of_its_service_and_to_its_volume(user):
    go(user, "0 l esc /protected enter enter")
    assert user.effects[0] == FollowLog(1, "service", "svc-shop_db")
    assert user.state.page.scope[:2] == ("volume", "shop_data")


def test_a_node_shows_its_peaks_its_free_space_and_what_fills_it(user):
    text = go(user, "2 enter")
    assert "14G at 03:00" in text
    assert "2GiB free of 40GiB" in text
    assert "21GiB log of shop_web" in text


def test_a_service_shows_when_it_was_killed_and_which_node_is_missing(user):
    text = go(user, "3 /shop_web enter enter")
    assert "for lack of memory: 03:00" in text
    assert "without what ran on mgr-c" in text


def test_a_viewers_dashboard_does_not_request_the_measurement_of_a_nodes_disk():
    user = User(replace(trouble.board(), role=ClientRole.VIEWER), "nodes")
    user.press("enter")
    assert not any("owners" in read.path for read in render.page_reads(user.state))
    user.press("esc")
    assert not render.page_reads(user.state)


def test_a_list_that_is_opened_on_a_frozen_screen_is_loaded(user):
    assert "shop_password" in go(user, "z S")


# --- actions ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("keys", "command"),
    [
        ("3 x enter", "service stop --detach shop_db"),
        ("3 G X enter", "service start --detach wiki_app"),
        ("5 f enter", "stack restart --detach shop"),
        (": stop space wiki enter enter", "stack stop --detach wiki"),
        ("V b enter", "volume backup --detach shop_data"),
        ("J G R enter", "job run --detach shop_report"),
        ("S ctrl-d shop_old_key enter", "secret rm shop_old_key"),
        ("I ctrl-d shop/web:4.2.0 enter", "image rm shop/web:4.2.0"),
    ],
)
def test_each_action_key_of_the_dashboard_runs_its_swarmlet_command(user, keys, command):
    go(user, keys)
    assert user.effects == [RunCommands((tuple(command.split()),))]


def test_the_keys_for_edit_shell_and_forward_act_on_the_selected_service(user):
    go(user, "3 E e F 5432 enter")
    assert user.effects == [
        RunInTerminal(("service", "edit", "--detach", "shop_db")),
        RunInTerminal(("exec", "shop_db"), pause=False),
        StartForward("shop_db", ("forward", "shop_db", "5432")),
    ]


def test_what_is_stopped_shows_as_stopped_also_during_an_update(user):
    wiki = replace(trouble.board().rows.services[-1], update="updating")
    user.receive_board(Board(at=boards.NOW, rows=replace(trouble.board().rows, services=(wiki,))))
    assert "wiki_app 0/0 stopped" in go(user, "3")
    assert "wiki stopped" in go(user, "5")


def test_only_the_whole_name_of_a_context_switches_to_it(user):
    rows = (ContextRow(id="staging", hosts=("ssh://root@s",)),)
    user.send(ReadFinished(CONTEXTS.path, ReadResult(rows)))
    assert "there is no context stag" in go(user, ": ctx space stag enter")
    go(user, ": ctx space stag tab enter C enter")
    assert user.effects == [SwitchContext("staging")] * 2


# --- logs ---------------------------------------------------------------------------------------


def test_the_times_of_a_log_are_local_and_its_text_stays_as_written(user):
    go(user, "5 l t")
    text = next(iter(trouble.board().rows.services[1].times))
    user.send(LinesReceived(1, (PagerLine(text, "", "2026-03-14T14:01:00.123456789Z"),)))
    assert user.effects == [FollowLog(1, "stack", "shop")]
    assert f"10:01:00.123 {text}" in user.text


@pytest.mark.parametrize(
    ("query", "text"), [("timeout", "timeout"), ("web.1 err !health", "err"), ("~err|warn", "")]
)
def test_setting_or_clearing_a_filter_requests_the_log_again(user, query, text):
    go(user, "5 l")
    user.send(LinesReceived(1, (PagerLine("a line", "shop_web.1.q3x0f8c"),)))
    user.press(f"/{query}")
    assert len(user.effects) == 1
    user.press("enter", "esc")
    assert user.effects[1:] == [
        FollowLog(2, "stack", "shop", is_filtered=True, text=text),
        FollowLog(3, "stack", "shop"),
    ]


def test_the_dashboard_cancels_work_by_its_id_or_says_why_it_cannot_be_cancelled(user):
    shop = {"ID": "a1", "Kind": "deployment", "Subject": "stack", "Name": "shop"}
    cancellable = shop | {"Cancellation": {"Path": "/cancel", "Effect": "its changes stay"}}
    rollback = shop | {"ID": "b2", "Kind": "rollback", "WhyItGoesOn": "it would leave a mix"}
    user.press(":", "work", "enter")
    user.answer({"/swarmlet/work": {"Work": [rollback, cancellable]}})
    user.press("x")
    assert "cannot be cancelled" in user.text
    user.press("down", "x")
    assert "its changes stay" in user.text
    assert "swarmlet work cancel a1" in user.text
