"""Exactly-once sessions: once, answered again, and bounded."""

from unittest import mock

from swarmlet.consensus.core import sessions
from swarmlet.consensus.core.entries import Proposal
from swarmlet.consensus.core.sessions import STALE, ClientSessions, ProposalResult


class Counter:
    """Counts what is applied."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, command: bytes) -> ProposalResult:
        self.count += 1
        return ProposalResult(ok=True, value=b"%d" % self.count)


def ask(
    table: ClientSessions, counter: Counter, client: str, seq: int, floor: int = 0
) -> ProposalResult:
    return table.apply_once(Proposal(client, seq, floor, b""), counter)


def test_a_repeated_proposal_gets_its_first_answer():
    """It is not applied again, also after others."""
    table, counter = ClientSessions(), Counter()
    first = ask(table, counter, "a", 1)
    ask(table, counter, "a", 2)
    ask(table, counter, "b", 1)
    assert ask(table, counter, "a", 1) == first
    assert counter.count == 3


def test_below_its_floor_a_client_gets_nothing():
    """What it said it would not ask again is forgotten, and refused rather than applied."""
    table, counter = ClientSessions(), Counter()
    ask(table, counter, "a", 1)
    ask(table, counter, "a", 5, floor=4)
    assert ask(table, counter, "a", 1) == STALE
    assert counter.count == 2


def test_the_client_silent_longest_is_forgotten_first():
    """The bound depends on the log only, so all members forget alike."""
    with mock.patch.object(sessions, "MAX_CLIENTS", 2):
        table, counter = ClientSessions(), Counter()
        for client in ("a", "b", "a", "c"):
            ask(table, counter, client, 1)
        assert [client for client, _, _ in table.snapshot()] == ["a", "c"]


def test_a_client_that_never_raises_its_floor_is_bounded():
    """Its oldest answers go."""
    with mock.patch.object(sessions, "MAX_ANSWERS", 3):
        table, counter = ClientSessions(), Counter()
        for seq in range(10):
            ask(table, counter, "a", seq)
        (_, floor, answers), *_ = table.snapshot()
        assert (floor, [seq for seq, _, _ in answers]) == (7, [7, 8, 9])


def test_sessions_survive_a_snapshot():
    """Order included: it decides whom the bound forgets."""
    table, counter = ClientSessions(), Counter()
    for client in ("a", "b", "a"):
        ask(table, counter, client, 1)
    copy = ClientSessions()
    copy.load(table.snapshot())
    assert copy.snapshot() == table.snapshot()
    assert ask(copy, counter, "a", 1) == ProposalResult(ok=True, value=b"1")
