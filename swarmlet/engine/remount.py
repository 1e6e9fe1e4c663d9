"""Replaces files mounted in a running container: ``remount.py PID SOURCE TARGET...``.

It is a separate program, since a process with threads cannot enter another mount namespace
(setns(2)). It is started by its path, since importing the package would take longer than its work.
Mounting into another namespace needs a detached copy: open_tree(2), move_mount(2), Linux 5.2.
"""

import ctypes
import os
import sys
from typing import Final

# Numbers of system calls are the same on every architecture since Linux 5.0.
_OPEN_TREE: Final = 428
_MOVE_MOUNT: Final = 429
# linux/fcntl.h, linux/mount.h, linux/sched.h
_AT_FDCWD: Final = -100
_CLONE: Final = 1
_NO_SOURCE_PATH: Final = 4
_DETACH: Final = 2
_NO_FOLLOW: Final = 8
_MOUNTS: Final = 0x20000


def main(pid: str, source: str, *targets: str) -> None:
    """Mount the host's ``source`` at ``targets`` in process ``pid``, replacing the old mounts."""
    libc = ctypes.CDLL(None, use_errno=True)

    def check(result: int, operation: str) -> int:
        if result < 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), operation)
        return result

    copies = [
        check(libc.syscall(_OPEN_TREE, _AT_FDCWD, source.encode(), _CLONE | os.O_CLOEXEC), source)
        for _ in targets
    ]
    namespace_fd = os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY)
    check(libc.setns(namespace_fd, _MOUNTS), f"the mounts of process {pid}")
    for copy, target in zip(copies, targets, strict=True):
        check(libc.umount2(target.encode(), _DETACH | _NO_FOLLOW), target)
        check(
            libc.syscall(_MOVE_MOUNT, copy, b"", _AT_FDCWD, target.encode(), _NO_SOURCE_PATH),
            target,
        )


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except OSError as exc:
        sys.exit(f"{exc.filename}: {exc.strerror}")
