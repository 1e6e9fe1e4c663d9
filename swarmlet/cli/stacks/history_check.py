"""Stops or warns of a deployment that brings back a withdrawn image or an earlier file."""

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property

from swarmlet.cli.app import App
from swarmlet.cli.errors import NotConfirmed
from swarmlet.cli.service.edit import image_of
from swarmlet.cli.stacks import withdrawn
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.checkout import Checkout
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.history import read_history
from swarmlet.display.changes import author_cells
from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.spec_diff import comparable, diff_specs
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.inputs import name_in_project
from swarmlet.stack.references import SECRET
from swarmlet.stack.resources import PACK, StackFileObject


class HistoryCheck:
    """Compares what a deployment gives to a stack's services with the stack's history."""

    def __init__(
        self, app: App, stack: str, desired: Mapping[str, DesiredService], options: DeployOptions
    ) -> None:
        self._app = app
        self._stack = stack
        self._desired = desired
        self._options = options

    @cached_property
    def _history(self) -> list[HistoryEntry]:
        return read_history(self._app, self._stack)

    def warn_of_images(self) -> None:
        """Warn of each service that gets a withdrawn image, under a tag that does not show it."""
        for name, service in self._desired.items():
            changed = service.changed if service.has_digest else None
            if changed is None or service.existing is None:
                continue
            image = image_of(changed)
            if image == service.existing.details.spec.image:
                continue
            for each in withdrawn.withdrawn_images(self._history):
                if (each.service, each.image) == (name, image):
                    self._app.warn(
                        f"{name} gets the image again that version {each.version} took away; "
                        f"if you do not want it, give the tag {service.spec.image} a corrected one"
                    )
                    break

    def require_present_files(self, files: Sequence[StackFileObject], checkout: Checkout) -> None:
        """Raise NotConfirmed if a secret would go back to before a colleague's change of it.

        Git ignores most secrets, so nothing else shows that a copy is out of date. For other files,
        and for the user's own change, going back is often meant, and a warning is enough.
        """
        refusals = []
        for file, entry in self._undone_files(files):
            is_own = entry.author is not None and entry.author.is_by(self._app.person)
            is_secret = _is_secret(file, checkout)
            who = author_cells(entry.author)["Who"]
            text = one_line(
                f"your {_source_name(file, checkout)} is as it was before {who} changed it in "
                f"version {entry.version}"
            )
            if is_secret and not is_own:
                refusals.append(text)
            elif is_secret or not is_own:
                self._app.warn(text)
        if not refusals or self._options.accepts_inputs:
            return
        message = "; ".join(dict.fromkeys(refusals))
        if self._options.dry:
            self._app.warn(f"{message}, so this command needs --accept-inputs")
            return
        raise NotConfirmed(
            message,
            why="no service was changed",
            advice="get the present value from that person; to go back to the earlier one, add "
            "--accept-inputs",
        )

    def _undone_files(
        self, files: Sequence[StackFileObject]
    ) -> Iterator[tuple[StackFileObject, HistoryEntry]]:
        """The files that go back to an earlier version, each with the deployment that is undone."""
        swaps = {swap.file: swap for swap in self._swaps()}
        for file in files:
            swap = swaps.get(file.name) if file.origin and not file.fixed else None
            if swap and (entry := withdrawn.undone_deployment(swap, self._history)):
                yield file, entry

    def _swaps(self) -> Iterator[withdrawn.FileSwap]:
        for service in self._desired.values():
            if service.existing and (changed := service.changed):
                before = comparable(service.existing.spec_json)
                yield from withdrawn.file_swaps(diff_specs(before, changed))


def _is_secret(file: StackFileObject, checkout: Checkout) -> bool:
    """Whether the user has declared a secret. The cluster stores mounted files as secrets too."""
    assert file.origin is not None
    if file.origin.source == PACK:
        return file.origin.text in checkout.secret_files
    return file.kind == SECRET


def _source_name(file: StackFileObject, checkout: Checkout) -> str:
    """What the user must correct to give a secret or config another content."""
    assert file.origin is not None
    if file.origin.source == "environment":
        return f"variable {file.origin.text}"
    if file.origin.source == "content":
        return f"{file.kind.noun} {file.name}"
    return name_in_project(file.origin.text, checkout.folder)
