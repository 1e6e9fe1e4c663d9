"""Relays UDP datagrams. Each client gets its own upstream socket, which identifies its replies."""

import socket
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from selectors import EVENT_READ, BaseSelector
from typing import Final, NamedTuple

from swarmlet.net.relay import listeners
from swarmlet.net.relay.listeners import RelayListener

#: Idle seconds after which a flow is closed, as in the kernel's connection tracking.
IDLE_AFTER: Final = 120.0

#: Datagrams to read from one socket before other sockets are served.
_BATCH: Final = 64

_MAX_DATAGRAM: Final = 65_535

#: struct in6_pktinfo: the destination address, then an interface index.
_ADDRESS_SIZE: Final = 16
_ANY_INTERFACE: Final = bytes(4)
_PKTINFO_SPACE: Final = socket.CMSG_SPACE(_ADDRESS_SIZE + len(_ANY_INTERFACE))

_MULTICAST: Final = 0xFF


class FlowKey(NamedTuple):
    """Identifies a flow: the client's socket address, and the packed destination and port."""

    client: tuple[str, int, int, int]
    destination: bytes
    port: int


class UdpFlow:
    __slots__ = ("_owner", "key", "listener", "sock", "used_at")

    def __init__(
        self, owner: "UdpRelay", listener: RelayListener, key: FlowKey, sock: socket.socket
    ) -> None:
        self._owner = owner
        self.listener = listener
        self.key = key
        self.sock = sock
        self.used_at = time.monotonic()

    def __call__(self, _sock: socket.socket, _events: int) -> None:
        """Relay the task's replies to the client, from the address that the client sent to."""
        source = [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, self.key.destination + _ANY_INTERFACE)]
        for _ in range(_BATCH):
            try:
                data = self.sock.recv(_MAX_DATAGRAM)
            except BlockingIOError:
                break
            except OSError:  # refused: the client's next datagram is balanced anew
                self._owner.close(self)
                return
            with suppress(OSError):  # lost, as any datagram may be
                self.listener.sock.sendmsg([data], source, 0, self.key.client)
        self._owner.touch(self)


class UdpRelay:
    """All UDP flows, least recently used first. Beyond ``limit``, the oldest is closed."""

    def __init__(self, selector: BaseSelector) -> None:
        self._selector = selector
        self.flows: OrderedDict[FlowKey, UdpFlow] = OrderedDict()
        self.limit = 0

    def receive(self, listener: RelayListener) -> None:
        """Relay the datagrams that are queued at a listener."""
        for _ in range(_BATCH):
            try:
                data, ancillary, _flags, client = listener.sock.recvmsg(
                    _MAX_DATAGRAM, _PKTINFO_SPACE
                )
            except OSError:
                return
            key = FlowKey(client, ancillary[0][2][:_ADDRESS_SIZE], listener.port.port)
            with suppress(OSError):  # lost, as any datagram may be
                if flow := self.flows.get(key) or self._open(listener, key):
                    self.touch(flow)
                    flow.sock.send(data)

    def _open(self, listener: RelayListener, key: FlowKey) -> UdpFlow | None:
        if key.destination[0] == _MULTICAST or not listener.admits(key.client[0]):
            return None
        self.close_idle(keep=self.limit - 1)
        return self.add(listener, key, listeners.connect(listener.port, key.client[0]))

    def add(self, listener: RelayListener, key: FlowKey, sock: socket.socket) -> UdpFlow:
        """Register a flow with its connected upstream socket."""
        flow = UdpFlow(self, listener, key, sock)
        self._selector.register(sock, EVENT_READ, flow)
        self.flows[key] = flow
        return flow

    def touch(self, flow: UdpFlow) -> None:
        flow.used_at = time.monotonic()
        self.flows.move_to_end(flow.key)

    def close(self, flow: UdpFlow) -> None:
        del self.flows[flow.key]
        self._selector.unregister(flow.sock)
        flow.sock.close()

    def close_idle(self, *, keep: int) -> None:
        """Close the expired flows, and the least recently used ones beyond ``keep``."""
        oldest = time.monotonic() - IDLE_AFTER
        while flow := next(iter(self.flows.values()), None):
            if flow.used_at > oldest and len(self.flows) <= keep:
                return
            self.close(flow)

    def close_unless(self, is_wanted: Callable[[RelayListener, str], bool]) -> None:
        """Close the flows whose port or client is no longer allowed."""
        for flow in list(self.flows.values()):
            if not is_wanted(flow.listener, flow.key.client[0]):
                self.close(flow)
