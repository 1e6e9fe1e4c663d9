"""Decides when backups of the cluster's state are due, when they expire, and when they are late."""

import shlex
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from swarmlet.control.cluster_backups.coverage import awaits_backup
from swarmlet.control.volumes.protection import is_misdated, missed_backup
from swarmlet.model import capabilities
from swarmlet.model.cluster_backups.layout import SavedState
from swarmlet.model.cluster_backups.settings import (
    LEAST_KEPT,
    BackupProgress,
    ClusterBackups,
    FullBackup,
)
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.volumes.checks import SHORT_ID, RepositoryCheck
from swarmlet.model.volumes.retention import is_recent, parse_retention
from swarmlet.runtime.clock import SECOND, Instant, format_time, remaining
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.commands import AnyCommand, RequestClusterBackup, RequestVolumeBackups
from swarmlet.state.store import StoreView

#: A change waits this long, so that the secrets and services of a deployment are saved together.
SETTLE: Final = 10 * SECOND

#: The least time between a backup and the next one that only a change asks for.
MIN_GAP: Final = 30 * SECOND

#: The backoff after a failure triples from FIRST_RETRY up to MAX_RETRY.
FIRST_RETRY: Final = 10 * SECOND
MAX_RETRY: Final = 900 * SECOND


def is_paused(view: StoreView) -> bool:
    """Whether the cluster's backups are suspended, as during a rehearsal or a recovery."""
    return view.is_rehearsal or view.is_recovering


def time_until_backup(view: StoreView, now: Instant, *, has_changed: bool) -> int | None:
    """The time until the next backup of the cluster's state; 0 if due, None if there is none."""
    settings = view.cluster_backups
    if settings is None or is_paused(view):
        return None
    progress = progress_of(view)
    if is_requested(view):
        return 0  # a user must not wait for the backoff of earlier failures
    if progress.failures:
        backoff = min(FIRST_RETRY * 3 ** min(progress.failures - 1, 10), MAX_RETRY)
        return remaining(progress.failed_at, backoff, now)
    if not progress.saved_at or is_scheduled(settings, progress, now):
        return 0
    scheduled = next_scheduled(settings, progress) - now
    if has_changed:
        return min(scheduled, remaining(progress.saved_at, MIN_GAP, now))
    return scheduled


def full_backup(view: StoreView) -> FullBackup | None:
    """Build a new request to back up all volumes and the state; None if that is impossible."""
    if not view.supports(capabilities.FULL_BACKUPS) or is_paused(view):
        return None
    return FullBackup(number=progress_of(view).requested + 1, index=view.index + 1)


def commands_for(request: FullBackup | None) -> list[AnyCommand]:
    return [RequestVolumeBackups(), RequestClusterBackup(number=request.number)] if request else []


def is_requested(view: StoreView) -> bool:
    """Whether a requested backup of the state may begin.

    It waits for the volumes' backups, to record their IDs.
    """
    progress = progress_of(view)
    if progress.requested <= progress.answered:
        return False
    return not any(awaits_backup(view, group) for group in view.volumes.ordered())


def next_scheduled(settings: ClusterBackups, progress: BackupProgress) -> Instant:
    return Instant(settings.times.next_after(progress.scheduled_at))


def is_scheduled(settings: ClusterBackups, progress: BackupProgress, now: Instant) -> bool:
    """Whether the schedule asks for a backup now."""
    # After a wrong clock has set that time, none would be made until its date.
    return is_misdated(progress.scheduled_at, now) or next_scheduled(settings, progress) <= now


def after_failure(progress: BackupProgress, error: str, now: Instant) -> BackupProgress:
    return replace(progress, error=error, failed_at=now, failures=progress.failures + 1)


def expired(settings: ClusterBackups, states: Sequence[SavedState], now: Instant) -> list[str]:
    """The IDs of the state backups that have expired. ``states`` has the oldest first."""
    rule = parse_retention(settings.keep)
    if not any(rule):
        return []
    # Each deployment saves a state. Those of one busy day must not push out all the states that
    # go with the kept backups of volumes.
    rule = rule._replace(last=max(rule.last, LEAST_KEPT), days=max(rule.days, rule.last))
    kept = rule.kept([state.taken_at for state in states])
    return [
        state.id
        for position, state in enumerate(states)
        if position not in kept
        if not (
            settings.keeps_by_default and is_recent(state.taken_at, now, by_hand=state.is_by_hand)
        )
    ]


def unexpired(
    check: RepositoryCheck, remembered: Sequence[str], listed: Sequence[SavedState]
) -> tuple[str, ...]:
    """The state backups that must still exist, even after backups that no leader recorded.

    These are the latest ones, which every ``keep`` spares, and those known to be lost.
    """
    unrecorded = sum(
        1 for _ in takewhile(lambda s: s.id[:SHORT_ID] not in remembered, listed[::-1])
    )
    latest = remembered[::-1][: max(LEAST_KEPT - unrecorded, 0)]
    return tuple(ident for ident in remembered if ident in latest or check.is_lost(ident))


def backup_problems(view: StoreView, now: Instant) -> Iterator[ClusterProblem]:
    """Yield the problems of the state's backups; none for a caller limited to some stacks."""
    settings = view.cluster_backups
    progress = progress_of(view)
    if settings is None or is_paused(view) or not progress.scheduled_at:
        return
    reason = progress.error or missed_backup(settings.times, progress.scheduled_at, now)
    if reason:
        latest = f"is of {format_time(progress.saved_at)}" if progress.saved_at else "is missing"
        reason = f"{reason}; the latest backup of the state {latest}"
        yield ClusterProblem.of(ProblemKind.BACKUP_FAILING, "state", reason)
    if progress.is_password_unseen:
        reason = "backup enable ended before it showed the password, which only this cluster has"
        problem = ClusterProblem.of(ProblemKind.BACKUP_FAILING, "password", reason)
        yield replace(
            problem,
            headline="nobody could open the backups if the cluster were lost",
            advice=f"swarmlet backup enable {shlex.quote(settings.place)}",
        )
    if progress.warning:
        problem = ClusterProblem.of(ProblemKind.BACKUP_FAILING, "place", progress.warning)
        headline = "the cluster's backups are not safe in their place"
        yield replace(problem, headline=headline)
