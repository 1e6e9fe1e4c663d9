"""Keeps the connections of finished calls, so that the next call to a node needs no handshake."""

import math
from typing import Final, NamedTuple

import trio

from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime.wakeup import Wakeup

#: Seconds after its handshake for which a connection takes calls. Only the handshake checks the
#: dates of certificates, so it must be repeated.
LIFETIME: Final = 60.0

#: The most idle connections of a node. That is enough for five calls at once to each of 50 nodes.
MAX_KEPT: Final = 256

_CLOSE_TIMEOUT: Final = 5.0


class Lease(NamedTuple):
    """For how long a connection takes calls: until a time, and while ``identity`` is the latest."""

    ends_at: float
    identity: int


class CallConnection(NamedTuple):
    node: Peer
    stream: trio.abc.Stream
    lease: Lease


class KeptConnections:
    """The idle connections to other nodes. They are kept only while :meth:`run` is running."""

    def __init__(self) -> None:
        self._idle: list[CallConnection] = []
        self._identity = 0
        self._is_running = False
        self._next_check = math.inf
        self._must_check = Wakeup()

    def new_lease(self) -> Lease:
        """The lease of an outgoing or incoming connection that begins now."""
        return Lease(trio.current_time() + LIFETIME, self._identity)

    def is_valid(self, lease: Lease) -> bool:
        return lease.identity == self._identity and trio.current_time() < lease.ends_at

    def end_leases(self) -> None:
        """Let no present connection take a further call. Calls under way go on."""
        self._identity += 1
        self._must_check.set()

    def take(self, node: Peer) -> CallConnection | None:
        """An idle connection to a node, if there is one. The node may have closed it."""
        for connection in self._idle:
            if connection.node == node and self.is_valid(connection.lease):
                self._idle.remove(connection)
                return connection
        return None

    async def keep(self, connection: CallConnection) -> None:
        """Keep a connection whose call has been answered, or close it."""
        has_room = self._is_running and len(self._idle) < MAX_KEPT
        if not has_room or not self.is_valid(connection.lease):
            await trio.aclose_forcefully(connection.stream)
            return
        self._idle.append(connection)
        if connection.lease.ends_at < self._next_check:
            self._must_check.set()

    async def run(self) -> None:
        """Close each idle connection when its lease ends, and all when cancelled."""
        self._is_running = True
        try:
            while True:
                self._must_check.clear()
                await self._close_ended()
                self._next_check = min((c.lease.ends_at for c in self._idle), default=math.inf)
                await self._must_check.wait_until(self._next_check)
        finally:
            self._is_running = False
            self.end_leases()
            with trio.move_on_after(_CLOSE_TIMEOUT, shield=True):
                await self._close_ended()

    async def _close_ended(self) -> None:
        while ended := next((c for c in self._idle if not self.is_valid(c.lease)), None):
            self._idle.remove(ended)
            await trio.aclose_forcefully(ended.stream)
