"""Finds the images and the files that a stack has left behind, in its history. Pure.

A rollback moves no tag, and a rotation changes no colleague's copy of a secret. So a later
deployment may bring back what was withdrawn, although nobody has asked for it.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.https.routes import route_secrets
from swarmlet.model.json_types import Json
from swarmlet.model.spec_diff import FieldDiff, diff_specs
from swarmlet.stack.references import CONFIG, SECRET


def last_change_of_image(
    history: Sequence[HistoryEntry], service: str, digest: str
) -> HistoryEntry | None:
    """The latest version that gave an image to a service, or took it away.

    Both count, because the rollback of one service during its update makes no version of its own.
    """
    for entry in history:
        fields = (f for step in entry.changes if step.service == service for f in step.differences)
        for field in fields:
            is_image = field.path.endswith("ContainerSpec.Image")
            if is_image and any(str(each).endswith(digest) for each in (field.before, field.after)):
                return entry
    return None


class FileSwap(NamedTuple):
    """Two versions of one secret or config, by their names in the cluster."""

    old: str
    new: str


def file_of(version: str) -> str:
    """The name that all versions of a secret or config share."""
    return version.rpartition(".")[0]


def files_in(spec: Json) -> set[str]:
    """The names of the secrets and configs that a service's spec refers to."""
    fields = diff_specs(None, spec)
    return {name for field in fields for name in _file_names(field.path, field.after)}


def undone_deployments(swap: FileSwap, history: Sequence[HistoryEntry]) -> list[HistoryEntry]:
    """The deployments whose change of a file a swap would take back, the latest first."""
    undone: list[HistoryEntry] = []
    # Rollbacks do not count, or nobody could try a version again after a rollback.
    for entry in (each for each in history if each.origin and each.returns_to is None):
        fields = (field for step in entry.changes for field in step.differences)
        swaps = [each for field in fields for each in _swaps(field, file_of(swap.old))]
        has_begun = bool(undone) or any(each.new == swap.old for each in swaps)
        if swaps and has_begun:
            undone.append(entry)
            if any(each.old == swap.new for each in swaps):
                return undone
    return []


def versions_of(file: str, names: Iterable[str]) -> list[str]:
    return sorted(name for name in names if file_of(name) == file)


def _swaps(field: FieldDiff, file: str) -> Iterator[FileSwap]:
    for old in versions_of(file, _file_names(field.path, field.before)):
        for new in versions_of(file, _file_names(field.path, field.after)):
            if old != new:
                yield FileSwap(old, new)


def _file_names(path: str, value: Json) -> list[str]:
    """The secrets and configs that a field of a service's spec refers to."""
    for kind in (SECRET, CONFIG):
        if path.endswith(f"ContainerSpec.{kind.field}"):
            return [reference.get(kind.name, "") for reference in value or ()]
    section, _, label = path.partition(".")
    if section == "Labels" and isinstance(value, str):
        return list(route_secrets({label: value}).values())
    return []
