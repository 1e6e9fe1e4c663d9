"""Keeps services on one node if they reach each other through the network of their host.

Services that mount one volume run on one node and move together, so each gets an empty one.
"""

from collections.abc import Mapping
from typing import Final

from swarmlet.stack.compose.facts import ComposeFacts, Rewriting
from swarmlet.stack.compose.mount_items import mounts_of
from swarmlet.stack.compose.networks import HOST_NETWORK
from swarmlet.stack.compose.nodes import map_entries, node_at, node_of, with_key
from swarmlet.stack.compose.volume_policy import is_global
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import host_list

_VOLUME: Final = "host-peers"
_TARGET: Final = "/run/swarmlet-host-peers"


def gather_at_host(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    """Give the services that need each other's host a common volume, and say so once."""
    peers = _peers_to_gather(node_at(root, "services").fields)
    if not peers:
        return root
    names = ", ".join(peers)
    running = [name for name in peers if name in rewriting.facts.deployed]
    apart = [name for name in running if not _is_gathered(name, rewriting.facts)]
    if len(apart) > 1:
        # Their data may lie on different nodes by now.
        rewriting.decisions.append(f"{names} reach each other only if a constraint joins them")
        return root
    is_gathered_already = running == peers and not apart
    if not is_gathered_already:  # or every deployment would repeat the note
        rewriting.decisions.append(f"{names} stay on one node, whose network they share")

    def gathered(name: str, service: YamlNode) -> YamlNode:
        if name not in peers or any(mount.target == _TARGET for mount in mounts_of(service)):
            return service
        mount = node_of(f"{_VOLUME}:{_TARGET}:ro,nocopy", service.mark)
        return with_key(service, ["volumes"], [*node_at(service, "volumes").items, mount])

    return with_key(map_entries(root, "services", gathered), ["volumes", _VOLUME], {})


def _peers_to_gather(services: Mapping[str, YamlNode]) -> list[str]:
    """The names of the services that would lose each other on different nodes."""
    # A global service is on every node, and so is found from anywhere.
    movable = {name: service for name, service in services.items() if not is_global(service)}
    servers = {name for name, service in movable.items() if _is_in_host_network(service)}
    if not servers:
        return []  # what the clients call on their host is no service that could move away
    clients = {name for name, service in movable.items() if _calls_host(service)}
    peers = sorted(servers | clients)
    if len(peers) < 2:
        return []
    if any(node_at(services[name], "deploy", "placement").fields for name in peers):
        return []  # the user says where they run, and a common volume could contradict that
    return peers


def _is_in_host_network(service: YamlNode) -> bool:
    networks = node_at(service, "networks")
    return HOST_NETWORK in (*networks.fields, *(item.text for item in networks.items))


def _calls_host(service: YamlNode) -> bool:
    lines = host_list(node_at(service, "extra_hosts")).items
    return any(line.text.endswith("host-gateway") for line in lines)


def _is_gathered(name: str, facts: ComposeFacts) -> bool:
    mounts = facts.deployed[name].task_template.container.mounts
    return any(mount.target == _TARGET for mount in mounts)
