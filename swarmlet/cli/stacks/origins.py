"""Compares the files, variables and commit of a deployment with those of the running version."""

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmlet.cli import contexts, git
from swarmlet.cli.app import App
from swarmlet.cli.errors import NotConfirmed
from swarmlet.cli.service import registry
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.checkout import Checkout
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.lost_values import Running, is_as_recorded, lost_values
from swarmlet.cli.stacks.wanted import PreparedStack
from swarmlet.model.api.plan_routes import StackTurns
from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.origins import STORED_DOTENV, Origin, dotenv_config
from swarmlet.model.spec_diff import comparable
from swarmlet.model.stack_planning.updates import preserve_unmanaged_fields
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.inputs import ServiceInputs, VariableGap
from swarmlet.stack.problems import Lack
from swarmlet.stack.variables import DOTENV

#: A required variable needs no line: the file's reader has warned of it.
_LOSSES: Final = {
    Lack.DEFAULT: "returns to its default",
    Lack.OPTIONAL: "no longer has a value",
}


def announce(app: App, stack: str, checkout: Checkout) -> None:
    """Print a line such as ``shop on production: compose.yml, .env (commit 1a2b3c4)``."""
    context = app.context_selection().context
    cluster = app.path if context == contexts.DEFAULT else context
    files = ", ".join((*checkout.files, *checkout.env_files))
    commit = f" (commit {checkout.commit})" if checkout.commit else ""
    app.note(one_line(f"{stack} on {cluster}: {files}{commit}"))


def note_unread_dotenv(app: App, stack: str, checkout: Checkout, turns: StackTurns) -> None:
    """Say if the local ``.env`` differs from the cluster's, which is read in its place.

    Otherwise somebody edits the file, deploys, and believes that the new value is in use.
    """
    local = map(Path, checkout.replaced_env_files)
    with suppress(OSError):
        if turns.dotenv is not None and any(
            file.is_file() and file.read_bytes() != turns.dotenv for file in local
        ):
            config = dotenv_config(stack)
            app.note(f"your {DOTENV} is not read, and differs from the cluster's: config {config}")


class OriginCheck:
    """Compares a command's inputs with those of each service's last deployment.

    ``history`` is called only if a variable has lost its value.
    """

    def __init__(
        self,
        loaded: LoadedStack,
        running: Mapping[str, Running],
        options: DeployOptions,
        history: Callable[[], Sequence[HistoryEntry]],
    ) -> None:
        assert loaded.checkout is not None
        self._checkout = loaded.checkout
        self._running = running
        self._options = options
        self._history = history
        self._specs = {spec.name: spec for spec in loaded.specs()}
        self._built = {
            registry.full_name(tag)
            for image, build in loaded.builds.items()
            for tag in (image, *build.tags)
        }

    def emptied(self) -> list[tuple[str, str]]:
        """Each service and variable because of which the deployment stops."""
        if self._options.accepts_inputs:
            return []
        return [
            (service, gap.variable)
            for service in self._from_files()
            for gap in self._lost(service)
            if gap.lack is Lack.REQUIRED
            if gap.variable not in os.environ  # ``NAME=`` also wins over a line of a ``.env``
        ]

    def refusal(self, stack: str) -> NotConfirmed | None:
        """The error if a variable without a default is unset, and has a value in the cluster."""
        lost = self.emptied()
        if not lost:
            return None
        services = ", ".join(sorted({service for service, _ in lost}))
        names = sorted({name for _, name in lost})
        store = f"swarmlet config create {dotenv_config(stack)} {DOTENV}"
        emptied = " ".join(f"{name}=" for name in names)
        return NotConfirmed(
            f"this would leave {', '.join(names)} empty for {services}",
            why="the running version has a value, and the file gives no default; "
            "nothing was changed",
            advice=f"set the value, or let an admin store it for all: {store}; "
            f"if you mean it to be empty, put {emptied} before the command",
        )

    def lines(self, removed: Collection[str]) -> Iterator[str]:
        """The plan's lines for the inputs that differ. The ``removed`` services are pruned."""
        services = [name for name in (*self._from_files(), *removed) if name in self._running]
        yield from self._lines_of_files(services)
        yield from self._lines_of_env_files(services)
        gaps = [gap for service in self._from_files() for gap in self._lost(service)]
        for service in removed:
            had = self._running[service].variables
            gaps += (gap for gap in self._inputs(service).gaps if gap.variable in had)
        losses = {gap.variable: _LOSSES[gap.lack] for gap in gaps if gap.lack in _LOSSES}
        for name, loss in sorted(losses.items()):
            yield f"variable {name}  {loss}"
        yield from self._lines_of_commit()

    def told_variables(self, service: str) -> set[str]:
        """The variables of a service's containers whose change :meth:`lines` has told."""
        lost = self._lost(service) if service in self._from_files() else ()
        return {gap.key for gap in lost if gap.key == gap.variable and gap.lack in _LOSSES}

    def _lost(self, service: str) -> list[VariableGap]:
        spec = self._specs[service]
        is_built = registry.full_name(spec.image) in self._built
        gaps = [gap for gap in self._inputs(service).gaps if is_built or not gap.is_for_build]
        if running := self._running.get(service):
            return list(lost_values(gaps, running, spec, self._history))
        # A new or renamed service needs the password that the others have.
        return [gap for gap in gaps if gap.lack is Lack.REQUIRED and self._has_value(gap.variable)]

    def _has_value(self, variable: str) -> bool:
        return any(
            running.origin is None or is_as_recorded(name, self._history())
            for name, running in self._running.items()
            if variable in running.variables
        )

    def _lines_of_files(self, services: Sequence[str]) -> Iterator[str]:
        gone: set[str] = set()
        new: set[str] = set()
        for service in services:
            if earlier := self._running[service].origin:
                gone |= {*earlier.files} - {*earlier.unrelated_files, *self._checkout.files}
                new |= self._inputs(service).files - {*earlier.files}
        if gone and new:
            yield f"file {', '.join(sorted(new))}  is read in place of {', '.join(sorted(gone))}"
        else:
            yield from (f"file {file}  is no longer read" for file in sorted(gone))
            yield from (f"file {file}  is now read" for file in sorted(new))

    def _lines_of_env_files(self, services: Sequence[str]) -> Iterator[str]:
        gone: set[str] = set()
        for service in self._specs.keys() & services:
            gone |= {*self._running[service].env_files} - self._checkout.env_files_of(service)
        if STORED_DOTENV in self._checkout.env_files:
            gone.discard(DOTENV)  # the deployment's first line says what stands in for it
        for file in sorted(gone):
            yield f"file {file}  is no longer read"

    def _lines_of_commit(self) -> Iterator[str]:
        own = self._checkout.commit
        if own is None:
            return
        origins = (self._origin(name) for name in (*self._from_files(), *self._reloaded()))
        commits = {origin.commit for origin in origins if origin.commit}
        for running in sorted(commits, key=lambda commit: -commit.time):
            if lag := git.describe_lag(self._checkout.folder, own, running):
                yield f"commit {own}  {lag} the running commit {running}"
                return

    def with_origins(self, change: PreparedStack) -> PreparedStack:
        """Add to a deployment's change the files, variables and commit that it comes from."""
        checkout = self._checkout
        origins = {name: self._new_origin(name) for name in self._from_files()}
        variables = sorted({name for origin in origins.values() for name in origin.variables})
        for name in self._reloaded():
            # Its settings still come from the earlier files and variables.
            earlier = self._running[name].origin
            if earlier is not None and _gets_other_spec(change.desired[name]):
                origins[name] = replace(earlier, commit=checkout.commit)
        whole = Origin(files=checkout.files, variables=tuple(variables), commit=checkout.commit)
        return change._replace(origin=whole, service_origins=origins)

    def _new_origin(self, service: str) -> Origin:
        origin = self._checkout.origin_of(service)
        if registry.full_name(self._specs[service].image) in self._built:
            return origin
        # The image still has the arguments of its build, which the next build must not lose.
        of_build = {gap.variable for gap in self._inputs(service).gaps if gap.is_for_build}
        kept = of_build.intersection(self._origin(service).variables)
        return replace(origin, variables=tuple(sorted(kept.union(origin.variables))))

    def _inputs(self, service: str) -> ServiceInputs:
        return self._checkout.services.get(service, ServiceInputs())

    def _origin(self, service: str) -> Origin:
        running = self._running.get(service)
        return running.origin if running and running.origin else Origin()

    def _from_files(self) -> Iterator[str]:
        """The services that get the settings of the files."""
        for name in self._specs:
            treatment = self._options.treatments.get(name, Treatment.UPDATE)
            if name not in self._running or not treatment.keeps_settings:
                yield name

    def _reloaded(self) -> Iterator[str]:
        """The services that get only the contents of their mounted files."""
        for name in self._specs:
            treatment = self._options.treatments.get(name)
            if name in self._running and treatment in {Treatment.RELOAD, Treatment.RESTART}:
                yield name


def _gets_other_spec(service: DesiredService) -> bool:
    """Whether a deployment creates a service or changes its spec.

    A forced restart, or a job that only runs again, does not count.
    """
    if service.existing is None:
        return True
    before = service.existing.spec_json
    after = preserve_unmanaged_fields(service.pinned_json, before)
    return bool(after != comparable(before))
