"""Waits for the clients of a task that is to stop, as :mod:`.relief` decides."""

from collections.abc import Awaitable, Callable, Collection, Mapping

import structlog
import trio

from swarmlet.agent import relief
from swarmlet.clock import Seconds
from swarmlet.errors import ForwardingFailed
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.kernel.conntrack import ConnectionCounts
from swarmlet.rpc.core.messages import Assignment

log = structlog.get_logger(__name__)

#: Counts the TCP connections to each of these addresses. Raises ForwardingFailed.
ConnectionCounter = Callable[[Collection[str]], Awaitable[Mapping[str, ConnectionCounts]]]


async def drain_connections(
    task: Assignment, *, tables: Callable[[], ForwardingTables], count: ConnectionCounter
) -> None:
    """Return when they went elsewhere, or cannot; ``tables`` are those of any moment."""
    addresses = [attachment.address for attachment in task.attachments if attachment.address]
    with trio.move_on_after(relief.drain_timeout(task)):
        while addresses and relief.has_other_backends(tables(), task):
            started_at = trio.current_time()
            try:
                counts = await count(addresses)
            except ForwardingFailed as exc:
                log.warning("connections-not-known", task=task.name, reason=exc.message)
                return
            if not any(connections.busy for connections in counts.values()):
                return
            await trio.sleep(relief.poll_delay(Seconds(trio.current_time() - started_at)))
