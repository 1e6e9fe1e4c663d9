"""WireGuard interfaces of this host: by the kernel where it has them, else by ``wireguard-go``.

``wg`` (Debian's wireguard-tools) speaks to both. A private key goes to it by its standard input,
never by a command line. ``wireguard-go`` makes a process of its own, nobody's child: it lives on
when the daemon ends, and ends with its interface.
"""

import os
import shutil
import signal
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

import structlog
import trio
from msgspec.structs import replace

from swarmlet.errors import ForwardingFailed, TunnelFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.links import Tunnel, TunnelChange, TunnelPeer
from swarmlet.runtime import packages

log = structlog.get_logger()

#: An interface that is made only to see whether the kernel can.
_PROBE: Final = "swlwtry"

_TUN: Final = Path("/dev/net/tun")
_PROGRAM: Final = "wireguard-go"

#: Seconds: it answers in milliseconds. One that hangs is replaced.
ANSWERS_WITHIN: Final = 5.0

#: Seconds for ``wireguard-go`` to end when its interface is gone.
_ENDS_WITHIN: Final = 1.0

#: What ``wg`` shows where it knows no endpoint.
_NO_ENDPOINT: Final = "(none)"

#: Peers of one command, which may be as long as 128 KiB for each word and 2 MiB in all.
_PEERS_PER_COMMAND: Final = 500


class WireGuard:
    """Looks at tunnels, makes and changes them."""

    def __init__(self, commands: CommandRunner) -> None:
        self._commands = commands
        self._kernel_support: bool | None = None
        #: The endpoints that were set, by interface and peer. WireGuard follows a peer that speaks
        #: from elsewhere, which is no difference to be repaired.
        self._endpoints: dict[tuple[str, str], str] = {}

    async def unsupported_reason(self) -> str:
        """Why this host can have no tunnels, and what to do about it; or nothing."""
        if shutil.which("wg") is None:
            return (
                "wg is not installed: run "
                f"{packages.install_command(['wg'], packages.detect_package_manager())}"
            )
        if await self._kernel_can():
            return ""
        if shutil.which(_PROGRAM) is None:
            fix = packages.install_command([_PROGRAM], packages.detect_package_manager())
            return f"this kernel has no WireGuard, and {_PROGRAM} is not installed: run {fix}"
        if not _TUN.exists():
            return f"wireguard-go needs {_TUN}: run modprobe tun"
        return ""

    async def read_tunnels(self, devices: Iterable[Mapping[str, Any]]) -> dict[str, Tunnel]:
        """The tunnels that these links (of ``ip -j link``) are; what hangs has no key."""
        return {d["ifname"]: await self._read_tunnel(d) for d in devices}

    async def handshakes(self, name: str) -> dict[str, int]:
        """When each peer's last handshake was, by its key, in seconds since the epoch."""
        lines = await self._dump(name)
        return {peer[0]: int(peer[4]) for peer in lines[1:] if int(peer[4])}

    async def configure(self, change: TunnelChange, private: str) -> None:
        """Make or change an interface. Raises TunnelFailed."""
        desired, name = change.wanted, change.name
        assert desired is not None
        if change.anew:
            if change.exists:
                await self.remove(name)
            await self._make(name)
            await self._wg(
                *("set", name, "private-key", "/dev/stdin", "listen-port", str(desired.port)),
                stdin=private,
            )
            log.info(
                "tunnel-created", device=name, by="kernel" if self._kernel_support else _PROGRAM
            )
        peer_args = [["peer", key, "remove"] for key in change.gone]
        peer_args += [_peer_arguments(key, peer) for key, peer in change.peers.items()]
        queue = iter(peer_args)
        while batch := list(islice(queue, _PEERS_PER_COMMAND)):
            await self._wg("set", name, *(word for args in batch for word in args))
        for key in change.gone:
            self._endpoints.pop((name, key), None)
        self._endpoints.update({(name, key): peer.endpoint for key, peer in change.peers.items()})
        await self._ip("link", "set", name, "mtu", str(desired.mtu), "up")

    async def remove(self, name: str) -> None:
        """Remove an interface, and end what holds it."""
        with _holder(name) as holder:
            await self._ip("link", "del", name, may_fail=True)
            if holder is not None:
                await _end(holder)

    async def _kernel_can(self) -> bool:
        if self._kernel_support is None:
            args = ("link", "add", _PROBE, "type", "wireguard")
            self._kernel_support = await self._ip(*args, may_fail=True)
            if self._kernel_support:
                await self._ip("link", "del", _PROBE)
        return self._kernel_support

    async def _make(self, name: str) -> None:
        if reason := await self.unsupported_reason():
            raise TunnelFailed(name, reason)
        if await self._kernel_can():
            await self._ip("link", "add", name, "type", "wireguard")
            return
        with _holder(name) as holder:  # of an interface that is gone: it would refuse another
            if holder is not None:
                await _end(holder)
        # Silent: with another LOG_LEVEL of ours it would hold our pipes for as long as it lives.
        argv = ("env", "LOG_LEVEL=silent", _PROGRAM, name)
        try:
            output = await self._commands.run(*argv, time_limit=ANSWERS_WITHIN)
        except ForwardingFailed as exc:
            raise TunnelFailed(name, exc.message) from exc
        if output.status:
            raise TunnelFailed(name, output.stderr.decode(errors="replace"))

    async def _read_tunnel(self, device: Mapping[str, Any]) -> Tunnel:
        name, up = device["ifname"], "UP" in device.get("flags", ())
        try:
            interface, *peers = await self._dump(name)
            return Tunnel(
                key=interface[1],
                port=int(interface[2]),
                mtu=device.get("mtu", 0),
                up=up,
                peers={key: self._as_set(name, key, peer) for key, peer in map(_peer, peers)},
            )
        except (TunnelFailed, ValueError, IndexError) as exc:
            log.warning("tunnel-broken", device=name, reason=str(exc))
            return Tunnel(key="", port=0, mtu=0, up=up)

    def _as_set(self, name: str, key: str, peer: TunnelPeer) -> TunnelPeer:
        """A peer with the endpoint that was set, if it has any."""
        configured = self._endpoints.get((name, key))
        if configured is None or (configured and peer.endpoint == _NO_ENDPOINT):
            return peer
        return replace(peer, endpoint=configured)

    async def _dump(self, name: str) -> list[list[str]]:
        text = await self._wg("show", name, "dump")
        return [line.split("\t") for line in text.splitlines()]

    async def _wg(self, *words: str, stdin: str = "") -> str:
        command = " ".join(("wg", *words[:2]))
        try:
            output = await self._commands.run("wg", *words, stdin=stdin, time_limit=ANSWERS_WITHIN)
        except ForwardingFailed as exc:
            raise TunnelFailed(command, exc.message) from exc
        if output.status:
            raise TunnelFailed(command, output.stderr.decode(errors="replace"))
        return output.stdout.decode(errors="replace")

    async def _ip(self, *words: str, may_fail: bool = False) -> bool:
        """Whether it did; raises TunnelFailed if it must."""
        output = await self._commands.run("ip", *words)
        if output.status and not may_fail:
            raise TunnelFailed("ip " + " ".join(words), output.stderr.decode(errors="replace"))
        return output.status == 0


def _peer_arguments(key: str, peer: TunnelPeer) -> list[str]:
    return [
        *("peer", key),
        *(("endpoint", peer.endpoint) if peer.endpoint else ()),
        *("allowed-ips", f"{peer.address}/32"),
        *("persistent-keepalive", str(peer.keepalive)),
    ]


def _peer(fields: list[str]) -> tuple[str, TunnelPeer]:
    key, _, endpoint, addresses, _, _, _, keepalive = fields
    return key, TunnelPeer(
        endpoint=endpoint,
        address=addresses.removesuffix("/32"),
        keepalive=int(keepalive) if keepalive.isdigit() else 0,
    )


@contextmanager
def _holder(name: str) -> Iterator[int | None]:
    """The process that serves an interface, as a file descriptor; None where the kernel does.

    Not by its socket: who listens there is the process that it was before it went its own way.
    """
    own_namespace = Path("/proc/self/ns/net").readlink()
    pidfd: int | None = None
    for proc_dir in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            words = (proc_dir / "cmdline").read_bytes().split(b"\0")
            serves = Path(os.fsdecode(words[0])).name == _PROGRAM and name.encode() in words[1:]
            if serves and (proc_dir / "ns/net").readlink() == own_namespace:
                pidfd = os.pidfd_open(int(proc_dir.name))
                break
    try:
        yield pidfd
    finally:
        if pidfd is not None:
            os.close(pidfd)


async def _end(holder: int) -> None:
    """Wait until it has ended with its interface; end it if it does not."""
    with trio.move_on_after(_ENDS_WITHIN):
        await trio.lowlevel.wait_readable(holder)
        return
    with suppress(ProcessLookupError):
        signal.pidfd_send_signal(holder, signal.SIGKILL)
    with trio.move_on_after(_ENDS_WITHIN):
        await trio.lowlevel.wait_readable(holder)
