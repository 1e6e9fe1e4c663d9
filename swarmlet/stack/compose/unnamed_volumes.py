"""Names the volumes that Compose keeps with a container, and resolves ``volumes_from``."""

import posixpath
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from typing import Final

from swarmlet.stack.compose.facts import ComposeFacts, Rewriting
from swarmlet.stack.compose.mount_items import (
    MountItem,
    clean_path,
    long_form,
    mounts_of,
    stable_key,
    with_entries,
    with_items,
)
from swarmlet.stack.compose.nodes import node_at, node_of, with_key, without_keys
from swarmlet.stack.compose.volume_policy import is_global
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import names_to_mapping

_WORDS: Final = 60

#: As under Compose, each replica has a volume of its own.
_SLOT: Final = "{{.Task.Slot}}"


def name_volumes(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    """Give a name to each anonymous volume, and to each ``VOLUME`` of an image that has none."""
    volumes: dict[str, YamlNode] = {}
    anonymous: list[str] = []
    of_images: list[str] = []
    services = dict(_services(root))
    lent = {name for service in services.values() for name, _, _ in _lenders(service)}
    for name in _lenders_first(root, rewriting):
        service = _with_borrowed_mounts(services, rewriting, name)
        in_file = {mount.target for mount in mounts_of(service)}
        service = _with_image_volumes(name, service, rewriting.facts)
        items = []
        for mount in mounts_of(service):
            if mount.type != "volume" or mount.source:
                items.append(mount.node)
                continue
            key = _key(name, mount.target)
            # Those who borrow a volume need its name, and Compose lends the first replica's.
            slot = "1" if name in lent or is_global(service) else _SLOT
            volumes[key] = node_of({"name": _prefix(rewriting.facts, key) + slot}, mount.node.mark)
            items.append(with_key(long_form(mount.node), ["source"], key))
            if mount.target not in _named_targets(name, rewriting.facts):
                new = anonymous if mount.target in in_file else of_images
                new.append(f"{mount.target} of {name}")
        services[name] = with_items(service, "volumes", items)
    if anonymous:
        rewriting.decisions.append(f"anonymous volumes are kept: {', '.join(anonymous)}")
    if of_images:
        rewriting.decisions.append(f"volumes that images declare are kept: {', '.join(of_images)}")
    root = with_entries(root, "services", services)
    return with_entries(root, "volumes", volumes)


def _services(root: YamlNode) -> dict[str, YamlNode]:
    return node_at(root, "services").fields


def _key(service: str, target: str) -> str:
    return stable_key(f"{service}:{target}", _WORDS)


def _prefix(facts: ComposeFacts, key: str) -> str:
    return f"{facts.stack}_{key}-"


def _named_targets(name: str, facts: ComposeFacts) -> list[str]:
    """The paths at which a deployed service has volumes that this step has named."""
    spec = facts.deployed.get(name)
    mounts = spec.task_template.container.mounts if spec else ()
    return [
        target
        for mount in mounts
        if mount.source.startswith(_prefix(facts, _key(name, target := clean_path(mount.target))))
    ]


def _with_image_volumes(name: str, service: YamlNode, facts: ComposeFacts) -> YamlNode:
    declared = facts.image_volumes.get(name)
    if declared is None:
        # A registry that does not answer must not take a database's volume away.
        declared = _named_targets(name, facts)
    mounts = mounts_of(service)
    taken = {mount.target for mount in mounts}
    for key in ("tmpfs", "secrets", "configs"):
        node = node_at(service, key)
        for item in node.items or [node]:
            taken.add(clean_path(node_at(item, "target").text or item.text.partition(":")[0]))
    targets = {clean_path(posixpath.join("/", target)) for target in declared} - taken
    mark = node_at(service, "image").mark
    added = [node_of({"type": "volume", "target": target}, mark) for target in sorted(targets)]
    return with_items(service, "volumes", [*(mount.node for mount in mounts), *added])


# --- volumes_from -------------------------------------------------------------------------------


def _lenders(service: YamlNode) -> Iterator[tuple[str, str, YamlNode]]:
    """Yield the service's name, the mode and the YAML node of each item of ``volumes_from``."""
    for node in node_at(service, "volumes_from").items:
        name, _, mode = node.text.removeprefix("service:").partition(":")
        yield name, mode, node


def _lenders_first(root: YamlNode, rewriting: Rewriting) -> list[str]:
    services = _services(root)
    lenders = {
        name: [lender for lender, _, _ in _lenders(service) if lender in services]
        for name, service in services.items()
    }
    try:
        return list(TopologicalSorter(lenders).static_order())
    except CycleError as error:
        circle = error.args[1]
        reason = f"these services take each other's volumes: {', '.join(circle[1:])}"
        rewriting.reader(circle[0], services[circle[0]]).refuse("volumes_from", reason)
        return list(services)


def _with_borrowed_mounts(
    services: dict[str, YamlNode], rewriting: Rewriting, name: str
) -> YamlNode:
    service = services[name]
    items: dict[str, YamlNode] = {}
    for lender, mode, node in _lenders(service):
        if lender not in services or mode not in ("", "ro", "rw"):
            hint = rewriting.findings.hint(lender, services)
            reason = f"SERVICE[:ro] is wanted, with a service of this stack{hint}"
            if lender == "container":
                reason = "a container may be on another node; mount its volumes as external ones"
            rewriting.findings.report(node.mark, f"services.{name}.volumes_from", reason)
            continue
        for mount in mounts_of(services[lender]):
            if mount.type in ("volume", "bind"):
                items[mount.target] = _borrowed(mount, mode)
        service = _depending_on(service, lender)
    own = mounts_of(service)
    for mount in own:
        items.pop(mount.target, None)
    service = with_items(service, "volumes", [*items.values(), *(mount.node for mount in own)])
    return without_keys(service, "volumes_from")


def _borrowed(mount: MountItem, mode: str) -> YamlNode:
    item = mount.node
    if mount.type == "volume":
        # Only the lender's image fills an empty volume.
        item = with_key(long_form(item), ["volume", "nocopy"], value=True)
    if mode == "ro":
        item = with_key(long_form(item), ["read_only"], value=True)
    return item


def _depending_on(service: YamlNode, other: str) -> YamlNode:
    needed = names_to_mapping(node_at(service, "depends_on"), "depends_on")
    if other in needed.fields:
        return service
    needed = with_key(needed, [other], {"condition": "service_started"})
    return with_key(service, ["depends_on"], needed)
