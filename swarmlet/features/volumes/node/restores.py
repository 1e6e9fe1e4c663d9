"""Lists backups, and unpacks them into snapshots or into temporary volumes for verification."""

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.features.volumes.messages import RequestRefused, VerifyBackup
from swarmlet.features.volumes.node import files, older_backups, tar_tags
from swarmlet.features.volumes.node.capture import TAR
from swarmlet.features.volumes.node.postgres.moments import LogRestore, read_spans, with_log_ends
from swarmlet.features.volumes.node.postgres.programs import ProgramRunner
from swarmlet.features.volumes.node.reading import BackupReader, explaining_lost_key
from swarmlet.features.volumes.node.restic import Repository, unpaused_read
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.features.volumes.node.uploads import make_like
from swarmlet.model.volumes import choice, unpaused
from swarmlet.model.volumes.labels import is_archive
from swarmlet.model.volumes.records import NO_DATA, BackupRecord, BackupSpec, Unpaused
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
            if is_archive(location):
                listed = [await _describe_archive(location)]
                return VolumeReply(backups=tuple(b for b in listed if request.name in b.names))
            repository = Repository(location, request.secret, cache)
            own = [backup for backup in await repository.backups() if request.name in backup.names]
        marked = await older_backups.with_marks(repository, own, request.backup)
        reply = VolumeReply(backups=tuple(backup.listed for backup in marked))
        if not request.with_spans:
            return reply
        try:
            return replace(reply, spans=tuple(await read_spans(repository, own, request.bad)))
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
            architecture=backup.architecture,
            replayed_to=replayed_to,
            warnings=tuple(warnings),
            record=BackupRecord(
                repository=request.backup.repository,
                backup_id=backup.id,
                unpaused=unpaused.judge(backup, backup.names, request.backup.command),
            ),
        )

    async def replay_into(self, request: FetchVolumes, work: Path) -> Instant:
        """Unpack a backup into a folder. Returns up to when its log was replayed; 0 for none."""
        return (await self._unpack(request, work)).replayed_to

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
        if NO_DATA in sources:
            name = request.names[0]
            return _Unpacked(await self._make_empty(name, work), [f"volume {name} starts empty"])
        if spec.point and not spec.repository:
            return _Unpacked(await self._copy_point(request, work), [])
        if not spec.repository:
            return _Unpacked(await self._copy_volumes(list(spec.sources.values()), work), [])
        if is_archive(spec.repository):
            backup = await _describe_archive(spec.repository)
            doubts = _require_usable_files(request, backup)
            async with files.keeping_reserve(work):
                await files.run(*TAR, "--extract", f"--file={spec.repository}", cwd=work)
            return _Unpacked(backup, doubts)
        repository = await self._repository(request)
        reader = BackupReader(repository, sources[0], self._storage.work_folder)
        log = LogRestore(self._storage, self._runner, repository, request)
        with explaining_lost_key(spec):
            ident = await log.backup_for_moment(sources[0]) if log.has_moment else spec.backup_id
            chosen = await reader.choose(
                ident, for_restore=request.installs, refuted=request.refuted
            )
        if request.installs:
            chosen = await older_backups.with_changes(repository, chosen, spec)
        warnings = _require_usable_files(request, chosen.listed)
        await log.choose_image(chosen)
        async with reader.explaining(chosen):
            warnings += await repository.restore(chosen, sources, work)
        if chosen.failure and request.installs:
            warnings.insert(0, choice.failure_warning(chosen.listed))
        recovered = await log.bring_forward(chosen, reader.later_than(chosen), work)
        return _Unpacked(chosen.listed, [*recovered.warnings, *warnings], recovered.replayed_to)

    async def _make_empty(self, name: str, work: Path) -> ListedBackup:
        """Make an empty volume in the work folder, as if it were an unpacked backup."""
        present = await self._storage.find(name)
        await trio.Path(work, name).mkdir()
        await trio.to_thread.run_sync(make_like, work / name / "_data", present)
        return ListedBackup("", Instant(files.file_clock()), (name,))

    async def _copy_point(self, request: FetchVolumes, work: Path) -> ListedBackup:
        """Copy the volumes that a point has. It stays, in case the rollback must be repeated."""
        point = await self._storage.point_folder(request.backup.point)
        names = [name for name in request.names if await trio.Path(point, name).is_dir()]
        if request.names[0] not in names:
            raise NotFound("the node has lost the copy from before the deployment")
        for name in names:
            await _copy_as_unpacked(point / name, name, work)
        return ListedBackup("", request.backup.until, tuple(names))

    async def _copy_volumes(self, names: list[str], work: Path) -> ListedBackup:
        """Copy local volumes into the work folder, as if they were an unpacked backup."""
        await self._storage.require_no_writer(names)
        modified_at = 0
        for name in names:
            folder = await self._storage.folder(name)
            modified_at = max(modified_at, (await files.scan(folder)).modified_at)
            await _copy_as_unpacked(folder, name, work)
        return ListedBackup("", Instant(min(modified_at, files.file_clock())), tuple(names))


async def _copy_as_unpacked(folder: Path, name: str, work: Path) -> None:
    await trio.Path(work, name).mkdir()
    async with files.keeping_reserve(work):
        await files.run("cp", "--archive", "--reflink=auto", folder, work / name / "_data")


def _require_usable_files(request: FetchVolumes, backup: ListedBackup) -> list[str]:
    """Refuse to give a service files that it may not start on. Returns warnings.

    The manager refuses first, and with the steps, unless it could not list the backups in time.
    """
    spec = request.backup
    if not request.installs or spec.sources:  # for another name, the manager always lists them
        return []
    verdict = unpaused.judge(backup, request.names, spec.command)
    if verdict is Unpaused.ONLY_DUMP:
        raise RequestRefused(
            f"{unpaused.reason(backup)}; repeat the command for the steps that load it, or fetch "
            f"it with swarmlet cp --backup {backup.id[:8] or 'latest'}"
        )
    return [unpaused.NOTES[verdict]] if verdict is Unpaused.CHANGING else []


async def read_backups(
    location: str, secret: bytes, cache: Path, specs: Mapping[str, BackupSpec]
) -> list[ListedBackup]:
    """The complete backups of all volumes in a repository or a tar file, the oldest first.

    ``specs`` has the settings of each volume whose latest backup is to be restored.
    """
    if is_archive(location):
        return [await _describe_archive(location)]
    repository = Repository(location, secret, cache)
    backups = {backup.id: backup for backup in await repository.backups()}
    latest = {name: backup.id for backup in backups.values() for name in backup.names}
    wanted = {latest[name]: spec for name, spec in specs.items() if name in latest}
    for ident, spec in wanted.items():
        backups[ident] = await older_backups.with_changes(repository, backups[ident], spec)
    return await with_log_ends(repository, list(backups.values()))


async def _describe_archive(path: str) -> ListedBackup:
    output = await files.run("tar", "--list", f"--file={path}", "--exclude=*/_data/?*")
    entries = (line.removeprefix("./") for line in output.decode(errors="replace").splitlines())
    names = tuple(entry.removesuffix("/_data/") for entry in entries if entry.endswith("/_data/"))
    data_at = Instant((await trio.Path(path).stat()).st_mtime_ns)
    tags = await trio.to_thread.run_sync(tar_tags.read, Path(path))
    return ListedBackup("", data_at, names, unpaused=unpaused_read(tags, names))


async def _unpacked_folders(request: FetchVolumes, work: Path) -> dict[str, Path]:
    """The unpacked folder of each requested volume. Raises NotFound if the first is missing."""
    root = await trio.Path(work).resolve()
    folders = dict[str, Path]()
    for name in request.names:
        source = request.backup.sources.get(name, name)
        path = root / (name if source == NO_DATA else source) / "_data"
        if await path.resolve() == path and await path.is_dir():  # a link would lead out of it
            folders[name] = Path(path)
        elif not folders:
            raise NotFound(f"the backup does not hold volume {source}")
    return folders
