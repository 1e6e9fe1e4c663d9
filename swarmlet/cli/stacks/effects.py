"""Says what a deployment changes in a service, and which changes by hand it undoes.

These lines end up in the logs of pipelines. So they name fields and variables, and show no value
except the image and the number of replicas.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common import ago
from swarmlet.client.typed import decode, find
from swarmlet.display.changes import (
    FORCED,
    MOUNTS,
    SHARERS,
    author_cells,
    by_file,
    changed_targets,
    summarize_fields,
)
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.service_history import SERVICE_HISTORY, ServiceRevision
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.spec_diff import FieldDiff, comparable, diff_specs
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import POLICY
from swarmlet.model.volumes.mount_changes import changed_volume_warnings
from swarmlet.runtime.plain_text import one_line

_VARIABLES: Final = "TaskTemplate.ContainerSpec.Env"
_POLICY: Final = f"Labels.{POLICY.name}"


class Wording(NamedTuple):
    """How a plan speaks of a service's changes."""

    #: What the user calls each secret and config, by its name in the stack.
    files: Mapping[str, str] = {}
    #: The variables of its containers, the files and the labels whose change has a line of its own.
    told_variables: Collection[str] = ()
    told_files: Collection[str] = ()
    told_labels: Collection[str] = ()


class Effects(NamedTuple):
    """A summary of a service's changed fields, and the changes by hand that are lost."""

    summary: str = ""
    losses: Sequence[str] = ()

    def show(self, app: App) -> None:
        if self.summary:
            app.note(one_line(f"  {self.summary}"))
        for loss in self.losses:
            app.note(one_line(f"  {loss}"))


def find_effects(app: App, service: EditableService, desired: Json, wording: Wording) -> Effects:
    """The effects of a new spec. Call this before the write, which enters the history itself."""
    changes = list(_by_variable(diff_specs(comparable(service.spec_json), desired)))
    if not changes:
        return Effects()
    losses = []
    # A restart does not undo an earlier one.
    open_changes = {change.path: change for change in changes if change.path != FORCED}
    for revision in _changes_by_hand(app, service.details.id):
        undone = []
        for by_hand in _by_variable(revision.differences or ()):
            change = open_changes.get(by_hand.path)
            if change is not None and _undoes(change, by_hand):
                undone.append(by_hand)
                del open_changes[by_hand.path]
        if undone:
            who = author_cells(revision.author)["Who"]
            when = ago.describe_age(revision.at)
            losses.append(f"this undoes a change by hand ({who}, {when}): {_summarize(undone)}")
    told = {f"{_VARIABLES}.{name}" for name in wording.told_variables}
    told.update(wording.files[name] for name in wording.told_files)
    told.update(f"Labels.{name}" for name in wording.told_labels)
    told.update(_told_with_mounts(service, desired, changes))
    if len(changes) > 1:
        told.add(SHARERS)  # it is renewed with any change
    untold = [change for change in by_file(changes, wording.files) if change.path not in told]
    return Effects(_summarize(untold), losses)


def _told_with_mounts(
    service: EditableService, desired: Json, changes: Sequence[FieldDiff]
) -> Iterator[str]:
    """The fields whose change a line about a volume has told, or that only follow from mounts."""
    targets = changed_targets(changes)
    if not targets:
        return
    notices = changed_volume_warnings(service.details.spec, decode(desired, ServiceSpec))
    if targets <= {notice.about[1] for notice in notices}:
        yield MOUNTS
    # A Compose project's service gets a policy with its first volume, and loses it with its last.
    for change in changes:
        if change.path == _POLICY and {change.before, change.after} == {None, "move"}:
            yield _POLICY


def _changes_by_hand(app: App, service_id: str) -> Iterator[ServiceRevision]:
    """The entries of a service's history since its last deployment, the latest first."""
    history = find(app.client, SERVICE_HISTORY, id=service_id)
    for revision in history or ():
        if revision.author is None:
            continue  # the cluster's own change, such as a scheduled restart
        paths = {difference.path for difference in revision.differences or ()}
        # Docker's client announces no deployment, but only a deployment writes this label.
        is_dockers_deployment = f"Labels.{IMAGE_LABEL}" in paths and not revision.reason
        if not revision.by_hand or is_dockers_deployment:
            return
        yield revision


def _undoes(change: FieldDiff, by_hand: FieldDiff) -> bool:
    """Whether a deployment replaces the very value that a change by hand has left in a field."""
    if isinstance(by_hand.before or by_hand.after, list):
        removes_added = any(item in (change.before or ()) for item in by_hand.after or ())
        adds_removed = any(item in (change.after or ()) for item in by_hand.before or ())
        return removes_added or adds_removed
    return bool(change.before == by_hand.after)


def _by_variable(differences: Iterable[FieldDiff]) -> Iterator[FieldDiff]:
    """The differences, with one for each variable in place of that of the whole environment."""
    for difference in differences:
        if difference.path == _VARIABLES:
            before = _values_by_name(difference.before)
            after = _values_by_name(difference.after)
            # If only their order differs, the tasks are still replaced.
            yield from list(diff_specs(before, after, _VARIABLES)) or [difference]
        else:
            yield difference


def _values_by_name(variables: Sequence[str] | None) -> dict[str, str]:
    parts = (variable.partition("=") for variable in variables or ())
    return {name: value for name, _, value in parts}


def _summarize(changes: Sequence[FieldDiff]) -> str:
    """Sum up differences in a line: ``changed: replicas 5 → 2, Env.MODE; removed: Env.DEBUG``."""
    groups: dict[str, list[FieldDiff]] = {"changed": [], "added": [], "removed": []}
    for change in changes:
        if change.before is None and change.path != FORCED:
            groups["added"].append(change)
        elif change.after is None:
            groups["removed"].append(change)
        else:
            groups["changed"].append(change)
    summaries = {word: summarize_fields(group) for word, group in groups.items()}
    return "; ".join(f"{word}: {fields}" for word, fields in summaries.items() if fields)
