"""Lets a daemon write the files of its tasks without being root, and without mounting anything."""

import os
import stat
from functools import partial

from swarmlet.agent.tasks import mounts

from tests.sim.cluster.edges import here, is_daemon, run_in_place


async def _work_in_plain_folder(_mounts, task, work):
    folder = here().root / "mounts" / task.task_id
    folder.mkdir(parents=True, exist_ok=True)
    return await run_in_place(work, folder)


def _readable_for_daemon(fchmod, descriptor: int, mode: int) -> None:
    """Add the owner's right to read: a task's archives have a mode that only root can read."""
    fchmod(descriptor, mode | stat.S_IRUSR if is_daemon() else mode)


REPLACEMENTS = [
    (os, "fchmod", partial(_readable_for_daemon, os.fchmod)),
    (mounts.TaskMounts, "_work_in_folder", _work_in_plain_folder),
    (mounts, "_bind_subpath", lambda *_: None),
]
