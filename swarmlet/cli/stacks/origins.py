"""Prints a deployment's files and commit, and refuses it if it lacks earlier inputs."""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.cli import contexts, git
from swarmlet.cli.app import App
from swarmlet.cli.errors import NotConfirmed
from swarmlet.cli.stacks.changes import DesiredService, preserve_unmanaged_fields
from swarmlet.cli.stacks.checkout import Checkout
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.omissions import (
    FileChoice,
    is_left_out_knowingly,
    missing_files,
    missing_variables,
    unasked_overrides,
)
from swarmlet.cli.stacks.steps import StackChange
from swarmlet.cli.stacks.treatments import Treatment
from swarmlet.model.api.plan_routes import StackTurns
from swarmlet.model.origins import Origin, dotenv_config
from swarmlet.model.spec_diff import comparable
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.inputs import ServiceInputs
from swarmlet.stack.variables import DOTENV


def announce(app: App, stack: str, checkout: Checkout) -> None:
    """Print a line such as ``shop on production: compose.yml, .env (commit 1a2b3c4)``."""
    context = app.context_selection().context
    cluster = app.path if context == contexts.DEFAULT else context
    files = ", ".join((*checkout.files, *checkout.env_files))
    commit = f" (commit {checkout.commit})" if checkout.commit else ""
    app.note(one_line(f"{stack} on {cluster}: {files}{commit}"))


def warn_of_unread_dotenv(app: App, stack: str, checkout: Checkout, turns: StackTurns) -> None:
    """Warn if the local ``.env`` differs from the cluster's, which is read in its place.

    Otherwise somebody edits the file, deploys, and believes that the new value is in use.
    """
    local = map(Path, checkout.replaced_env_files)
    with suppress(OSError):
        if turns.dotenv is not None and any(
            file.is_file() and file.read_bytes() != turns.dotenv for file in local
        ):
            config = dotenv_config(stack)
            app.warn(f"your {DOTENV} is not read, and differs from the cluster's: config {config}")


class _Omission(NamedTuple):
    """A file or variable in which this command differs from a service's last deployment."""

    service: str
    subject: str
    remedy: str
    #: Whether the command asks for the effect in so many words, so that a warning is enough.
    is_asked_for: bool = False


class OriginCheck:
    """Compares a command's files and variables with those of each service's last deployment."""

    def __init__(
        self, app: App, checkout: Checkout, earlier: Mapping[str, Origin], options: DeployOptions
    ) -> None:
        self._app = app
        self._checkout = checkout
        self._earlier = earlier
        self._options = options

    def require_same_inputs(self, stack: str, change: StackChange) -> None:
        """Raise NotConfirmed if a service would change for lack of a file or a variable."""
        found = [] if self._options.accepts_inputs else list(self._omissions(stack, change))
        for each in found:
            if each.is_asked_for:
                self._app.warn(f"{each.service} is an orphan: it was deployed {each.subject}")
        found = [each for each in found if not each.is_asked_for]
        if not found:
            return
        subjects = ", and ".join(dict.fromkeys(each.subject for each in found))
        services = ", ".join(sorted({each.service for each in found}))
        message = one_line(f"{stack} was deployed {subjects}; this command would change {services}")
        if self._options.dry:
            self._app.warn(f"{message}, so it needs --accept-inputs")
            return
        remedies = "; ".join(dict.fromkeys(each.remedy for each in found))
        raise NotConfirmed(
            message,
            why="no service was changed",
            advice=f"{remedies}; if you mean the change, add --accept-inputs",
        )

    def _omissions(self, stack: str, change: StackChange) -> Iterator[_Omission]:
        checkout = self._checkout
        known = {file for origin in self._earlier.values() for file in origin.files}
        at_hand = [file for file in known if os.path.lexists(Path(checkout.folder, file))]
        choice = FileChoice(checkout.files, checkout.has_default_files, at_hand)
        overrides = unasked_overrides(self._earlier.values(), choice)
        removed = change.in_the_way | change.obsolete if self._options.prune else {}
        store = f"swarmlet config create {dotenv_config(stack)} {DOTENV}"
        for name in (*self._from_files(change), *removed):
            earlier = self._earlier.get(name, Origin())
            inputs = checkout.services.get(name, ServiceInputs())
            found = []
            for file in missing_files(earlier, choice):
                remedy = "give the same files, with compose -f or stack deploy -c"
                # To leave a file out and prune is how scripts remove its services.
                is_asked_for = name in removed and is_left_out_knowingly(file, earlier, choice)
                subject = f"with {file}, which is missing"
                found.append(_Omission(name, subject, remedy, is_asked_for))
            for file in inputs.files.intersection(overrides):
                remedy = f"leave it out with compose -f {checkout.files[0]}"
                found.append(_Omission(name, f"without {file}, which is read here", remedy))
            dropped = _dropped_variables(change.desired.get(name)) if earlier.variables else ()
            if lacking := missing_variables(earlier, inputs, dropped):
                subject = f"with {', '.join(lacking)} (here missing or empty)"
                remedy = f"set the variables, or let an admin store them for all: {store}"
                found.append(_Omission(name, subject, remedy))
            if found and (name in removed or _gets_other_spec(change.desired[name])):
                yield from found

    def commit_warnings(self, change: StackChange) -> Iterator[str]:
        own = self._checkout.commit
        if own is None:
            return
        names = (*self._from_files(change), *self._reloaded(change))
        commits = (self._earlier.get(name, Origin()).commit for name in names)
        for running in sorted(set(filter(None, commits)), key=lambda commit: -commit.time):
            if lag := git.describe_lag(self._checkout.folder, own, running):
                yield f"your commit {own} {lag} the running commit {running}"
                return

    def with_origins(self, change: StackChange) -> StackChange:
        """Add to a deployment's change the files, variables and commit that it comes from."""
        checkout = self._checkout
        origins = {name: self._new_origin(name) for name in self._from_files(change)}
        variables = sorted({name for origin in origins.values() for name in origin.variables})
        for name in self._reloaded(change):
            # Its settings still come from the earlier files and variables.
            if name in self._earlier and _gets_other_spec(change.desired[name]):
                origins[name] = replace(self._earlier[name], commit=checkout.commit)
        whole = Origin(files=checkout.files, variables=tuple(variables), commit=checkout.commit)
        return change._replace(origin=whole, service_origins=origins)

    def _new_origin(self, service: str) -> Origin:
        origin = self._checkout.origin_of(service)
        if self._options.accepts_inputs or service not in self._earlier:
            return origin
        # The lack of a build's argument changes nothing now, but would at the next build.
        inputs = self._checkout.services.get(service, ServiceInputs())
        still_needed = missing_variables(self._earlier[service], inputs)
        return replace(origin, variables=tuple(sorted((*origin.variables, *still_needed))))

    def _from_files(self, change: StackChange) -> Iterator[str]:
        """The services that get the settings of the files."""
        for name, service in change.desired.items():
            treatment = self._options.treatments.get(name, Treatment.UPDATE)
            if service.existing is None or not treatment.keeps_settings:
                yield name

    def _reloaded(self, change: StackChange) -> Iterator[str]:
        """The services that get only the contents of their mounted files."""
        for name in change.desired:
            if self._options.treatments.get(name) in {Treatment.RELOAD, Treatment.RESTART}:
                yield name


def _dropped_variables(service: DesiredService | None) -> set[str]:
    if service is None or service.existing is None:
        return set()
    return _variable_names(service.existing.details.spec) - _variable_names(service.spec)


def _variable_names(spec: ServiceSpec) -> set[str]:
    return {pair.partition("=")[0] for pair in spec.task_template.container.env}


def _gets_other_spec(service: DesiredService) -> bool:
    """Whether a deployment creates a service or changes its spec.

    A forced restart, or a job that only runs again, does not count.
    """
    if service.existing is None:
        return True
    before = service.existing.spec_json
    after = preserve_unmanaged_fields(service.spec_json, before, service.digest)
    return bool(after != comparable(before))
