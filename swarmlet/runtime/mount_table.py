"""Parses the kernel's list of mounts, and finds the file system of a path. Pure."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple


class MountPoint(NamedTuple):
    """A mounted file system.

    ``device`` is the same for all mounts of one file system, and for all subvolumes of Btrfs.
    """

    path: Path
    device: str
    #: Whether it is on a disk of the machine: neither in memory nor on a server, which may hang.
    is_disk: bool


def parse_mounts(mountinfo: str) -> dict[Path, MountPoint]:
    """Parse /proc/self/mountinfo. Of several mounts at one path, the last one covers the others."""
    mounts = {}
    for line in filter(None, mountinfo.split("\n")):
        fields, _, rest = line.partition(" - ")
        _, _, device, _, escaped_path, *_ = fields.split(" ")
        kind, source, *_ = rest.split(" ")
        path = Path(re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), escaped_path))
        is_block_device = source.startswith("/dev/") and not kind.startswith("fuse")
        mounts[path] = MountPoint(path, device, is_disk=is_block_device or kind == "zfs")
    return mounts


def mount_of(path: Path, mounts: Mapping[Path, MountPoint]) -> MountPoint:
    """The mount that holds an absolute path without symbolic links."""
    for folder in (path, *path.parents):
        if folder in mounts:
            return mounts[folder]
    return MountPoint(Path("/"), "", is_disk=False)  # a chroot does not list its root
