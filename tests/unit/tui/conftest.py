"""A daemon that tells of a shop, and goes on when it is told to."""

import threading
from collections.abc import Iterator
from itertools import count

import msgspec
import pytest
from swarmlet.model.board import Board

from tests.fakes import boards
from tests.fakes.api_server import FakeApi, Pieces, serve


class Daemon(FakeApi):
    """An API with a board. Whoever reads it gets all that was said, and what will be."""

    def __init__(self) -> None:
        super().__init__()
        self._said = [boards.shop()]
        self._over = False
        self._news = threading.Condition()
        self.on("GET /swarmlet/board", lambda _: Pieces(self.lines()))

    def say(self, board: Board) -> None:
        with self._news:
            self._said.append(board)
            self._news.notify_all()

    def end(self) -> None:
        """End all answers."""
        with self._news:
            self._over = True
            self._news.notify_all()

    def lines(self) -> Iterator[bytes]:
        """All of one answer."""
        for told in count():
            if (board := self._after(told)) is None:
                return
            yield msgspec.json.encode(board) + b"\n"

    def _after(self, told: int) -> Board | None:
        """The next line for who has heard so many; None at the end."""
        with self._news:
            self._news.wait_for(lambda: self._over or len(self._said) > told)
            return None if self._over else self._said[told]


@pytest.fixture
def socket(tmp_path):
    return tmp_path / "api.sock"


@pytest.fixture
def daemon(socket):
    api = Daemon()
    with serve(api, socket):
        yield api
        api.end()
