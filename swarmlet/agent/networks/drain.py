"""Connection draining: a task that is to stop waits for its busy clients."""

import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from typing import Final

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.model import defaults
from swarmlet.model.forwarding import ForwardingTables, Reachability, ServiceRecord, TaskRecord
from swarmlet.model.networks import NODE_POOL
from swarmlet.model.objects import TaskState
from swarmlet.net.kernel.conntrack import ConnectionCounts
from swarmlet.net.plan.topology import in_subnets
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Seconds

# --- the wait -----------------------------------------------------------------------------------

#: Counts the TCP connections to each of these addresses. Raises ForwardingFailed.
ConnectionCounter = Callable[[Collection[str]], Awaitable[Mapping[str, ConnectionCounts]]]


async def drain_connections(
    task: Assignment,
    *,
    tables: Callable[[], ForwardingTables],
    count: ConnectionCounter,
    routed: "RoutedServices",
) -> None:
    """Wait until a task's clients have moved elsewhere, if they can, or the drain times out."""
    addresses = [attachment.address for attachment in task.attachments if attachment.address]
    sleeps = falls_asleep(tables(), task)
    began = trio.current_time()
    is_routed = routed.includes(task.service_id, began)
    with trio.move_on_after(defaults.drain_period(task.spec.container) / SECOND):
        while addresses:
            has_others = has_other_backends(tables(), task)
            # Proxies hold new requests while a service has no task. So the last task gets only a
            # short time for those that it has, or it would keep all the others waiting.
            is_early = trio.current_time() < began + LAST_TASK_WAIT
            awaits_proxies = is_routed and (has_others or is_early)
            if not (sleeps or has_others or awaits_proxies):
                return  # its clients have nowhere to go, and waiting would only delay a successor
            started_at = trio.current_time()
            try:
                counts = await count(addresses)
            except ForwardingFailed as exc:
                log.warning("connections-not-counted", task=task.name, reason=exc.message)
                return
            if not _has_clients(counts.values(), sleeps=sleeps, has_others=has_others):
                # A slow request sends no packets, so it does not count as busy.
                has_slow_requests = awaits_proxies and has_requests(tables(), counts.values())
                if not has_slow_requests:
                    return
            elapsed = trio.current_time() - started_at
            await trio.sleep(max(POLL_INTERVAL, POLL_COST_FACTOR * elapsed))


def _has_clients(counts: Iterable[ConnectionCounts], *, sleeps: bool, has_others: bool) -> bool:
    """Whether a task has connections that are worth waiting for."""
    if sleeps:
        # The service was idle, so any connection is a client that came at the last moment.
        return any(count.open for count in counts)
    # An idle connection, as in a pool, may stay open for ever, and would delay every stop.
    return has_others and any(count.busy for count in counts)


# --- the decision -------------------------------------------------------------------------------
# A task that is to stop may have clients on older connections. This part is pure.
#
# It gets no new connections, but a keep-alive connection lasts until the server closes it. A server
# that gets the stop signal closes connections between two requests, and loses a request that is
# already on its way. So the signal is delayed for some seconds while clients are busy: web servers
# close a connection cleanly after a number of requests.

#: Seconds between counts of a task's connections, and the pause as a multiple of a count's duration
#: if that is longer: counting many flows must leave time for forwarding updates.
POLL_INTERVAL: Final = Seconds(0.25)
POLL_COST_FACTOR: Final = 10

#: Seconds that the last task of a routed service gets for its requests. New ones wait meanwhile.
LAST_TASK_WAIT: Final = Seconds(5.0)

#: Seconds after its last route was moved or removed, in which a service counts as routed.
FORMER_ROUTE_TIME: Final = Seconds(60.0)


def falls_asleep(tables: ForwardingTables, task: Assignment) -> bool:
    """Whether a task is being stopped because its idle service scales to zero."""
    service = tables.services.get(task.service_id)
    if service is None or not service.on_demand or task.desired is not TaskState.REMOVE:
        return False
    return not has_other_backends(tables, task)


class RoutedServices:
    """The services whose tasks may be handling proxied requests: they have or just had a route."""

    def __init__(self) -> None:
        self._services: Mapping[str, ServiceRecord] = {}
        self._until: dict[str, float] = {}

    def update(self, services: Mapping[str, ServiceRecord], now: float) -> None:
        if services is not self._services:
            self._services = services
            latest = now + FORMER_ROUTE_TIME
            former = {ident: min(end, latest) for ident, end in self._until.items() if end > now}
            self._until = former | {s.id: math.inf for s in services.values() if s.routes}

    def includes(self, service_id: str, now: float) -> bool:
        return self._until.get(service_id, now) > now


def has_requests(tables: ForwardingTables, counts: Iterable[ConnectionCounts]) -> bool:
    """Whether a node's proxy still has a connection to a withdrawn task.

    Proxies close their idle connections to such a task. So an open one carries a request, even if
    it is silent.
    """
    gateways = {network.gateway for network in tables.networks.values()}
    clients = (client for count in counts for client in count.clients)
    return any(client in gateways or in_subnets(client, [NODE_POOL]) for client in clients)


def has_other_backends(tables: ForwardingTables, task: Assignment) -> bool:
    """Whether a task's service has another reachable task for its clients to move to."""
    return task.service_id in tables.services and any(other_backends(tables, task))


def other_backends(tables: ForwardingTables, task: Assignment) -> Iterator[TaskRecord]:
    """The other tasks of a task's service that take new clients."""
    ready = {peer.number for peer in tables.peers.values() if peer.reach is Reachability.READY}
    return (
        other
        for other in tables.tasks.values()
        if other.service_id == task.service_id
        and other.id != task.task_id
        and other.serving
        and other.weight > 0
        and (other.node == tables.me or other.node in ready)
    )
