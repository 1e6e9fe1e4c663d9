"""Resets TCP connections whose clients are gone, once the server's node can be reached.

Otherwise a database would keep those sessions for hours, with their transactions and locks.

A reset needs the connection's sequence number, which the server tells in its answer to a SYN
(RFC 9293, 3.10.7.4). The rules note each such probe, and turn the answer into a reset.
"""

import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import trio

from swarmlet.errors import DiskFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import ConnectionTuple
from swarmlet.net.kernel.stale_flows import PROBE_PAUSES, SYN, ServerEnds, send_probes
from swarmlet.net.plan.lost_nodes import lost_nodes
from swarmlet.net.plan.planner import ForwardingPlan
from swarmlet.runtime import fallback
from swarmlet.runtime.wakeup import Wakeup

FILE: Final = "abandoned-servers"


class AbandonedServers:
    """The TCP connections whose server ends this node has yet to reset.

    A file keeps them over a restart or a boot. ``plan`` returns the plan in the kernel, and
    ``applied`` is notified after each change of it.
    """

    def __init__(
        self,
        directory: Path,
        commands: CommandRunner,
        plan: Callable[[], ForwardingPlan],
        applied: Wakeup,
    ) -> None:
        self._path = directory / FILE
        self._commands = commands
        self._plan = plan
        self._applied = applied
        self._owed = set[ServerEnds]()
        self._write_lock = trio.Lock()

    def load(self) -> set[ServerEnds]:
        """Load the servers that an earlier daemon has not reset; none if its file is unusable."""
        with suppress(OSError, msgspec.MsgspecError):
            saved = fallback.locate(self._path).read_bytes()
            self._owed = msgspec.msgpack.decode(saved, type=set[ServerEnds])
        return set(self._owed)

    async def reset(self, servers: ServerEnds) -> None:
        """Wait until the servers' node is reachable, then reset their ends of the connections."""
        if servers not in self._owed:
            self._owed.add(servers)
            await self._save()
        while not await self._probe(servers):
            while self._is_away(servers.node):
                await self._applied.wait()
        self._owed.discard(servers)
        await self._save()

    async def forget(self) -> None:
        self._owed.clear()
        await self._save()

    async def _probe(self, servers: ServerEnds) -> bool:
        """Probe several times, since a returned node may need a while to get its records.

        Returns False as soon as the node is away.
        """
        for pause in PROBE_PAUSES:
            await trio.sleep(pause)
            if self._is_away(servers.node):
                return False
            # There is no route to a dead task, so its probe would leave by the host's own network.
            live = self._plan().live
            ends = [end for end in servers.ends if _address_of(end) in live]
            await send_probes(self._commands, ends, SYN)
        return True

    def _is_away(self, node: int) -> bool:
        tables = self._plan().tables
        return not tables.me or node in lost_nodes(tables)

    async def _save(self) -> None:
        async with self._write_lock:
            if not self._owed:
                await trio.to_thread.run_sync(fallback.remove, self._path)
                return
            with suppress(DiskFailed):  # the copy in memory still outlasts a restart
                data = msgspec.msgpack.encode(self._owed)
                await trio.to_thread.run_sync(fallback.save, self._path, data)


def _address_of(end: ConnectionTuple) -> str:
    """The server's address. In the tuple of its replies, that is in the field ``client``."""
    return socket.inet_ntoa(end.client)
