"""What a follower sends to a leader that fails, and what it tells its caller."""

from contextlib import suppress

import pytest
import trio
from swarmlet.consensus.core.entries import MAX_COMMAND_BYTES
from swarmlet.consensus.interface import MemberStatus, NotLeader, OutcomeUnknown
from swarmlet.errors import (
    InvalidInput,
    LeaderTimeout,
    NoQuorum,
    OutOfSequence,
    ReplicaBehind,
    Unavailable,
)
from swarmlet.manager.proposer import (
    FOLLOWS_WITHIN,
    LEADER_SILENT_AFTER,
    NO_QUORUM_AFTER,
    ManagerConnectionPool,
)
from swarmlet.rpc.calls import (
    ProposeRequest,
    ProposeResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    serve_calls,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.runtime.backoff import WRITE_TRIES, retry_on_conflict
from swarmlet.state.commands import DeleteTasks, PutNode, encode_outcomes
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from tests.fakes.world import a_node
from tests.logs import capture_logs
from tests.unit.manager.rig import Rig

WRITE = DeleteTasks(ids=())
QUESTION = ReadIndexRequest()


class Follower(Rig):
    """A follower of m2. That leader answers with ``index``, after it has raised the ``faults``."""

    def __init__(self, nursery):
        super().__init__(ManagerConnectionPool(self._dial))
        self.consensus.lose_leadership(to="m2")
        self.faults, self.requests, self.dialled, self.streams = [], [], [], []
        self.index = self.delay = 0
        self._nursery = nursery

    async def _dial(self, member):
        self.dialled.append(member)
        await trio.sleep(0.01)
        ours, theirs = memory_stream_pair()
        self.streams.append(theirs)
        self._nursery.start_soon(self._serve, theirs)
        return ours

    async def _serve(self, stream):
        try:
            await serve_calls(stream, self._answer, peer="m1")
        except* ConnectionLost:
            pass

    async def _answer(self, request):
        self.requests.append(request)
        index = self.index
        await trio.sleep(self.delay)
        if self.faults:
            raise self.faults.pop(0)
        if isinstance(request, ProposeRequest):
            return ProposeResponse(index=index, value=encode_outcomes([None]))
        return ReadIndexResponse(index=index)

    def lose_leader_after(self, seconds):
        async def lose():
            await trio.sleep(seconds)
            self.consensus.lose_leadership()

        self._nursery.start_soon(lose)

    def apply(self, count):
        for _ in range(count):
            self.consensus._advance()


@pytest.fixture
async def follower(nursery):
    follower = Follower(nursery)
    await nursery.start(follower.links.run)
    return follower


def write(rig):
    return rig.proposer.propose(WRITE)


def read(rig):
    return rig.proposer.barrier()


def ask(rig):
    return rig.proposer.ask_leader(QUESTION, seconds=LEADER_SILENT_AFTER)


# --- connections ----------------------------------------------------------------------------------


async def test_calls_share_one_connection_until_it_breaks(autojump_clock, follower):
    async with trio.open_nursery() as calls:
        for _ in range(3):
            calls.start_soon(follower.links.call, "m2", QUESTION)
    assert follower.dialled == ["m2"]
    await follower.streams[0].aclose()
    await wait_all_tasks_blocked()
    assert await follower.links.call("m2", QUESTION) == ReadIndexResponse(index=0)
    assert follower.dialled == ["m2", "m2"]


# --- retries --------------------------------------------------------------------------------------


@pytest.mark.parametrize("call", [write, read, ask])
async def test_a_request_is_repeated_unchanged_until_the_leader_takes_it(
    autojump_clock, follower, call
):
    follower.faults = [NotLeader(None), NotLeader(None)]
    await call(follower)
    assert follower.requests == [follower.requests[0]] * 3


@pytest.mark.parametrize("call", [write, read, ask])
async def test_without_a_leader_nobody_is_dialled_and_the_error_comes_early(
    autojump_clock, follower, call
):
    follower.consensus.lose_leadership()
    with pytest.raises(NoQuorum) as caught:
        await call(follower)
    assert trio.current_time() == pytest.approx(NO_QUORUM_AFTER, abs=0.1)
    assert "may have been made" not in caught.value.message
    assert follower.dialled == []


@pytest.mark.parametrize("call", [write, read, ask])
async def test_repeated_not_leader_answers_are_retried_and_do_not_raise_no_quorum(
    autojump_clock, follower, call
):
    follower.faults, follower.delay = [NotLeader(None)] * 3, NO_QUORUM_AFTER / 2
    await call(follower)
    assert len(follower.requests) == 4


@pytest.mark.parametrize("call", [write, ask])
async def test_a_request_that_the_leader_finds_invalid_is_not_repeated(
    autojump_clock, follower, call
):
    follower.faults = [InvalidInput("too large", advice="split it")]
    with pytest.raises(InvalidInput, match="too large") as caught:
        await call(follower)
    assert (caught.value.advice, len(follower.requests)) == ("split it", 1)


@pytest.mark.parametrize(
    ("faults", "is_in_doubt"),
    [
        ([NotLeader(None)], False),
        ([Unavailable("stopping")], True),
        ([OutcomeUnknown("lost"), NotLeader(None)], True),
    ],
)
async def test_a_failed_write_is_reported_as_in_doubt_unless_every_leader_declined_it(
    autojump_clock, follower, faults, is_in_doubt
):
    follower.faults = list(faults)
    follower.lose_leader_after(0.05 * len(faults))
    with pytest.raises(NoQuorum) as caught:
        await write(follower)
    assert len(follower.requests) == len(faults)
    assert ("may have been made" in caught.value.message) is is_in_doubt


async def test_a_write_whose_leader_vanishes_before_it_answers_may_have_been_made(
    autojump_clock, follower
):
    follower.delay = 100
    follower.lose_leader_after(1)
    with pytest.raises(NoQuorum, match="may have been made"):
        await write(follower)


async def test_the_floor_of_a_request_is_the_oldest_sequence_number_still_awaited(
    autojump_clock, follower, nursery
):
    follower.delay = 1
    nursery.start_soon(write, follower)
    await trio.sleep(0.5)
    follower.delay = 0
    await write(follower)
    await trio.sleep(1)
    await write(follower)
    assert [(request.seq, request.floor) for request in follower.requests] == [
        (1, 1),
        (2, 1),
        (3, 3),
    ]


async def test_ask_leader_returns_the_answer_or_times_out_and_returns_none_on_the_leader(
    autojump_clock, follower
):
    follower.index = 7
    assert await ask(follower) == ReadIndexResponse(index=7)
    follower.delay = 100
    with pytest.raises(LeaderTimeout):
        await ask(follower)
    follower.consensus.gain_leadership()
    assert await ask(follower) is None


@pytest.mark.parametrize(("reachable", "fault"), [("ab", LeaderTimeout), ("axy", NoQuorum)])
async def test_a_stalled_leader_counts_only_voters_for_its_quorum(
    autojump_clock, monkeypatch, reachable, fault
):
    rig = Rig()
    members = [
        MemberStatus(id=name, voter=name in "abc", reachable=name in reachable, lag=0)
        for name in "abcxy"
    ]
    monkeypatch.setattr(rig.consensus, "members", lambda: members)
    monkeypatch.setattr(rig.consensus, "read_index", trio.sleep_forever)
    with pytest.raises(fault):
        await read(rig)


async def test_a_follower_does_not_judge_the_quorum_by_its_own_connections(
    autojump_clock, follower, monkeypatch
):
    members = [MemberStatus(id=name, voter=True, reachable=False, lag=0) for name in "abc"]
    monkeypatch.setattr(follower.consensus, "members", lambda: members)
    follower.delay = 100
    with pytest.raises(LeaderTimeout):
        await read(follower)


@pytest.mark.parametrize("conflicts", [WRITE_TRIES - 1, WRITE_TRIES])
async def test_a_conflicting_write_is_tried_a_limited_number_of_times(conflicts):
    rig, versions = Rig(), [*[99] * conflicts, 0]

    async def put_node():
        await rig.proposer.propose(PutNode(node=a_node("n"), expect=versions.pop(0)))

    with suppress(OutOfSequence):
        await retry_on_conflict(put_node)
    assert rig.consensus.applied == WRITE_TRIES
    assert (rig.replica.view.node("n") is None) is (conflicts == WRITE_TRIES)


async def test_a_command_too_large_for_raft_does_not_fail_the_rest_of_its_batch(
    nursery, monkeypatch
):
    monkeypatch.setattr("swarmlet.manager.proposer.MAX_BATCH", 2 * MAX_COMMAND_BYTES)
    rig = Rig()
    rig.committer.submit(DeleteTasks(ids=("x" * MAX_COMMAND_BYTES,)))
    committed = rig.committer.submit(PutNode(node=a_node("n"), expect=0))
    nursery.start_soon(rig.committer.run)
    await committed.wait()
    assert rig.replica.view.node("n") is not None


# --- the local replica ----------------------------------------------------------------------------


@pytest.mark.parametrize("call", [write, read])
async def test_a_call_returns_as_soon_as_the_local_replica_has_caught_up(
    autojump_clock, follower, nursery, call
):
    async def catch_up():
        await trio.sleep(1)
        follower.apply(2)

    follower.index = 2
    nursery.start_soon(catch_up)
    with capture_logs() as logs:
        await call(follower)
    assert (trio.current_time(), logs) == (1, [])


async def test_a_lag_is_logged_once_and_reported_until_all_missed_entries_are_applied(
    autojump_clock, follower
):
    with capture_logs() as logs:
        for follower.index in (3, 2):
            started_at = trio.current_time()
            with pytest.raises(ReplicaBehind):
                await read(follower)
            assert trio.current_time() - started_at == pytest.approx(FOLLOWS_WITHIN, abs=0.1)
    assert [line["event"] for line in logs] == ["replica-behind"]
    follower.apply(2)
    assert follower.proposer.lag_reason() is not None
    follower.apply(1)
    assert follower.proposer.lag_reason() is None
