"""Applies the options ``--http-…`` to the first route of a service, or to all its routes."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from swarmlet.cli.errors import InvalidSpec
from swarmlet.model.https.options import GUARDS, OPTIONS
from swarmlet.model.https.routes import (
    HOSTS,
    PATH,
    REDIRECT_FROM,
    ROUTE_LABELS,
    label_name,
    labels_by_route,
)
from swarmlet.model.labels import Label

ALL_ROUTES: Final = "--http-all-routes"
ALL_ROUTES_HELP: Final = "Apply the options --http-… to all routes, not only to the first."

#: The labels that several routes can have in common. The others tell routes apart.
SHARED: Final = tuple(x for x in ROUTE_LABELS.values() if x not in (HOSTS, PATH, REDIRECT_FROM))

#: The texts of the given options; "" removes a label.
GivenOptions = Mapping[Label[Any], str]


def apply_to_all(labels: dict[str, str], given: GivenOptions) -> None:
    """Set the given options on all routes of a service, replacing their own values."""
    routes = _named_routes(labels)
    if routes and 0 not in routes:
        _set(labels, 0, dict.fromkeys(given, ""))
    for number in routes:
        _set(labels, number, given)


def apply_to_first(labels: dict[str, str], given: GivenOptions) -> None:
    """Apply ``--http-…`` options to the first route, or to the only one. Raises InvalidSpec."""
    routes = _named_routes(labels)
    if 0 in routes:
        # --route-add may have replaced the route that had just got them.
        _set(labels, 0, {label: text for label, text in given.items() if label.name not in labels})
    elif len(routes) == 1:
        apply_to_all(labels, given)
    elif routes and (flags := [label.flag for label, text in given.items() if text]):
        raise InvalidSpec(
            f"{flags[0]} could mean any of the routes {', '.join(map(_names, routes.values()))}",
            advice=f"add {ALL_ROUTES}, or make it a field of one route, as in "
            f"HOST,port=PORT,{flags[0].removeprefix('--http-')}=VALUE",
        )


def unreached_routes(
    labels: Mapping[str, str], given: GivenOptions, *, names_first: bool
) -> Iterator[str]:
    """Yield a warning for each ``--http-…`` flag that has not changed all routes of a service.

    ``names_first`` is true if the command has ``--http-hosts``, and so describes the first route.
    """
    routes = _named_routes(labels).values()
    for label, text in given.items():
        if names_first and label not in OPTIONS:
            continue  # the port or the protocol of the route that the command describes
        value = label.read({label.name: text}) or None
        missed = [route for route in routes if (label.read(route) or None) != value]
        if not missed:
            continue
        closes = label in GUARDS and value is not None
        outcomes = []
        for route in missed:
            stays_open = closes and not any(guard.read(route) for guard in GUARDS)
            outcomes.append(f"{_names(route)} stays {'open' if stays_open else 'as it is'}")
        yield (
            f"{label.flag} does not reach every route: {', '.join(outcomes)}; "
            f"to reach all, add {ALL_ROUTES}"
        )


def _named_routes(labels: Mapping[str, str]) -> dict[int, dict[str, str]]:
    return {n: route for n, route in labels_by_route(labels).items() if HOSTS.name in route}


def _names(route: Mapping[str, str]) -> str:
    return "|".join(host + PATH.get(route, "") for host in HOSTS.get(route, ()))


def _set(labels: dict[str, str], number: int, given: GivenOptions) -> None:
    for label, text in given.items():
        if text:
            labels[label_name(label, number)] = text
        else:
            labels.pop(label_name(label, number), None)
