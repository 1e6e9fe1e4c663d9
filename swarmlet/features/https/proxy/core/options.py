"""HAProxy's rules for the options of a route.

They stand in the route's own backends, so other routes do no work for them, and a refused request
neither reaches a canary nor wakes a sleeping service.
"""

import re
import zlib
from collections.abc import Iterator, Sequence
from typing import Final

from swarmlet.features.https.proxy.core import spellings
from swarmlet.features.https.proxy.core.access import range_lines
from swarmlet.features.https.proxy.core.plan import PlannedRoute, user_headers
from swarmlet.model.https import options
from swarmlet.model.labels import Label

#: The status and the text of each answer by which the proxy refuses a request.
REFUSALS: Final = {
    "options": (503, "This node cannot read the options of the route."),
    "spelling": (400, "This spelling of the host name or path could bypass a guard or a limit."),
    "address": (403, "The route is closed to this address."),
    "rate": (429, "This address has sent too many requests."),
    "maintenance": (503, "The route is closed for maintenance."),
    "size": (413, "The body is too large."),
    "length": (411, "The body has no Content-Length."),
    "password": (401, "The user or password is missing or wrong."),
    "login": (503, "The login service cannot be asked."),
}

_YEAR: Final = 365 * 24 * 3600

#: A tag or an entity of HTML.
_MARKUP: Final = re.compile(r"<[!/]|<[A-Za-z][A-Za-z0-9-]*[\s/>]|&#?\w+;")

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
    for condition in conditions:  # together, they could exceed HAProxy's 64 words in a line
        yield f"http-request set-var(txn.why) str({reason}) if {condition}"
    page = "" if "content-type" in reply else f'content-type text/plain string "{text}\\n"'
    yield f"http-request return status {status} {page} {reply} if {{ var(txn.why) -m found }}"


def backend_rules(route: PlannedRoute) -> Iterator[str]:
    """The rules of a route's options. They must precede any change of the path."""
    labels = route.record.labels
    if not route.is_readable:
        yield from _refuse("options", "TRUE")
    if route.is_near_guard or route.is_near_limit:
        yield from _spelling_rules(route)
    if options.ALLOW.read(labels):
        yield from _refuse("address", f"!{{ var(txn.client) -m ip -f {route.name}.allowed }}")
    if rate := options.RATE_LIMIT.read(labels):
        yield f"http-request track-sc2 var(txn.client),ipmask(32,64) table {route.name}.rates"
        retry = f"hdr retry-after {60 ** 'smh'.index(rate[1])}"
        yield from _refuse("rate", f"{{ sc2_http_req_rate gt {rate[0]} }}", reply=retry)
    if page := _page_reply(route, options.MAINTENANCE):
        yield from _refuse("maintenance", "TRUE", reply=page)
    if limit := options.MAX_BODY.read(labels):
        yield from _size_rules(limit)
    if options.PASSWORD.read(labels):
        yield "http-request set-var(txn.user) req.fhdr(authorization),regsub('^basic *',,i)"
        digest = f"str({route.service_id}),concat(,txn.user),sha2(256),hex"
        ask = """hdr www-authenticate 'Basic realm="restricted", charset="UTF-8"'"""
        yield from _refuse("password", f"!{{ {digest} -m str -f {route.name}.users }}", reply=ask)
    if login := options.LOGIN.read(labels):
        yield from _login_rules(route, login)
    if options.REDIRECT_PATHS.read(labels):  # after the guards, since a target may be private
        yield from _redirect_rules(route)
    if page := _page_reply(route, options.ERROR_PAGE):
        yield from (f"http-error status {status} {page}" for status in (502, 503, 504))
    yield from _message_rules(route)


def _page_reply(route: PlannedRoute, label: Label[str]) -> str:
    """HAProxy's arguments for replying with a route's custom page; "" if it has none."""
    page = label.read(route.record.labels)
    if not page:
        return ""
    # As HTML, the lines of a plain text would run together, and <ops@example.com> would vanish.
    is_plain = ("\n" in page or "<" in page) and not _MARKUP.search(page)
    kind = f"'text/{'plain' if is_plain else 'html'}; charset=utf-8'"
    return f"content-type {kind} file {route.name}.{label.name} hdr cache-control no-store"


def _redirect_rules(route: PlannedRoute) -> Iterator[str]:
    target = "var(txn.target)"
    found = f"{{ {target} -m found }}"
    yield f"http-request set-var(txn.target) path,map({route.name}.redirects)"
    yield f"http-request set-var(txn.query) query if {found} !{{ {target} -m reg '[?#]' }}"
    has_query = "{ var(txn.query) -m found }"
    yield f"http-request set-var(txn.target) {target},concat(?,txn.query) if {has_query}"
    # All clients know 301, but after it they may turn another method into GET.
    yield f"http-request redirect location %[{target}] code 301 if {found} METH_GET"
    yield f"http-request redirect location %[{target}] code 308 if {found}"


def _login_rules(route: PlannedRoute, login: options.Login) -> Iterator[str]:
    """Ask the login service, and pass the cookies that it renews on to the client."""
    if route.login:
        arguments = f"{route.login} {_literal(login.target)} {','.join(user_headers(route.record))}"
        yield f"\n.if feature(LUA)\n  http-request lua.login {arguments}\n.endif"
    page = _page_reply(route, options.ERROR_PAGE)
    yield from _refuse("login", "!{ var(txn.admitted) -m found }", reply=page)
    for cookie in (f"var(txn.cookie{index + 1})" for index in range(_LOGIN_COOKIES)):
        yield f"http-after-response add-header set-cookie %[{cookie}] if {{ {cookie} -m found }}"


def _spelling_rules(route: PlannedRoute) -> Iterator[str]:
    """Refuse a request that an application could read as one for a guarded or limited route."""
    yield from spellings.reading_rules(route)
    yield from _refuse("spelling", *spellings.bypasses(route))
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


def _hsts_rule() -> str:
    """The rule that sets HSTS, unless the application's lasts as long or covers subdomains.

    The latter is not made longer: it may be a trial, and a subdomain may still lack HTTPS.
    """
    name = "strict-transport-security"
    own = f"res.fhdr({name},1),lower"  # browsers heed only the first
    seconds = f"{own},regsub(\"'^.*max-age[^0-9]*'\",)"
    lasts = f"{{ {seconds} -m int ge {_YEAR} }}"
    covers_more = f"{{ {own} -m sub includesubdomains }} {{ {seconds} -m int gt 0 }}"
    return f"http-after-response set-header {name} max-age={_YEAR} unless {lasts} || {covers_more}"


def _message_rules(route: PlannedRoute) -> Iterator[str]:
    record = route.record
    labels = route.record.labels
    if options.HSTS.read(labels) and not record.plain:
        yield _hsts_rule()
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
    files = spellings.spelling_files(routes)
    for route in routes:
        record = route.record
        if record.guards:
            files[f"{route.name}.allowed"] = list(range_lines(options.ALLOW.get(record.labels, ())))
            files[f"{route.name}.users"] = list(filter(str.isalnum, record.passwords))
        for label in (options.MAINTENANCE, options.ERROR_PAGE):
            if page := label.read(record.labels):
                files[f"{route.name}.{label.name}"] = [page]
        if targets := options.REDIRECT_PATHS.read(record.labels):
            files[f"{route.name}.redirects"] = [
                f"{sent} {targets[path]}" for path in targets for sent in spellings.as_sent(path)
            ]
    return files
