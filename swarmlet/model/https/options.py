"""The optional labels of a route: who may enter, and what the proxy does with its requests.

A route's record keeps them as text, and each node reads them again with these parsers.
"""

import base64
import hashlib
import re
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

from swarmlet.model.https.headers import join_headers, parse_header_names, parse_headers
from swarmlet.model.https.redirects import parse_redirects
from swarmlet.model.labels import Label, one_of
from swarmlet.model.networks import parse_ranges
from swarmlet.model.quantities import parse_size, quote_input
from swarmlet.model.since import SwarmletRelease
from swarmlet.runtime.plain_text import file_text

_T = TypeVar("_T")

#: Begins a value that names a secret.
SECRET: Final = "secret:"  # noqa: S105 - no password

MAX_USERS: Final = 100
#: The most bytes of a maintenance page or an error page.
MAX_PAGE: Final = 16_000

_NAME: Final = "[A-Za-z0-9][A-Za-z0-9_-]{0,63}"


class Login(NamedTuple):
    """The endpoint of a route's login service. ``port`` 0 means the port of its first route."""

    service: str
    port: int
    target: str


def parse_switch(text: str) -> bool:
    return one_of("true", "false")(text.strip().lower()) == "true"


def secret_name(text: str) -> str:
    """The name in ``secret:NAME``; "" for any other text."""
    match = re.fullmatch(r"(?i:secret):\s*([A-Za-z0-9][A-Za-z0-9_.-]{0,254})", text.strip())
    return match[1] if match else ""


def _parse_password(text: str) -> str:
    if name := secret_name(text):
        return name
    raise ValueError("secret:NAME is wanted, of a secret with lines of USER:PASSWORD")


def _parse_login(text: str) -> Login:
    match = re.fullmatch(
        rf"(?:http://)?({_NAME})(?::([0-9]{{1,5}}))?(/[!-~]{{0,500}})", text.strip()
    )
    if match is None or not 0 < int(match[2] or 1) < 1 << 16:
        raise ValueError(
            "a service and a path are wanted, such as authelia:9091/api/authz/forward-auth, "
            f"not {quote_input(text)}"
        )
    return Login(match[1], int(match[2] or 0), match[3])


def _parse_rate(text: str) -> tuple[int, str]:
    match = re.fullmatch(r"([1-9][0-9]{0,6})/([smh])", text.strip())
    if match is None:
        raise ValueError(f"a rate such as 20/s, 600/m or 1000/h is wanted, not {quote_input(text)}")
    return int(match[1]), match[2]


def _parse_page(text: str, wanted: str = "a page") -> str:
    """A page's text or HTML. Visitors must not be shown a word like "off", or a file's name."""
    page = text.strip().encode(errors="replace").decode()
    if len(page.encode()) > MAX_PAGE:
        raise ValueError(f"a page may have {MAX_PAGE} bytes, not {len(page.encode())}")
    is_one_word = not re.search(r"[ \n<]", page)
    # Chinese, Japanese and Thai have no spaces between their words.
    is_sentence = not page.isascii() or page.endswith((".", "!"))
    is_file = page.lower().endswith((".html", ".htm", ".txt"))
    if is_one_word and (is_file or not is_sentence):
        raise ValueError(
            f"{wanted} is wanted, not {quote_input(text)}; give the text or the HTML itself, "
            "such as '<p>Closed</p>'"
        )
    return page


def _parse_maintenance(text: str) -> str:
    """The maintenance page; "" for ``false``."""
    word = text.strip().lower()
    if word == "false":
        return ""
    if word == "true":
        return "This site is down for maintenance."
    return _parse_page(text, "true, false, or a page")


def route_label(
    name: str, parse: Callable[[str], _T], metavar: str, text: str, *, since: SwarmletRelease
) -> Label[_T]:
    """A label of routes, with the option of the same name."""
    flag = name.replace("swarmlet.http.", "--http-")
    return Label(name, parse, flag, metavar, text, is_list=metavar.endswith("..."), since=since)


ALLOW: Final = route_label(
    "swarmlet.http.allow",
    parse_ranges,
    "RANGE,...",
    "Allow only clients from these address ranges.",
    since="0.4",
)
PASSWORD: Final = route_label(
    "swarmlet.http.password",
    _parse_password,
    "secret:NAME",
    "Secret with the route's lines of USER:PASSWORD.",
    since="0.4",
)
LOGIN: Final = route_label(
    "swarmlet.http.login",
    _parse_login,
    "SERVICE[:PORT]/PATH",
    "Login service that must admit each request.",
    since="0.4",
)
LOGIN_HEADERS: Final = route_label(
    "swarmlet.http.login-headers",
    parse_header_names,
    "NAME,...",
    "Headers that the login service passes on.",
    since="0.4",
)
LOG: Final = route_label(
    "swarmlet.http.log", parse_switch, "", "Keep each request for route logs.", since="0.4"
)
REQUEST_HEADERS: Final = route_label(
    "swarmlet.http.request-headers",
    parse_headers,
    "'NAME: VALUE',...",
    "Headers for the tasks; -NAME removes.",
    since="0.4",
)._replace(join=join_headers)
RESPONSE_HEADERS: Final = route_label(
    "swarmlet.http.response-headers",
    parse_headers,
    "'NAME: VALUE',...",
    "Headers for clients; -NAME removes.",
    since="0.4",
)._replace(join=join_headers)
HSTS: Final = route_label(
    "swarmlet.http.hsts",
    parse_switch,
    "",
    "Tell browsers to use only HTTPS, for a year.",
    since="0.4",
)
COMPRESS: Final = route_label(
    "swarmlet.http.compress", parse_switch, "", "Compress text responses with gzip.", since="0.4"
)
STICKY_COOKIE: Final = route_label(
    "swarmlet.http.sticky-cookie",
    parse_switch,
    "",
    "Use a cookie to send each browser to the same task.",
    since="0.4",
)
HTTP2: Final = route_label(
    "swarmlet.http.http2",
    parse_switch,
    "",
    "Offer HTTP/2 even if the node's HAProxy makes interrupted downloads look complete.",
    since="0.4",
)
MAX_BODY: Final = route_label(
    "swarmlet.http.max-body", parse_size, "SIZE", "The largest body of a request.", since="0.4"
)
RATE_LIMIT: Final = route_label(
    "swarmlet.http.rate-limit",
    _parse_rate,
    "N/s|m|h",
    "Maximum request rate per client, on each node.",
    since="0.4",
)
MAINTENANCE: Final = route_label(
    "swarmlet.http.maintenance",
    _parse_maintenance,
    "true|PAGE",
    "Answer all requests with a page and status 503.",
    since="0.4",
)
ERROR_PAGE: Final = route_label(
    "swarmlet.http.error-page",
    _parse_page,
    "PAGE",
    "Text or HTML for the proxy's own 502, 503 and 504.",
    since="0.5",
)
REDIRECT_PATHS: Final = route_label(
    "swarmlet.http.redirect-paths",
    parse_redirects,
    "PATH=TARGET,...",
    "Paths that redirect to another path or a URL.",
    since="0.5",
)

OPTIONS: Final = (
    *(ALLOW, PASSWORD, LOGIN, LOGIN_HEADERS, LOG, REQUEST_HEADERS, RESPONSE_HEADERS, HSTS),
    *(COMPRESS, STICKY_COOKIE, HTTP2, MAX_BODY, RATE_LIMIT, MAINTENANCE),
    *(ERROR_PAGE, REDIRECT_PATHS),
)

#: The options that decide who may enter. A node that does not know them must not serve the route.
GUARDS: Final = (ALLOW, PASSWORD, LOGIN, MAINTENANCE)


def password_digests(data: bytes, salt: str) -> tuple[str, ...]:
    """What nodes compare the header ``Authorization`` with. Raises ValueError for a bad secret.

    Hashes such as bcrypt are refused: HAProxy would compute one for each request, during which it
    serves no route.
    """
    numbered = enumerate(map(str.strip, file_text(data).split("\n")), start=1)
    lines = {number: line for number, line in numbered if line and not line.startswith("#")}
    if not 1 <= len(lines) <= MAX_USERS:
        raise ValueError(f"1 to {MAX_USERS} lines of USER:PASSWORD are wanted")
    for number, line in lines.items():
        # Compose files double each $, and older Caddyfiles have bcrypt in Base64.
        if re.search(r"[:\s](\$+[0-9a-z]{1,8}\$.{20}|\{S?SHA\}|JDJ[hi5]J.{70})", line):
            raise ValueError(f"its line {number} has a hash; write USER:PASSWORD instead")
        if not re.fullmatch(r"[^:\ufffd]+:[^\ufffd]+", line):
            raise ValueError(f"its line {number} is not USER:PASSWORD, in UTF-8")
    salted = (salt.encode() + base64.b64encode(line.encode()) for line in lines.values())
    return tuple(hashlib.sha256(text).hexdigest().upper() for text in salted)
