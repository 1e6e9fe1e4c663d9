"""``compose fetch`` and ``restore``: the data of a mounted folder, to this machine and back."""

import os
import shlex
import tempfile
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import archives
from swarmlet.cli.common.loose_journals import warn_of_journals_of_volumes
from swarmlet.cli.common.options import FILE, TIMEOUT, YES
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue, CliError, NoSuchObject, UsageError
from swarmlet.cli.interruption import interrupted_by_sigterm
from swarmlet.cli.stacks import data_marks, packing
from swarmlet.cli.stacks.compose_facts import remembered_paths
from swarmlet.cli.stacks.config import read_project, report_stack_errors
from swarmlet.cli.stacks.data import volumes_in_use
from swarmlet.cli.stacks.data_marks import DataMarks
from swarmlet.cli.stacks.last_mounts import read_last_mounts
from swarmlet.cli.stacks.turn import read_turns
from swarmlet.cli.stacks.volume_export import export, files_if_all_here, has_same_files
from swarmlet.cli.volume_services import then_wait_for_services
from swarmlet.cli.volume_upload import open_upload
from swarmlet.cli.volumes import restore_upload
from swarmlet.model.api.volume_operations import VolumeUploadQuery
from swarmlet.model.naming import DATA_MARKS
from swarmlet.model.system_paths import is_within
from swarmlet.stack.compose.data_paths import IN_VOLUME
from swarmlet.stack.compose.paths import Keeping, PathRecord, mounted_paths, volume_name
from swarmlet.stack.project import absolute_path


class _Folder(NamedTuple):
    """A local path that a project mounts, with the volume that holds it in the cluster.

    The symlinks in ``path`` are resolved.
    """

    path: str
    name: str
    volume: str
    record: PathRecord
    #: Whether a service has it, or had it when it was removed.
    is_used: bool = False

    @property
    def is_data(self) -> bool:
        """Whether this is a data folder, whose files only the cluster has."""
        return self.record.keeping is Keeping.DATA and not self.record.is_file


@click.command(
    epilog=example("swarmlet compose fetch ./data", "swarmlet compose fetch ./data --to data.tar")
)
@click.argument("path", type=FILE, required=False)
@click.option(
    "--to", metavar="PLACE", type=FILE,
    help="Write to a new folder, or to a new .tar file, which keeps the files' owners.",
)  # fmt: skip
@pass_app
def fetch(app: App, path: str | None, to: str | None) -> None:
    """Download the cluster's data into the mounted folder PATH (default: all such folders).

    Run it before you back up the folder with tar or cp. No service needs to be running. First stop
    the services that write to the folder.
    """
    project = ComposeProject(app, needs_settings=False)
    known = _remembered(app, project)
    chosen = _choose(project, known, path, only_one=to is not None)
    for folder in chosen:
        if folder.volume in volumes_in_use(project.existing):
            app.warn(f"{folder.name} is in use, so a database's copy may be torn; stop it first")
    warn_of_journals_of_volumes(app, [folder.volume for folder in chosen])
    if to is not None:
        _fetch_to(app, chosen[0], Path(to))
        return
    marks = DataMarks(app, project.found.folder)
    data = [folder for folder in chosen if folder.is_data]
    if path is None:
        _require_expected_places(project, marks, data)
    data = [folder for folder in data if _needs_fetch(app, marks, folder)]
    for folder in data:
        _fetch_in_place(app, folder)
        # The fingerprint of an outer folder covers this one.
        for outer in (each for each in data if is_within(folder.path, each.path)):
            _mark(marks, project, outer)
    for above in {above for folder in data for above in Path(folder.path).parents}:
        if all(each in chosen for each in known if is_within(each.path, str(above))):
            data_marks.remove_note(above)
    _require_all_here(app, [folder for folder in chosen if not folder.is_data])


@click.command(
    epilog=example(
        "swarmlet compose restore ./data", "swarmlet compose restore ./data --from data.tar"
    )
)
@click.argument("path", type=FILE)
@click.option(
    "--from", "source", metavar="PLACE", type=FILE,
    help="Take this folder or tar archive, in place of the files in PATH.",
)  # fmt: skip
@click.option("--subpath", metavar="FOLDER", help="Take only this folder of the files.")
@YES
@TIMEOUT
@pass_app
def restore(
    app: App, /, path: str, source: str | None, timeout: str, subpath: str | None, *, yes: bool
) -> None:
    """Replace the cluster's data for the mounted folder PATH with the folder's local files.

    The present data is set aside, and running services that use it are restarted.
    """
    parse_timeout(timeout)
    if "" in (path, source):  # a script's empty variable would mean the working folder
        raise UsageError("a path is empty", advice="give it a value")
    project = ComposeProject(app, needs_settings=False)
    known = _remembered(app, project)
    known += _not_deployed_yet(app, project, known, path)
    chosen = _choose(project, known, path, only_one=bool(source or subpath))
    for folder in chosen:
        _require_restorable(project, folder, source)
    marks = DataMarks(app, project.found.folder)
    with then_wait_for_services(app, [folder.volume for folder in chosen], timeout):
        for folder in chosen:
            upload = open_upload(app, source or folder.path, unpacks=bool(source))
            query = VolumeUploadQuery(subpath=subpath or None)
            restore_upload(app, folder.volume, upload, query, timeout, yes=yes)
            if not source:
                _mark(marks, project, folder)


# --- which folders ------------------------------------------------------------------------------


def _remembered(app: App, project: ComposeProject) -> list[_Folder]:
    """The mounted folders that the cluster has recorded for a stack, outer ones first.

    The Compose files are not read, since their variables may be missing.
    """
    records = remembered_paths(app, project.name)
    present = (service.details.spec for service in project.deployed.values())
    last = read_last_mounts(app, present, project.turns or read_turns(app, project.name))
    volumes = {storage.source for mounts in last.values() for storage in mounts.by_target.values()}
    folders = []
    for name, record in records.items():
        path = absolute_path(name, project.found.folder)
        if not os.path.lexists(path) and os.path.lexists(record.source):
            path = record.source
        if record.keeping in IN_VOLUME:
            volume = volume_name(project.name, name)
            # A rollback changes what services mount, and no record of a path.
            users = {project.full_name(use.partition(":")[0]) for use in record.uses}
            is_used = volume in volumes or bool(users - last.keys())
            folders.append(_Folder(os.path.realpath(path), name, volume, record, is_used))
    return sorted(folders, key=lambda folder: folder.path)


def _not_deployed_yet(
    app: App, project: ComposeProject, known: Sequence[_Folder], typed: str
) -> list[_Folder]:
    """The folder for a typed path that the Compose files mount, but no deployment has yet."""
    real = os.path.realpath(typed)
    if not project.found.files or any(is_within(real, folder.path) for folder in known):
        return []
    with report_stack_errors(app, after="nothing was restored."):
        mounted = mounted_paths(read_project(project.sources(), project.name))
    return [
        _Folder(real, local.name, volume_name(project.name, local.name), PathRecord(Keeping.DATA))
        for path, local in mounted.items()
        if os.path.realpath(path) == real
    ]


def _choose(
    project: ComposeProject, known: Sequence[_Folder], typed: str | None, *, only_one: bool
) -> list[_Folder]:
    """The mounted folders at or below a typed path, or a folder's name as messages show it."""
    top = os.path.realpath(typed or "/")
    top = next((folder.path for folder in known if folder.name == typed), top)
    chosen = [folder for folder in known if is_within(folder.path, top)]
    if any(folder.is_used for folder in chosen):
        # A path that another one has replaced has outdated data, and is meant only if it is named.
        chosen = [folder for folder in chosen if folder.is_used or folder.path == top]
    names = ", ".join(folder.name for folder in known)
    if not chosen:
        raise NoSuchObject(
            f"the project {project.name} has no data for {typed or 'mounted folders'}",
            advice=f"give one of {names}" if known else "check the project's name",
        )
    if not only_one:
        return chosen
    exact = [folder for folder in chosen if folder.path == top]
    if not exact:
        raise BadValue("the options are for one mounted folder", advice=f"give one of {names}")
    return exact[:1]


def _mark(marks: DataMarks, project: ComposeProject, folder: _Folder) -> None:
    marks.write(marks.new(folder.path, stack=project.name, name=folder.name, volume=folder.volume))


# --- guards -------------------------------------------------------------------------------------


def _require_expected_places(
    project: ComposeProject, marks: DataMarks, folders: Sequence[_Folder]
) -> None:
    """Refuse to fetch into a folder outside the project that has no local marker file.

    Any deployer of the stack chooses these paths, and could fill a folder such as ``~/.ssh``.
    """
    for folder in folders:
        is_inside = is_within(folder.path, os.path.realpath(project.found.folder))
        if not (is_inside or marks.find(folder.path, folder.volume)):
            raise CliError(
                f"{folder.name} is {folder.path}, outside of the project; nothing was fetched",
                advice=f"to fill it, name it: swarmlet compose fetch {shlex.quote(folder.path)}",
            )


def _needs_fetch(app: App, marks: DataMarks, folder: _Folder) -> bool:
    """Whether a folder must be fetched: it is empty, or an untouched earlier copy.

    Raises CliError if it has other files than the cluster, since they may exist nowhere else.
    """
    is_copy = marks.is_untouched_copy(folder.path, folder.volume)
    if is_copy or not packing.look_at(folder.path).has_files:
        return True
    if not has_same_files(app, folder.volume, folder.path):
        raise CliError(
            f"{folder.name} has files here that the cluster's would replace; nothing was fetched",
            advice=f"move them away, or fetch {shlex.quote(folder.name)} with --to FOLDER",
        )
    return False


def _require_all_here(app: App, sent: Sequence[_Folder]) -> None:
    """Raise CliError if the cluster has files of a sent folder that this machine lacks.

    They are not fetched in place, because a later deployment would send them back, outdated.
    """
    lacking = [each.name for each in sent if files_if_all_here(app, each.volume, each.path) is None]
    if lacking:
        raise CliError(
            f"not fetched: {', '.join(lacking)}",
            why="the cluster has other files than this machine, whose own are sent with each up",
            advice=f"fetch each to another place: {shlex.quote(lacking[0])} --to FOLDER",
        )


def _require_restorable(project: ComposeProject, folder: _Folder, source: str | None) -> None:
    if not source and not packing.look_at(folder.path).has_files:
        raise CliError(
            f"{folder.name} has no files here; nothing was restored",
            advice="unpack the backup there, or name only folders that it has",
        )
    # A restarted task would add the files that it was sent before to those of the backup.
    if folder.record.keeping is Keeping.SENT and folder.volume in volumes_in_use(project.existing):
        raise CliError(
            f"services run with files that were sent from {folder.name}; nothing was restored",
            advice=f"first run swarmlet compose -p {project.name} stop",
        )


# --- fetching -----------------------------------------------------------------------------------


def _fetch_to(app: App, folder: _Folder, place: Path) -> None:
    if os.path.lexists(place):
        raise BadValue(f"{place} exists already", advice="give --to a new name")
    if place.name.endswith((".gz", ".tgz", ".xz", ".zst", ".bz2", ".zip")) or str(place) == "-":
        raise BadValue(f"--to {place}: only a folder or a .tar file can be written")
    with archives.file_errors("write", place), _work_folder(place.parent) as work:
        copy = Path(work, "copy")
        if place.suffix == ".tar":
            copy.touch(0o600)
            with copy.open("wb") as file:
                file.writelines(export(app, folder.volume))
        else:
            _unpack(app, folder.volume, copy)
        copy.rename(place)
    app.note(f"{folder.name}: fetched to {place}")


def _fetch_in_place(app: App, folder: _Folder) -> None:
    """Replace the contents of a local folder with those of its volume.

    The folder itself stays, since it may be a mount point or a shell's working folder.
    """
    place = Path(folder.path)
    if os.path.realpath(place) != folder.path:  # it came with the data of an outer folder
        raise CliError(f"{folder.name} is now behind a link, so it was not fetched")
    before = data_marks.fingerprint(folder.path)
    near = data_marks.nearest_folder(place)
    with archives.file_errors("write", place), _work_folder(near) as work:
        copy = Path(work, "copy")
        _unpack(app, folder.volume, copy)
        if data_marks.fingerprint(folder.path) != before:
            raise CliError(f"{folder.name} has changed here meanwhile, so it was not fetched")
        status = copy.stat()
        place.mkdir(parents=True, exist_ok=True)
        _exchange_contents(place, copy, Path(work, "former"))
        # A restore gives the volume this owner and mode, and databases check them.
        place.chmod(status.st_mode)
        os.chown(place, status.st_uid, status.st_gid)
    data_marks.remove_note(place)
    app.note(f"{folder.name}: fetched")


def _exchange_contents(place: Path, copy: Path, former: Path) -> None:
    """Move the contents of ``place`` to ``former``, and those of ``copy`` to ``place``.

    After an error all moves are undone, because half a folder would pass for a backup.
    """
    former.mkdir()
    new = {child.name for child in copy.iterdir()} - {DATA_MARKS}
    staying = {DATA_MARKS, *packing.PLACEHOLDERS} - new
    moves = [(old, former / old.name) for old in place.iterdir() if old.name not in staying]
    moves += [(copy / name, place / name) for name in new]
    try:
        for source, target in moves:
            source.rename(target)
    except BaseException:
        for source, target in reversed(moves):
            if not os.path.lexists(source):
                target.rename(source)
        raise


@contextmanager
def _work_folder(parent: Path) -> Generator[str]:
    """Yield a temporary folder for an unfinished copy.

    It lies among the marks, so what a crash leaves there is never taken for data.
    """
    marks = parent / DATA_MARKS
    marks.mkdir(exist_ok=True)
    try:
        with interrupted_by_sigterm(), tempfile.TemporaryDirectory(dir=marks) as work:
            yield work
    finally:
        with suppress(OSError):  # it is not empty
            marks.rmdir()


def _unpack(app: App, volume: str, place: Path) -> None:
    chunks = export(app, volume)
    unpacker = archives.Unpacker(
        place.parent, place.name, is_named=False, keeps_owners=os.geteuid() == 0, warn=app.warn
    )
    with archives.open_archive(chunks) as archive:
        unpacker.unpack(archive)
    for _ in chunks:
        pass  # only the response's end shows that the node could read all files
