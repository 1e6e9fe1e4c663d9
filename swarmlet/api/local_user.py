"""Identifies the user and the process at the other end of the daemon's unix socket."""

import pwd
import re
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

#: Process, user and group of a unix socket's peer (struct ucred, unix(7)).
_CREDENTIALS: Final = struct.Struct("=iII")

# The login UID of a process that no login session started.
_NO_LOGIN: Final = 2**32 - 1

# The variable with an ssh client's address. sudo drops it, so parent processes are searched too.
_SSH_CLIENT: Final = re.compile(rb"(?:^|\0)SSH_CONNECTION=([0-9a-fA-F:.]{2,45})[ %]")
_ANCESTORS: Final = 4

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


def ssh_client_of(pid: int) -> str:
    """The address from which the user of a process has logged in by ssh, or ""."""
    with suppress(OSError):  # the process has exited, or has no parent
        for _ in range(_ANCESTORS):
            if match := _SSH_CLIENT.search(Path(f"/proc/{pid}/environ").read_bytes()):
                return match[1].decode()
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return ""


def _login_uid(pid: int) -> int:
    """The UID of the user who logged in, which sudo keeps."""
    try:
        return int(Path(f"/proc/{pid}/loginuid").read_bytes())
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
