"""Where the dashboard gets its lines."""

from pathlib import Path

import msgspec
import pytest
from swarmlet.client.api import TlsAddress
from swarmlet.tui import feed

from tests.fakes import boards


def test_lines_come_in_pieces_of_any_size():
    board = boards.without_quorum(boards.shop())
    data = (msgspec.json.encode(board) + b"\n") * 3
    pieces = [data[i : i + 100] for i in range(0, len(data), 100)]
    assert list(feed.decode_boards(pieces)) == [board] * 3


@pytest.mark.parametrize("strange", [b"<html>\n", b"{}\n", b'{"at": "now"}\n'])
def test_what_is_no_board_is_told_with_the_way_out(strange):
    with pytest.raises(feed.BadBoardStream, match="cannot be read"):
        list(feed.decode_boards([strange]))


def test_other_managers_are_asked_where_the_named_one_was():
    """Over TCP with the same port and certificates; a socket is one machine's."""
    named = TlsAddress("10.0.0.1", 2376, Path("/certs"))
    found = feed.fallback_addresses(named, ["10.0.0.1", "10.0.0.2"])
    assert found == [TlsAddress("10.0.0.2", 2376, Path("/certs"))]
    assert feed.fallback_addresses(Path("/run/api.sock"), ["10.0.0.2"]) == []
