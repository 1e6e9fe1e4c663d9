"""When the Raft loop wakes up and sends heartbeats, and when it stays asleep. Time is virtual."""

import math
from itertools import pairwise
from unittest import mock

import pytest
import trio
import trio.testing
from swarmlet.consensus import driver
from swarmlet.consensus.core.messages import (
    AppendResponse,
    RaftHeartbeat,
    StaleTerm,
    VoteGranted,
    VoteRequest,
)
from swarmlet.consensus.driver import BATCH_DELAY, SLOW_DISK_SECONDS
from swarmlet.consensus.interface import LAN
from swarmlet.consensus.requests import RoundNotifier

from tests.sim.lab import led
from tests.unit.consensus.cluster import hold_disk, running

#: Seconds in which all runnable tasks finish, and no timer of Raft fires.
MOMENT = 0.001


@pytest.fixture
async def idle(tmp_path):
    """A cluster whose leader ``a`` is idle, just after a full second and so after a whole round."""
    async with running(tmp_path, "a", "b", "c") as cluster:
        if (first := await cluster.leader()) is not cluster.members["a"]:
            await first.transfer_leadership("a")
        await trio.sleep_until(math.ceil(trio.current_time() + LAN.heartbeat) + MOMENT)
        assert is_polling(cluster.members["a"])
        yield cluster


def is_polling(member) -> bool:
    return member._transport._is_polling


def record_messages(member, *, to):
    """A list that gets the time and the type of each message that a member sends to another."""
    sent, send = [], member._transport.send

    def record(peer, message):
        if peer == to:
            sent.append((trio.current_time(), type(message)))
        send(peer, message)

    member._transport.send = record
    return sent


def drop_messages(member):
    """Lose all that a member sends, so that no answer wakes its loop.

    Answers do not wake a leader that polls either, but the streams in memory cannot be polled.
    """
    member._transport.send = lambda peer, message: None


def slow_down_disk(member, seconds):
    async def slow(call):
        await trio.sleep(seconds)
        return call()

    member._run_blocking = slow


# -- an idle leader


async def test_an_idle_leader_sends_one_message_per_heartbeat_interval(idle, autojump_clock):
    a = idle.members["a"]
    drop_messages(a)
    sent = record_messages(a, to="b")
    for _ in range(10):  # the alarm for a late heartbeat is checked whenever any task runs
        await trio.sleep(LAN.heartbeat / 4)
    assert [kind for _, kind in sent] == [RaftHeartbeat, RaftHeartbeat]


async def test_an_idle_leader_does_not_watch_its_disk_or_read_every_stream(idle, autojump_clock):
    """Both are only for slow rounds, and would cost processor time with each heartbeat."""
    a, steps = idle.members["a"], mock.Mock(spec=["before_task_step"])
    a._transport.poll_all = mock.Mock(return_value=[])
    await trio.sleep(LAN.heartbeat)
    trio.lowlevel.add_instrument(steps)
    await trio.sleep(1)
    woken = {call.args[0].coro.__name__ for call in steps.before_task_step.call_args_list}
    assert "_run" in woken
    assert a._beat.__name__ not in woken
    a._transport.poll_all.assert_not_called()


async def test_a_leader_stops_polling_as_soon_as_a_connection_closes(idle, autojump_clock):
    await idle.isolate("c")
    await trio.sleep(MOMENT)
    assert not is_polling(idle.members["a"])


async def test_a_leader_does_not_poll_while_a_caller_waits(idle, autojump_clock):
    a = idle.members["a"]
    drop_messages(a)
    with trio.move_on_after(1.5 * LAN.heartbeat):
        await a.wait_applied(a.applied + 1)
    assert not is_polling(a)


async def test_a_leader_does_not_poll_while_it_has_a_learner(idle, autojump_clock):
    a = idle.members["a"]
    a._core.add_learner("d")
    await trio.sleep(3 * LAN.heartbeat)
    assert not is_polling(a)


async def test_a_leader_does_not_poll_while_it_waits_for_its_disk(idle, autojump_clock):
    """Nothing would read the streams during the sync, so pings would get no answer."""
    a = idle.members["a"]
    hold_disk(a)
    drop_messages(a)
    a._core.rekey(bytes(32))
    a._core._idle_round_due = 0  # the timer, not a caller, starts the round that writes
    await trio.sleep(LAN.heartbeat)
    assert not is_polling(a)


# -- a slow disk


async def test_heartbeats_keep_their_interval_during_a_slow_sync(idle, autojump_clock):
    a = idle.members["a"]
    sent = record_messages(a, to="b")
    slow_down_disk(a, 1)
    await a.propose(b"x")
    gaps = [later - earlier for (earlier, _), (later, _) in pairwise(sent)]
    assert max(gaps) < LAN.heartbeat + MOMENT


async def test_short_syncs_cause_no_extra_heartbeats(idle, autojump_clock):
    a = idle.members["a"]
    sent = record_messages(a, to="b")
    slow_down_disk(a, 0.4 * LAN.heartbeat)
    for _ in range(4):
        await a.propose(b"x")
    assert RaftHeartbeat not in {kind for _, kind in sent}


async def test_a_leader_with_a_hanging_disk_stays_silent_after_a_pause_of_its_process(
    idle, autojump_clock
):
    a = idle.members["a"]
    hold_disk(a)
    with trio.move_on_after(SLOW_DISK_SECONDS + 2 * LAN.heartbeat):
        await a.propose(b"x")
    sent = record_messages(a, to="b")
    autojump_clock.jump(SLOW_DISK_SECONDS)
    await trio.sleep(2 * LAN.heartbeat)
    assert sent == []


async def test_a_learner_gets_its_snapshot_as_soon_as_that_is_saved(idle, autojump_clock):
    a = idle.members["a"]
    await a.remove_member("c")  # a learner needs a snapshot with this configuration
    await idle.start("d", None)
    slow_down_disk(a, 0.01)
    with trio.fail_after(LAN.heartbeat / 2):
        await a.add_member("d")


# -- messages


async def test_a_full_inbox_wakes_the_loop_even_if_no_message_is_urgent(
    idle, autojump_clock, monkeypatch
):
    monkeypatch.setattr(driver, "INBOX", 1)
    a = idle.members["a"]
    ack = AppendResponse(a.leadership.term, a.applied + 1, matched=True, sent=trio.current_time())
    with trio.fail_after(MOMENT):
        for _ in range(3):
            await a._receive("b", ack)
    assert len(a._inbox) == 1


async def test_a_heartbeat_does_not_overtake_a_vote_request_in_the_inbox(idle, autojump_clock):
    c = idle.members["c"]
    term, to_a, to_b = c.leadership.term, record_messages(c, to="a"), record_messages(c, to="b")
    await c._receive("b", VoteRequest(term + 1, c.applied, term, transfer=True))
    await c._receive("a", RaftHeartbeat(term, trio.current_time()))
    await trio.sleep(MOMENT)
    assert [kind for _, kind in to_b + to_a] == [VoteGranted, StaleTerm]


async def test_a_former_leaders_heartbeat_does_not_delay_the_next_batch(idle, autojump_clock):
    a = idle.members["a"]
    last = a.applied
    for name in "bc":
        hold_disk(idle.members[name])
    for command in (b"in flight", b"held back"):
        with trio.move_on_after(MOMENT):
            await a.propose(command)
    await a._receive("b", RaftHeartbeat(a.leadership.term - 1, 0.0))
    await trio.sleep(BATCH_DELAY)
    assert a.statistics().last == last + 2


async def test_the_grace_period_of_a_closed_port_starts_when_it_closes(idle, autojump_clock):
    """It does not start with the last round, which may be a heartbeat interval earlier."""
    await trio.sleep(LAN.heartbeat - 2 * MOMENT)
    await idle.close_port("c")
    await trio.sleep(2 * LAN.heartbeat + 2 * MOMENT)
    assert all(m.dialable for member in idle.members.values() for m in member.members())


# -- other tasks


async def test_the_loop_lets_other_tasks_run_between_overdue_rounds():
    with trio.testing.assert_checkpoints():
        await RoundNotifier(led("a").cores["a"]).wait_for_work(-math.inf)


async def test_work_that_arrives_right_after_a_wakeup_shares_its_round(nursery):
    rounds = RoundNotifier(led("a").cores["a"])

    async def wake_twice():
        await trio.testing.wait_all_tasks_blocked()
        rounds.wake()
        await trio.lowlevel.checkpoint()
        rounds.wake()

    for _ in range(20):  # trio runs tasks in a random order
        nursery.start_soon(wake_twice)
        assert await rounds.wait_for_work(math.inf)
        assert not await rounds.wait_for_work(-math.inf)


async def test_a_deadline_without_work_costs_one_turn_of_the_event_loop(autojump_clock):
    rounds, steps = RoundNotifier(led("a").cores["a"]), mock.Mock(spec=["before_task_step"])
    trio.lowlevel.add_instrument(steps)
    assert not await rounds.wait_for_work(trio.current_time() + 1)
    assert steps.before_task_step.mock_calls.count(mock.call(trio.lowlevel.current_task())) == 1


async def test_a_woken_caller_counts_as_a_waiter_until_its_task_has_run(nursery):
    """An acknowledgement that arrives in between must wake the loop: the caller may need it."""
    rounds = RoundNotifier(led("a").cores["a"])
    nursery.start_soon(rounds.wait_round)
    await trio.testing.wait_all_tasks_blocked()
    rounds.notify_round()
    assert rounds.has_waiters
    await trio.testing.wait_all_tasks_blocked()
    assert not rounds.has_waiters
