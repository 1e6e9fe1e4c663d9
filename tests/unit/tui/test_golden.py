"""Whole screens, as they are seen. ``UPDATE_GOLDEN=1`` rewrites them; look at the difference."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace
from swarmlet.tui import app
from swarmlet.tui.core import keymap
from swarmlet.tui.core.state import Disconnected, Ticked
from swarmlet.tui.theme import Theme

from tests.fakes import boards
from tests.unit.tui.user import User

ROOT = Path(__file__).parents[3]
SCREENS = ROOT / "tests" / "golden" / "dashboard"

#: What is pressed to get there.
WAYS = {
    "overview": (),
    "nodes": ("2",),
    "services": ("3",),
    "tasks": ("4",),
    "stacks": ("5",),
    "networks": ("6",),
    "events": ("7",),
    "raft": ("8",),
    "service": ("3", "/api", "enter", "enter"),
    "node": ("2", "enter"),
    "stack": ("5", "/shop", "enter", "enter"),
    "scale": ("3", "/api", "enter", "s"),
    "drain": ("2", "/wrk-1", "enter", "D"),
    "remove": ("3", "/web", "enter", "ctrl-d"),
    "command": (":service sh",),
    "help": ("3", "?"),
}


def _as_ever(name: str, seen: str) -> None:
    path = SCREENS / f"{name}.txt"
    if os.environ.get("UPDATE_GOLDEN"):
        path.write_text(seen)
    assert seen == path.read_text()


@pytest.mark.parametrize("size", [(120, 40), (80, 24)], ids=lambda size: f"{size[0]}x{size[1]}")
@pytest.mark.parametrize(("name", "keys"), WAYS.items(), ids=WAYS)
def test_the_screen_looks_so(name, keys, size):
    user = User(boards.shop(), size=size)
    user.press(*keys)
    _as_ever(f"{name}-{size[0]}x{size[1]}", f"{user.text}\n")


def test_a_lost_quorum_looks_so():
    """The last known state goes on below, and says that it is that."""
    user = User(boards.shop(), size=(80, 24))
    user.hears(boards.without_quorum(boards.shop()))
    _as_ever("no-quorum-80x24", f"{user.text}\n")


def test_a_lost_connection_looks_so():
    user = User(boards.shop(), size=(80, 24))
    user.happens(
        Disconnected("cannot reach the swarmlet daemon on /run/swarmlet/swarmlet.sock", 20.0)
    )
    user.happens(Ticked(17.0))
    _as_ever("no-connection-80x24", f"{user.text}\n")


def test_ascii_says_the_same_in_as_many_cells():
    user = User(boards.shop())
    said = app.to_text(user.screen.lines, Theme(ascii=True))
    assert said.isascii()
    _as_ever("overview-ascii-120x40", said)


def test_the_picture_in_the_readme_is_of_this_dashboard():
    """``docs/top.svg`` is made here."""
    user = User(boards.shop(), size=(120, 36))
    seen = app.to_svg(user.screen.lines, Theme(), title="swarmlet top")
    path = ROOT / "docs" / "top.svg"
    if os.environ.get("UPDATE_GOLDEN"):
        path.write_text(seen)
    assert seen == path.read_text()
    assert len(seen) < 60_000


def test_a_newer_line_changes_only_what_it_tells():
    board = boards.shop()
    user = User(board)
    before = user.lines
    user.hears(replace(board, whole=False, samples=(), events=()))
    assert user.lines == before


def test_the_table_of_keys_in_the_docs_is_that_of_the_program():
    path = ROOT / "docs" / "dashboard.md"
    before, _, rest = path.read_text().partition("| key |")
    _, _, after = rest.partition("\n\n")
    places = {keymap.LISTS: "lists", ("text",): "logs and other text"}
    rows = []
    for bind in keymap.KEYS:
        where = places.get(bind.where, ", ".join(bind.where))
        rows.append(f"| `{keymap.format_keys(bind)}` | {bind.help} | {where} |")
    table = "\n".join(["| key | does | in |", "|---|---|---|", *rows])
    text = f"{before}{table}\n\n{after}"
    if os.environ.get("UPDATE_GOLDEN"):
        path.write_text(text)
    assert path.read_text() == text
