"""Keeps a script on a laptop from taking a path such as ``/mnt/photos`` for that of the nodes.

Services keep their data in a node's folder, so a local archive of that path would lack it.
"""

import os
import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_services
from swarmlet.cli.stand_in import SCRIPT_FOLDER
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.system_paths import is_system_path, is_within
from swarmlet.model.volumes.anchors import anchor_of, is_anchor

#: The file of the notes, in the folder that the steps of a script share.
_NOTES: Final = "node-folders"


class Notes(msgspec.Struct, frozen=True):
    #: The :func:`written_folders` that the script's services had at its start, or have got since.
    places: dict[str, str] = {}
    #: The names of the cluster's anchors. After ``down``, only they tell of a folder.
    anchors: tuple[str, ...] = ()


def written_folders(app: App) -> dict[str, str]:
    """The nodes' folders that Compose projects write to, each with a ``SERVICE:PATH`` for it."""
    if _runs_on_node(app):
        return {}
    return {
        mount.source: f"{service.spec.name}:{mount.target}"
        for service in list_services(app)
        if AS_COMPOSE_LABEL in service.spec.labels
        for mount in service.spec.task_template.container.mounts
        if mount.type == "bind" and not mount.read_only and _may_be_meant(mount.source)
    }


def _runs_on_node(app: App) -> bool:
    """Whether the command runs on a node, where a path may be the services' own folder."""
    return isinstance(app.path, Path)


def _may_be_meant(folder: str) -> bool:
    """False for system paths, and for a folder around the script's own, such as ``/home``."""
    return not is_system_path(folder) and not Path.cwd().is_relative_to(folder)


# --- the notes of a script ------------------------------------------------------------------------


def begin_notes(app: App, script_folder: Path, places: Mapping[str, str]) -> None:
    volumes = () if _runs_on_node(app) else app.client.get("/swarmlet/volumes")["Volumes"]
    anchors = tuple(filter(is_anchor, (volume["Name"] for volume in volumes)))
    _write(script_folder, Notes(dict(places), anchors))


def note_deployment(app: App) -> None:
    """Tell a running script's next steps of the nodes' folders that its services now have."""
    if name := os.environ.get(SCRIPT_FOLDER):
        with suppress(OSError):  # a step in the background may outlive its script
            notes = read_notes(Path(name))
            _write(Path(name), replace(notes, places=notes.places | written_folders(app)))


def read_notes(script_folder: Path) -> Notes:
    return msgspec.json.decode((script_folder / _NOTES).read_bytes(), type=Notes)


def _write(script_folder: Path, notes: Notes) -> None:
    draft = script_folder / f"{_NOTES}.{os.getpid()}"  # a copy may read the notes meanwhile
    draft.write_bytes(msgspec.json.encode(notes))
    draft.replace(script_folder / _NOTES)


# --- messages -------------------------------------------------------------------------------------


def why_copy_misses_data(notes: Notes, sources: Iterable[str]) -> str:
    """The reason to refuse a copy of these paths, as they were typed; "" if there is none."""
    for source in map(os.path.abspath, filter(None, sources)):
        for folder, place in notes.places.items():
            if is_within(source, folder) or is_within(folder, source):
                return _refusal(folder, f"swarmlet cp {shlex.quote(place)} FOLDER")
        if folder := _anchored_folder(notes.anchors, Path(source)):
            return _refusal(folder, "swarmlet compose cp SERVICE:PATH FOLDER")
    return ""


def _anchored_folder(anchors: tuple[str, ...], source: Path) -> str:
    """The source, or a folder above it or directly in it, that has an anchor; "" if none has."""
    if not anchors:
        return ""
    folders = [source, *source.parents]
    with suppress(OSError):
        folders += filter(Path.is_dir, source.iterdir())
    for folder in filter(_may_be_meant, map(str, folders)):
        if any(name.endswith(f"_{anchor_of(folder).key}") for name in anchors):
            return folder
    return ""


def _refusal(folder: str, command: str) -> str:
    return (
        f"the data of {folder} is on a node, and not on this machine; "
        f"while its service runs, fetch it with {command}"
    )


def describe_local_change(folder: str, place: str) -> str:
    files = shlex.quote(f"{folder}/.")
    return (
        f"services use {folder} of a node, and do not get its changes here; "
        f"to add its files to theirs while they run: swarmlet cp {files} {shlex.quote(place)}"
    )
