"""Finds the images and the files that a stack has left behind, in its history. Pure.

A rollback moves no tag, and a rotation changes no colleague's copy of a secret. So a later
deployment may bring back what was withdrawn, although nobody has asked for it.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from swarmlet.display.changes import author_cells
from swarmlet.model.api.stacks import HistoryEntry, ServiceStep
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.https.routes import route_secrets
from swarmlet.model.json_types import Json
from swarmlet.model.naming import PATH_SUFFIX
from swarmlet.model.spec_diff import diff_specs
from swarmlet.model.stack_planning.updates import file_of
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


def files_in(spec: Json) -> set[str]:
    """The names of the secrets and configs that a service's spec refers to."""
    fields = diff_specs(None, spec)
    return {name for field in fields for name in _file_names(field.path, field.after)}


def replaced_by(swap: FileSwap, history: Sequence[HistoryEntry]) -> HistoryEntry | None:
    """The deployment that replaced ``swap.new`` on a file's way to ``swap.old``, if any did."""
    is_on_the_way = False
    for entry, swaps in reversed(_changes_of(file_of(swap.old), history)):
        is_on_the_way = is_on_the_way or any(each.new == swap.old for each in swaps)
        if is_on_the_way and any(each.old == swap.new for each in swaps):
            return entry
    return None


def secret_swaps(steps: Iterable[ServiceStep], stack: str) -> list[FileSwap]:
    """The changes of the secrets that a stack's file has declared as such.

    The cluster also stores as secrets the mounted paths of a Compose file, and its configs.
    """
    fields = (field for step in steps for field in step.differences)
    swaps = {
        FileSwap(old, new)
        for field in fields
        if not field.path.endswith(f"ContainerSpec.{CONFIG.field}")
        for new in _file_names(field.path, field.after)
        for old in versions_of(file_of(new), _file_names(field.path, field.before))
        if old != new and not file_of(new).endswith(PATH_SUFFIX)
        if not new.startswith(f"{stack}_{CONFIG.nouns}-")
    }
    return sorted(swaps)


def warning_of_return(subject: str, replacement: HistoryEntry) -> str:
    return (
        f"{subject} brings back a secret that {author_cells(replacement.author)['Who']} "
        f"has replaced in version {replacement.version}"
    )


def last_versions(file: str, history: Sequence[HistoryEntry]) -> list[str]:
    """The versions that the last successful change of a file gave to its services."""
    for entry in history:
        if entry.state != DeploymentState.FAILED and (swaps := _swaps(entry, file)):
            return sorted({swap.new for swap in swaps})
    return []


def versions_of(file: str, names: Iterable[str]) -> list[str]:
    return sorted(name for name in names if file_of(name) == file)


def _changes_of(
    file: str, history: Sequence[HistoryEntry]
) -> list[tuple[HistoryEntry, list[FileSwap]]]:
    """The deployments that brought a new content of a file, the oldest first."""
    changes: list[tuple[HistoryEntry, list[FileSwap]]] = []
    for entry in reversed(history):
        # Rollbacks do not count, or nobody could try a version again after a rollback.
        swaps = _swaps(entry, file) if entry.origin and entry.returns_to is None else []
        # A deployment that only gives the same content to more services is no new change.
        earlier = {swap.new for swap in changes[-1][1]} if changes else set()
        if any(swap.new not in earlier for swap in swaps):
            changes.append((entry, swaps))
    return changes


def _swaps(entry: HistoryEntry, file: str) -> list[FileSwap]:
    fields = (field for step in entry.changes for field in step.differences)
    return [
        FileSwap(old, new)
        for field in fields
        for old in versions_of(file, _file_names(field.path, field.before))
        for new in versions_of(file, _file_names(field.path, field.after))
        if old != new
    ]


def _file_names(path: str, value: Json) -> list[str]:
    """The secrets and configs that a field of a service's spec refers to."""
    for kind in (SECRET, CONFIG):
        if path.endswith(f"ContainerSpec.{kind.field}"):
            return [reference.get(kind.name, "") for reference in value or ()]
    section, _, label = path.partition(".")
    if section == "Labels" and isinstance(value, str):
        return list(route_secrets({label: value}).values())
    return []
