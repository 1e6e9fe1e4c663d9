"""Opens connections of ``http.client`` to a daemon: by its unix socket, by TLS, or by ``ssh``.

No request has been sent on a new connection, so if opening fails, the next manager can be tried.
"""

import http.client
import os
import re
import socket
import zlib
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from select import select
from typing import IO, TYPE_CHECKING, Final

from swarmlet.client.dial import (
    DaemonAddress,
    DaemonUnreachable,
    ManagerGone,
    SocketDenied,
    SshAddress,
    TlsAddress,
    connection_errors,
    failure_reason,
)
from swarmlet.client.duplex import DuplexStream
from swarmlet.client.error_record import find_error_record
from swarmlet.model import older_replies

if TYPE_CHECKING:
    from subprocess import Popen

#: TCP keepalive settings that detect a dead host within a minute.
_KEEPALIVE_OPTIONS: Final = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}

_RESPONSE_START: Final = b"HTTP/1."
_MAX_LOGIN_OUTPUT: Final = 65_536

#: ssh says this when a shared login is full, and logs in again. So it is never why a call fails.
_UNSHARED: Final = re.compile(r"(?m)^(mux_client_request_session:|ControlSocket .* exists,).*")


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("swarmlet", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


class _SshConnection(http.client.HTTPConnection):
    """An ``HTTPConnection`` through an ``ssh`` process, over a socket pair.

    As in Docker, ssh has no terminal: ^C does not end it, and it cannot prompt.
    """

    def __init__(self, address: SshAddress, timeout: float) -> None:
        super().__init__("swarmlet", timeout=timeout)
        self.address = address
        self.is_manager = True
        self._ssh: Popen[bytes] | None = None
        self._stderr: IO[bytes] | None = None

    def begin(self) -> None:
        """Start ssh and send a ping, because a running ssh does not prove a connection."""
        import subprocess  # noqa: PLC0415 - only ssh needs it
        import tempfile  # noqa: PLC0415 - only ssh needs it

        self.sock, child_end = socket.socketpair()
        self.sock.settimeout(self.timeout)
        # A pipe could fill up: nobody reads it meanwhile.
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115 - end() closes it
        with child_end:
            self.request("HEAD", "/_ping")
            self._ssh = subprocess.Popen(  # noqa: S603 - the user's own host, after "--"
                self.address.command(_sharing_options(self.address)),
                stdin=child_end.fileno(),
                stdout=child_end.fileno(),
                stderr=self._stderr,
                start_new_session=True,
            )

    def connect(self) -> None:
        """Wait for the daemon's answer to the ping."""
        if self._ssh is None:
            self.begin()
        self.sock.settimeout(self.timeout)
        try:
            _skip_login_output(self.sock)
            response = self.getresponse()
            response.read()
            if self.sock is None:
                raise ConnectionResetError  # the daemon closed the connection
        except http.client.HTTPException as exc:
            if error := self._remote_error():
                raise error from exc
            raise DaemonUnreachable(self.address, failure_reason(exc)) from exc
        except OSError as exc:
            if error := self._remote_error():
                raise error from exc
            raise
        self.is_manager = response.getheader("Swarm") in {None, "active/manager"}

    def is_still_open(self) -> bool:
        """Whether this idle connection is still open.

        It becomes readable when the daemon closes it.
        """
        return not select((self.sock,), (), (), 0)[0]

    def _remote_error(self) -> DaemonUnreachable | None:
        """The error of the remote swarmlet, or else ssh's last line; None without either."""
        if self._stderr is None:
            return None
        self._stderr.seek(0)
        output = _UNSHARED.sub("", self._stderr.read().decode(errors="replace")).strip()
        if not output:
            return None
        if record := find_error_record(output):
            reason = record.why or record.message
            is_denied = record.code == SocketDenied.code
        else:
            last_line = output.splitlines()[-1].strip()
            reason = older_replies.why_of_printed_error(output) or last_line
            is_denied = older_replies.is_socket_denied(reason)
        error = DaemonUnreachable(self.address, reason)
        if is_denied:
            with_sudo = self.address._replace(sudo=True)
            error.advice = f"use the host '{with_sudo}', or add the user to the socket's group"
        return error

    def end(self) -> None:
        """Stop the ssh process. Not in ``close``, which ``http.client`` calls too early."""
        if self._ssh is not None:
            self._ssh.terminate()
            self._ssh.wait()
        if self._stderr is not None:
            self._stderr.close()


def _sharing_options(address: SshAddress) -> list[str]:
    """Return the options by which ssh keeps a login for a minute, for the next connections.

    There are none without a private folder for its socket. The folder is in /tmp, because the
    temporary folder of macOS is too long for the path of a socket.
    """
    folder = Path(f"/tmp/swarmlet-ssh-{os.getuid()}")  # noqa: S108 - its owner is checked
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        status = folder.lstat()
    except OSError:
        return []
    if status.st_uid != os.getuid() or status.st_mode & 0o077:
        return []
    # %C is the same for two aliases that reach one address through different jump hosts.
    alias = zlib.crc32(address.destination.encode())
    settings = (
        *("ControlMaster=auto", f"ControlPath={folder}/{alias:08x}%C", "ControlPersist=60"),
        *("ServerAliveInterval=5", "ClearAllForwardings=yes"),
    )
    return [word for setting in settings for word in ("-o", setting)]


def _skip_login_output(sock: socket.socket) -> None:
    """Discard what the remote shell's startup files print before the daemon's first response."""
    for _ in range(_MAX_LOGIN_OUTPUT):
        start = sock.recv(len(_RESPONSE_START), socket.MSG_PEEK)
        if start == _RESPONSE_START[: len(start)] and (len(start) > 1 or not start):
            return
        sock.recv(1)


def dial(
    address: DaemonAddress, timeout: float, *, needs_manager: bool = False
) -> http.client.HTTPConnection:
    """Connect to a daemon. Raises the errors of :func:`connection_errors`.

    With ``needs_manager``, another node behind ssh raises ManagerGone. Only managers serve TLS.
    """
    connection: http.client.HTTPConnection
    with connection_errors(address, timeout):
        match address:
            case TlsAddress():
                connection = http.client.HTTPSConnection(
                    address.host, address.port, timeout=timeout, context=address.context()
                )
            case SshAddress():
                connection = _SshConnection(address, timeout)
            case _:
                connection = _UnixConnection(address, timeout)
        _connect(connection, needs_manager=needs_manager)
    return connection


def _connect(connection: http.client.HTTPConnection, *, needs_manager: bool) -> None:
    try:
        connection.connect()
        if isinstance(connection, http.client.HTTPSConnection):
            _enable_keepalive(connection.sock)
    except BaseException:
        close_connection(connection)
        raise
    if needs_manager and isinstance(connection, _SshConnection) and not connection.is_manager:
        close_connection(connection)
        raise ManagerGone(connection.address)


def dial_duplex(
    address: DaemonAddress, timeout: float, *, needs_manager: bool = False
) -> tuple[http.client.HTTPConnection, DuplexStream]:
    """Connect to a daemon for an HTTP upgrade; return the connection and its two-way stream."""
    if not isinstance(address, TlsAddress):
        connection = dial(address, timeout, needs_manager=needs_manager)
        duplex = DuplexStream(connection.sock)
    else:
        connection = http.client.HTTPConnection(address.host, address.port, timeout=timeout)
        with connection_errors(address, timeout):
            try:
                connection.connect()
                _enable_keepalive(connection.sock)
                duplex = DuplexStream(connection.sock, address.context(), address.host)
            except BaseException:
                connection.close()
                raise
    connection.sock = duplex
    return connection, duplex


def _enable_keepalive(sock: socket.socket) -> None:
    """Enable TCP keepalive, to detect a dead host while a stream is idle."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE_OPTIONS.items():
        if hasattr(socket, name):  # not every system lets us choose
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def close_connection(connection: http.client.HTTPConnection) -> None:
    connection.close()
    if isinstance(connection, _SshConnection):
        connection.end()


class IdleConnections:
    """The ssh connections that no request uses now. Several threads may share them.

    A new one costs three round trips and a process on both ends, even if ssh has kept its login.
    """

    def __init__(self) -> None:
        self._by_address = defaultdict[DaemonAddress, list[_SshConnection]](list)
        self._begun: dict[DaemonAddress, _SshConnection] = {}

    def begin(self, address: SshAddress, timeout: float) -> None:
        """Let ssh log in while the caller does other work. :meth:`dial` reports any failure."""
        if address in self._begun:
            return
        connection = _SshConnection(address, timeout)
        try:
            connection.begin()
        except OSError:
            close_connection(connection)
        else:
            self._begun[address] = connection

    def dial(
        self, address: DaemonAddress, timeout: float, *, needs_manager: bool = False
    ) -> http.client.HTTPConnection:
        """Like :func:`dial`, but use the ssh login that :meth:`begin` has started, if any."""
        if begun := self._begun.pop(address, None):
            begun.timeout = timeout
            with connection_errors(address, timeout):
                _connect(begun, needs_manager=needs_manager)
            if begun.is_still_open():
                return begun
            close_connection(begun)
        return dial(address, timeout, needs_manager=needs_manager)

    def dial_duplex(
        self, address: DaemonAddress, timeout: float, *, needs_manager: bool = False
    ) -> tuple[http.client.HTTPConnection, DuplexStream]:
        """Like :func:`dial_duplex`, but use a login that :meth:`begin` has started."""
        if address in self._begun:
            # That login began before a build. Its failure says nothing about the daemon now.
            with suppress(DaemonUnreachable):
                connection = self.dial(address, timeout, needs_manager=needs_manager)
                duplex = DuplexStream(connection.sock)
                connection.sock = duplex
                return connection, duplex
        return dial_duplex(address, timeout, needs_manager=needs_manager)

    def keep(self, connection: http.client.HTTPConnection) -> None:
        assert isinstance(connection, _SshConnection)
        self._by_address[connection.address].append(connection)

    def take(self, address: DaemonAddress) -> http.client.HTTPConnection | None:
        """Take a connection to this daemon that is still open, if there is one."""
        with suppress(IndexError):  # there is none, or another thread has just taken it
            while True:
                connection = self._by_address[address].pop()
                if connection.is_still_open():
                    return connection
                close_connection(connection)
        return None

    def close(self) -> None:
        while self._begun:
            close_connection(self._begun.popitem()[1])
        for connections in list(self._by_address.values()):
            while connections:
                close_connection(connections.pop())
