"""Reads the fields of a stack's tree; errors are recorded, and reading continues. Pure."""

from collections.abc import Callable
from typing import Final, TypeVar

from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.notices import NoticeCause
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping
from swarmlet.stack.problems import Diagnostics, SourceLocation

T = TypeVar("T")

NAMESPACE_LABEL: Final = STACK_LABEL


def valid_fields(fields: dict[str, YamlNode]) -> dict[str, YamlNode]:
    return {key: node for key, node in fields.items() if not node.bad}


def standard_fields(node: YamlNode) -> dict[str, YamlNode]:
    """The valid fields of a mapping, without the user's own ``x-`` keys."""
    return {
        key: child for key, child in valid_fields(node.fields).items() if not key.startswith("x-")
    }


def omit_empty(fields: dict[str, Json]) -> dict[str, Json]:
    """A mapping without its unset values: None, empty lists and empty mappings."""
    return {
        key: value for key, value in fields.items() if value is not None and value not in ([], {})
    }


class FieldReader:
    """Reads the fields of one YAML mapping by key. ``path`` is the mapping's path, for messages."""

    def __init__(self, node: YamlNode | None, path: str, findings: Diagnostics) -> None:
        self.fields = {} if node is None or node.bad else valid_fields(node.fields)
        self.path = path
        self.findings = findings
        self._keys = node.keys if node is not None else {}

    def __contains__(self, key: str) -> bool:
        return key in self.fields

    def path_of(self, key: str) -> str:
        return f"{self.path}.{key}" if self.path else key

    def child(self, key: str) -> "FieldReader":
        """A reader for the mapping under ``key``; it is empty if the key is absent."""
        return FieldReader(self.fields.get(key), self.path_of(key), self.findings)

    def declared(self, key: str) -> frozenset[str]:
        """The keys of the mapping under ``key``, including those with errors."""
        node = self.fields.get(key)
        return frozenset(node.fields if node is not None else ())

    def mark(self, key: str) -> SourceLocation:
        """The position in the file at which to report an error about the field ``key``."""
        node = self.fields[key]
        larger = node.empty or isinstance(node.value, list | dict)
        return self._keys.get(key, node.mark) if larger else node.mark

    def items(self, key: str) -> list[tuple[YamlNode, str]]:
        """The valid items of the list under ``key``, with their paths; a scalar is one item."""
        node = self.fields.get(key)
        if node is None or node.empty:
            return []
        if not isinstance(node.value, list):
            return [(node, self.path_of(key))]
        return [(o, f"{self.path_of(key)}[{i}]") for i, o in enumerate(node.value) if not o.bad]

    def refuse(self, key: str, reason: str) -> None:
        """Report an error for a field, if the field is present."""
        if key in self.fields:
            self.findings.report(self.mark(key), self.path_of(key), reason)

    def warn(self, key: str, message: str, cause: NoticeCause = NoticeCause.OTHER) -> None:
        """Warn about a field, if the field is present."""
        if key in self.fields:
            self.findings.warn(self.mark(key), self.path_of(key), message, cause)

    def ignore(self, key: str, reason: str) -> None:
        """Warn that a field has no effect, if the field is present."""
        self.warn(key, f"has no effect: {reason}")

    def text(self, key: str) -> str | None:
        """The text of a scalar field as written; None if it is absent or null."""
        node = self.fields.get(key)
        return None if node is None or node.empty else node.text

    def flag(self, key: str) -> bool | None:
        node = self.fields.get(key)
        return None if node is None or node.empty else bool(node.value)

    def read(self, key: str, parse: Callable[[str], T]) -> T | None:
        """Parse a scalar field. If it is invalid, report an error and return None.

        An empty text, such as an empty variable leaves, counts as absent.
        """
        node = self.fields.get(key)
        if node is None or not node.text:
            return None
        return self.attempt(node.mark, self.path_of(key), lambda: parse(node.text))

    def attempt(self, mark: SourceLocation, path: str, read: Callable[[], T]) -> T | None:
        """Return ``read()``; on ValueError, record an error at location ``mark``, return None."""
        try:
            return read()
        except ValueError as exc:
            self.findings.report(mark, path, str(exc))
            return None

    def parse_strings(self, key: str, parse: Callable[[str], T | None]) -> list[T]:
        """Parse the strings of a list, or a single string. Reports and omits invalid ones."""
        return self.parse_items(key, lambda node: parse(node.text))

    def parse_items(self, key: str, parse: Callable[[YamlNode], T | None]) -> list[T]:
        """Parse the items of a list. Reports and omits invalid ones."""
        parsed = [
            self.attempt(node.mark, path, lambda node=node: parse(node))  # type: ignore[misc]
            for node, path in self.items(key)
        ]
        return [value for value in parsed if value is not None]

    def entries(self, key: str) -> dict[str, str | None]:
        """Read a mapping or a list of ``KEY=VALUE``; a key alone has the value None."""
        node = self.fields.get(key)
        if node is None:
            return {}
        mapping = pairs_to_mapping(node)
        for name, mark in mapping.keys.items():
            if not name.strip():
                self.findings.report(mark, self.path_of(key), "KEY=VALUE is wanted")
            elif "${" in name and mapping is node:
                message = "variables in a key are not filled in; write a list of KEY=VALUE"
                self.findings.warn(mark, self.path_of(key), message)
        return {k: None if v.empty else v.text for k, v in valid_fields(mapping.fields).items()}

    def pairs(self, key: str) -> dict[str, str]:
        """Read a mapping or a list of ``KEY=VALUE``; a key alone has the value ""."""
        return {name: value or "" for name, value in self.entries(key).items()}
