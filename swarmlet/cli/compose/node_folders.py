"""Keeps a script from mistaking a local path for the same path on a node, which has the data.

Services keep their data in a node's folder, so a local archive of that path would lack it.
"""

import os
import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_services
from swarmlet.cli.stacks.data_marks import files_in
from swarmlet.cli.stand_in import SCRIPT_FOLDER
from swarmlet.client.system import get_info
from swarmlet.client.typed import ask
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.system_paths import is_system_path, is_within
from swarmlet.model.volumes.anchors import FOLDER_LABEL, anchor_of, is_anchor

#: The file of the notes, in the folder that the steps of a script share.
_NOTES: Final = "node-folders"


class Notes(msgspec.Struct, frozen=True):
    """What ``as-docker`` knows, while a script runs, of services' folders on other machines."""

    #: The folder in which the script was started.
    start: str
    #: By the clock of the files, in nanoseconds.
    began: int
    #: The folders that Compose projects write to, each with a ``SERVICE:PATH`` for it.
    places: dict[str, str] = {}
    #: By its key, the node of each anchor. After ``down``, only they tell of a folder.
    anchors: dict[str, str] = {}
    #: The folders that the labels of those anchors name.
    anchored: frozenset[str] = frozenset()


# --- the notes of a script ------------------------------------------------------------------------


def begin_notes(app: App, script_folder: Path) -> None:
    notes = Notes(str(Path.cwd()), began=script_folder.stat().st_ctime_ns)
    _write(script_folder, _with_present_folders(app, notes))


def note_deployment(app: App) -> None:
    """Record which folders on nodes the services now use, for a script's later commands."""
    if name := os.environ.get(SCRIPT_FOLDER):
        with suppress(OSError):  # a step in the background may outlive its script
            _write(Path(name), _with_present_folders(app, read_notes(Path(name))))


def read_notes(script_folder: Path) -> Notes:
    return msgspec.json.decode((script_folder / _NOTES).read_bytes(), type=Notes)


def _write(script_folder: Path, notes: Notes) -> None:
    draft = script_folder / f"{_NOTES}.{os.getpid()}"  # a copy may read the notes meanwhile
    draft.write_bytes(msgspec.json.encode(notes))
    draft.replace(script_folder / _NOTES)


def _with_present_folders(app: App, notes: Notes) -> Notes:
    own_node = _own_node(app)
    volumes = [
        volume
        for volume in ask(app.client, LIST_VOLUMES, VolumeListQuery()).volumes
        if is_anchor(volume.name) and volume.node_id != own_node
    ]
    anchors = {volume.name.rpartition("_")[2]: volume.node for volume in volumes}
    anchored = {volume.labels[FOLDER_LABEL] for volume in volumes if FOLDER_LABEL in volume.labels}
    places = {
        mount.source: f"{service.spec.name}:{mount.target}"
        for service in list_services(app)
        if AS_COMPOSE_LABEL in service.spec.labels
        for mount in service.spec.task_template.container.mounts
        if mount.type == "bind" and not mount.read_only
        # On a node, a path is the services' own folder, unless their anchor is on another one.
        if not own_node or anchor_of(mount.source).key in anchors
    }
    return replace(
        notes,
        places=notes.places | places,
        anchors=notes.anchors | anchors,
        anchored=notes.anchored | anchored,
    )


def _own_node(app: App) -> str:
    """The ID of the node on which the command runs; "" on any other machine."""
    return get_info(app.client).swarm.node_id if isinstance(app.path, Path) else ""


# --- which folders are meant ----------------------------------------------------------------------


def _folders(notes: Notes, near: str) -> list[str]:
    """The folders on nodes that the running script's services are known to use.

    An anchor that does not tell its folder counts if it is that of ``near``, or of a folder above.
    """
    above = map(str, (Path(near), *Path(near).parents))
    anchored = (folder for folder in above if anchor_of(folder).key in notes.anchors)
    return [
        folder
        for folder in sorted({*notes.places, *notes.anchored, *anchored})
        # A folder around the script's own, such as /home, would refuse each of its copies.
        if not is_system_path(folder) and not is_within(notes.start, folder)
    ]


def is_in_node_folder(notes: Notes, path: str) -> bool:
    spellings = {os.path.abspath(path), os.path.realpath(path)}  # noqa: PTH100
    return any(is_within(each, folder) for each in spellings for folder in _folders(notes, each))


# --- messages -------------------------------------------------------------------------------------


def why_step_misses_data(notes: Notes, sources: Iterable[str], *, removes: bool) -> str:
    """The reason to refuse a copy or a removal of these paths, as typed; "" if there is none."""
    typed = list(filter(None, sources))
    for source in dict.fromkeys([*map(os.path.abspath, typed), *map(os.path.realpath, typed)]):
        for folder in _folders(notes, source):
            if is_within(source, folder) or is_within(folder, source):
                fetch = f"swarmlet cp {_place(notes, folder)} FOLDER"
                way_out = f"while its service runs, fetch it with {fetch}"
                return (
                    f"the data of {folder} is on {_node(notes, folder)}, and not on this machine; "
                    f"{'remove it there' if removes else way_out}"
                )
    return ""


def local_changes(app: App, script_folder: Path) -> list[str]:
    """Warnings for folders that a script has changed locally while services use a node's."""
    notes = _with_present_folders(app, read_notes(script_folder))
    return [
        f"services use {folder} of {_node(notes, folder)}, and do not get its changes here; "
        "for a restore, stop them and replace the folder there; to add its files to theirs while "
        f"they run: swarmlet cp {shlex.quote(f'{folder}/.')} {_place(notes, folder)}"
        for folder in _folders(notes, notes.start)
        if _was_filled_since(folder, notes.began)
    ]


def _was_filled_since(folder: str, time_ns: int) -> bool:
    """Whether a folder has got new or changed files since a time.

    An empty folder does not count, since install scripts create it for Docker.
    """
    for file in files_in(folder):
        # The files of a backup that is moved into place keep their times, but its folder does not.
        for path in (file, *(above for above in file.parents if is_within(str(above), folder))):
            with suppress(OSError):
                if path.lstat().st_ctime_ns >= time_ns:
                    return True
    return False


def _node(notes: Notes, folder: str) -> str:
    name = notes.anchors.get(anchor_of(folder).key)
    return f"node {name}" if name else "a node"


def _place(notes: Notes, folder: str) -> str:
    return shlex.quote(notes.places.get(folder, "SERVICE:PATH"))
