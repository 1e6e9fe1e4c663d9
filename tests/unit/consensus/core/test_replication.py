"""Data in flight to a follower is bounded by a window, and is resent when it is lost."""

from unittest import mock

import pytest
from swarmlet.consensus.core import replication
from swarmlet.consensus.core.replication import Progress, SnapshotTransfer
from swarmlet.consensus.core.wal import LogPosition


@pytest.fixture
def transfer():
    return SnapshotTransfer(LogPosition(9, 2), bytes(range(100)))


def drain(transfer: SnapshotTransfer) -> list[int]:
    """Return the offsets sent until the window is full."""
    offsets = []
    with mock.patch.multiple(replication, CHUNK_BYTES=10, WINDOW_CHUNKS=3):
        while (chunk := transfer.next_chunk()) is not None:
            offsets.append(chunk[0])
    return offsets


def test_a_snapshot_is_sent_within_a_window(transfer):
    """Each acknowledged byte makes room for one more."""
    assert drain(transfer) == [0, 10, 20]
    transfer.acknowledge(20)
    assert drain(transfer) == [30, 40]
    transfer.acknowledge(100)
    assert drain(transfer) == []


def test_snapshot_transfer_rewinds_after_a_heartbeat_without_progress(transfer):
    drain(transfer)
    transfer.acknowledge(10)
    drain(transfer)
    transfer.rewind_if_stuck()
    assert drain(transfer) == []
    transfer.rewind_if_stuck()
    assert drain(transfer) == [10, 20, 30]


def test_restarted_follower_gets_the_snapshot_from_its_beginning(transfer):
    drain(transfer)
    transfer.acknowledge(30)
    transfer.acknowledge(0)
    assert drain(transfer) == [0, 10, 20]


def test_entries_in_flight_are_bounded_until_acknowledged():
    """The limit is in bytes, and a new connection empties the window."""
    progress = Progress()
    with mock.patch.object(replication, "WINDOW_BYTES", 100):
        progress.record_sent([(bytes(60), 1, 1)])
        assert progress.has_room()
        progress.record_sent([(bytes(60), 2, 1)])
        assert not progress.has_room()
        progress.acknowledge(1)
        assert progress.has_room()
        progress.record_sent([(bytes(60), 3, 1)])
        progress.reset_inflight()
        assert progress.has_room()


def test_snapshot_transfer_ends_when_the_follower_acknowledges_its_index():
    progress = Progress()
    progress.transfer = SnapshotTransfer(LogPosition(9, 2), b"blob")
    progress.acknowledge(8)
    assert progress.transfer is not None
    progress.acknowledge(9)
    assert progress.transfer is None


def test_a_repeated_chunk_acknowledgement_neither_causes_nor_postpones_a_resend(transfer):
    drain(transfer)
    transfer.rewind_if_stuck()
    transfer.acknowledge(0)
    assert drain(transfer) == []
    transfer.rewind_if_stuck()
    assert drain(transfer) == [0, 10, 20]


def test_a_new_connection_gets_the_chunks_that_were_in_flight(transfer):
    progress = Progress()
    progress.transfer = transfer
    drain(transfer)
    transfer.acknowledge(10)
    progress.reset_inflight()
    assert drain(transfer) == [10, 20, 30]


def test_a_message_stays_in_the_window_until_its_own_acknowledgement(monkeypatch):
    monkeypatch.setattr(replication, "WINDOW_MESSAGES", 1)
    progress = Progress()
    progress.record_sent([(b"\1", 2, 1)])
    progress.acknowledge(1)
    assert not progress.has_room()
    progress.reset_inflight()
    assert progress.has_room()


def test_a_new_acknowledgement_clears_a_followers_report_of_lost_entries():
    progress = Progress()
    progress.regressed = 1.0
    progress.acknowledge(2)
    assert not progress.regressed
