"""Runs the relay while this node has published ports and an IPv6 address for their clients."""

import ipaddress
import math
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import trio

import swarmlet
from swarmlet.errors import DiskFailed
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.detached.files import short_socket_path
from swarmlet.net.detached.supervisor import PUBLISH_TIMEOUT, ProcessSupervisor
from swarmlet.net.kernel.monitor import watch_ipv6_addresses
from swarmlet.net.plan.relay import RelayPort, relay_ports
from swarmlet.net.relay import control
from swarmlet.runtime import fallback, log
from swarmlet.runtime.durable import TRY_AGAIN
from swarmlet.runtime.wakeup import Wakeup

#: Seconds for which the relay stays without an address: connections outlive a link that flaps.
ADDRESS_GRACE: Final = 120.0

#: Timeout in seconds for the relay's answer, which takes about a millisecond.
ANSWER_TIMEOUT: Final = 3.0

_ADDRESSES: Final = Path("/proc/net/if_inet6")


class RelaySupervisor(ProcessSupervisor):
    """Keeps one relay running while it is needed, with its files in ``directory``."""

    def __init__(self, directory: Path, *, version: str = swarmlet.__version__) -> None:
        super().__init__("relay", directory / control.TABLE, directory / control.RECORD, version)
        self._tables = ForwardingTables()
        self._changed = Wakeup()
        self._settled = Wakeup()
        self._settled.set()
        self._stop_at = math.inf

    def set_tables(self, tables: ForwardingTables) -> None:
        previous, self._tables = self._tables, tables
        if _relevant(tables) == _relevant(previous):
            return  # most changes concern tasks
        if self._runs:
            self._settled.clear()
        self._changed.set()

    async def wait_applied(self) -> None:
        """Wait with a timeout until the relay listens on the ports of the latest records."""
        with trio.move_on_after(PUBLISH_TIMEOUT):
            await self._settled.wait()

    async def _supervise(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super()._supervise)
            is_watching = False
            while True:
                self._changed.clear()
                ports = relay_ports(self._tables)
                if ports and not is_watching:
                    is_watching = True
                    await nursery.start(watch_ipv6_addresses, self._changed.set)
                # Until it has its records, a daemon leaves the relay of its predecessor alone.
                deadline = await self._apply(ports) if self._tables.me else math.inf
                if not self._changed.is_set():
                    self._settled.set()
                await self._changed.wait_until(deadline)

    async def _apply(self, ports: Collection[RelayPort]) -> float:
        """Start, update or stop the relay; return the time of the next check."""
        now = trio.current_time()
        if ports and has_clients_address(ports):
            self._stop_at = math.inf
        else:
            grace = ADDRESS_GRACE if ports and self._requested.is_set() else 0.0
            self._stop_at = min(self._stop_at, now + grace)
        try:
            if now < self._stop_at:
                await self._publish(msgspec.json.encode(ports))
                return self._stop_at
            if self._requested.is_set() or self._write_error:
                await self.stop()
        except (DiskFailed, OSError) as exc:
            log.warning("relay-not-updated", reason=str(exc))
            return now + TRY_AGAIN
        return math.inf

    async def _publish(self, data: bytes) -> None:
        if data != self._written:
            async with self._files:
                await self._write(data)
            await self._wait_started()
            await self._refresh()

    async def stop(self) -> None:
        """End the relay, and remove its files."""
        await super().stop()
        fallback.remove(self.table.parent / control.SOCKET)

    async def problems(self, *, fix: bool = False) -> tuple[str, ...]:
        """Why some IPv6 clients are not served. With ``fix``, a relay that hangs is replaced."""
        if fix and await self.problem():
            await self.restart()
        if problem := await self.problem():
            return (f"IPv6 clients are not served: {problem}",)
        return await self._refresh() or () if self._requested.is_set() else ()

    async def _health_problem(self, pid: int) -> str:
        is_silent = await self._refresh() is None
        return f"the relay (process {pid}) does not answer" if is_silent else ""

    async def _refresh(self) -> tuple[str, ...] | None:
        """Make the relay reload its table; return its problems, or None if it does not answer."""
        with (
            suppress(OSError, msgspec.DecodeError),
            trio.move_on_after(ANSWER_TIMEOUT),
            trio.socket.from_stdlib_socket(control.new_socket()) as sock,
            short_socket_path(fallback.locate(self.table.parent / control.SOCKET)) as address,
        ):
            await sock.connect(address)
            await sock.send(control.REFRESH)
            return msgspec.json.decode(await sock.recv(control.MESSAGE_SIZE), type=tuple[str, ...])
        return None


def _relevant(tables: ForwardingTables) -> tuple[object, ...]:
    return tables.me, tables.data_port, tables.control_port, tables.services


def has_clients_address(ports: Collection[RelayPort]) -> bool:
    """Whether this machine has an IPv6 address at which clients of these ports may arrive.

    Nearly every machine has ::1 and link-local addresses, so ::1 counts only if a port names it.
    """
    named = {ipaddress.IPv6Address(address) for address in {port.address for port in ports}}
    serves_all = any(address.is_unspecified for address in named)
    return any(
        address in named or (serves_all and not address.is_loopback and not address.is_link_local)
        for address in own_ipv6_addresses()
    )


def own_ipv6_addresses() -> Iterator[ipaddress.IPv6Address]:
    with suppress(OSError):  # the kernel has no IPv6
        for line in _ADDRESSES.read_bytes().splitlines():
            yield ipaddress.IPv6Address(int(line.split()[0], 16))
