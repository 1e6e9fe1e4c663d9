"""Parses and resolves a node's addresses, and lists the addresses of this machine."""

import fcntl
import ipaddress
import json
import re
import socket
import sys
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from swarmlet.agent.host_subnets import own_addresses
from swarmlet.errors import InvalidInput
from swarmlet.model.daemon_ports import is_host
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.constants import BRIDGE_PREFIX, OUR_DEVICES
from swarmlet.runtime import log

DEFAULT_PORT: Final = 2377

#: The ioctl that reads an interface's address.
_SIOCGIFADDR: Final = 0x8915

#: The ioctl that reads an interface's flags, and the flag for a carrier.
_SIOCGIFFLAGS: Final = 0x8913
_IFF_RUNNING: Final = 0x40


def split_host_port(addr: str, *, default: int = DEFAULT_PORT) -> tuple[str, int]:
    """``host[:port]`` (IPv6 in brackets) as (host, port). Raises InvalidInput."""
    host, colon, port = addr.rpartition(":")
    if not colon or (host.count(":") > 0 and not host.endswith("]")):
        host, port = addr, str(default)
    if not port.isdigit() or not 0 < int(port) < 65_536:
        raise InvalidInput(
            f"invalid address {addr!r}: {port!r} is not a port",
            advice="give it as host:port, for example 10.0.0.11:2377",
        )
    return host.strip("[]"), int(port)


def join_host_port(host: str, port: int) -> str:
    """``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_listen_addr(addr: str) -> tuple[str, int]:
    """Parse a ``--listen-addr`` into IP address and port; "" means all addresses."""
    host, port = split_host_port(addr or f"0.0.0.0:{DEFAULT_PORT}")
    return _literal(host or "0.0.0.0", "listen"), port  # noqa: S104 - the manager port is meant to be reached


def is_wildcard(host: str) -> bool:
    """Whether an IP address is the wildcard, 0.0.0.0 or ``::``."""
    return ipaddress.ip_address(host).is_unspecified


def local_dial_addr(listen_addr: str) -> str:
    """The address at which this machine reaches its own listener: loopback for a wildcard."""
    host, port = split_host_port(listen_addr)
    if is_wildcard(host):
        host = "::1" if ":" in host else "127.0.0.1"
    return join_host_port(host, port)


def resolve_advertise_addr(addr: str, port: int) -> str:
    """Resolve an ``--advertise-addr`` to ``host:port``; "" means the default route's address."""
    if not addr:
        return join_host_port(_default_source(), port)
    host, own_port = split_host_port(addr) if ":" in addr else (addr, port)
    literal = _literal(host, "advertise")
    if ipaddress.ip_address(literal).is_unspecified:
        raise InvalidInput(
            f"cannot advertise {addr}: other nodes cannot reach an unspecified address",
            advice="give an address of this machine with --advertise-addr",
        )
    return join_host_port(literal, own_port)


def has_link(addr: str) -> bool:
    """Whether the interface with this address has a carrier.

    If no interface has the address, which may vanish with the link: whether a default route exists.
    """
    host, _ = split_host_port(addr)
    if ":" in host:
        return True
    for _, name in socket.if_nameindex():
        with suppress(InvalidInput):
            if _interface_address(name, "advertise") == host:
                return _is_running(name)
    return has_default_route()


def _is_running(name: str) -> bool:
    """Whether an interface is up, and has a carrier (netdevice(7): ``ifr_flags``)."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        answer = fcntl.ioctl(sock, _SIOCGIFFLAGS, name.encode().ljust(40, b"\0"))
    return bool(int.from_bytes(answer[16:18], sys.byteorder) & _IFF_RUNNING)


def normalize_advertise_setting(addr: str, port: int) -> str:
    """The stored form of ``--advertise-addr``: an interface or an address. Raises InvalidInput."""
    host = addr.rpartition(":")[0] if addr.count(":") == 1 else addr
    advertised = resolve_advertise_addr(addr, port)
    return addr if _is_interface(host) else advertised


def warn_if_not_local(host: str) -> None:
    """Log a warning that the advertised address does not belong to this machine."""
    log.warning(
        "advertised-address-not-local",
        address=host,
        consequence="other nodes reach this one only if that address leads here, for example by "
        "address translation",
    )


def resolve_data_path_addr(addr: str) -> str:
    """Resolve a ``--data-path-addr`` to an IPv4 address; "" stays "". Raises InvalidInput."""
    if not addr:
        return ""
    try:
        address = ipaddress.IPv4Address(_literal(addr, "data path"))
        if not address.is_unspecified:
            return str(address)
    except (ValueError, InvalidInput):
        pass
    raise InvalidInput(
        "data path address must be a non-zero IPv4 address or network interface (without a port "
        f"number), not {addr!r}"
    )


def _literal(host: str, kind: str) -> str:
    """Resolve an IP address, interface or hostname to an IP address. Raises InvalidInput."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        pass
    if _is_interface(host):
        return _interface_address(host, kind)
    try:
        return str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
    except OSError as exc:
        raise InvalidInput(
            f"{kind} address must be a non-zero IP address or network interface (with optional "
            f"port number), not {host!r}: {exc}"
        ) from exc


def resolve_local(host: str) -> str:
    """Resolve an IP address or an interface, but no hostname. Raises InvalidInput."""
    if _is_interface(host):
        return _interface_address(host, "listen")
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        raise InvalidInput(f"there is no network interface {host}") from None


def _is_interface(name: str) -> bool:
    return name in (interface for _, interface in socket.if_nameindex())


def _interface_address(name: str, kind: str) -> str:
    """The first IPv4 address of an interface (netdevice(7): ``struct ifreq``)."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            answer = fcntl.ioctl(sock, _SIOCGIFADDR, name.encode().ljust(40, b"\0"))
        except OSError as exc:
            raise InvalidInput(f"{kind} address: interface {name} has no IPv4 address") from exc
    return socket.inet_ntoa(answer[20:24])


def parse_manager_addrs(text: str) -> tuple[str, ...]:
    """Parse the ``--managers`` setting into ``host:port`` addresses. Raises InvalidInput."""
    try:
        return tuple(
            join_host_port(*split_host_port(addr.strip()))
            for addr in text.split(",")
            if addr.strip()
        )
    except InvalidInput as exc:
        raise InvalidInput(f"managers: {exc.message}", advice=exc.advice) from exc


def api_hosts(text: str) -> list[str]:
    """The API certificate's hosts: local ones and those listed in ``text``. Raises InvalidInput."""
    extra = [host.strip() for host in text.split(",") if host.strip()]
    for host in extra:
        if not is_host(host):
            raise InvalidInput(
                f"api_names: {host!r} is neither a name nor an address",
                advice="give them as managers.example.com,203.0.113.7",
            )
    local_hosts = ["localhost", socket.gethostname(), *sorted(own_addresses())]
    return [host for host in local_hosts if is_host(host)] + extra


def has_default_route() -> bool:
    with suppress(InvalidInput):
        return bool(_default_source())
    return False


def _default_source() -> str:
    """The source address of the default route. Raises InvalidInput if there is none."""
    if address := source_address("192.0.2.1"):  # TEST-NET-1 (RFC 5737)
        return address
    raise InvalidInput(
        "could not choose an IP address to advertise: this machine has no default route",
        advice="give one with --advertise-addr",
    )


#: Interfaces that swarmlet or a Docker Engine creates.
_VIRTUAL: Final = re.compile(
    rf"lo|docker0|docker_gwbridge|br-[0-9a-f]{{12}}|veth.*|{BRIDGE_PREFIX}.*|"
    + "|".join(map(re.escape, sorted(OUR_DEVICES)))
)

#: Flags of addresses that are temporary or unusable.
_TRANSIENT_FLAGS: Final = ("deprecated", "tentative", "dadfailed", "temporary")


class Interface(NamedTuple):
    """A network interface with its global addresses."""

    name: str
    addresses: tuple[str, ...]


async def list_interfaces(commands: CommandRunner, *, version: int) -> list[Interface]:
    """This machine's interfaces with their IPv4 or IPv6 addresses. Raises ForwardingFailed."""
    return parse_interfaces(
        await commands.check_output("ip", "-json", "address", "show", "up"), version=version
    )


def parse_interfaces(listing: bytes, *, version: int) -> list[Interface]:
    family = "inet6" if version == 6 else "inet"
    parsed = [
        Interface(
            device["ifname"],
            tuple(
                address["local"]
                for address in device.get("addr_info", [])
                if address.get("family") == family and address.get("scope") == "global"
                if not any(address.get(mark) for mark in _TRANSIENT_FLAGS)
            ),
        )
        for device in json.loads(listing or b"[]")
        if device.get("ifname") and not _VIRTUAL.fullmatch(device["ifname"])
    ]
    return [interface for interface in parsed if interface.addresses]


def usable_addresses(candidates: Sequence[Interface], sources: Collection[str]) -> tuple[str, ...]:
    """The addresses of the interfaces that have one of ``sources``, or else of all interfaces."""
    routed = [
        interface for interface in candidates if not set(interface.addresses).isdisjoint(sources)
    ]
    return tuple(address for interface in routed or candidates for address in interface.addresses)


def source_addresses(hosts: Iterable[str]) -> set[str]:
    """The local source addresses of the routes to these hosts."""
    return {source_addr for host in hosts if (source_addr := source_address(host))}


def source_address(host: str) -> str:
    """The local source address of the route to a host; "" without a route. Sends nothing."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def has_address(host: str) -> bool:
    return source_address(host) == host
