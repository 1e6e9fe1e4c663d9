"""Lists the ports on which this host's programs listen, to find conflicts with services."""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from itertools import filterfalse
from pathlib import Path
from typing import Final

from msgspec.structs import astuple

from swarmlet.model.listeners import OPEN_STATES, Listener, ListeningSocket, parse_sockets

#: The engine's listeners are those of containers, whose ports are compared elsewhere.
_PROXY: Final = "docker-proxy"

#: swarmlet's DNS server listens on addresses where no port is published.
_OWN_PROGRAM: Final = "swarmlet"
_DNS: Final = 53

#: The relay for IPv6 clients has the ports of services.
_RELAY: Final = "swarmlet.net.relay"

#: The HTTP proxy has the ports of routes. It runs in this folder of the daemon's state directory.
_HTTP_PROXY: Final = "swarmlet.features.https.proxy"
_HTTP_PROXY_ROOT: Final = "/proxy/haproxy/jail"

#: The owner of a port without a process: WireGuard, NFS. VXLAN devices share theirs.
_KERNEL: Final = "the kernel"


def list_listeners() -> tuple[Listener, ...]:
    """List this host's listening ports, except those of containers. Takes some milliseconds."""
    sockets = [sock for protocol in OPEN_STATES for sock in listening_sockets(protocol)]
    programs = socket_owners({sock.inode for sock in sockets}, _program_name)
    unique = {
        Listener(
            sock.protocol, sock.port, programs.get(sock.inode, _KERNEL), sock.address, sock.ipv6
        )
        for sock in sockets
    }
    return tuple(sorted(filterfalse(_is_for_containers, unique), key=astuple))


def listening_sockets(protocol: str, *, or_connected: bool = False) -> Iterator[ListeningSocket]:
    """The sockets of a protocol that listen on this host, first IPv4 and then IPv6."""
    for family in ("", "6"):
        with suppress(OSError):
            table = Path(f"/proc/net/{protocol}{family}").read_text("ascii")
            yield from parse_sockets(table, protocol, or_connected=or_connected)


def _is_for_containers(listener: Listener) -> bool:
    return listener.program in {_PROXY, _RELAY, _HTTP_PROXY} or (
        listener.program == _OWN_PROGRAM and listener.port == _DNS
    )


def socket_owners(inodes: Collection[str], name_of: Callable[[Path], str]) -> dict[str, str]:
    """The name of each socket's process, by inode. ``name_of`` gets its folder in /proc."""
    inode_by_link = {f"socket:[{inode}]": inode for inode in inodes}
    programs: dict[str, str] = {}
    own_namespace = Path("/proc/self/ns/net").readlink()
    for process in Path("/proc").glob("[0-9]*"):
        if len(programs) == len(inode_by_link):
            break
        with suppress(OSError):  # it has ended
            if (process / "ns/net").readlink() != own_namespace:
                continue  # a container's
            if links := _open_files(process) & inode_by_link.keys():
                name = name_of(process)
                # If several processes share a socket, as a server's workers do, the first wins.
                programs = {inode_by_link[link]: name for link in links} | programs
    return programs


def _open_files(process: Path) -> set[str]:
    """The link targets of a process's file descriptors; skips those closed meanwhile."""
    targets = set[str]()
    for descriptor in (process / "fd").iterdir():
        with suppress(OSError):
            targets.add(str(descriptor.readlink()))
    return targets


def _program_name(process: Path) -> str:
    """The program name of a process; for swarmlet's processes their own name, not python."""
    words = (process / "cmdline").read_bytes().split(b"\0")[:4]
    if _RELAY.encode() in words:
        return _RELAY
    if str((process / "root").readlink()).endswith(_HTTP_PROXY_ROOT):
        return _HTTP_PROXY
    if any(word.rpartition(b"/")[2].startswith(b"swarmlet") for word in words):
        return _OWN_PROGRAM
    return (process / "comm").read_text().strip()
