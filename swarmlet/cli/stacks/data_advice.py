"""The messages for when a path may not get the data that the user expects, with the remedies."""

import os
import shlex
from pathlib import Path
from typing import NamedTuple

from swarmlet.stack.compose.data_paths import DataPath
from swarmlet.stack.compose.paths import Found


class Doubt(NamedTuple):
    message: str
    choices: list[str]


class FormerData(NamedTuple):
    """The volume that has had a path's data, with the project and the name that it had then."""

    stack: str
    name: str
    volume: str
    was_sent: bool = False


class Advice:
    """Builds the messages about one project's data folders, with commands ready to run."""

    def __init__(self, stack: str, folder: str) -> None:
        self._stack = stack
        self._compose = f"swarmlet compose -p {stack}"
        if (place := os.path.relpath(os.path.realpath(folder))) != ".":
            self._compose += f" --project-directory {shlex.quote(place)}"

    def other_volume(self, data: DataPath, former: FormerData) -> Doubt:
        had = f"{former.name} of the project {former.stack}"
        back = f"mount it as {former.name} again"
        if former.stack != self._stack:
            back = f"name the project {former.stack}, with -p or COMPOSE_PROJECT_NAME in .env"
        copy = (
            f"swarmlet compose -p {former.stack} down --remove-orphans && "
            f"swarmlet volume restore --from {former.volume} {data.volume}"
        )
        if data.earlier:
            copy += f", then {_confirm(data)}"
        if data.local.found is Found.FILE and Path(former.name).name != Path(data.name).name:
            # A copy of the volume would have the file under its old name, which nobody mounts.
            copy = (
                f"swarmlet compose -p {former.stack} fetch {shlex.quote(former.name)} --to FOLDER, "
                f"copy its file to {data.name}, then {_confirm(data)}"
            )
        return Doubt(
            f"{data.name} would get the volume {data.volume}, "
            f"but its data is in {former.volume}, as {had}",
            [
                f"to go on as before: {back}",
                f"to take the data along: {copy}",
                f"to go on without that data: {_confirm(data)}",
            ],
        )

    def separate(self, data: DataPath, other: FormerData) -> str:
        return (
            f"{data.name} gets a volume of its own, without the data that the project "
            f"{other.stack} has in {other.volume}; to replace it with a copy of that: "
            f"swarmlet volume restore --from {other.volume} {data.volume}"
        )

    def shared(self, name: str, former: FormerData) -> Doubt:
        return Doubt(
            f"{name} would lack the data that the project {former.stack} keeps in {former.name}",
            [
                f"to share it: mount {former.volume} as an external volume",
                f"to go on without that data: deploy with --no-send {shlex.quote(name)}",
            ],
        )

    def two_spellings(self, data: DataPath, other: str) -> Doubt:
        return Doubt(
            f"{other} and {data.name} share files by a link here, but would not in the cluster",
            [
                "to share the data: mount both without the link",
                f"to keep them apart: {_confirm(data)}",
            ],
        )

    def other_folder(self, data: DataPath, owner: str) -> Doubt:
        return Doubt(
            f"{data.name} would get the volume {data.volume}, which has the data of {owner}",
            [
                "for data of its own: give the project another name, with -p",
                f"to use that data: {_confirm(data)}",
            ],
        )

    def node_folder(self, path: str, name: str) -> Doubt:
        fetch = f"{self._compose} fetch {shlex.quote(name)} --to FOLDER"
        return Doubt(
            f"{path} would be an empty folder on a node, in place of the data of {name}",
            [
                f"to keep the data: mount it as {name} again",
                f"to move it: {fetch}, then copy that to this path on a node",
                "to start empty: create that folder on a node",
            ],
        )

    def removed(self, data: DataPath) -> Doubt:
        keep = f"deploy with --no-send {shlex.quote(data.name)}"
        if data.is_sent:
            keep = f"put the files back, or {keep}"
        return Doubt(
            f"{data.name} was removed or emptied here, but its data is still in {data.volume}",
            [f"to start anew: {self._reset(data)}", f"to keep the data: {keep}"],
        )

    def fetch_first(self) -> str:
        return (
            "the data of mounted folders is in the cluster; "
            f"before you copy or archive them, run: {self._compose} fetch"
        )

    def kept(self, data: DataPath) -> str:
        return f"{data.name} keeps its data in the cluster; to start anew: {self._reset(data)}"

    def joined(self, data: DataPath) -> str:
        return (
            f"{data.name} is the data that {self._stack} already has in {data.volume}; "
            "a second installation needs another name, with -p"
        )

    def other_files(self, data: DataPath, *, clash: str = "", may_send: bool = False) -> Doubt:
        name = shlex.quote(data.name)
        message = f"{data.name} has files here that services do not get: they use {data.volume}"
        if clash:
            message = (
                f"{data.name} has another {clash} here than in {data.volume}, "
                "and the two states must not be mixed"
            )
        choices = [
            f"to replace all its data with the files here: {self._compose} restore {name}",
            f"to keep the cluster's data: deploy with --no-send {name}",
        ]
        if may_send:
            choices.append(f"if they are settings, and no backup: deploy with --send {name}")
        elif data.local.is_written:
            choices.append("to change single files: keep the data, and use swarmlet compose cp")
        return Doubt(message, choices)

    def unsent_part(self, part: str, whole: str) -> str:
        return (
            f"{part} has files here that services do not get; to replace all data of {whole} "
            f"with the files here: {self._compose} restore {shlex.quote(whole)}"
        )

    def changed_here(self, path: str) -> str:
        return (
            f"services do not get the changes in {path}; to replace their data with its files: "
            f"{self._compose} restore {shlex.quote(path)}"
        )

    def _reset(self, data: DataPath) -> str:
        return f"{self._compose} down && swarmlet volume rm {data.volume}"


def _confirm(data: DataPath) -> str:
    return f"deploy with {data.option} {shlex.quote(data.name)}"
