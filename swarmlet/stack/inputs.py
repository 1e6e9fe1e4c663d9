"""Finds the files and variables on which each service of a loaded project depends."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.stack.compose.discovery import PROFILES
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping
from swarmlet.stack.problems import Lack, VariableUse
from swarmlet.stack.project import Project

_SHARED_SECTIONS: Final = ("networks", "volumes", "secrets", "configs")


class VariableGap(NamedTuple):
    """A place in a service's settings that refers to a variable without a value."""

    variable: str
    lack: Lack
    #: The variable of the containers that the place sets; "" if it sets something else.
    key: str = ""
    #: The place has an effect only when the image is built.
    is_for_build: bool = False


class ServiceInputs(NamedTuple):
    """The files and the variables on which one service's spec depends."""

    #: The stack files that say something about the service, or about what it uses.
    files: frozenset[str] = frozenset()
    #: The files of its ``env_file`` that exist.
    env_files: frozenset[str] = frozenset()
    #: The variables whose values make a difference.
    given: frozenset[str] = frozenset()
    gaps: tuple[VariableGap, ...] = ()


def name_in_project(path: str, folder: str) -> str:
    """A file's name that is the same in each clone, from whichever folder a command is run."""
    if path == "-":
        return "stdin"
    name = min(os.path.relpath(path, folder), str(Path(path).absolute()), key=len)
    return name.encode(errors="replace").decode()


def service_inputs(project: Project, service: str) -> ServiceInputs:
    if service not in node_at(project.root, "services").fields:
        # Its profile is off, perhaps only because a clone has no .env.
        if project.variables.get(PROFILES):
            return ServiceInputs()
        return ServiceInputs(gaps=(VariableGap(PROFILES, Lack.OPTIONAL),))
    written = project.as_written or project.root
    node = node_at(written, "services", service)
    files = frozenset(
        file
        for file, root in project.files.items()
        for section, name in (("services", service), *_used_entries(node))
        if name in node_at(root, section).fields
    )
    of_build = list(_uses_of_build(project, node))
    of_environment = list(_uses_of_environment(project, service))
    others = list(_other_uses(project, node))
    uses = [*of_build, *(use for _, use in of_environment), *others]
    gaps = (
        *(VariableGap(*each, is_for_build=True) for use in of_build for each in use.lacking),
        *(VariableGap(*each, key=key) for key, use in of_environment for each in use.lacking),
        *(VariableGap(*each) for use in others for each in use.lacking),
    )
    return ServiceInputs(
        files,
        env_files=frozenset(_env_files(project, node)),
        given=frozenset(name for use in uses for name in use.given),
        gaps=gaps,
    )


def _uses_of_build(project: Project, service: YamlNode) -> Iterator[VariableUse]:
    yield from _filled_in(project, node_at(service, "build"))
    for _, use in _passed_on(project, node_at(service, "build", "args")):
        yield use


def _uses_of_environment(project: Project, service: str) -> Iterator[tuple[str, VariableUse]]:
    """The variables that are used for each variable of a service's containers."""
    path = ("services", service, "environment")
    # Only the finished tree has the lines of env files.
    for key, value in pairs_to_mapping(node_at(project.root, *path)).fields.items():
        for use in _filled_in(project, value):
            yield key, use
    yield from _passed_on(project, node_at(project.as_written or project.root, *path))


def _other_uses(project: Project, service: YamlNode) -> Iterator[VariableUse]:
    for key, value in service.fields.items():
        is_ignored = key.startswith("x-") and key != "x-swarmlet"
        if key not in {"build", "environment"} and not is_ignored:
            yield from _filled_in(project, value)
    for entry in _used_entries(service):
        yield from _filled_in(project, node_at(project.as_written or project.root, *entry))
    if "profiles" in service.fields and project.variables.get(PROFILES):
        yield VariableUse(given=[PROFILES])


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


def _passed_on(project: Project, pairs: YamlNode) -> Iterator[tuple[str, VariableUse]]:
    """The variables that are named without a value, as in ``environment: [API_KEY]``."""
    for name, value in pairs_to_mapping(pairs).fields.items():
        if value.empty and project.variables.get(name):
            yield name, VariableUse(given=[name])
        elif value.empty:
            yield name, VariableUse(lacking=[(name, Lack.OPTIONAL)])


def _env_files(project: Project, service: YamlNode) -> Iterator[str]:
    listed = node_at(service, "env_file")
    for entry in listed.items or [listed]:
        path = entry.fields.get("path", entry)
        file = str(Path(path.mark.source.folder, path.text))
        if path.text and Path(project.locate(file)).exists():
            yield name_in_project(file, project.folder)
