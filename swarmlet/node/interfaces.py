"""Which addresses this machine has, and which of them other nodes may use."""

import json
import re
import socket
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.constants import BRIDGE_PREFIX, OUR_DEVICES

#: Interfaces of ours, and those that a Docker Engine makes for its containers.
_VIRTUAL: Final = re.compile(
    rf"lo|docker0|docker_gwbridge|br-[0-9a-f]{{12}}|veth.*|{BRIDGE_PREFIX}.*|"
    + "|".join(map(re.escape, sorted(OUR_DEVICES)))
)

#: What an address that others cannot use for long is marked with.
_TRANSIENT_FLAGS: Final = ("deprecated", "tentative", "dadfailed", "temporary")


class Interface(NamedTuple):
    """An interface that may lead to other nodes."""

    name: str
    addresses: tuple[str, ...]


async def list_interfaces(commands: CommandRunner, *, version: int) -> list[Interface]:
    """Those of this machine, with their addresses of IPv4 or IPv6. Raises ForwardingFailed."""
    return parse_interfaces(
        await commands.check_output("ip", "-json", "address", "show", "up"), version=version
    )


def parse_interfaces(listing: bytes, *, version: int) -> list[Interface]:
    """Read what ``ip -json address`` says."""
    family = "inet6" if version == 6 else "inet"
    parsed = [
        Interface(
            device["ifname"],
            tuple(
                address["local"]
                for address in device.get("addr_info", [])
                if address.get("family") == family and address.get("scope") == "global"
                if not any(address.get(mark) for mark in _TRANSIENT_FLAGS)
            ),
        )
        for device in json.loads(listing or b"[]")
        if device.get("ifname") and not _VIRTUAL.fullmatch(device["ifname"])
    ]
    return [interface for interface in parsed if interface.addresses]


def usable_addresses(candidates: Sequence[Interface], sources: Collection[str]) -> tuple[str, ...]:
    """The addresses that other nodes may use.

    Where it is known by which of them this machine reaches others, only interfaces with one of
    these ``sources`` count.
    """
    routed = [
        interface for interface in candidates if not set(interface.addresses).isdisjoint(sources)
    ]
    return tuple(address for interface in routed or candidates for address in interface.addresses)


def source_addresses(hosts: Iterable[str]) -> set[str]:
    """The addresses of this machine that its packets to these hosts carry."""
    return {source_addr for host in hosts if (source_addr := source_address(host))}


def source_address(host: str) -> str:
    """The same for one address, "" where there is no way. Connecting UDP sends nothing."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def has_address(host: str) -> bool:
    """Whether an interface of this machine has an address: packets to itself carry it."""
    return source_address(host) == host
