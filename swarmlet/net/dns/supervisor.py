"""Publishes names to the resolver's process, and checks that it answers.

A new resolver listens on the same addresses before the old one exits, so no query is lost.
"""

import signal
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import trio

import swarmlet
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.detached.supervisor import ProcessSupervisor
from swarmlet.net.dns import files
from swarmlet.net.dns.files import PORT, RECORD, TABLE, NameTable
from swarmlet.runtime import fallback
from swarmlet.runtime.pacing import compute

#: Timeout in seconds for the health check, which takes a millisecond.
ANSWER_TIMEOUT: Final = 1.0

#: The health check: a PTR query for 100.64.0.0, which never depends on the upstream servers.
_HEALTH_QUERY: Final = bytes.fromhex("5357 0100 0001 0000 0000 0000") + (
    b"\x010\x010\x0264\x03100\x07in-addr\x04arpa\0\0\x0c\0\1"
)


class ResolverSupervisor(ProcessSupervisor):
    """Keeps one resolver running, with its files in ``directory``. They need not survive a boot.

    ``port`` is 53 except in tests. ``extra`` are further arguments for the resolver.
    """

    def __init__(
        self,
        directory: Path,
        *,
        version: str = swarmlet.__version__,
        port: int = PORT,
        extra: tuple[str, ...] = (),
    ) -> None:
        super().__init__("resolver", directory / TABLE, directory / RECORD, version, extra)
        self._port = port
        self._listen: tuple[str, ...] = ()

    async def publish(
        self,
        tables: ForwardingTables,
        listen: Sequence[str],
        nameservers: Mapping[str, Sequence[str]],
    ) -> None:
        """Write a new name table, which the resolver reads within 0.2 s. Raises DiskFailed.

        ``listen`` are the gateway addresses of this node's networks, ``nameservers`` the custom
        servers by task. It waits for the resolver to listen, with a timeout so that containers
        still start.
        """
        if not (self._requested.is_set() or listen or _expects_clients(tables)):
            self._write_error = ""
            return
        servers_by_task = {task: tuple(servers) for task, servers in nameservers.items()}
        table = NameTable(
            tables=tables, listen=tuple(listen), nameservers=servers_by_task, port=self._port
        )
        async with self._files:
            is_long = len(tables.tasks) > files.MANY_TASKS
            data = await compute(lambda: files.encode_table(table), is_long=is_long)
            await self._write(data)
            self._listen = tuple(listen)
        if fallback.locate(self.table) != self.table:  # the resolver watches only the disk
            with self._open_process() as process:
                if process is not None and process.version == self._version:
                    process.send(signal.SIGIO)
        await self._wait_started()

    async def _health_problem(self, pid: int) -> str:
        for address in self._listen:
            if not await is_responding(address, self._port):
                return f"the resolver (process {pid}) does not answer at {address}"
        return ""


def _expects_clients(tables: ForwardingTables) -> bool:
    """Whether the cluster has an overlay network or a published port, so tasks may need DNS."""
    return any(not network.ingress for network in tables.networks.values()) or any(
        service.port_groups for service in tables.services.values()
    )


async def is_responding(address: str, port: int) -> bool:
    """Whether a local DNS server responds. Also true if the address is not on this host."""
    with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            await sock.bind((address, 0))
            await sock.connect((address, port))
            with trio.move_on_after(ANSWER_TIMEOUT):
                await sock.send(_HEALTH_QUERY)
                return bool(await sock.recv(512))
        except ConnectionError:
            return False
        except OSError:  # the bridge is missing, which is reported elsewhere
            return True
    return False
