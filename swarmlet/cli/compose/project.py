"""The project on which a ``compose`` command acts: its files and its deployed services."""

import os
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from swarmlet.cli.app import App
from swarmlet.cli.errors import NoSuchObject, UsageError
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.stored_dotenv import dotenv_locator
from swarmlet.cli.stacks.turn import read_turns
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import ApiService, EditableService
from swarmlet.model.api.plan_routes import StackTurns
from swarmlet.stack.compose import discovery
from swarmlet.stack.compose.discovery import STDIN, FoundProject, ProjectOptions, Surroundings
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.compose.outline import Outline, enabled_services, outline_of, profiles_of
from swarmlet.stack.compose.renaming import fit_service_name
from swarmlet.stack.interpolation import substitute
from swarmlet.stack.load import Locator, display_name, load_file, read_file
from swarmlet.stack.problems import Diagnostics, StackError, did_you_mean
from swarmlet.stack.project import load_tree
from swarmlet.stack.variables import Environment, load_environment

if TYPE_CHECKING:
    from swarmlet.cli.stacks.config import StackInputs

#: The key under which a command keeps the path of its saved input.
_STDIN_COPY: Final = "copy of stdin"


class ComposeProject:
    """The project of the running command. Its services have the short names of its files.

    Without ``needs_settings``, the cluster is asked for its ``.env`` only to find a file.
    Raises SwarmletError if it is not found, or if one of the ``named`` services is unknown.
    """

    def __init__(
        self,
        app: App,
        named: Iterable[str] = (),
        *,
        needs_cluster: bool = True,
        needs_settings: bool = True,
    ) -> None:
        self._app = app
        self._deployed: dict[str, EditableService] | None = None
        self._locate: Locator = str
        self.turns: StackTurns | None = None
        self.has_cluster = True
        try:
            self.found = find(click.get_current_context())
            self.name = self.found.name
            #: Empty for a project that is known only by its name.
            self.outline: Outline = {}
            if not needs_settings:
                with suppress(StackError):
                    self.outline = read_outline(self.found)
            if self.found.files and not self.outline:
                self._take_stored_dotenv(needs_cluster=needs_cluster)
                self.outline = read_outline(self.found)
        except StackError:
            from swarmlet.cli.stacks import config  # noqa: PLC0415 - ps needs no schema

            with config.report_stack_errors(app, after="nothing was done"):
                raise
        self.named = list(dict.fromkeys(map(self.fit_name, named)))
        for file in self.found.passed_over:
            app.warn(f"{display_name(file)} is not read: another file's name is preferred")
        for name in self.named:
            self._require_known(name)

    def _take_stored_dotenv(self, *, needs_cluster: bool) -> None:
        """Find the project again if the cluster has its ``.env``, which may name other files."""
        try:
            # The services come first: a plan that rests on outdated ones is worked out again.
            self._deployed = self._read_services()
            self.turns = read_turns(self._app, self.name)
        except SwarmletError:
            if needs_cluster:
                raise
            self.has_cluster = False
        if self.turns is not None and self.turns.dotenv is not None:
            folders = (self.found.folder, self.found.first_folder)
            self._locate = dotenv_locator(self._app, self.name, self.turns, *folders)
            self.found = find(click.get_current_context(), self.name, self._locate)

    def _read_services(self) -> dict[str, EditableService]:
        members = editable_services(self._app, self.name)
        return {self.short_name(name): each for name, each in members.items()}

    def _require_known(self, name: str) -> None:
        if name not in self.outline and name not in self.deployed:
            hint = did_you_mean(name, [*self.outline, *self.deployed])
            raise NoSuchObject(
                f"the project {self.name} has no service {name}{hint}",
                advice="swarmlet compose config --services lists them",
            )

    def fit_name(self, service: str) -> str:
        """Adapt a service's name from the Compose file to one that is valid in the stack."""
        return fit_service_name(self.name, service)

    def full_name(self, service: str) -> str:
        return f"{self.name}_{self.fit_name(service)}"

    def short_name(self, service: str) -> str:
        return service.removeprefix(f"{self.name}_")

    @property
    def deployed(self) -> dict[str, EditableService]:
        """The services that the cluster had when it was first asked."""
        if self._deployed is None:
            self._deployed = self._read_services()
        return self._deployed

    @property
    def members(self) -> list[ApiService]:
        """The deployed services that the command has named, or else all."""
        names = self.named or self.deployed
        return [self.deployed[name].details for name in names if name in self.deployed]

    def read_again(self) -> None:
        self._deployed = None

    @property
    def existing(self) -> dict[str, EditableService]:
        """The deployed services by their full names, as a deployment takes them."""
        return {service.details.spec.name: service for service in self.deployed.values()}

    @property
    def profiles(self) -> set[str]:
        """The active profiles. Naming a service activates its own."""
        return {*self.found.profiles, *profiles_of(self.outline, self.named)}

    @property
    def enabled(self) -> list[str]:
        """The services of the active profiles; without files, those that are deployed."""
        if not self.found.files:
            return [*self.deployed]
        return enabled_services(self.outline, self.profiles)

    @property
    def orphans(self) -> list[str]:
        """The deployed services that the files lack in all profiles."""
        return [name for name in self.deployed if self.outline and name not in self.outline]

    def is_set(self, variable: str) -> bool:
        return discovery.is_set(self.found.variables, variable)

    def sources(self) -> "StackInputs":
        """The inputs for loading the project's files as a stack.

        Raises SwarmletError if there are no files, or if they lack a named service.
        """
        from swarmlet.cli.stacks.config import StackInputs  # noqa: PLC0415 - ps needs no schema

        found = self.found
        if not found.files:
            raise UsageError(
                f"neither {found.folder} nor a folder above it has a compose.yaml",
                advice="go to the project's folder, or name its file with -f",
            )
        for name in self.named:
            if name not in self.outline:
                raise NoSuchObject(
                    f"the files of {self.name} have no service {name}",
                    advice="name the file that has it with -f",
                )
        return StackInputs(
            found.files,
            # Without any, the loader would read a .env that was switched off.
            env_files=found.env_files or [os.devnull],
            profiles=sorted(self.profiles),
            as_compose=True,
            builds_later=True,
            folder=found.folder,
            environ=found.variables,
            locate=self._locate,
            stdin_copy=click.get_current_context().meta.get(_STDIN_COPY, ""),
        )


def project_name(app: App) -> str:
    """Find the project's name without reading its services.

    A mistake among the services must not stop a rollback.
    """
    try:
        return find(click.get_current_context()).name
    except StackError:
        from swarmlet.cli.stacks import config  # noqa: PLC0415 - ps needs no schema

        with config.report_stack_errors(app, after="nothing was done"):
            raise


def find(context: click.Context, name: str = "", locate: Locator = str) -> FoundProject:
    """Find the project by the options of a command's group. Raises UsageError or StackError."""
    given = context.parent.params if context.parent else {}
    options = ProjectOptions(**{key: value for key, value in given.items() if value})
    options = options._replace(name=name or options.name)
    # The files are read more than once.
    if STDIN in options.files and _STDIN_COPY not in context.meta:
        context.meta[_STDIN_COPY] = _saved_input(context)
    stdin = context.meta.get(_STDIN_COPY, STDIN)

    def readable(files: Sequence[str]) -> tuple[str, ...]:
        return tuple(stdin if file == STDIN else file for file in files)

    around = Surroundings(
        cwd=_working_folder(),
        environ=os.environ,
        is_file=lambda path: Path(locate(path)).is_file(),
        read_variables=lambda files, outer: _read_variables(files, outer, locate),
        read_name=lambda files, variables: _read_name(readable(files), variables),
    )
    try:
        found = discovery.find_project(options, around)
    except ValueError as error:
        advice = "go to the project's folder, or name its file with -f and the project with -p"
        raise UsageError(str(error), advice=advice) from error
    return found._replace(files=readable(found.files))


def read_outline(found: FoundProject) -> Outline:
    """Read the outline of a project's services. Raises StackError if a file cannot be read."""
    if not found.files:
        return {}
    return outline_of(load_tree(found.files, found.folder, found.variables), found.name)


def _working_folder() -> str:
    """The folder as the shell shows it. Compose names a project after a link, not its target."""
    shown = Path(os.environ.get("PWD", ""))
    is_current = shown.is_absolute() and shown.is_dir() and shown.samefile(".")
    return str(shown if is_current else Path.cwd())


def _saved_input(context: click.Context) -> str:
    file = context.with_resource(tempfile.NamedTemporaryFile(prefix="stdin-", suffix=".yml"))  # noqa: SIM115
    file.write(read_file(STDIN))
    file.flush()
    return file.name


def _read_variables(files: Sequence[str], outer: Environment, locate: Locator) -> Environment:
    # Their mistakes are reported when the stack is loaded.
    return load_environment("", files, outer, Diagnostics(), locate) if files else outer


def _read_name(files: Sequence[str], variables: Environment) -> str:
    documents = (root for file in files for root in load_file(file, "", Diagnostics()))
    names = [name.text for root in documents if (name := node_at(root, "name")).value]
    return substitute(names[-1], variables, lambda _unset: None) if names else ""
