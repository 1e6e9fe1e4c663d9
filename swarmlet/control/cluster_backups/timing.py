"""When the state is backed up, which of its backups expire, and when their lack is a problem."""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control.volumes.protection import is_misdated, missed_backup
from swarmlet.model.cluster_backups.settings import BackupProgress, ClusterBackups
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.volumes.retention import parse_retention
from swarmlet.runtime.clock import SECOND, Instant, format_time
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.store import StoreView

#: A change waits this long, so that the secrets and services of a deployment are saved together.
SETTLE: Final = 10 * SECOND

#: The least time between a backup and the next one that only a change asks for.
MIN_GAP: Final = 30 * SECOND

#: The backoff after a failure triples from FIRST_RETRY up to MAX_RETRY.
FIRST_RETRY: Final = 10 * SECOND
MAX_RETRY: Final = 900 * SECOND

#: This many of the latest states stay, whatever ``keep`` says.
LEAST_KEPT: Final = 10


def is_paused(view: StoreView) -> bool:
    """Whether the cluster must not write to its place, although its backups are on."""
    return view.is_rehearsal or view.is_recovering


def time_until_backup(view: StoreView, now: Instant, *, has_changed: bool) -> int | None:
    """How long the next backup of the state waits; 0 if it is due, None if none will be."""
    settings = view.cluster_backups
    if settings is None or is_paused(view):
        return None
    progress = progress_of(view)
    if progress.requested > progress.answered:
        return 0  # a user must not wait for the backoff of earlier failures
    if progress.failures:
        backoff = min(FIRST_RETRY * 3 ** min(progress.failures - 1, 10), MAX_RETRY)
        return _remaining(progress.failed_at, backoff, now)
    if not progress.saved_at or is_scheduled(settings, progress, now):
        return 0
    scheduled = next_scheduled(settings, progress) - now
    if has_changed:
        return min(scheduled, _remaining(progress.saved_at, MIN_GAP, now))
    return scheduled


def _remaining(since: Instant, period: int, now: Instant) -> int:
    """What is left of a period; nothing if it starts in the future, after a jump of the clock."""
    return 0 if since > now + SECOND else max(since + period - now, 0)


def next_scheduled(settings: ClusterBackups, progress: BackupProgress) -> Instant:
    return Instant(settings.times.next_after(progress.scheduled_at))


def is_scheduled(settings: ClusterBackups, progress: BackupProgress, now: Instant) -> bool:
    """Whether the schedule asks for a backup now."""
    # After a wrong clock has set that time, none would be made until its date.
    return is_misdated(progress.scheduled_at, now) or next_scheduled(settings, progress) <= now


def after_failure(progress: BackupProgress, error: str, now: Instant) -> BackupProgress:
    return replace(progress, error=error, failed_at=now, failures=progress.failures + 1)


def expired(settings: ClusterBackups, times: Sequence[Instant]) -> list[int]:
    """The indexes of the states that ``keep`` does not keep. ``times`` are the oldest first."""
    rule = parse_retention(settings.keep)
    if not any(rule):
        return []
    # Each deployment saves a state. Those of one busy day must not push out all the states that
    # go with the kept backups of volumes.
    rule = rule._replace(last=max(rule.last, LEAST_KEPT), days=max(rule.days, rule.last))
    return sorted(set(range(len(times))) - rule.kept(times))


def backup_problems(view: StoreView, now: Instant) -> Iterator[ClusterProblem]:
    """Why the state is not saved as the cluster's backups ask. A view of some stacks has none."""
    settings = view.cluster_backups
    progress = progress_of(view)
    if settings is None or is_paused(view) or not progress.scheduled_at:
        return
    reason = progress.error or missed_backup(settings.times, progress.scheduled_at, now)
    if reason:
        latest = f"is of {format_time(progress.saved_at)}" if progress.saved_at else "is missing"
        reason = f"{reason}; the latest backup of the state {latest}"
        yield ClusterProblem.of(ProblemKind.BACKUP_FAILING, "state", reason)
    if progress.warning:
        problem = ClusterProblem.of(ProblemKind.BACKUP_FAILING, "place", progress.warning)
        headline = "the cluster's backups are not safe in their place"
        yield replace(problem, headline=headline)
