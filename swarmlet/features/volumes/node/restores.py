"""Lists backups, and unpacks them into snapshots or into temporary volumes for verification."""

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.features.volumes.messages import VerifyBackup
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.capture import TAR
from swarmlet.features.volumes.node.postgres.moments import LogRestore, read_spans, with_log_ends
from swarmlet.features.volumes.node.postgres.programs import ProgramRunner
from swarmlet.features.volumes.node.reading import BackupReader, explaining_lost_key
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import choice
from swarmlet.model.volumes.labels import is_archive
from swarmlet.model.volumes.records import BackupRecord
from swarmlet.model.volumes.requests import FetchVolumes, ListBackups, ListedBackup, VolumeReply
from swarmlet.runtime.clock import Instant

#: Starts a service on substitute volumes, and returns a description of the checks that passed.
TryService = Callable[[VerifyBackup, Mapping[str, str]], Awaitable[str]]


class _Unpacked(NamedTuple):
    """An unpacked backup, whose volumes are in ``NAME/_data`` below a work folder."""

    backup: ListedBackup
    warnings: list[str]
    #: The time up to which a database's log was replayed onto it.
    replayed_to: Instant = Instant(0)


class VolumeRestores:
    """Restores and verifies backups on this node. Methods raise SwarmletError or OSError."""

    def __init__(
        self, storage: VolumeStorage, runner: ProgramRunner, try_service: TryService
    ) -> None:
        self._runner = runner
        self._storage = storage
        self._try_service = try_service

    async def _repository(self, request: FetchVolumes) -> Repository:
        cache = await self._storage.restic_cache()
        return Repository(request.backup.repository, request.secret, cache)

    async def list_backups(self, request: ListBackups) -> VolumeReply:
        """The complete backups of a volume, the oldest first."""
        cache = await self._storage.restic_cache()
        location = request.backup.repository
        with explaining_lost_key(request.backup):
            if is_archive(location) or not request.with_spans:
                listed = await read_backups(location, request.secret, cache)
                return VolumeReply(backups=tuple(b for b in listed if request.name in b.names))
            repository = Repository(location, request.secret, cache)
            own = [backup for backup in await repository.backups() if request.name in backup.names]
        reply = VolumeReply(backups=tuple(backup.listed for backup in own))
        try:
            return replace(reply, spans=tuple(await read_spans(repository, own)))
        except FailedPrecondition as exc:  # the backups can be restored without their log
            return replace(reply, warnings=(f"the database's log cannot be read: {exc.message}",))

    async def fetch(self, request: FetchVolumes) -> VolumeReply:
        """Unpack a backup into a snapshot of each of the volumes that it holds."""
        replaced = request.names if request.installs else ()
        await self._storage.require_only_tasks(replaced, running=True)
        async with self._storage.work_folder() as work:
            backup, warnings, replayed_to = await self._unpack(request, work)
            folders = await _unpacked_folders(request, work)
            # Check this now, before tasks are stopped in vain.
            await self._storage.require_only_tasks(replaced, running=True)
            for name, folder in folders.items():
                await self._storage.adopt_snapshot(name, request.attempt, folder)
        restored = {folder.parent.name for folder in folders.values()}
        for name in (name for name in backup.names if name not in restored):
            if request.backup.sources:  # the advice below would replace the original's data
                warnings.append(f"volume {name} was saved with it, and is left out")
            else:
                warnings.append(
                    f"volume {name} was saved with it, but stays as it is; to restore that too: "
                    f"swarmlet volume restore {name}"
                )
        return VolumeReply(
            names=tuple(folders),
            data_at=backup.data_at,
            postdated_to=backup.postdated_to,
            replayed_to=replayed_to,
            warnings=tuple(warnings),
            record=BackupRecord(repository=request.backup.repository, backup_id=backup.id),
        )

    async def verify(self, request: VerifyBackup) -> VolumeReply:
        """Verify a fetched backup by starting the service on it."""
        trial = request.trial
        folders = {name: await self._storage.data(name, trial.snapshot) for name in trial.names}
        async with self._storage.temporary_volumes(folders, trial.attempt) as volumes:
            scans = [await files.scan(await self._storage.folder(v)) for v in volumes.values()]
            if not any(scan.has_files for scan in scans):
                raise FailedPrecondition("it holds no file")  # a database would initialise itself
            return VolumeReply(message=await self._try_service(request, volumes))

    async def _unpack(self, request: FetchVolumes, work: Path) -> _Unpacked:
        spec = request.backup
        sources = [spec.sources.get(name, name) for name in request.names]
        if not spec.repository:
            return _Unpacked(await self._copy_volumes(list(spec.sources.values()), work), [])
        if is_archive(spec.repository):
            backup = await _describe_archive(spec.repository)
            async with files.keeping_reserve(work):
                await files.run(*TAR, "--extract", f"--file={spec.repository}", cwd=work)
            return _Unpacked(backup, [])
        repository = await self._repository(request)
        reader = BackupReader(repository, sources[0], self._storage.work_folder)
        log = LogRestore(self._storage, self._runner, repository, request)
        with explaining_lost_key(spec):
            ident = await log.backup_for_moment(sources[0]) if log.has_moment else spec.backup_id
            chosen = await reader.choose(
                ident, for_restore=request.installs, refuted=request.refuted
            )
        async with reader.explaining(chosen):
            warnings = await repository.restore(chosen, sources, work)
        if chosen.failure and request.installs:
            warnings.insert(0, choice.failure_warning(chosen.listed))
        recovered = await log.bring_forward(chosen, reader.later_than(chosen), work)
        return _Unpacked(chosen.listed, [*recovered.warnings, *warnings], recovered.replayed_to)

    async def _copy_volumes(self, names: list[str], work: Path) -> ListedBackup:
        """Copy local volumes into the work folder, as if they were an unpacked backup."""
        await self._storage.require_no_writer(names)
        modified_at = 0
        for name in names:
            folder = await self._storage.folder(name)
            modified_at = max(modified_at, (await files.scan(folder)).modified_at)
            await trio.Path(work, name).mkdir()
            async with files.keeping_reserve(work):
                await files.run("cp", "--archive", "--reflink=auto", folder, work / name / "_data")
        return ListedBackup("", Instant(min(modified_at, files.file_clock())), tuple(names))


async def read_backups(
    location: str, secret: bytes, cache: Path, *, with_logs: bool = False
) -> list[ListedBackup]:
    """The complete backups of all volumes in a repository or a tar file, the oldest first."""
    if is_archive(location):
        return [await _describe_archive(location)]
    repository = Repository(location, secret, cache)
    backups = await repository.backups()
    if with_logs:
        return await with_log_ends(repository, backups)
    return [backup.listed for backup in backups]


async def _describe_archive(path: str) -> ListedBackup:
    output = await files.run("tar", "--list", f"--file={path}", "--exclude=*/_data/?*")
    entries = (line.removeprefix("./") for line in output.decode(errors="replace").splitlines())
    names = tuple(entry.removesuffix("/_data/") for entry in entries if entry.endswith("/_data/"))
    return ListedBackup("", Instant((await trio.Path(path).stat()).st_mtime_ns), names)


async def _unpacked_folders(request: FetchVolumes, work: Path) -> dict[str, Path]:
    """The unpacked folder of each requested volume. Raises NotFound if the first is missing."""
    root = await trio.Path(work).resolve()
    folders = dict[str, Path]()
    for name in request.names:
        source = request.backup.sources.get(name, name)
        path = root / source / "_data"
        if await path.resolve() == path and await path.is_dir():  # a link would lead out of it
            folders[name] = Path(path)
        elif not folders:
            raise NotFound(f"the backup does not hold volume {source}")
    return folders
