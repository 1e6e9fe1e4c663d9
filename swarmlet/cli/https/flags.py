"""``--route``, ``--route-add`` and ``--route-rm``: each option value is one HTTP route."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from typing import Any, Final

from swarmlet.cli.common.values import csv_fields
from swarmlet.cli.errors import parse_option
from swarmlet.model.https.names import parse_host, parse_path
from swarmlet.model.https.routes import (
    HOSTS,
    PATH,
    REDIRECT_FROM,
    ROUTE_LABELS,
    label_name,
    labels_by_route,
    numbered,
)
from swarmlet.model.labels import Label
from swarmlet.model.quantities import quote_input

ROUTE_METAVAR: Final = "HOST[/PATH],port=PORT"
ROUTE_HELP: Final = (
    "HTTP route; repeat it for several. Further fields have the names of the --http-… options."
)


def parse_route(text: str) -> dict[str, str]:
    """Parse ``shop.example.com/api,port=8080`` into the unnumbered labels of a route."""
    labels: dict[str, str] = {}
    for key, equals, value in csv_fields(text, keeps_case=True):
        fields: list[tuple[Label[Any], str]]
        word = {"host": "hosts"}.get(key.lower(), key.lower())
        if not equals and (word not in ROUTE_LABELS or ROUTE_LABELS[word].metavar):
            host, path = _split_name(key)
            fields = [(HOSTS, host), *([(PATH, path)] if path else [])]
        elif word in ROUTE_LABELS:
            fields = [(ROUTE_LABELS[word], value if equals else "true")]
        else:
            raise ValueError(f"there is no {quote_input(key)}, but {', '.join(ROUTE_LABELS)}")
        for label, field in fields:
            label.parse(field)
            if label.is_list:
                earlier = [labels[label.name]] if label.name in labels else []
                labels[label.name] = label.join([*earlier, field])
            elif labels.setdefault(label.name, field) != field:
                raise ValueError(f"a route has one {label.name.rpartition('.')[2]}; add a route")
    if HOSTS.name not in labels:
        raise ValueError("a host name is wanted, as in shop.example.com,port=8080")
    return labels


def _split_name(text: str) -> tuple[str, str]:
    """Split ``HOST/PATH``, or a URL, into its host and its path."""
    scheme, separator, rest = text.partition("://")
    host, slash, path = (rest if separator else text).partition("/")
    return (f"{scheme}://{host}" if separator else host), (slash + path if path else "")


def _parse_name(text: str) -> tuple[str, str]:
    host, path = _split_name(text)
    return parse_host(host), parse_path(path or "/")


def add_routes(labels: dict[str, str], flag: str, texts: Sequence[str]) -> None:
    """Add routes to a service's labels. They replace its earlier routes of the same names."""
    routes = [parse_option(flag, parse_route, text) for text in texts]
    for route in routes:
        for host in HOSTS.get(route, ()):
            _remove_name(labels, host, PATH.get(route, ""))
    for route in routes:
        used = labels_by_route(labels)
        # A single new route takes the options, such as --http-password, that have no route yet.
        is_free = 0 not in used or (len(routes) == 1 and HOSTS.name not in used[0])
        number = 0 if is_free else next(number for number in count(2) if number not in used)
        labels |= numbered(route, number)


def remove_routes(labels: dict[str, str], texts: Sequence[str]) -> None:
    """Remove ``HOST[/PATH]`` from a service's routes, and each route that has no name left."""
    for text in texts:
        _remove_name(labels, *parse_option("--route-rm", _parse_name, text))


def removal_warnings(labels: Mapping[str, str], texts: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each ``--route-rm`` that names no route of the service."""
    for text in texts:
        remaining = dict(labels)
        remove_routes(remaining, [text])
        if remaining == labels:
            yield f"--route-rm {text} has no effect: the service has no such route"


def remove_route(labels: dict[str, str], number: int) -> None:
    for label in ROUTE_LABELS.values():
        labels.pop(label_name(label, number), None)


def _remove_name(labels: dict[str, str], host: str, path: str) -> None:
    for number, route in labels_by_route(labels).items():
        for label in (REDIRECT_FROM, HOSTS) if PATH.get(route, "") == path else ():
            names = label.get(route, ())
            if host not in names:
                continue
            if remaining := ",".join(name for name in names if name != host):
                labels[label_name(label, number)] = remaining
            elif label is HOSTS:
                remove_route(labels, number)
            else:
                del labels[label_name(label, number)]
