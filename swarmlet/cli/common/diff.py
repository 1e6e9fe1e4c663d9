"""Prints the changed fields of a service spec, with their values or as a one-line summary."""

import json
from collections.abc import Iterable, Iterator
from typing import Final

from swarmlet.cli.app import App
from swarmlet.client.api import Json
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.spec_diff import FieldDiff
from swarmlet.runtime.plain_text import one_line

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
_FORCED: Final = "TaskTemplate.ForceUpdate"


def parse_fields(differences: Iterable[Json]) -> list[FieldDiff]:
    """Decode the changed fields of an API response."""
    return [FieldDiff(field["Path"], field["Before"], field["After"]) for field in differences]


def show_fields(app: App, changed: Iterable[FieldDiff]) -> None:
    """Print each changed field with its old and its new value."""
    for difference in changed:
        app.out(one_line(f"  {difference.path}"))
        for sign, value, colour in (
            ("-", difference.before, "red"),
            ("+", difference.after, "green"),
        ):
            if value is not None:
                text = json.dumps(value, ensure_ascii=False)
                app.out(app.colorize(f"    {sign} {text}", colour))


def summarize_fields(changed: Iterable[FieldDiff]) -> str:
    """Summarize changes in one line: ``image nginx:1.28 → nginx:1.29, replicas 2 → 3, Env``."""
    by_path = {
        difference.path: difference
        for difference in changed
        if difference.path != f"Labels.{IMAGE_LABEL}"
    }
    with_values = [
        f"{word} {_values(by_path.pop(path))}"
        for path, word in _SHOWN_WITH_VALUES.items()
        if path in by_path
    ]
    forced = ["tasks restarted"] if by_path.pop(_FORCED, None) else []
    return ", ".join([*with_values, *forced, *_names(by_path)])


def _values(difference: FieldDiff) -> str:
    before, after = (
        str(value).partition("@sha256:")[0] for value in (difference.before, difference.after)
    )
    return f"{before} → {after}" if before != after else f"{after} (another digest)"


def _names(paths: Iterable[str]) -> Iterator[str]:
    for path in paths:
        yield next(
            (path.removeprefix(prefix) for prefix in _OMITTED_PREFIXES if path.startswith(prefix)),
            path,
        )
