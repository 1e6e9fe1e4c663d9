"""Up to when a database can be restored from its backups and its saved log.

The node reports that time, and the leader remembers it. The state only has it once it stands still,
so a database whose log is being saved costs no writes to Raft.
"""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.control.volumes import databases, protection, trial_replays
from swarmlet.model import capabilities
from swarmlet.model.quantities import format_age
from swarmlet.model.volumes.databases import DatabaseOrder, DatabaseReport
from swarmlet.model.volumes.log_pieces import END_OF_LOG, OVERDUE
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state.store import StoreView


class HeardLog(NamedTuple):
    """What this leader knows about the saved log of one history of a database."""

    series: str
    #: When it has begun to ask.
    since: Instant
    #: See :attr:`.DatabaseReport.saved_until`; 0 until the node has reported one.
    until: Instant = Instant(0)


def after_report(
    heard: HeardLog | None,
    group: VolumeGroup,
    answer: tuple[DatabaseOrder, DatabaseReport] | None,
    now: Instant,
) -> HeardLog:
    """What the leader knows after an order, which the node may not have answered."""
    assert group.database is not None
    series = group.database.series
    if heard is None or heard.series != series:
        heard = HeardLog(series, now)
    if answer is None:
        return heard
    sent, report = answer
    # A daemon that has restarted knows no time until it has reached the store.
    if sent.series == series and report.saved_until:
        return heard._replace(until=report.saved_until)
    return heard


def with_saved_until(
    view: StoreView, group: VolumeGroup, heard: HeardLog, now: Instant
) -> VolumeGroup:
    """Record whether the saved log keeps up with a database, or else where it ends."""
    record = group.database
    if record is None or record.series != heard.series:
        return group
    if not view.supports(capabilities.SAVED_LOG_TIMES):
        return group  # the field would be dropped, and written again without end
    is_failing = bool(group.lost_at or record.log_error) or group.is_latest(record.unreached_backup)
    until = record.saved_until
    if databases.log_backups(view, group) is None:
        until = Instant(0)
    elif heard.until:
        until = heard.until if is_failing or now - heard.until > OVERDUE else END_OF_LOG
    elif until == END_OF_LOG and (is_failing or now - heard.since > OVERDUE):
        until = Instant(0)  # only a former leader knew the time, which may be long ago
    return replace(group, database=replace(record, saved_until=until))


def _stored(view: StoreView, group: VolumeGroup) -> Instant:
    """The recorded end of the log; 0 if a restore could not rely on it."""
    backup = databases.log_backups(view, group)
    latest = backup and group.backup_record(backup.repository)
    if not (latest and group.database and group.database.saved_until):
        return Instant(0)
    if protection.has_lost_latest(view, group) or group.is_latest(group.failed_id):
        return Instant(0)  # the log follows a backup that is of no use
    if trial_replays.backup_error(view, group):
        return Instant(0)
    return max(group.database.saved_until, latest.data_at)


def restorable_until(
    view: StoreView, group: VolumeGroup, heard: HeardLog | None, now: Instant
) -> Instant:
    """The time before which a restore of a group's database has all commits; 0 if unknown."""
    stored = _stored(view, group)
    if stored != END_OF_LOG:
        return stored
    return heard.until if heard and heard.until else Instant(now - OVERDUE)


def lines(view: StoreView, group: VolumeGroup, now: Instant) -> Iterator[str]:
    """The line that says up to when a group's database can be restored, if its log is saved."""
    if databases.log_backups(view, group) is None:
        return
    until = _stored(view, group)
    if until == END_OF_LOG:
        yield "the database can be restored up to about a minute ago: its log is being saved"
    elif until:
        yield (
            f"the database can be restored only with the commits up to {format_time(until)}, "
            f"{format_age(now - until)} ago"
        )
    else:
        yield (
            "it is not known up to when the database can be restored; "
            f"swarmlet volume backups {group.id} finds that out"
        )
