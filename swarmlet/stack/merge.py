"""Merges stack files: a later file adds to the earlier ones or overrides them. Pure.

The rules are those of the Compose Specification (13-merge.md): mappings are merged key by key,
lists grow, and items that stand for the same thing (a port, a mount, a secret) replace each other.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial, reduce
from typing import Final

from swarmlet.stack.load import OVERRIDE, RESET, YamlNode
from swarmlet.stack.problems import SourceLocation

#: Keys whose list is one value: an override replaces it, even with an empty list.
_REPLACED: Final = frozenset({"command", "entrypoint", "test"})
#: Keys for which a list of ``KEY=VALUE`` is equivalent to a mapping.
_PAIRS: Final = frozenset({"environment", "labels", "sysctls"})
#: Keys for which a list of names is equivalent to a mapping.
_NAME_LISTS: Final = frozenset({"networks", "depends_on"})

#: The key that maps host names to addresses; a name may have several.
HOSTS: Final = "extra_hosts"
#: The key of a network's address ranges; items with the same subnet are merged.
_RANGES: Final = "config"

#: Mappings whose keys are names that the user chose: a service may be called ``test``.
_USER_KEYED: Final = frozenset(
    {"services", "networks", "volumes", "secrets", "configs", "depends_on"}
)

#: Keys for which a single string is equivalent to a list.
_SCALAR_OR_LIST: Final = frozenset({"env_file", "label_file", "dns", "dns_search", "tmpfs"})


def merge_trees(roots: Iterable[YamlNode], key: str = "") -> YamlNode:
    """Merge trees, later over earlier ones. Every node keeps its source location.

    ``key`` is the key of the trees, if they are not whole files.
    """
    first, *others = roots
    result = _without_resets(first)
    for root in others:
        result = _merge(key, result, root)
    return result


def merge_documents(documents: Sequence[YamlNode]) -> YamlNode:
    """Merge the YAML documents of one file, keeping ``!reset`` tags for the merge of files."""
    return reduce(partial(_merge, ""), documents)


def _without_resets(node: YamlNode) -> YamlNode:
    if not isinstance(node.value, dict):
        return node
    fields = {
        key: _without_resets(child) for key, child in node.value.items() if child.tag != RESET
    }
    return YamlNode(node.mark, fields, keys={key: node.keys[key] for key in fields})


def _merge(key: str, base: YamlNode, override: YamlNode) -> YamlNode:
    if override.tag == OVERRIDE:
        return _without_resets(override)
    if key in _REPLACED:
        return override
    if override.empty or (override.blank and isinstance(base.value, list | dict)):
        return base
    base, override = _to_common_form(key, base, override)
    if isinstance(base.value, dict) and isinstance(override.value, dict):
        return _pairs(base, override) if key in _PAIRS else _fields(key, base, override)
    if isinstance(base.value, list) and isinstance(override.value, list):
        return override.with_value(_items(key, base.value, override.value))
    return override


def _to_common_form(key: str, base: YamlNode, override: YamlNode) -> tuple[YamlNode, YamlNode]:
    """Convert two nodes to the same form, for keys that have equivalent forms."""
    if key in _PAIRS:
        return pairs_to_mapping(base), pairs_to_mapping(override)
    if key in _SCALAR_OR_LIST:
        return _as_list(base), _as_list(override)
    if key == HOSTS:
        return _hosts_to_common_form(base, override)
    if key in _NAME_LISTS and not isinstance(base.value, list) & isinstance(override.value, list):
        return names_to_mapping(base, key), names_to_mapping(override, key)
    return base, override


def _items(key: str, base: list[YamlNode], override: list[YamlNode]) -> list[YamlNode]:
    """Merge two lists: append new items, and replace the items that have the same identity."""
    identity = _IDENTITY_KEYS.get(key, _text)
    by_identity: dict[object, list[YamlNode]] = {}
    for entry in override:
        by_identity.setdefault(identity(entry), []).append(entry)
    combined = []
    for entry in base:
        if (name := identity(entry)) not in by_identity:
            combined.append(entry)
            continue
        combined += [
            _merge("", entry, other) if key == _RANGES else other for other in by_identity[name]
        ]
        by_identity[name] = []
    return [*combined, *(entry for rest in by_identity.values() for entry in rest)]


def _pairs(base: YamlNode, override: YamlNode) -> YamlNode:
    """Merge variables or labels. An empty value overrides like any other."""
    fields = base.fields | override.fields
    keys = base.keys | override.keys
    retained = {name: node for name, node in fields.items() if node.tag != RESET}
    return YamlNode(override.mark, retained, keys={name: keys[name] for name in retained})


def _fields(key: str, base: YamlNode, override: YamlNode) -> YamlNode:
    drivers = [node.fields["driver"].text for node in (base, override) if "driver" in node.fields]
    if key == "logging" and len(set(drivers)) > 1:
        return override  # options of one driver mean nothing to another
    fields = dict(base.fields)
    for name, node in override.fields.items():
        inner = "" if key in _USER_KEYED else name
        if node.tag == RESET or (inner in _REPLACED and node.empty):
            fields.pop(name, None)
        else:
            fields[name] = (
                _merge(inner, fields[name], node) if name in fields else _without_resets(node)
            )
    keys = base.keys | override.keys
    return YamlNode(override.mark, fields, keys={name: keys[name] for name in fields})


def _hosts_to_common_form(base: YamlNode, override: YamlNode) -> tuple[YamlNode, YamlNode]:
    """Convert two ``extra_hosts`` to lists if one is a list, or if a name has several addresses."""
    has_duplicates = any(
        name in base.fields and base.fields[name].text != address.text
        for name, address in override.fields.items()
    )
    if isinstance(base.value, dict) and isinstance(override.value, dict) and not has_duplicates:
        return base, override
    return host_list(base), host_list(override)


def host_list(node: YamlNode) -> YamlNode:
    """``extra_hosts`` as a list of ``NAME:ADDRESS``, in Docker's order."""
    if not isinstance(node.value, dict):
        return node
    lines = []
    for name, addresses in sorted(node.value.items()):
        for address in addresses.items or [addresses]:
            text = f"{name}:{address.text}"
            lines.append(YamlNode(address.mark, text, text, bad=address.bad))
    return node.with_value(lines)


def _as_list(node: YamlNode) -> YamlNode:
    return node if isinstance(node.value, list) else YamlNode(node.mark, [node])


def pairs_to_mapping(node: YamlNode) -> YamlNode:
    """Convert a list of ``KEY=VALUE`` to a mapping; a key alone has the value None."""
    if not isinstance(node.value, list):
        return node
    fields, keys = {}, {}
    for entry in node.value:
        if entry.bad or entry.value == "" or isinstance(entry.value, list | dict):
            continue
        name, equals, value = entry.text.partition("=")
        fields[name] = YamlNode(
            entry.mark, value if equals else None, value, interpolated=entry.interpolated
        )
        keys[name] = entry.mark
    return YamlNode(node.mark, fields, keys=keys)


def names_to_mapping(node: YamlNode, key: str = "") -> YamlNode:
    """Convert a YAML list of names to a mapping, with the default values for ``key``."""
    if not isinstance(node.value, list):
        return node
    marks = {entry.text: entry.mark for entry in node.value if not entry.bad and entry.value != ""}
    return YamlNode(
        node.mark, {name: _default_entry(mark, key) for name, mark in marks.items()}, keys=marks
    )


def _default_entry(mark: SourceLocation, key: str) -> YamlNode:
    if key != "depends_on":
        return YamlNode(mark, None)
    started = YamlNode(mark, "service_started", "service_started")
    return YamlNode(mark, {"condition": started}, keys={"condition": mark})


# --- identities of list items -------------------------------------------------------------------


def _text(node: YamlNode) -> object:
    """The default identity of a list item: its text. Lists and mappings never match."""
    return id(node) if isinstance(node.value, list | dict) else node.text


def _port(node: YamlNode) -> object:
    """A port's identity: its published number and protocol, whatever the address.

    Ports without a published number are identified by their target.
    """
    if node.fields:
        fields = {key: child.text for key, child in node.fields.items()}
        published, target = fields.get("published", ""), fields.get("target", "")
        protocol = fields.get("protocol", "")
    else:
        ports, _, protocol = node.text.strip().partition("/")
        published, target = ["", *ports.split(":")][-2:]
    return published or f"any:{target}", protocol.lower() or "tcp"


def _subnet(node: YamlNode) -> object:
    return node.fields["subnet"].text if "subnet" in node.fields else id(node)


def _mount(node: YamlNode) -> object:
    """A mount's identity: its target path."""
    if node.fields:
        return node.fields["target"].text.rstrip("/") if "target" in node.fields else id(node)
    source, target, *_ = *node.text.split(":"), ""
    return (target if target.startswith("/") else source).rstrip("/")


def _file(node: YamlNode) -> object:
    """A secret's or config's identity: its target, without the default folder."""
    fields = {key: child.text for key, child in node.fields.items()}
    name = fields.get("target") or fields.get("source") or node.text
    return name.removeprefix("/run/secrets/").removeprefix("/")


_IDENTITY_KEYS: Final[dict[str, Callable[[YamlNode], object]]] = {
    _RANGES: _subnet,
    "ports": _port,
    "volumes": _mount,
    "devices": _mount,
    "tmpfs": lambda node: node.text.partition(":")[0],
    "secrets": _file,
    "configs": _file,
}
