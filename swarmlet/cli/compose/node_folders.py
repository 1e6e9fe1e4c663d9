"""Keeps a script on a laptop from taking a path such as ``/mnt/photos`` for that of the nodes.

Services keep their data in a node's folder, so a local archive of that path would lack it.
"""

import json
import os
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path

from swarmlet.cli.stand_in import NODE_FOLDERS
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.system_paths import is_system_path, is_within


def written_folders(specs: Iterable[ServiceSpec]) -> dict[str, str]:
    """The nodes' folders that Compose projects write to, each with a ``SERVICE:PATH`` for it."""
    return {
        mount.source: f"{spec.name}:{mount.target}"
        for spec in specs
        if AS_COMPOSE_LABEL in spec.labels
        for mount in spec.task_template.container.mounts
        if mount.type == "bind" and not mount.read_only and not is_system_path(mount.source)
        # A file manager may mount a node's /home, which says nothing about the script's own files.
        if not Path.cwd().is_relative_to(mount.source)
    }


def read_noted(script_folder: Path) -> dict[str, str]:
    """The written folders that a script's services had at its start, or have got since."""
    noted: dict[str, str] = json.loads((script_folder / NODE_FOLDERS).read_text())
    return noted


def note(script_folder: Path, folders: Mapping[str, str]) -> None:
    draft = script_folder / f"{NODE_FOLDERS}.{os.getpid()}"  # a copy may read it meanwhile
    draft.write_text(json.dumps({**read_noted(script_folder), **folders}))
    draft.replace(script_folder / NODE_FOLDERS)


def why_copy_misses_data(folders: Mapping[str, str], sources: Iterable[str]) -> str:
    """The reason to refuse a copy of these paths, as they were typed; "" if there is none."""
    for source in map(os.path.abspath, filter(None, sources)):
        for folder, place in folders.items():
            if is_within(source, folder) or is_within(folder, source):
                return (
                    f"the data of {folder} is on a node, and not on this machine; "
                    f"while its service runs, fetch it with swarmlet cp {shlex.quote(place)} FOLDER"
                )
    return ""


def describe_local_change(folder: str, place: str) -> str:
    files = shlex.quote(f"{folder}/.")
    return (
        f"services use {folder} of a node, and do not get its changes here; "
        f"to add its files to theirs while they run: swarmlet cp {files} {shlex.quote(place)}"
    )
