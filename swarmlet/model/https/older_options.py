"""The options of routes as release 0.4 reads them.

Its log format keeps its verdicts and their wording, and its nodes close a route with an option that
they cannot read. So these parsers must not change.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from msgspec.structs import replace

from swarmlet.model.https import headers, options
from swarmlet.model.https.routes import RouteRecord, unnumbered
from swarmlet.model.labels import Label
from swarmlet.model.quantities import quote_input

UNKNOWN_TO_0_4: Final = frozenset({options.REDIRECT_PATHS.name, options.ERROR_PAGE.name})


def _parse_headers(text: str) -> dict[str, str]:
    if len(text.encode(errors="replace")) > 4000:
        raise ValueError("the headers may have 4000 bytes together")
    values = {}
    for entry in headers.NEXT_HEADER.split(text.strip()):
        match = re.fullmatch(r"-([^:]+)|([^:]+): *([!-~][ -~]*)", entry)
        if match is None:
            raise ValueError(f"'Name: value' in ASCII or -Name is wanted, not {quote_input(entry)}")
        values[headers.parse_header_name(match[1] or match[2])] = match[3] or ""
    return values


def _check_maintenance(text: str) -> str:
    page = text.strip().encode(errors="replace").decode()
    if len(page.encode()) > 16_000 or not re.search("(?i)^(true|false)$|[ <]", page):
        raise ValueError("true, false, or a page's HTML of up to 16000 bytes is wanted")
    return page


#: The labels of which 0.4 accepts fewer values, by name.
STRICTER_IN_0_4: Final[dict[str, Label[Any]]] = {
    options.REQUEST_HEADERS.name: options.REQUEST_HEADERS._replace(parse=_parse_headers),
    options.RESPONSE_HEADERS.name: options.RESPONSE_HEADERS._replace(parse=_parse_headers),
    options.MAINTENANCE.name: options.MAINTENANCE._replace(parse=_check_maintenance),
}


def has_newer_text(name: str, text: str) -> bool:
    """Whether 0.4 knows the label with this unnumbered name, but refuses this value."""
    label = STRICTER_IN_0_4.get(name)
    return label is not None and bool(label.problem({name: text}))


def _is_unreadable(name: str, text: str) -> bool:
    return name in UNKNOWN_TO_0_4 or has_newer_text(name, text)


def _unreadable_names(labels: Mapping[str, str]) -> list[str]:
    """The names of the route labels that 0.4 does not know, or whose values it refuses."""
    return [name for name, text in labels.items() if _is_unreadable(unnumbered(name), text)]


def readable_by_all_nodes(route: RouteRecord) -> RouteRecord:
    """Move the options that 0.4 cannot read into a route's ``newer_options``.

    A node of that release would otherwise close the route.
    """
    labels = route.labels
    newer = {name: labels.pop(name) for name in _unreadable_names(labels)}
    if options.MAINTENANCE.name in newer:
        labels[options.MAINTENANCE.name] = "true"
    for label in (options.REQUEST_HEADERS, options.RESPONSE_HEADERS):
        if text := ",".join(_readable_headers(label, newer)):
            labels[label.name] = text
    return replace(route, options=tuple(sorted(labels.items())), newer_options=tuple(newer.items()))


def _readable_headers(label: Label[dict[str, str]], labels: Mapping[str, str]) -> Iterator[str]:
    for name, value in label.get(labels, {}).items():
        entry = headers.header_entry(name, value).strip()
        if not _is_unreadable(label.name, entry):
            yield entry
        elif label is options.REQUEST_HEADERS:
            yield f"-{name}"  # or the task would take a client's value for the route's
