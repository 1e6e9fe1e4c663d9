"""Writes a stack's tree as one stack file, with all files merged and variables expanded. Pure."""

from collections.abc import Iterator
from typing import Any, Final

import yaml
from yaml.events import (
    DocumentEndEvent,
    DocumentStartEvent,
    MappingEndEvent,
    MappingStartEvent,
    ScalarEvent,
    SequenceEndEvent,
    SequenceStartEvent,
    StreamEndEvent,
    StreamStartEvent,
)

from swarmlet.stack.extensions import ATOMIC, EXTENSION_KEY, resembles_extension
from swarmlet.stack.load import YamlNode, resolve_scalar

EmitterEvent = Any  # PyYAML has no types for its events


#: YAML 1.1, which many tools read: ``yes`` is true there, and ``22:22`` a number.
_YAML11: Final = yaml.resolver.Resolver()
_TEXT: Final = "tag:yaml.org,2002:str"


class _ComposeLayout(yaml.Dumper):  # type: ignore[misc]  # PyYAML has no types
    """Indents lists and prefers double quotes, for scripts that search Compose's output."""

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:  # noqa: FBT001, FBT002
        super().increase_indent(flow, indentless=False)

    def choose_scalar_style(self) -> str:
        return str(super().choose_scalar_style()).replace("'", '"')


def dump_stack(root: YamlNode, *, as_compose: bool = False) -> str:
    """The stack as YAML that other tools, in any folder, read as the same stack."""
    events = [
        StreamStartEvent(),
        DocumentStartEvent(explicit=False),
        *_events(_portable(root)),
        DocumentEndEvent(explicit=False),
        StreamEndEvent(),
    ]
    layout = _ComposeLayout if as_compose else yaml.Dumper
    return str(yaml.emit(events, Dumper=layout, width=4096, allow_unicode=True))


def _portable(root: YamlNode) -> YamlNode:
    """Remove the keys from a stack file that swarmlet ignores and Docker's tools would reject."""
    fields = {
        key: child
        for key, child in root.fields.items()
        if key != "name" and not resembles_extension(key)
    }
    if (settings := root.fields.get(EXTENSION_KEY)) and ATOMIC in settings.fields:
        fields[EXTENSION_KEY] = settings.with_value({ATOMIC: settings.fields[ATOMIC]})
    for section in ("volumes", "networks", "secrets", "configs"):
        if section in fields and fields[section].fields:
            entries = {name: _external(child) for name, child in fields[section].fields.items()}
            fields[section] = fields[section].with_value(entries)
    return root.with_value(fields)


def _external(node: YamlNode) -> YamlNode:
    """Reduce an external volume, network, secret or config to ``external`` and ``name``."""
    if "external" not in node.fields or not node.fields["external"].value:
        return node
    return node.with_value({k: v for k, v in node.fields.items() if k in ("external", "name")})


def _events(node: YamlNode) -> Iterator[EmitterEvent]:
    if isinstance(node.value, dict):
        yield MappingStartEvent(None, None, implicit=True, flow_style=not node.value)
        for key, child in node.value.items():
            yield _text(key)
            yield from _events(child)
        yield MappingEndEvent()
    elif isinstance(node.value, list):
        yield SequenceStartEvent(None, None, implicit=True, flow_style=not node.value)
        for child in node.value:
            yield from _events(child)
        yield SequenceEndEvent()
    elif isinstance(node.value, str):
        yield _text(node.value.replace("$", "$$"))
    else:  # as it was written: 1.10 is another text than 1.1
        yield _scalar(node.text, plain=True)


def _text(text: str) -> EmitterEvent:
    """A YAML event for a string, quoted if it would otherwise be read as another type."""
    is_plain = isinstance(resolve_scalar(text), str)
    yaml11_tag = _YAML11.resolve(yaml.ScalarNode, text, (True, False))
    return _scalar(text, plain=is_plain and yaml11_tag == _TEXT)


def _scalar(text: str, *, plain: bool) -> EmitterEvent:
    """A YAML event for a scalar; unquoted if ``plain`` is set and YAML allows it."""
    return ScalarEvent(None, None, (plain, True), text)
