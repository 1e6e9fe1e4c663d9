"""Describes a loosened access restriction (a guard), and compares lists of addresses."""

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from typing import NamedTuple

from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.paths import name_some


class Loosening(NamedTuple):
    """A change after which the label ``guard`` admits something that it refused before.

    ``subject`` names the route, the port or the service.
    """

    subject: str
    guard: str
    text: str

    @property
    def notice(self) -> SpecNotice:
        return SpecNotice(self.text, NoticeCause.GUARD_LOOSENED, (self.subject, self.guard))


def dropped(subject: str, guard: str) -> Loosening:
    # Clients of 0.4 know the warning by these words.
    return Loosening(subject, guard, f"{subject} is no longer guarded by {guard}")


def widened(subject: str, guard: str, added: list[str]) -> Loosening:
    return Loosening(subject, guard, f"{guard} of {subject} is wider: it allows {name_some(added)}")


def added_ranges(old: Iterable[str], new: Iterable[str]) -> list[str]:
    """The ``new`` ranges that have an address outside all ``old`` ones."""
    networks = list(map(ip_network, old))
    ipv4 = list(collapse_addresses(n for n in networks if isinstance(n, IPv4Network)))
    ipv6 = list(collapse_addresses(n for n in networks if isinstance(n, IPv6Network)))

    def is_covered(text: str) -> bool:
        network = ip_network(text)
        if isinstance(network, IPv4Network):
            return any(map(network.subnet_of, ipv4))
        return any(map(network.subnet_of, ipv6))

    return [text for text in new if not is_covered(text)]
