"""The node description: what the engine reports about the machine, with the machine's hostname."""

import socket
from typing import Any, Final

import msgspec
import trio

from swarmlet.agent.host_subnets import own_subnets
from swarmlet.engine.client import Engine
from swarmlet.model.objects import ARCHIVE_PLUGIN, NodeDescription, Plugin
from swarmlet.model.specs import GenericResource, Platform, Resources

#: Maps Go's architecture names to the kernel's, which Docker shows for nodes.
_ARCHITECTURES: Final = {"amd64": "x86_64", "arm64": "aarch64", "386": "i686"}

#: Kinds of plugins in ``/info``, in the order in which nodes show them.
_PLUGIN_KINDS: Final = ("Authorization", "Log", "Network", "Runtime", "Volume")


async def describe_node(engine: Engine) -> NodeDescription:
    """Describe this node from the engine's info, but with the machine's current hostname."""
    info = await engine.info()
    subnets = await trio.to_thread.run_sync(own_subnets)  # the kernel prints a route for each task
    description = parse_node_description(info, socket.gethostname(), subnets)
    return msgspec.structs.replace(description, plugins=(*description.plugins, ARCHIVE_PLUGIN))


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
