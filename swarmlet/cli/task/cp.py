"""``cp``: files and folders between this machine and a task, by the rules of ``docker cp``."""

import base64
import json
import os
import posixpath
import stat
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple, TypedDict, Unpack

import click
from click.shell_completion import CompletionItem
from msgspec.structs import replace

from swarmlet.cli import volume_backups
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import archives, task_lookup
from swarmlet.cli.common.options import FILE, NODE, ObjectNameType
from swarmlet.cli.errors import CliError, NoSuchObject, UsageError
from swarmlet.client.api import RemoteError, quote_segment
from swarmlet.client.containers import get_container
from swarmlet.client.duplex import CHUNK
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.containers import PathStatus
from swarmlet.model.api.docker.tasks import ApiTask
from swarmlet.model.api.volume_operations import RepositoryQuery
from swarmlet.runtime import console

#: In place of a local path: a tar archive on stdin or stdout.
STREAM: Final = "-"

_STAT_HEADER: Final = "X-Docker-Container-Path-Stat"

#: The bits of a file's mode in that header (Go's ``fs.FileMode``).
_IS_FOLDER: Final = 1 << 31
_IS_LINK: Final = 1 << 27

#: Every container has these mounts, whose files are only in memory.
_KERNEL_FOLDERS: Final = ("/dev", "/proc", "/sys")


class CopyOptions(NamedTuple):
    keeps_owners: bool = False
    follows_link: bool = False


class _RemotePath(NamedTuple):
    """A path in a task. ``task`` is the user's name for the task, and ``route`` its API path."""

    task: str
    route: str
    path: str

    def __str__(self) -> str:
        return f"{self.task}:{self.path}"


class _BackupPlace(TypedDict):
    repository: str
    secret: str
    node: str


def _complete_path(
    ctx: click.Context, param: click.Parameter, incomplete: str
) -> "list[CompletionItem]":
    from swarmlet.cli.common import completion  # noqa: PLC0415 - it imports every noun

    return completion.complete_copied_path(ctx, param, incomplete)


@click.command(
    epilog=example(
        "swarmlet cp shop_web:/srv/report.csv .",
        "swarmlet cp ./uploads/. shop_web:/srv/uploads",
        "swarmlet cp --backup tuesday shop_web:/srv/uploads/logo.png .",
    ),
)
@click.option("-a", "--archive", is_flag=True, help="Keep the files' user and group IDs.")
@click.option("-L", "--follow-link", is_flag=True, help="If SOURCE is a link, copy its target.")
@click.option(
    "--backup",
    metavar="WHICH",
    help=f"Copy out of a volume's backup: latest, {volume_backups.WHICH}.",
)
@click.option(
    "--from", "repository", default="", metavar="PLACE", help="With --backup: where it is."
)
@click.option(
    "--secret",
    default="",
    type=ObjectNameType("secret"),
    help="With --from: its password and keys.",
)
@click.option("--node", default="", type=NODE, help="With --backup: read it on this node.")
@click.argument("source", type=FILE, shell_complete=_complete_path)
@click.argument("destination", type=FILE, shell_complete=_complete_path)
@pass_app
def copy(
    app: App,
    /,
    source: str,
    destination: str,
    backup: str | None,
    *,
    archive: bool,
    follow_link: bool,
    **place: Unpack[_BackupPlace],
) -> None:
    """Copy a file or a folder into a task or out of it, on any node; or out of a backup.

    Write the task's side as TASK:PATH, where TASK is a service (shop_web) or one of its tasks
    (shop_web.1). FOLDER/. copies only the contents. To use a tar archive on stdin or stdout, write
    - as the local path. With --backup, no task needs to run, and SOURCE can also be VOLUME:PATH.
    """
    options = CopyOptions(keeps_owners=archive, follows_link=follow_link)
    if backup is not None:
        _copy_from_backup(app, source, destination, options, backup, place)
    elif any(place.values()):
        raise UsageError("--from, --secret and --node need --backup", advice="add --backup latest")
    else:
        copy_between(app, source, destination, options)


def copy_between(app: App, source: str, destination: str, options: CopyOptions) -> None:
    """Copy files into or out of a task.

    Raises UsageError unless exactly one of the two paths is in a task.
    """
    source_task, source_path = split_argument(source)
    target_task, target_path = split_argument(destination)
    if bool(source_task) == bool(target_task):
        raise UsageError(
            "exactly one of SOURCE and DESTINATION must be in a task",
            advice="write that one as TASK:PATH, and a local name with a colon as ./NAME",
        )
    if not source_path or not target_path:
        raise UsageError("a path is empty", advice="write the task's side as TASK:PATH")
    if source_task:
        copy_out(app, source_task, source_path, target_path, options)
    else:
        copy_in(app, source_path, target_task, target_path, options)


def split_argument(text: str) -> tuple[str, str]:
    """The task and the path of an argument; the task is "" for a local path."""
    task, colon, path = text.partition(":")
    if not colon or not task or task.startswith(".") or "/" in task:
        return "", text
    return task, path


def _means_contents(path: str) -> bool:
    return path == "." or path.endswith("/.")


def _must_be_folder(path: str) -> bool:
    return path.endswith("/") or _means_contents(path)


def _absolute(path: str) -> str:
    """A task's path in its shortest form. As in Docker, a relative one begins at the root."""
    return posixpath.normpath("/" + path.lstrip("/"))


def _in_container(task: str, container: str, path: str) -> _RemotePath:
    return _RemotePath(task, f"/containers/{quote_segment(container)}/archive", path)


def _container_of(app: App, task: str, running: ApiTask | None) -> str:
    """The ID of a task, or else of a plain container. Raises RemoteError if there is none.

    Later, a missing container could not be told from a missing path.
    """
    if running:
        return running.id
    with task_lookup.advising_full_name(task):
        return get_container(app.client, task).id


def _resolve(app: App, remote: _RemotePath) -> tuple[str, int | None]:
    """The path that a task's path leads to, and its mode; None if nothing is there."""
    path = _absolute(remote.path)
    for _ in ("the path", "its link's target"):  # the engine follows a chain of links to its end
        try:
            header = app.client.head(remote.route, {"path": path}, _STAT_HEADER)
        except RemoteError as error:
            if error.status == 404:
                break
            # This answer has no body. The same refusal of a GET says why.
            next(app.client.stream(remote.route, {"path": path}), None)
            raise
        status = decode(json.loads(base64.urlsafe_b64decode(header)), PathStatus)
        if not status.mode & _IS_LINK:
            return path, status.mode
        path = _absolute(posixpath.join(posixpath.dirname(path), status.link_target))
    return path, None


def _require_on_disk(running: ApiTask | None, task: str, path: str, way_out: str) -> None:
    """Raise CliError for a path in a task that lies on a tmpfs or in the kernel's folders.

    Docker would copy to or from the folder that the mount hides, and report success.
    """
    mounts = running.spec.container.mounts if running else ()
    in_memory = dict.fromkeys(_KERNEL_FOLDERS, True)
    in_memory |= {_absolute(mount.target): mount.type == "tmpfs" for mount in mounts}
    folders = (path, *map(str, PurePosixPath(path).parents))
    nearest = next((folder for folder in folders if folder in in_memory), None)
    if nearest and in_memory[nearest]:
        raise CliError(
            f"cp cannot reach {task}:{path}, because the files of {nearest} are only in memory",
            advice=way_out,
        )


# --- out of a task ------------------------------------------------------------------------------


def copy_out(app: App, task: str, source: str, destination: str, options: CopyOptions) -> None:
    """Copy files out of a running task to this machine."""
    _require_no_terminal(app, destination)
    running = task_lookup.find_running_task(app, task)
    remote = _in_container(task, _container_of(app, task, running), source)
    path = _absolute(source)
    name = posixpath.basename(path)
    if options.follows_link or _must_be_folder(source):
        path, _ = _resolve(app, remote)
    _require_on_disk(running, task, path, f"swarmlet exec {task} cat PATH > FILE reads a file")
    if _means_contents(source):
        name = ""
    if destination == STREAM:
        for chunk in _download(app, remote, path if name else posixpath.join(path, ".")):
            console.write_raw(chunk)
        return
    _save(
        app, _download(app, remote, path), _Copied(remote, name, path != "/"), destination, options
    )


def _copy_from_backup(
    app: App, source: str, destination: str, options: CopyOptions, backup: str, where: _BackupPlace
) -> None:
    owner, typed = split_argument(source)
    if not owner or not typed or not destination or split_argument(destination)[0]:
        raise UsageError(
            "with --backup, SOURCE is SERVICE:PATH or VOLUME:PATH, and DESTINATION is local",
            advice="to put a file back, copy it to this machine first, and then into the task",
        )
    if options.follows_link:
        raise UsageError("links in a backup are not followed", advice="leave out --follow-link")
    _require_no_terminal(app, destination)
    volume, path = volume_backups.locate(app, owner, typed)
    name = "" if _means_contents(typed) else posixpath.basename(_absolute(typed)) or volume
    place = RepositoryQuery(**where)
    place = replace(place, backup=volume_backups.find_backup(app, volume, backup, place))
    is_named = bool(name) and path != "/"
    inner = volume_backups.VolumePath(volume, path if is_named else posixpath.join(path, "."))
    chunks = volume_backups.download_files(app, inner, place)
    if destination == STREAM:
        for chunk in chunks:
            console.write_raw(chunk)
        return
    _save(app, chunks, _Copied(_RemotePath(owner, "", typed), name, is_named), destination, options)
    for _ in chunks:
        pass  # only the response's end shows that the node could read all files


def _require_no_terminal(app: App, destination: str) -> None:
    if destination == STREAM and app.is_terminal():
        raise UsageError("an archive is not written to a terminal", advice="redirect stdout")


class _Copied(NamedTuple):
    """What is being copied out: its source and its name.

    ``is_named`` says whether the archive's entries begin with a top-level name.
    """

    source: _RemotePath
    name: str
    is_named: bool


def _save(
    app: App, chunks: Iterable[bytes], copied: _Copied, destination: str, options: CopyOptions
) -> None:
    with archives.open_archive(chunks) as archive:
        first = archive.next()
        if first is None:
            raise CliError(f"the archive of {copied.source} is empty")
        is_folder = first.isdir() or not copied.is_named
        if _must_be_folder(copied.source.path) and not is_folder:
            raise CliError(f"{copied.source} is no folder")
        folder, name = _local_place(destination, copied.name, is_folder=is_folder)
        unpacker = archives.Unpacker(
            folder, name, is_named=copied.is_named, keeps_owners=options.keeps_owners, warn=app.warn
        )
        unpacker.unpack(archive)


def _download(app: App, remote: _RemotePath, path: str) -> Iterator[bytes]:
    try:
        yield from app.client.stream(remote.route, {"path": path})
    except RemoteError as error:
        if error.status != 404 or error.about:
            raise
        advice = "check the path: it begins at /, and * is not expanded"
        raise NoSuchObject(f"there is no file or folder {remote}", advice=advice) from error


def _local_place(destination: str, name: str, *, is_folder: bool) -> tuple[Path, str]:
    """The local folder that gets a copy, and the copy's name there."""
    path = Path(os.path.realpath(destination))
    if path.is_dir():
        return path, name
    if path.exists() and not path.is_file():
        raise CliError(f"{destination} is neither a file nor a folder", advice="- is stdout")
    if path.exists() and is_folder:
        raise CliError(f"a folder cannot replace the file {destination}")
    if _must_be_folder(destination) and not is_folder:
        raise NoSuchObject(f"there is no folder {destination}", advice="create it first")
    if not path.parent.is_dir():
        raise NoSuchObject(f"there is no folder {path.parent}", advice="create it first")
    return path.parent, path.name


# --- into a task --------------------------------------------------------------------------------


def copy_in(app: App, source: str, task: str, destination: str, options: CopyOptions) -> None:
    """Copy files from this machine into a running task."""
    if source == STREAM and sys.stdin.isatty():
        raise UsageError("an archive is not read from a terminal", advice="redirect stdin")
    running = task_lookup.find_running_task(app, task)
    remote = _in_container(task, _container_of(app, task, running), destination)
    archive: Iterable[bytes]
    if source == STREAM:
        _require_folder(app, remote)
        folder, name = _absolute(destination), ""
        archive = iter(partial(os.read, sys.stdin.fileno(), CHUNK), b"")
    else:
        folder, name, archive = _pack_for(app, source, remote, options)
    way_out = f"swarmlet exec {task} sh -c 'cat > PATH' < FILE writes a file"
    _require_on_disk(running, task, _absolute(f"{folder}/{name}"), way_out)
    # Without this, a file would replace a whole folder of the same name.
    query = {"path": folder, "noOverwriteDirNonDir": "true"}
    try:
        app.client.upload(remote.route, query, archive)
    except RemoteError as error:
        if "resource busy" in error.message:  # the engine's only sign of a mounted file
            error.advice = f"cp cannot replace a file that is mounted by itself; {way_out}"
        raise
    if running and "." not in task and task != running.id:
        _note_other_tasks(app, task, running.service_id, running.id)


def _pack_for(
    app: App, source: str, remote: _RemotePath, options: CopyOptions
) -> tuple[str, str, Iterable[bytes]]:
    """The task's folder that gets a local file or folder, the copy's name, and the archive."""
    path = Path(os.path.abspath(source))  # noqa: PTH100 - a link keeps its name
    name = "" if _means_contents(source) else path.name
    if options.follows_link or _must_be_folder(source):
        path = Path(os.path.realpath(source))
    with archives.file_errors("read", source):
        mode = path.lstat().st_mode
    if _must_be_folder(source) and not stat.S_ISDIR(mode):
        raise CliError(f"{source} is no folder")
    if stat.S_IFMT(mode) not in {stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK}:
        raise CliError(f"{source} is no file, folder or link", advice="- reads an archive")
    folder, name = _remote_place(app, remote, name, is_folder=stat.S_ISDIR(mode))
    archive = archives.pack(path, name, keeps_owners=options.keeps_owners, warn=app.warn)
    return folder, name, archive


def _remote_place(app: App, remote: _RemotePath, name: str, *, is_folder: bool) -> tuple[str, str]:
    """The task's folder that gets a copy, and the copy's name there."""
    path, mode = _resolve(app, remote)
    if mode is not None and mode & _IS_FOLDER:
        return path, name
    if mode is not None and is_folder:
        raise CliError(f"a folder cannot replace the file {remote}")
    folder, name = posixpath.split(path)
    if _must_be_folder(remote.path) and not is_folder:
        folder = path
    _require_folder(app, remote._replace(path=folder))
    return folder, name


def _require_folder(app: App, remote: _RemotePath) -> None:
    """Raise NoSuchObject unless a path in a task is a folder.

    Podman would create it, and so hide a typing mistake.
    """
    _, mode = _resolve(app, remote)
    if mode is None or not mode & _IS_FOLDER:
        raise NoSuchObject(f"there is no folder {remote}", advice="check the name, or create it")


def _note_other_tasks(app: App, reference: str, service_id: str, task_id: str) -> None:
    others = [t for t in task_lookup.running_tasks(app, service_id) if t.id != task_id]
    if others:
        app.warn(
            f"{reference} has {len(others) + 1} tasks, and only one got the copy; "
            f"to choose it, write {reference}.SLOT or {reference}.NODE"
        )
