"""Fields of a service's spec that changed: each with its values, or all in a few words."""

import json
from collections.abc import Iterable, Iterator
from typing import Final

from swarmlet.cli.app import App
from swarmlet.client.api import Json
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.spec_diff import FieldDiff
from swarmlet.runtime.plain_text import one_line

#: Beginnings of paths that say nothing to people.
_OMITTED_PREFIXES: Final = (
    "TaskTemplate.ContainerSpec.",
    "TaskTemplate.",
    "EndpointSpec.",
    "Mode.",
)

#: What is told with its values, and first.
_SHOWN_WITH_VALUES: Final = {
    "TaskTemplate.ContainerSpec.Image": "image",
    "Mode.Replicated.Replicas": "replicas",
}
#: A number of no meaning: another one, and the tasks are others.
_FORCED: Final = "TaskTemplate.ForceUpdate"


def parse_fields(differences: Iterable[Json]) -> list[FieldDiff]:
    """The changed fields as the API sends them."""
    return [FieldDiff(field["Path"], field["Before"], field["After"]) for field in differences]


def show_fields(app: App, changed: Iterable[FieldDiff]) -> None:
    """Print each field with what it was and what it is."""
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
    """``image nginx:1.28 → nginx:1.29, replicas 2 → 3, Env``."""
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
