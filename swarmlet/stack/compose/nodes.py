"""Builds changed copies of a stack's tree. Aliases share nodes, so none is changed in place."""

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

from swarmlet.stack.load import YamlNode, YamlScalar
from swarmlet.stack.merge import pairs_to_mapping
from swarmlet.stack.problems import SourceLocation

#: A value to put into a tree: plain data, with nodes of the user's file anywhere in it.
NodeValue: TypeAlias = "YamlScalar | YamlNode | Sequence[NodeValue] | Mapping[str, NodeValue]"


def node_of(value: NodeValue, mark: SourceLocation) -> YamlNode:
    """Build a YAML node from a value.

    Errors in its new parts are reported at ``mark``, so pass the position of what caused them.
    """
    match value:
        case YamlNode():
            return value
        case None:
            return YamlNode(mark, None, "null")
        case bool():
            return YamlNode(mark, value, str(value).lower())
        case str() | int() | float():
            return YamlNode(mark, value, str(value))
        case Mapping():
            fields = {key: node_of(child, mark) for key, child in value.items()}
            return YamlNode(mark, fields, keys=dict.fromkeys(fields, mark))
        case _:
            return YamlNode(mark, [node_of(child, mark) for child in value])


def node_at(node: YamlNode, *path: str) -> YamlNode:
    """The node below these keys; an empty one if a key is missing."""
    for key in path:
        node = node.fields.get(key) or YamlNode(node.mark, None)
    return node


def with_key(
    node: YamlNode, path: Sequence[str], value: NodeValue, mark: SourceLocation | None = None
) -> YamlNode:
    """A mapping with ``value`` below the keys of ``path``, which are added if they are missing.

    Without a ``mark``, the value is shown at the one that it replaces, or at its mapping.
    """
    key, *rest = path
    old = node_at(node, key)
    child = with_key(old, rest, value, mark) if rest else node_of(value, mark or old.mark)
    keys = {key: child.mark} | node.keys
    return YamlNode(node.mark, node.fields | {key: child}, keys=keys)


def without_keys(node: YamlNode, *unwanted: str) -> YamlNode:
    """A mapping without these keys. Any other node is returned as it is."""
    if not node.fields:
        return node
    fields = {key: child for key, child in node.fields.items() if key not in unwanted}
    return YamlNode(node.mark, fields, keys={key: node.keys[key] for key in fields})


def with_label(
    owner: YamlNode, path: Sequence[str], name: str, text: str, mark: SourceLocation | None = None
) -> YamlNode:
    """Set one entry of the pairs at ``path``, such as ``deploy.labels``, in either notation."""
    pairs = pairs_to_mapping(node_at(owner, *path))
    return with_key(owner, path, with_key(pairs, [name], text, mark))


def map_entries(
    root: YamlNode, section: str, change: Callable[[str, YamlNode], YamlNode]
) -> YamlNode:
    """A tree with ``change(name, entry)`` for each entry of a section, such as ``services``."""
    entries = node_at(root, section)
    if not entries.fields:
        return root
    changed = {name: change(name, entry) for name, entry in entries.fields.items()}
    return with_key(root, [section], entries.with_value(changed))
