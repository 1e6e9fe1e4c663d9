"""Which host is in which subnet, and which addresses hosts and routers have there.

Each subnet is a bridge on which the machine has an address, so it reaches every host as a
neighbour. With more than one subnet, the hosts' default routes end at a router that has no way out.
"""

from collections.abc import Collection, Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Final

import msgspec

from swarmlet.errors import InvalidInput
from swarmlet.playground import layout

#: Last octet of the router in each subnet.
ROUTER_OCTET: Final = 253

#: The masquerading router of subnet N has this last octet plus N in the first subnet.
NAT_OCTET: Final = 200

#: Subnets beside the first. Their routers' addresses must stay below the router's own.
MAX_SUBNETS: Final = 32


class Subnet(msgspec.Struct, frozen=True):
    """An extra subnet of a playground, with its hosts. All other hosts are in subnet 0."""

    number: int
    network: str
    hosts: tuple[str, ...]
    #: The outer address of the router that masquerades this subnet, if one does.
    nat_address: str | None = None


def check_groups(
    hosts: Collection[str], subnets: Sequence[Sequence[str]], nat: Sequence[Sequence[str]]
) -> None:
    """Raise InvalidInput if the groups of ``--subnet`` and ``--nat`` are invalid."""
    groups = [*subnets, *nat]
    if len(groups) > MAX_SUBNETS:
        raise InvalidInput(f"--subnet and --nat can be given at most {MAX_SUBNETS} times together")
    seen: set[str] = set()
    for option, group in [("--subnet", g) for g in subnets] + [("--nat", g) for g in nat]:
        for host in group:
            if host not in hosts:
                raise InvalidInput(
                    f"{option} names {host!r}, which is not a host",
                    advice=f"the hosts are {', '.join(hosts)}",
                )
            if host in seen:
                raise InvalidInput(
                    f"{option} names {host} again",
                    advice="a host is in one subnet: name it only once in --subnet and --nat",
                )
            seen.add(host)


def plan_subnets(
    first: IPv4Network,
    used: Iterable[IPv4Network],
    subnets: Sequence[Sequence[str]],
    nat: Sequence[Sequence[str]],
) -> tuple[Subnet, ...]:
    """Give each group of hosts a free network."""
    taken = [first, *used]
    planned: list[Subnet] = []
    for number, group in enumerate([*subnets, *nat], start=1):
        taken.append(layout.choose_subnet(taken))
        outer = str(first[NAT_OCTET + number]) if number > len(subnets) else None
        planned.append(Subnet(number, str(taken[-1]), tuple(group), outer))
    return tuple(planned)


def router_address(network: str) -> str:
    return str(IPv4Network(network)[ROUTER_OCTET])


def ipv6_address(address: str) -> str:
    """Return the IPv6 address that goes with an IPv4 address: fd00:99:3::1 for 10.99.3.1."""
    _, second, third, last = IPv4Address(address).packed
    return f"fd00:{second}:{third}::{last}" if third else f"fd00:{second}::{last}"
