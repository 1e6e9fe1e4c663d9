"""Identifies the user and the process at the other end of the daemon's unix socket."""

import os
import pwd
import re
import socket
import struct
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

import trio

#: Process, user and group of a unix socket's peer (struct ucred, unix(7)).
_CREDENTIALS: Final = struct.Struct("=iII")

# The login UID of a process that no login session started.
_NO_LOGIN: Final = 2**32 - 1

# The variable with an ssh client's address. sudo drops it, so parent processes are searched too.
_SSH_CLIENT: Final = re.compile(rb"\0SSH_CONNECTION=([0-9a-fA-F:.]{2,45})[ %]")
_ANCESTORS: Final = 4

# The processes whose ssh address is remembered. A deployment sends many writes from one.
_REMEMBERED_PROCESSES: Final = 64

# Positions in /proc/PID/stat, after the name.
_PARENT: Final = 1
_START_TIME: Final = 19

_PROC_READ_BYTES: Final = 64 * 1024

# Timeout in seconds for a user name lookup: a slow directory (LDAP) must not delay a write.
_LOOKUP_TIMEOUT: Final = 0.3

# One lookup at a time: a thread that waits for a directory cannot be cancelled.
_LOOKUP_LIMITER: Final = trio.CapacityLimiter(1)

# A cache of user names by UID.
_names: Final[dict[int, str]] = {0: "root"}


async def identify_local_user(stream: trio.abc.Stream) -> tuple[str, str, int]:
    """The user of a unix socket's peer, the user who logged in if that is another, and the PID."""
    if not isinstance(stream, trio.SocketStream) or stream.socket.family != socket.AF_UNIX:
        return "", "", 0
    credentials = stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, _ = _CREDENTIALS.unpack(credentials)
    login_uid = _login_uid(pid)
    login = "" if login_uid in {uid, _NO_LOGIN} else await _name(login_uid)
    return await _name(uid), login, pid


def local_client(stream: trio.abc.Stream) -> int:
    """The process of a client on this machine; 0 for one that comes by TLS or through ssh."""
    if not isinstance(stream, trio.SocketStream) or stream.socket.family != socket.AF_UNIX:
        return 0
    credentials = stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid: int = _CREDENTIALS.unpack(credentials)[0]
    with suppress(OSError):
        words = _read_proc(pid, "cmdline").split(b"\0")
        if b"dial-stdio" not in words and not words[0].startswith(b"sshd"):
            return pid
    return 0


def sees_same_folder(pid: int, path: str) -> bool:
    """Whether a process and the daemon see the same folder at a path, even a future one."""
    with suppress(OSError, ValueError, RuntimeError):
        resolved = Path(path).resolve()
        for own in (resolved, *resolved.parents):
            others = Path(f"/proc/{pid}/root{own}")
            if own.exists() or others.exists():
                return own.samefile(others)
    return False


def ssh_client_of(pid: int) -> str:
    """The address from which the user of a process has logged in by ssh, or ""."""
    try:
        return _search_ssh_client(pid, _stat_of(pid, _START_TIME))
    except OSError:  # the process has exited
        return ""


@lru_cache(maxsize=_REMEMBERED_PROCESSES)
def _search_ssh_client(pid: int, _started: int) -> str:
    """Find the ssh client's address in the environment of a process or its ancestors.

    The start time is only a cache key, so that a reused process ID does not get an old result.
    """
    with suppress(OSError):  # the process has exited, or has no parent
        for generation in range(_ANCESTORS):
            if generation:
                pid = _stat_of(pid, _PARENT)
            if match := _SSH_CLIENT.search(b"\0" + _read_proc(pid, "environ")):
                return match[1].decode()
    return ""


def _stat_of(pid: int, position: int) -> int:
    after_name = _read_proc(pid, "stat").rpartition(b")")[2]
    return int(after_name.split()[position])


def _read_proc(pid: int, name: str) -> bytes:
    """Read a file in ``/proc/PID`` without ``open``, which would double the system calls.

    That matters because each writing API request reads several such files.
    """
    fd = os.open(f"/proc/{pid}/{name}", os.O_RDONLY)
    try:
        data = b""
        while piece := os.read(fd, _PROC_READ_BYTES):
            data += piece
        return data
    finally:
        os.close(fd)


def _login_uid(pid: int) -> int:
    """The UID of the user who logged in, which sudo keeps."""
    try:
        return int(_read_proc(pid, "loginuid"))
    except (OSError, ValueError):  # the process has exited, or the kernel has no login UIDs
        return _NO_LOGIN


async def _name(uid: int) -> str:
    """A user's name; ``uid 1005`` if the lookup fails or times out."""
    if uid not in _names:
        with trio.move_on_after(_LOOKUP_TIMEOUT), suppress(KeyError):
            user = await trio.to_thread.run_sync(
                pwd.getpwuid, uid, abandon_on_cancel=True, limiter=_LOOKUP_LIMITER
            )
            _names[uid] = user.pw_name
    return _names.get(uid, f"uid {uid}")
