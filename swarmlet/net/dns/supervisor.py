"""Publishes names to the resolver's process, and checks that it answers.

A successor listens beside the resolver on the same addresses before that ends, so that no question
is lost.
"""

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
from swarmlet.runtime.pacing import compute

#: For a resolver to answer a question; it takes a millisecond.
ANSWERS_WITHIN: Final = 1.0

#: A question (RFC 1035): whose address is 100.64.0.0? All others than a cluster's own names wait
#: for the host's resolvers, which may be out of reach.
_QUESTION: Final = bytes.fromhex("5357 0100 0001 0000 0000 0000") + (
    b"\x010\x010\x0264\x03100\x07in-addr\x04arpa\0\0\x0c\0\1"
)


class ResolverSupervisor(ProcessSupervisor):
    """Keeps one resolver running for ``directory``, which is wiped at boot or need not survive one.

    ``port`` is 53 but in tests; ``extra`` are further arguments for the resolver.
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
        """Hand the resolver a new table; it has read it within a fifth of a second.

        ``listen`` are the gateway addresses of this node's networks, ``nameservers`` those that
        services name, by task. While ``run`` runs, a resolver listens when this returns, unless
        that takes long: names that are late must not keep containers from their start.
        Raises DiskFailed if the file cannot be written.
        """
        if not (self._requested.is_set() or listen or _expects_clients(tables)):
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
        await self._wait_started()

    async def _health_problem(self, pid: int) -> str:
        for address in self._listen:
            if not await is_responding(address, self._port):
                return f"the resolver (process {pid}) does not answer at {address}"
        return ""


def _expects_clients(tables: ForwardingTables) -> bool:
    """Whether the cluster uses networks. The resolver starts then, ahead of this node's tasks."""
    return any(not network.ingress for network in tables.networks.values()) or any(
        service.ports for service in tables.services.values()
    )


async def is_responding(address: str, port: int) -> bool:
    """Whether a DNS server of this host says anything; yes also where nobody could listen."""
    with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            await sock.bind((address, 0))
            await sock.connect((address, port))
            with trio.move_on_after(ANSWERS_WITHIN):
                await sock.send(_QUESTION)
                return bool(await sock.recv(512))
        except ConnectionError:
            return False
        except OSError:  # its bridge is not there (yet), and named as such elsewhere
            return True
    return False
