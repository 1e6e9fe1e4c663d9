"""Gives each service the names by which other containers find it under Compose."""

from collections import Counter
from collections.abc import Iterator

from swarmlet.model.basic_labels import LINKS
from swarmlet.model.compose_names import CONTAINER_NAME_LABEL
from swarmlet.model.dependencies import DependencyCondition
from swarmlet.model.naming import SLOT_TEMPLATE
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.template_expansion import is_template
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.nodes import (
    NodeValue,
    map_entries,
    node_at,
    with_key,
    with_label,
    without_keys,
)
from swarmlet.stack.compose.settings import with_default
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import names_to_mapping
from swarmlet.stack.problems import Diagnostics
from swarmlet.stack.reader import FieldReader
from swarmlet.stack.resources import DEFAULT_NETWORK, external_name

# --- names for everybody ------------------------------------------------------------------------


def add_aliases(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    def with_aliases(name: str, service: YamlNode) -> YamlNode:
        wanted = list(_container_names(f"{rewriting.facts.stack}-{name}", service))
        networks = _networks_of(service)
        for network in _overlays_of(root, service):
            aliases = dict.fromkeys([*_aliases_in(network, service), *wanted])
            aliases.pop(name, None)  # each service has its own name already
            if aliases:
                networks = with_key(networks, [network, "aliases"], [*aliases])
                service = with_key(service, ["networks"], networks)
        if not (chosen := node_at(service, "container_name")).blank:
            service = with_label(service, ["deploy", "labels"], CONTAINER_NAME_LABEL, chosen.text)
        return without_keys(service, "container_name")

    return map_entries(root, "services", with_aliases)


def _container_names(prefix: str, service: YamlNode) -> Iterator[str]:
    replicas = node_at(service, "deploy", "replicas").value or node_at(service, "scale").value
    container_name = node_at(service, "container_name")
    if not container_name.blank:
        yield container_name.text
    elif isinstance(replicas, int) and replicas > 1:
        yield f"{prefix}-{SLOT_TEMPLATE}"
    else:
        yield f"{prefix}-1"
    # A host name alone leads to the address of a task, which a proxy would keep after its move.
    hostname = node_at(service, "hostname")
    if not hostname.blank and not is_template(hostname.text):
        yield hostname.text


def _networks_of(service: YamlNode) -> YamlNode:
    """A service's ``networks`` as a mapping, with the default network if it names none."""
    networks = names_to_mapping(node_at(service, "networks"))
    return networks if networks.fields else with_key(networks, [DEFAULT_NETWORK], None)


def _overlays_of(root: YamlNode, service: YamlNode) -> list[str]:
    """The networks in which a service has names. A sidecar has those of its main service."""
    mode = node_at(service, "network_mode").text
    if mode == "none" or mode.startswith("service:"):
        return []
    networks = _networks_of(service).fields
    return [network for network in networks if _external_name(root, network) not in NODE_LOCAL]


def _external_name(root: YamlNode, network: str) -> str | None:
    reader = FieldReader(node_at(root, "networks", network), "", Diagnostics())
    return external_name(reader, network)


def _aliases_in(network: str, service: YamlNode) -> list[str]:
    return [alias.text for alias in node_at(service, "networks", network, "aliases").items]


# --- names for one service ----------------------------------------------------------------------


def translate_links(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    """Turn ``links`` and ``external_links`` into aliases that no other service resolves."""
    services = node_at(root, "services").fields
    stack = rewriting.facts.stack

    def with_links(name: str, service: YamlNode) -> YamlNode:
        reader = rewriting.reader(name, service)
        is_shared = any(_external_name(root, network) for network in _overlays_of(root, service))
        targets = _own_stack_first(root, stack, service) if is_shared else {}
        for link, path in reader.items("links"):
            target, _, alias = link.text.partition(":")
            if target not in services:
                hint = rewriting.findings.hint(target, services)
                reason = f"there is no service {target}, or its profile is off{hint}"
                rewriting.findings.report(link.mark, path, reason)
                continue
            aliases = (alias or target, f"{target}-1", f"{stack}-{target}-1")
            targets |= dict.fromkeys(aliases, f"{stack}_{target}")
            service = _with_dependency(service, target)
        for link, _ in reader.items("external_links"):
            target, _, alias = link.text.partition(":")
            targets[alias or target] = target
        if not is_shared:
            reader.warn("external_links", "they are reached only in an external network of both")
        service = without_keys(service, "links", "external_links")
        links = [f"{target}:{alias}" for alias, target in targets.items() if alias != target]
        return with_default(service, LINKS, links) if links else service

    return map_entries(root, "services", with_links)


def _own_stack_first(root: YamlNode, stack: str, client: YamlNode) -> dict[str, str]:
    """Map each name by which ``client`` reaches a service of its own stack to the full name.

    In an external network, a second stack from the same file has all of these names too.
    """
    pairs = {
        (alias, f"{stack}_{name}")
        for name, service in node_at(root, "services").fields.items()
        for network in set(_overlays_of(root, client)).intersection(_overlays_of(root, service))
        for alias in (name, *_aliases_in(network, service))
    }
    owners = Counter(alias for alias, _ in pairs)
    return {
        alias: target
        for alias, target in sorted(pairs)
        if owners[alias] == 1 and not LINKS.problem({LINKS.name: f"{target}:{alias}"})
    }


def _with_dependency(service: YamlNode, target: str) -> YamlNode:
    """Add the ``depends_on`` that a link to ``target`` implies, unless it is there."""
    depends_on = names_to_mapping(node_at(service, "depends_on"), "depends_on")
    if target in depends_on.fields:
        return service
    entry: NodeValue = {"condition": DependencyCondition.STARTED.value, "restart": True}
    return with_key(service, ["depends_on"], with_key(depends_on, [target], entry))
