"""Collects the sources of a deployment: its files, its variables and its Git commit."""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from swarmlet.cli import git
from swarmlet.cli.stacks.lost_values import recorded_name
from swarmlet.model.origins import STORED_DOTENV, Commit, Origin
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.compose.renaming import fit_service_name
from swarmlet.stack.inputs import ServiceInputs, name_in_project, service_inputs
from swarmlet.stack.project import Project
from swarmlet.stack.variables import DOTENV


class Checkout(NamedTuple):
    """The files, variables and commit from which a command deploys.

    Files are named as in an :class:`.Origin`, and services by their full names.
    """

    folder: str
    files: tuple[str, ...]
    services: Mapping[str, ServiceInputs]
    commit: Commit | None
    #: The files with variables, as a message names them.
    env_files: tuple[str, ...]
    #: The paths in whose place the cluster's ``.env`` is read.
    replaced_env_files: frozenset[str]
    #: The paths that the stack files declare as secrets.
    secret_files: frozenset[str]

    def origin_of(self, service: str) -> Origin:
        inputs = self.services.get(service, ServiceInputs())
        return Origin(
            files=self.files,
            unrelated_files=tuple(file for file in self.files if file not in inputs.files),
            variables=tuple(sorted(inputs.given | self.env_files_of(service))),
            commit=self.commit,
        )

    def env_files_of(self, service: str) -> set[str]:
        """The files from which a service may get variables, as its origin names them."""
        own = self.services.get(service, ServiceInputs()).env_files
        return set(map(recorded_name, own.union(self.env_files)))


def read_checkout(project: Project, stack: str, *, stdin_copy: str) -> Checkout:
    names = {
        file: name_in_project("-" if file == stdin_copy else file, project.folder)
        for file in project.files
    }
    secrets = node_at(project.root, "secrets").fields.values()
    services = {}
    for name in node_at(project.as_written or project.root, "services").fields:
        inputs = service_inputs(project, name)
        inputs = inputs._replace(files=frozenset(names[file] for file in inputs.files))
        services[f"{stack}_{fit_service_name(stack, name)}"] = inputs
    dotenv = str(Path(project.folder, DOTENV))
    env_files = project.env_files or [dotenv]
    replaced = (file for file in (dotenv, *env_files) if project.locate(file) != file)
    found = (file for file in env_files if Path(project.locate(file)).is_file())
    return Checkout(
        folder=project.folder,
        files=tuple(names.values()),
        services=services,
        commit=git.checked_out(project.folder),
        env_files=tuple(dict.fromkeys(_env_file_name(project, file) for file in found)),
        replaced_env_files=frozenset(replaced),
        secret_files=frozenset(node_at(secret, "file").text for secret in secrets),
    )


def _env_file_name(project: Project, file: str) -> str:
    name = name_in_project(file, project.folder)
    return name if project.locate(file) == file else STORED_DOTENV
