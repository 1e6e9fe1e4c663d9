"""Placement constraints: ``node.labels.zone == east``.

Syntax and meaning are swarmkit's (manager/constraint): ``==`` and ``!=`` only, values compare
case-insensitively, a missing label has the value "". Unlike swarmkit an unknown key is refused when
it is written, not left to match nothing.
"""

import functools
import ipaddress
import re
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from swarmlet.model.naming import FORMER_LABELS
from swarmlet.model.objects import Node
from swarmlet.model.specs import Placement

_KEY: Final = re.compile(r"[a-z_][a-z0-9\-_.]+", re.IGNORECASE)
_VALUE: Final = re.compile(r"[a-z0-9:\-_\s.*()?+\[\]\\^$|/]+", re.IGNORECASE)
_NODE_LABEL: Final = "node.labels."
_ENGINE_LABEL: Final = "engine.labels."

#: Maps the kernel's name of an architecture to the name that Go and Docker use.
_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


class Constraint(msgspec.Struct, frozen=True):
    """One parsed expression. ``label`` is the label's key, "" for other keys."""

    key: str
    label: str
    equal: bool
    value: str

    def matches(self, node: Node) -> bool:
        if self.key == "node.ip":
            return _ip_matches(self.value, node.status.addr) == self.equal
        value = self.value.casefold()
        actual = _VALUES[self.key](node, self.label).casefold()
        if self.key == "node.platform.arch":
            value, actual = normalize_architecture(value), normalize_architecture(actual)
        if value != actual and self.key in FORMER_LABELS:
            former = node.spec.labels.get(FORMER_LABELS[self.key], "")
            return (value in former.casefold().split(",")) == self.equal
        return (value == actual) == self.equal


def normalize_architecture(name: str) -> str:
    """Docker's name for an architecture, such as ``amd64`` for ``x86_64``."""
    name = name.casefold()
    return _ARCHITECTURES.get(name, name)


def parse_constraint(expression: str) -> Constraint | str:
    """Parse a constraint. Returns swarmkit's error message if the expression is invalid."""
    key, operator, value = _split(expression)
    if not operator:
        return "constraint expected one operator from ==, !="
    if not _KEY.fullmatch(key) or not is_valid_key(key):
        return f"key '{key}' is invalid"
    if not _VALUE.fullmatch(value):
        return f"value '{value}' is invalid"
    normalized, label = _normalize_key(key)
    if normalized == "node.ip" and _network(value) is None:
        return f"value '{value}' is invalid: not an IP address or CIDR"
    return Constraint(key=normalized, label=label, equal=operator == "==", value=value)


def constraint_problems(expressions: Iterable[str]) -> list[str]:
    return [text for text in map(parse_constraint, expressions) if isinstance(text, str)]


def preference_warnings(placement: Placement) -> list[str]:
    """Warnings for spread preferences with an unknown key, which Docker accepts and ignores."""
    keys = [
        preference.spread.spread_descriptor
        for preference in placement.preferences
        if preference.spread
    ]
    return [
        f'Placement.Preferences: "{key}" has no effect: node.labels.NAME or engine.labels.NAME has'
        for key in keys
        if not is_valid_key(key)
    ]


def node_matches(expressions: tuple[str, ...], node: Node) -> bool:
    """Whether a node satisfies all constraints. No node satisfies an invalid one."""
    return all(
        not isinstance(constraint, str) and constraint.matches(node)
        for constraint in _parse_cached(expressions)
    )


@functools.lru_cache(maxsize=1024)
def _parse_cached(expressions: tuple[str, ...]) -> tuple[Constraint | str, ...]:
    """Parse constraints, with a cache: the tasks of a service share their expressions."""
    return tuple(map(parse_constraint, expressions))


def _split(expression: str) -> tuple[str, str, str]:
    for operator in ("==", "!="):
        key, separator, value = expression.partition(operator)
        if separator:
            return key.strip(), operator, value.strip()
    return expression, "", ""


def is_valid_key(key: str) -> bool:
    normalized, label = _normalize_key(key)
    return normalized in _VALUES and (bool(label) or not normalized.endswith("."))


def _normalize_key(key: str) -> tuple[str, str]:
    """Split a key into its lower-case part and the case-sensitive name of a label, if any."""
    normalized = key.casefold()
    for prefix in (_NODE_LABEL, _ENGINE_LABEL):
        if normalized.startswith(prefix):
            return prefix, key[len(prefix) :]
    return normalized, ""


def node_attribute(key: str, node: Node) -> str:
    """A node's value for a key such as ``node.labels.zone``; "" if it has none."""
    normalized, label = _normalize_key(key)
    return _VALUES[normalized](node, label) if normalized in _VALUES else ""


#: Reads a node's value for each key. The second argument is the name of a label.
_VALUES: Final[dict[str, Callable[[Node, str], str]]] = {
    "node.id": lambda node, _: node.id,
    "node.hostname": lambda node, _: node.hostname,
    "node.ip": lambda node, _: node.status.addr,
    "node.role": lambda node, _: node.role.value,
    "node.platform.os": lambda node, _: node.description.platform.os if node.description else "",
    "node.platform.arch": lambda node, _: (
        node.description.platform.architecture if node.description else ""
    ),
    _NODE_LABEL: lambda node, label: node.spec.labels.get(label, ""),
    _ENGINE_LABEL: lambda node, label: (
        node.description.engine_labels.get(label, "") if node.description else ""
    ),
}

#: The keys as a user writes them.
KEYS: Final = tuple(f"{key}NAME" if key.endswith(".") else key for key in _VALUES)


def _network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None


def _ip_matches(text: str, addr: str) -> bool:
    network = _network(text)
    try:
        return network is not None and ipaddress.ip_address(addr) in network
    except ValueError:
        return False
