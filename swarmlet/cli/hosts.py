"""Where daemons are, as users write it: ``unix://PATH``, ``tcp://HOST``, ``ssh://USER@HOST``. Pure.

Each text stands for a :data:`swarmlet.dial.DaemonAddress`, and back.
"""

import re
from pathlib import Path
from typing import Final

from swarmlet.cli.problems import BadValue
from swarmlet.dial import DEFAULT_SOCKET, DaemonAddress, SshAddress, TlsAddress

#: Where Docker's clients look for an API behind TLS.
TCP_PORT: Final = 2376

_UNIX, _TCP, _SSH = "unix://", "tcp://", "ssh://"

_HOST: Final = r"(?P<host>\[[0-9A-Fa-f:.%]+\]|[\w.-]+)(?::(?P<port>\d{1,5}))?"
# Not compiled yet: most command lines have no host, and start sooner.
_TCP_FORM: Final = rf"{_HOST}/*"
#: The name is ssh's: an alias of its configuration, too.
_SSH_FORM: Final = rf"(?P<user>[\w.+-]+@)?{_HOST}(?P<path>/.*)?"


def parse_host(host: str, certs: Path) -> DaemonAddress:
    """What a host stands for; ``certs`` are for ``tcp://``. Raises BadValue."""
    if host.startswith(_TCP):
        return _remote(host, certs)
    if host.startswith(_SSH):
        return _ssh(host)
    return _socket(host)


def format_host(address: DaemonAddress) -> str:
    """How a user writes it."""
    return f"{_UNIX}{address}" if isinstance(address, Path) else str(address)


def _socket(host: str) -> Path:
    """The path in ``unix:///path``; a bare path is accepted as well."""
    path = host.removeprefix(_UNIX)
    if "://" in path:
        raise BadValue(
            f"cannot use the host {host}",
            why="swarmlet listens on a unix socket; managers with --api-addr also listen on TCP",
            advice=f"use {_UNIX}{DEFAULT_SOCKET}, {_TCP}HOST:{TCP_PORT} or {_SSH}USER@HOST",
        )
    if not path.startswith("/"):
        raise BadValue(
            f"cannot use the host {host or '(empty)'}",
            why="the path of the socket must be absolute",
            advice=f"use {_UNIX}{DEFAULT_SOCKET}",
        )
    return Path(path)


def _remote(host: str, certs: Path) -> TlsAddress:
    match = re.fullmatch(_TCP_FORM, host.removeprefix(_TCP))
    port = int((match and match["port"]) or TCP_PORT)
    if match is None or not 0 < port < 65536:
        raise BadValue(f"cannot use the host {host}", advice=f"use {_TCP}HOST:{TCP_PORT}")
    return TlsAddress(match["host"].strip("[]"), port, certs)


def _ssh(host: str) -> SshAddress:
    match = re.fullmatch(_SSH_FORM, host.removeprefix(_SSH))
    port = int((match and match["port"]) or 0)
    if match is None or match["host"].startswith("-") or port > 65535:
        raise BadValue(
            f"cannot use the host {host}",
            why="everybody could read a password that is part of the host"
            if host.count(":") > 2
            else "",
            advice=f"use {_SSH}USER@HOST, or {_SSH}NAME with a name from ~/.ssh/config",
        )
    path = (match["path"] or "").rstrip("/")
    destination = (match["user"] or "") + match["host"].strip("[]")
    return SshAddress(destination, port, Path(path) if path else DEFAULT_SOCKET)
