"""Ties services to the node whose absolute paths they write to, by adding anchor volumes."""

from collections.abc import Collection
from functools import partial
from pathlib import PurePosixPath
from typing import Final

from swarmlet.model.system_paths import is_system_path, is_within
from swarmlet.model.volumes.anchors import FOLDER_LABEL, Anchor, anchor_of, is_anchor
from swarmlet.stack.compose.facts import ComposeFacts, Rewriting
from swarmlet.stack.compose.mount_items import (
    MountItem,
    long_form,
    mounts_of,
    path_of,
    volume_item,
    with_entries,
    with_items,
)
from swarmlet.stack.compose.nodes import map_entries, node_at, node_of, with_key
from swarmlet.stack.compose.volume_policy import is_global
from swarmlet.stack.load import YamlNode

#: A folder that is made below these would stand where a device or a program's socket belongs.
_NEVER_CREATED: Final = ("/dev", "/proc", "/sys")

#: Programs meet in folders below these, which are empty after each boot.
_MEETING_PLACES: Final = ("/run", "/var/run", "/dev/shm")  # noqa: S108


def anchor_host_folders(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    facts = rewriting.facts
    folders = _anchored_folders(root, facts)
    volumes: dict[str, YamlNode] = {}
    rewrite = partial(_rewrite_service, root, rewriting, folders, volumes)
    rewritten = with_entries(map_entries(root, "services", rewrite), "volumes", volumes)
    for folder in folders:
        if (key := anchor_of(folder).key) in volumes and not _is_mounted_unlabelled(key, facts):
            label = ["volumes", key, "labels", FOLDER_LABEL]
            rewritten = with_key(rewritten, label, folder)
    new = [folder for folder in folders if not _has_anchor(folder, facts)]
    if new:
        rewriting.decisions.append(
            "services stay with these folders of a node, which get no files from here, "
            f"no backups, and are never moved: {', '.join(new)}"
        )
    return rewritten


def is_node_folder(path: str, facts: ComposeFacts) -> bool:
    """Whether an absolute path means a folder on the nodes, and not on this machine.

    That holds for system paths, and for paths that the stack has used there before.
    """
    mounts = (m for spec in facts.deployed.values() for m in spec.task_template.container.mounts)
    is_bound = any(mount.type == "bind" and mount.source == path for mount in mounts)
    above = (path, *map(str, PurePosixPath(path).parents))
    return is_bound or not _holds_data(path) or any(_has_anchor(each, facts) for each in above)


def _anchored_folders(root: YamlNode, facts: ComposeFacts) -> list[str]:
    """The host paths that tie services to a node, because they hold data or are shared."""
    uses = [
        (name, path, mount)
        for name, service in node_at(root, "services").fields.items()
        for mount in mounts_of(service)
        if (path := path_of(mount, root)).startswith("/") and not is_global(service)
    ]
    folders = set()
    for name, path, mount in uses:
        is_shared = any(other != name and _overlap(path, theirs) for other, theirs, _ in uses)
        if not mount.is_read_only and (
            _holds_data(path) or (is_shared and _is_meeting_place(path))
        ):
            folders.add(path)
        # The data stays where it is, although the file now only reads it, or mounts a part of it.
        above = (path, *map(str, PurePosixPath(path).parents))
        folders.update(folder for folder in above if _has_anchor(folder, facts))
    return sorted(folders)


def _holds_data(path: str) -> bool:
    return not is_system_path(path) and not _is_socket(path)


def _is_meeting_place(path: str) -> bool:
    is_below = any(path.startswith(f"{place}/") for place in _MEETING_PLACES)
    is_the_machines = PurePosixPath(path).name in ("dbus", "udev", "systemd", "docker")
    return is_below and not is_the_machines and not _is_socket(path)


def _is_socket(path: str) -> bool:
    return path.endswith((".sock", "socket"))


def _overlap(first: str, second: str) -> bool:
    """Whether one path lies in the other, and the outer one is not a system path like ``/var``."""
    outer, inner = sorted((first, second))
    return is_within(inner, outer) and (_holds_data(outer) or _is_meeting_place(outer))


def _has_anchor(folder: str, facts: ComposeFacts) -> bool:
    anchor = anchor_of(folder)
    is_mounted = any(anchor in _deployed_anchors(name, facts) for name in facts.deployed)
    return is_mounted or f"{facts.stack}_{anchor.key}" in facts.volumes


def _is_mounted_unlabelled(key: str, facts: ComposeFacts) -> bool:
    """Whether a service has this anchor without its label. To add that would restart it."""
    mounts = (m for spec in facts.deployed.values() for m in spec.task_template.container.mounts)
    return any(
        mount.source == f"{facts.stack}_{key}"
        and FOLDER_LABEL not in (mount.volume_options.labels if mount.volume_options else ())
        for mount in mounts
    )


def _deployed_anchors(name: str, facts: ComposeFacts) -> list[Anchor]:
    spec = facts.deployed.get(name)
    return [
        Anchor(mount.source.removeprefix(f"{facts.stack}_"), mount.target)
        for mount in (spec.task_template.container.mounts if spec else ())
        if mount.type == "volume" and is_anchor(mount.source)
    ]


def _rewrite_service(
    root: YamlNode,
    rewriting: Rewriting,
    folders: Collection[str],
    volumes: dict[str, YamlNode],
    name: str,
    service: YamlNode,
) -> YamlNode:
    mounts = mounts_of(service)
    anchors: dict[Anchor, MountItem] = {}
    for index, mount in enumerate(mounts):
        path = path_of(mount, root)
        if not path.startswith("/") or is_global(service):
            continue
        shared = [folder for folder in folders if _overlap(path, folder)]
        anchors |= dict.fromkeys(map(anchor_of, shared), mount)
        is_new = name not in rewriting.facts.deployed and path not in rewriting.facts.paths.mounted
        if is_new and _holds_data(path):
            _warn_of_surprise(rewriting, f"services.{name}.volumes[{index}]", mount, path, shared)
    if anchors:
        # If the file now names a wider folder, the former anchor leads to the node with the data.
        anchors = dict.fromkeys(_deployed_anchors(name, rewriting.facts), mounts[0]) | anchors
    items = [_creating_folder(mount) for mount in mounts]
    for anchor, cause in sorted(anchors.items()):
        if all(mount.target != anchor.target for mount in mounts):
            volumes.setdefault(anchor.key, node_of({}, cause.node.mark))
            items.append(volume_item(cause._replace(is_read_only=True), *anchor))
    return with_items(service, "volumes", items)


def _warn_of_surprise(
    rewriting: Rewriting, where: str, mount: MountItem, path: str, shared: Collection[str]
) -> None:
    folder = rewriting.facts.paths.folder
    if folder != "/" and is_within(path, folder):
        relative = f".{path.removeprefix(folder)}"
        message = f"{path} is a path of the nodes; to send it from here, write {relative}"
    elif not shared:
        message = (
            f"each node has its own {path}; if only one has the files, "
            "keep the service there with a constraint"
        )
    else:
        return
    rewriting.findings.warn(mount.node.mark, where, message)


def _creating_folder(mount: MountItem) -> YamlNode:
    """A bind mount whose folder is created if it is missing, unless the file says otherwise."""
    if mount.type != "bind" or _is_socket(mount.source):
        return mount.node
    if any(is_within(mount.source, folder) for folder in _NEVER_CREATED):
        if not _is_meeting_place(mount.source):
            return mount.node
    is_implied = not mount.node.fields or "bind" in mount.node.fields
    if not is_implied or "create_host_path" in node_at(mount.node, "bind").fields:
        return mount.node
    return with_key(long_form(mount.node), ["bind", "create_host_path"], value=True)
