"""Finds the folders in which an engine keeps its data, which may lie on several disks."""

import os
import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.engine.incarnation import UCRED
from swarmlet.model.json_types import Json

_CONTAINERD_STORE: Final = "io.containerd.snapshotter.v1"
_CONTAINERD_SOCKET: Final = "/run/containerd/containerd.sock"
_CONTAINERD_ROOT: Final = "/var/lib/containerd"
#: containerd keeps this file open, below its root.
_CONTAINERD_DATABASE: Final = ("io.containerd.metadata.v1.bolt", "meta.db")

#: The line of a process's mountinfo for a root that is an overlay.
_UPPER_FOLDER: Final = re.compile(r"^\S+ \S+ \S+ \S+ / .*[ ,]upperdir=([^,\s]+)", re.MULTILINE)


def data_folders(info: Json) -> tuple[str, ...]:
    """The engine's root, then the folders of its images, for its ``/info``. Blocks."""
    if not (root := str(info.get("DockerRootDir", ""))):
        return ()
    status = {pair[0]: pair[-1] for pair in info.get("DriverStatus") or ()}
    if status.get("driver-type") == _CONTAINERD_STORE:
        address = (info.get("Containerd") or {}).get("Address") or _CONTAINERD_SOCKET
        return root, _containerd_root(address)
    return root, str(Path(root, info.get("Driver") or ""))


def writable_layer(details: Json) -> str:
    """The folder with an inspected container's own files; "" if it cannot be found."""
    if upper := ((details.get("GraphDriver") or {}).get("Data") or {}).get("UpperDir"):
        return str(upper)
    # An engine that keeps its images in containerd does not name it, but a running process does.
    with suppress(OSError):
        pid = (details.get("State") or {}).get("Pid")
        if found := _UPPER_FOLDER.search(os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes())):
            return found[1]
    return ""


def _containerd_root(address: str) -> str:
    """The root folder of containerd, found from the database file that it has open.

    Its configuration file would not do, since an option may override that.
    """
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(1)
        connection.connect(address)
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, UCRED.size)
        pid, _, _ = UCRED.unpack(credentials)
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # it was closed meanwhile
                file = descriptor.readlink()
                if file.parts[-2:] == _CONTAINERD_DATABASE:
                    return str(file.parents[1])
    return _CONTAINERD_ROOT
