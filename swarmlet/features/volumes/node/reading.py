"""Finds the backup of a volume that a request means, and explains why it cannot be read."""

from collections.abc import AsyncGenerator, Collection, Generator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import RepositoryDamaged
from swarmlet.features.volumes.node import damage, files
from swarmlet.features.volumes.node.restic import (
    Backup,
    Repository,
    WrongPassword,
    lost_cluster_key,
)
from swarmlet.model.volumes import choice
from swarmlet.model.volumes.checks import (
    MAX_LISTED,
    SHORT_ID,
    Damage,
    DamagedBackup,
    rebuild_advice,
)
from swarmlet.model.volumes.records import CLUSTER_KEY, BackupSpec

_INDEX_ADVICE: Final = (
    "the store has lost data, or only the repository's index is damaged; try again after "
    "swarmlet backup check; if that cannot run, as without the volume's node"
)


@contextmanager
def explaining_lost_key(spec: BackupSpec) -> Generator[None]:
    """If the cluster's own password is refused in the block, raise an error with the remedy."""
    try:
        yield
    except WrongPassword as exc:
        if spec.secret_id != CLUSTER_KEY:
            raise
        raise lost_cluster_key(spec.repository) from exc


class BackupReader:
    """The backups of one volume in a repository. Methods raise SwarmletError or OSError."""

    def __init__(self, repository: Repository, name: str, work_folder: damage.WorkFolder) -> None:
        self._repository = repository
        self._name = name
        self._work_folder = work_folder
        self._backups: list[Backup] = []

    async def choose(
        self, ident: str, *, for_restore: bool, refuted: Collection[str] = ()
    ) -> Backup:
        """The backup with this ID, or the latest for "". A verification takes a failed one too."""
        own = [b for b in await self._repository.backups() if self._name in b.names]
        listed = choice.with_refuted([backup.listed for backup in own], refuted)
        self._backups = [
            b._replace(failure=entry.failure) for b, entry in zip(own, listed, strict=True)
        ]
        if self._repository.unreadable and not ident:
            raise self._unknown_latest()
        chosen = choice.named(self._name, listed, ident)
        if for_restore and not ident:
            choice.require_clear_latest(listed)
        return self._backups[listed.index(chosen)]

    def later_than(self, backup: Backup) -> list[Backup]:
        """The volume's backups after one that was chosen."""
        idents = [each.id for each in self._backups]
        return self._backups[idents.index(backup.id) + 1 :]

    def _unknown_latest(self) -> RepositoryDamaged:
        reason = f"the store has altered the file of snapshot {self._repository.unreadable[0][:8]}"
        whole = self._backups[-1] if self._backups else None
        message = (
            f"{reason}, which may be the latest backup; {_advice_to_take(whole, 'can be listed')}"
        )
        return RepositoryDamaged(message, Damage(reason=reason))

    @asynccontextmanager
    async def explaining(self, backup: Backup) -> AsyncGenerator[None]:
        """If the block fails because a backup is damaged, name the newest one that is whole."""
        try:
            yield
        except files.ProgramFailed as exc:
            others = {
                other.id: other
                for other in self._backups
                # The backups of another volume with this name are no substitute.
                if other.is_of_new_volume == backup.is_of_new_volume
                if other.id != backup.id and not other.failure
            }
            try:
                findings, broken = await damage.find_damaged(
                    self._repository, exc, [backup.id, *others], self._work_folder
                )
            except (FailedPrecondition, OSError):
                raise exc from None  # why the search has failed too says less
            if backup.id not in broken:
                raise
            title = choice.title_of(backup.listed)
            found = damage.as_damage(findings)
            whole = next((b for b in reversed(others.values()) if b.id not in broken), None)
            if findings.has_stale_index and not (findings.missing or findings.altered):
                # All data may still be there, and nobody must give up a backup for this.
                remedy = f"{_INDEX_ADVICE}, {rebuild_advice(self._repository.location)}"
                way = _advice_to_take(whole, "can be read now")
                message = f"backup {title} cannot be read: {remedy}; {way}"
            else:
                way = _advice_to_take(whole, "is whole")
                message = f"backup {title} is damaged: {found.reason}; {way}"
                # While the volume's node is lost, no check runs that would name them.
                damaged = tuple(
                    DamagedBackup(id=b.id[:SHORT_ID], names=b.names, data_at=b.data_at)
                    for b in self._backups
                    if b.id in broken
                )
                found = replace(found, backups=damaged[-MAX_LISTED:])
            raise RepositoryDamaged(message, found) from exc


def _advice_to_take(backup: Backup | None, quality: str) -> str:
    if backup is None:
        return f"no other backup of the volume {quality}"
    title = choice.title_of(backup.listed)
    return f"the newest backup that {quality} is {title}: use --backup {backup.id[:8]}"
