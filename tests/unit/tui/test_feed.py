"""Decoding the dashboard's board stream, and its fallback addresses."""

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.client.api import Client, TlsAddress
from swarmlet.model.dashboard import Board, ProblemList
from swarmlet.tui import feed

from tests.fakes import boards


def test_cluster_updates_are_decoded_from_chunks_of_any_size():
    board = boards.without_quorum(boards.shop())
    data = (msgspec.json.encode(board) + b"\n") * 3
    pieces = [data[i : i + 100] for i in range(0, len(data), 100)]
    assert list(feed.decode_boards(pieces)) == [board] * 3


@pytest.mark.parametrize("line", [b"<html>\n", b"{}\n", b'{"at": "now"}\n'])
def test_an_undecodable_cluster_update_raises_an_error(line):
    with pytest.raises(feed.BadBoardStream, match="cannot be read"):
        list(feed.decode_boards([line]))


def test_fallback_managers_use_the_same_port_and_certificates():
    """A unix socket has no fallbacks."""
    named = TlsAddress("10.0.0.1", 2376, Path("/certs"))
    fallbacks = feed.fallback_addresses(named, ["10.0.0.1", "10.0.0.2"])
    assert fallbacks == [TlsAddress("10.0.0.2", 2376, Path("/certs"))]
    assert feed.fallback_addresses(Path("/run/api.sock"), ["10.0.0.2"]) == []


@pytest.mark.parametrize(("seconds", "is_complete"), [(2, True), (60, False)])
def test_a_snapshot_waits_a_few_seconds_for_the_complete_problem_list(
    daemon, socket, seconds, is_complete
):
    daemon._boards[0] = replace(boards.shop(), problems=ProblemList())
    daemon.publish(Board(at=boards.ago(-1)))
    daemon.publish(Board(at=boards.ago(-seconds), problems=ProblemList(is_complete=True)))
    board = feed.fetch_board(Client(socket), checked=True)
    assert (board.rows, board.problems.is_complete) == (boards.shop().rows, is_complete)
