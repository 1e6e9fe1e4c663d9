"""Finds the images and the files that a stack has left behind, in its history. Pure.

A rollback moves no tag, and a rotation changes no colleague's copy of a secret. So a later
deployment may bring back what somebody has withdrawn, although nobody has asked for it.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from itertools import pairwise
from typing import NamedTuple

from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.https.routes import route_secrets
from swarmlet.model.json_types import Json
from swarmlet.model.spec_diff import FieldDiff
from swarmlet.model.stacks import DeploymentState
from swarmlet.stack.references import CONFIG, SECRET


class WithdrawnImage(NamedTuple):
    """An image that a version of the stack took away from a service."""

    service: str
    image: str
    version: int
    at: datetime


def withdrawn_images(history: Sequence[HistoryEntry]) -> Iterator[WithdrawnImage]:
    """The images that somebody took away by a rollback or by hand, the latest first."""
    for entry, before in pairwise(history):
        # Who corrects a failed atomic deployment still expects the image that it had.
        is_automatic = before.atomic and before.state == DeploymentState.FAILED
        is_rollback = bool(entry.returns_to) and not is_automatic
        is_by_hand = entry.returns_to is None and entry.origin is None and entry.author is not None
        if not (entry.started_at and (is_rollback or is_by_hand)):
            continue
        at = datetime.fromisoformat(entry.started_at)
        for step in entry.changes:
            for field in step.differences:
                if field.path.endswith("ContainerSpec.Image"):
                    yield WithdrawnImage(step.service, str(field.before), entry.version, at)


class FileSwap(NamedTuple):
    """Two versions of one secret or config, by their names in the cluster."""

    #: Their common name, without a version.
    file: str
    old: str
    new: str


def file_swaps(differences: Iterable[FieldDiff]) -> Iterator[FileSwap]:
    """The secrets and configs of which a change gives a service another version."""
    for field in differences:
        old = _by_file(_file_names(field.path, field.before))
        new = _by_file(_file_names(field.path, field.after))
        for file in sorted(old.keys() & new.keys()):
            if old[file] != new[file]:
                yield FileSwap(file, old[file], new[file])


def undone_deployment(swap: FileSwap, history: Sequence[HistoryEntry]) -> HistoryEntry | None:
    """The deployment that brought a file's present version, if a swap goes back to before it."""
    undone = None
    # Rollbacks do not count, or nobody could try a version again after a rollback.
    for entry in (each for each in history if each.origin and each.returns_to is None):
        swaps = [each for step in entry.changes for each in file_swaps(step.differences)]
        if undone is None and any(each.new == swap.old for each in swaps):
            undone = entry
        if undone is not None and any(each.old == swap.new for each in swaps):
            return undone
    return None


def _file_names(path: str, value: Json) -> list[str]:
    """The secrets and configs that a field of a service's spec refers to."""
    for kind in (SECRET, CONFIG):
        if path.endswith(f"ContainerSpec.{kind.field}"):
            return [reference.get(kind.name, "") for reference in value or ()]
    section, _, label = path.partition(".")
    if section == "Labels" and isinstance(value, str):
        return list(route_secrets({label: value}).values())
    return []


def _by_file(versions: Iterable[str]) -> dict[str, str]:
    return {name.rpartition(".")[0]: name for name in versions}
