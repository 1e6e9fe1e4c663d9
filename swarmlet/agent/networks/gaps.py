"""Limits the time for which a node lets the clients of a service wait for its next task.

The node keeps that time itself, so the wait also ends if the managers are lost meanwhile.
"""

import math
from collections.abc import Callable
from typing import Final, NoReturn

import trio
from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingTables, ServiceRecord
from swarmlet.runtime.clock import Seconds
from swarmlet.runtime.wakeup import Wakeup

#: Enough for a task that uses up its 10 s to stop, and a first health check after 30 s.
LONGEST_GAP: Final = Seconds(60.0)


class GapLimit:
    """Clears ``in_gap`` for services whose clients have waited too long for a task."""

    def __init__(self, on_expiry: Callable[[], None]) -> None:
        self._on_expiry = on_expiry
        self._deadlines: dict[str, float] = {}
        self._next_deadline = math.inf
        self._changed = Wakeup()
        #: The latest records and their result. The planner reuses its work for the same object.
        self._received: dict[str, ServiceRecord] = {}
        self._limited: dict[str, ServiceRecord] = {}

    def apply(self, tables: ForwardingTables) -> ForwardingTables:
        """Return the forwarding tables without the ``in_gap`` marks that have expired."""
        now = trio.current_time()
        if tables.services is not self._received or now >= self._next_deadline:
            self._update(tables.services, now)
        return replace(tables, services=self._limited)

    def _update(self, services: dict[str, ServiceRecord], now: float) -> None:
        in_gap = (service.id for service in services.values() if service.in_gap)
        self._deadlines = {key: self._deadlines.get(key, now + LONGEST_GAP) for key in in_gap}
        ended = {
            key: replace(services[key], in_gap=False)
            for key, deadline in self._deadlines.items()
            if deadline <= now
        }
        self._received = services
        self._limited = services | ended if ended else services
        ahead = (deadline for deadline in self._deadlines.values() if deadline > now)
        self._next_deadline = min(ahead, default=math.inf)
        self._changed.notify()

    async def run(self) -> NoReturn:
        """Call ``on_expiry`` whenever clients have waited too long for a service's next task.

        It must call :meth:`apply`.
        """
        while True:
            await self._changed.wait_until(self._next_deadline)
            if trio.current_time() >= self._next_deadline:
                self._on_expiry()
