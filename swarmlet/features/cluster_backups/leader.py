"""Saves the cluster's state and its images, on the leader. It is idle while backups are off."""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec
import structlog
import trio
from msgspec.structs import replace

from swarmlet.api.core.shapes import rfc3339
from swarmlet.control.cluster_backups import contents, succession, timing
from swarmlet.errors import FailedPrecondition, OutOfSequence, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.cluster_backups.node import BackupPlace
from swarmlet.features.cluster_backups.repository import ClusterRepository
from swarmlet.features.images.node import NodeImages
from swarmlet.features.volumes.node import files
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.cluster_backups.layout import SavedState
from swarmlet.model.cluster_backups.settings import BackupProgress, ClusterBackups
from swarmlet.model.objects import StoredImage
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.commands import NoteClusterBackup
from swarmlet.state.store import ChangeSet, StoreView
from swarmlet.state.tables import Table

log = structlog.get_logger()

#: The longest sleep in seconds before a scheduled time, since the wall clock may jump.
_MAX_SLEEP: Final = 60.0

#: Seconds between attempts to commit the result of a backup.
_COMMIT_RETRY: Final = 1.0

_MAX_ERROR: Final = 1000

#: What saving can fail with: restic, the disk, or an answer of restic that cannot be read.
_FAILURES: Final = (SwarmletError, OSError, msgspec.DecodeError)

CLUSTER_BACKUP_TIME: Final = Metric(
    "swarmlet_cluster_backup_timestamp_seconds",
    "Time of the last backup of the cluster's state; 0 before the first (leader only).",
)


class StateSaver(LeaderTask):
    """Makes the backups that :mod:`swarmlet.control.cluster_backups.timing` asks for."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._replica = leader.replica
        self._proposer = leader.proposer
        self._now = leader.now
        self._generation = leader.generation
        self._node = node
        self._wakeup = Wakeup()
        #: When the state is next compared with its last backup, and whether it differed then.
        self._compare_at = math.inf
        self._has_changed = False
        #: The settings of the backup under way, and the scope that ends it.
        self._running: tuple[ClusterBackups, trio.CancelScope] | None = None
        #: The last look at the place for a volume's backup: its end, and the states or the error.
        self._looking = trio.Lock()
        self._seen: tuple[float, list[SavedState] | str] = (-math.inf, "")

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if self._running and self._running[0] != view.cluster_backups:
            self._running[1].cancel()  # it may hang at a place that an admin has just given up
        if view.cluster_backups is None:
            return
        urgent: tuple[Table, ...] = (view.backup_settings, view.backup_progress, view.recoveries)
        if any(map(change.of, urgent)):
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
        """When the state was last saved."""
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
                self._has_changed = self._digest(view) != progress_of(view).contents
            wait = timing.time_until_backup(view, self._now(), has_changed=self._has_changed)
            if settings is None or wait is None:
                await self._wakeup.wait_until(self._compare_at)
            elif wait:
                deadline = trio.current_time() + min(wait / SECOND, _MAX_SLEEP)
                await self._wakeup.wait_until(min(deadline, self._compare_at))
            else:
                with trio.CancelScope() as scope:
                    self._running = settings, scope
                    await self._back_up(settings, progress_of(view))
                self._running = None

    def _digest(self, view: StoreView) -> str:
        # A forced cluster saves at once, since only that stops the managers that it has left out.
        return f"{contents.digest(view)}/{self._generation}"

    async def permit_backup(self, repository: str) -> None:
        """Refuse a volume's backup if this cluster was replaced. Raises FailedPrecondition."""
        settings = self._replica.view.cluster_backups
        if settings is None:
            return
        states = await self._present_states(settings)
        if not isinstance(states, str):
            succession.require_own_place(self._replica.view, self._generation, states)
        elif settings.is_for_volumes(repository):  # another repository must not fail with this one
            raise FailedPrecondition(states)

    async def _present_states(self, settings: ClusterBackups) -> list[SavedState] | str:
        """The states in the place, or why it cannot be read. Callers at one time share a look."""
        asked_at = trio.current_time()
        async with self._looking:
            if self._seen[0] <= asked_at:
                place = self._node.part(BackupPlace)
                try:
                    states = await place.repository(settings.place, settings.secret).states()
                    self._seen = trio.current_time(), states
                except _FAILURES as exc:
                    reason = f"the leader cannot read {settings.place}: {_describe(exc)}"
                    self._seen = trio.current_time(), reason
            return self._seen[1]

    async def _back_up(self, settings: ClusterBackups, progress: BackupProgress) -> None:
        """Make one backup, and commit how it has ended."""
        progress = replace(progress, answered=progress.requested)
        try:
            progress = await self._save(settings, progress)
        except _FAILURES as exc:
            progress = timing.after_failure(progress, _describe(exc), self._now())
        if progress.error:
            log.warning("cluster-backup-failed", reason=progress.error)
        command = NoteClusterBackup(repository_id=settings.cluster_repository_id, progress=progress)
        while True:
            with suppress(SwarmletError):
                with suppress(OutOfSequence):  # the place was given up
                    await self._proposer.propose(command)
                break
            await trio.sleep(_COMMIT_RETRY)  # without the record, the backup would be repeated
        self._has_changed = False
        self._compare_at = min(self._compare_at, trio.current_time())

    async def _save(self, settings: ClusterBackups, progress: BackupProgress) -> BackupProgress:
        """Save the images that the place lacks, then the state that needs them."""
        place = self._node.part(BackupPlace)
        repository = place.repository(settings.place, settings.secret)
        await repository.open_known(settings.cluster_repository_id)
        earlier = await repository.states()
        succession.require_own_place(self._replica.view, self._generation, earlier)
        snapshots = {key: ident for state in earlier for key, ident in state.images.items()}
        errors = await self._save_images(repository, snapshots)

        # No await until the state is captured, so that the manifest describes this very state.
        view = self._replica.view
        now = self._now()
        in_use = contents.images_in_use(view)
        needed = {key: snapshots[key] for key in in_use if key in snapshots}
        # A registry's image that has no copy can be pulled again, so it is no reason for an alarm.
        lacking = [
            errors[key] for key, image in in_use.items() if key in errors and not image.cached
        ]
        manifest = contents.manifest(view, now, needed, rfc3339)
        manifest = replace(manifest, generation=self._generation)
        digest = self._digest(view)
        warning = _password_warning(view, settings)
        state = await files.in_own_thread(self._replica.snapshot())

        after = earlier[-1].taken_at if earlier else Instant(0)
        async with place.work_folder() as work:
            ident = await repository.save_state(state, manifest, needed, work=work, after=after)
        log.info("cluster-backed-up", backup=ident[:8])
        is_scheduled = timing.is_scheduled(settings, progress, now)
        saved = replace(
            progress,
            saved_at=now,
            backup_id=ident,
            images=len(needed),
            contents=digest,
            warning=warning,
        )
        if is_scheduled:
            saved = replace(saved, scheduled_at=now)
        if lacking:
            # Nothing expires: a state that lacks an image must not push out one that has all.
            return timing.after_failure(saved, lacking[0], now)
        if is_scheduled:  # a prune is slow, and locks the repository
            await _forget_expired(repository, settings, manifest.cluster_id)
        return replace(saved, error="", failures=0)

    async def _save_images(
        self, repository: ClusterRepository, snapshots: dict[str, str]
    ) -> dict[str, str]:
        """Add the images in use to ``snapshots``. Returns the errors of the others, by key."""
        errors: dict[str, str] = {}
        while True:
            # Anew each time: a deployment may bring further images while one is saved.
            in_use = contents.images_in_use(self._replica.view)
            key = min(in_use.keys() - snapshots.keys() - errors.keys(), default=None)
            if key is None:
                return errors
            image = in_use[key]
            try:
                snapshots[key] = await self._save_image(repository, image)
            except _FAILURES as exc:  # the secrets must be saved all the same
                errors[key] = f"image {image.repository} is not saved: {_describe(exc)}"

    async def _save_image(self, repository: ClusterRepository, image: StoredImage) -> str:
        store = await self._node.part(NodeImages).service()
        async with store.on_disk(image) as folder:
            return await repository.save_image(image.id, folder, image.blobs)


def _describe(exc: Exception) -> str:
    return (exc.message if isinstance(exc, SwarmletError) else str(exc))[:_MAX_ERROR]


def _password_warning(view: StoreView, settings: ClusterBackups) -> str:
    if name := contents.secret_with_password(view, settings.password):
        return (
            f"secret {name} has the password of the cluster's backups, with which its nodes and "
            "deployers can read all secrets; remove it"
        )
    return ""


async def _forget_expired(
    repository: ClusterRepository, settings: ClusterBackups, cluster_id: str
) -> None:
    """Remove this cluster's expired states. Those of a cluster that it has replaced all stay."""
    try:
        own = [state for state in await repository.states() if state.cluster_id == cluster_id]
        expired = timing.expired(settings, [state.taken_at for state in own])
        await repository.forget_states([own[position].id for position in expired])
    except _FAILURES as exc:
        # A prune needs an exclusive lock. The new backup is good all the same.
        log.warning("cluster-backups-not-pruned", reason=_describe(exc))
