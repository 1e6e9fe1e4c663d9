"""Relays TCP connections, and keeps none of their bytes.

Bytes are only peeked at, and taken from a socket when the other socket has accepted them. So a slow
reader slows its writer down, as on a direct connection.
"""

import enum
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from selectors import EVENT_READ, EVENT_WRITE, BaseSelector
from typing import Final

from swarmlet.net.relay import listeners
from swarmlet.net.relay.listeners import RelayListener

#: Clients to accept from one listener before other sockets are served.
_ACCEPT_BATCH: Final = 64

#: The last tenth of the limit is kept for ports that have less than a hundredth of it.
_RESERVE_DIVISOR: Final = 10
_QUIET_DIVISOR: Final = 100

_BUFFER: Final = memoryview(bytearray(256 * 1024))

# As plain numbers: operations on flags are slow.
_PEEK: Final = int(socket.MSG_PEEK)
_DISCARD: Final = int(socket.MSG_TRUNC)


class _State(enum.Enum):
    READING = enum.auto()
    WRITING = enum.auto()
    DONE = enum.auto()


class _End:
    __slots__ = ("events", "sock", "state")

    def __init__(self, sock: socket.socket, state: _State) -> None:
        self.sock = sock
        self.state = state
        self.events = 0


class Connection:
    """A relayed connection: the client's socket, and the socket to the IPv4 port."""

    __slots__ = ("_ends", "_is_broken", "_owner", "client", "listener")

    def __init__(
        self,
        owner: "TcpRelay",
        listener: RelayListener,
        client: str,
        sockets: tuple[socket.socket, socket.socket],
    ) -> None:
        self.listener = listener
        self.client = client
        self._owner = owner
        # The client's bytes wait until the other socket is connected.
        self._ends = (_End(sockets[0], _State.WRITING), _End(sockets[1], _State.READING))
        self._is_broken = False
        self._watch()

    def __call__(self, sock: socket.socket, events: int) -> None:
        """Copy data after a selector event on one of the two sockets."""
        this, other = self._ends if sock is self._ends[0].sock else self._ends[::-1]
        try:
            if events & EVENT_WRITE and other.state is _State.WRITING:
                self._copy(other, this)
            if events & EVENT_READ and this.state is _State.READING:
                self._copy(this, other)
            self._watch()
        except OSError:
            self.close(reset=True)
            return
        if this.state is other.state is _State.DONE:
            self.close(reset=self._is_broken)

    def _copy(self, source: _End, target: _End) -> None:
        try:
            size = source.sock.recv_into(_BUFFER, 0, _PEEK)
        except BlockingIOError:
            source.state = _State.READING
            return
        try:
            sent = target.sock.send(_BUFFER[:size]) if size else 0
            if not size and not self._is_broken:
                target.sock.shutdown(socket.SHUT_WR)
        except BlockingIOError:
            sent = 0
        except OSError:
            # The target is gone. The data that it sent before, often an error, is still relayed.
            self._is_broken, source.state = True, _State.DONE
            return
        if sent:
            source.sock.recv_into(_BUFFER, sent, _DISCARD)
        if not size:
            source.state = _State.DONE
        else:
            source.state = _State.READING if sent == size else _State.WRITING

    def _watch(self) -> None:
        selector = self._owner.selector
        for this, other in (self._ends, self._ends[::-1]):
            events = EVENT_READ if this.state is _State.READING else 0
            events |= EVENT_WRITE if other.state is _State.WRITING else 0
            if events == this.events:
                continue
            if not this.events:
                selector.register(this.sock, events, self)
            elif events:
                selector.modify(this.sock, events, self)
            else:
                selector.unregister(this.sock)
            this.events = events

    def close_if_abandoned(self) -> None:
        """Close a half-closed connection if TCP keepalive shows that the closing side is gone."""
        for end in self._ends:
            if end.state is _State.DONE and not listeners.probe_half_closed(end.sock):
                self.close(reset=self._is_broken)
                return

    def close(self, *, reset: bool) -> None:
        """Close both sockets. Without ``reset``, the kernel still delivers buffered data."""
        self._owner.release(self)
        for end in self._ends:
            if end.events:
                self._owner.selector.unregister(end.sock)
            if not reset:
                end.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, listeners.FINISH)
            end.sock.close()


class TcpRelay:
    """All TCP connections. Beyond ``limit`` of them, new clients are reset and counted."""

    def __init__(self, selector: BaseSelector) -> None:
        self.selector = selector
        self.connections: set[Connection] = set()
        self._counts = Counter[RelayListener]()
        self.limit = 0
        self.refused = 0

    def accept(self, listener: RelayListener) -> None:
        """Accept one batch of pending connections from a listening socket."""
        for _ in range(_ACCEPT_BATCH):
            try:
                sock, (client, *_rest) = listener.sock.accept()
            except OSError:
                return
            if client == sock.getsockname()[0]:  # only a process of this node can connect so
                client = listeners.LOOPBACK
            if not (listener.admits(client) and self._connect(listener, client, sock)):
                sock.close()

    def _connect(self, listener: RelayListener, client: str, sock: socket.socket) -> bool:
        if not self.has_room(listener):
            self.refused += 1
            return False
        with suppress(OSError):
            sock.setblocking(False)  # noqa: FBT003 - it takes no keyword
            upstream = listeners.connect(listener.port, client)
            self.connections.add(Connection(self, listener, client, (sock, upstream)))
            self._counts[listener] += 1
            return True
        return False

    def has_room(self, listener: RelayListener) -> bool:
        """Whether a port may accept a connection. The last free slots are kept for quiet ports."""
        is_quiet = self._counts[listener] <= self.limit // _QUIET_DIVISOR
        reserve = 0 if is_quiet else self.limit // _RESERVE_DIVISOR
        return len(self.connections) < self.limit - reserve

    def release(self, connection: Connection) -> None:
        self.connections.discard(connection)
        self._counts[connection.listener] -= 1
        if not self._counts[connection.listener]:
            del self._counts[connection.listener]

    def close_abandoned(self) -> None:
        for connection in list(self.connections):
            connection.close_if_abandoned()

    def close_unless(self, is_wanted: Callable[[RelayListener, str], bool]) -> None:
        """Reset the connections whose port or client is no longer allowed."""
        for connection in list(self.connections):
            if not is_wanted(connection.listener, connection.client):
                connection.close(reset=True)
