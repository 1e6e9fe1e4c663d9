"""The versions of HAProxy with which a node offers HTTP/2.

With HTTP/2, the others end an answer that its task has cut as if it were whole.
"""

import re
from typing import Final

from swarmlet.model.https.options import HTTP2
from swarmlet.model.https.routes import RouteRecord

#: From each version on, newest first: whether HTTP/2 is offered. Earlier versions do not offer it.
OFFERED_FROM: Final = (
    ("3.2", True),
    ("3.1", False),
    ("3.0.9", True),
    ("2.9", False),
    ("2.8.15", True),
)

EFFECT: Final = "a browser's seventh tab with an event stream hangs"
REMEDY: Final = (
    "use Debian 13 or an updated Ubuntu 24.04, or give the route http2: true, "
    "with which a cut download looks complete"
)


def asks_for_http2(route: RouteRecord) -> bool:
    """Whether a route turns HTTP/2 on, also with a HAProxy for which it is off by default."""
    return route.h2c or bool(HTTP2.read(route.labels))


def offers_http2(version: str) -> bool:
    """Whether HTTP/2 is on by default with a version of HAProxy, such as ``2.6.12-1+deb12u1``."""
    for first, is_offered in OFFERED_FROM:
        if _numbers(version) >= _numbers(first):
            return is_offered
    return False


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]+", version.partition("-")[0])]
