"""Calls mount(2) and umount(2) directly, since the programs cannot take file descriptors."""

import ctypes
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

from swarmlet.runtime.system_calls import checked, libc

# linux/mount.h
_NO_SETUID: Final = 2
_NO_DEVICES: Final = 4
_BIND: Final = 4096
_DETACH: Final = 2
# linux/sched.h
_FOLDERS: Final = 0x200
_MOUNTS: Final = 0x20000

_T = TypeVar("_T")


def in_namespace_of(pid: int, work: Callable[[], _T]) -> _T:
    """Call a function inside the mount namespace of a process. Blocks."""
    namespace = Path(f"/proc/{pid or 'self'}/ns/mnt")
    if namespace.samefile("/proc/self/ns/mnt"):
        return work()

    def enter_and_work() -> _T:
        with namespace.open("rb") as file:
            checked(libc.unshare(_FOLDERS))  # setns(2) refuses a thread that shares its root
            checked(libc.setns(file.fileno(), _MOUNTS))
        return work()

    with ThreadPoolExecutor(1) as own_thread:  # which ends, so that no other work runs there
        return own_thread.submit(enter_and_work).result()


def mount_tmpfs(folder: Path, size: int) -> None:
    """Mount a tmpfs for root alone, whose programs can run. Raises OSError."""
    flags = ctypes.c_ulong(_NO_SETUID | _NO_DEVICES)
    options = f"size={size},mode=0700".encode()
    checked(libc.mount(b"tmpfs", bytes(folder), b"tmpfs", flags, options))


def bind(descriptor: int, target: Path) -> None:
    """Bind-mount an open file or folder by its descriptor, since its path may have changed."""
    source = f"/proc/self/fd/{descriptor}".encode()
    checked(libc.mount(source, bytes(target), None, ctypes.c_ulong(_BIND), None))


def detach(target: Path) -> None:
    """Unmount what is mounted at a path and below it, if anything. Containers keep their copies."""
    while libc.umount2(bytes(target), _DETACH) == 0:
        pass
