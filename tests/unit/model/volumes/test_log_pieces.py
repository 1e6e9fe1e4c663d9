"""Which moments the saved pieces of a database's log reach, and which pieces expire."""

from swarmlet.model.volumes import log_pieces
from swarmlet.model.volumes.log_pieces import LogBase, LogPiece, LogSpan
from swarmlet.runtime.clock import SECOND

from tests.fakes.wal import segment_name

DAY = 86_400


def base(number, at, ident="b", series="s", timeline=1):
    return LogBase(ident, at * SECOND, series, segment_name(number, timeline))


def piece(first, last, at, timeline=1, **fields):
    """``first`` is in the first timeline unless it is a name."""
    start = first if isinstance(first, str) else segment_name(first)
    fields = {"series": "s", "backup_id": "b"} | fields
    fields["branched_at"] = fields.get("branched_at", 0) * SECOND
    return LogPiece(
        str(at), first=start, last=segment_name(last, timeline), at=at * SECOND, **fields
    )


def span(start, end):
    return LogSpan(start * SECOND, end * SECOND)


def times(pieces):
    return [each.at // SECOND for each in pieces]


def test_a_restore_uses_only_the_latest_of_the_wal_snapshots_that_cover_the_same_segments():
    pieces = [piece(1, 2, 5), piece(2, 3, 20), piece(2, 5, 30), piece(5, 5, 40), piece(5, 5, 50)]
    assert times(log_pieces.chain_from(base(3, 10), pieces)) == [30, 50]


def test_the_saved_wal_has_a_gap_if_a_part_does_not_overlap_the_previous_parts_last_segment():
    """The last segment of a piece is not full, so even the very next one is too late."""
    pieces = [piece(3, 4, 20), piece(5, 6, 40), piece(6, 7, 50)]
    first, second = base(3, 10), base(6, 35, "second")
    assert times(log_pieces.chain_from(first, pieces)) == [20]
    assert log_pieces.has_gap(first, pieces)
    assert not log_pieces.has_gap(second, pieces)
    assert log_pieces.spans([first, second], pieces) == [span(10, 20), span(35, 50)]
    assert log_pieces.up_to(log_pieces.chain_from(first, pieces), 30 * SECOND) is None


def test_wal_saved_from_another_history_of_the_database_is_never_replayed():
    assert log_pieces.chain_from(base(3, 10), [piece(3, 4, 20, series="restored")]) == []


def test_backups_with_an_unbroken_log_between_them_form_one_restorable_period():
    pieces = [piece(3, 4, 20), piece(4, 7, 50)]
    assert log_pieces.spans([base(3, 10), base(6, 35, "second")], pieces) == [span(10, 50)]


def test_a_restore_to_a_time_after_a_failover_needs_the_wal_of_the_new_primary():
    old = [piece(3, 4, 20), piece(4, 9, 90)]
    new = [piece(4, 5, 60, 2, branched_at=50), piece(segment_name(5, 2), 6, 80, 2, branched_at=50)]
    chain = log_pieces.chain_from(base(3, 10), [*new, *old])
    assert times(log_pieces.up_to(chain, 15 * SECOND)) == [20]
    assert times(log_pieces.up_to(chain, 55 * SECOND)) == [20, 90, 60]
    assert log_pieces.up_to(chain, 85 * SECOND) is None
    assert log_pieces.spans([base(3, 10)], chain) == [span(10, 80)]
    assert times(log_pieces.chain_from(base(5, 70, timeline=2), chain)) == [60, 80]


def test_a_new_primary_saves_all_of_its_timeline_however_far_the_old_one_has_got():
    present = [segment_name(4), *(segment_name(number, 2) for number in (4, 5, 6))]
    assert log_pieces.segments_from([segment_name(5)], present) == present[1:]


def test_saving_the_wal_resumes_at_the_best_segment_that_the_database_still_has():
    starts = log_pieces.resume_points(base(3, 10), [piece(3, 4, 20), piece(6, 7, 40)])
    names = list(map(segment_name, range(10)))
    assert log_pieces.segments_from(starts, names[2:]) == names[4:]
    assert log_pieces.segments_from(starts, names[5:]) == names[7:]
    assert log_pieces.segments_from(starts, names[8:]) == names[9:]


def test_the_first_piece_after_a_backup_has_the_seconds_before_that_backup():
    starts = log_pieces.resume_points(base(6, 50), [piece(3, 4, 20)])
    names = list(map(segment_name, range(8)))
    assert log_pieces.segments_from(starts, names[2:]) == names[4:]
    assert log_pieces.segments_from(starts, names[5:]) == names[6:]
    pieces = [piece(3, 4, 20), piece(4, 7, 60)]
    assert log_pieces.spans([base(3, 10), base(6, 50)], pieces) == [span(10, 60)]


def daily_pieces(days):
    return [piece(day, day + 1, day * DAY + 2, backup_id=str(day)) for day in range(1, days + 1)]


def test_saved_wal_expires_together_with_the_backup_that_it_follows():
    kept = [base(day, day * DAY, str(day)) for day in (3, 19, 20)]
    pieces = daily_pieces(20)
    expired = log_pieces.expired(kept, pieces, 40 * DAY * SECOND)
    left = [each.backup_id for each in pieces if each.id not in expired]
    assert left == ["2", "3", "18", "19", "20"]  # each backup's last segment begins the day before


def test_the_log_of_the_last_week_stays_although_its_own_backup_has_expired():
    kept = [base(day, day * DAY, str(day)) for day in (1, 5)]
    assert not log_pieces.expired(kept, daily_pieces(5), 6 * DAY * SECOND)


def test_the_log_for_a_backup_that_is_still_being_made_stays():
    pieces = [piece(3, 4, 20), piece(1, 2, 30, series="restored")]
    assert not log_pieces.expired([base(3, 10)], pieces, DAY * SECOND)


def test_a_superseded_wal_snapshot_is_kept_while_a_restore_may_be_reading_it():
    pieces = [piece(3, 3, 20), piece(3, 4, 30)]
    assert log_pieces.expired([base(3, 10)], pieces, 60 * SECOND) == set()
    assert log_pieces.expired([base(3, 10)], pieces, DAY * SECOND) == {"20"}


def test_the_wal_of_a_replaced_database_counts_only_up_to_its_successors_first_backup():
    """The lost machine has booted at 60, and saved the log of its old data."""
    lost, recovered = base(3, 10), base(3, 30, "second", series="t")
    pieces = [piece(3, 4, 60), piece(3, 4, 40, series="t")]
    assert log_pieces.end_of_series(lost, [lost, recovered]) == 30 * SECOND
    assert log_pieces.end_of_series(recovered, [lost, recovered]) == log_pieces.END_OF_LOG
    assert log_pieces.spans([lost, recovered], pieces) == [span(10, 40)]


def test_only_whole_seconds_that_a_restore_accepts_are_offered():
    first = base(3, 10)._replace(data_at=10 * SECOND + 1)
    assert log_pieces.spans([first], [piece(3, 3, 20)._replace(at=20 * SECOND - 1)]) == [
        span(11, 19)
    ]
    assert log_pieces.spans([first], [piece(3, 3, 11)._replace(at=11 * SECOND - 1)]) == []


def test_an_old_backup_keeps_its_log_although_a_quiet_database_has_stayed_in_one_segment():
    kept = [base(3, 10, "old"), base(9, 30 * DAY, "new")]
    pieces = [piece(3, 3, DAY, backup_id="old"), piece(3, 4, 2 * DAY, backup_id="gone")]
    assert log_pieces.expired(kept, pieces, 40 * DAY * SECOND) == {str(2 * DAY)}
