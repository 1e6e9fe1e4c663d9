"""Anchors: empty volumes that stand for a folder of their node, and so never leave it.

The cluster knows where volumes are, but nothing of bind mounts. Services that mount an anchor run
together, return to its node and wait for that node, as they would for any volume.
"""

import hashlib
import posixpath
import re
from typing import Final, NamedTuple

SUFFIX: Final = ".anchor"

#: The label with an anchor's folder, which nothing else tells once its services are removed.
#: Anchors from before 0.7 lack it.
FOLDER_LABEL: Final = "folder"


class Anchor(NamedTuple):
    """An empty volume that ties services to a node: its key in a stack file, and its mount path."""

    key: str
    target: str


def is_anchor(volume: str) -> bool:
    return volume.endswith(SUFFIX)


def anchor_of(folder: str) -> Anchor:
    """The empty volume that ties the users of a host path to its node.

    Its name must never change, because the cluster knows it by that.
    """
    path = posixpath.normpath(folder)
    words = "-".join(re.findall("[a-zA-Z0-9]+", path))[-60:].strip("-") or "root"
    # Or /srv/a-b and /srv/a/b would have one anchor.
    digest = hashlib.sha256(path.encode(errors="surrogateescape")).hexdigest()[:6]
    key = f"{words}-{digest}{SUFFIX}"
    # Below /dev, which is in memory: no image has files there, and no program looks for data.
    return Anchor(key, f"/dev/.{key}")
