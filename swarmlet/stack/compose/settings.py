"""Reads and writes swarmlet's own settings of a service, which a second file may have given."""

from typing import TypeVar

from swarmlet.model.labels import Label
from swarmlet.model.service_labels import PREFIX
from swarmlet.stack.compose.nodes import NodeValue, node_at, with_key
from swarmlet.stack.extensions import EXTENSION_KEY, convert_extensions
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostics
from swarmlet.stack.reader import FieldReader

_T = TypeVar("_T")


def written_labels(service: YamlNode) -> dict[str, str]:
    """The labels of a service and of its containers, however they are spelt."""
    # Mistakes are reported when the result of the rewrite is checked.
    reader = FieldReader(service, "", Diagnostics())
    deploy = reader.child("deploy")
    extension = convert_extensions(deploy)
    return reader.pairs("labels") | deploy.pairs("labels") | extension.service | extension.container


def with_default(service: YamlNode, label: Label[_T], value: NodeValue) -> YamlNode:
    """A service with this setting below ``x-swarmlet``, unless the user has given it."""
    if label.name in written_labels(service):
        return service
    path = ["deploy", EXTENSION_KEY, *label.name.removeprefix(PREFIX).split(".")]
    for depth in (2, 3):
        parent = node_at(service, *path[:depth])
        if not (parent.blank or isinstance(parent.value, dict)):
            return service  # the user's mistake must stay, to be reported
    return with_key(service, path, value)
