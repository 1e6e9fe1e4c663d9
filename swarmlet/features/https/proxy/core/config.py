"""Writes HAProxy's configuration, for versions 2.4 and later.

Paths and header values of users are never part of a directive's text: paths are keys of map files,
and values are written in hexadecimal. :mod:`.plan` has checked the characters of everything else.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.features.https.proxy.core import access, health, options, spellings
from swarmlet.features.https.proxy.core.messages import ProxyCertificates
from swarmlet.features.https.proxy.core.plan import CANARIES, REDIRECT, WAITING, PlannedRoute
from swarmlet.features.https.proxy.core.slots import SHARES_MAP, RouteState, server_name, sticky_map
from swarmlet.model.https.http2 import OFFERED_FROM, asks_for_http2
from swarmlet.model.https.options import LOG, STICKY_COOKIE
from swarmlet.model.https.routes import PROTOCOL
from swarmlet.model.https.settings import is_trustable_header
from swarmlet.net.plan.balancing import SLOTS

#: The main file. It names the others relative to their common folder.
CONFIG_FILE: Final = "haproxy.cfg"
#: The script that asks login services.
LOGIN_SCRIPT: Final = "login.lua"

#: The folder that HAProxy is confined to once it runs.
JAIL: Final = "jail"

#: About how many requests a second of a backend are logged, unless its route logs all.
LOGGED_PER_SECOND: Final = 30

#: Seconds that a request waits for a service's first task, and for that of a sleeping service.
TASK_WAIT: Final = 30
WAKE_WAIT: Final = 120

#: Milliseconds between the connection attempts of a waiting request.
_WAIT_STEP: Final = 300

#: The most requests that wait for one route.
MAX_WAITING: Final = 4000

#: The most bytes of a request's headers. The buffer is larger: HAProxy before 3.1 answers 400 to
#: what does not fit, and cookies that grow should meet the status 431 first.
MAX_HEADERS: Final = 64 * 1024
_BUFFER: Final = 96 * 1024

#: How many trusted proxies in a row are skipped in ``X-Forwarded-For``.
_TRUSTED_HOPS: Final = 3

_CHALLENGES: Final = "/.well-known/acme-challenge/"

# Many frameworks read "_" in a header's name as "-".
_FORGED_HEADERS: Final = "x.forwarded.|x.real.ip$|forwarded$|proxy$"

_LOG_FORMAT: Final = (
    "%pid %b %s %Tr %Ta %[date(0,us)] %[var(txn.route)] %ST %ts %B %[var(txn.why)]"
    " %[var(txn.client)] %[var(txn.method)] %[var(txn.host)]%[var(txn.path)]"
)

_ROUTE: Final = "var(txn.route)"
_IS_REDIRECT: Final = f"{{ {_ROUTE} -m end {REDIRECT} }}"


class ProxyHost(NamedTuple):
    """The facts of a machine that its proxy's configuration depends on."""

    uid: int
    gid: int
    max_connections: int
    has_ipv6: bool
    http_port: int = 80
    https_port: int = 443


class ProxyLayout(NamedTuple):
    """Everything that HAProxy can change only by a reload, except the number of slots."""

    routes: tuple[PlannedRoute, ...] = ()
    trusted_proxies: tuple[str, ...] = ()
    certificates: ProxyCertificates = ProxyCertificates()
    #: None unless a network policy forbids some requests.
    policies: "access.ProxyAccess | None" = None
    #: The load balancers that begin each connection with the PROXY protocol.
    balancers: tuple[str, ...] = ()
    #: The further ``X-Forwarded-*`` headers that trusted proxies may pass to tasks.
    trusted_headers: tuple[str, ...] = ()
    #: Whether each connection ends after one request. Load balancers and DNS move only new
    #: connections, so a kept one would lose a request when the node goes away.
    closes_connections: bool = False
    #: Changes no file, but causes a reload. gRPC clients come back at once after the first one,
    #: before a load balancer has turned away, and only a reload ends their connections gently.
    is_notice_ending: bool = False


def config_files(
    layout: ProxyLayout,
    states: Mapping[str, RouteState],
    host: ProxyHost,
    clients: Mapping[str, str] | None = None,
    *,
    health_fails: bool = False,
) -> dict[str, bytes]:
    """All files of a configuration, by their names. Policies need the map of ``clients``."""
    has_logins = any(route.login for route in layout.routes)
    load_script = f"global\n.if feature(LUA)\n  lua-load-per-thread {LOGIN_SCRIPT}\n.endif"
    lines = [
        load_script if has_logins else "",
        _preamble(host),
        *(_login_frontend(layout, host) if has_logins else ()),
        *_frontend("http", layout, host.http_port, host),
        *_frontend("https", layout, host.https_port, host),
        health.BACKEND,
        *(line for route in layout.routes for line in _backends(route, states[route.name])),
    ]
    files = {CONFIG_FILE: lines, **_lookup_files(layout, states.values())}
    files[health.MAP] = [health.map_entry(fails=health_fails)]
    files |= options.option_files(layout.routes)
    if layout.policies:
        lines.append(access.SECTION)
        files |= access.access_files(layout.policies, clients or {})
    pems: dict[str, bytes] = {}
    files["certificates.list"] = []
    records = [route.record for route in layout.routes]
    if layout.closes_connections:  # HTTP/2 would keep its connection, but gRPC cannot do without
        records = [record for record in records if record.h2c]
    http2 = {host for r in records if asks_for_http2(r) for host in r.hosts}
    for name, pem in sorted(layout.certificates.pems.items()):
        file = f"{hashlib.sha256(pem).hexdigest()[:32]}.pem"
        pems[file] = pem
        protocols = "[alpn h2,http/1.1] " if name in http2 else ""
        files["certificates.list"].append(f"{file} {protocols}{name}")
    return pems | {name: "\n".join([*text, ""]).encode() for name, text in files.items()}


def _lookup_files(layout: ProxyLayout, states: Iterable[RouteState]) -> dict[str, list[str]]:
    files = defaultdict[str, list[str]](list, {"hosts.map": [], "plain.list": []})
    files["trusted.list"] = list(access.range_lines(layout.trusted_proxies))
    files["logged.list"] = [route.name for route in layout.routes if LOG.read(route.record.labels)]
    files["balancers.list"] = list(access.range_lines(layout.balancers))
    files["ordered.list"] = sorted(layout.certificates.pems.keys() - layout.certificates.settled)
    for route in layout.routes:
        record = route.record
        for backend, hosts in (
            (route.name, record.hosts),
            (route.name + REDIRECT, record.redirect_from),
        ):
            for host in hosts:
                file = "wildcards.map" if host.startswith("*.") else "hosts.map"
                for path in spellings.as_sent(record.path):
                    files[file].append(f"{host.removeprefix('*.')}{path}/ {backend}")
            if record.plain:
                files["plain.list"].append(backend)
    for state in states:
        for name, entries in state.maps.items():
            files[name] += (f"{key} {value}" for key, value in entries.items())
    return files


def _http2_conditions() -> str:
    """The configuration that decides by HAProxy's version whether HTTP/2 is on by default.

    HAProxy checks its version itself, since its package may be replaced before any reload.
    """
    lines: list[str] = []
    for version, is_offered in OFFERED_FROM:
        keyword = ".elif" if lines else ".if"
        lines.append(f"{keyword} version_atleast({version})")
        if is_offered:
            lines.append("  setenv PROTOCOLS h2,http/1.1")
    return "\n".join([*lines, ".endif"])


def _preamble(host: ProxyHost) -> str:
    return f"""\
# Written by swarmletd, which replaces this file at each reload.
global
  chroot {JAIL}
  uid {host.uid}
  gid {host.gid}
  maxconn {host.max_connections}
  # Otherwise another program could listen at the same port, and get some of the clients.
  noreuseport
  stats socket "unix@$SWARMLET_CONTROL" mode 600 level admin expose-fd listeners
  # After a reload, the old process serves its open connections for this long.
  hard-stop-after 24h
  ssl-load-extra-files none
  ssl-default-bind-options ssl-min-ver TLSv1.2
  ssl-default-bind-ciphers ECDHE+AESGCM:ECDHE+CHACHA20
  tune.bufsize {_BUFFER}
  tune.maxrewrite 16384
  tune.http.maxhdr 1000
.if version_before(3.1)
  # An upload moves this much in each round trip. Later versions adapt the window.
  tune.h2.initial-window-size 4194304
.endif
{_http2_conditions()}
  presetenv PROTOCOLS http/1.1

defaults
  mode http
  balance roundrobin
  timeout http-request 30s
  timeout http-keep-alive 5m
  timeout client 10m
  timeout client-fin 1m
  timeout server 1h
  timeout tunnel 24h
  # By then a lost node has been missed, so the one repetition goes to a task that lives.
  timeout connect 3s
  option tcpka
  clitcpka-idle 60s
  option abortonclose
  # More would let one request that crashes its task end all replicas.
  retries 1
  option redispatch 1
  default-server pool-purge-delay 2s
  http-error status 400 content-type text/plain string "The request is malformed or too large.\\n"
.if version_atleast(2.4.11)
  # An idle connection is not closed at a reload: a request may already be on its way.
  option idle-close-on-response
.endif
"""


def _frontend(scheme: str, layout: ProxyLayout, port: int, host: ProxyHost) -> Iterator[str]:
    tls = ""
    if scheme == "https":
        protocols = "http/1.1" if layout.closes_connections else "$PROTOCOLS"
        tls = f' ssl crt-list certificates.list strict-sni alpn "{protocols}"'
    yield f"frontend {scheme}"
    if layout.closes_connections:
        yield "  option httpclose"
    # With one socket for both families, IPv4 clients would have addresses such as ::ffff:192.0.2.1.
    ipv6 = f",:::{port} v6only" if host.has_ipv6 else ""
    yield f"  bind 0.0.0.0:{port}{ipv6}{tls}"
    yield f"  bind unix@{JAIL}/{scheme}.sock uid {host.uid} mode 600 accept-proxy"
    if layout.balancers:
        yield "  tcp-request connection expect-proxy layer4 if { src -f balancers.list }"
    skip_routing = f"allow if {{ stopping }} || {health.IS_CHECK}"
    rules = skip_routing, *_client_rules(scheme, layout), *_routing_rules(scheme, layout)
    yield from _dispatch(rules, layout)
    yield f"  use_backend health if !{{ stopping }} {health.IS_CHECK}"
    yield f"  use_backend next-{scheme}"
    yield f"""
# A process that a reload has replaced gets no more changes, so its successor routes its requests.
backend next-{scheme}
  option http-server-close
  server successor unix@/{scheme}.sock send-proxy-v2
"""


def _login_frontend(layout: ProxyLayout, host: ProxyHost) -> Iterator[str]:
    """The frontend that passes :data:`LOGIN_SCRIPT`'s auth requests to a serving login task."""
    yield f"frontend login\n  bind unix@{JAIL}/login.sock uid {host.uid} mode 600"
    client = "set-var(txn.client) req.hdr_ip(x-real-ip)"
    yield from _dispatch(("set-var(txn.route) req.hdr(x-swarmlet-login)", client), layout)


def _dispatch(rules: Iterable[str], layout: ProxyLayout) -> Iterator[str]:
    """Choose the backend of a request whose route and client the ``rules`` have found."""
    yield '  log "fd@$SWARMLET_LOG" len 2048 format raw local0 notice'
    yield f'  log-format "{_LOG_FORMAT}"'
    yield from (f"  http-request {rule}" for rule in ("set-log-level silent", *rules))
    if releasing := [route for route in layout.routes if route.has_canaries]:
        yield f"  http-request set-var(txn.share) {_ROUTE},map_str_int({SHARES_MAP})"
        yield from (rule for route in releasing for rule in _canary_rules(route))
    yield f"  use_backend %[{_ROUTE}] if {{ {_ROUTE},nbsrv gt 0 }} || {_IS_REDIRECT}"
    yield f"  use_backend %[{_ROUTE}]{WAITING} if {{ {_ROUTE} -m found }}"


def _client_rules(scheme: str, layout: ProxyLayout) -> Iterator[str]:
    """Rules that find the client's address, and replace the headers that a client could forge."""
    yield "set-var(txn.client) src"
    if has_trusted := bool(layout.trusted_proxies):
        trusted = "{ src -f trusted.list }"
        yield rf"replace-value x-forwarded-for '^\[(.*)\](:[0-9]+)?$' '\1' if {trusted}"
        for hop in range(1, _TRUSTED_HOPS + 1):
            yield (
                f"set-var(txn.client) req.hdr_ip(x-forwarded-for,-{hop})"
                " if { var(txn.client) -m ip -f trusted.list }"
            )
        yield f"set-var(txn.proto) str({scheme})"
        yield (
            f"set-var(txn.proto) req.hdr(x-forwarded-proto),lower if {trusted}"
            " { req.hdr(x-forwarded-proto) -i http https }"
        )
    yield from _forged_header_rules(layout)
    if has_trusted or layout.balancers:  # else all IPv4 clients of such a proxy would be one /64
        mapped = "{ var(txn.client) -m beg ::ffff: }"
        yield f"set-var(txn.client) var(txn.client),regsub(^::ffff:,) if {mapped}"
    # A proxy inside a task would remove the headers that "Connection" names.
    yield "del-header connection if { req.fhdr(connection) -i -m sub forwarded x-real-ip }"
    # After this upgrade, the client's further requests would pass without these rules.
    yield "del-header upgrade if { req.fhdr(upgrade) -i -m sub h2c }"
    yield "add-header x-forwarded-for %[var(txn.client)]"
    yield "add-header x-real-ip %[var(txn.client)]"
    yield f"add-header x-forwarded-proto {'%[var(txn.proto)]' if has_trusted else scheme}"


def _forged_header_rules(layout: ProxyLayout) -> Iterator[str]:
    """HAProxy rules that delete the forwarding headers which a client may have forged.

    They apply behind a CDN too, which passes on the headers that it does not set.
    """
    remove = f"del-header '^({_FORGED_HEADERS})' -m reg"
    # Routing ignores what follows the port, where "," or "@" could bring in another name.
    add_host = "add-header x-forwarded-host %[req.hdr(host,1),field(1,@)]"
    kept = "|".join(filter(is_trustable_header, layout.trusted_headers))
    if kept:
        yield f"{remove} unless {{ src -f trusted.list }}"
        yield f"del-header '^(?!({kept})$)({_FORGED_HEADERS})' -m reg"
        yield f"{add_host} unless {{ req.fhdr(x-forwarded-host) -m found }}"
    else:
        yield remove
        yield add_host


def _routing_rules(scheme: str, layout: ProxyLayout) -> Iterator[str]:
    """Rules that find a request's route, or answer it. The longest prefix of a map wins."""
    found = f"{{ {_ROUTE} -m found }}"
    prefix = "concat(,txn.path,/),map_beg"
    plain = f"{{ {_ROUTE} -m str -f plain.list }}"
    yield "set-var(txn.host) req.fhdr(host),field(1,:),rtrim(.),lower"
    yield "set-var(txn.path) path"
    yield f"set-var(txn.route) var(txn.host),{prefix}(hosts.map)"
    if any(host.startswith("*.") for route in layout.routes for host in route.record.names):
        domain = "var(txn.host),field(2,.,0)"
        yield f"set-var(txn.route) {domain},{prefix}(wildcards.map) unless {found}"
    if thumbprint := layout.certificates.thumbprint:
        # Also over HTTPS, to which a CDN may redirect the CA.
        token = f"{{ path_beg {_CHALLENGES} }} {{ path,field(4,/,0) -m reg '^[A-Za-z0-9_-]+$' }}"
        yield (
            f'return status 200 content-type text/plain lf-string "%[path,field(4,/)].{thumbprint}"'
            f" if {token} {{ var(txn.host) -m str -f ordered.list }}"
        )
    yield (
        "return status 404 content-type text/plain"
        f' string "No route has this host name and path.\\n" unless {found}'
    )
    if layout.policies:
        for action in ("set-var(txn.method) method,upper", "set-log-level notice"):
            yield f"{action} if {{ {_ROUTE} -m str -f logged.list }}"
        yield from access.access_rules(layout.policies)
    if scheme == "http":
        was_secure = " || { var(txn.proto) -m str https }" if layout.trusted_proxies else ""
        yield (
            "redirect location https://%[var(txn.host)]%[pathq] code 308"
            f" unless {plain} || {_IS_REDIRECT}{was_secure}"
        )


def _canary_rules(route: PlannedRoute) -> Iterator[str]:
    backend = route.name + CANARIES
    rule = (
        f"  use_backend {backend} if {{ {_ROUTE} -m str {route.name} }} {{ nbsrv({backend}) gt 0 }}"
    )
    is_sticky = route.sticky or STICKY_COOKIE.read(route.record.labels)
    draw = f"var(txn.client),crc32(1),div({SLOTS}),mod(100)" if is_sticky else "rand(100)"
    yield f"{rule} {{ {draw},sub(txn.share) lt 0 }}"
    if route.canary_header:
        name, value = route.canary_header
        yield f"{rule} {{ req.fhdr({name}) -m bin {value.encode().hex()} }}"


def _backends(route: PlannedRoute, state: RouteState) -> Iterator[str]:
    record = route.record
    rules = [f"  {rule}" for rule in options.backend_rules(route)]
    sample = f" if {{ rand(1000000000),mod(txn.rate) lt {LOGGED_PER_SECOND} }}"
    sample = "" if LOG.read(record.labels) else sample
    # Tasks have certificates that they signed themselves, so these are not checked.
    is_https = PROTOCOL.read(record.labels) == "https"
    tls = " ssl verify none sni var(txn.host)" if is_https else ""
    protocol = " proto h2" if record.h2c else tls
    yield from options.rate_table(route)
    for name, slots in state.backends.items():
        yield f"backend {name}"
        yield "  http-request set-var(txn.rate) be_sess_rate,add(1)"
        # Early versions of 2.4 crash if the log's format asks a malformed request for its method.
        yield f"  http-request set-var(txn.method) method,upper{sample}"
        yield "  http-request set-log-level notice if { var(txn.method) -m found }"
        yield (
            '  http-request return status 431 content-type text/plain string "The headers are too'
            f' large.\\n" if {{ req.hdrs,length gt {MAX_HEADERS} }}'
        )
        yield from rules
        if record.strip_path and record.path:
            length = len(record.path)
            yield f"  http-request set-header x-forwarded-prefix %[path,bytes(0,{length})]"
            yield f"  http-request set-path /%[path,field({record.path.count('/') + 2},/,0)]"
        yield from _waiting_rules(route) if name.endswith(WAITING) else _task_rules(route, name)
        for index, (_, address, weight) in enumerate(slots):
            use = f"weight {weight}" if weight else "disabled"
            yield f"  server {server_name(index)} {address}:{record.port}{protocol} {use}"
    if record.redirect_from:
        scheme = "http" if record.plain else "https"
        yield f"backend {route.name}{REDIRECT}"
        yield f"  http-request redirect prefix {scheme}://{record.hosts[0]} code 308"


def _task_rules(route: PlannedRoute, backend: str) -> Iterator[str]:
    """A request goes to another task if it was not sent, or if it is safe to repeat."""
    yield "  retry-on conn-failure empty-response"
    # To repeat a request, HAProxy copies its whole buffer, which would halve a busy route's speed.
    yield "  http-request disable-l7-retry unless METH_GET { var(txn.rate) -m int le 2000 }"
    if route.sticky:
        bucket = f"var(txn.client),crc32(1),mod({SLOTS})"
        yield f"  use-server %[{bucket},map_int({sticky_map(backend)})] if TRUE"


def _waiting_rules(route: PlannedRoute) -> Iterator[str]:
    """Rules that hold a request by retrying the virtual IP, which wakes a sleeping service."""
    yield f"  http-request deny deny_status 503 if {{ be_conn gt {MAX_WAITING} }}"
    yield f"  timeout connect {_WAIT_STEP}ms"
    yield f"  retries {(WAKE_WAIT if route.on_demand else TASK_WAIT) * 1000 // _WAIT_STEP}"
    yield "  option http-server-close"
