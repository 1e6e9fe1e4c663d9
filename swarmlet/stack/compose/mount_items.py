"""Reads the items of a service's ``volumes:`` in either form, and writes them in the long one."""

import hashlib
import posixpath
import re
from collections.abc import Sequence
from typing import NamedTuple

from swarmlet.stack.compose.nodes import NodeValue, node_at, node_of, with_key
from swarmlet.stack.load import YamlNode
from swarmlet.stack.spec_parts import parse_short_mount


class MountItem(NamedTuple):
    """One item of ``volumes:``. ``type`` is "" for an invalid one, which is reported later."""

    node: YamlNode
    type: str = ""
    source: str = ""
    target: str = ""
    is_read_only: bool = False


def mounts_of(service: YamlNode) -> list[MountItem]:
    return [_read(node) for node in node_at(service, "volumes").items]


def _read(node: YamlNode) -> MountItem:
    try:
        long = long_form(node)
    except ValueError:
        return MountItem(node)
    return MountItem(
        node,
        type=node_at(long, "type").text or "volume",
        source=node_at(long, "source").text,
        target=clean_path(node_at(long, "target").text),
        is_read_only=node_at(long, "read_only").text.lower() == "true",
    )


def clean_path(path: str) -> str:
    return posixpath.normpath(re.sub("^/+", "/", path))


def long_form(node: YamlNode) -> YamlNode:
    """An item as a mapping. Raises ValueError."""
    if node.fields:
        return node
    fields = parse_short_mount(node.text)
    long = node_of({k: fields[k] for k in ("type", "source", "target") if k in fields}, node.mark)
    if fields.get("readonly") == "true":
        long = with_key(long, ["read_only"], value=True)
    if "volume-nocopy" in fields:
        long = with_key(long, ["volume", "nocopy"], value=True)
    if "bind-propagation" in fields:
        long = with_key(long, ["bind", "propagation"], fields["bind-propagation"])
    return long


def volume_item(
    cause: MountItem, key: str, target: str, *, subpath: str = "", nocopy: bool = True
) -> YamlNode:
    """Build a volume mount with the read-only flag and the line number of ``cause``."""
    item: dict[str, NodeValue] = {"type": "volume", "source": key, "target": target}
    if cause.is_read_only:
        item["read_only"] = True
    options: dict[str, NodeValue] = {}
    if nocopy:
        options["nocopy"] = True
    if subpath:
        options["subpath"] = subpath
    if options:
        item["volume"] = options
    return node_of(item, cause.node.mark)


def with_items(service: YamlNode, key: str, items: Sequence[YamlNode]) -> YamlNode:
    """A service with this list under ``key``. It gets no empty list that it did not have."""
    if not items and key not in service.fields:
        return service
    return with_key(service, [key], items)


def with_entries(root: YamlNode, section: str, entries: dict[str, YamlNode]) -> YamlNode:
    """A tree with more entries in a section, such as ``volumes``."""
    if not entries:
        return root
    old = node_at(root, section)
    keys = {key: entry.mark for key, entry in entries.items()} | old.keys
    return with_key(root, [section], YamlNode(old.mark, old.fields | entries, keys=keys))


def bound_device(volume: YamlNode) -> YamlNode | None:
    """The ``device`` of a declared volume that is only another name for a folder."""
    options = node_at(volume, "driver_opts")
    is_bound = not {"bind", "rbind"}.isdisjoint(node_at(options, "o").text.split(","))
    if is_bound and node_at(volume, "driver").text in ("", "local"):
        return options.fields.get("device")
    return None


def path_of(mount: MountItem, root: YamlNode) -> str:
    """The absolute path that a mount leads to; "" for a mount of anything else."""
    if mount.type == "bind":
        return clean_path(mount.source)
    if device := bound_device(node_at(root, "volumes", mount.source)):
        subpath = node_at(mount.node, "volume", "subpath").text
        return clean_path(posixpath.join(device.text, subpath))
    return ""


def paths_in(root: YamlNode) -> set[str]:
    """The absolute paths that a stack's services mount."""
    services = node_at(root, "services").fields.values()
    return {path_of(mount, root) for each in services for mount in mounts_of(each)} - {""}


def stable_key(text: str, length: int) -> str:
    """Derive a short name from a text: its last ``length`` characters at most, and a hash.

    The cluster knows volumes by these names, so the result for a text must never change.
    """
    words = "-".join(re.findall("[a-zA-Z0-9]+", text))
    last_words = words[max(len(words) - length, 0) :]
    digest = hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()[:6]
    return f"{last_words}-{digest}".lstrip("-")
