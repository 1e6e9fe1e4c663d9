"""The addresses of the page's views, and the data that each view needs beyond the board."""

from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlencode

from swarmlet.runtime.clock import SECOND

_LISTS: Final = (
    "stacks",
    "services",
    "routes",
    "nodes",
    "map",
    "volumes",
    "jobs",
    "work",
    "events",
    "notifications",
    "audit",
)

#: The views of one object, by the first and the third segment of their path.
_DETAILS: Final = {
    ("stacks", ""): "stack",
    ("stacks", "logs"): "logs",
    ("services", ""): "service",
    ("services", "history"): "history",
    ("services", "logs"): "logs",
    ("nodes", ""): "node",
    ("jobs", ""): "job",
}

#: The periods that a search in logs offers: their words and their seconds.
LOG_PERIODS: Final = {
    "": ("Any time", 0),
    "15m": ("15 minutes", 900),
    "1h": ("1 hour", 3600),
    "24h": ("24 hours", 86_400),
    "7d": ("7 days", 604_800),
}

#: The most rows of a list on one page.
PAGE_ROWS: Final = 60


class PagePlace(NamedTuple):
    """A view. ``section`` is its entry in the navigation, and ``name`` its object."""

    view: str
    section: str = ""
    name: str = ""
    path: str = "/"
    query: Mapping[str, str] = {}

    def option(self, key: str) -> str:
        return self.query.get(key, "")

    def with_option(self, key: str, value: object) -> str:
        """This address with another value of one parameter. An empty value removes it."""
        query = urlencode({k: v for k, v in {**self.query, key: value}.items() if v})
        return f"{self.path}?{query}" if query else self.path


def parse_place(address: str) -> PagePlace:
    """The view at a path with an optional query. An unknown path gives the view ``missing``."""
    path, _, query = address.partition("?")
    section, name, part, *rest = (*map(unquote, path.strip("/").split("/")), "", "", "")
    view = ""
    if not name and not part:
        view = section if section in _LISTS else "" if section else "overview"
    elif name and not any(rest):
        view = _DETAILS.get((section, part), "")
    if not view:
        return PagePlace("missing")
    return PagePlace(view, section, name, link(section, name, part), dict(parse_qsl(query)))


def log_span(place: PagePlace, now: int) -> tuple[str, str]:
    """The start and the end of a view of logs, in seconds since 1970; "" for no limit."""
    text = place.option("until")
    until = text if text.isascii() and text.isdigit() and len(text) <= 10 else ""
    _, seconds = LOG_PERIODS.get(place.option("since"), ("", 0))
    return str(max(1, int(until or now // SECOND) - seconds)) if seconds else "", until


def link(*segments: str) -> str:
    """The path with these segments. Empty ones are left out."""
    return "/" + "/".join(quote(segment, safe="") for segment in segments if segment)
