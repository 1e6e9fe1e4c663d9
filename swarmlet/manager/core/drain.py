"""Delays the stop of tasks until no node sends them new connections. Pure.

A task is first withdrawn from every node's load balancer. It is stopped :data:`LINGER` after all
nodes have confirmed that, or after :data:`PATIENCE`, since a silent node must not keep a task
alive. A task with a shutdown delay is also held for that time.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from swarmlet.runtime.clock import Seconds

# Timeout in seconds for confirmations. By default a silent node is marked down sooner; a node that
# is only slow still forwards clients.
PATIENCE: Final = Seconds(10.0)

# Seconds for requests in flight to finish: many servers stop answering as soon as they are stopped.
LINGER: Final = Seconds(0.5)


class _Batch(msgspec.Struct):
    """Tasks that were withdrawn together, and the message that each node has yet to confirm."""

    task_ids: list[str]
    unconfirmed: dict[str, int]
    deadline: float


class DrainTracker:
    """Tracks the tasks whose stop waits for confirmations from nodes or for a shutdown delay."""

    def __init__(self) -> None:
        self._batches: list[_Batch] = []
        self._deferred: set[str] = set()
        #: When the shutdown delays of tasks end, by service; and those tasks.
        self._delays: dict[str, dict[str, float]] = {}
        self._delayed: set[str] = set()
        #: When the next batch or delay expires.
        self.wake_at = math.inf

    def begin(self, task_ids: Iterable[str], nodes: Mapping[str, int], now: float) -> None:
        """Delay these tasks' stop until each node confirms its message number in ``nodes``."""
        new = [task_id for task_id in task_ids if task_id not in self._deferred]
        if nodes and new:
            self._deferred.update(new)
            self._batches.append(_Batch(new, dict(nodes), now + PATIENCE))
            self.wake_at = min(self.wake_at, now + PATIENCE)

    def delay(self, service_id: str, task_id: str, until: float) -> None:
        """Hold a task's stop until a given time, regardless of confirmations."""
        self._delays.setdefault(service_id, {})[task_id] = until
        self._delayed.add(task_id)
        self.wake_at = min(self.wake_at, until)

    def has_delays(self, service_id: str) -> bool:
        return service_id in self._delays

    def end_delays(self, service_id: str, now: float = math.inf) -> list[str]:
        """End a service's shutdown delays that expire by ``now``; return their tasks."""
        delays = self._delays.pop(service_id, {})
        if rest := {task_id: until for task_id, until in delays.items() if until > now}:
            self._delays[service_id] = rest
        ended = [task_id for task_id in delays if task_id not in rest]
        self._delayed.difference_update(ended)
        return ended

    def is_draining(self, task_id: str) -> bool:
        return task_id in self._deferred or task_id in self._delayed

    def on_reconnect(self, node_id: str, seq: int) -> None:
        """Wait for a reconnected node to confirm message ``seq``, not one of its old session."""
        for batch in self._batches:
            if node_id in batch.unconfirmed:
                batch.unconfirmed[node_id] = seq

    def confirm(self, node_id: str, seq: float, now: float) -> None:
        """Record a node's confirmation up to ``seq``.

        A fully confirmed batch expires after LINGER.
        """
        for batch in self._batches:
            if node_id in batch.unconfirmed and batch.unconfirmed[node_id] <= seq:
                del batch.unconfirmed[node_id]
                if not batch.unconfirmed:
                    batch.deadline = min(batch.deadline, now + LINGER)
                    self.wake_at = min(self.wake_at, batch.deadline)

    def remove_node(self, node_id: str, now: float) -> None:
        """Stop waiting for the confirmations of a node that is down or removed."""
        self.confirm(node_id, math.inf, now)

    def expired(self, now: float) -> list[tuple[list[str], Collection[str]]]:
        """Remove and return the tasks that may stop now, with the nodes that never confirmed."""
        due = [batch for batch in self._batches if batch.deadline <= now]
        self._batches = [batch for batch in self._batches if batch.deadline > now]
        delayed = [
            task_id for ident in list(self._delays) for task_id in self.end_delays(ident, now)
        ]
        deadlines = [batch.deadline for batch in self._batches]
        deadlines += (min(delays.values()) for delays in self._delays.values())
        self.wake_at = min(deadlines, default=math.inf)
        for batch in due:
            self._deferred.difference_update(batch.task_ids)
        if delayed:
            due.append(_Batch(delayed, {}, now))
        return [(batch.task_ids, batch.unconfirmed.keys()) for batch in due]
