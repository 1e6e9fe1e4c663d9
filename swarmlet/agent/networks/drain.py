"""Connection draining: a task that is to stop waits for its busy clients."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final

import structlog
import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.model import defaults
from swarmlet.model.forwarding import ForwardingTables, Reachability
from swarmlet.model.objects import TaskState
from swarmlet.net.kernel.conntrack import ConnectionCounts
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import SECOND, Seconds

log = structlog.get_logger(__name__)


# --- the wait -----------------------------------------------------------------------------------

#: Counts the TCP connections to each of these addresses. Raises ForwardingFailed.
ConnectionCounter = Callable[[Collection[str]], Awaitable[Mapping[str, ConnectionCounts]]]


async def drain_connections(
    task: Assignment, *, tables: Callable[[], ForwardingTables], count: ConnectionCounter
) -> None:
    """Return when they went elsewhere, or cannot; ``tables`` are those of any moment."""
    addresses = [attachment.address for attachment in task.attachments if attachment.address]
    sleeps = falls_asleep(tables(), task)
    with trio.move_on_after(drain_timeout(task)):
        while addresses and (sleeps or has_other_backends(tables(), task)):
            started_at = trio.current_time()
            try:
                counts = await count(addresses)
            except ForwardingFailed as exc:
                log.warning("connections-not-counted", task=task.name, reason=exc.message)
                return
            if not any(c.open if sleeps else c.busy for c in counts.values()):
                return
            await trio.sleep(poll_delay(Seconds(trio.current_time() - started_at)))


# --- the decision -------------------------------------------------------------------------------
# A task that is to stop may have clients on older connections. This part is pure.
#
# It gets no new connections any more, but a kept-alive one goes on until its server ends it, and
# how a server ends it is the matter: one that is told to stop closes what is idle between two
# requests, and the next request, on its way already, is lost. So the task is not told while clients
# are busy, for some seconds; web servers end a connection in an orderly way after some number of
# requests.

#: Seconds between two looks at a task's connections; longer when a look takes long: there are many
#: flows then, and forwarding has to be looked after meanwhile.
POLL_INTERVAL: Final = Seconds(0.25)
POLL_COST_FACTOR: Final = 10


def drain_timeout(task: Assignment) -> Seconds:
    """How long a task's clients are waited for."""
    return Seconds(defaults.drain_period(task.spec.container) / SECOND)


def poll_delay(elapsed: Seconds) -> Seconds:
    """How long to wait after a look that took so long."""
    return Seconds(max(POLL_INTERVAL, POLL_COST_FACTOR * elapsed))


def falls_asleep(tables: ForwardingTables, task: Assignment) -> bool:
    """Whether a task goes because its service was idle: any connection has only just arrived."""
    service = tables.services.get(task.service_id)
    if service is None or not service.on_demand or task.desired is not TaskState.REMOVE:
        return False
    return not has_other_backends(tables, task)


def has_other_backends(tables: ForwardingTables, task: Assignment) -> bool:
    """Whether clients that leave a task find another one; if not, waiting makes it worse."""
    ready = {peer.number for peer in tables.peers.values() if peer.reach is Reachability.READY}
    return task.service_id in tables.services and any(
        other.service_id == task.service_id
        and other.id != task.task_id
        and other.serving
        and other.weight > 0
        and (other.node == tables.me or other.node in ready)
        for other in tables.tasks.values()
    )
