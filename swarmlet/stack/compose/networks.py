"""Translates Compose's networks, network modes and ports into those of a cluster."""

import re
from collections.abc import Iterator
from typing import Final

from swarmlet.model.access.viewer_socket import DOCKER_SOCKETS, normalize_path
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.mount_items import mounts_of
from swarmlet.stack.compose.nodes import NodeValue, map_entries, node_at, with_key, without_keys
from swarmlet.stack.load import YamlNode
from swarmlet.stack.reader import FieldReader
from swarmlet.stack.resources import DEFAULT_NETWORK, PORT_ADDRESS

# --- network modes ------------------------------------------------------------------------------

HOST_NETWORK: Final = "host-mode"

#: The network that stands for each mode, and its declaration. Containers on the engine's own
#: bridge reach each other, but not the networks of their project.
_MODES: Final[dict[str, tuple[str, NodeValue]]] = {
    "host": (HOST_NETWORK, {"external": True, "name": "host"}),
    "bridge": ("bridge-mode", {}),
    "default": ("bridge-mode", {}),
}


def translate_modes(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    services = node_at(root, "services").fields
    by_container = {node_at(s, "container_name").text: name for name, s in services.items()}

    def translated(name: str, service: YamlNode) -> YamlNode:
        reader = rewriting.reader(name, service)
        mode = reader.text("network_mode") or ""
        kind, _, other = mode.partition(":")
        if kind == "container" and other and other in by_container:
            return with_key(service, ["network_mode"], f"service:{by_container[other]}")
        if kind in ("", "none", "service", "container"):
            return service
        if mode not in _MODES:
            reader.refuse("network_mode", f"write networks: [{mode}], and declare it as external")
        elif node_at(service, "networks").value:
            reader.refuse("networks", f"network_mode: {mode} has no networks; remove one of them")
        else:
            service = with_key(
                service, ["networks"], [_MODES[mode][0]], reader.mark("network_mode")
            )
        if mode == "host":
            service = without_keys(service, "ports")  # the program opens them itself
            _decide_once(rewriting, name, f"{name} opens its ports only on the node where it runs")
        return without_keys(service, "network_mode")

    used = {node_at(service, "network_mode").text for service in services.values()}
    root = map_entries(root, "services", translated)
    for mode in sorted(used & _MODES.keys()):
        network, declaration = _MODES[mode]
        root = with_key(root, ["networks", network], declaration)
    return root


def _decide_once(rewriting: Rewriting, service: str, line: str) -> None:
    deployed = rewriting.facts.deployed.get(service)
    if deployed is None or AS_COMPOSE_LABEL not in deployed.labels:
        rewriting.decisions.append(line)


# --- the networks -------------------------------------------------------------------------------

_BRIDGE: Final = "com.docker.network.bridge."

#: Options of a bridge that forbid traffic if they are false, and what does so in a cluster.
_GUARDS: Final = {
    f"{_BRIDGE}enable_icc": "give each service x-swarmlet: {policy: {from: none}} instead",
    f"{_BRIDGE}enable_ip_masquerade": "write internal: true instead",
}


def translate_networks(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    def translated(name: str, network: YamlNode) -> YamlNode:
        reader = FieldReader(network, f"networks.{name}", rewriting.findings)
        if node_at(network, "external").value:
            return _reduced_to(network, "external", "name")
        if reader.flag("enable_ipv4") is False:
            reader.refuse("enable_ipv4", "networks that span nodes need IPv4; remove this key")
        network = without_keys(network, "enable_ipv4", "enable_ipv6")
        network = _without_ipv6_ranges(network)
        return _without_bridge_options(network, reader.child("driver_opts"))

    return map_entries(root, "networks", translated)


def open_to_containers(root: YamlNode, _rewriting: Rewriting) -> YamlNode:
    """Make the project's networks attachable if a service mounts the engine's socket.

    Such a service may start containers in these networks.
    """
    mounts = (
        m for service in node_at(root, "services").fields.values() for m in mounts_of(service)
    )
    if not any(normalize_path(mount.source) in DOCKER_SOCKETS for mount in mounts):
        return root
    for name in (DEFAULT_NETWORK, *node_at(root, "networks").fields):
        network = node_at(root, "networks", name)
        if not node_at(network, "external").value and "attachable" not in network.fields:
            root = with_key(root, ["networks", name, "attachable"], value=True)
    return root


def _reduced_to(node: YamlNode, *keys: str) -> YamlNode:
    return without_keys(node, *node.fields.keys() - keys)


def _without_ipv6_ranges(network: YamlNode) -> YamlNode:
    ranges = node_at(network, "ipam", "config").items
    kept = [entry for entry in ranges if ":" not in node_at(entry, "subnet").text]
    return with_key(network, ["ipam", "config"], kept) if ranges else network


def _without_bridge_options(network: YamlNode, options: FieldReader) -> YamlNode:
    for name, way_out in _GUARDS.items():
        if (options.text(name) or "").lower() in ("false", "0"):
            options.refuse(name, f"the traffic would be allowed; {way_out}")
    # The address of ports stays, so that it is refused as in any stack.
    unused = [name for name in options.fields if name.startswith(_BRIDGE) and name != PORT_ADDRESS]
    if not unused:
        return network
    return with_key(network, ["driver_opts"], without_keys(network.fields["driver_opts"], *unused))


# --- a service in its networks ------------------------------------------------------------------

#: What a task cannot choose, and which does no harm unless something counts on it.
_CHOSEN: Final = ("ipv4_address", "ipv6_address", "interface_name")
#: Every network of a cluster leads out in the same way.
_ORDER: Final = ("priority", "gw_priority")
REFUSED_KEYS: Final = {
    "mac_address": "each task gets one of its own; remove it, or use network_mode: host",
    "link_local_ips": "each task gets addresses of its own; remove them, and use aliases:",
    "driver_opts": "a task's interface has no options; remove them, or use sysctls:",
}


def translate_attachments(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    def translated(name: str, service: YamlNode) -> YamlNode:
        reader = rewriting.reader(name, service)
        reader.refuse("mac_address", REFUSED_KEYS["mac_address"])
        for network, attachment in node_at(service, "networks").fields.items():
            _check_attachment(root, name, reader.child("networks").child(network), rewriting)
            plain = without_keys(attachment, *_CHOSEN, *_ORDER, *REFUSED_KEYS)
            service = with_key(service, ["networks", network], plain)
        if ports := node_at(service, "ports").items:
            service = with_key(service, ["ports"], list(map(_plain_port, ports)))
        return without_keys(service, "mac_address")

    return map_entries(root, "services", translated)


def _check_attachment(
    root: YamlNode, name: str, attachment: FieldReader, rewriting: Rewriting
) -> None:
    for key, reason in REFUSED_KEYS.items():
        attachment.refuse(key, reason)
    for key in _CHOSEN:
        if not (text := attachment.text(key)):
            continue
        if user := next(_users_of(root, text), None):
            takes_name = key != "interface_name" and not user.endswith((".dns", ".extra_hosts"))
            way_out = f"write {name} there" if takes_name else "remove it there"
            attachment.refuse(key, f"a task cannot choose this, but {user} counts on it; {way_out}")
        elif key == "ipv4_address":
            # A mounted file may name the address.
            _decide_once(rewriting, name, f"{name} is reached by its name, and not at {text}")


def _users_of(root: YamlNode, word: str) -> Iterator[str]:
    """The keys, as ``services.NAME.KEY``, whose values mention this address or interface."""
    mention = re.compile(rf"(?<![\w.]){re.escape(word)}(?!\w|\.\w)")
    for name, service in node_at(root, "services").fields.items():
        for key, value in service.fields.items():
            if key != "networks" and any(map(mention.search, _texts(value))):
                yield f"services.{name}.{key}"


def _texts(node: YamlNode) -> Iterator[str]:
    yield node.text
    for child in (*node.items, *node.fields.values()):
        yield from _texts(child)


def _plain_port(port: YamlNode) -> YamlNode:
    """Drop a port's ``app_protocol``, and also its ``mode`` if it has a host address.

    Compose ignores the mode, and only the default mode binds a port to its address.
    """
    has_address = node_at(port, "host_ip").text not in ("", "0.0.0.0", "::")  # noqa: S104 - compared
    return without_keys(port, "app_protocol", *(["mode"] if has_address else []))
