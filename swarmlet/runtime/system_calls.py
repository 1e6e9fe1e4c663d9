"""Calls the C library for the Linux system calls that Python lacks, or some of its builds do.

The functions behave as their namesakes in Linux, and raise OSError.
"""

import ctypes
import os
from typing import Final

# Numbers of system calls are the same on every architecture since Linux 5.0.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
_PIDFD_GETFD: Final = 438

# linux/memfd.h, linux/tcp.h
_MFD_CLOEXEC: Final = 1
TCP_NOTSENT_LOWAT: Final = 25

libc: Final = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """The descriptor of a new file in memory. Child processes do not inherit it."""
    return checked(libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Open a descriptor for a process. It becomes readable when the process exits."""
    return _system_call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _system_call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def pidfd_getfd(pidfd: int, descriptor: int) -> int:
    """Copy a descriptor of another process into this one."""
    return _system_call(_PIDFD_GETFD, pidfd, descriptor, 0)


def _system_call(*words: int) -> int:
    # As an int, an argument would leave the upper half of a pointer undefined.
    return checked(libc.syscall(*map(ctypes.c_long, words)))


def checked(result: int, *subject: str) -> int:
    """The result of a call of ``libc``. If that has failed, raises OSError about the subject."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), *subject)
    return result
