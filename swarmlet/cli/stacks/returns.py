"""Says which replaced secrets and images a deployment brings back."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from swarmlet.cli.service.edit import image_of
from swarmlet.cli.stacks import withdrawn
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.secrets import DesiredFile
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.stack.inputs import name_in_project
from swarmlet.stack.references import SECRET
from swarmlet.stack.resources import PACK, StackFileObject

#: Reads the stack's versions, which most deployments do not need.
History = Callable[[], Sequence[HistoryEntry]]


class CheckedFiles(NamedTuple):
    to_deploy: list[DesiredFile]
    #: By the name in the stack of each secret that goes back.
    warnings: dict[str, str]


def lines_of_images(desired: Mapping[str, DesiredService], history: History) -> Iterator[str]:
    """A line for each service that keeps its tag, but gets an image that was withdrawn."""
    for name, service in desired.items():
        changed = service.changed if service.has_digest else None
        if changed is None or service.existing is None:
            continue
        digest = image_of(changed).partition("@")[2]
        if not digest or service.existing.details.spec.image.endswith(digest):
            continue
        if withdrawn.last_change_of_image(history(), name, digest):
            yield (
                f"service {name}  gets an image again that was rolled back or replaced; if you do "
                f"not want it, build or push a corrected image as {service.spec.image}"
            )


def check_secrets(
    loaded: LoadedStack,
    files: Sequence[DesiredFile],
    existing: Mapping[str, EditableService],
    treatments: Mapping[str, Treatment],
    history: History,
) -> CheckedFiles:
    """Find the secrets whose content on this machine is one that a deployment has replaced.

    Git ignores most secrets, so nothing else shows that a copy is out of date. A copy that no
    service gets is not sent: that would restore a leaked secret which somebody has removed.
    """
    checked = CheckedFiles([], {})
    # A stack without services has no history.
    if not existing or all(file.fixed for file in files):
        return checked._replace(to_deploy=list(files))
    in_use = {name: withdrawn.files_in(service.spec_json) for name, service in existing.items()}
    wanted = {spec["Name"]: withdrawn.files_in(spec) for spec in loaded.stack.services}
    for source, file in zip(loaded.stack.files, files, strict=True):
        may_go_back = not file.fixed and _is_secret(source, loaded)
        replacement = _replacement(file, in_use, history) if may_go_back else None
        users = [name for name, names in wanted.items() if file.stack_key in names]
        lacking = [name for name in users if file.name not in in_use.get(name, ())]
        if replacement is None or (users and not lacking):
            checked.to_deploy.append(file)
            continue
        present, entry = replacement
        if any(name not in existing or _sends(source, treatments.get(name)) for name in lacking):
            checked.to_deploy.append(file)
            subject = describe_source(source, loaded)
            checked.warnings[file.stack_key] = withdrawn.warning_of_return(subject, entry)
        elif users:
            checked.to_deploy.append(file._replace(name=present, body=None))
    return checked


def _replacement(
    file: DesiredFile, in_use: Mapping[str, set[str]], history: History
) -> tuple[str, HistoryEntry] | None:
    """The present version of a secret, and the deployment that has replaced this one, if any."""
    versions = withdrawn.versions_of(file.stack_key, chain.from_iterable(in_use.values()))
    for present in versions or withdrawn.last_versions(file.stack_key, history()):
        swap = withdrawn.FileSwap(present, file.name)
        if present != file.name and (entry := withdrawn.replaced_by(swap, history())):
            return present, entry
    return None


def _sends(file: StackFileObject, treatment: Treatment | None) -> bool:
    """Whether an existing service, or its one-off, gets this machine's content of a file."""
    if treatment in {Treatment.RELOAD, Treatment.RESTART}:
        return file.is_packed
    return treatment not in {Treatment.KEEP, Treatment.SCALE}


def _is_secret(file: StackFileObject, loaded: LoadedStack) -> bool:
    """Whether the user has declared a secret. The cluster stores mounted files as secrets too."""
    if file.origin is None or loaded.checkout is None:
        return False
    if file.origin.source == PACK:
        return file.origin.text in loaded.checkout.secret_files
    return file.kind == SECRET


def describe_source(file: StackFileObject, loaded: LoadedStack) -> str:
    """Name the file or variable that a secret or config is read from, for a message."""
    if file.origin is None or loaded.checkout is None or file.origin.source == "content":
        return f"{file.kind.noun} {file.name}"
    if file.origin.source == "environment":
        return f"variable {file.origin.text}"
    return name_in_project(file.origin.text, loaded.checkout.folder)
