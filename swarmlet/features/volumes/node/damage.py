"""Finds what a restic repository has lost, and which snapshots that affects.

restic saves no data again that its index lists. So after the store has lost a file, every later
backup with that data is damaged too, until the index is rebuilt from the files that exist.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from swarmlet.engine.core.convert import parse_instant
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import RepositoryDamaged
from swarmlet.features.volumes.node import files, restic_output
from swarmlet.features.volumes.node.restic import (
    INCOMPLETE,
    REFUTES,
    Repository,
    Snapshot,
    backups_among,
    latest_of_each,
)
from swarmlet.features.volumes.node.restic_output import CheckFindings
from swarmlet.model.volumes import checks
from swarmlet.model.volumes.checks import (
    MAX_LISTED,
    SHARES,
    SHORT_ID,
    CheckOrder,
    Damage,
    DamagedBackup,
)
from swarmlet.runtime import clock

#: Gives a new, empty folder for the time of a block.
WorkFolder = Callable[[], AbstractAsyncContextManager[Path]]

#: Makes a backup, and returns the snapshots that it needs. It gets None at first. If it is called
#: again, it gets those that are damaged, and must read all files anew.
SaveBackup = Callable[[Collection[str] | None], Awaitable[Sequence[str]]]

VANISHED: Final = "the store has lost the files that list some backups"
_ALTERED: Final = "the store has altered data"

_ALL_DATA: Final = "--read-data"

#: restic divides packs into shares by the first byte of their IDs, so into this many at most.
_FINEST_SHARES: Final = 256

#: If packs in more of those shares are to be read again, one run reads all data instead.
_MAX_RUNS: Final = 8


class _Match(msgspec.Struct):
    """An entry of ``restic find``."""

    snapshot: str


async def inspect(repository: Repository, *options: str) -> CheckFindings | None:
    """What ``restic check`` finds wrong; None if nothing. Without ``options``, it reads no data.

    Raises FailedPrecondition if the store does not let it come to a verdict.
    """
    try:
        await repository.run("check", "--no-lock", "--with-cache", *options)
    except files.ProgramFailed as exc:
        found = restic_output.findings(exc.stderr)
        if found is None:
            raise
        return found
    return None


def as_damage(findings: CheckFindings) -> Damage:
    """Turn a check's findings into a record of damage, still without the affected backups."""
    if findings.missing:
        reason = f"the store has lost {len(findings.missing)} of its files"
    elif findings.altered:
        reason = _ALTERED
    elif findings.has_stale_index:
        reason = "the store has lost data"
    else:
        reason = f"restic check says: {findings.complaint}"
    paths = tuple(f"data/{pack[:2]}/{pack}" for pack in sorted(findings.altered))
    return Damage(reason=reason, altered=paths[:MAX_LISTED])


def _packs_among(paths: Collection[str]) -> frozenset[str]:
    return frozenset(path.rpartition("/")[2] for path in paths if path.startswith("data/"))


def _with_altered(findings: CheckFindings | None, packs: frozenset[str]) -> CheckFindings | None:
    if not packs:
        return findings
    findings = findings or CheckFindings(
        frozenset(), frozenset(), has_stale_index=False, complaint=""
    )
    return findings._replace(altered=findings.altered | packs)


class Inspector:
    """Examines a repository for damage.

    It needs an empty cache, since cached files would hide what the store has lost.
    """

    def __init__(self, repository: Repository) -> None:
        self.repository = repository

    async def repair(self, altered: Collection[str] = (), *options: str) -> CheckFindings | None:
        """Rebuild a stale index, and return what is still wrong.

        ``altered`` are the files that an earlier check has found altered.
        """
        repository = self.repository
        findings = await inspect(repository, *options)
        suspects = _packs_among(altered) | (findings.altered if findings else frozenset())
        if findings and findings.has_stale_index:
            # Only now that the cache has the index. restic drops the parts that it cannot load.
            has_new_name = await repository.supports("repair")
            await repository.run(*(("repair", "index") if has_new_name else ("rebuild-index",)))
            findings = await inspect(repository)
        if findings:  # restic 0.12 names packs by the start of their IDs
            findings = findings._replace(altered=frozenset())
        return _with_altered(findings, await self._present(suspects))

    async def _present(self, packs: frozenset[str]) -> frozenset[str]:
        """The full IDs of those restic pack files that still exist in the repository.

        A user may have moved one away.
        """
        if not packs:
            return packs
        listed = await self.repository.list_files("packs")
        return frozenset(pack for pack in listed if pack.startswith(tuple(packs)))

    async def read_again(self, altered: Collection[str]) -> list[str]:
        """Read the files that were found altered, and return those that are still altered."""
        shares = {int(pack[:2], 16) + 1 for pack in await self._present(_packs_among(altered))}
        runs = [f"--read-data-subset={share}/{_FINEST_SHARES}" for share in sorted(shares)]
        still: list[str] = []
        for option in runs if len(runs) <= _MAX_RUNS else [_ALL_DATA]:
            if findings := await inspect(self.repository, option):
                still += as_damage(findings).altered
        return still

    async def damaged(self, idents: Sequence[str], findings: CheckFindings | None) -> set[str]:
        """The snapshots among ``idents`` that cannot be restored because of the ``findings``."""
        if findings is None or not idents:
            return set()
        broken = await self._unindexed(idents)
        rest = [ident for ident in idents if ident not in broken]
        return broken | await self._with_data_in(findings.missing | findings.altered, rest)

    async def _unindexed(self, idents: Sequence[str]) -> set[str]:
        """The snapshots with a folder that cannot be read, or with data that the index lacks."""
        try:
            warnings: list[str] = []
            argv = ("stats", "--no-lock", "--mode=raw-data", *idents)
            await self.repository.run(*argv, warn=warnings.append)
        except files.ProgramFailed as exc:
            if not restic_output.shows_damage(exc.stderr):
                raise
            if len(idents) == 1:
                return set(idents)
            half = len(idents) // 2  # restic does not say which snapshot it is
            return await self._unindexed(idents[:half]) | await self._unindexed(idents[half:])
        if "Ignoring" in "".join(warnings):  # restic succeeds without a snapshot that it lacks
            raise FailedPrecondition(restic_output.explain(warnings[0], "a backup cannot be read"))
        return set()

    async def _with_data_in(self, packs: frozenset[str], idents: Sequence[str]) -> set[str]:
        """The snapshots with a file that has data in these packs."""
        if not packs or not idents:
            return set()
        snapshots = (f"--snapshot={ident}" for ident in idents)
        argv = ("find", "--no-lock", "--json", "--pack", *snapshots, *sorted(packs))
        output = await self.repository.run(*argv)
        found = {match.snapshot for match in msgspec.json.decode(output, type=list[_Match])}
        return {ident for ident in idents if any(full.startswith(ident) for full in found)}


@asynccontextmanager
async def inspecting(repository: Repository, work_folder: WorkFolder) -> AsyncGenerator[Inspector]:
    async with work_folder() as folder:
        yield Inspector(repository.with_cache(folder / "cache"))


# --- in a backup ----------------------------------------------------------------------------------


class BackupVerdict(NamedTuple):
    """What the check after a backup has found."""

    #: What is wrong with the repository, although the new backup may be whole.
    damage: Damage | None = None
    is_whole: bool = True
    #: The backup was saved a second time, which may have mended older ones too.
    has_healed: bool = False


async def save_whole(
    repository: Repository,
    save: SaveBackup,
    altered: Collection[str],
    work_folder: WorkFolder,
) -> BackupVerdict:
    """Make a backup, check it, and make it again if it lacks something that the store has lost."""
    try:
        idents = await save(None)
    except files.ProgramFailed as exc:
        # restic also fails if the index, or the backup before this one, is damaged.
        may_be_damage = exc.status == INCOMPLETE or restic_output.shows_damage(exc.stderr)
        findings = await inspect(repository) if may_be_damage else None
        if findings is None:
            raise
        idents = ()
    else:
        findings = _with_altered(await inspect(repository), _packs_among(altered))
        if findings is None:
            return BackupVerdict()
    try:
        async with inspecting(repository, work_folder) as inspector:
            return await _heal(inspector, idents, save, altered)
    except FailedPrecondition as exc:  # the cluster must learn of the damage all the same
        raise RepositoryDamaged(exc.message, as_damage(findings)) from exc


async def _heal(
    inspector: Inspector, idents: Sequence[str], save: SaveBackup, altered: Collection[str]
) -> BackupVerdict:
    findings = await inspector.repair(altered)
    broken = await inspector.damaged(idents, findings)
    # Altered data is still in the index, so a second try for that would pause the tasks in vain.
    saves_again = not idents or bool(broken and findings and findings.has_stale_index)
    if saves_again:
        idents = await save(broken)
        findings = await inspector.repair(altered)
        broken = await inspector.damaged(idents, findings)
    return BackupVerdict(as_damage(findings) if findings else None, not broken, saves_again)


# --- in a restore ---------------------------------------------------------------------------------


async def find_damaged(
    repository: Repository,
    failure: files.ProgramFailed,
    idents: Sequence[str],
    work_folder: WorkFolder,
) -> tuple[CheckFindings, set[str]]:
    """Check a repository after a failed read; return the findings and the damaged ``idents``.

    Raises ``failure`` if there is no damage. It writes nothing, since a rehearsal must not, and
    other restores may be under way.
    """
    if not restic_output.may_be_damage(failure.stderr):
        raise failure
    async with inspecting(repository, work_folder) as inspector:
        # Only reading all data tells which files are altered. A missing one shows without that.
        options = [_ALL_DATA] if restic_output.is_garbled(failure.stderr) else []
        findings = await inspect(inspector.repository, *options)
        if findings is None:
            raise failure
        return findings, await inspector.damaged(idents, findings)


# --- a scheduled or requested check ---------------------------------------------------------------


class CheckVerdict(NamedTuple):
    damage: Damage | None = None
    #: The short IDs of the backups that were given up, and that the repository lists again.
    returned: tuple[str, ...] = ()


async def check(
    repository: Repository, order: CheckOrder, work: WorkFolder, *, tag: str = ""
) -> CheckVerdict:
    """Check a repository, mend its index, and return what remains damaged.

    ``tag`` is the kind of tag of the backups that ``order`` expects without naming volumes.
    """
    async with inspecting(repository, work) as inspector:
        repository = inspector.repository
        altered = await inspector.read_again(order.altered)
        options = [f"--read-data-subset={order.share}/{SHARES}"] if order.share else []
        findings = await inspector.repair(altered, *options)
        snapshots = await repository.snapshots()
        unreadable = await _unreadable_files(repository)
        broken = await inspector.damaged([snapshot.id for snapshot in snapshots], findings)
        if await _update_notes_and_remove(repository, snapshots, broken, order):
            snapshots = await repository.snapshots()
            known = as_damage(findings).altered if findings else ()
            findings = await inspector.repair(known) if findings else None
    damaged = _describe([s for s in snapshots if s.id in broken], snapshots)
    gone = _vanished(snapshots, repository.unreadable, order, tag)
    listed = {snapshot.id[:SHORT_ID] for snapshot in snapshots}
    returned = tuple(sorted(listed.intersection(order.given_up + order.to_forget)))
    if findings is None and not gone:
        return CheckVerdict(None, returned)
    damage = as_damage(findings) if findings else Damage(reason=VANISHED)
    damage = Damage(
        reason=_ALTERED if unreadable else damage.reason,
        backups=(*gone, *damaged)[-MAX_LISTED:],
        altered=damage.altered + unreadable,
    )
    return CheckVerdict(damage, returned)


async def _unreadable_files(repository: Repository) -> tuple[str, ...]:
    """The full paths of the snapshot files that restic could not read in its last listing."""
    starts = tuple(repository.unreadable)
    listed = await repository.list_files("snapshots") if starts else []
    return tuple(f"snapshots/{ident}" for ident in listed if ident.startswith(starts))


async def _update_notes_and_remove(
    repository: Repository, snapshots: Sequence[Snapshot], broken: set[str], order: CheckOrder
) -> bool:
    """Store the results of verifications, and remove damaged snapshots that nobody needs.

    Returns whether any was removed.
    """
    backups = {backup.id for backup in backups_among(snapshots)}
    notes = {snapshot.note for snapshot in snapshots if snapshot.note}
    wanted = notes | {f"{REFUTES}:{ident}" for ident in backups.intersection(order.refuted)}
    wanted -= {f"{REFUTES}:{ident}" for ident in order.verified}
    whole_notes = {snapshot.note for snapshot in snapshots if snapshot.id not in broken}
    for note in sorted(wanted - whole_notes):
        await repository.add_note(note)
    needless = []
    for snapshot in snapshots:
        is_leftover = bool(snapshot.unconfirmed_volumes) and snapshot.id not in backups
        is_given_up = snapshot.id[:SHORT_ID] in order.to_forget
        if snapshot.note and snapshot.note not in wanted:
            needless.append(snapshot.id)
        elif snapshot.id in broken and (snapshot.note or is_leftover or is_given_up):
            needless.append(snapshot.id)
    await repository.remove(needless, prunes=False)
    return bool(needless)


def _vanished(
    snapshots: Sequence[Snapshot], unreadable: Collection[str], order: CheckOrder, tag: str
) -> list[DamagedBackup]:
    """The expected backups that the repository does not list, and that cannot have expired."""
    backups = backups_among(snapshots)
    states = sorted((s for s in snapshots if s.values(tag)), key=lambda s: parse_instant(s.time))
    listed = [*(backup.id for backup in backups), *(state.id for state in states)]
    known = {ident for _, remembered in order.expected for ident in remembered}
    volumes: dict[str, tuple[str, ...]] = {}
    # One set for all groups: after a split, each of them may let a common backup expire.
    excused = set(order.to_forget)
    for names, remembered in order.expected:
        if names:
            latest = latest_of_each(names, backups, order.ranks.get(names[0], 0))
        else:
            latest = {state.id for state in states[-1:]}
        unknown = [ident for ident in latest if ident[:SHORT_ID] not in known]
        excused |= checks.perhaps_expired(remembered, unknown, order.unexpired, unreadable)
        for ident in checks.absent(remembered, listed):
            volumes[ident] = volumes.get(ident, ()) + names
    return [
        DamagedBackup(id=ident, names=names, missed_at=clock.wall_clock())
        for ident, names in volumes.items()
        if ident not in excused
    ]


def _describe(damaged: Sequence[Snapshot], snapshots: Sequence[Snapshot]) -> list[DamagedBackup]:
    backups = {backup.id: backup for backup in backups_among(snapshots)}
    described = []
    for snapshot in damaged:
        backup = backups.get(snapshot.id)
        names = backup.names if backup else ()
        data_at = backup.data_at if backup else parse_instant(snapshot.time)
        described.append(DamagedBackup(id=snapshot.id[:SHORT_ID], names=names, data_at=data_at))
    return sorted(described, key=lambda backup: backup.data_at)
