"""``/swarmlet/stacks/{name}/parts``: holds the specs that do not fit into one request."""

import hashlib
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api.access.ownership import require_own_stack
from swarmlet.api.handler import ApiCall
from swarmlet.api.routing import typed_route
from swarmlet.errors import FailedPrecondition, PartMissing
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.api.wanted_stacks import SEND_PART, HeldPart, WantedPart, WantedStack

_Wanted = TypeVar("_Wanted", bound=WantedStack)

#: The most bytes that a manager holds. It stores each spec several times, and has no room for more.
MAX_HELD_BYTES: Final = 256 * 1024 * 1024
#: Seconds after which a part that no request has named is dropped.
HELD_FOR: Final = 600.0


class _Held(NamedTuple):
    encoded: bytes
    until: float


class PartHolder(NodePart):
    """Keeps parts in this manager's memory. They are not replicated: a preview changes nothing."""

    def __init__(self, _context: FeatureContext) -> None:
        #: By stack and ID, the oldest first.
        self._held: dict[tuple[str, str], _Held] = {}
        self._added = trio.Event()

    async def run(self) -> None:
        while True:
            await self._added.wait()
            self._added = trio.Event()
            while self._held:
                await trio.sleep_until(min(part.until for part in self._held.values()))
                now = trio.current_time()
                self._held = {key: part for key, part in self._held.items() if part.until > now}

    def hold(self, stack: str, encoded: bytes) -> str:
        """Return the part's ID. Raises FailedPrecondition."""
        ident = hashlib.sha256(encoded).hexdigest()[:32]
        others = (part for key, part in self._held.items() if key != (stack, ident))
        if len(encoded) + sum(len(part.encoded) for part in others) > MAX_HELD_BYTES:
            raise FailedPrecondition(
                f"a manager takes at most {MAX_HELD_BYTES >> 20} MiB of settings at a time; "
                "nothing was changed",
                advice="move large values into configs, or split the stack",
            )
        self._held[stack, ident] = _Held(encoded, trio.current_time() + HELD_FOR)
        self._added.set()
        return ident

    def take(self, stack: str, idents: Sequence[str]) -> list[bytes]:
        """Remove these parts, and return them. Raises PartMissing unless all are here."""
        found = [self._held.pop((stack, ident), None) for ident in idents]
        if not all(found):
            # With Prune, a request without one of its parts would remove those services.
            raise PartMissing(
                "Parts: this manager does not hold all of them; nothing was changed",
                advice="a part lasts for one request and ten minutes; send all parts again",
            )
        return [part.encoded for part in found if part]


async def send_part(call: ApiCall, part: WantedPart) -> HeldPart:
    """Send some services ahead of a deployment or a preview that is too large for one request.

    This manager holds them for ten minutes, and for one request. If that finds a part missing, its
    error has the code ``part-missing``; then send all parts again.
    """
    stack = call.params["name"]
    require_own_stack(call.caller, stack)
    encoded = await call.step(msgspec.json.encode, part)
    return HeldPart(call.backend.part(PartHolder).hold(stack, encoded))


async def with_parts(call: ApiCall, wanted: _Wanted) -> _Wanted:
    """A request with the services of the parts that it names. Raises PartMissing."""
    if not wanted.parts:
        return wanted
    services = list(wanted.services)
    left_out = list(wanted.left_out)
    for encoded in call.backend.part(PartHolder).take(call.params["name"], wanted.parts):
        part = await call.step(_decode, encoded)
        services += part.services
        left_out += part.left_out
    return replace(wanted, services=tuple(services), left_out=tuple(left_out), parts=())


def _decode(encoded: bytes) -> WantedPart:
    return msgspec.json.decode(encoded, type=WantedPart)


ROUTES: Final = (typed_route(SEND_PART, send_part),)
