"""A snapshot stands for the entries that it replaces: their state, and their clients' answers."""

from contextlib import suppress

import pytest
from msgspec.structs import replace
from swarmlet.consensus.core import replication
from swarmlet.consensus.core.entries import Proposal, TooNew
from swarmlet.consensus.core.messages import AppendEntries, ChunkAck, RaftHeartbeat, SnapshotChunk
from swarmlet.consensus.interface import RaftSettings
from swarmlet.errors import Damaged

from tests.sim.lab import SMALL, Lab, led
from tests.sim.raft import PowerCutError, command


def left_behind(ids: str = "abc") -> Lab:
    """A cluster whose last member lacks entries that the leader has compacted."""
    lab = led(ids, settings=SMALL)
    lab.write("a", *range(25), among=ids[:-1])
    lab.queues.clear()
    return lab


def chunks_for(lab: Lab, i: str) -> list[SnapshotChunk]:
    """Let the leader find that a member needs its snapshot; take the chunks out of the queue."""
    lab.now += lab.settings.heartbeat
    lab.round("a")
    lab.flow("a", i)
    lab.flow(i, "a")
    chunks = list(lab.queues.pop(("a", i)))
    assert {type(chunk) for chunk in chunks} == {SnapshotChunk}
    return chunks


def deliver(lab: Lab, i: str, chunks: list[SnapshotChunk]) -> None:
    lab.post("a", [(i, chunk) for chunk in chunks])
    lab.flow("a", i)


def add_ten(lab: Lab, leader: str, *, seq: int = 1, among: str = "") -> None:
    """Send a client's command that shows how often it is applied."""
    lab.cores[leader].propose([Proposal("client", seq, seq, command("sum", "add", 10))])
    lab.round(leader)
    lab.settle(among)


def test_a_retry_at_the_next_leader_is_applied_once():
    lab = led("abc")
    add_ten(lab, "a", among="a")
    lab.flow("a", "b")
    lab.stop("a")
    assert lab.wins("b", asking="c")
    add_ten(lab, "b")
    assert (lab.answers, lab.values("b")["sum"]) == ([1, 10], 10)


@pytest.mark.parametrize("snapshot", ["its own", "received", "received, and read at a start"])
def test_a_retry_is_applied_once_by_a_member_that_began_from_a_snapshot(snapshot):
    lab = led("abc", settings=SMALL)
    among = "abc" if snapshot == "its own" else "ab"
    add_ten(lab, "a", among=among)
    lab.write("a", *range(25), among=among)
    lab.queues.clear()
    lab.beat(2)
    if snapshot != "received":
        lab.start("c")
    lab.elect("c")
    add_ten(lab, "c")
    assert (lab.answers[-1], lab.values("c")["sum"]) == (10, 10)


def test_a_late_copy_of_a_finished_command_is_not_applied_after_a_snapshot():
    lab = led("abc", settings=SMALL)
    for seq in (1, 2):
        add_ten(lab, "a", seq=seq)
    lab.write("a", *range(25))
    lab.start("c")
    lab.elect("c")
    add_ten(lab, "c", seq=1)
    assert lab.values("c")["sum"] == 20


def test_entries_that_a_snapshot_covers_are_not_applied_again_at_a_start():
    lab = led("a", settings=SMALL)
    for seq in range(1, 26):
        add_ten(lab, "a", seq=seq)
    lab.start("a")
    lab.beat()
    assert lab.values("a")["sum"] == 250


def test_a_snapshot_holds_no_entry_that_is_not_committed():
    lab = led("abc", settings=SMALL)
    lab.write("a", *range(30), among="a")
    lab.start("a")
    assert lab.wins("b", asking="c")
    lab.settle()
    assert lab.shown() == {1}


def test_an_outdated_snapshot_does_not_roll_back_a_members_state():
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    deliver(lab, "c", chunks)
    lab.write("a", 77)
    deliver(lab, "c", chunks)
    assert lab.shown() == {77}
    assert lab.cores["c"].applied_index == lab.cores["a"].applied_index


def test_installing_a_snapshot_keeps_the_acknowledged_entries_after_it():
    lab = led("abc", settings=SMALL)
    lab.write("a", *range(25), among="a")
    late = list(lab.queues.pop(("a", "c")))
    lab.settle("ab")
    lab.queues.clear()
    chunks = chunks_for(lab, "c")
    lab.write("a", 77, among="a")
    last = lab.queues["a", "b"][-1]
    lab.post("a", [("c", message) for message in late])
    lab.flow("a", "c")
    lab.post("a", [("c", replace(last, commit=0, acked=0))])
    lab.flow("a", "c")
    lab.flow("c", "a")
    assert lab.answers[-1] == 77
    deliver(lab, "c", chunks)
    lab.stop("a")
    lab.start("c")
    assert not lab.wins("b", asking="c")


def test_a_snapshot_replaces_a_longer_log_that_contradicts_it():
    lab = led("abc", settings=SMALL)
    lab.write("a", *range(100, 140), among="a")
    assert lab.wins("b", asking="c")
    lab.write("b", *range(25), among="bc")
    lab.queues.clear()
    lab.beat(2, ids="b")
    assert lab.shown() == {24}
    assert lab.start("a").wal[-1] == lab.cores["b"].wal[-1]


def test_the_snapshot_of_a_replaced_leader_is_refused():
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    assert lab.wins("b", asking="c")
    deliver(lab, "c", chunks)
    assert lab.values("c") == {"k": 1}
    lab.flow("c", "a")
    assert lab.leaders() == "b"


@pytest.mark.parametrize("fault", ["lost", "repeated", "swapped", "changed", "restart"])
def test_a_snapshot_arrives_whole_whatever_happens_to_its_chunks(monkeypatch, fault):
    monkeypatch.setattr(replication, "CHUNK_BYTES", 10)
    lab = left_behind()
    first, second, *rest = chunks_for(lab, "c")
    deliver(lab, "c", [first])
    if fault == "restart":
        lab.start("c")
    changed = replace(second, data=bytes(byte ^ 1 for byte in second.data))
    faulty = {
        "lost": rest,
        "repeated": [first, second, second],
        "swapped": [*rest, second],
        "changed": [changed, *rest],
        "restart": [second, *rest],
    }
    deliver(lab, "c", faulty[fault])
    lab.flow("c", "a")
    assert lab.cores["c"].snapshot_index == 1
    assert lab.cores["a"].lag("c") > 20
    lab.beat(4)
    assert lab.shown() == {24}


@pytest.mark.parametrize("operations", range(4))
def test_a_member_catches_up_after_a_power_cut_at_any_step_of_installing_a_snapshot(operations):
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    lab.disks["c"].operations_left = operations
    with suppress(PowerCutError):
        deliver(lab, "c", chunks)
    assert lab.start("c").term == lab.cores["a"].term
    lab.beat(3)
    assert lab.shown() == {24}


def test_a_members_own_snapshot_does_not_replace_a_newer_one_from_the_leader():
    lab = led("abc", settings=SMALL)
    lab.write("a", *range(20), among="ab")
    c = lab.cores["c"]
    for message in lab.queues.pop(("a", "c")):
        c.deliver("a", message, lab.now)
    slow = c.round(lab.now)
    for job in slow.jobs:
        job()
    lab.write("a", *range(45), among="ab")
    lab.queues.clear()
    lab.beat(2)
    c.snapshot_taken(slow.background())
    assert c.snapshot_index == lab.cores["a"].snapshot_index
    lab.round("c")
    lab.start("c")
    lab.beat()
    assert lab.shown() == {44}


@pytest.mark.parametrize("missing", ["wal", "snapshot"])
def test_a_member_that_lacks_its_log_or_its_snapshot_does_not_start(missing):
    """It would have forgotten its vote, or the entries before the log."""
    lab = led("a", settings=SMALL)
    lab.write("a", *range(25))
    disk = lab.disks["a"]
    disk.files = {name: data for name, data in disk.files.items() if missing not in name}
    with pytest.raises(Damaged, match="is missing"):
        lab.start("a", bootstrap="a")


def test_a_member_that_stopped_before_its_first_write_starts_again():
    lab = Lab("a")
    lab.start("a")
    lab.beat()
    assert lab.leaders() == "a"


def test_a_snapshot_of_a_later_format_stops_the_member(monkeypatch):
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    monkeypatch.setattr("swarmlet.consensus.core.snapshot.FORMAT", 0)
    with pytest.raises(TooNew):
        deliver(lab, "c", chunks)


@pytest.mark.parametrize("other", ["term", "snapshot"])
def test_a_chunk_acknowledgement_for_another_term_or_snapshot_is_ignored(monkeypatch, other):
    monkeypatch.setattr(replication, "CHUNK_BYTES", 5)
    lab = left_behind()
    chunk = chunks_for(lab, "c")[0]
    ack = ChunkAck(chunk.term - (other == "term"), chunk.index - (other == "snapshot"), 10, lab.now)
    lab.post("c", [("a", ack)])
    lab.flow("c", "a")
    assert not lab.queues["a", "c"]


def test_an_acknowledgement_of_a_chunk_after_the_transfer_changes_nothing():
    lab = left_behind()
    lab.beat(2)
    a = lab.cores["a"]
    lab.post("c", [("a", ChunkAck(a.term, a.snapshot_index, 10, lab.now))])
    lab.flow("c", "a")
    assert not lab.queues["a", "c"]


def test_a_member_that_lost_acknowledged_entries_is_not_repaired_by_a_snapshot():
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    lab.join("c")
    deliver(lab, "c", chunks)
    lab.flow("c", "a")
    assert (lab.values("c"), lab.cores["a"].regressed_ids()) == ({}, ["c"])


def test_a_rekey_waits_for_the_snapshot_that_is_being_written():
    lab = led("a", settings=SMALL)
    a = lab.cores["a"]
    while True:
        lab.put("a", 2)
        done = a.round(lab.now)
        for job in done.jobs:
            job()
        if done.background:
            break
    a.rekey(bytes(32))
    lab.round("a")
    assert a.rekeying
    a.snapshot_taken(done.background())
    lab.round("a")
    assert not a.rekeying


# -- when the log is compacted


@pytest.mark.parametrize("had", range(13, 19))
def test_a_follower_catches_up_if_its_log_ends_just_before_or_after_the_compacted_part(had):
    lab = led("abc", settings=SMALL)
    lab.write("a", *range(had))
    lab.write("a", *range(had, 25), among="ab")
    lab.queues.clear()
    lab.beat(2)
    assert lab.shown() == {24}


def test_a_follower_that_lags_a_little_gets_entries_rather_than_a_snapshot():
    lab = led("abc", settings=RaftSettings(snapshot_entries=20, retain_entries=10))
    lab.write("a", *range(12))
    lab.write("a", *range(6), among="ab")
    lab.queues.clear()
    assert 1 < lab.cores["a"].wal.first < lab.cores["a"].snapshot_index
    lab.now += lab.settings.heartbeat
    lab.round("a")
    lab.flow("a", "c")
    lab.flow("c", "a")
    assert {type(message) for message in lab.queues["a", "c"]} == {AppendEntries}


def test_a_few_large_entries_cause_a_snapshot_and_are_compacted():
    lab = led("a", settings=RaftSettings(snapshot_bytes=1000))
    a = lab.cores["a"]
    for _ in range(20):
        lab.put("a", 1, key="x" * 600)
        lab.beat()
        assert a.wal.size < 3000
    assert a.snapshot_index > 15


def test_small_changes_cause_no_new_snapshot_of_a_large_state():
    lab = led("a", settings=RaftSettings(snapshot_entries=5, snapshot_bytes=100))
    lab.put("a", 1, key="x" * 10_000)
    lab.beat(2)
    lab.write("a", *range(20))
    taken = lab.cores["a"].snapshot_index
    lab.write("a", *range(20))
    assert lab.cores["a"].snapshot_index == taken > 1


def test_a_slow_follower_needs_no_second_snapshot_after_the_one_that_it_is_receiving():
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    lab.write("a", *range(45), among="ab")
    assert lab.cores["a"].snapshot_index > chunks[0].index
    lab.queues.clear()
    deliver(lab, "c", chunks)
    lab.flow("c", "a")
    assert {type(message) for message in lab.queues["a", "c"]} == {AppendEntries}


def test_a_former_leader_keeps_no_entries_for_a_follower_that_awaited_its_snapshot():
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    assert lab.wins("b", asking="a")
    lab.write("b", *range(45), among="ab")
    assert lab.cores["a"].wal.first > chunks[0].index


def test_a_member_knows_that_the_entries_of_its_snapshot_are_committed():
    """So it can tell a removed member at once, though it has heard of no leader."""
    lab = led("abcd", settings=SMALL)
    assert lab.reconfigure("a", "abc", among="ab")
    lab.write("a", *range(25), among="ab")
    lab.queues.clear()
    deliver(lab, "c", chunks_for(lab, "c"))
    assert lab.cores["c"].removal_notice("d") is not None


def test_a_leader_does_not_replicate_the_placeholder_entry_of_an_installed_snapshot():
    """That entry has no command, and the follower lacks just this one."""
    lab = led("abcde", settings=SMALL)
    lab.write("a", *range(17), among="abce")
    lab.write("a", 17, among="abc")
    lab.queues.clear()
    lab.beat(ids="a", among="abcd")
    assert lab.cores["d"].wal.first == lab.cores["e"].wal.last + 1
    lab.stop("a")
    assert lab.wins("d", asking="bc")
    lab.beat(2)
    assert lab.shown() == {17}


def test_each_acknowledged_chunk_makes_the_leader_send_the_next(monkeypatch):
    monkeypatch.setattr(replication, "CHUNK_BYTES", 5)
    monkeypatch.setattr(replication, "WINDOW_CHUNKS", 2)
    lab = left_behind()
    deliver(lab, "c", chunks_for(lab, "c"))
    lab.settle()
    assert lab.shown() == {24}


def test_a_member_takes_one_snapshot_at_a_time():
    lab = led("a", settings=SMALL)
    started = 0
    for value in range(30):
        lab.put("a", value)
        started += lab.cores["a"].round(lab.now).background is not None
    assert started == 1


@pytest.mark.parametrize(("writes", "kept"), [(5, True), (20, False)])
def test_the_log_is_kept_for_a_follower_that_awaits_a_snapshot_but_not_without_limit(writes, kept):
    lab = led("abc", settings=replace(SMALL, snapshot_bytes=1000))
    lab.write("a", *range(25), among="ab")
    lab.queues.clear()
    sent = chunks_for(lab, "c")[0].index
    for _ in range(writes):
        lab.put("a", 1, key="x" * 600)
        lab.beat(ids="a", among="ab")
    assert (lab.cores["a"].wal.first <= sent) is kept


def test_a_late_append_from_before_a_members_snapshot_changes_nothing():
    lab = led("abc", settings=SMALL)
    lab.write("a", 2, among="a")
    late = lab.queues["a", "c"][0]
    lab.write("a", *range(45))
    before = lab.cores["c"].wal[:]
    lab.post("a", [("c", late)])
    lab.settle()
    assert (lab.cores["c"].wal[:], lab.shown()) == (before, {44})


def test_a_snapshot_is_installed_and_written_once_though_it_arrives_twice():
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    deliver(lab, "c", chunks)
    for chunk in chunks:
        lab.cores["c"].deliver("a", chunk, lab.now)
    assert lab.round("c").jobs == []


def test_a_follower_gets_exactly_the_entries_after_the_snapshot_that_it_has_installed():
    lab = left_behind()
    deliver(lab, "c", chunks_for(lab, "c"))
    lab.flow("c", "a")
    (append,) = lab.queues["a", "c"]
    assert append.prev_index == lab.cores["c"].snapshot_index


def test_installing_a_snapshot_compacts_the_entries_that_the_follower_had_already():
    lab = left_behind()
    chunks = chunks_for(lab, "c")
    a, c = lab.cores["a"], lab.cores["c"]
    for index in range(c.wal.last + 1, a.snapshot_index + 1):
        c.wal.add(b"\1", index, a.term)
    deliver(lab, "c", chunks)
    assert c.wal.first == a.snapshot_index


def test_a_follower_gets_heartbeats_while_its_window_of_chunks_is_full():
    lab = left_behind()
    chunks_for(lab, "c")
    lab.beat(2, ids="a", among="ab")
    assert [type(message) for message in lab.queues["a", "c"]] == [RaftHeartbeat, SnapshotChunk]


def test_a_chunk_acknowledgement_from_a_member_that_was_sent_no_snapshot_is_ignored():
    lab = led("abc")
    b = lab.cores["b"]
    b.set_streams("c", dials=False, dialled=False)
    assert lab.wins("b", asking="a")
    b.deliver("c", ChunkAck(b.term, 1, 10, lab.now), lab.now)
    assert lab.round("b").now == []


def test_large_entries_cause_one_snapshot_and_only_after_their_commit():
    lab = led("abc", settings=replace(SMALL, snapshot_bytes=1000, retain_entries=5))
    a = lab.cores["a"]
    lab.put("a", 2, key="x" * 1000)
    lab.round("a")
    lab.put("a", 3, key="x" * 1100)
    assert [lab.round("a").background for _ in range(2)] == [None, None]
    lab.settle()
    taken = a.snapshot_index
    lab.write("a", 4)
    assert a.snapshot_index == taken
