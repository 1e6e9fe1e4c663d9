"""The labels that declare the HTTP routes of a service (docs/routes.md).

The first route has labels such as ``swarmlet.http.hosts``; further routes have a number, as in
``swarmlet.http.2.hosts``. The state machine stores the routes that are in effect in
``Service.routes`` (:mod:`swarmlet.state.https.routes`).
"""

import enum
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from swarmlet.model.https import options
from swarmlet.model.https.headers import doubtful_header
from swarmlet.model.https.names import (
    is_local_host,
    is_wildcard_host,
    matching_names,
    parse_host,
    parse_path,
)
from swarmlet.model.https.options import route_label
from swarmlet.model.https.redirects import circular_path
from swarmlet.model.labels import Label, LabelGroup, one_of
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import ServiceSpec

PREFIX: Final = "swarmlet.http."

#: The TCP ports on which the proxy listens.
PROXY_PORTS: Final = (80, 443)

#: The most routes of one service.
MAX_SERVICE_ROUTES: Final = 20
#: The most pairs of a host name and a path, redirecting names included.
MAX_SERVICE_NAMES: Final = 100
MAX_CLUSTER_NAMES: Final = 1000

#: The values of the label ``tls``. The last one is followed by the name of a secret.
TLS_AUTO: Final = "auto"
TLS_OFF: Final = "off"
TLS_INTERNAL: Final = "internal"
TLS_SECRET: Final = options.SECRET


def _parse_hosts(text: str) -> tuple[str, ...]:
    entries = list(dict.fromkeys(name for item in text.split(",") for name in _split_names(item)))
    if not entries:
        raise ValueError("a host name is wanted, such as shop.example.com")
    if len(entries) > MAX_SERVICE_NAMES:
        raise ValueError(f"a service has at most {MAX_SERVICE_NAMES} names, not {len(entries)}")
    return tuple(dict.fromkeys(map(parse_host, entries)))


def _split_names(text: str) -> list[str]:
    """Split names at spaces, unless a part has no dot: then the space is a mistake in one name."""
    words = text.split()
    return words if all("." in word.strip(".") for word in words) else [text.strip()]


def _parse_port(text: str) -> int:
    match = re.fullmatch(r"([0-9]{1,5})(?:/tcp)?", text.strip())
    if match is None or not 1 <= int(match[1]) <= 65_535:
        raise ValueError(
            f"the port on which the tasks listen is wanted (1 to 65535), not {quote_input(text)}"
        )
    return int(match[1])


def _parse_tls(text: str) -> str:
    value = text.strip()
    if name := options.secret_name(value):
        return TLS_SECRET + name
    # YAML reads a bare off as false.
    word = {"false": TLS_OFF, "true": TLS_AUTO, "on": TLS_AUTO}.get(value.lower(), value.lower())
    if word not in {TLS_AUTO, TLS_OFF, TLS_INTERNAL}:
        raise ValueError(f"auto, off, internal or secret:NAME is wanted, not {quote_input(text)}")
    return word


def _parse_protocol(text: str) -> str:
    word = text.strip().lower()
    return one_of("http", "https", "h2c")("h2c" if word == "grpc" else word)


def _parse_header(text: str) -> tuple[str, str]:
    match = re.fullmatch(
        r"([A-Za-z0-9_-]{1,64})\s*[:=]\s*([A-Za-z0-9_.~+/=-]{1,128})", text.strip()
    )
    if match is None:
        raise ValueError(
            "a header's name and value are wanted, such as X-Canary=yes, with letters, digits and "
            f"_.~+/=- in the value, not {quote_input(text)}"
        )
    return match[1].lower(), match[2]


HOSTS: Final = route_label(
    "swarmlet.http.hosts",
    _parse_hosts,
    "NAME,...",
    "Host names whose HTTPS requests go to the service.",
    since="0.3",
)
PORT: Final = route_label(
    "swarmlet.http.port", _parse_port, "PORT", "Port on which the tasks answer HTTP.", since="0.3"
)
PATH: Final = route_label(
    "swarmlet.http.path",
    parse_path,
    "PATH",
    "Route only the requests below this path.",
    since="0.3",
)
STRIP_PATH: Final = route_label(
    "swarmlet.http.strip-path",
    options.parse_switch,
    "",
    "Remove the route's path from requests.",
    since="0.3",
)
TLS: Final = route_label(
    "swarmlet.http.tls",
    _parse_tls,
    "MODE",
    "Certificate of the route: auto (default), internal, secret:NAME or off.",
    since="0.3",
)
REDIRECT_FROM: Final = route_label(
    "swarmlet.http.redirect-from",
    _parse_hosts,
    "NAME,...",
    "Host names that redirect to the route's first name.",
    since="0.3",
)
PROTOCOL: Final = route_label(
    "swarmlet.http.protocol",
    _parse_protocol,
    "http|https|h2c",
    "Protocol of the tasks; h2c for gRPC.",
    since="0.3",
)
CANARY_HEADER: Final = route_label(
    "swarmlet.http.canary-header",
    _parse_header,
    "NAME=VALUE",
    "Request header that selects the new version of a release in steps.",
    since="0.3",
)

#: The labels that each route has, by their key.
ROUTE_LABELS: Final[dict[str, Label[Any]]] = {
    label.name.removeprefix(PREFIX): label
    for label in (HOSTS, PORT, PATH, STRIP_PATH, TLS, REDIRECT_FROM, PROTOCOL, *options.OPTIONS)
}

_OPTION_NAMES: Final = frozenset(label.name for label in options.OPTIONS)
_ROUTE_LABEL: Final = re.compile(
    rf"{re.escape(PREFIX)}(?:([1-9][0-9]{{0,3}})\.)?({'|'.join(ROUTE_LABELS)})"
)


class RouteRecord(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """An HTTP route: requests for ``hosts`` below ``path`` go to ``port`` of a service's tasks.

    Host names are lower-case ASCII; ``*.`` stands for one label. ``path`` is "" or a prefix of
    whole segments, percent-encoded and without a last slash.
    """

    hosts: tuple[str, ...]
    port: int
    path: str = ""
    #: Host names whose requests are redirected to the first of ``hosts``, which is no wildcard.
    redirect_from: tuple[str, ...] = ()
    #: Whether ``path`` is removed from requests.
    strip_path: bool = False
    #: Whether port 80 serves the route, instead of redirecting to HTTPS.
    plain: bool = False
    #: Whether the tasks speak HTTP/2 without TLS, as gRPC servers do.
    h2c: bool = False
    #: The source of the certificates: ``auto``, ``internal``, ``secret:NAME`` or ``off``.
    tls: str = "auto"
    #: The labels of :mod:`swarmlet.model.https.options`, and ``protocol`` if that is ``https``.
    options: tuple[tuple[str, str], ...] = ()
    #: Only for nodes: the digests of the passwords.
    passwords: tuple[str, ...] = ()
    #: Only for nodes: the port of a route near a guard. Its ``port`` is then 0, so that releases
    #: that know no guards do not serve the route.
    guarded_port: int = 0
    #: Only for nodes: the options that 0.4 cannot read. They replace those of the same names.
    newer_options: tuple[tuple[str, str], ...] = ()

    @property
    def labels(self) -> dict[str, str]:
        return dict(self.options + self.newer_options)

    @property
    def guards(self) -> dict[str, str]:
        """The options that restrict who may use the route."""
        labels = self.labels
        return {guard.name: labels[guard.name] for guard in options.GUARDS if guard.read(labels)}

    @property
    def has_limit(self) -> bool:
        """Whether the route limits the rate or the size of requests."""
        return any(limit.read(self.labels) for limit in (options.RATE_LIMIT, options.MAX_BODY))

    @property
    def names(self) -> tuple[str, ...]:
        """All host names of the route, the redirecting ones included."""
        return self.hosts + self.redirect_from

    def label_of(self, name: str, number: int) -> str:
        """The label that declares one of the names of the route with this number."""
        return label_name(REDIRECT_FROM if name in self.redirect_from else HOSTS, number)

    def url(self, host: str) -> str:
        """The URL of the route under one of its names."""
        return f"{'http' if self.plain else 'https'}://{host}{self.path}"


def guarded_names(routes: Iterable[RouteRecord]) -> frozenset[str]:
    """The host names of guarded routes, and the wildcard names that also match them."""
    hosts = {host for route in routes if route.guards for host in route.hosts}
    return frozenset(name for host in hosts for name in matching_names(host))


def is_near_guard(
    route: RouteRecord, of_service: Iterable[RouteRecord], names: frozenset[str]
) -> bool:
    """Whether a route's service has a guarded route, or one of its hosts is among ``names``."""
    return not names.isdisjoint(route.hosts) or any(other.guards for other in of_service)


class Conflict(enum.StrEnum):
    """A rule that two routes of one host name break."""

    PATH = "each path of a name has one route"
    TLS = "all routes of a name need the same"


def conflict(route: RouteRecord, other: RouteRecord) -> Conflict | None:
    """Why two routes cannot share a host name: in a service, in a stack file or in the cluster."""
    if route.path == other.path:
        return Conflict.PATH
    return Conflict.TLS if route.tls != other.tls else None


def label_name(label: Label[Any], number: int) -> str:
    return f"{PREFIX}{number}.{label.name.removeprefix(PREFIX)}" if number else label.name


def numbered(route: Mapping[str, str], number: int) -> dict[str, str]:
    """A route's labels, with this number added to their names."""
    return {label_name(k, number): route[k.name] for k in ROUTE_LABELS.values() if k.name in route}


def unnumbered(name: str) -> str:
    """The name of a route's label without the route's number; any other name is unchanged."""
    match = _ROUTE_LABEL.fullmatch(name)
    return PREFIX + match[2] if match else name


def labels_by_route(labels: Mapping[str, str]) -> dict[int, dict[str, str]]:
    """The labels of each route under their unnumbered names, in the order of the numbers."""
    routes: dict[int, dict[str, str]] = {}
    for name, text in labels.items():
        if name.startswith(PREFIX) and (match := _ROUTE_LABEL.fullmatch(name)):
            routes.setdefault(int(match[1] or 0), {})[PREFIX + match[2]] = text
    return dict(sorted(routes.items()))


def numbered_routes(spec: "ServiceSpec") -> dict[int, RouteRecord]:
    """The routes that a service's labels declare. A malformed label counts as absent.

    ``port`` is 0 if no label gives it and the service has not exactly one target port.
    """
    return {
        number: RouteRecord(
            hosts=HOSTS.get(labels, ()),
            port=PORT.read(labels) or _only_target_port(spec),
            path=PATH.get(labels, ""),
            redirect_from=REDIRECT_FROM.get(labels, ()),
            strip_path=bool(STRIP_PATH.read(labels) and PATH.read(labels)),
            plain=TLS.read(labels) == TLS_OFF,
            h2c=PROTOCOL.read(labels) == "h2c",
            tls=TLS.get(labels, TLS_AUTO),
            options=tuple(sorted(item for item in labels.items() if is_option(*item))),
        )
        for number, labels in labels_by_route(spec.labels).items()
    }


def declared_routes(spec: "ServiceSpec") -> tuple[RouteRecord, ...]:
    return tuple(numbered_routes(spec).values())


def is_option(name: str, text: str) -> bool:
    """Whether a label is a route option that releases before 0.4 do not know."""
    name = unnumbered(name)
    return name in _OPTION_NAMES or PROTOCOL.read({name: text}) == "https"


def has_routes(spec: "ServiceSpec") -> bool:
    """Whether a service has a label of a route, other than an option."""
    return any(route.keys() - _OPTION_NAMES for route in labels_by_route(spec.labels).values())


def with_routes_of(labels: Mapping[str, str], source: Mapping[str, str]) -> dict[str, str]:
    """The labels with their route labels replaced by those of ``source``."""
    others = {name: text for name, text in labels.items() if not _ROUTE_LABEL.fullmatch(name)}
    return others | {name: text for name, text in source.items() if _ROUTE_LABEL.fullmatch(name)}


def route_pairs(
    old: "ServiceSpec", new: "ServiceSpec"
) -> Iterator[tuple[str, str, RouteRecord, RouteRecord]]:
    """Each host name and path that both specs route, with the old and the new route."""
    sides = declared_routes(old), declared_routes(new)
    for host, path in sorted({(h, r.path) for routes in sides for r in routes for h in r.hosts}):
        before, after = (_route_for(routes, host, path) for routes in sides)
        if before and after:
            yield host, path, before, after


def _route_for(routes: Iterable[RouteRecord], host: str, path: str) -> RouteRecord | None:
    names = set(matching_names(host))
    fitting = (r for r in routes if names & set(r.hosts) and f"{path}/".startswith(f"{r.path}/"))
    return max(fitting, key=lambda route: (host in route.hosts, len(route.path)), default=None)


def with_guards_of(spec: "ServiceSpec", source: "ServiceSpec") -> "ServiceSpec":
    """``spec`` with the guards that ``source`` has for the same names and paths."""
    labels, numbers = dict(spec.labels), {r: n for n, r in numbered_routes(spec).items()}
    for host, path, own, other in route_pairs(spec, source):
        if other.guards.items() <= own.guards.items():
            continue
        number, added = numbers[own], other.guards
        if host not in own.hosts or path != own.path:  # only a part of the route is guarded
            place = {HOSTS.name: host, PATH.name: path or "/", STRIP_PATH.name: "false"}
            added = labels_by_route(spec.labels)[number] | place | added
            added.pop(REDIRECT_FROM.name, "")
            number = max(1, *labels_by_route(labels)) + 1
        labels |= numbered(added, number)
    return msgspec.structs.replace(spec, labels=labels)


def changed_ports(old: "ServiceSpec", new: "ServiceSpec") -> list[tuple[int, int]]:
    """The old and the new port of each route that an update sends to another port."""
    ports = {(host, r.path): r.port for r in declared_routes(old) for host in r.hosts}
    pairs = ((ports.get((host, r.path)), r.port) for r in declared_routes(new) for host in r.hosts)
    return sorted({(before, after) for before, after in pairs if before and before != after})


def route_secrets(labels: Mapping[str, str]) -> dict[str, str]:
    """The names of the secrets with the certificates and passwords of routes, by their label."""
    return {
        label_name(label, number): name
        for number, route in labels_by_route(labels).items()
        for label in (TLS, options.PASSWORD)
        if (name := options.secret_name(route.get(label.name, "")))
    }


def published_proxy_port(spec: "ServiceSpec") -> int:
    """The port of the proxy that a service publishes, in any mode; 0 for none."""
    numbers = (port.published_port for port in spec.ports if port.protocol in {"", "tcp"})
    return next((number for number in numbers if number in PROXY_PORTS), 0)


def _only_target_port(spec: "ServiceSpec") -> int:
    targets = {port.target_port for port in spec.ports if port.protocol in {"", "tcp"}}
    return targets.pop() if len(targets) == 1 else 0


def route_problems(
    spec: "ServiceSpec", stricter: Mapping[str, Label[Any]] | None = None
) -> Iterator[tuple[str, str]]:
    """Why a service cannot have the routes that it declares, as (label, reason).

    ``stricter`` has the labels, by name, that an older log format parses in its own way.
    """
    by_route = labels_by_route(spec.labels)
    if len(by_route) > MAX_SERVICE_ROUTES:
        number, labels = list(by_route.items())[MAX_SERVICE_ROUTES]
        reason = f"a service has at most {MAX_SERVICE_ROUTES} routes, not {len(by_route)}"
        yield next(iter(numbered(labels, number))), reason
        return
    incomplete = [
        problem
        for number, labels in by_route.items()
        for problem in _malformed(number, labels, stricter or {})
    ]
    if incomplete or not by_route:
        yield from incomplete
        return
    routes = numbered_routes(spec)
    if reason := _service_problem(spec):
        yield label_name(HOSTS, min(routes)), reason
        return
    for number, route in routes.items():
        for label, reason in _problems_of_route(number, route):
            yield label_name(label, number), reason
    yield from _problems_between_routes(routes)


def _malformed(
    number: int, labels: Mapping[str, str], stricter: Mapping[str, Label[Any]]
) -> Iterator[tuple[str, str]]:
    present = [label for label in ROUTE_LABELS.values() if label.name in labels]
    for label in present:
        if reason := stricter.get(label.name, label).problem(labels):
            yield label_name(label, number), reason
    if HOSTS.name not in labels:
        reason = (
            f"the route has no host name; set {label_name(HOSTS, number)}, or remove all labels "
            "of the route"
        )
        yield label_name(present[0], number), reason


def _service_problem(spec: "ServiceSpec") -> str:
    if spec.is_job:
        return "a job cannot have a route; use a replicated or a global service"
    if spec.is_dnsrr:
        return "a route needs the service's virtual address; use endpoint mode vip, not dnsrr"
    for network in spec.effective_networks:
        if network.target in NODE_LOCAL:
            return (
                f"a route cannot reach tasks in the network {network.target}, which is local to "
                "each node; use an overlay network, or name no network"
            )
    if port := published_proxy_port(spec):
        return (
            f"the service also publishes port {port}, on which the nodes serve routes; remove that "
            "published port, which a route does not need"
        )
    return ""


def _problems_of_route(number: int, route: RouteRecord) -> Iterator[tuple[Label[Any], str]]:
    if not route.port:
        missing = label_name(PORT, number)
        yield HOSTS, f"the port on which the tasks answer HTTP is missing; set {missing}"
    if options.LOGIN_HEADERS.name in route.labels and options.LOGIN.name not in route.labels:
        missing = label_name(options.LOGIN, number)
        yield options.LOGIN_HEADERS, f"the login service is missing; set {missing}"
    if route.redirect_from and is_wildcard_host(route.hosts[0]):
        yield REDIRECT_FROM, f"cannot redirect to {route.hosts[0]}; put a full name first in hosts"
    name = next((name for name in route.names if "_" in name and not is_local_host(name)), "")
    if name and route.tls == TLS_AUTO:
        reason = (
            f"no certificate can be ordered for {name}; use a name without _, "
            f"or set {label_name(TLS, number)} to secret:NAME, internal or off"
        )
        yield HOSTS if name in route.hosts else REDIRECT_FROM, reason
    targets = options.REDIRECT_PATHS.get(route.labels, {})
    for host in route.hosts:
        if path := circular_path(targets, route.url(host).removesuffix(route.path)):
            reason = f"{host}{path} would be redirected endlessly; give it another target"
            yield options.REDIRECT_PATHS, reason


def public_wildcards(spec: "ServiceSpec") -> list[str]:
    """The names of a service for which only the DNS challenge can get a certificate."""
    names = (n for route in declared_routes(spec) if route.tls == TLS_AUTO for n in route.names)
    return [name for name in names if is_wildcard_host(name) and not is_local_host(name)]


def _problems_between_routes(routes: Mapping[int, RouteRecord]) -> Iterator[tuple[str, str]]:
    earlier: dict[str, list[RouteRecord]] = {}
    names = ((name, number, route) for number, route in routes.items() for name in route.names)
    for count, (name, number, route) in enumerate(names, start=1):
        conflicts = {conflict(route, other): other for other in earlier.get(name, ())}
        earlier.setdefault(name, []).append(route)
        if Conflict.PATH in conflicts:
            reason = f"the service has {name}{route.path} twice; keep one of them"
        elif other := conflicts.get(Conflict.TLS):
            reason = f"{name} has tls {other.tls} and {route.tls}; {Conflict.TLS}"
        elif count > MAX_SERVICE_NAMES:
            reason = f"a service has at most {MAX_SERVICE_NAMES} names in all its routes"
        else:
            continue
        yield route.label_of(name, number), reason
        return


def _warnings(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    routes = labels_by_route(spec.labels)
    for number, labels in routes.items():
        is_plain, is_grpc = TLS.read(labels) == TLS_OFF, PROTOCOL.read(labels) == "h2c"
        for label, applies, reason in (
            (STRIP_PATH, not PATH.read(labels), "has no effect: the route has no path"),
            (options.PASSWORD, is_plain, "the route has no TLS, so passwords travel in the clear"),
            (options.HSTS, is_plain, "has no effect: the route has no TLS"),
            (options.MAX_BODY, is_grpc, "refuses all gRPC calls, which announce no size"),
        ):
            if applies and label.read(labels):
                yield label_name(label, number), reason
        for headers in (options.REQUEST_HEADERS, options.RESPONSE_HEADERS):
            if name := doubtful_header(labels.get(headers.name, "")):
                reason = (
                    f"{name} is taken as a header of its own; if it belongs to the value before "
                    'it, write the headers as {"Name": "value"}'
                )
                yield label_name(headers, number), reason
    yield from _unreached_redirects(numbered_routes(spec))
    if CANARY_HEADER.name in spec.labels and not routes:
        yield CANARY_HEADER.name, "has no effect: the service has no route"


def _unreached_redirects(routes: Mapping[int, RouteRecord]) -> Iterator[tuple[str, str]]:
    """Warnings for redirects of paths that their route does not serve, as (label, reason).

    An error could block a rollback that keeps the route of a new guard.
    """
    for number, route in routes.items():
        for path in options.REDIRECT_PATHS.get(route.labels, {}):
            if all(_route_for(routes.values(), host, path) != route for host in route.hosts):
                reason = (
                    f"has no effect for {path}; write whole paths, in the route that covers them"
                )
                yield label_name(options.REDIRECT_PATHS, number), reason
                break


GROUP: Final = LabelGroup(
    (*ROUTE_LABELS.values(), CANARY_HEADER),
    problems=route_problems,
    warnings=_warnings,
    applies=lambda spec: bool(labels_by_route(spec.labels)),
)
