"""Summarizes the histories of services and stacks, as the API returns them. Pure."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from swarmlet.display.cells import short_image
from swarmlet.model.api.service_history import AuthorReport, ServiceRevision
from swarmlet.model.api.stacks import HistoryEntry, ServiceStep
from swarmlet.model.basic_labels import PULL
from swarmlet.model.compose_names import CONTAINER_NAME_LABEL
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_LABEL, PATH_SUFFIX, SHARES_LABEL
from swarmlet.model.spec_diff import FieldDiff

#: The states of a deployment that has not ended.
OPEN_STATES: Final = ("applying", "converging", "monitoring")

#: Shown for a change whose fields were too large or too old to keep.
NOT_STORED: Final = "the changed fields are not stored"

#: Prefixes that a summary removes from the paths of fields.
_OMITTED_PREFIXES: Final = (
    "TaskTemplate.ContainerSpec.",
    "TaskTemplate.",
    "EndpointSpec.",
    "Mode.",
)

#: The fields that a summary lists first, with their old and new values.
_SHOWN_WITH_VALUES: Final = {
    "TaskTemplate.ContainerSpec.Image": "image",
    "Mode.Replicated.Replicas": "replicas",
}
#: A counter whose only effect is that a change replaces the tasks.
FORCED: Final = "TaskTemplate.ForceUpdate"
MOUNTS: Final = "TaskTemplate.ContainerSpec.Mounts"
SHARERS: Final = f"Labels.{SHARES_LABEL}"
#: Labels that a deployment writes, with the user's words for what they record.
_RECORDED: Final = {
    f"Labels.{PULL.name}": "pull_policy",
    f"Labels.{DEPENDS_ON.name}": "depends_on",
    f"Labels.{CONTAINER_NAME_LABEL}": "container_name",
    SHARERS: "the services that share its volumes",
}
#: The lists of a container's files, each with the key of a file's name in the cluster.
_FILE_LISTS: Final = {
    "TaskTemplate.ContainerSpec.Secrets": "SecretName",
    "TaskTemplate.ContainerSpec.Configs": "ConfigName",
}


def by_file(differences: Iterable[FieldDiff], names: Mapping[str, str]) -> Iterator[FieldDiff]:
    """The differences, with one for each file in place of those of all secrets and configs.

    A file is called what ``names`` has for its name without a version, or else by its target.
    """
    differences = list(differences)
    mounts = changed_targets(differences)
    for difference in differences:
        key = _FILE_LISTS.get(difference.path)
        if key is None:
            yield difference
            continue
        before = _files_by_name(difference.before, key, names, mounts)
        after = _files_by_name(difference.after, key, names, mounts)
        for name in sorted(before.keys() | after.keys()):
            yield FieldDiff(name, before.get(name), after.get(name))


def names_only(differences: Iterable[FieldDiff]) -> list[FieldDiff]:
    """The differences without their values, of which any may quote the cluster's ``.env``."""
    return [FieldDiff(field.path, None, None) for field in by_file(differences, {})]


def changed_targets(differences: Iterable[FieldDiff]) -> set[str]:
    """The targets of the mounts that are added, removed or changed."""
    return {
        mount.get("Target", "")
        for difference in differences
        if difference.path == MOUNTS
        for mount in (*(difference.before or ()), *(difference.after or ()))
    }


def _files_by_name(
    references: Json, key: str, names: Mapping[str, str], mounts: Collection[str]
) -> dict[str, Json]:
    files = {}
    for reference in references or ():
        version = reference.get(key, "")
        name = version.rpartition(".")[0]
        target = (reference.get("File") or {}).get("Name") or version
        if not name.endswith(PATH_SUFFIX):
            files[names.get(name, f"file {target}")] = reference
        # The archive that fills a mounted volume comes and goes with it. The user wrote one thing.
        elif target not in mounts:
            files[names.get(name, f"mount {target}")] = reference
    return files


def summarize_fields(changed: Iterable[FieldDiff]) -> str:
    """Summarize changes in one line: ``image nginx:1.28 → nginx:1.29, replicas 2 → 3, Env``."""
    by_path = {
        difference.path: difference
        for difference in by_file(changed, {})
        if difference.path != f"Labels.{IMAGE_LABEL}"
    }
    # The record of a volume's sharers is renewed with any change. The user has not written it.
    if len(by_path) > 1:
        by_path.pop(SHARERS, None)
    with_values = [
        f"{word} {_before_and_after(by_path.pop(path))}"
        for path, word in _SHOWN_WITH_VALUES.items()
        if path in by_path and (by_path[path].before, by_path[path].after) != (None, None)
    ]
    forced = ["tasks restarted"] if by_path.pop(FORCED, None) else []
    return ", ".join([*with_values, *forced, *_short_field_names(by_path)])


def _before_and_after(difference: FieldDiff) -> str:
    before = short_image(str(difference.before))
    after = short_image(str(difference.after))
    return f"{before} → {after}" if before != after else f"{after} (another digest)"


def _short_field_names(paths: Iterable[str]) -> Iterator[str]:
    for path in paths:
        yield next(
            (path.removeprefix(prefix) for prefix in _OMITTED_PREFIXES if path.startswith(prefix)),
            _RECORDED.get(path, path),
        )


def author_cells(author: AuthorReport | None) -> dict[str, str]:
    """Return a history table's cells for the author of a change: user, machine and program."""
    if author is None:
        return {"Who": "the cluster", "From": "", "With": ""}
    name = author.client or author.user
    if person := author.person:  # only a claim, so the account stays in view
        name = f"{person} as {name or 'somebody'}"
    login = author.login
    return {
        "Who": f"{name} ({login})" if login else name,
        "From": author.address or author.node or author.node_id[:12],
        "With": author.program.partition(" ")[0],  # a User-Agent, without its platform
    }


def summarize_revision(change: ServiceRevision) -> str:
    if change.action == "create":
        return "created"
    summary = NOT_STORED if change.differences is None else summarize_fields(change.differences)
    return f"rolled back: {summary}" if change.action == "rollback" else summary


def deployment_result(entry: HistoryEntry) -> str:
    """The state of a deployment; all open states are ``in progress``."""
    return "in progress" if entry.state in OPEN_STATES else entry.state


def summarize_deployment(entry: HistoryEntry) -> str:
    """Summarize a deployment: ``rollback to 3; shop_web, shop_worker: image app:2 → app:1``."""
    by_summary: dict[str, list[str]] = {}
    for change in entry.changes:
        by_summary.setdefault(summarize_service_change(change), []).append(change.service)
    parts = [f"{', '.join(names)}: {summary}" for summary, names in by_summary.items()]
    return "; ".join(filter(None, (rollback_note(entry), *parts))) or "none"


def rollback_note(entry: HistoryEntry) -> str:
    """``rollback to 3`` for a deployment that is a rollback, else ""."""
    target = entry.returns_to
    if target is None:
        return ""
    return f"rollback to {target}" if target else "rollback"


def summarize_service_change(change: ServiceStep) -> str:
    if change.action != "update":
        return f"{change.action}d"
    return summarize_fields(change.differences) or "same spec"
