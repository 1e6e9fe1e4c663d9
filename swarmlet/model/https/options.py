"""The optional labels of a route: who may enter, and what the proxy does with its requests.

A route's record keeps them as text, and each node reads them again with these parsers.
"""

import base64
import hashlib
import re
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

from swarmlet.model.labels import Label, one_of
from swarmlet.model.networks import parse_ranges
from swarmlet.model.quantities import parse_size, quote_input
from swarmlet.runtime.plain_text import file_text

_T = TypeVar("_T")

#: Begins a value that names a secret.
SECRET: Final = "secret:"  # noqa: S105 - no password

MAX_USERS: Final = 100
#: The most bytes of the headers in one label, and of a maintenance page.
MAX_HEADER_TEXT: Final = 4000
MAX_PAGE: Final = 16_000

_NAME: Final = "[A-Za-z0-9][A-Za-z0-9_-]{0,63}"
#: A comma before a header. After a space, a word such as "data:" still belongs to the value.
_NEXT_HEADER: Final = rf",(?: +(?=[A-Z]|\w*-))?(?={_NAME}: |-{_NAME}(?:,|$))"
#: The headers that delimit a message. A changed one would let a body pass as the next request.
_FRAMING: Final = frozenset({"connection", "content-length", "transfer-encoding", "upgrade"})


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


def _parse_header_name(text: str) -> str:
    if not re.fullmatch(_NAME, text):
        raise ValueError(f"{quote_input(text)} is not the name of a header")
    if text.lower() in _FRAMING:
        raise ValueError(f"the header {text} belongs to the connection, and cannot be changed")
    return text.lower()


def _parse_header_names(text: str) -> tuple[str, ...]:
    names = text.replace(",", " ").split()
    if not 1 <= len(names) <= 20:
        raise ValueError("1 to 20 names of headers are wanted, such as Remote-User")
    return tuple(map(_parse_header_name, names))


def _parse_headers(text: str) -> dict[str, str]:
    """The values of headers by name; "" removes one. Commas within a value stay in it."""
    if len(text.encode(errors="replace")) > MAX_HEADER_TEXT:
        raise ValueError(f"the headers may have {MAX_HEADER_TEXT} bytes together")
    headers = {}
    for entry in re.split(_NEXT_HEADER, text.strip()):
        match = re.fullmatch(r"-([^:]+)|([^:]+): *([!-~][ -~]*)", entry)
        if match is None:
            raise ValueError(f"'Name: value' in ASCII or -Name is wanted, not {quote_input(entry)}")
        headers[_parse_header_name(match[1] or match[2])] = match[3] or ""
    return headers


def _parse_rate(text: str) -> tuple[int, str]:
    match = re.fullmatch(r"([1-9][0-9]{0,6})/([smh])", text.strip())
    if match is None:
        raise ValueError(f"a rate such as 20/s, 600/m or 1000/h is wanted, not {quote_input(text)}")
    return int(match[1]), match[2]


def _parse_page(text: str) -> str:
    """Parse the maintenance page; "" for ``false``. A bare word such as "off" is refused."""
    page = text.strip().encode(errors="replace").decode()
    if len(page.encode()) > MAX_PAGE or not re.search("(?i)^(true|false)$|[ <]", page):
        raise ValueError(f"true, false, or a page's HTML of up to {MAX_PAGE} bytes is wanted")
    return {"true": "This site is down for maintenance.", "false": ""}.get(page.lower(), page)


def route_label(name: str, parse: Callable[[str], _T], metavar: str, text: str) -> Label[_T]:
    """A label of routes, with the option of the same name."""
    flag = name.replace("swarmlet.http.", "--http-")
    return Label(name, parse, flag, metavar, text, is_list=metavar.endswith("..."))


ALLOW: Final = route_label(
    "swarmlet.http.allow", parse_ranges, "RANGE,...", "The only clients of the route."
)
PASSWORD: Final = route_label(
    "swarmlet.http.password",
    _parse_password,
    "secret:NAME",
    "Secret with the route's lines of USER:PASSWORD.",
)
LOGIN: Final = route_label(
    "swarmlet.http.login",
    _parse_login,
    "SERVICE[:PORT]/PATH",
    "Login service that must admit each request.",
)
LOGIN_HEADERS: Final = route_label(
    "swarmlet.http.login-headers",
    _parse_header_names,
    "NAME,...",
    "Headers that the login service passes on.",
)
LOG: Final = route_label("swarmlet.http.log", parse_switch, "", "Keep each request for route logs.")
REQUEST_HEADERS: Final = route_label(
    "swarmlet.http.request-headers",
    _parse_headers,
    "'NAME: VALUE',...",
    "Headers for the tasks; -NAME removes.",
)
RESPONSE_HEADERS: Final = route_label(
    "swarmlet.http.response-headers",
    _parse_headers,
    "'NAME: VALUE',...",
    "Headers for clients; -NAME removes.",
)
HSTS: Final = route_label(
    "swarmlet.http.hsts", parse_switch, "", "Tell browsers to use only HTTPS, for a year."
)
COMPRESS: Final = route_label(
    "swarmlet.http.compress", parse_switch, "", "Compress answers of text with gzip."
)
STICKY_COOKIE: Final = route_label(
    "swarmlet.http.sticky-cookie", parse_switch, "", "Keep each browser at one task by a cookie."
)
HTTP2: Final = route_label(
    "swarmlet.http.http2",
    parse_switch,
    "",
    "Offer HTTP/2 also with an HAProxy that hides cut answers.",
)
MAX_BODY: Final = route_label(
    "swarmlet.http.max-body", parse_size, "SIZE", "The largest body of a request."
)
RATE_LIMIT: Final = route_label(
    "swarmlet.http.rate-limit",
    _parse_rate,
    "N/s|m|h",
    "The most requests of one client at one node.",
)
MAINTENANCE: Final = route_label(
    "swarmlet.http.maintenance",
    _parse_page,
    "true|PAGE",
    "Answer all requests with a page and status 503.",
)

OPTIONS: Final = (
    *(ALLOW, PASSWORD, LOGIN, LOGIN_HEADERS, LOG, REQUEST_HEADERS, RESPONSE_HEADERS, HSTS),
    *(COMPRESS, STICKY_COOKIE, HTTP2, MAX_BODY, RATE_LIMIT, MAINTENANCE),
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
