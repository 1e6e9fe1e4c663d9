"""Identifies the user and the process at the other end of the daemon's unix socket."""

import os
import pwd
import socket
import struct
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from swarmlet.api.http.unix_stream import UnixStream

#: Process, user and group of a unix socket's peer (struct ucred, unix(7)).
_CREDENTIALS: Final = struct.Struct("=iII")

# The login UID of a process that no login session started.
_NO_LOGIN: Final = 2**32 - 1

# Timeout in seconds for a user name lookup: a slow directory (LDAP) must not delay a write.
_LOOKUP_TIMEOUT: Final = 0.3

# One lookup at a time: a thread that waits for a directory cannot be cancelled.
_LOOKUP_LIMITER: Final = trio.CapacityLimiter(1)

# A cache of user names by UID.
_names: Final[dict[int, str]] = {0: "root"}


class _Process(NamedTuple):
    """The peer process of a socket: its PID, its UID, and its login UID, which sudo keeps."""

    pid: int
    uid: int
    login: int


async def identify_local_user(stream: trio.abc.Stream) -> tuple[str, str, int]:
    """The user of a unix socket's peer, the user who logged in if that is another, and the PID."""
    process = _process(stream)
    if process is None:
        return "", "", 0
    has_other_login = process.login not in {process.uid, _NO_LOGIN}
    login = await _name(process.login) if has_other_login else ""
    return await _name(process.uid), login, process.pid


def _process(stream: trio.abc.Stream) -> _Process | None:
    """The process that opened a unix socket; None for any other stream."""
    if type(stream) is not UnixStream:
        return None
    credentials = stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, _ = _CREDENTIALS.unpack(credentials)
    try:
        fd = os.open(f"/proc/{pid}/loginuid", os.O_RDONLY)  # a file object costs four times as much
        try:
            login = int(os.read(fd, 16))
        finally:
            os.close(fd)
    except (OSError, ValueError):  # the process has exited, or the kernel has no login UIDs
        login = _NO_LOGIN
    return _Process(pid, uid, login)


async def _name(uid: int) -> str:
    """A user's name; ``uid 1005`` if the lookup fails or times out."""
    if uid not in _names:
        with trio.move_on_after(_LOOKUP_TIMEOUT), suppress(KeyError):
            user = await trio.to_thread.run_sync(
                pwd.getpwuid, uid, abandon_on_cancel=True, limiter=_LOOKUP_LIMITER
            )
            _names[uid] = user.pw_name
    return _names.get(uid, f"uid {uid}")
