"""Whole screens against golden files. ``UPDATE_GOLDEN=1`` rewrites them; review the diff."""

import os
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace
from swarmlet.tui import app
from swarmlet.tui.core import keymap
from swarmlet.tui.core.state import Disconnected, Ticked
from swarmlet.tui.theme import Theme

from tests.fakes import boards, trouble
from tests.unit.tui.user import User

ROOT = Path(__file__).parents[3]
SCREENS = ROOT / "tests" / "golden" / "dashboard"

#: The keys that lead to each screen.
KEYS_BY_SCREEN = {
    "overview": (),
    "nodes": ("2",),
    "services": ("3",),
    "tasks": ("4",),
    "stacks": ("5",),
    "networks": ("6",),
    "events": ("7",),
    "raft": ("8",),
    "routes": ("9",),
    "problems": ("0",),
    "service-of-route": ("9", "G", "enter"),
    "service": ("3", "/api", "enter", "enter"),
    "node": ("2", "enter"),
    "stack": ("5", "/shop", "enter", "enter"),
    "scale": ("3", "/api", "enter", "s"),
    "drain": ("2", "/wrk-1", "enter", "D"),
    "remove": ("3", "/web", "enter", "ctrl-d"),
    "command": (":service sh",),
    "help": ("3", "?"),
}


def _assert_golden(name: str, actual: str) -> None:
    path = SCREENS / f"{name}.txt"
    if os.environ.get("UPDATE_GOLDEN"):
        path.write_text(actual)
    assert actual == path.read_text()


@pytest.mark.parametrize("size", [(120, 40), (80, 24)], ids=lambda size: f"{size[0]}x{size[1]}")
@pytest.mark.parametrize(("name", "keys"), KEYS_BY_SCREEN.items(), ids=KEYS_BY_SCREEN)
def test_each_screen_matches_its_golden_file(name, keys, size):
    user = User(boards.shop(), size=size)
    user.press(*keys)
    _assert_golden(f"{name}-{size[0]}x{size[1]}", f"{user.text}\n")


@pytest.mark.parametrize("size", [(160, 50), (80, 24)], ids=lambda size: f"{size[0]}x{size[1]}")
def test_the_screens_of_a_cluster_in_trouble_match_their_golden_file(size):
    screens = []
    for keys in ("1", "0", "2 enter", "3 enter", "V", "V enter", "J", "J G enter", "I", "S"):
        user = User(trouble.board(), size=size, zone=ZoneInfo("America/New_York"))
        for key in keys.split():
            user.press(key)
            user.answer(trouble.ANSWERS)
        screens.append("".join(f"{line}\n" for line in user.lines if line))
    _assert_golden(f"trouble-{size[0]}x{size[1]}", "\n".join(screens))


def test_the_screen_without_a_quorum_matches_its_golden_file():
    """The last known state stays visible below the banner, marked as old."""
    user = User(boards.shop(), size=(80, 24))
    user.receive_board(boards.without_quorum(boards.shop()))
    _assert_golden("no-quorum-80x24", f"{user.text}\n")


def test_the_screen_without_a_connection_matches_its_golden_file():
    user = User(boards.shop(), size=(80, 24))
    user.send(Disconnected("cannot reach the swarmlet daemon on /run/swarmlet/swarmlet.sock", 20.0))
    user.send(Ticked(17.0))
    _assert_golden("no-connection-80x24", f"{user.text}\n")


def test_the_ascii_screen_matches_its_golden_file():
    user = User(boards.shop())
    text = app.to_text(user.screen.lines, Theme(ascii=True))
    assert text.isascii()
    _assert_golden("overview-ascii-120x40", text)


def test_the_screenshot_in_the_readme_is_up_to_date():
    """``docs/top.svg`` is made here."""
    user = User(boards.shop(), size=(120, 36))
    actual = app.to_svg(user.screen.lines, Theme(), title="swarmlet top")
    path = ROOT / "docs" / "top.svg"
    if os.environ.get("UPDATE_GOLDEN"):
        path.write_text(actual)
    assert actual == path.read_text()
    assert len(actual) < 60_000


def test_a_cluster_update_with_unchanged_rows_leaves_the_screen_unchanged():
    board = boards.shop()
    user = User(board)
    before = user.lines
    user.receive_board(replace(board, whole=False, samples=(), events=()))
    assert user.lines == before


def test_the_keys_in_the_manual_exist():
    table = (ROOT / "docs" / "web.md").read_text().partition("| key |")[2].partition("\n\n")[0]
    shown = {key for row in table.splitlines()[2:] for key in row.split("|")[1].split("`")[1::2]}
    bound = {keymap.format_keys(bind) for bind in keymap.KEYS}
    assert "?" in shown
    bound.add("0 to 9")
    assert shown <= bound | {key for keys in bound for key in keys.split()}
