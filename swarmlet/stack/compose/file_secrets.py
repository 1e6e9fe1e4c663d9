"""Gives secrets and configs with ``file:`` Compose's effect, which mounts the file as it is."""

import posixpath
from functools import partial
from typing import Final

from swarmlet.model.secret_files import CONFIGS_AT, SECRETS_AT
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.local_mounts import deployed_version
from swarmlet.stack.compose.mount_items import stable_key, with_entries, with_items
from swarmlet.stack.compose.nodes import NodeValue, map_entries, node_at, node_of
from swarmlet.stack.compose.paths import Found, words_for
from swarmlet.stack.load import YamlNode

_FOLDERS: Final = {"secrets": SECRETS_AT, "configs": CONFIGS_AT}


def declared_files(root: YamlNode) -> list[str]:
    """The ``file:`` of each secret and config that has one."""
    entries = (entry for key in _FOLDERS for entry in node_at(root, key).fields.values())
    return list(filter(None, (node_at(entry, "file").text for entry in entries)))


def pack_file_secrets(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    """Replace the services' secrets and configs that have ``file:`` with packed archives.

    The original declarations stay, since labels may name them. Unused ones are not created.
    """
    packed: dict[str, YamlNode] = {}
    rewritten = map_entries(root, "services", partial(_rewrite_service, root, rewriting, packed))
    return with_entries(rewritten, "secrets", packed)


def _rewrite_service(
    root: YamlNode, rewriting: Rewriting, packed: dict[str, YamlNode], name: str, service: YamlNode
) -> YamlNode:
    items: dict[str, list[YamlNode]] = {section: [] for section in _FOLDERS}
    for section, folder in _FOLDERS.items():
        for item, where in rewriting.reader(name, service).items(section):
            source = node_at(item, "source").text or item.text
            declared = node_at(root, section, source)
            key = stable_key(f"{section}/{source}", words_for(rewriting.facts.stack))
            declaration = _archive(key, declared, item, rewriting)
            if declaration is None:
                items[section].append(item)
                continue
            packed[key] = node_of(declaration, declared.fields["file"].mark)
            target = posixpath.join(folder, node_at(item, "target").text or source)
            reference: NodeValue = {
                "source": key,
                "target": posixpath.normpath(target),
                "unpack": True,
            }
            for option in sorted(item.fields.keys() & {"uid", "gid", "mode"}):
                message = "has no effect: as under Compose, the file keeps its own"
                rewriting.findings.warn(item.keys[option], f"{where}.{option}", message)
            items["secrets"].append(node_of(reference, item.mark))
    for section, rewritten in items.items():
        service = with_items(service, section, rewritten)
    return service


def _archive(key: str, declared: YamlNode, item: YamlNode, rewriting: Rewriting) -> NodeValue:
    """The declaration of the packed secret for a ``file:``; None if it stays a plain one."""
    path = node_at(declared, "file").text
    if node_at(declared, "external").value:
        return None
    found = rewriting.facts.secret_files.get(path)
    if found is None or "template_driver" in declared.fields or "unpack" in item.fields:
        return None
    if found is Found.MISSING:
        # A fresh checkout lacks the files with passwords. A new stack gets the usual error.
        deployed = deployed_version(rewriting.facts, key)
        remark = f"{path} is missing, so services keep the file that they have"
        if deployed is not None and remark not in rewriting.decisions:
            rewriting.decisions.append(remark)
        return deployed
    return {"pack": {"path": path}}
