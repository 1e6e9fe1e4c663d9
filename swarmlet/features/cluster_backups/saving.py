"""Makes one backup of the cluster's images and state, checks it, and removes expired ones."""

from collections.abc import Collection, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.api.core.shapes import rfc3339
from swarmlet.control.cluster_backups import contents, succession, timing
from swarmlet.control.volumes import checks
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.cluster_backups.node import BackupPlace
from swarmlet.features.images.node import NodeImages
from swarmlet.features.volumes.messages import RepositoryDamaged
from swarmlet.features.volumes.node import damage, files
from swarmlet.features.volumes.node.restic import BY_HAND
from swarmlet.manager.leader_task import LeaderContext
from swarmlet.model.cluster_backups.layout import SavedState
from swarmlet.model.cluster_backups.settings import ClusterBackups
from swarmlet.model.objects import StoredImage
from swarmlet.model.volumes.checks import MAX_REMEMBERED, SHORT_ID, Damage, absent, perhaps_expired
from swarmlet.runtime import log
from swarmlet.runtime.clock import Instant
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.repositories import check_of
from swarmlet.state.store import StoreView

#: What saving can fail with: restic, the disk, or an answer of restic that cannot be read.
FAILURES: Final = (SwarmletError, OSError, msgspec.DecodeError)

_MAX_ERROR: Final = 1000


def describe(exc: Exception) -> str:
    return (exc.message if isinstance(exc, SwarmletError) else str(exc))[:_MAX_ERROR]


def digest(view: StoreView, generation: int) -> str:
    """A digest of the state that changes whenever a new backup is needed."""
    # A forced cluster saves at once, since only that stops the managers that it has left out.
    return f"{contents.digest(view)}/{generation}"


class StateBackup:
    """One backup. After :meth:`run`, the attributes say how it has ended."""

    def __init__(
        self, leader: LeaderContext, node: FeatureContext, settings: ClusterBackups
    ) -> None:
        self._leader = leader
        self._node = node
        self._settings = settings
        self._place = node.part(BackupPlace)
        view = leader.replica.view
        self._check = check_of(view, settings.cluster_repository, settings.cluster_repository_id)
        self._is_requested = timing.is_requested(view)
        self._earlier: list[SavedState] = []
        #: The snapshots of the images by their keys, and why the state lacks others.
        self._images: dict[str, str] = {}
        self._lacking: list[str] = []
        self.progress = progress_of(view)
        if self._is_requested:
            self.progress = replace(self.progress, answered=self.progress.requested)
        self.damage: Damage | None = None
        self.needs_check = False

    async def run(self) -> None:
        try:
            error = await self._back_up()
        except FAILURES as exc:
            error = describe(exc)
            if isinstance(exc, RepositoryDamaged):
                self.damage = exc.damage
        if error:
            self.progress = timing.after_failure(self.progress, error, self._leader.now())
        else:
            self.progress = replace(self.progress, error="", failures=0)

    async def _back_up(self) -> str:
        """Save and check the state. Returns what is wrong with the backup, or ""."""
        leader = self._leader
        settings = self._settings
        repository = self._repository = self._place.repository(settings.place, settings.secret)
        repository.lost_hosts = checks.lost_hosts(leader.replica.view, leader.now())
        repository.marks = [BY_HAND] if self._is_requested else []
        await repository.open_known(settings.cluster_repository_id)
        earlier = self._earlier = await repository.states()
        succession.require_own_place(leader.replica.view, leader.generation, earlier)
        self._images = {key: ident for state in earlier for key, ident in state.images.items()}
        remembered = checks.without_given_up(self._check, self.progress.kept)
        listed = [state.id for state in earlier]
        unexpired = timing.unexpired(self._check, remembered, earlier)
        excused = perhaps_expired(remembered, listed[-1:], unexpired, repository.unreadable)
        missed = [ident for ident in absent(remembered, listed) if ident not in excused]
        self._remember([*missed, *listed])
        if missed:
            self.damage = Damage(reason=damage.VANISHED)
        is_scheduled = timing.is_scheduled(settings, self.progress, leader.now())

        work_folder = self._place.work_folder
        verdict = await damage.save_whole(repository, self._save, self._check.altered, work_folder)
        self.damage = verdict.damage or self.damage
        self.needs_check = verdict.has_healed
        if is_scheduled:
            self.progress = replace(self.progress, scheduled_at=self.progress.saved_at)
        # Nothing expires then: a state that lacks something must not push out a whole one.
        if verdict.damage and not verdict.is_whole:
            return f"the state or one of its images is damaged: {verdict.damage.reason}"
        if self._lacking:
            return self._lacking[0]
        if is_scheduled and not (self.damage or self._check.damage):  # a prune is slow, and locks
            await self._forget_expired()
        return ""

    def _remember(self, idents: Sequence[str]) -> None:
        kept = tuple(ident[:SHORT_ID] for ident in idents[-MAX_REMEMBERED:])
        self.progress = replace(self.progress, kept=kept)

    async def _save(self, damaged: Collection[str] | None) -> list[str]:
        """Back up the images that the repository lacks, then the state; return snapshot IDs."""
        if damaged:
            self._images = {key: i for key, i in self._images.items() if i not in damaged}
        errors = await self._save_images()

        # No await until the state is captured, so that the manifest describes this very state.
        view = self._leader.replica.view
        now = self._leader.now()
        in_use = contents.images_in_use(view)
        needed = {key: self._images[key] for key in in_use if key in self._images}
        # A registry's image that has no copy can be pulled again, so it is no reason for an alarm.
        self._lacking = [
            errors[key] for key, image in in_use.items() if key in errors and not image.cached
        ]
        manifest = contents.manifest(view, now, needed, rfc3339)
        manifest = replace(manifest, generation=self._leader.generation)
        saved = replace(
            self.progress,
            saved_at=now,
            images=len(needed),
            contents=digest(view, self._leader.generation),
            warning=_password_warning(view, self._settings),
        )
        state = await files.in_own_thread(self._leader.replica.snapshot())

        if damaged is not None:
            self._earlier = await self._repository.states()
        after = self._earlier[-1].taken_at if self._earlier else Instant(0)
        async with self._place.work_folder() as work:
            ident = await self._repository.save_state(
                state, manifest, needed, work=work, after=after
            )
        log.info("cluster-backed-up", backup=ident[:8])
        self.progress = replace(saved, backup_id=ident)
        self._remember([*saved.kept, ident])
        return [ident, *needed.values()]

    async def _save_images(self) -> dict[str, str]:
        """Save the images in use that have no snapshot. Returns the errors of some, by key."""
        errors: dict[str, str] = {}
        while True:
            # Anew each time: a deployment may bring further images while one is saved.
            in_use = contents.images_in_use(self._leader.replica.view)
            key = min(in_use.keys() - self._images.keys() - errors.keys(), default=None)
            if key is None:
                return errors
            image = in_use[key]
            try:
                self._images[key] = await self._save_image(image)
            except FAILURES as exc:  # the secrets must be saved all the same
                errors[key] = f"image {image.repository} is not saved: {describe(exc)}"

    async def _save_image(self, image: StoredImage) -> str:
        store = await self._node.part(NodeImages).service()
        async with store.on_disk(image) as folder:
            return await self._repository.save_image(image.id, folder, image.blobs)

    async def _forget_expired(self) -> None:
        """Remove this cluster's expired state backups, but none of a cluster that it replaced."""
        cluster = self._leader.replica.view.cluster
        assert cluster is not None
        try:
            own = [s for s in await self._repository.states() if s.cluster_id == cluster.id]
            expired = timing.expired(self._settings, own, self._leader.now())
            if not expired:
                return
            gone = {ident[:SHORT_ID] for ident in expired}
            self._remember([ident for ident in self.progress.kept if ident not in gone])
            # A prune moves the data of the kept states into new files, which the store may lose.
            self.needs_check = True
            await self._repository.forget_states(expired)
        except FAILURES as exc:
            # A prune needs an exclusive lock. The new backup is good all the same.
            log.warning("cluster-backups-not-pruned", reason=describe(exc))


def _password_warning(view: StoreView, settings: ClusterBackups) -> str:
    if name := contents.secret_with_password(view, settings.password):
        return (
            f"secret {name} has the password of the cluster's backups, with which its nodes and "
            "deployers can read all secrets; remove it"
        )
    return ""
