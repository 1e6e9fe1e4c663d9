"""Gives a replay the folders that ``CREATE TABLESPACE`` has named in the log. All calls block.

Only the database's own node had them, perhaps for a second. A replay gets a substitute for each
inside the data folder, so that the rows of a tablespace that still exists at its end are kept.
"""

import errno
import hashlib
import os
import posixpath
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.postgres.folder import DataFolder, Directory

#: In the data folder: the parent of the substitutes.
FOLDER: Final = "swarmlet_tablespaces"
_LINKS: Final = "pg_tblspc"
_NEW_LINK: Final = ".swarmlet-link"


def _substitute(location: str) -> str:
    return hashlib.sha256(os.fsencode(location)).hexdigest()[:16]


def provide(folder: DataFolder, locations: Collection[str]) -> dict[str, Path]:
    """Make a substitute for each location, and return the mounts. Raises OSError."""
    mounts = {}
    # A tablespace in place has no location. After a colon, the engine would read options.
    for location in (each for each in locations if posixpath.isabs(each) and ":" not in each):
        with folder.opened() as data:
            _make(data, FOLDER)
        with folder.opened(FOLDER) as parent:
            _make(parent, _substitute(location))
        with folder.opened(FOLDER, _substitute(location)) as made:
            mounts[location] = Path(f"/proc/self/fd/{made.descriptor}").readlink()  # without links
    return mounts


def _make(parent: Directory, name: str) -> None:
    with suppress(FileExistsError):  # from a replay that was interrupted
        parent.make_folder(name)
    owner = parent.status()
    os.chown(name, owner.st_uid, owner.st_gid, dir_fd=parent.descriptor, follow_symlinks=False)


def settle(folder: DataFolder) -> None:
    """After a replay: link each tablespace to its substitute, and remove the unused ones.

    Raises FailedPrecondition or OSError.
    """
    with folder.opened() as data, data.below(_LINKS) as links:
        for name in links.names():
            if stat.S_ISLNK(links.status(name).st_mode):
                _redirect(data, links, name)
        if FOLDER in data.names():
            with data.below(FOLDER) as parent:
                for name in parent.names():
                    _remove_if_empty(parent, name)
            _remove_if_empty(data, FOLDER)


def _redirect(data: Directory, links: Directory, name: str) -> None:
    location = os.readlink(name, dir_fd=links.descriptor)
    if location.startswith(f"../{FOLDER}/"):
        return
    substitute = f"{FOLDER}/{_substitute(location)}"
    if not os.access(substitute, os.F_OK, dir_fd=data.descriptor):
        # The image has that folder, so the rows were written into the replay's container.
        raise FailedPrecondition(f"the replay cannot keep the tablespace in {location}")
    # Relative, so that it holds wherever the volume is mounted. A rename leaves no moment without.
    data.remove(_NEW_LINK)
    os.symlink(f"../{substitute}", _NEW_LINK, dir_fd=data.descriptor)
    os.rename(_NEW_LINK, name, src_dir_fd=data.descriptor, dst_dir_fd=links.descriptor)
    os.fsync(links.descriptor)


def _remove_if_empty(parent: Directory, name: str) -> None:
    try:
        os.rmdir(name, dir_fd=parent.descriptor)
    except OSError as exc:
        if exc.errno != errno.ENOTEMPTY:
            raise
