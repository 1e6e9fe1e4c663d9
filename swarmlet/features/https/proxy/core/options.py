"""HAProxy's rules for the options of a route.

They stand in the route's own backends, so other routes do no work for them, and a refused request
neither reaches a canary nor wakes a sleeping service.
"""

import re
import zlib
from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import unquote_to_bytes

from swarmlet.features.https.proxy.core.access import range_lines
from swarmlet.features.https.proxy.core.plan import PlannedRoute, user_headers
from swarmlet.model.https import options

#: The status and the text of each answer by which the proxy refuses a request.
REFUSALS: Final = {
    "options": (503, "This node cannot read the options of the route."),
    "spelling": (400, "This spelling of the host name or path could bypass a guard."),
    "address": (403, "The route is closed to this address."),
    "rate": (429, "This address has sent too many requests."),
    "maintenance": (503, "The route is closed for maintenance."),
    "size": (413, "The body is too large."),
    "length": (411, "The body has no Content-Length."),
    "password": (401, "The user or password is missing or wrong."),
    "login": (503, "The login service cannot be asked."),
}

#: Replacements that normalize a decoded path in each way that an application might.
_SIMPLIFICATIONS: Final = (
    (r"[\\?#]", "/"),
    (";[^/]*", ""),
    ("/[/ ]+", "/"),
    ("([^/. ])[. ]+/", r"\1/"),
)

#: How many cookies a login service can set while it admits a request.
_LOGIN_COOKIES: Final = 8

_COMPRESSIBLE: Final = (
    "text/html text/plain text/css text/javascript text/xml text/csv text/markdown image/svg+xml "
    "application/json application/ld+json application/manifest+json application/javascript "
    "application/xml application/xhtml+xml application/rss+xml application/atom+xml"
)


def _literal(text: str) -> str:
    """A user's text as one word of the configuration, in which no character has a meaning."""
    return "".join(f"\\x{byte:02x}" for byte in text.encode())


def _refuse(reason: str, *conditions: str, reply: str = "") -> Iterator[str]:
    """Rules that refuse a request if it meets any condition, and record the reason for the log."""
    status, text = REFUSALS[reason]
    yield f"http-request set-var(txn.why) str({reason}) if {' || '.join(conditions)}"
    page = "" if "content-type" in reply else f'content-type text/plain string "{text}\\n"'
    yield f"http-request return status {status} {page} {reply} if {{ var(txn.why) -m found }}"


def backend_rules(route: PlannedRoute) -> Iterator[str]:
    """The rules of a route's options. They must precede any change of the path."""
    labels = route.record.labels
    if not route.is_readable:
        yield from _refuse("options", "TRUE")
    if route.is_near_guard:
        yield from _spelling_rules(route)
    if options.ALLOW.read(labels):
        yield from _refuse("address", f"!{{ var(txn.client) -m ip -f {route.name}.allowed }}")
    if rate := options.RATE_LIMIT.read(labels):
        yield f"http-request track-sc2 var(txn.client),ipmask(32,64) table {route.name}.rates"
        retry = f"hdr retry-after {60 ** 'smh'.index(rate[1])}"
        yield from _refuse("rate", f"{{ sc2_http_req_rate gt {rate[0]} }}", reply=retry)
    if options.MAINTENANCE.read(labels):
        page = f"content-type 'text/html; charset=utf-8' file {route.name}.html"
        yield from _refuse("maintenance", "TRUE", reply=f"{page} hdr cache-control no-store")
    if limit := options.MAX_BODY.read(labels):
        yield from _size_rules(limit)
    if options.PASSWORD.read(labels):
        yield "http-request set-var(txn.user) req.fhdr(authorization),regsub('^basic *',,i)"
        digest = f"str({route.service_id}),concat(,txn.user),sha2(256),hex"
        ask = """hdr www-authenticate 'Basic realm="restricted", charset="UTF-8"'"""
        yield from _refuse("password", f"!{{ {digest} -m str -f {route.name}.users }}", reply=ask)
    if login := options.LOGIN.read(labels):
        yield from _login_rules(route, login)
    yield from _message_rules(route)


def _login_rules(route: PlannedRoute, login: options.Login) -> Iterator[str]:
    """Ask the login service, and pass the cookies that it renews on to the client."""
    if route.login:
        arguments = f"{route.login} {_literal(login.target)} {','.join(user_headers(route.record))}"
        yield f"\n.if feature(LUA)\n  http-request lua.login {arguments}\n.endif"
    yield from _refuse("login", "!{ var(txn.admitted) -m found }")
    for cookie in (f"var(txn.cookie{index + 1})" for index in range(_LOGIN_COOKIES)):
        yield f"http-after-response add-header set-cookie %[{cookie}] if {{ {cookie} -m found }}"


def _spelling_rules(route: PlannedRoute) -> Iterator[str]:
    """Refuse a request that an application could read as one for another, guarded route."""
    path = "var(txn.plain)"
    odd = "-m reg '[[:cntrl:]]'"
    steps = (f"regsub(\"'{old}'\",\"'{new}'\",g)" for old, new in _SIMPLIFICATIONS)
    simplify = ",".join(steps).replace("\\", "\\\\")
    yield "http-request set-var(txn.once) path,url_dec"
    yield "http-request set-var(txn.plain) var(txn.once)"
    # This fails for a text such as 100%, which then stays as it is.
    yield "http-request set-var(txn.plain) var(txn.once),url_dec"
    yield f"http-request set-var(txn.simple) {path},lower,concat(/),{simplify}"
    owner = "concat(,txn.simple),hex,map_beg"
    yield f"http-request set-var(txn.owner) var(txn.host),{owner}(guarded-hosts.map)"
    yield (
        f"http-request set-var(txn.owner) var(txn.host),field(2,.,0),{owner}(guarded-wildcards.map)"
        " unless { var(txn.owner) -m found }"
    )
    yield from _refuse(
        "spelling",
        "!{ req.fhdr(host) -m reg '^[A-Za-z0-9._-]+(:[0-9]*)?$' }",
        "!{ var(txn.simple) -m beg / }",
        # Some servers remove a parameter before they decode, and others afterwards.
        r"{ path -i -m reg ';[^/;]*(%2f|%5c|%25|%3f|%23|\\)' %00 }",
        f"{{ var(txn.once) {odd} %00 }}",
        f"{{ {path} -i {odd} '%[0-9a-fu][0-9a-f]' }}",
        "{ var(txn.simple) -m reg '/[. ]+/' }",
        f"{{ var(txn.owner) -m found }} !{{ var(txn.owner) -m str open {route.name} }}",
    )
    # Frameworks take the path from the first two, and many read "_" in a name as "-".
    forged = "|".join(("x-original-(ur[il]|method)", "x-rewrite-url", *route.forged_headers))
    yield f"http-request del-header '^({re.sub('[_-]', '.', forged)})$' -m reg"


def _size_rules(limit: int) -> Iterator[str]:
    """HAProxy cannot count a body while it passes, so each one must announce its length."""
    unannounced = "!{ req.hdr(content-length) -m found } !{ req.hdr(upgrade) -m found }"
    yield f"http-request wait-for-body time 30s at-least 1 if {unannounced}"
    chunked = "{ req.hdr(transfer-encoding) -m found }"
    yield from _refuse("length", chunked, f"{unannounced} {{ req.body_len gt 0 }}")
    yield from _refuse("size", f"{{ req.body_size gt {limit} }}")


def _message_rules(route: PlannedRoute) -> Iterator[str]:
    record = route.record
    labels = route.record.labels
    if options.HSTS.read(labels) and not record.plain:
        yield "http-after-response set-header strict-transport-security max-age=31536000"
    for label, side in (
        (options.REQUEST_HEADERS, "http-request"),
        (options.RESPONSE_HEADERS, "http-after-response"),
    ):
        for name, value in label.get(labels, {}).items():
            text = _literal(value.replace("%", "%%"))
            yield f"{side} set-header {name} {text}" if value else f"{side} del-header {name}"
    if route.login:  # no shared cache may keep a renewed session, whatever the headers above say
        is_renewed = "{ var(txn.cookie1) -m found }"
        yield f"http-after-response add-header cache-control private if {is_renewed}"
    if options.COMPRESS.read(labels):
        yield "compression algo gzip"
        yield f"compression type {_COMPRESSIBLE}"
    if options.STICKY_COOKIE.read(labels):
        # The value follows from the task's address and port, so it holds on all nodes.
        name = f"swarmlet-{zlib.crc32(f'{route.service_id}:{record.port}'.encode()):x}"
        secure = "" if record.plain else "secure"
        yield f"cookie {name} insert indirect nocache dynamic httponly {secure}"
        yield f"dynamic-cookie-key {route.service_id}"


def rate_table(route: PlannedRoute) -> Iterator[str]:
    """The section that counts the requests of each client, for all backends of a route."""
    if rate := options.RATE_LIMIT.read(route.record.labels):
        yield f"backend {route.name}.rates"
        yield f"  stick-table type ipv6 size 50k expire 2{rate[1]} store http_req_rate(1{rate[1]})"


def option_files(routes: Sequence[PlannedRoute]) -> dict[str, list[str]]:
    """The lists, maps and pages that the rules read."""
    files: dict[str, list[str]] = {}
    owners: dict[str, dict[str, str]] = {"guarded-hosts.map": {}, "guarded-wildcards.map": {}}
    # Where two paths are spellings of each other, the guarded route owns both.
    near = (route for route in routes if route.is_near_guard)
    for route in sorted(near, key=lambda route: bool(route.record.guards)):
        record = route.record
        path = unquote_to_bytes(unquote_to_bytes(record.path)).lower() + b"/"
        for old, new in _SIMPLIFICATIONS:
            path = re.sub(old.encode(), new.encode(), path)
        for host in record.hosts:
            table = owners[f"guarded-{'wildcards' if host.startswith('*.') else 'hosts'}.map"]
            key = (host.removeprefix("*.").encode() + path).hex().upper()
            table[key] = route.name if record.guards else "open"
        if record.guards:
            files[f"{route.name}.allowed"] = list(range_lines(options.ALLOW.get(record.labels, ())))
            files[f"{route.name}.users"] = list(filter(str.isalnum, record.passwords))
            files[f"{route.name}.html"] = [options.MAINTENANCE.get(record.labels, "")]
    return files | {name: list(map(" ".join, table.items())) for name, table in owners.items()}
