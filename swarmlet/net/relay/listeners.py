"""The IPv6 sockets at which clients arrive, and the IPv4 sockets by which they are passed on."""

import ipaddress
import socket
import struct
from typing import Final

from swarmlet.net.plan.relay import RelayPort, source_address
from swarmlet.runtime.system_calls import TCP_NOTSENT_LOWAT

#: linux/in.h
_IP_FREEBIND: Final = 15
_IP_BIND_ADDRESS_NO_PORT: Final = 24

#: Values of SO_LINGER: whether closing a TCP socket sends RST or FIN.
RESET: Final = struct.pack("ii", 1, 0)
FINISH: Final = struct.pack("ii", 0, 0)

#: The limit of unsent bytes in the kernel for a slow reader.
_UNSENT_BYTES: Final = 128 * 1024

#: Idle seconds before TCP keepalive probes begin.
_KEEPALIVE_AFTER: Final = 600

#: The same for a peer that has finished sending; a firewall on its way may forget it after 60 s.
_HALF_CLOSED_KEEPALIVE_AFTER: Final = 30

#: The first byte of struct tcp_info after a reset or a timeout.
_TCP_CLOSE: Final = 7

LOOPBACK: Final = "::1"


class RelayListener:
    """The listening socket of one published port, with the ranges of allowed clients."""

    def __init__(self, sock: socket.socket, port: RelayPort) -> None:
        self.sock = sock
        self.set_port(port)

    def set_port(self, port: RelayPort) -> None:
        self.port = port
        self._ranges = [ipaddress.IPv6Network(text) for text in port.allowed or ()]

    def admits(self, client: str) -> bool:
        if self.port.allowed is None or client == LOOPBACK:
            return True
        address = ipaddress.IPv6Address(client)
        return any(address in network for network in self._ranges)


def listen(port: RelayPort) -> socket.socket:
    """Listen on a port, even at an address that the machine does not have yet. Raises OSError.

    SO_REUSEPORT is not set: it would share the port with another program that sets it.
    """
    sock = _new_socket(socket.AF_INET6, port.protocol)
    try:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        if port.protocol == "tcp":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((port.address, port.port))
            sock.listen(socket.SOMAXCONN)
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            sock.bind((port.address, port.port))
    except OSError:
        sock.close()
        raise
    return sock


def connect(port: RelayPort, client: str) -> socket.socket:
    """Begin to connect to the node's IPv4 port for a client. Raises OSError."""
    sock = _new_socket(socket.AF_INET, port.protocol)
    try:
        sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
        sock.bind((source_address(client), 0))
        sock.connect(port.target)
    except BlockingIOError:
        pass  # it becomes writable when it is connected
    except OSError:
        sock.close()
        raise
    return sock


def probe_half_closed(sock: socket.socket) -> bool:
    """Shorten the keepalive of a half-closed socket; return False once the peer is gone."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _HALF_CLOSED_KEEPALIVE_AFTER)
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != _TCP_CLOSE


def _new_socket(family: socket.AddressFamily, protocol: str) -> socket.socket:
    """Create a non-blocking socket. Accepted sockets inherit its options."""
    if protocol == "udp":
        return socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    # If the relay is killed, peers get a reset, and do not mistake a partial stream for a whole.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_AFTER)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
    return sock
