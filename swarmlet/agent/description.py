"""The node description: what the engine reports about the machine, with the machine's hostname."""

import ipaddress
import socket
from collections.abc import Iterable
from typing import Any, Final

import msgspec
import trio

from swarmlet.agent.host_subnets import own_addresses, own_subnets
from swarmlet.engine.client import Engine
from swarmlet.model.networks import NODE_ADDRESSES
from swarmlet.model.objects import ADDRESS_PLUGIN, ARCHIVE_PLUGIN, NodeDescription, Plugin
from swarmlet.model.since import NEWEST_FORMAT
from swarmlet.model.specs import GenericResource, Platform, Resources
from swarmlet.net.relay.supervisor import own_ipv6_addresses

#: Maps Go's architecture names to the kernel's, which Docker shows for nodes.
_ARCHITECTURES: Final = {"amd64": "x86_64", "arm64": "aarch64", "386": "i686"}

#: Kinds of plugins in ``/info``, in the order in which nodes show them.
_PLUGIN_KINDS: Final = ("Authorization", "Log", "Network", "Runtime", "Volume")

#: Keeps the description of a machine with very many addresses small.
_MAX_ADDRESSES: Final = 32


async def describe_node(engine: Engine) -> NodeDescription:
    """Describe this node from the engine's info, but with the machine's current hostname."""
    info = await engine.info()
    subnets = await trio.to_thread.run_sync(own_subnets)  # the kernel prints a route for each task
    description = parse_node_description(info, socket.gethostname(), subnets)
    addresses = await trio.to_thread.run_sync(outer_addresses, subnets)
    listed = (Plugin(type=ADDRESS_PLUGIN, name=address) for address in addresses)
    plugins = (*description.plugins, ARCHIVE_PLUGIN, *listed)
    return msgspec.structs.replace(
        description, plugins=plugins, runs_hooks=True, newest_format=NEWEST_FORMAT
    )


def outer_addresses(subnets: Iterable[str]) -> list[str]:
    """The addresses by which DNS may name this machine, public ones first.

    ``subnets`` are :func:`own_subnets`. They lack the overlays, whose addresses come and go.
    """
    networks = [ipaddress.IPv4Network(subnet) for subnet in subnets]
    nodes = ipaddress.IPv4Network(NODE_ADDRESSES)  # a wide route of the host may contain them
    found: list[ipaddress.IPv4Address | ipaddress.IPv6Address] = [
        address
        for address in map(ipaddress.IPv4Address, own_addresses())
        if address not in nodes and any(address in network for network in networks)
    ]
    found += (a for a in set(own_ipv6_addresses()) if not (a.is_link_local or a.is_loopback))
    found.sort(key=lambda address: (not address.is_global, address.version, int(address)))
    return [str(address) for address in found[:_MAX_ADDRESSES]]


def parse_node_description(
    info: dict[str, Any], hostname: str, subnets: tuple[str, ...] = ()
) -> NodeDescription:
    architecture = str(info.get("Architecture", ""))
    plugins = (info.get("Plugins") or {}) | {"Runtime": info.get("Runtimes")}
    return NodeDescription(
        hostname=hostname,
        platform=Platform(
            architecture=_ARCHITECTURES.get(architecture, architecture),
            os=info.get("OSType", ""),
        ),
        resources=Resources(
            nano_cpus=info.get("NCPU", 0) * 1_000_000_000,
            memory_bytes=info.get("MemTotal", 0),
            generic_resources=_generic_resources(info.get("GenericResources") or []),
        ),
        subnets=subnets,
        engine_version=info.get("ServerVersion", ""),
        engine_labels=_parse_labels(info.get("Labels") or []),
        plugins=tuple(
            Plugin(type=kind, name=name)
            for kind in _PLUGIN_KINDS
            for name in sorted(plugins.get(kind) or [])
        ),
    )


def _generic_resources(resources: list[dict[str, Any]]) -> tuple[GenericResource, ...]:
    """Parse, deduplicate and sort generic resources; the engine reorders them at each start."""
    return tuple(sorted(set(msgspec.convert(resources, list[GenericResource])), key=repr))


def _parse_labels(lines: list[str]) -> dict[str, str]:
    return {key: value for key, _, value in (line.partition("=") for line in lines)}
