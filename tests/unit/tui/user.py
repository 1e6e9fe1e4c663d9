"""Drives the dashboard without a terminal: presses keys, and reads the screen."""

import datetime as dt
from typing import Final

import msgspec
from swarmlet.display.cluster import ClusterModel, apply_board
from swarmlet.display.reads import ReadResult
from swarmlet.model.dashboard import Board
from swarmlet.tui.core import update
from swarmlet.tui.core.screen import render
from swarmlet.tui.core.screen.render import Block
from swarmlet.tui.core.state import (
    BoardReceived,
    DashboardMessage,
    Effect,
    KeyPressed,
    ReadFinished,
    Rendered,
    Resized,
)

#: Names of keys that are more than one character; everything else is typed letter by letter.
NAMED: Final = frozenset(
    {"enter", "esc", "tab", "up", "down", "left", "right", "pgup", "pgdn", "home", "end", "space",
     "backspace", "ctrl-s", "ctrl-d", "ctrl-z", "ctrl-u", "ctrl-l"}
)  # fmt: skip


class User:
    """A simulated user of the dashboard. The screen is rendered after each message."""

    def __init__(
        self,
        board: Board,
        view: str = "overview",
        size: tuple[int, int] = (120, 40),
        *,
        readonly: bool = False,
        zone: dt.tzinfo = dt.UTC,
    ) -> None:
        cluster = apply_board(ClusterModel(zone=zone), board)
        self.state = update.init(cluster, view, readonly=readonly)
        self.effects: list[Effect] = []
        self.screen = Block([])
        self.send(Resized(*size))

    def send(self, *messages: DashboardMessage) -> None:
        for message in messages:
            self.state, effects = update.update(self.state, message)
            self.effects += effects
            self.screen = render.render_screen(self.state)
            self.state, _ = update.update(self.state, Rendered(self.screen.windows))

    def receive_board(self, board: Board, clock: float = 0.0) -> None:
        self.send(BoardReceived(board, clock))

    def answer(self, answers: dict[str, object]) -> None:
        """Answer the reads of the open pages; ``answers`` has JSON by path."""
        for read in render.page_reads(self.state):
            value = msgspec.convert(answers[read.path], read.kind)
            self.send(ReadFinished(read.path, ReadResult(value)))

    def press(self, *keys: str) -> None:
        for key in keys:
            letters = ("space" if letter == " " else letter for letter in key)
            self.send(*map(KeyPressed, [key] if key in NAMED else letters))

    @property
    def lines(self) -> list[str]:
        """The screen, without blanks at the ends of lines."""
        return ["".join(span.text for span in line).rstrip() for line in self.screen.lines]

    @property
    def text(self) -> str:
        return "\n".join(self.lines)

    def line(self, word: str) -> str:
        """The first screen line that contains ``word``."""
        return next(line for line in self.lines if word in line)

    @property
    def selected(self) -> str:
        """The name in the row under the cursor."""
        return self.line("▸").removeprefix("▸").lstrip("!● ").split()[0]
