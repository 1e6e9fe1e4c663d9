"""Writes a Compose file's tree in the long forms, which scripts expect of ``config``. Pure."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from swarmlet.stack.compose.mount_items import long_form
from swarmlet.stack.compose.nodes import NodeValue, map_entries, node_at, with_key
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import names_to_mapping, pairs_to_mapping
from swarmlet.stack.project import absolute_path
from swarmlet.stack.resources import DEFAULT_NETWORK
from swarmlet.stack.values import parse_short_port, split_port_address


def with_long_forms(root: YamlNode) -> YamlNode:
    """Rewrite the keys of all services in their long syntax.

    What cannot be parsed, such as a port with a variable in it, stays as it is.
    """

    def spelled_out(_name: str, service: YamlNode) -> YamlNode:
        for key, convert in _LONG_FORMS.items():
            if node_at(service, key).value:
                with suppress(ValueError):
                    service = with_key(service, [key], convert(service.fields[key]))
        return service.with_value(dict(sorted(service.fields.items())))

    return map_entries(root, "services", spelled_out)


def _texts(pairs: YamlNode) -> NodeValue:
    fields = pairs_to_mapping(pairs).fields
    return {name: None if node.empty else node.text for name, node in sorted(fields.items())}


def _ports(ports: YamlNode) -> Iterator[NodeValue]:
    for item in ports.items:
        if item.fields:
            yield item
            continue
        address, text = split_port_address(item.text)
        for port in parse_short_port(text):
            fields = {
                "mode": port["PublishMode"],
                "host_ip": address.strip("[]"),
                "target": port["TargetPort"],
                "published": str(port["PublishedPort"] or ""),
                "protocol": port["Protocol"],
            }
            yield {key: value for key, value in fields.items() if value}


def _mount(item: YamlNode) -> YamlNode:
    if item.fields or "$" in item.text:  # the colon of ${DATA:-./data} separates nothing
        return item
    long = long_form(item)
    if node_at(long, "type").text == "bind":  # only the short form implies it
        return with_key(long, ["bind", "create_host_path"], value=True)
    return long


_LONG_FORMS: Final[dict[str, Callable[[YamlNode], NodeValue]]] = {
    "build": lambda node: node if node.fields else {"context": node},
    "depends_on": lambda node: names_to_mapping(node, "depends_on"),
    "environment": _texts,
    "labels": _texts,
    "networks": names_to_mapping,
    "ports": lambda node: list(_ports(node)),
    "volumes": lambda node: list(map(_mount, node.items)),
}


def with_absolute_contexts(root: YamlNode) -> YamlNode:
    """Make the folder of each build absolute, in a tree that has the long forms."""

    def resolved(_name: str, service: YamlNode) -> YamlNode:
        context = node_at(service, "build", "context")
        is_folder = {":", "$"}.isdisjoint(context.text)
        if "build" not in service.fields or not is_folder:
            return service
        folder = absolute_path(context.text, context.mark.source.folder)
        return with_key(service, ["build", "context"], folder)

    return map_entries(root, "services", resolved)


def with_defaults(root: YamlNode, project: str) -> YamlNode:
    """Add the default network and Dockerfile, and the full names of networks and volumes."""

    def completed(_name: str, service: YamlNode) -> YamlNode:
        build = node_at(service, "build").fields
        if build and build.keys().isdisjoint({"dockerfile", "dockerfile_inline"}):
            service = with_key(service, ["build", "dockerfile"], "Dockerfile")
        if node_at(service, "networks").value or node_at(service, "network_mode").value:
            return service
        return with_key(service, ["networks", DEFAULT_NETWORK], None)

    def named(key: str, entry: YamlNode) -> YamlNode:
        external = node_at(entry, "external")
        if "name" in entry.fields or external.fields:
            return entry
        is_external = external.text.lower() == "true"
        return with_key(entry, ["name"], key if is_external else f"{project}_{key}")

    root = map_entries(root, "services", completed)
    services = node_at(root, "services").fields.values()
    if any(DEFAULT_NETWORK in node_at(service, "networks").fields for service in services):
        place = ("networks", DEFAULT_NETWORK)
        root = with_key(root, place, node_at(root, *place))
    return map_entries(map_entries(root, "networks", named), "volumes", named)
