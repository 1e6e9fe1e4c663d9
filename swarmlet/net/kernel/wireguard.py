"""Manages WireGuard interfaces, with the kernel's module or else with ``wireguard-go``.

``wg`` configures both. It gets private keys on standard input, never as arguments. ``wireguard-go``
daemonises itself: it outlives our daemon, and exits with its interface.
"""

import os
import shutil
import signal
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

import trio
from msgspec.structs import replace

from swarmlet.errors import ForwardingFailed, TunnelFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.links import Tunnel, TunnelChange, TunnelPeer
from swarmlet.runtime import log, packages
from swarmlet.runtime.system_calls import pidfd_open, pidfd_send_signal

#: A temporary interface that tests for kernel support.
_PROBE: Final = "swlwtry"

_TUN: Final = Path("/dev/net/tun")
_PROGRAM: Final = "wireguard-go"

#: Timeout in seconds for ``wg`` and ``wireguard-go``. A hung interface is replaced.
_COMMAND_TIMEOUT: Final = 5.0

#: Seconds for ``wireguard-go`` to end when its interface is gone.
_EXIT_TIMEOUT: Final = 1.0

#: The output of ``wg`` for a peer without an endpoint.
_NO_ENDPOINT: Final = "(none)"

#: Peers per command, to stay below the kernel's limit on arguments.
_PEERS_PER_COMMAND: Final = 500


class WireGuard:
    def __init__(self, commands: CommandRunner) -> None:
        self._commands = commands
        self._kernel_support: bool | None = None
        #: The configured endpoints, by interface and peer. WireGuard updates the endpoint of a
        #: roaming peer, which must not count as drift.
        self._endpoints: dict[tuple[str, str], str] = {}

    async def unsupported_reason(self) -> str:
        """Why this host cannot create tunnels, and how to fix that; "" if it can."""
        if shutil.which("wg") is None:
            return (
                "wg is not installed: run "
                f"{packages.install_command(['wg'], packages.detect_package_manager())}"
            )
        if await self._kernel_has_wireguard():
            return ""
        if shutil.which(_PROGRAM) is None:
            fix = packages.install_command([_PROGRAM], packages.detect_package_manager())
            return f"this kernel has no WireGuard, and {_PROGRAM} is not installed: run {fix}"
        if not _TUN.exists():
            return f"wireguard-go needs {_TUN}: run modprobe tun"
        return ""

    async def read_tunnels(self, devices: Iterable[Mapping[str, Any]]) -> dict[str, Tunnel]:
        """Read the tunnels of these entries of ``ip -j link``. A hung tunnel has an empty key."""
        return {d["ifname"]: await self._read_tunnel(d) for d in devices}

    async def handshakes(self, name: str) -> dict[str, int]:
        """When each peer's last handshake was, by its key, in seconds since the epoch."""
        lines = await self._dump(name)
        return {peer[0]: int(peer[4]) for peer in lines[1:] if int(peer[4])}

    async def configure(self, change: TunnelChange, private: str) -> None:
        """Create or change an interface. Raises TunnelFailed."""
        desired, name = change.wanted, change.name
        if change.recreate:
            if change.exists:
                await self.remove(name)
            await self._create(name)
            await self._wg(
                *("set", name, "private-key", "/dev/stdin", "listen-port", str(desired.port)),
                stdin=private,
            )
            log.info(
                "tunnel-created", device=name, by="kernel" if self._kernel_support else _PROGRAM
            )
        peer_args = [["peer", key, "remove"] for key in change.gone]
        peer_args += [_peer_arguments(key, change) for key in change.peers]
        queue = iter(peer_args)
        while batch := list(islice(queue, _PEERS_PER_COMMAND)):
            await self._wg("set", name, *(word for args in batch for word in args))
        for key in change.gone:
            self._endpoints.pop((name, key), None)
        self._endpoints.update({(name, key): peer.endpoint for key, peer in change.peers.items()})
        await self._ip("link", "set", name, "mtu", str(desired.mtu), "up")

    async def remove(self, name: str) -> None:
        """Remove an interface, and stop its ``wireguard-go`` process."""
        with _open_process(name) as pidfd:
            await self._ip("link", "del", name, may_fail=True)
            if pidfd is not None:
                await _stop_process(pidfd)

    async def _kernel_has_wireguard(self) -> bool:
        if self._kernel_support is None:
            args = ("link", "add", _PROBE, "type", "wireguard")
            self._kernel_support = await self._ip(*args, may_fail=True)
            if self._kernel_support:
                await self._ip("link", "del", _PROBE)
        return self._kernel_support

    async def _create(self, name: str) -> None:
        if reason := await self.unsupported_reason():
            raise TunnelFailed(name, reason)
        if await self._kernel_has_wireguard():
            await self._ip("link", "add", name, "type", "wireguard")
            return
        with _open_process(name) as pidfd:  # a leftover process would block the new one
            if pidfd is not None:
                await _stop_process(pidfd)
        # With any other LOG_LEVEL it would keep our pipes open for its whole life.
        await self._run(name, "env", "LOG_LEVEL=silent", _PROGRAM, name)

    async def _read_tunnel(self, device: Mapping[str, Any]) -> Tunnel:
        name, up = device["ifname"], "UP" in device.get("flags", ())
        try:
            interface, *peers = await self._dump(name)
            return Tunnel(
                key=interface[1],
                port=int(interface[2]),
                mtu=device.get("mtu", 0),
                up=up,
                peers={
                    key: self._as_configured(name, key, peer) for key, peer in map(_peer, peers)
                },
            )
        except (TunnelFailed, ValueError, IndexError) as exc:
            log.warning("tunnel-broken", device=name, reason=str(exc))
            return Tunnel(key="", port=0, mtu=0, up=up)

    def _as_configured(self, name: str, key: str, peer: TunnelPeer) -> TunnelPeer:
        """The peer with the endpoint that we configured, so that roaming is not seen as drift."""
        configured = self._endpoints.get((name, key))
        if configured is None or (configured and peer.endpoint == _NO_ENDPOINT):
            return peer
        return replace(peer, endpoint=configured)

    async def _dump(self, name: str) -> list[list[str]]:
        text = await self._wg("show", name, "dump")
        return [line.split("\t") for line in text.splitlines()]

    async def _wg(self, *args: str, stdin: str = "") -> str:
        return await self._run(" ".join(("wg", *args[:2])), "wg", *args, stdin=stdin)

    async def _run(self, subject: str, *argv: str, stdin: str = "") -> str:
        try:
            output = await self._commands.run(*argv, stdin=stdin, time_limit=_COMMAND_TIMEOUT)
        except ForwardingFailed as exc:
            raise TunnelFailed(subject, exc.message) from exc
        if output.status:
            raise TunnelFailed(subject, output.stderr.decode(errors="replace"))
        return output.stdout.decode(errors="replace")

    async def _ip(self, *args: str, may_fail: bool = False) -> bool:
        """Run ``ip``; return whether it succeeded. Raises TunnelFailed unless it ``may_fail``."""
        output = await self._commands.run("ip", *args)
        if output.status and not may_fail:
            raise TunnelFailed("ip " + " ".join(args), output.stderr.decode(errors="replace"))
        return output.status == 0


def _peer_arguments(key: str, change: TunnelChange) -> list[str]:
    peer = change.peers[key]
    arguments = ["peer", key]
    if peer.endpoint:
        arguments += ["endpoint", peer.endpoint]
    # WireGuard removes a peer's addresses before it sets them, even the same ones, and drops the
    # packets in between. Each key rotation changes the keepalive of peers that carry traffic.
    if key not in change.same_address:
        arguments += ["allowed-ips", f"{peer.address}/32"]
    arguments += ["persistent-keepalive", str(peer.keepalive)]
    return arguments


def _peer(fields: list[str]) -> tuple[str, TunnelPeer]:
    key, _, endpoint, addresses, _, _, _, keepalive = fields
    return key, TunnelPeer(
        endpoint=endpoint,
        address=addresses.removesuffix("/32"),
        keepalive=int(keepalive) if keepalive.isdigit() else 0,
    )


@contextmanager
def _open_process(name: str) -> Iterator[int | None]:
    """A pidfd of the ``wireguard-go`` process of an interface; None if there is none.

    Its control socket cannot identify it: the socket has the process id from before the fork.
    """
    own_namespace = Path("/proc/self/ns/net").readlink()
    pidfd: int | None = None
    for proc_dir in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            args = (proc_dir / "cmdline").read_bytes().split(b"\0")
            serves = Path(os.fsdecode(args[0])).name == _PROGRAM and name.encode() in args[1:]
            if serves and (proc_dir / "ns/net").readlink() == own_namespace:
                pidfd = pidfd_open(int(proc_dir.name))
                break
    try:
        yield pidfd
    finally:
        if pidfd is not None:
            os.close(pidfd)


async def _stop_process(pidfd: int) -> None:
    """Wait for ``wireguard-go`` to exit, and kill it after a timeout."""
    with trio.move_on_after(_EXIT_TIMEOUT):
        await trio.lowlevel.wait_readable(pidfd)
        return
    with suppress(ProcessLookupError):
        pidfd_send_signal(pidfd, signal.SIGKILL)
    with trio.move_on_after(_EXIT_TIMEOUT):
        await trio.lowlevel.wait_readable(pidfd)
