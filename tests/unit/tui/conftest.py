"""A fake daemon that streams the board of a sample shop cluster."""

import threading
from collections.abc import Iterator
from itertools import count

import msgspec
import pytest
from swarmlet.model.dashboard import Board

from tests.fakes import boards
from tests.fakes.api_server import FakeApi, Pieces, serve


class Daemon(FakeApi):
    """A fake API with a board stream. Each reader gets all earlier and all later updates."""

    def __init__(self) -> None:
        super().__init__()
        self._boards = [boards.shop()]
        self._ended = False
        self._changed = threading.Condition()
        self.on("GET /swarmlet/board", lambda _: Pieces(self.lines()))

    def publish(self, board: Board) -> None:
        with self._changed:
            self._boards.append(board)
            self._changed.notify_all()

    def end(self) -> None:
        """End all board streams."""
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def lines(self) -> Iterator[bytes]:
        """Yield the lines of one board stream."""
        for index in count():
            if (board := self._after(index)) is None:
                return
            yield msgspec.json.encode(board) + b"\n"

    def _after(self, index: int) -> Board | None:
        """Wait for the update with this index; None once the streams have ended."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or len(self._boards) > index)
            return None if self._ended else self._boards[index]


@pytest.fixture
def socket(tmp_path):
    return tmp_path / "api.sock"


@pytest.fixture
def daemon(socket):
    api = Daemon()
    with serve(api, socket):
        yield api
        api.end()
