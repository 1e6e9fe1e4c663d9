"""The trio driver, in virtual time."""

import errno
import os
import shutil
import threading
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Any
from unittest import mock

import msgspec
import pytest
import trio
import trio.testing
from swarmlet.consensus import driver
from swarmlet.consensus.core import raft
from swarmlet.consensus.core.entries import FORMAT, REGULAR, TooNew
from swarmlet.consensus.core.messages import (
    FrameReader,
    MemberRemoved,
    Ping,
    Pong,
    RemovalRejected,
    StaleTerm,
    encode_frame,
)
from swarmlet.consensus.core.snapshot import take_snapshot
from swarmlet.consensus.core.storage import reseal
from swarmlet.consensus.driver import BATCH_DELAY, SyncObjConsensus
from swarmlet.consensus.interface import (
    LAN,
    Consensus,
    NoSuccessor,
    NotLeader,
    OutcomeUnknown,
    ProposalId,
    RaftSettings,
    ReadRequester,
)
from swarmlet.consensus.transport import SILENCE
from swarmlet.errors import (
    AFTER_ROLLBACK,
    Damaged,
    DiskFailed,
    FailedPrecondition,
    InvalidInput,
    RolledBack,
    SwarmletError,
)

from tests.logs import capture_logs
from tests.unit.consensus import cluster as cluster_module
from tests.unit.consensus.cluster import Cluster, hold_disk, running
from tests.unit.consensus.faults import KEY
from tests.waiting import eventually


@pytest.fixture
async def three(tmp_path):
    async with running(tmp_path, "a", "b", "c") as cluster:
        yield cluster


async def follower(cluster: Cluster) -> tuple[str, SyncObjConsensus]:
    leader = await cluster.leader()
    return next((n, m) for n, m in cluster.members.items() if m is not leader)


async def test_three_members_elect_a_leader(three, autojump_clock):
    member: Consensus = await three.leader()
    assert member.leadership.is_leader


async def test_proposal_is_applied_by_all_members(three, autojump_clock):
    """The result has the state machine's answer and the entry's index."""
    leader = await three.leader()
    applied = await leader.propose(b"one")
    assert applied.value == b"1"
    for member in three.members.values():
        await member.wait_applied(applied.index)
    assert [journal.items for journal in three.journals.values()] == [[b"one"]] * 3


async def test_proposals_wait_briefly_for_the_entry_in_flight_and_share_the_next(
    three, autojump_clock, nursery
):
    leader = await three.leader()
    last = (await leader.propose(b"first")).index
    for name, member in three.members.items():
        if member is not leader:
            await three.isolate(name)
    for command in (b"in flight", b"held", b"held too"):
        nursery.start_soon(leader.propose, command)
        await trio.sleep(BATCH_DELAY / 4)
    assert leader.statistics().last == last + 1
    await trio.sleep(BATCH_DELAY)
    assert leader.statistics().last == last + 2
    nursery.cancel_scope.cancel()


async def test_the_only_manager_keeps_the_last_of_its_disk_for_small_changes(
    tmp_path, autojump_clock
):
    async with running(tmp_path, "a") as cluster:
        leader = await cluster.leader()
        leader._reserve = mock.Mock(is_nearly_spent=lambda: True)
        with pytest.raises(FailedPrecondition, match="is full"):
            await leader.propose(bytes(driver.SMALL_COMMAND + 1))
        await leader.propose(b"remove")
        assert cluster.journals["a"].items == [b"remove"]


async def test_one_of_several_managers_refuses_no_change_for_its_disk(three, autojump_clock):
    leader = await three.leader()
    leader._reserve = mock.Mock(is_nearly_spent=lambda: True)
    await leader.propose(bytes(driver.SMALL_COMMAND + 1))


async def test_consecutive_proposals_are_not_delayed(three, autojump_clock):
    leader = await three.leader()
    await leader.propose(b"first")
    started_at = trio.current_time()
    await leader.propose(b"second")
    assert trio.current_time() == started_at


async def test_many_proposals_share_syncs(three, autojump_clock):
    """Everything proposed during one sync is in the next."""
    leader = await three.leader()
    before = leader.statistics().syncs
    async with trio.open_nursery() as nursery:
        for _ in range(500):
            nursery.start_soon(leader.propose, b"x")
    assert leader.statistics().syncs - before < 20
    assert len(three.journals["a"].items) == 500 or leader is not three.members["a"]


async def test_follower_refuses_a_proposal_and_names_the_leader(three, autojump_clock):
    _, member = await follower(three)
    with pytest.raises(NotLeader) as caught:
        await member.propose(b"no")
    assert three.members[caught.value.leader or ""].leadership.is_leader


async def test_retried_proposal_is_applied_once(three, autojump_clock):
    """A retry gets the first answer, from the same leader or from another."""
    ident = ProposalId("client", 1, 1)
    leader = await three.leader()
    first = await leader.propose(b"once", ident=ident)
    assert (await leader.propose(b"once", ident=ident)).value == first.value
    name, _ = await follower(three)
    await leader.transfer_leadership(name)
    successor = await three.leader()
    assert (await successor.propose(b"once", ident=ident)).value == first.value
    assert three.journals[name].items == [b"once"]


@pytest.mark.parametrize(
    ("raised", "message"),
    [
        (ValueError("no"), "entry .* cannot be applied .ValueError: no."),
        (MemoryError(), "too little memory to apply entry"),
        (OSError("no"), "OSError"),
        (RecursionError(), "RecursionError"),
    ],
)
async def test_member_stops_when_its_state_machine_raises(
    tmp_path, autojump_clock, raised, message
):
    """Its state would differ from that of the others. A restart begins from a snapshot."""
    async with running(tmp_path, "a", "b", "c") as cluster:
        leader = await cluster.leader()
        name, _ = await follower(cluster)
        await cluster.stop(name)
        member = cluster.make(name, None)
        cluster.journals[name].raises = raised
        await leader.propose(b"first")
        await leader.propose(b"poison")
        with pytest.raises(Damaged, match=message) as caught:
            await member.run()
        assert caught.value.advice
        assert cluster.journals[name].items == [b"first"]
        del cluster.members[name]
        await cluster._hang_up(name)
        await leader.propose(b"next")
        member = await cluster.start(name, None)
        await member.wait_applied(leader.applied)
        assert cluster.journals[name].items == [b"first", b"poison", b"next"]


async def test_a_command_that_cannot_be_read_stops_the_member(tmp_path, autojump_clock):
    """Skipping the command would make the replica differ from those of newer members."""
    errors: list[SwarmletError] = []
    with pytest.RaisesGroup(Damaged):
        async with running(tmp_path, "a") as cluster:
            leader = await cluster.leader()
            try:
                await leader.propose(b"newer")
            except SwarmletError as exc:
                errors.append(exc)
    assert [type(exc) for exc in errors] == [Damaged]
    assert not leader.leadership.is_leader
    with pytest.RaisesGroup(Damaged):  # nor does a restart skip it
        async with running(tmp_path, "a"):
            await trio.sleep(60)


async def test_only_the_member_that_cannot_read_a_command_stops(three, autojump_clock):
    """As in a rolling upgrade, the members of the new version continue."""
    leader = await three.leader()
    name, _ = await follower(three)
    await three.stop(name)
    for journal in three.journals.values():
        journal.reads_newer = True
    newer = await leader.propose(b"newer")
    old = three.make(name, None)
    with pytest.raises(Damaged), trio.fail_after(60):
        await old.run()
    assert old.applied < newer.index
    assert three.journals[name].items == []
    assert (await leader.propose(b"next")).value == b"2"


async def test_a_member_on_an_older_copy_of_its_files_stops(three, autojump_clock):
    """It reports the reason with advice, the leader lists it, and the others continue."""
    leader = await three.leader()
    name, _ = await follower(three)
    await leader.propose(b"old")
    await three.stop(name)
    shutil.copytree(three.directory / name, three.directory / "copy")
    member = await three.start(name, None)
    await member.wait_applied((await leader.propose(b"second")).index)
    await eventually(lambda: not leader._core.lag(name), what="all is acknowledged")
    await three.stop(name)
    shutil.rmtree(three.directory / name)
    (three.directory / "copy").rename(three.directory / name)
    older = three.make(name, None)
    with pytest.raises(RolledBack, match="acknowledged") as caught, trio.fail_after(60):
        await older.run()
    assert caught.value.advice == AFTER_ROLLBACK
    assert leader.regressed_members() == [name]
    assert b"second" not in three.journals[name].items
    assert (await leader.propose(b"next")).value == b"3"


async def test_an_entry_of_a_later_format_stops_the_member(tmp_path, autojump_clock):
    with pytest.RaisesGroup(TooNew):
        async with running(tmp_path, "a") as cluster:
            leader = await cluster.leader()
            newer = bytes((REGULAR, FORMAT + 1))
            with (
                mock.patch.object(raft, "encode_proposals", return_value=newer),
                pytest.raises(TooNew),
            ):
                await leader.propose(b"x")


async def test_oversized_command_is_refused_before_it_reaches_the_log(three, autojump_clock):
    leader = await three.leader()
    with pytest.raises(InvalidInput):
        await leader.propose(bytes((1 << 20) + 1))


async def test_a_lost_leader_is_replaced(three, autojump_clock):
    """The new leader commits, and callers of the old one get OutcomeUnknown."""
    old = await three.leader()
    await old.propose(b"before")
    name = next(n for n, m in three.members.items() if m is old)
    await three.isolate(name)
    with pytest.raises(OutcomeUnknown):
        await old.propose(b"lost?")
    with pytest.raises(NotLeader):
        await old.read_index()
    new = await three.leader()
    assert new is not old
    await new.propose(b"after")


async def test_a_member_that_nobody_can_dial_does_not_lead(three, autojump_clock):
    """It hands over the leadership, still replicates, and cannot be made the leader."""
    name = (await three.leader()).leadership.leader
    assert name is not None
    await three.close_port(name)
    await trio.sleep(2.0)
    leader = await three.leader()
    assert leader is not three.members[name]
    await leader.propose(b"x")
    assert {m.id for m in leader.members() if not m.dialable} == {name}
    assert {m.id for m in three.members[name].members() if not m.dialable} == {name}
    with pytest.raises(NoSuccessor):
        await leader.transfer_leadership(name)
    await trio.sleep(1.0)
    assert three.journals[name].items == [b"x"]


async def test_follower_that_applied_the_read_index_has_all_earlier_writes(three, autojump_clock):
    """A replica that applied the read index has seen every earlier write."""
    leader = await three.leader()
    await leader.propose(b"seen")
    name, member = await follower(three)
    await member.wait_applied(await leader.read_index())
    assert three.journals[name].items == [b"seen"]


async def test_follower_that_requests_a_read_index_counts_towards_the_quorum(three, autojump_clock):
    """Its request proves that it has elected no other leader, but only if the terms match."""
    leader = await three.leader()
    name, _ = await follower(three)
    index = (await leader.propose(b"seen")).index
    await trio.sleep(0.01)  # what was answered until now does not count
    term, rounds = leader.leadership.term, leader.statistics().rounds
    assert await leader.read_index(ReadRequester(name, term)) >= index
    assert leader.statistics().rounds == rounds
    assert await leader.read_index(ReadRequester(name, term + 1)) >= index
    assert leader.statistics().rounds > rounds


async def test_an_idle_leader_runs_its_raft_loop_per_heartbeat_not_per_reply(three, autojump_clock):
    leader = await three.leader()
    await leader.propose(b"x")
    await trio.sleep(1)
    rounds = leader.statistics().rounds
    await trio.sleep(10)
    beats = 10 / LAN.heartbeat
    assert beats / 2 < leader.statistics().rounds - rounds < beats * 1.5


async def test_a_learner_becomes_a_voter(three, autojump_clock):
    """The learner catches up first, on the stream that the leader dialled."""
    leader = await three.leader()
    for number in range(30):
        await leader.propose(b"%d" % number)
    joiner = await three.start("d", None)
    await leader.add_member("d")
    assert {m.id: m.voter for m in leader.members()} == dict.fromkeys("abcd", True)
    await joiner.wait_applied(leader.applied)
    assert len(three.journals["d"].items) == 30


async def test_new_member_gets_a_snapshot_when_the_log_is_compacted(tmp_path, autojump_clock):
    settings = RaftSettings(snapshot_entries=20, retain_entries=1)
    async with running(tmp_path, "a", settings=settings) as cluster:
        leader = await cluster.leader()
        for number in range(100):
            await leader.propose(b"%d" % number)
        assert leader.statistics().log_entries < 60
        joiner = await cluster.start("b", None)
        await leader.add_member("b")
        await joiner.wait_applied(leader.applied)
        assert cluster.journals["b"].items == cluster.journals["a"].items
        assert joiner.statistics().snapshot_index > 1


async def test_removed_member_is_notified_and_stops_campaigning(three, autojump_clock):
    leader = await three.leader()
    name, member = await follower(three)
    await leader.remove_member(name)
    with trio.fail_after(10):
        await eventually(lambda: member._core.removed)
    term = leader.leadership.term
    await trio.sleep(10)
    assert leader.leadership.term == term


async def test_member_that_was_removed_and_added_again_can_lead(three, autojump_clock):
    """Its new log contains its earlier removal, which must not apply to it any more."""
    leader = await three.leader()
    await three.start("d", None)
    await leader.add_member("d")
    await leader.remove_member("d")
    await three.stop("d")
    shutil.rmtree(three.directory / "d")
    member = await three.start("d", None)
    await leader.add_member("d")
    await leader.transfer_leadership("d")
    assert (await three.leader()) is member


async def test_a_leader_that_removes_itself_hands_over(three, autojump_clock):
    """The caller is redirected to the successor, which removes the member."""
    leader = await three.leader()
    name = next(n for n, m in three.members.items() if m is leader)
    with pytest.raises(NotLeader) as caught:
        await leader.remove_member(name)
    assert caught.value.leader not in {None, name}
    successor = await three.leader()
    await successor.remove_member(name)
    with trio.fail_after(10):
        await eventually(lambda: leader._core.removed)


async def test_last_member_cannot_be_removed(tmp_path, autojump_clock):
    """A cluster without members could never change again."""
    async with running(tmp_path, "a") as cluster:
        leader = await cluster.leader()
        with pytest.raises(FailedPrecondition, match="the last manager"):
            await leader.remove_member("a")


async def test_a_lone_member_leads_at_once(tmp_path, autojump_clock):
    """It waits for no election timeout, neither at its first start nor after a restart."""
    async with running(tmp_path, "a") as cluster:
        await (await cluster.leader()).propose(b"kept")
        assert trio.current_time() < 0.05
        await cluster.stop("a")
        began = trio.current_time()
        await cluster.start("a", ["a"])
        await cluster.leader()
        assert trio.current_time() - began < 0.05
        assert cluster.journals["a"].items == [b"kept"]


async def test_cluster_keeps_all_entries_when_all_members_restart(three, autojump_clock):
    leader = await three.leader()
    for number in range(10):
        await leader.propose(b"%d" % number)
    for name in "abc":
        await three.stop(name)
    for name in "abc":
        await three.start(name, None)
    leader = await three.leader()
    await leader.propose(b"more")
    name = next(n for n, m in three.members.items() if m is leader)
    assert len(three.journals[name].items) == 11


async def test_member_restarted_without_a_quorum_applies_all_committed_entries(
    three, autojump_clock
):
    """It answers reads without a leader, and after a clean stop they include the last write."""
    leader = await three.leader()
    for number in range(10):
        await leader.propose(b"%d" % number)
    name = next(n for n, m in three.members.items() if m is leader)
    for other in "abc":
        await three.stop(other)
    await three.start(name, None)
    await trio.sleep(60)
    assert three.journals[name].items == [b"%d" % number for number in range(10)]
    await three.stop(name)
    await three.start("a", None)
    await three.start("b", None)
    await (await three.leader()).propose(b"more")
    assert [b"%d" % number for number in range(10)] == three.journals["a"].items[:10]


async def test_invalid_bytes_close_the_stream_but_do_not_stop_the_member(three, autojump_clock):
    leader = await three.leader()
    near, far = trio.testing.memory_stream_pair()
    three.nursery.start_soon(leader.serve_peer, "b", far)
    await near.send_all(b"GET / HTTP/1.1\r\n\r\n")
    with trio.fail_after(5):
        while await near.receive_some():
            pass
    assert (await leader.propose(b"fine")).value == b"1"


async def test_a_newer_stream_of_a_peer_replaces_the_older(three, autojump_clock):
    leader = await three.leader()
    older, far = trio.testing.memory_stream_pair()
    three.nursery.start_soon(leader.serve_peer, "stranger", far)
    await trio.testing.wait_all_tasks_blocked()
    newer, far = trio.testing.memory_stream_pair()
    three.nursery.start_soon(leader.serve_peer, "stranger", far)
    with trio.fail_after(SILENCE):
        while await older.receive_some():  # the older stream gets a ping first
            pass
    await newer.send_all(encode_frame(Ping()))
    (answer,) = FrameReader().feed(bytes(await newer.receive_some()))
    assert answer == Pong()


async def test_second_stream_is_refused_while_the_first_of_that_member_answers(
    three, autojump_clock
):
    """Two voters with one name could elect two leaders."""
    leader = await three.leader()
    member, far = trio.testing.memory_stream_pair()
    three.nursery.start_soon(leader.serve_peer, "stranger", far)
    await trio.testing.wait_all_tasks_blocked()
    copy, far = trio.testing.memory_stream_pair()
    three.nursery.start_soon(leader.serve_peer, "stranger", far)
    assert list(FrameReader().feed(bytes(await member.receive_some()))) == [Ping()]
    await member.send_all(encode_frame(Pong()))
    with trio.fail_after(1):
        assert await copy.receive_some() == b""
    await member.send_all(encode_frame(Ping()))
    assert list(FrameReader().feed(bytes(await member.receive_some()))) == [Pong()]


async def test_silent_stream_is_closed(three, autojump_clock):
    """TCP alone would keep a silent connection open for many minutes."""
    leader = await three.leader()
    near, far = trio.testing.memory_stream_pair()
    three.nursery.start_soon(leader.serve_peer, "stranger", far)
    with trio.fail_after(SILENCE + 1):
        assert await near.receive_some() == b""


async def test_a_failed_disk_stops_the_member(tmp_path, autojump_clock):
    """Nothing is acknowledged, and the caller gets DiskFailed."""
    errors: list[SwarmletError] = []

    async def propose(member: SyncObjConsensus) -> None:
        try:
            await member.propose(b"x")
        except SwarmletError as exc:
            errors.append(exc)

    with pytest.RaisesGroup(DiskFailed):
        async with running(tmp_path, "a") as cluster:
            leader = await cluster.leader()
            full = OSError(errno.ENOSPC, "No space left on device")
            with mock.patch.object(os, "fdatasync", side_effect=full):
                await propose(leader)
    assert [type(exc) for exc in errors] == [DiskFailed]
    assert not leader.leadership.is_leader


async def test_a_slow_sync_does_not_cost_the_leadership(three, autojump_clock):
    """The leader sends heartbeats during each slow sync, also after an idle period."""
    leader = await three.leader()
    before = leader.leadership

    async def slow(call: Callable[[], object]) -> object:
        await trio.sleep(3 * LAN.election_max)
        return call()

    with mock.patch.object(leader, "_run_blocking", slow):
        for _ in range(3):
            await leader.propose(b"x")
            await trio.sleep(1)
    assert leader.leadership == before


async def test_leader_with_a_hanging_disk_reports_that_it_no_longer_leads(three, autojump_clock):
    """Otherwise agents would stay with it, and the next leader would declare their nodes down."""
    leader = await three.leader()
    disk_answers = trio.Event()

    async def hanging(call: Callable[[], object]) -> object:
        await disk_answers.wait()
        return call()

    async def propose() -> None:
        with suppress(SwarmletError):
            await leader.propose(b"x")

    with mock.patch.object(leader, "_run_blocking", hanging), capture_logs() as logs:
        three.nursery.start_soon(propose)
        async with aclosing(leader.watch_leadership()) as views:
            async for view in views:
                if not view.is_leader:
                    break
        successor = await three.leader()
        assert successor is not leader
        disk_answers.set()
        async with aclosing(leader.watch_leadership()) as views:
            async for view in views:
                if view.leader == successor.leadership.leader:
                    break
    assert [entry["event"] for entry in logs] == ["disk-hangs"]


async def test_only_member_keeps_leading_with_a_hanging_disk(tmp_path, autojump_clock):
    """No other member could take over, so dropping its agents would not help."""
    async with running(tmp_path, "a") as cluster:
        leader = await cluster.leader()
        before = leader.leadership

        async def slow(call: Callable[[], object]) -> object:
            await trio.sleep(60)
            assert leader.leadership == before
            return call()

        with mock.patch.object(leader, "_run_blocking", slow):
            await leader.propose(b"x")
        assert leader.leadership == before


async def test_pause_of_the_process_during_a_sync_is_not_reported_as_a_hanging_disk(
    tmp_path, autojump_clock
):
    async def frozen(call):
        await trio.sleep(0.01)
        autojump_clock.jump(10)
        await trio.sleep(0.5)
        return call()

    async with running(tmp_path, "a") as cluster:
        leader = await cluster.leader()
        with mock.patch.object(leader, "_run_blocking", frozen), capture_logs() as logs:
            await leader.propose(b"x")
    assert logs == []


async def test_leadership_can_be_watched(three, autojump_clock):
    """A watcher gets the current leadership first, then each change."""
    leader = await three.leader()
    name, member = await follower(three)
    views = member.watch_leadership()
    assert (await anext(views)).leader is not None
    await leader.transfer_leadership(name)
    async for view in views:
        if view.is_leader:
            break
    await views.aclose()


def test_every_invalid_raft_setting_is_reported():
    assert LAN.problems() == []
    bad = RaftSettings(election_min=2.0, heartbeat=1.0, leader_timeout=9.0, max_batch=0)
    assert len(bad.problems()) == 4


async def test_rekey_reencrypts_all_files_while_the_member_runs(three, autojump_clock):
    """Afterwards the former key opens no file, and a restart finds all entries."""
    name, member = await follower(three)
    leader = await three.leader()
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(leader.propose, b"x")
        nursery.start_soon(member.rekey, bytes(32))
    last = await leader.propose(b"last")
    await member.wait_applied(last.index)
    await member.rekey(bytes(32))  # the key that it has already
    await three.stop(name)
    with pytest.raises(Damaged):
        three.make(name, None)
    three.keys[name] = bytes(32)
    again = await three.start(name, None)
    await again.wait_applied(last.index)
    assert three.journals[name].items == [b"x"] * 20 + [b"last"]


async def test_snapshot_and_rekey_never_run_at_the_same_time(tmp_path, autojump_clock, monkeypatch):
    """Each would miss files that the other removes."""
    running_jobs: list[object] = []
    seen: set[object] = set()

    async def slow(call: Any) -> Any:
        jobs = [
            call.func,
            *(job.func for job in (call.args[0] if call.func is not take_snapshot else ())),
        ]
        what = next((func for func in jobs if func in {take_snapshot, reseal}), None)
        running_jobs.append(what)
        await trio.sleep(0.01)
        assert not {take_snapshot, reseal} <= set(running_jobs)
        seen.add(what)
        running_jobs.remove(what)
        return call()

    monkeypatch.setattr(cluster_module, "inline", slow)
    eager = msgspec.structs.replace(LAN, snapshot_entries=1)
    async with running(tmp_path, "a", settings=eager) as cluster:
        member = await cluster.leader()
        for number in range(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(member.propose, b"x")
                nursery.start_soon(member.rekey, bytes([number]) * 32)
            await member.propose(b"y")
        assert {take_snapshot, reseal} <= seen


async def test_large_entries_are_applied_in_separate_rounds(tmp_path, autojump_clock):
    async with running(tmp_path, "a") as cluster:
        leader = await cluster.leader()
        for _ in range(5):
            await leader.propose(bytes(64 << 10))
        await cluster.stop("a")
        core, journal = cluster.make("a", None)._core, cluster.journals["a"]
        core.commit, before = core.wal.last, len(journal.items)
        core.apply_committed()
        assert len(journal.items) == before + 1 < 5
        cluster.members["a"]._stop()


async def test_a_member_does_not_start_with_invalid_settings(tmp_path):
    async with running(tmp_path, settings=RaftSettings(heartbeat=1.0)) as cluster:
        with pytest.raises(InvalidInput, match="heartbeat"):
            cluster.make("a", ["a"])


@pytest.mark.parametrize(
    "fields",
    [{"election_min": 0.0, "heartbeat": 0.0}, {"election_min": LAN.election_max}],
)
def test_the_minimum_election_timeout_must_be_positive_and_below_the_maximum(fields):
    assert len(RaftSettings(**fields).problems()) == 1


async def test_a_restart_finishes_an_interrupted_rekey(tmp_path, autojump_clock):
    async with running(tmp_path, "a") as cluster:
        await (await cluster.leader()).propose(b"kept")
        await cluster.stop("a")
        cluster.keys["a"] = bytes(32)
        await cluster.start("a", None, former_key=KEY)
        await cluster.leader()
        assert cluster.journals["a"].items == [b"kept"]


async def test_a_member_writes_to_its_disk_outside_the_event_loop(tmp_path):
    threads = set()
    async with running(tmp_path) as cluster:
        await cluster.start("a", ["a"], run_blocking=None)
        leader = await cluster.leader()
        with mock.patch.multiple(os, fdatasync=lambda _: threads.add(threading.current_thread())):
            await leader.propose(b"x")
    assert threads
    assert threading.current_thread() not in threads


@pytest.mark.parametrize("peer", ["a", "gone"])
async def test_only_a_former_member_is_told_of_its_removal_and_may_refuse_it(
    tmp_path, autojump_clock, peer
):
    async with running(tmp_path) as cluster:
        member = await cluster.start("a", ["a", "gone"], alone=True)
        await cluster.leader()
        near, far = trio.testing.memory_stream_pair()
        later_term = StaleTerm(member.leadership.term * 2)
        await near.send_all(encode_frame(later_term) + encode_frame(RemovalRejected(1)))
        await near.send_eof()
        await member.notify_removed(peer, far)
        await far.aclose()
        told = [type(message) for message in FrameReader().feed(await near.receive_some())]
        await trio.sleep(0.01)
        assert told == ([MemberRemoved] if peer == "gone" else [])
        assert member.split_peers() == [peer]
        assert member.leadership.term < later_term.term


async def test_a_full_inbox_applies_back_pressure_and_loses_no_message(
    three, autojump_clock, monkeypatch
):
    leader = await three.leader()
    name, member = await follower(three)
    monkeypatch.setattr(driver, "INBOX", 2)
    disk = hold_disk(member)
    for _ in range(5):
        last = await leader.propose(b"x")
    assert len(member._inbox) == 2
    disk.set()
    with trio.fail_after(0.001):
        await member.wait_applied(last.index)
    assert three.journals[name].items == [b"x"] * 5


async def test_a_follower_with_a_hung_disk_acks_no_heartbeat_but_still_knows_its_leader(
    three, autojump_clock
):
    """A leader must not keep its lease by members that can store nothing."""
    leader = await three.leader()
    name, member = await follower(three)
    hold_disk(member)
    await leader.propose(b"x")
    for _ in range(8):
        await trio.sleep(1)
        leader._send(leader._core.heartbeats(trio.current_time()))
        await trio.sleep(0.001)
        assert [m.answers for m in leader.members() if m.id == name] == [False]
    assert member.leadership.leader == leader.leadership.leader


async def test_a_backlog_of_entries_is_applied_without_a_pause(three, autojump_clock, monkeypatch):
    monkeypatch.setattr(raft, "APPLY_AT_ONCE", 1)
    leader = await three.leader()
    for _ in range(10):
        last = await leader.propose(b"x")
    name = leader.leadership.leader
    for other in "abc":
        await three.stop(other)
    member = await three.start(name, None)
    with trio.fail_after(0.01):
        await member.wait_applied(last.index)


async def test_an_idle_member_changes_its_key_at_once_and_counts_the_sync(tmp_path, autojump_clock):
    async with running(tmp_path, "a") as cluster:
        member = await cluster.leader()
        await trio.sleep(0.01)
        before, disk = member.statistics(), hold_disk(member)
        cluster.nursery.start_soon(member.rekey, bytes(32))
        await trio.sleep(0.1)
        disk.set()
        await trio.sleep(0.001)
        after = member.statistics()
        assert after.syncs == before.syncs + 1
        assert after.sync_seconds == pytest.approx(before.sync_seconds + 0.1)


async def test_a_member_that_has_stopped_keeps_no_file_open(tmp_path, autojump_clock):
    async with running(tmp_path, "a") as cluster:
        member = await cluster.leader()
        await member.propose(b"x")
        assert member._disk._logs
    assert not member._disk._logs


async def test_a_leader_refuses_an_invalid_membership_change_with_a_failed_precondition(
    three, autojump_clock
):
    leader = await three.leader()
    with pytest.raises(FailedPrecondition, match="membership change"):
        await leader._membership._change({"x", "y"})


async def test_a_follower_answers_no_heartbeat_in_the_middle_of_a_write(three, autojump_clock):
    """The write may hold the term that the answer would confirm."""
    leader = await three.leader()
    name, member = await follower(three)
    await trio.sleep(0.01)
    hold_disk(member)
    three.nursery.start_soon(member.rekey, bytes(32))
    await trio.sleep(0.001)
    leader._send(leader._core.heartbeats(sent := trio.current_time()))
    await trio.sleep(0.001)
    assert [m.id for m in leader.members() if m.answered_at < sent] == [name]
