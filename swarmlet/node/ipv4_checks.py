"""Refuses machines that would take part in a cluster by IPv6 alone."""

from swarmlet.errors import FailedPrecondition
from swarmlet.model.paths import GIVE_IPV4, NEEDS_IPV4
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.node import addresses


async def refuse_ipv6_only_machine(advertised: str) -> None:
    """Raise FailedPrecondition if this machine has IPv6 addresses and none of IPv4.

    ``advertised`` is the address that it is told to advertise, or "".
    """
    host = addresses.split_host_port(advertised)[0]
    if addresses.has_default_route() if not host else host.replace(".", "").isdigit():
        return
    commands = CommandRunner()
    if await addresses.list_interfaces(commands, version=4):
        return
    if await addresses.list_interfaces(commands, version=6):
        raise FailedPrecondition(
            f"this machine has only IPv6 addresses, but {NEEDS_IPV4}", advice=GIVE_IPV4
        )


def refuse_ipv6_address(addr: str, data_addr: str) -> None:
    """Raise FailedPrecondition if other nodes would send packets of networks to an IPv6 address."""
    host = addresses.split_host_port(addr)[0]
    if ":" in host and not data_addr:
        raise FailedPrecondition(
            f"this machine would join with the IPv6 address {host}, but {NEEDS_IPV4}",
            advice="name an IPv4 address of this machine with --advertise-addr or --data-path-addr",
        )
