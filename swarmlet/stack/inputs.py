"""Finds the files and variables on which each service of a loaded project depends."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.stack.compose.discovery import FILE_LIST, PROFILES
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping
from swarmlet.stack.problems import VariableUse
from swarmlet.stack.project import Project
from swarmlet.stack.variables import DOTENV

_SHARED_SECTIONS: Final = ("networks", "volumes", "secrets", "configs")


class ServiceInputs(NamedTuple):
    """The files and the variables on which one service's spec depends.

    ``given`` and ``lacking`` are as in :class:`.VariableUse`, and also name the files of
    ``env_file``.
    """

    #: The stack files that say something about the service, or about what it uses.
    files: frozenset[str] = frozenset()
    given: frozenset[str] = frozenset()
    lacking: frozenset[str] = frozenset()
    #: Whether it gets all that a ``.env`` has, so that no stack file names those variables.
    takes_dotenv: bool = False


def name_in_project(path: str, folder: str) -> str:
    """A file's name that is the same in each clone, from whichever folder a command is run."""
    if path == "-":
        return "stdin"
    name = min(os.path.relpath(path, folder), str(Path(path).absolute()), key=len)
    return name.encode(errors="replace").decode()


def service_inputs(project: Project, service: str) -> ServiceInputs:
    if service not in node_at(project.root, "services").fields:
        # Its profile is off, perhaps only because a clone has no .env.
        lacking = () if project.variables.get(PROFILES) else (PROFILES,)
        return ServiceInputs(lacking=frozenset(lacking))
    written = project.as_written or project.root
    node = node_at(written, "services", service)
    entries = [("services", service), *_used_entries(node)]
    files = frozenset(
        file
        for file, root in project.files.items()
        if any(name in node_at(root, section).fields for section, name in entries)
    )
    # Only the finished tree has the lines of env files.
    environment = node_at(project.root, "services", service, "environment")
    trees = [environment, *(node_at(written, *entry) for entry in entries)]
    uses = [use for tree in trees for use in _filled_in(project, tree)]
    uses += _passed_on(project, node)
    uses += _env_files(project, node)
    uses.append(_selected_by(project, node))
    for name, value in environment.fields.items():
        if Path(value.mark.source.name).name == DOTENV:
            uses.append(_use_of(name, is_given=bool(value.text)))
    return ServiceInputs(
        files,
        given=frozenset(name for use in uses for name in use.given),
        lacking=frozenset(name for use in uses for name in use.lacking),
        takes_dotenv=any(file.name == DOTENV for file in _env_file_paths(node)),
    )


def _selected_by(project: Project, service: YamlNode) -> VariableUse:
    """The variables that have selected a service's file or profile.

    None of them counts as lacking, since the service is in the project.
    """
    names = (FILE_LIST, PROFILES) if "profiles" in service.fields else (FILE_LIST,)
    return VariableUse(given=[name for name in names if project.variables.get(name)])


def _used_entries(service: YamlNode) -> Iterator[tuple[str, str]]:
    """The section and the key of each network, volume, secret and config of a service."""
    if "networks" not in service.fields:
        yield "networks", "default"
    for section in _SHARED_SECTIONS:
        listed = node_at(service, section)
        for name in listed.fields:
            yield section, name
        for item in listed.items:
            yield section, item.fields.get("source", item).text.partition(":")[0]


def _filled_in(project: Project, node: YamlNode) -> Iterator[VariableUse]:
    if use := project.findings.variable_uses.get(node.mark.sort_key):
        yield use
    for child in (*node.items, *node.fields.values()):
        yield from _filled_in(project, child)


def _passed_on(project: Project, service: YamlNode) -> Iterator[VariableUse]:
    """The variables that a service names without a value, as in ``environment: [API_KEY]``."""
    for pairs in (node_at(service, "environment"), node_at(service, "build", "args")):
        for name, value in pairs_to_mapping(pairs).fields.items():
            if value.empty:
                yield _use_of(name, is_given=bool(project.variables.get(name)))


def _env_files(project: Project, service: YamlNode) -> Iterator[VariableUse]:
    """Yield for each ``env_file`` of a service whether it exists.

    With ``required: false``, nothing else would notice that such a file is missing.
    """
    for file in map(str, _env_file_paths(service)):
        name = name_in_project(file, project.folder)
        yield _use_of(name, is_given=Path(project.locate(file)).exists())


def _env_file_paths(service: YamlNode) -> list[Path]:
    listed = node_at(service, "env_file")
    paths = (entry.fields.get("path", entry) for entry in listed.items or [listed])
    return [Path(path.mark.source.folder, path.text) for path in paths if path.text]


def _use_of(name: str, *, is_given: bool) -> VariableUse:
    return VariableUse(given=[name]) if is_given else VariableUse(lacking=[name])
