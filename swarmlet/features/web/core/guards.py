"""The checks of a browser's request, and the headers of every response."""

import re
from collections.abc import Iterable
from typing import Final

from swarmlet.errors import NotAllowed
from swarmlet.model.quantities import quote_input
from swarmlet.model.web import SESSION_LIFETIME
from swarmlet.runtime.clock import SECOND

#: The header that every call of the page carries. After the login its value is the session's key.
KEY_HEADER: Final = b"swarmlet-key"

CONTENT_POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    b"connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
)

RESPONSE_HEADERS: Final = (
    (b"Content-Security-Policy", CONTENT_POLICY),
    (b"X-Content-Type-Options", b"nosniff"),
    (b"Referrer-Policy", b"same-origin"),
    (b"Cross-Origin-Opener-Policy", b"same-origin"),
    (b"Cross-Origin-Resource-Policy", b"same-origin"),
    (b"Cache-Control", b"no-store"),
)

_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9_.-]+))(?::[0-9]{1,5})?")


def is_known_host(name: str, known: Iterable[str]) -> bool:
    """Whether a name is one of the known ones, or matches one such as ``*.example.com``."""
    return any(host.lower() in {name, f"*.{name.partition('.')[2]}"} for host in known)


def require_known_host(header: str, known: Iterable[str]) -> None:
    """Refuse a ``Host`` that is not this manager's. The port may be that of a tunnel."""
    match = _HOST.fullmatch(header.lower())
    if match is None or not is_known_host(match[1] or match[2], known):
        raise NotAllowed(
            f"this manager does not serve the page under the name {quote_input(header)}",
            advice="an admin can add a name or an address: swarmlet update --api-names NAME",
        )


def require_same_origin(origin: str, host: str) -> None:
    """Refuse a request that another page has caused, also one on another port of this host."""
    if origin.lower() != f"https://{host.lower()}":
        raise NotAllowed("this request does not come from swarmlet's own page")


def cookie_name(cluster_id: str) -> str:
    """The name of the cookie. It differs by cluster, since tunnels share the host ``localhost``."""
    return f"__Host-swarmlet-{cluster_id[:8]}"


def read_cookie(header: str, name: str) -> str:
    pairs = (part.strip().partition("=") for part in header.split(";"))
    return next((value for key, _, value in pairs if key == name), "")


def set_cookie(name: str, value: str) -> tuple[bytes, bytes]:
    """The header that stores a session's cookie. An empty value deletes it."""
    seconds = SESSION_LIFETIME // SECOND if value else 0
    text = f"{name}={value}; Max-Age={seconds}; Path=/; Secure; HttpOnly; SameSite=Strict"
    return b"Set-Cookie", text.encode()
