"""Renames the services and networks whose names have dots, which a cluster's names cannot have."""

from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.nodes import map_entries, node_at, node_of, with_key
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import names_to_mapping
from swarmlet.stack.resources import DEFAULT_NETWORK


def without_dots(name: str) -> str:
    """The name that a service or a network of a Compose file has in the stack."""
    return name.replace(".", "-")


def rename_networks(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    def renamed(key: str, network: YamlNode) -> YamlNode:
        name = node_at(network, "name").text or f"{rewriting.facts.stack}_{key}"
        if "." not in name or node_at(network, "external").value:
            return network
        return with_key(network, ["name"], without_dots(name))

    return map_entries(root, "networks", renamed)


def rename_services(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    """Each keeps its name as an alias, so its clients and its certificates need no change."""
    services = root.fields["services"]
    dotted = {name for name in services.fields if "." in name}
    if not dotted:
        return root
    owners: dict[str, str] = {}
    for name in services.fields:
        other = owners.setdefault(without_dots(name), name)
        if other != name:
            reason = f"{other} and {name} would both be called {without_dots(name)}; rename one"
            rewriting.findings.report(services.keys[name], f"services.{name}", reason)
    for name in sorted(dotted):
        if without_dots(name) not in rewriting.facts.deployed:
            service = f"{rewriting.facts.stack}_{without_dots(name)}"
            rewriting.decisions.append(f"{name} is the service {service}, and answers to both")

    def renamed(name: str, service: YamlNode) -> YamlNode:
        service = _with_renamed_references(service, dotted)
        return _with_alias(service, name) if name in dotted else service

    root = map_entries(root, "services", renamed)
    return with_key(root, ["services"], _with_renamed_keys(root.fields["services"]))


def _with_renamed_keys(mapping: YamlNode) -> YamlNode:
    fields = {without_dots(key): child for key, child in mapping.fields.items()}
    keys = {without_dots(key): mark for key, mark in mapping.keys.items()}
    return YamlNode(mapping.mark, fields, keys=keys)


def _with_renamed_references(service: YamlNode, dotted: set[str]) -> YamlNode:
    def renamed(node: YamlNode) -> YamlNode:
        words = (without_dots(word) if word in dotted else word for word in node.text.split(":"))
        return node_of(":".join(words), node.mark)

    if "depends_on" in service.fields:
        entries = names_to_mapping(service.fields["depends_on"], "depends_on")
        service = with_key(service, ["depends_on"], _with_renamed_keys(entries))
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
