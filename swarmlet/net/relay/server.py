"""Keeps the relay's listeners in line with its table, and hands them over to a successor."""

import errno
import logging
import os
import resource
import socket
import time
from collections.abc import Iterable
from selectors import EVENT_READ, BaseSelector
from typing import Final

import msgspec

from swarmlet.net.plan.relay import RelayPort
from swarmlet.net.relay import control, listeners
from swarmlet.net.relay.listeners import RelayListener
from swarmlet.net.relay.tcp import TcpRelay
from swarmlet.net.relay.udp import FlowKey, UdpRelay

#: TCP connections, and as many UDP flows. The kernel has no more source ports for one task.
MAX_CLIENTS: Final = 20_000

#: Seconds that a port must be free after another program had it, since that may be restarting.
FREE_FOR: Final = 120.0

#: Descriptors for the log, the table and the control socket.
_SPARE_FILES: Final = 32

#: The limit of failed ports that are logged or reported.
_MAX_REPORTED: Final = 20

log = logging.getLogger(__name__)

_Key = tuple[str, str, int]

#: A message of a handover, beside its socket: a listener's port, or a flow with its port.
_HandoverMessage = tuple[RelayPort, FlowKey | None]


def _key(port: RelayPort) -> _Key:
    return port.protocol, port.address, port.port


class RelayServer:
    """The relay's listeners and clients. Each selector key's data is its event callback."""

    def __init__(self, selector: BaseSelector) -> None:
        self._selector = selector
        self._tcp = TcpRelay(selector)
        self._udp = UdpRelay(selector)
        self._wanted: dict[_Key, RelayPort] = {}
        self._listeners: dict[_Key, RelayListener] = {}
        self._failures: dict[_Key, str] = {}
        self._taken_at: dict[_Key, float] = {}
        self._max_files = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - _SPARE_FILES
        self.is_retired = False

    @property
    def is_finished(self) -> bool:
        """Whether the server has stopped accepting clients, and its last connection has ended."""
        return self.is_retired and not self._tcp.connections

    @property
    def has_pending_work(self) -> bool:
        """Whether :meth:`tidy` should be called soon."""
        return self.is_retired or bool(self._failures)

    def set_ports(self, ports: Iterable[RelayPort]) -> None:
        """Listen on exactly these ports, and close the connections that are no longer allowed."""
        self._wanted = {_key(port): port for port in ports}
        self._failures = {k: v for k, v in self._failures.items() if k in self._wanted}
        self._taken_at = {k: v for k, v in self._taken_at.items() if k in self._failures}
        for key, listener in list(self._listeners.items()):
            if key not in self._wanted:
                self._close(self._listeners.pop(key))
            elif listener.port != self._wanted[key]:
                listener.set_port(self._wanted[key])
        self._tcp.close_unless(self._is_wanted)
        self._udp.close_unless(self._is_wanted)
        self._open(key for key in self._wanted if key not in self._listeners)

    def _is_wanted(self, listener: RelayListener, client: str) -> bool:
        return _key(listener.port) in self._wanted and listener.admits(client)

    def tidy(self) -> None:
        """Retry failed ports, and close abandoned connections and idle flows."""
        self._open(list(self._failures))
        self._tcp.close_abandoned()
        self._udp.close_idle(keep=self._udp.limit)
        if self._tcp.refused:
            log.warning("clients-refused count=%d limit=%d", self._tcp.refused, self._tcp.limit)
            self._tcp.refused = 0

    def problems(self) -> list[str]:
        """Why some IPv6 clients are not served."""
        failed = [f"at {self._wanted[key]}: {reason}" for key, reason in self._failures.items()]
        if len(failed) > _MAX_REPORTED:
            failed[_MAX_REPORTED:] = [f"at {len(failed) - _MAX_REPORTED} more ports"]
        if self._tcp.connections and not all(map(self._tcp.has_room, self._listeners.values())):
            failed.append(f"beyond the {len(self._tcp.connections)} connections that are open")
        return [f"IPv6 clients are not served {text}" for text in failed]

    def _open(self, keys: Iterable[_Key]) -> None:
        for key in () if self.is_retired else keys:
            try:
                sock = self._listen(self._wanted[key])
            except OSError as exc:
                if is_taken := exc.errno == errno.EADDRINUSE:
                    self._taken_at[key] = time.monotonic()
                reason = "another program listens there" if is_taken else str(exc.strerror)
                if key not in self._failures and len(self._failures) < _MAX_REPORTED:
                    log.warning("port-not-opened port=%s reason=%s", self._wanted[key], reason)
                self._failures[key] = reason
                continue
            if key in self._taken_at and time.monotonic() < self._taken_at[key] + FREE_FOR:
                sock.close()
                self._failures[key] = f"it is left to another program for {FREE_FOR:g} s"
            else:
                self._add(sock, self._wanted[key])
                self._failures.pop(key, None)
        # A connection needs two descriptors, a flow one.
        self._tcp.limit = self._udp.limit = min(
            MAX_CLIENTS, (self._max_files - len(self._listeners)) // 3
        )

    def _listen(self, port: RelayPort) -> socket.socket:
        client_files = 2 * len(self._tcp.connections) + len(self._udp.flows)
        if len(self._listeners) >= min(self._max_files // 2, self._max_files - client_files):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return listeners.listen(port)

    def _add(self, sock: socket.socket, port: RelayPort) -> None:
        listener = self._listeners[_key(port)] = RelayListener(sock, port)
        serve = self._tcp.accept if port.protocol == "tcp" else self._udp.receive
        self._selector.register(sock, EVENT_READ, lambda _sock, _events: serve(listener))

    def _close(self, listener: RelayListener) -> None:
        if listener.sock.fileno() >= 0:
            self._selector.unregister(listener.sock)
            listener.sock.close()

    def retire(self) -> None:
        """Accept no more clients. Connections continue while the table allows them."""
        self.is_retired = True
        self._failures.clear()
        self._udp.close_idle(keep=0)
        for listener in self._listeners.values():
            self._close(listener)

    def hand_over(self, successor: socket.socket) -> None:
        """Send the listening sockets and UDP flows to a successor, and retire. Raises OSError."""
        if self.is_retired:
            return
        messages: list[tuple[_HandoverMessage, socket.socket]] = [
            *(((listener.port, None), listener.sock) for listener in self._listeners.values()),
            *(((flow.listener.port, key), flow.sock) for key, flow in self._udp.flows.items()),
        ]
        for (port, flow_key), sock in messages:
            # Ranges may be longer than a message; the successor reads them from the table.
            message = msgspec.json.encode((msgspec.structs.replace(port, allowed=()), flow_key))
            socket.send_fds(successor, [message], [sock.fileno()])
        self.retire()

    def take_over(self, predecessor: socket.socket) -> None:
        """Receive the listening sockets and UDP flows of a predecessor. Raises OSError."""
        while True:
            message, descriptors, _, _ = socket.recv_fds(predecessor, control.MESSAGE_SIZE, 1)
            if not descriptors:
                return
            port, flow_key = msgspec.json.decode(message, type=_HandoverMessage)
            sock = socket.socket(fileno=descriptors[0])
            sock.setblocking(False)  # noqa: FBT003 - it takes no keyword
            if flow_key is None:
                self._add(sock, port)
            else:
                self._udp.add(self._listeners[_key(port)], flow_key, sock)
