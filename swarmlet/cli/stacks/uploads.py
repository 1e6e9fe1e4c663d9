"""Sends the specs of a very large stack in several requests."""

from collections.abc import Iterator
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.client.typed import ask
from swarmlet.model.api.wanted_stacks import SEND_PART, WantedPart, WantedService, WantedStack
from swarmlet.model.json_types import Json

_Wanted = TypeVar("_Wanted", bound=WantedStack)

#: The most bytes of specs in one request. A manager reads each in one go, between its heartbeats.
PART_BYTES: Final = 8 * 1024 * 1024


def send_excess(app: App, stack: str, wanted: _Wanted) -> _Wanted:
    """Send ahead what does not fit into a request; return the request that names those parts."""
    first, *others = _parts(wanted)
    idents = tuple(ask(app.client, SEND_PART, part, name=stack).id for part in others)
    return replace(wanted, services=first.services, left_out=first.left_out, parts=idents)


def _parts(wanted: WantedStack) -> Iterator[WantedPart]:
    services: list[WantedService] = []
    left_out: list[Json] = []
    size = 0
    for item in (*wanted.services, *wanted.left_out):
        own_size = len(msgspec.json.encode(item))
        if size and size + own_size > PART_BYTES:
            yield WantedPart(services=tuple(services), left_out=tuple(left_out))
            services = []
            left_out = []
            size = 0
        if isinstance(item, WantedService):
            services.append(item)
        else:
            left_out.append(item)
        size += own_size
    yield WantedPart(services=tuple(services), left_out=tuple(left_out))
