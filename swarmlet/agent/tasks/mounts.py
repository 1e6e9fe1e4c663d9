"""Prepares the mounts that the engine cannot: archives, and subpaths on older engines."""

import hashlib
import os
import posixpath
import shlex
import shutil
import stat
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import trio
from msgspec.structs import replace

from swarmlet.agent.tasks import journals
from swarmlet.agent.tasks.journals import FileUser
from swarmlet.agent.tasks.mount_folders import MountFolders
from swarmlet.agent.tasks.secrets import FileMount
from swarmlet.agent.tasks.store import TaskHandle
from swarmlet.agent.volumes import placing
from swarmlet.agent.volumes.placing import FilePlacement, Owner
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.versions import parse_version
from swarmlet.engine.core.volumes import is_stopped, parse_volume
from swarmlet.errors import NotFound, PreparationFailed
from swarmlet.model import file_archives, users
from swarmlet.model.file_archives import ArchiveEntry, EntryKind, EntryPath
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.paths import name_some
from swarmlet.model.quantities import format_bytes
from swarmlet.model.secret_files import ContainerFile, files_of, has_archives, mount_at
from swarmlet.model.specs import ContainerSpec, Mount, VolumeOptions
from swarmlet.model.volumes.labels import is_local_volume
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import mounts

#: Where a container has the volumes of which an older engine gives it only a subpath.
_HOLDER: Final = "/dev/.swarmlet"

#: A link in that folder to the folder itself.
_HERE: Final = "here"

#: Seconds for the engine to remove a container that has never run.
_REMOVAL_TIMEOUT: Final = 10.0

_T = TypeVar("_T")


class _Archive(NamedTuple):
    """An archive from a task's secrets or configs, with its entries.

    They are unpacked into ``volume``. If that is None, they get a mount of their own.
    """

    file: ContainerFile
    entries: list[ArchiveEntry]
    volume: Mount | None


def needs_work(container: ContainerSpec) -> bool:
    """Whether :meth:`TaskMounts.before_start` has anything to do."""
    return has_archives(container) or any(map(_subpath, container.mounts))


def _subpath(mount: Mount) -> str:
    return mount.volume_options.subpath if mount.volume_options and is_local_volume(mount) else ""


class TaskMounts:
    """Prepares the mounts of a task before its container is created and started.

    The methods take a task whose templates are filled in, and raise PreparationFailed.
    ``tasks`` are those of the node, whose containers may use the same files.
    """

    def __init__(
        self, engine: Engine, folders: MountFolders, tasks: Iterable[TaskHandle] = ()
    ) -> None:
        self._tasks = tasks
        self._engine = engine
        self._folders = folders
        self._named_users: dict[tuple[str, str], Owner | None] = {}

    async def before_create(
        self, task: Assignment, files: Sequence[FileMount], image: str
    ) -> tuple[Assignment, list[FileMount]]:
        """Unpack a task's archives, and return the task and the files to give to the engine.

        No volume is touched: the task's predecessor may still run on it.
        """
        container = task.spec.container
        await self._create_bind_sources(container)
        if not needs_work(container):
            return task, list(files)
        archives = await _read_archives(container, files)
        unpacked = await self._unpack(task, archives, await self._user(task, image))
        archive_paths = {archive.file.path for archive in archives}
        plain = [file for file in files if file.target not in archive_paths]
        # The engine would fill a volume with the image's files, which a bind mount hides.
        filled = [archive.volume for archive in archives]
        own = [_without_copy(mount) if mount in filled else mount for mount in container.mounts]
        if not self._has_subpaths and any(map(_subpath, own)):
            with _errors("the subpaths cannot be prepared"):
                own = await self._work_in_folder(task, partial(_with_bound_subpaths, own))
        container = replace(container, mounts=tuple(own))
        task = replace(task, spec=replace(task.spec, container_spec=container))
        return task, plain + unpacked

    async def before_start(
        self, task: Assignment, files: Sequence[FileMount], container_ref: str
    ) -> list[str]:
        """Unpack the archives and bind the subpaths that a created container mounts.

        This is needed again after a boot. Returns warnings.
        """
        container = task.spec.container
        if not needs_work(container):
            return []
        details = await self._engine.inspect(container_ref)
        user = await self._user(task, details["Image"])
        archives = await _read_archives(container, files)
        await self._unpack(task, archives, user)
        starting = convert.parse_container(details)
        if starting.started_at and has_archives(container) and not self._has_subpaths:
            await self._bind_present_subpaths(task)
        warnings = []
        for archive in archives:
            if archive.volume is not None:
                warnings += await self._place(task, starting, archive, archive.volume, user)
        for mount in filter(_subpath, container.mounts):
            await self._provide_subpath(task, mount, user)
        return warnings

    async def _work_in_folder(self, task: Assignment, work: Callable[[Path], _T]) -> _T:
        return await self._folders.work_in(task.task_id, await self._engine.pid(), work)

    @property
    def _has_subpaths(self) -> bool:
        return parse_version(self._engine.api_version) >= convert.HAS_SUBPATH

    async def _create_bind_sources(self, container: ContainerSpec) -> None:
        for mount in container.mounts:
            is_wanted = mount.bind_options is not None and mount.bind_options.create_mountpoint
            if is_wanted and parse_version(self._engine.api_version) < convert.CREATES_BIND_SOURCE:
                with _errors(f"{mount.source} cannot be made"), suppress(FileExistsError):
                    await trio.Path(mount.source).mkdir(mode=0o755, parents=True)

    # --- archives -------------------------------------------------------------------------------

    async def _unpack(
        self, task: Assignment, archives: Sequence[_Archive], user: Owner | None
    ) -> list[FileMount]:
        unpacked = []
        for file, entries, volume in archives:
            if volume is None:
                with _errors(f"{file.kind} {file.name} cannot be unpacked"):
                    write = partial(_write_once, file.path, entries, _given(file) or user)
                    path = await self._work_in_folder(task, write)
                unpacked.append(FileMount(str(path), file.path))
        return unpacked

    async def _place(
        self,
        task: Assignment,
        starting: convert.Container,
        archive: _Archive,
        mount: Mount,
        user: Owner | None,
    ) -> list[str]:
        file = archive.file
        failure = f"{file.kind} {file.name} cannot be placed into volume {mount.source}"
        folder = await self._folder_of(mount)
        if folder is None:
            raise PreparationFailed(f"{failure}, which has a driver or options on this node")
        containers = await self._engine.volume_users([mount.source])
        placement = FilePlacement(
            archive.entries,
            _subpath(mount),
            owner=_given(file) or _writer(mount, user),
            placer=task.service_name if task.job else f"{task.service_name}.{task.slot}",
            is_in_use=not all(map(is_stopped, containers)),
        )
        users = [
            FileUser(task.spec.container, starting),
            *journals.other_users(self._tasks, starting),
        ]
        journaled = await self._journaled(mount.source, folder, placement, users)
        placement = placement._replace(journaled=journaled)
        with _errors(failure):
            conflicts = await trio.to_thread.run_sync(placing.place, folder, placement)
        paths = {path: posixpath.join(file.path, *path) for path in conflicts}
        plain = sorted(paths[path] for path in paths.keys() - journaled.keys())
        warnings = [_conflict_warning(task, mount, plain)] if plain else []
        for path in sorted(paths.keys() & journaled.keys()):
            warnings.append(_journal_warning(task, paths[path], journaled[path]))
        return warnings

    async def _journaled(
        self, volume: str, folder: Path, placement: FilePlacement, users: Sequence[FileUser]
    ) -> dict[EntryPath, str]:
        """The files that an archive would change under a container's journal, with that journal.

        The container would apply the journal to the new file, and so destroy the database.
        """
        written = [
            (user, mount)
            for user in users
            for mount in user.spec.mounts
            if mount.source == volume and _subpath(mount) and not mount.read_only
        ]
        if not written:
            return {}
        subpaths = {_subpath(mount) for _, mount in written}
        files = await trio.to_thread.run_sync(placing.differing_files, folder, placement, subpaths)
        found: dict[EntryPath, str] = {}
        for user, mount in written:
            path = files.get(_subpath(mount))
            if path is None or path in found:
                continue
            target = posixpath.normpath(mount.target)
            if journal := await journals.journal_in_use(self._engine, user, target):
                found[path] = journal
        return found

    # --- subpaths -------------------------------------------------------------------------------

    async def _folder_of(self, mount: Mount) -> Path | None:
        """A volume's folder; None if the engine mounts something there only while it is in use."""
        volume = await self._engine.volume(mount.source)
        return None if parse_volume(volume).storage else Path(volume["Mountpoint"])

    async def _provide_subpath(self, task: Assignment, mount: Mount, user: Owner | None) -> None:
        folder = await self._folder_of(mount)
        if folder is None:
            api = parse_version(self._engine.api_version)
            if reason := convert.mount_too_new(api, subpath=True, read_only=False):
                raise PreparationFailed(f"volume {mount.source} has options, so {reason}")
            return
        subpath = _subpath(mount)
        with _errors(f"subpath {subpath} of volume {mount.source} cannot be mounted"):
            owner = _writer(mount, user)
            await trio.to_thread.run_sync(placing.make_subpath, folder, subpath, owner)
            if not self._has_subpaths:
                await self._work_in_folder(task, partial(_bind_subpath, mount, folder))

    async def _bind_present_subpaths(self, task: Assignment) -> None:
        """Bind what a container had at its last start, or the engine shows none of its journals."""
        for mount in filter(_subpath, task.spec.container.mounts):
            with suppress(OSError):  # the start makes what is missing, or says why it cannot
                if folder := await self._folder_of(mount):
                    await self._work_in_folder(task, partial(_bind_subpath, mount, folder))

    # --- the container's user -------------------------------------------------------------------

    async def _user(self, task: Assignment, image: str) -> Owner | None:
        """The user that a container starts as; None for root, who may become any other."""
        details = await self._engine.image(image)
        text = task.spec.container.user or (details.get("Config") or {}).get("User") or "0"
        name, _, group = text.partition(":")
        uid = 0 if name in {"", "root"} else users.number_of(name)
        if uid is None:
            key = (details["Id"], name)
            if key not in self._named_users:
                self._named_users[key] = await self._look_up(task, *key)
            user = self._named_users[key]
        else:
            user = Owner(uid)
        if user is None or user.uid == 0:
            return None
        gid = users.number_of(group)
        return user if gid is None else user._replace(gid=gid)

    async def _look_up(self, task: Assignment, image: str, name: str) -> Owner | None:
        """Look up a user in an image, through a temporary container that never starts.

        The task's own would not do: the engine reads none of its files until all its mounts exist.
        """
        container = f"swarmlet-user-{task.task_id}"
        body = {"Image": image, "Entrypoint": ["none"], "HostConfig": {"NetworkMode": "none"}}
        await self._engine.remove(container)  # a crash may have left it
        try:
            await self._engine.create_shielded(container, body)
            ids = users.passwd_ids(await self._engine.small_file(container, "/etc/passwd"), name)
        except NotFound:
            return None  # the engine will say that it knows no such user
        finally:
            with trio.move_on_after(_REMOVAL_TIMEOUT, shield=True):
                await self._engine.remove(container)
        return Owner(*ids) if ids else None


def _given(file: ContainerFile) -> Owner | None:
    return Owner(file.uid, file.gid) if file.has_owner else None


def _writer(mount: Mount, user: Owner | None) -> Owner | None:
    """The user who should own a mount's folder; None if the mount is read-only.

    A reader that happens to start first must not take the folder from the service that writes.
    """
    return None if mount.read_only else user


@contextmanager
def _errors(failure: str) -> Generator[None]:
    try:
        yield
    except OSError as exc:
        raise PreparationFailed(f"{failure}: {exc.strerror}") from exc


def _name_for(target: str) -> str:
    """A short file name for a mount, which is a hash of its target path."""
    return hashlib.sha256(target.encode(errors="surrogateescape")).hexdigest()[:16]


# --- archives -----------------------------------------------------------------------------------


async def _read_archives(container: ContainerSpec, files: Sequence[FileMount]) -> list[_Archive]:
    """Read a task's archives from their files, which outlast a restart of the daemon."""
    sources = {file.target: Path(file.source) for file in files}
    archives = []
    size = 0
    for file in files_of(container):
        if not file.is_archive:
            continue
        volume = mount_at(container, file.path)
        failure = f"{file.kind} {file.name} cannot be unpacked"
        if volume is not None and not is_local_volume(volume):  # a template hid it from managers
            raise PreparationFailed(f"{failure}: the mount at {file.path} is no local volume")
        try:
            with _errors(failure):
                data = await trio.Path(sources[file.path]).read_bytes()
            entries = await trio.to_thread.run_sync(file_archives.read_archive, data)
            if volume is not None:
                file_archives.require_placeable(entries)
        except ValueError as exc:
            raise PreparationFailed(f"{failure}: {exc}") from exc
        size += file_archives.unpacked_size(entries)
        if size > file_archives.MAX_UNPACKED:
            limit = format_bytes(file_archives.MAX_UNPACKED)
            raise PreparationFailed(f"{failure}: the task's archives take more than {limit}")
        archives.append(_Archive(file, entries, volume))
    return archives


def _write_once(
    target: str, entries: Sequence[ArchiveEntry], owner: Owner | None, folder: Path
) -> Path:
    """Unpack an archive, unless that is done. No container can reach these files meanwhile."""
    path = folder / _name_for(target)
    if path.exists():
        return path
    work = path.with_suffix(".unfinished")
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir()
    top = work / "top"
    for entry in entries:
        own = top.joinpath(*entry.path)
        if entry.kind is EntryKind.FOLDER:
            own.mkdir()
        elif entry.kind is EntryKind.LINK:
            own.symlink_to(os.fsdecode(entry.data))
        else:
            own.write_bytes(entry.data)
        os.lchown(own, *placing.ids_for(entry, owner))
        if entry.kind is not EntryKind.LINK:
            own.chmod(entry.mode)
    return top.rename(path)


def _without_copy(mount: Mount) -> Mount:
    options = mount.volume_options or VolumeOptions()
    return replace(mount, volume_options=replace(options, no_copy=True))


def _conflict_warning(task: Assignment, mount: Mount, paths: Sequence[str]) -> str:
    if mount.read_only:
        way_out = "copy it in through a service that writes the volume"
    elif paths[0] == posixpath.normpath(mount.target):  # cp cannot replace a file that is mounted
        way_out = f"swarmlet exec -i {task.service_name} tee {paths[0]} < FILE"
    else:
        way_out = f"swarmlet cp FILE {task.service_name}:{paths[0]}"
    return (
        f"your version of {name_some(paths)} is not applied, since a program has changed or "
        f"deleted the one in volume {mount.source}; to overwrite that: {way_out}, and restart"
    )


def _journal_warning(task: Assignment, path: str, journal: str) -> str:
    """Its way out removes the containers first: a write to the file alone would destroy it too."""
    service = task.service_name.removeprefix(f"{task.service_labels.get(STACK_LABEL)}_")
    script = f"rm -f {shlex.quote(journal)} && cat > {shlex.quote(path)}"
    return (
        f"your version of {path} is not applied, since the cluster's has the journal {journal}, "
        "which would destroy it; to discard the cluster's data: swarmlet compose down, then "
        f"swarmlet compose run --rm -T {service} sh -c {shlex.quote(script)} < FILE, and up"
    )


# --- subpaths -----------------------------------------------------------------------------------


def _with_bound_subpaths(own: Sequence[Mount], folder: Path) -> list[Mount]:
    """Turn volume mounts with a subpath into bind mounts, for an engine without subpaths.

    The container still has to mount the volume. Only so the engine creates it, spares it in a
    prune, and lists the container among its users, where all guards of volumes look.
    """
    holder = Mount(type="bind", source=str(folder / "holder"), target=_HOLDER, read_only=True)
    # It hides the whole volumes again. Engines refuse two mounts at one path, and mount the longer
    # path later; so this one reaches the same folder through the link.
    cover = replace(holder, target=f"{_HOLDER}/{_HERE}/{_HERE}")
    result = [holder, cover]
    for mount in own:
        if not _subpath(mount):
            result.append(mount)
            continue
        source = _make_bind_source(folder, mount)
        result.append(
            Mount(type="bind", source=str(source), target=mount.target, read_only=mount.read_only)
        )
        options = replace(mount.volume_options or VolumeOptions(), subpath="", no_copy=True)
        result.append(replace(mount, target=f"{_HOLDER}/{source.name}", volume_options=options))
    return result


def _make_bind_source(folder: Path, mount: Mount) -> Path:
    """Create the folders for a subpath's mounts, and return the one to bind the subpath to."""
    source = folder / _name_for(mount.target)
    (folder / "holder" / source.name).mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError):
        (folder / "holder" / _HERE).symlink_to(".")
    with suppress(FileExistsError):
        source.mkdir()
    return source


def _bind_subpath(mount: Mount, volume: Path, folder: Path) -> None:
    """Mount a subpath where the engine expects it.

    If the engine got its path, a container could put a link there just before the engine mounts it.
    """
    source = _make_bind_source(folder, mount)
    mounts.detach(source)  # a restore may have replaced the volume since the last start
    if source.is_dir():
        source.rmdir()
    else:
        source.unlink()
    with placing.opened_subpath(volume, _subpath(mount)) as descriptor:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            source.mkdir()
        else:
            source.touch()
        mounts.bind(descriptor, source)
