"""The restic repository with backups of a cluster's state and images. Reads take no lock."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from swarmlet.engine.core.convert import parse_instant
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.restic import (
    BY_HAND,
    INCOMPLETE,
    Repository,
    RepositoryMissing,
    SnapshotSummary,
    WrongPassword,
    time_options,
)
from swarmlet.model.cluster_backups import layout
from swarmlet.model.cluster_backups.layout import BackupManifest, SavedState
from swarmlet.model.volumes.backup_secrets import exact, password_in
from swarmlet.runtime import clock, durable
from swarmlet.runtime.clock import Instant
from swarmlet.security import backups

#: The name of the host in all snapshots, since any manager may write them.
_HOST: Final = "--host=swarmlet"


class WrongBackupPassword(FailedPrecondition):
    """A repository of the cluster's backups has no key for this password."""


class ClusterRepository(Repository):
    """The restic repository ``PLACE/cluster``, which holds saved states and images.

    Methods raise SwarmletError or OSError.
    """

    def __init__(self, place: str, secret: bytes, cache: Path) -> None:
        secret = exact(secret)  # else a stored password would end at its " #"
        super().__init__(layout.cluster_repository(place), secret, cache)
        self._place = place
        self._password = password_in(secret)

    # --- reading --------------------------------------------------------------------------------

    async def states(self) -> list[SavedState]:
        """List the state backups of all clusters in this repository, the oldest first."""
        try:
            snapshots = await self.snapshots()
        except WrongPassword as exc:
            raise WrongBackupPassword(
                f"the password does not open the backups in {self._place}",
                advice="use the RESTIC_PASSWORD with which swarmlet backup enable was run",
            ) from exc
        except RepositoryMissing as exc:
            raise RepositoryMissing(
                f"no backups of a cluster were found in {self._place}: {exc.message}",
                advice="name the place as swarmlet backup enable got it",
            ) from exc
        present = {snapshot.id for snapshot in snapshots}
        states = []
        for snapshot in snapshots:
            needs = (value.partition(":") for value in snapshot.values(layout.NEEDS_TAG))
            # Somebody may have removed an image's snapshot with restic itself.
            images = {key: ident for key, _, ident in needs if ident in present}
            for cluster_id in snapshot.values(layout.CLUSTER_TAG):
                date = parse_instant(snapshot.time)
                generation = snapshot.number(layout.GENERATION_TAG) or 0
                by_hand = BY_HAND in snapshot.tags
                states.append(
                    SavedState(snapshot.id, date, cluster_id, images, generation, by_hand)
                )
        return sorted(states, key=lambda state: state.taken_at)

    async def read_state(self, ident: str) -> bytes:
        """The decrypted state of a snapshot, as ``POST /swarmlet/restore`` takes it."""
        sealed = await self._read(ident, layout.STATE_FILE)
        return await files.in_own_thread(lambda: backups.open_state(sealed, self._password))

    async def _read(self, ident: str, name: str) -> bytes:
        return await self.run("dump", "--no-lock", ident, f"/{name}")

    async def restore_image(self, ident: str, folder: Path, *, skip: Collection[str] = ()) -> None:
        """Write an image's blobs into a folder, each named by its digest, except those to skip."""
        excluded = (f"--exclude=/{digest}" for digest in skip)
        async with files.keeping_reserve(folder):
            await self.run("restore", "--no-lock", *excluded, ident, f"--target={folder}")

    # --- writing --------------------------------------------------------------------------------

    async def save_image(self, image_id: str, folder: Path, digests: Collection[str]) -> str:
        """Save an image's blobs, and return the snapshot's ID.

        The snapshot is kept only if a saved state refers to it.
        """
        return await self._save(folder, digests, f"--tag={layout.IMAGE_TAG}:{image_id}")

    async def save_state(
        self,
        state: bytes,
        manifest: BackupManifest,
        images: Mapping[str, str],
        *,
        work: Path,
        after: Instant,
    ) -> str:
        """Save a state as the latest, read it back, and return the snapshot's ID.

        ``images`` is as in SavedState. ``work`` is an empty folder, and ``after`` the date of the
        latest state so far.
        """
        sealed = await files.in_own_thread(
            lambda: backups.seal(state, self._password, taken_at=manifest.taken)
        )
        contents = {
            layout.STATE_FILE: sealed,
            layout.MANIFEST_FILE: layout.encode_manifest(manifest),
        }
        for name, data in contents.items():
            await trio.Path(work, name).touch(durable.OWNER_ONLY)
            await trio.Path(work, name).write_bytes(data)
        ident = await self._save(
            work,
            contents,
            f"--tag={layout.CLUSTER_TAG}:{manifest.cluster_id}",
            f"--tag={layout.GENERATION_TAG}:{manifest.generation}",
            *(f"--tag={layout.NEEDS_TAG}:{key}:{snapshot}" for key, snapshot in images.items()),
            *(f"--tag={tag}" for tag in self.marks),
            *time_options(after, clock.wall_clock()),
        )
        try:
            await self._require_same(ident, sealed)
        except FailedPrecondition:
            with suppress(FailedPrecondition):  # the first failure says more
                await self.remove([ident], prunes=False)  # else it would pass for the latest
            raise
        return ident

    async def _require_same(self, ident: str, sealed: bytes) -> None:
        if await self._read(ident, layout.STATE_FILE) != sealed:
            raise FailedPrecondition("the repository returns another state than it was given")

    async def _save(self, folder: Path, names: Collection[str], *options: str) -> str:
        """Make a snapshot of some files of a folder, and return its full ID."""
        # Without a parent, so that restic trusts no file's times.
        argv = ("backup", "--json", "--quiet", "--force", _HOST, *options, *names)
        output = await self.run(*argv, cwd=folder, allowed=[INCOMPLETE])
        summary = SnapshotSummary.of(output)
        # restic saves a snapshot without the files that it could not find or read.
        if summary.total_files_processed != len(names):
            await self.remove([summary.snapshot_id], prunes=False)
            raise FailedPrecondition(f"restic could not read all files in {folder}")
        for snapshot in await self.snapshots():
            if snapshot.id.startswith(summary.snapshot_id):
                return snapshot.id
        raise FailedPrecondition(
            f"the repository does not list the new snapshot {summary.snapshot_id[:8]}"
        )

    async def forget_states(self, expired: Collection[str]) -> None:
        """Remove state backups and the images that only they need, and free their space."""
        kept = (state for state in await self.states() if state.id not in expired)
        needed = {ident for state in kept for ident in state.images.values()}
        images = {s.id for s in self._snapshots if s.values(layout.IMAGE_TAG)}
        if expired and not self.unreadable:  # an unreadable state may need any image
            await self.remove([*expired, *(images - needed)], prunes=True)
