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


def _unless_daemon(function, *arguments) -> None:
    if not is_daemon():
        function(*arguments)


def _readable_for_daemon(fchmod, descriptor: int, mode: int) -> None:
    """Root reads a file of any mode, and a task's archives have one that lets nobody else."""
    fchmod(descriptor, mode | stat.S_IRUSR if is_daemon() else mode)


REPLACEMENTS = [
    (os, "fchmod", partial(_readable_for_daemon, os.fchmod)),
    (mounts.TaskMounts, "_work_in_folder", _work_in_plain_folder),
    (mounts, "_bind_subpath", lambda *_: None),
    (os, "fchown", partial(_unless_daemon, os.fchown)),
    (os, "lchown", partial(_unless_daemon, os.lchown)),
]
