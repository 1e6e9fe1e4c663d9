"""Saves the cluster's state and its images, on the leader. It is idle while backups are off."""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control.cluster_backups import health, succession, timing
from swarmlet.control.volumes import checks
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.cluster_backups.node import BackupPlace
from swarmlet.features.cluster_backups.saving import FAILURES, StateBackup, describe, digest
from swarmlet.features.volumes.node import damage
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model import capabilities
from swarmlet.model.cluster_backups.layout import CLUSTER_TAG, SavedState
from swarmlet.model.cluster_backups.settings import ClusterBackups
from swarmlet.model.volumes.checks import RepositoryCheck
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.commands import (
    AnyCommand,
    NoteClusterBackup,
    PutRepositoryCheck,
    RequestClusterBackup,
)
from swarmlet.state.repositories import check_of
from swarmlet.state.store import ChangeSet, StoreView
from swarmlet.state.tables import Table

#: The longest sleep in seconds before a scheduled time, since the wall clock may jump.
_MAX_SLEEP: Final = 60.0

#: Seconds between attempts to commit the result of a backup.
_COMMIT_RETRY: Final = 1.0

CLUSTER_BACKUP_TIME: Final = Metric(
    "swarmlet_cluster_backup_timestamp_seconds",
    "Time of the last backup of the cluster's state; 0 before the first (leader only).",
)


class StateSaver(LeaderTask):
    """Makes the backups of the state when they are due, and checks their repository."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._leader = leader
        self._replica = leader.replica
        self._proposer = leader.proposer
        self._now = leader.now
        self._node = node
        self._wakeup = Wakeup()
        #: When the state is next compared with its last backup, and whether it differed then.
        self._compare_at = math.inf
        self._has_changed = False
        #: The settings of the backup or check under way, and the scope that ends it.
        self._running: tuple[ClusterBackups, trio.CancelScope] | None = None
        #: The last look at the place for a volume's backup: its end, and the states or the error.
        self._looking = trio.Lock()
        self._seen: tuple[float, list[SavedState] | str] = (-math.inf, "")

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if self._running and self._running[0] != view.cluster_backups:
            self._running[1].cancel()  # it may hang at a place that an admin has just given up
        if view.cluster_backups is None:
            return
        urgent: tuple[Table, ...] = (
            *(view.backup_settings, view.backup_progress),
            *(view.recoveries, view.repository_checks),
        )
        progress = progress_of(view)
        awaits_volumes = progress.requested > progress.answered
        if any(map(change.of, urgent)) or (awaits_volumes and (change.volumes or change.nodes)):
            self._wakeup.set()
        tables: tuple[Table, ...] = (
            *(view.secrets, view.configs, view.images, view.volumes),
            *(view.certificates, view.backup_settings, view.deployments),
        )
        may_differ = change.services or change.cluster or any(map(change.of, tables))
        if may_differ and self._compare_at == math.inf:
            self._compare_at = trio.current_time() + timing.SETTLE / SECOND
            self._wakeup.set()

    def metrics(self) -> Iterator[MetricSample]:
        """Yield the metric with the time of the last backup of the cluster's state."""
        view = self._replica.view
        if view.cluster_backups:
            yield MetricSample(CLUSTER_BACKUP_TIME, progress_of(view).saved_at / SECOND)

    async def run(self) -> None:
        while True:
            self._wakeup.clear()
            view = self._replica.view
            settings = view.cluster_backups
            if trio.current_time() >= self._compare_at:
                self._compare_at = math.inf
                self._has_changed = (
                    digest(view, self._leader.generation) != progress_of(view).contents
                )
            wait = timing.time_until_backup(view, self._now(), has_changed=self._has_changed)
            if settings is None or wait is None:
                await self._wakeup.wait_until(self._compare_at)
                continue
            check = health.states_check(view) if checks.are_on(view) else None
            check_wait = checks.time_until_check(check, self._now()) if check else wait
            if wait and check_wait:
                deadline = trio.current_time() + min(wait / SECOND, check_wait / SECOND, _MAX_SLEEP)
                await self._wakeup.wait_until(min(deadline, self._compare_at))
                continue
            with trio.CancelScope() as scope:
                self._running = settings, scope
                if wait and check:
                    await self._check(settings, check)
                else:
                    await self._back_up(settings)
            self._running = None

    async def permit_backup(self, repository: str) -> None:
        """Refuse a volume's backup if this cluster was replaced. Raises FailedPrecondition."""
        settings = self._replica.view.cluster_backups
        if settings is None:
            return
        states = await self._present_states(settings)
        if not isinstance(states, str):
            succession.require_own_place(self._replica.view, self._leader.generation, states)
        elif settings.is_for_volumes(repository):  # another repository must not fail with this one
            raise FailedPrecondition(states)

    async def _present_states(self, settings: ClusterBackups) -> list[SavedState] | str:
        """List the backups of the cluster's state, or return why they cannot be read.

        Concurrent callers share one listing.
        """
        asked_at = trio.current_time()
        async with self._looking:
            if self._seen[0] <= asked_at:
                place = self._node.part(BackupPlace)
                try:
                    states = await place.repository(settings.place, settings.secret).states()
                    self._seen = trio.current_time(), states
                except FAILURES as exc:
                    reason = f"the leader cannot read {settings.place}: {describe(exc)}"
                    self._seen = trio.current_time(), reason
            return self._seen[1]

    async def _back_up(self, settings: ClusterBackups) -> None:
        """Make one backup, and commit how it has ended."""
        backup = StateBackup(self._leader, self._node, settings)
        await backup.run()
        progress = backup.progress
        if progress.error:
            log.warning("cluster-backup-failed", reason=progress.error)

        def commands(view: StoreView, check: RepositoryCheck) -> list[AnyCommand]:
            ident = settings.cluster_repository_id
            note = NoteClusterBackup(repository_id=ident, progress=progress)
            if not view.supports(capabilities.BACKUP_CHECKS):
                return [note]
            if progress.error and not backup.damage:
                return [note]
            after = checks.after_backup(
                view, check, backup.damage, self._now(), needs_check=backup.needs_check
            )
            after = checks.with_returned(after, progress.kept)
            # The check first: a command that waits for the note then sees the damage too.
            return [note] if after == check else [PutRepositoryCheck(check=after), note]

        await self._commit(settings, commands)
        self._has_changed = False
        self._compare_at = min(self._compare_at, trio.current_time())

    async def _check(self, settings: ClusterBackups, check: RepositoryCheck) -> None:
        """Check the repository with the backups of the cluster's state, and store the result."""
        view = self._replica.view
        began = view.index
        began_at = self._now()
        remembered = progress_of(view).kept
        order = checks.order(check, began_at, [((), remembered)])
        place = self._node.part(BackupPlace)
        verdict = damage.CheckVerdict()
        error = ""
        try:
            repository = place.repository(settings.place, settings.secret)
            repository.lost_hosts = checks.lost_hosts(view, began_at)
            await repository.open_known(settings.cluster_repository_id)
            states = await repository.states()
            succession.require_own_place(view, self._leader.generation, states)
            await place.require_admin_key(settings)
            order = replace(order, unexpired=timing.unexpired(check, remembered, states))
            verdict = await damage.check(repository, order, place.work_folder, tag=CLUSTER_TAG)
        except FAILURES as exc:
            error = describe(exc)

        def commands(view: StoreView, check: RepositoryCheck) -> list[AnyCommand]:
            if error:
                return [
                    PutRepositoryCheck(check=checks.after_failure(check, began, error, self._now()))
                ]
            after = checks.after_verdict(check, began, began_at, verdict.damage)
            after = checks.with_returned(after, verdict.returned)
            if checks.newly_damaged(check, after) is None:
                return [PutRepositoryCheck(check=after)]
            healing = RequestClusterBackup(number=progress_of(view).requested + 1)
            return [PutRepositoryCheck(check=after), healing]

        await self._commit(settings, commands)

    async def _commit(
        self,
        settings: ClusterBackups,
        commands: Callable[[StoreView, RepositoryCheck], list[AnyCommand]],
    ) -> None:
        """Propose commands until that succeeds or the backup settings change.

        Without their record, the work would be repeated.
        """
        while (view := self._replica.view).cluster_backups == settings:
            check = check_of(view, settings.cluster_repository, settings.cluster_repository_id)
            with suppress(SwarmletError):
                await self._proposer.propose(*commands(view, check))
                return
            await trio.sleep(_COMMIT_RETRY)
