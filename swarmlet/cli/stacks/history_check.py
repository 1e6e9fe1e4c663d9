"""Stops or warns of a deployment that brings back a withdrawn image or an earlier file."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import chain
from typing import NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.errors import NotConfirmed
from swarmlet.cli.service.edit import image_of
from swarmlet.cli.stacks import withdrawn
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.checkout import Checkout
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.history import read_history
from swarmlet.cli.stacks.secrets import DesiredFile
from swarmlet.cli.stacks.treatments import Treatment
from swarmlet.display.changes import author_cells
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.inputs import name_in_project
from swarmlet.stack.references import SECRET
from swarmlet.stack.resources import PACK, StackFileObject


class _OldCopy(NamedTuple):
    """A secret or config whose content on this machine is from before the present version."""

    #: The name of the present version.
    present: str
    text: str
    is_secret: bool
    #: Only the user's own changes would be taken back.
    is_own: bool


class HistoryCheck:
    """Compares what a deployment gives to a stack's services with the stack's history."""

    def __init__(
        self, app: App, stack: str, existing: Mapping[str, EditableService], options: DeployOptions
    ) -> None:
        self._app = app
        self._stack = stack
        self._options = options
        self._existing = existing

    @cached_property
    def _in_use(self) -> dict[str, set[str]]:
        """The secrets and configs that each service has now."""
        return {name: withdrawn.files_in(s.spec_json) for name, s in self._existing.items()}

    @cached_property
    def _history(self) -> list[HistoryEntry]:
        return read_history(self._app, self._stack)

    def warn_of_images(self, desired: Mapping[str, DesiredService]) -> None:
        """Warn if a service keeps its tag, but gets an image that was rolled back or replaced."""
        for name, service in desired.items():
            changed = service.changed if service.has_digest else None
            if changed is None or service.existing is None:
                continue
            digest = image_of(changed).partition("@")[2]
            if not digest or service.existing.details.spec.image.endswith(digest):
                continue
            if withdrawn.last_change_of_image(self._history, name, digest):
                self._app.warn(
                    f"{name} gets an image again that was rolled back or replaced; if you do not "
                    f"want it, build or push a corrected image as {service.spec.image}"
                )

    def checked_files(self, loaded: LoadedStack, files: Sequence[DesiredFile]) -> list[DesiredFile]:
        """Return the files to deploy. Raises NotConfirmed if one would undo a colleague's rotation.

        Git ignores most secrets, so nothing else shows that a copy is out of date. This comes
        before the upload, which would restore a leaked secret that somebody has removed. For the
        same reason, an old copy that none of the chosen services uses is left out.
        """
        if loaded.checkout is None or all(file.fixed for file in files):
            return list(files)
        wanted = {spec["Name"]: withdrawn.files_in(spec) for spec in loaded.stack.services}
        checked = []
        refusals = []
        for source, file in zip(loaded.stack.files, files, strict=True):
            copy = self._old_copy(source, file, loaded.checkout)
            users = [name for name, names in wanted.items() if file.stack_key in names]
            takers = [name for name in users if file.name not in self._in_use.get(name, ())]
            if copy is None or (users and not takers):
                checked.append(file)
            elif not copy.is_secret or copy.is_own or self._options.accepts_inputs:
                # Going back is often meant here, so a warning is enough.
                if takers and (copy.is_secret or not copy.is_own):
                    self._app.warn(copy.text)
                checked.append(file)
            elif any(map(self._gets_settings, takers)):
                refusals.append(copy.text)
                checked.append(file)
            elif takers:  # a restart or a one-off must work without the new value too
                self._app.warn(f"{copy.text}, so the cluster's present value is used")
                checked.append(file._replace(name=copy.present, body=None))
        if refusals:
            self._refuse("; ".join(dict.fromkeys(refusals)))
        return checked

    def _old_copy(
        self, source: StackFileObject, file: DesiredFile, checkout: Checkout
    ) -> _OldCopy | None:
        if file.fixed:
            return None
        for present in sorted(self._present_versions(file) - {file.name}):
            swap = withdrawn.FileSwap(present, file.name)
            if undone := withdrawn.undone_deployments(swap, self._history):
                others = [entry for entry in undone if not self._is_own(entry)]
                entry = (others or undone)[0]
                text = one_line(
                    f"your {_source_name(source, checkout)} is as it was before "
                    f"{author_cells(entry.author)['Who']} changed it in version {entry.version}"
                )
                return _OldCopy(present, text, _is_secret(source, checkout), is_own=not others)
        return None

    def _present_versions(self, file: DesiredFile) -> set[str]:
        """The versions of a file that are in use; if none is, the last ones in the history."""
        in_use = chain.from_iterable(self._in_use.values())
        versions = withdrawn.versions_of(file.stack_key, in_use)
        if not versions and self._existing:  # a stack without services has no history
            versions = withdrawn.last_versions(file.stack_key, self._history)
        return set(versions)

    def _is_own(self, entry: HistoryEntry) -> bool:
        return entry.author is not None and entry.author.is_by(self._app.person)

    def _gets_settings(self, service: str) -> bool:
        return not self._options.treatments.get(service, Treatment.UPDATE).keeps_settings

    def _refuse(self, message: str) -> None:
        if self._options.dry:
            self._app.warn(f"{message}, so this command needs --accept-inputs")
            return
        raise NotConfirmed(
            message,
            why="no service was changed",
            advice="get the present value from that person; to go back to the earlier one, add "
            "--accept-inputs",
        )


def _is_secret(file: StackFileObject, checkout: Checkout) -> bool:
    """Whether the user has declared a secret. The cluster stores mounted files as secrets too."""
    assert file.origin is not None
    if file.origin.source == PACK:
        return file.origin.text in checkout.secret_files
    return file.kind == SECRET


def _source_name(file: StackFileObject, checkout: Checkout) -> str:
    """Name the file or variable that a secret or config is read from, for a message."""
    assert file.origin is not None
    if file.origin.source == "environment":
        return f"variable {file.origin.text}"
    if file.origin.source == "content":
        return f"{file.kind.noun} {file.name}"
    return name_in_project(file.origin.text, checkout.folder)
