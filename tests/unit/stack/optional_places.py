"""Generates each optional key and list item of the stack schema, in a small valid stack."""

import copy
from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.model.json_types import Json
from swarmlet.stack.schema import load_schema

KeyPath = tuple[str | int, ...]

_BASE = {
    "services": {"web": {"image": "a"}, "it": {"image": "a"}},
    "volumes": {"it": {}},
    "networks": {"it": {}},
    "secrets": {"it": {"environment": "DATA"}},
    "configs": {"it": {"file": "/dev/null"}},
}
#: Uses the top-level declarations, so that they become part of the stack.
_USER = {"volumes": ["it:/mounted"], "networks": ["it"], "secrets": ["it"], "configs": ["it"]}

#: What a mapping needs to be valid, by the key that leads to it or to its list.
_NEEDED = {
    "ports": {"target": 80},
    "volumes": {"type": "volume", "target": "/data"},
    "secrets": {"source": "it"},
    "configs": {"source": "it"},
    "devices": {"source": "/dev/fuse"},
    "gpus": {"capabilities": ["gpu"], "driver": "nvidia"},
    "preferences": {"spread": "node.labels.zone"},
    "generic_resources": {"discrete_resource_spec": {"kind": "disk", "value": 1}},
    "ulimits": {"soft": 1, "hard": 1},
    "depends_on": {"condition": "service_started"},
    "config": {"subnet": "10.9.0.0/24"},
}
_MOUNTS = {"bind": {"type": "bind", "source": "/srv"}, "tmpfs": {"type": "tmpfs"}}


class OptionalPlace(NamedTuple):
    """The path of an optional key or list item, and a stack that contains its parents."""

    path: KeyPath
    document: Json

    @property
    def name(self) -> str:
        """The path, joined with dots."""
        return ".".join(map(str, self.path))

    def having(self, value: Json) -> Json:
        """The stack with ``value`` at this path."""
        return _put(self.document, self.path, value)

    def without(self) -> Json:
        """The stack without this key or item."""
        document = self.having(None)
        del _get(document, self.path[:-1])[self.path[-1]]
        return document


def optional_places() -> Iterator[OptionalPlace]:
    """Yield every optional key, ignored or refused key, and list item of the schema."""
    return _places(load_schema(), (), _put(_BASE, ("services", "it"), {"image": "a"} | _USER))


def _places(schema: Json, path: KeyPath, document: Json) -> Iterator[OptionalPlace]:
    if "items" in schema:
        with_list = _put(document, path, [])
        yield OptionalPlace((*path, 0), with_list)
        yield from _places(schema["items"], (*path, 0), with_list)
    children = {key: {} for key in (*schema.get("x-unused", ()), *schema.get("x-never", ()))}
    children |= schema.get("properties", {})
    is_declared = not path or (len(path) <= 2 and path[0] in _BASE)
    if path[2:] == ("pack",):  # it stands in place of the other source
        document = _put(document, path[:-1], {"pack": {"path": "/dev/null"}})
    elif not is_declared and (children or _has_names(schema)):
        document = _put(document, path, _needed(path))
    for key, child in children.items():
        inner = document
        if path[2:] == ("volumes", 0) and key in _MOUNTS:
            inner = _put(document, path, _needed(path) | _MOUNTS[key])
        if key not in schema.get("required", ()):
            yield OptionalPlace((*path, key), inner)
        yield from _places(child, (*path, key), inner)
    if _has_names(schema):
        name = {"services": "web", "ulimits": "nofile"}.get(str(path[-1]), "it")
        if len(path) > 1 or path[0] in ("volumes", "networks"):
            yield OptionalPlace((*path, name), document)
        yield from _places(schema["additionalProperties"], (*path, name), document)


def _has_names(schema: Json) -> bool:
    return isinstance(schema.get("additionalProperties"), dict)


def _needed(path: KeyPath) -> Json:
    if path[-1] == "discrete_resource_spec":
        return _NEEDED["generic_resources"]["discrete_resource_spec"]
    return _NEEDED.get(
        "gpus" if path[-3:-1] == ("reservations", "devices") else ("", *path)[-2], {}
    )


def _get(document: Json, path: KeyPath) -> Json:
    for step in path:
        document = document[step] if isinstance(document, list) else document.get(step)
    return document


def _put(document: Json, path: KeyPath, value: Json) -> Json:
    document = copy.deepcopy(document)
    parent = _get(document, path[:-1])
    if isinstance(parent, list):
        parent[:] = [value]
    else:
        parent[path[-1]] = copy.deepcopy(value)
    return document
