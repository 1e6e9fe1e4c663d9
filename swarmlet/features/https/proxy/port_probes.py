"""Finds out when a task accepts connections, if its node does not report that.

Such a node has an older release or cannot see the task's ports, or the task's service opts out.
"""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Final

import trio

from swarmlet.features.https.proxy.core.slots import Listener
from swarmlet.runtime.backoff import Backoff

#: The first and the longest pause in seconds between attempts, and the timeout of one.
FIRST_PAUSE: Final = 0.02
LONGEST_PAUSE: Final = 1.0
CONNECT_TIMEOUT: Final = 1.0

#: Seconds after which a task that does not accept connections is reported.
REPORT_AFTER: Final = 2.0

#: Attempts at once, each of which takes a file descriptor.
_PARALLEL: Final = 256


class PortProbes:
    """Connects to each wanted listener until that succeeds once; then calls ``on_listening``."""

    def __init__(self, nursery: trio.Nursery, on_listening: Callable[[], None]) -> None:
        self.listening: set[Listener] = set()
        self._nursery = nursery
        self._on_listening = on_listening
        self._probes: dict[Listener, tuple[trio.CancelScope, float]] = {}
        self._limiter = trio.CapacityLimiter(_PARALLEL)

    def watch(self, wanted: AbstractSet[Listener]) -> None:
        """Start probing newly wanted listeners, and forget those that are no longer wanted."""
        self.listening &= wanted
        for listener in self._probes.keys() - wanted:
            self._probes.pop(listener)[0].cancel()
        for listener in wanted - self.listening - self._probes.keys():
            scope = trio.CancelScope()
            self._probes[listener] = scope, trio.current_time()
            self._nursery.start_soon(self._probe, listener, scope)

    def closed(self) -> set[Listener]:
        """The listeners that have not accepted a connection for a while."""
        since = trio.current_time() - REPORT_AFTER
        return {listener for listener, (_, began) in self._probes.items() if began <= since}

    def is_probing(self) -> bool:
        return bool(self._probes)

    async def _probe(self, listener: Listener, scope: trio.CancelScope) -> None:
        backoff = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        with scope:
            while not await self._connects(listener):
                await backoff.wait()
        if not scope.cancel_called:
            del self._probes[listener]
            self.listening.add(listener)
            self._on_listening()

    async def _connects(self, listener: Listener) -> bool:
        async with self._limiter:
            with (
                suppress(OSError),
                trio.move_on_after(CONNECT_TIMEOUT),
                trio.socket.socket() as sock,
            ):
                await sock.connect(listener)
                return True
        return False
