"""Warns when a change of the trusted proxies weakens routes' checks of client addresses."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from itertools import product
from typing import NamedTuple

from swarmlet.model.https.settings import PROXY_PROTOCOL, TRUSTED_PROXIES
from swarmlet.model.loosening import added_ranges
from swarmlet.model.paths import name_some


class AddressGuard(NamedTuple):
    """A route's restriction by client address: its ``allowed`` ranges, or a rate limit."""

    route: str
    allowed: Sequence[str] = ()

    def admits_some_of(self, ranges: Sequence[str]) -> bool:
        pairs = product(map(ip_network, self.allowed), map(ip_network, ranges))
        return any(allowed.overlaps(other) for allowed, other in pairs)


def trust_warnings(
    old: Mapping[str, str], new: Mapping[str, str], guards: Sequence[AddressGuard]
) -> Iterator[str]:
    """Warnings for a change of the trusted proxies that affects routes' address checks."""
    before = _believed_ranges(old)
    after = _believed_ranges(new)
    if guards and (added := added_ranges(before, after)):
        yield (
            f"whoever connects from {name_some(added)} can now name any client address, and so "
            f"pass the address lists and rate limits of {_name_routes(guards)}"
        )
    removed = added_ranges(after, before)
    if opened := [guard for guard in guards if guard.admits_some_of(removed)]:
        yield (
            f"all visitors of a proxy in {name_some(removed)} now have that proxy's address, "
            f"which may enter {_name_routes(opened)}"
        )


def _believed_ranges(labels: Mapping[str, str]) -> list[str]:
    return [*TRUSTED_PROXIES.get(labels, ()), *PROXY_PROTOCOL.get(labels, ())]


def _name_routes(guards: Sequence[AddressGuard]) -> str:
    return name_some(sorted({guard.route for guard in guards}))
