"""The node's end of ``ssh://``: relays stdin and stdout to the daemon's socket.

Every command of a laptop waits for this process to start. So this module imports nothing of
swarmlet, and leaves each unusual case and each error to the command ``dial-stdio``.
"""

import os
import socket
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

_DEFAULT_HOST: Final = "unix:///run/swarmlet/swarmlet.sock"

_CHUNK: Final = 64 * 1024


def relay_if_plain(args: Sequence[str]) -> None:
    """Run ``dial-stdio`` and exit; return if it needs a context or cannot connect."""
    path = plain_socket(args, os.environ)
    if path is None:
        return
    with socket.socket(socket.AF_UNIX) as sock:
        try:
            sock.connect(path)
        except OSError:
            return
        relay(sock)
    sys.exit(0)


def plain_socket(args: Sequence[str], env: Mapping[str, str]) -> str | None:
    """The socket of a ``dial-stdio`` command line; None if a context may have to be read."""
    match args:
        case ["-H", named, "dial-stdio"]:
            host = named
        case ["dial-stdio"] if env.get("SWARMLET_HOST"):
            host = env["SWARMLET_HOST"]
        case ["dial-stdio"] if not _may_have_context(env):
            host = _DEFAULT_HOST
        case _:
            return None
    return host.removeprefix("unix://") if host.startswith("unix:///") else None


def _may_have_context(env: Mapping[str, str]) -> bool:
    if "SWARMLET_CONTEXT" in env or "SWARMLET_CREDENTIAL" in env:
        return True
    settings = Path(env.get("XDG_CONFIG_HOME") or "~/.config").expanduser()
    return os.path.exists(settings / "swarmlet/context")  # noqa: PTH110 - Path's may raise


def relay(sock: socket.socket) -> None:
    """Copy stdin to a socket, and the socket to stdout, until the daemon or the reader closes."""
    # Nothing waits for this thread: the client may keep its end open after the daemon has closed.
    threading.Thread(target=_send_input, args=(sock,), daemon=True).start()
    # A reset is the end of a unix socket whose peer has left input unread.
    with suppress(ConnectionResetError, BrokenPipeError):
        while data := sock.recv(_CHUNK):
            while data:
                written = os.write(sys.stdout.fileno(), data)
                data = data[written:]


def _send_input(sock: socket.socket) -> None:
    with suppress(OSError):  # the daemon has stopped reading, but its answer may still arrive
        while data := os.read(sys.stdin.fileno(), _CHUNK):
            sock.sendall(data)
    with suppress(OSError):
        sock.shutdown(socket.SHUT_WR)
