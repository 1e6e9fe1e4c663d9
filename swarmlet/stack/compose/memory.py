"""The label by which a stack remembers that its file is read as Compose reads it."""

from typing import Final

from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.nodes import map_entries, node_at, with_label
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping

_LABELS: Final = ("deploy", "labels")


def mark_services(root: YamlNode, _rewriting: Rewriting) -> YamlNode:
    def marked(_name: str, service: YamlNode) -> YamlNode:
        return with_label(service, _LABELS, AS_COMPOSE_LABEL, "true")

    return map_entries(root, "services", marked)


def is_rewritten(root: YamlNode) -> bool:
    """Whether a file is a result of the rewrite, as ``stack config`` prints it."""
    services = node_at(root, "services").fields.values()
    labels = (pairs_to_mapping(node_at(service, *_LABELS)) for service in services)
    return bool(services) and all(AS_COMPOSE_LABEL in pairs.fields for pairs in labels)
