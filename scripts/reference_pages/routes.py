"""The page of the routes below ``/swarmlet/``, from the route tables and the docstrings."""

import inspect
import re
from collections.abc import Iterator
from itertools import starmap
from typing import Final

from scripts.reference_pages.markdown import Undescribed, code, prose, table
from swarmlet.api.routes.table import ROUTES
from swarmlet.api.routing import ADMIN, DEPLOY, OPERATE, VIEW, VIEW_ALL, Route
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.api_routes import AnyRoute

_ROLES: Final = {
    VIEW: "any",
    VIEW_ALL: "admin, viewer of all stacks",
    DEPLOY: "admin, deployer",
    OPERATE: "admin, deployer without `--deploy-only`",
    ADMIN: "admin",
}

#: The method and path with which a handler's docstring may begin.
_REQUEST: Final = re.compile(r"^``[A-Z]+ /\S*``[:.]?\s*")


def page() -> Iterator[str]:
    yield "# API routes"
    yield (
        "A daemon serves [Docker's Engine API](../docker-api.md), and these routes beside it. "
        "A [role](../access.md#roles) that is limited to stacks sees and changes only those."
    )
    yield (
        "```sh\nsudo curl --unix-socket /run/swarmlet/swarmlet.sock "
        "http://localhost/swarmlet/problems\n```"
    )
    yield (
        "[openapi.json](openapi.json) has the requests and replies of all these routes, "
        "so that you can [generate a client](../programs.md)."
    )
    yield table(("request", "role", "since", "meaning"), starmap(_row, declared_routes()))


def own_routes() -> list[Route]:
    own = (route for route in (*ROUTES, *FEATURE_ROUTES) if route.pattern[0] == "swarmlet")
    return sorted(own, key=lambda route: (route.pattern, route.method))


def declared_routes() -> list[tuple[Route, AnyRoute]]:
    return [(route, route.declared) for route in own_routes() if route.declared]


def roles_of(route: Route) -> str:
    return _ROLES[route.permission]


def meaning_of(route: Route) -> str:
    """The first paragraph of its handler's docstring. Raises Undescribed."""
    handler = route.handler
    meaning = _REQUEST.sub("", (inspect.getdoc(handler) or "").partition("\n\n")[0])
    if not meaning[:1].isalpha():
        raise Undescribed(f"the docstring of {handler.__name__} must say what {_line(route)} does")
    return meaning[0].upper() + meaning[1:]


def _line(route: Route) -> str:
    return f"{route.method} /{'/'.join(route.pattern)}"


def _row(route: Route, declared: AnyRoute) -> tuple[str, str, str, str]:
    return code(_line(route)), roles_of(route), declared.since, prose(meaning_of(route))
