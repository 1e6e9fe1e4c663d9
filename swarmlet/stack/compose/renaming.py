"""Renames the services and networks whose names a cluster cannot have: with dots, or too long."""

import hashlib
from collections.abc import Mapping
from typing import Final

from swarmlet.model.ids import MAX_NAME_LENGTH
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.nodes import map_entries, node_at, node_of, with_key
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import names_to_mapping
from swarmlet.stack.resources import DEFAULT_NETWORK

#: The digits of a hash that tell apart long names with the same beginning.
_DIGITS: Final = 6


def fit_service_name(stack: str, name: str) -> str:
    """The name that a service of a Compose file has in the stack. One that fits stays as it is."""
    name = _without_dots(name)
    room = MAX_NAME_LENGTH - len(f"{stack}_")
    kept = room - len("-") - _DIGITS
    # A stack's name that leaves room for nothing but the hash is refused later.
    if len(name) <= room or kept < 1:
        return name
    digest = hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()
    return f"{name[:kept]}-{digest[:_DIGITS]}"


def _without_dots(name: str) -> str:
    return name.replace(".", "-")


def rename_networks(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    def renamed(key: str, network: YamlNode) -> YamlNode:
        name = node_at(network, "name").text or f"{rewriting.facts.stack}_{key}"
        if "." not in name or node_at(network, "external").value:
            return network
        return with_key(network, ["name"], _without_dots(name))

    return map_entries(root, "networks", renamed)


def rename_services(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    """Rename the services whose names a cluster cannot have.

    Each keeps its old name as an alias, so its clients and its certificates need no change.
    """
    stack, services = rewriting.facts.stack, root.fields["services"]
    fitting = {name: fit_service_name(stack, name) for name in services.fields}
    new_names = {name: new for name, new in fitting.items() if new != name}
    if not new_names:
        return root
    owners: dict[str, str] = {}
    for name, new in fitting.items():
        other = owners.setdefault(new, name)
        if other != name:
            reason = f"{other} and {name} would both be called {new}; rename one"
            rewriting.findings.report(services.keys[name], f"services.{name}", reason)
    for name, new in sorted(new_names.items()):
        if new not in rewriting.facts.deployed:
            rewriting.decisions.append(f"{name} is the service {stack}_{new}, and answers to both")

    def renamed(name: str, service: YamlNode) -> YamlNode:
        service = _with_renamed_references(service, new_names)
        return _with_alias(service, name) if name in new_names else service

    root = map_entries(root, "services", renamed)
    return with_key(root, ["services"], _with_renamed_keys(root.fields["services"], new_names))


def _with_renamed_keys(mapping: YamlNode, new_names: Mapping[str, str]) -> YamlNode:
    fields = {new_names.get(key, key): child for key, child in mapping.fields.items()}
    keys = {new_names.get(key, key): mark for key, mark in mapping.keys.items()}
    return YamlNode(mapping.mark, fields, keys=keys)


def _with_renamed_references(service: YamlNode, new_names: Mapping[str, str]) -> YamlNode:
    def renamed(node: YamlNode) -> YamlNode:
        words = (new_names.get(word, word) for word in node.text.split(":"))
        return node_of(":".join(words), node.mark)

    if "depends_on" in service.fields:
        entries = names_to_mapping(service.fields["depends_on"], "depends_on")
        service = with_key(service, ["depends_on"], _with_renamed_keys(entries, new_names))
    if node_at(service, "network_mode").text.startswith("service:"):
        service = with_key(service, ["network_mode"], renamed(service.fields["network_mode"]))
    for key in ("links", "volumes_from"):
        if items := node_at(service, key).items:
            service = with_key(service, [key], list(map(renamed, items)))
    return service


def _with_alias(service: YamlNode, alias: str) -> YamlNode:
    if "network_mode" in service.fields:
        return service
    networks = names_to_mapping(node_at(service, "networks"))
    for network in networks.fields or [DEFAULT_NETWORK]:
        aliases = [*node_at(networks, network, "aliases").items, node_of(alias, service.mark)]
        networks = with_key(networks, [network, "aliases"], aliases)
    return with_key(service, ["networks"], networks)
