"""Paths in a stack's tree, made absolute: each is meant from the folder of its file."""

import posixpath
from typing import Final

from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostics

#: How the source of a mount begins that is a path, and meant from somewhere.
_RELATIVE: Final = (".", "~")


def resolve_paths(root: YamlNode, findings: Diagnostics) -> YamlNode:
    """The tree with whole paths for bind mounts, and for the data of secrets and configs."""
    fields = dict(root.fields)
    for key in ("secrets", "configs"):
        if key in fields:
            files = {name: _file(entry) for name, entry in fields[key].fields.items()}
            fields[key] = _with(fields[key], files)
    if "volumes" in fields:
        volumes = {
            name: _device(volume, f"volumes.{name}.driver_opts.device", findings)
            for name, volume in fields["volumes"].fields.items()
        }
        fields["volumes"] = _with(fields["volumes"], volumes)
    if "services" in fields:
        services = {
            name: _mounts(service, f"services.{name}.volumes", findings)
            for name, service in fields["services"].fields.items()
        }
        fields["services"] = _with(fields["services"], services)
    return root.with_value(fields)


def _with(node: YamlNode, fields: dict[str, YamlNode]) -> YamlNode:
    """A mapping with these fields; what is no mapping stays as it is, for who judges it."""
    return node.with_value(fields) if isinstance(node.value, dict) else node


def _file(entry: YamlNode) -> YamlNode:
    """A secret or config."""
    if "file" not in entry.fields or not entry.fields["file"].text:
        return entry
    return entry.with_value({**entry.fields, "file": _rebase(entry.fields["file"])})


def _rebase(node: YamlNode) -> YamlNode:
    path = _absolute_path(node.text, node.mark.source.folder)
    return YamlNode(node.mark, path, path)


def _absolute_path(path: str, folder: str) -> str:
    return posixpath.normpath(posixpath.join(folder, posixpath.expanduser(path)))


def _mounts(service: YamlNode, path: str, findings: Diagnostics) -> YamlNode:
    mounts = service.fields.get("volumes")
    if mounts is None or not isinstance(mounts.value, list):
        return service
    items = [_mount(mount, f"{path}[{i}]", findings) for i, mount in enumerate(mounts.value)]
    return service.with_value({**service.fields, "volumes": mounts.with_value(items)})


def _mount(mount: YamlNode, path: str, findings: Diagnostics) -> YamlNode:
    """An item of ``volumes:``, in either form."""
    source = mount.fields.get("source", mount)
    if mount is not source and _text(mount, "type") == "bind":
        relative = source.text != "" and not source.text.startswith("/")
    else:
        relative = source.text.startswith(_RELATIVE) and (mount is not source or ":" in mount.text)
    if not relative:
        return mount
    written, colon, rest = source.text.partition(":") if mount is source else (source.text, "", "")
    resolved = _resolve_host_path(source, written, path, findings, colon + rest)
    return resolved if mount is source else mount.with_value({**mount.fields, "source": resolved})


def _resolve_host_path(
    node: YamlNode, written: str, path: str, findings: Diagnostics, rest: str = ""
) -> YamlNode:
    """The whole path of something that is mounted, with what follows it in the text."""
    full_path = _absolute_path(written, node.mark.source.folder)
    message = f"each node has its own {full_path}: nothing is copied there from here"
    findings.warn(node.mark, path, message)
    return YamlNode(node.mark, full_path + rest, full_path + rest)


def _device(volume: YamlNode, path: str, findings: Diagnostics) -> YamlNode:
    """A volume; the device of one that is a bind mount is a path."""
    options = volume.fields.get("driver_opts", volume)
    device = options.fields.get("device")
    bound = "bind" in _text(options, "o").split(",") and _text(volume, "driver") in ("", "local")
    if device is None or not bound or not device.text or device.text.startswith("/"):
        return volume
    resolved = _resolve_host_path(device, device.text, path, findings)
    new_options = options.with_value({**options.fields, "device": resolved})
    return volume.with_value({**volume.fields, "driver_opts": new_options})


def _text(node: YamlNode, key: str) -> str:
    return node.fields[key].text if key in node.fields else ""
