"""Turns ``post_start`` and ``pre_stop`` into the labels by which a node runs them."""

from typing import Final

import msgspec

from swarmlet.model.hooks import POST_START, PRE_STOP, Hook
from swarmlet.stack.compose.commands import split_as_compose
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.nodes import map_entries, node_at, with_label, without_keys
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostics

_LABELS: Final = {"post_start": POST_START, "pre_stop": PRE_STOP}


def translate_hooks(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    def translated(name: str, service: YamlNode) -> YamlNode:
        for key, label in _LABELS.items():
            written = node_at(service, key)
            read = [
                _read_hook(item, f"services.{name}.{key}[{index}]", rewriting.findings)
                for index, item in enumerate(written.items)
            ]
            if hooks := list(filter(None, read)):
                text = msgspec.json.encode(hooks).decode()
                service = with_label(service, ["labels"], label.name, text, written.mark)
        return without_keys(service, *_LABELS)

    return map_entries(root, "services", translated)


def _read_hook(item: YamlNode, where: str, findings: Diagnostics) -> Hook | None:
    """Parse one hook.

    If it is invalid, the error is added to ``findings``; without a usable command, the result is
    None.
    """
    if (privileged := node_at(item, "privileged")).value:
        message = "a hook has its service's privileges; remove it, and give the service cap_add:"
        findings.report(privileged.mark, f"{where}.privileged", message)
    command = node_at(item, "command")
    try:
        words = [word.text for word in command.items] or split_as_compose(command.text)
    except ValueError as error:
        findings.report(command.mark, f"{where}.command", str(error))
        return None
    if not words:
        findings.report(command.mark, f"{where}.command", "a command is wanted")
        return None
    return Hook(tuple(words), _text_at(item, "user"), _text_at(item, "working_dir"))


def _text_at(item: YamlNode, key: str) -> str:
    node = node_at(item, key)
    return "" if node.blank else node.text
