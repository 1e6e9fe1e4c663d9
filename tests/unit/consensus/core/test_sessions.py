"""Client sessions: a proposal is applied once, a retry is answered, and memory is bounded."""

from unittest import mock

from swarmlet.consensus.core import sessions
from swarmlet.consensus.core.entries import Proposal
from swarmlet.consensus.core.sessions import STALE, ClientSessions, ProposalResult


class Counter:
    """An apply function that counts its calls."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, command: bytes) -> ProposalResult:
        self.count += 1
        return ProposalResult(ok=True, value=b"%d" % self.count)


def propose(
    table: ClientSessions, counter: Counter, client: str, seq: int, floor: int = 0
) -> ProposalResult:
    return table.apply_once(Proposal(client, seq, floor, b""), counter)


def test_a_repeated_proposal_gets_its_first_answer():
    """It is not applied again, even after other proposals."""
    table, counter = ClientSessions(), Counter()
    first = propose(table, counter, "a", 1)
    propose(table, counter, "a", 2)
    propose(table, counter, "b", 1)
    assert propose(table, counter, "a", 1) == first
    assert counter.count == 3


def test_retry_of_a_proposal_that_its_client_declared_finished_is_refused():
    table, counter = ClientSessions(), Counter()
    propose(table, counter, "a", 1)
    propose(table, counter, "a", 5, floor=4)
    assert propose(table, counter, "a", 1) == STALE
    assert counter.count == 2


def test_least_recently_used_session_is_dropped_first():
    """The limit depends only on the log, so all members drop the same session."""
    with mock.patch.object(sessions, "MAX_CLIENTS", 2):
        table, counter = ClientSessions(), Counter()
        for client in ("a", "b", "a", "c"):
            propose(table, counter, client, 1)
        assert [client for client, _, _ in table.snapshot()] == ["a", "c"]


def test_oldest_cached_answers_of_a_client_are_dropped_at_the_limit():
    with mock.patch.object(sessions, "MAX_ANSWERS", 3):
        table, counter = ClientSessions(), Counter()
        for seq in range(10):
            propose(table, counter, "a", seq)
        (_, floor, answers), *_ = table.snapshot()
        assert (floor, [seq for seq, _, _ in answers]) == (7, [7, 8, 9])


def test_sessions_survive_a_snapshot():
    """Their order survives too, because it decides which session is dropped next."""
    table, counter = ClientSessions(), Counter()
    for client in ("a", "b", "a"):
        propose(table, counter, client, 1)
    copy = ClientSessions()
    copy.load(table.snapshot())
    assert copy.snapshot() == table.snapshot()
    assert propose(copy, counter, "a", 1) == ProposalResult(ok=True, value=b"1")
