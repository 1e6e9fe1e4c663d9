"""HAProxy's rules against requests that an application could read as those of another route.

The proxy routes by the path as it was sent, but an application may read ``//Admin`` as ``/admin``.
So a route near a guard or a limit simplifies each path, and looks up which routes may serve it.

Some paths are *unclear*: applications differ in what they make of a control character, say. File
names have such characters too. So an unclear path is judged by its clear start, and refused only if
the rest could still lead to a guard or a limit.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from swarmlet.features.https.proxy.core.plan import PlannedRoute

#: Replacements that normalize a decoded path in each way that an application might.
_SIMPLIFICATIONS: Final = (
    (r"[\\?#]", "/"),
    (";[^/]*", ""),
    ("/[/ ]+", "/"),
    ("([^/. ])[. ]+/", r"\1/"),
)
#: Replacements that leave the simplified start of an unclear path.
_CLEAR_START: Final = (
    ("[[:cntrl:]]", "%"),
    (";.*", "/"),
    ("%.*", ""),
    *_SIMPLIFICATIONS,
    ("/[. ]+/.*", "/"),
)

_UNCLEAR_PATHS: Final = (
    # Some servers remove a parameter before they decode, and others afterwards.
    r"{ path -i -m reg ';[^/;]*(%2f|%5c|%25|%3f|%23|\\)' }",
    "{ var(txn.plain) -i -m reg '[[:cntrl:]]|%[0-9a-fu][0-9a-f]' }",
    "{ var(txn.simple) -m reg '/[. ]+/' }",
)
_IS_UNCLEAR: Final = "{ var(txn.unclear) -m found }"

#: What could become "..", which would undo the clear start of a path.
_WAYS_UP: Final = (
    r"([/\\?#[:cntrl:]]|%[0-9a-f]{2}) *[.]([ [:cntrl:]]|%[0-9a-f]{2})*[.]",
    # A dot that is still encoded, and escapes from which a further decoding could make one.
    "%(2e|25|u[0-9a-f]{4})",
    "%[0-9a-fu]*(%[0-9][0-9a-f]|[[:cntrl:]])",
)
#: A last part such as "..." is a name. Elsewhere, a filter that removes "../" could leave "..".
_LAST_DOTS: Final = ("/[.][.][.]+/?$", "/")

#: Guards and limits have separate files, so that a limit never changes what a guard refuses.
_GUARDED: Final = "guarded"
_LIMITED: Final = "limited"
#: The part of a request's host name that each table is searched for. The first table wins.
_TABLES: Final = {"hosts": "var(txn.host)", "wildcards": "var(txn.host),field(2,.,0)"}
#: In place of the names of routes: any route may serve the path.
_ANY: Final = "any"


class _Place(NamedTuple):
    """A route's simplified path, and whether the route restricts or limits requests."""

    path: bytes
    route: str
    is_protected: bool


def as_sent(path: str) -> list[str]:
    """A path as browsers encode it, and with escapes in lower case, as curl encodes it."""
    return sorted({path, re.sub("%..", lambda escape: escape[0].lower(), path)})


def _kinds_near(route: PlannedRoute) -> Iterator[str]:
    if route.is_near_guard:
        yield _GUARDED
    if route.is_near_limit:
        yield _LIMITED


def _replace(*replacements: tuple[str, str]) -> str:
    steps = (f"regsub(\"'{old}'\",\"'{new}'\",g)" for old, new in replacements)
    return ",".join(steps).replace("\\", "\\\\").replace("$", "\\$")


def reading_rules(route: PlannedRoute) -> Iterator[str]:
    """Rules that set the variables which :func:`bypasses` examines."""
    path = "var(txn.plain),lower"
    yield "http-request set-var(txn.once) path,url_dec"
    yield "http-request set-var(txn.plain) var(txn.once)"
    # This fails for a text such as 100%, which then stays as it is.
    yield "http-request set-var(txn.plain) var(txn.once),url_dec"
    yield f"http-request set-var(txn.simple) {path},concat(/),{_replace(*_SIMPLIFICATIONS)}"
    yield f"http-request set-var(txn.unclear) bool(1) if {' || '.join(_UNCLEAR_PATHS)}"
    start = f"{path},{_replace(*_CLEAR_START)},rtrim(\"'. '\")"
    yield f"http-request set-var(txn.simple) {start} if {_IS_UNCLEAR}"
    for kind in _kinds_near(route):
        for table, host in _TABLES.items():
            routes = f"{host},concat(,txn.simple),hex,map_beg({kind}-{table}.map)"
            yield f"http-request set-var(txn.{kind}) {routes} unless {{ var(txn.{kind}) -m found }}"


def bypasses(route: PlannedRoute) -> Iterator[str]:
    """HAProxy's conditions for a request that could bypass another route's restrictions."""
    yield "!{ req.fhdr(host) -m reg '^[A-Za-z0-9._-]+(:[0-9]*)?$' }"
    yield "!{ var(txn.simple) -m beg / }"
    # A null byte would hide the rest of the path from these rules.
    yield "{ path -m sub %00 } || { var(txn.once) -m sub %00 }"
    ways_up = "|".join(_WAYS_UP)
    yield f"{_IS_UNCLEAR} {{ var(txn.plain),{_replace(_LAST_DOTS)} -i -m reg '{ways_up}' }}"
    for kind in _kinds_near(route):
        routes = f"var(txn.{kind})"
        yield f"{{ {routes} -m found }} !{{ {routes} -m sub ,{_ANY}, ,{route.name}, }}"
        for table, host in _TABLES.items():
            start = f"{host},concat(,txn.simple),hex"
            yield f"{_IS_UNCLEAR} {{ {start} -m reg -f {kind}-{table}.starts }}"


def spelling_files(routes: Sequence[PlannedRoute]) -> dict[str, list[str]]:
    """The maps from simplified paths to routes, and the starts of the protected paths."""
    places = defaultdict[tuple[str, str], list[_Place]](list)
    for route in routes:
        record = route.record
        path = _simplified(record.path)
        for host in record.hosts:
            if route.is_near_guard:
                places[_GUARDED, host].append(_Place(path, route.name, bool(record.guards)))
            if route.is_near_limit or record.has_limit:
                places[_LIMITED, host].append(_Place(path, route.name, record.has_limit))

    files: dict[str, list[str]] = {
        f"{kind}-{table}.{ending}": []
        for kind in {kind for kind, _ in places}
        for table in _TABLES
        for ending in ("map", "starts")
    }
    for (kind, host), of_host in places.items():
        file = f"{kind}-{'wildcards' if host.startswith('*.') else 'hosts'}"
        name = host.removeprefix("*.").encode().hex().upper()
        for path in sorted({place.path for place in of_host}, reverse=True):
            serving = ",".join(_routes_that_may_serve(path, of_host, kind))
            files[f"{file}.map"].append(f"{name}{path.hex().upper()} ,{serving},")
        for place in of_host:
            if place.is_protected:
                any_start = "".join(f"({byte:02X}|$)" for byte in place.path[:-1])
                files[f"{file}.starts"].append(f"^{name}{any_start}$")
    return files


def _simplified(path: str) -> bytes:
    simple = unquote_to_bytes(unquote_to_bytes(path)).lower() + b"/"
    for old, new in _SIMPLIFICATIONS:
        simple = re.sub(old.encode(), new.encode(), simple)
    return simple


def _routes_that_may_serve(path: bytes, places: Sequence[_Place], kind: str) -> list[str]:
    """The nearest protected route at or above a path, and the open routes between the two.

    A route further up may not: its application could read ``/admin%3F/open`` as ``/admin``.
    """
    above = sorted(place for place in places if path.startswith(place.path))
    protected = [place for place in above if place.is_protected]
    if not protected:
        return [_ANY]
    nearest = protected[-1]
    if kind == _LIMITED:
        # A limit on /api must not close a route for /API.
        return [place.route for place in above if place.path.startswith(nearest.path)]
    # Where two paths are spellings of each other, the guarded route owns both.
    return [nearest.route, *(place.route for place in above if len(place.path) > len(nearest.path))]
