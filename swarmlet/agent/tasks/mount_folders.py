"""A tmpfs for each task that needs one, with its unpacked archives and its volumes' subpaths.

Nothing in it is ever deleted, it is only unmounted. A container that still runs would lose the
files of a folder that is deleted, and a subpath's files are data.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import trio

from swarmlet.model.file_archives import MAX_UNPACKED
from swarmlet.runtime import mounts

_T = TypeVar("_T")


class MountFolders:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def work_in(self, task_id: str, engine_pid: int, work: Callable[[Path], _T]) -> _T:
        """Call ``work`` with a task's folder, which is empty at first and after a boot.

        It runs among the engine's mounts. These are not the daemon's if its unit has a setting such
        as ``PrivateTmp``, and on a playground. Raises OSError.
        """
        folder = self._directory / task_id
        self._directory.mkdir(mode=0o700, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)

        def mount_and_work() -> _T:
            if not folder.is_mount():
                mounts.mount_tmpfs(folder, MAX_UNPACKED)
            return work(folder)

        return await trio.to_thread.run_sync(mounts.in_namespace_of, engine_pid, mount_and_work)

    def release(self, task_id: str) -> None:
        folder = self._directory / task_id
        mounts.detach(folder)
        with suppress(OSError):
            folder.rmdir()  # which also unmounts it in every other namespace

    def prune(self, retained: Collection[str] = ()) -> None:
        """Release the folders of all tasks except these."""
        with suppress(FileNotFoundError):
            for folder in list(self._directory.iterdir()):
                if folder.name not in retained:
                    self.release(folder.name)
            if not retained:
                with suppress(OSError):
                    self._directory.rmdir()
