"""Reports tasks' connection counts, and clients that wait for a service that scaled to zero.

Counters are sampled only while a task that needs them runs here. The kernel reports the clients.
"""

from collections.abc import Mapping
from typing import Final

import trio

from swarmlet.agent.core.traffic import TaskMeter
from swarmlet.agent.session import AgentSession
from swarmlet.errors import ForwardingFailed
from swarmlet.model.node_faults import Fault, Faults
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.plan.services import ServicePlan
from swarmlet.net.plan.traffic import PacketCounts
from swarmlet.rpc.core.messages import TrafficReport
from swarmlet.runtime import log
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between samples, and the seconds per node in a large cluster, so that the leader gets at
#: most 250 reports a second.
SAMPLE_INTERVAL: Final = 2.0
INTERVAL_PER_NODE: Final = 0.004

#: Seconds after its last packet for which a client counts as waiting. TCP pauses for up to 64.
CLIENT_TIMEOUT: Final = 70.0

#: Seconds until the kernel's log is opened again after a failure.
LOG_RETRY: Final = 10.0


class TrafficMonitor:
    def __init__(self, forwarder: Forwarder, session: AgentSession) -> None:
        self._forwarder = forwarder
        self._session = session
        self._plan = ServicePlan()
        self._interval = SAMPLE_INTERVAL
        #: The addresses of each metered task that serves here.
        self._tasks: dict[str, tuple[str, ...]] = {}
        self._meters: dict[str, TaskMeter] = {}
        #: By service: the first waiting client, and the time at which the last one times out.
        self._waiting: dict[str, tuple[str, float]] = {}
        self._has_work = Wakeup()
        self._needs_log = trio.Event()
        self._failure = ""
        self._counting = Setbacks()
        self._detecting = Setbacks()
        self._cannot_wake = False

    def set_plan(self, plan: ServicePlan, node_count: int) -> None:
        """Read from a forwarding plan which tasks to measure and which services scale to zero."""
        before = self._plan
        self._plan = plan
        self._interval = max(SAMPLE_INTERVAL, INTERVAL_PER_NODE * node_count)
        if plan.metered is not before.metered:
            services = plan.metered.values()
            self._tasks = {task: a for s in services for task, a in s.serving.items()}
            if self._tasks:
                self._has_work.set()
            if any(service.on_demand for service in services):
                self._needs_log.set()
        if self._expire_clients():
            self._report(changed=True)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_clients)
            while True:
                await self._has_work.wait()
                changed = await self._try_sample()
                self._report(changed=self._expire_clients() or changed)
                if self._tasks or self._meters or self._waiting:
                    await trio.sleep(self._interval)
                else:
                    self._has_work.clear()

    def faults(self) -> Faults:
        return {Fault.TRAFFIC_COUNTS: self._counting.lasting or self._detecting.lasting}

    def _report(self, *, changed: bool) -> None:
        report = TrafficReport(
            tasks={task: meter.figures for task, meter in self._meters.items()},
            waiting={service: client for service, (client, _) in self._waiting.items()},
            cannot_wake=self._cannot_wake,
        )
        self._session.report_traffic(report, changed=changed)

    async def _try_sample(self) -> bool:
        """Sample traffic; True if it changed. An error clears the data, so no task seems idle."""
        metered_before = set(self._meters)
        try:
            changed = await self._sample_traffic(self._tasks)
            self._failure = ""
        except ForwardingFailed as exc:
            if exc.message != self._failure:
                log.warning("traffic-not-counted", reason=exc.message)
            changed = False
            self._failure = exc.message
            self._meters = {}
            self._counting.failed(f"no task counts as idle: {exc.message}")
        else:
            self._counting.succeeded()
        return changed or metered_before != self._meters.keys()

    async def _sample_traffic(self, tasks: Mapping[str, tuple[str, ...]]) -> bool:
        """Update the traffic counters of these tasks; True if the leader needs a new report."""
        packets = await self._count_packets(tasks)
        # To count open connections, the kernel walks its whole table. A node whose tasks are all
        # quiet is spared that.
        active: list[str] = []
        for task, counts in packets.items():
            if not self._is_quiet(task, counts):
                active += tasks[task]
        connections = await self._forwarder.connections(active) if active else {}

        now = trio.current_time()
        self._meters = {t: self._meters.get(t) or TaskMeter(packets[t], now) for t in packets}
        changed = False
        for task, meter in self._meters.items():
            own = [connections[address] for address in tasks[task] if address in connections]
            established = sum(count.open for count in own)
            half_closed = sum(count.half_closed for count in own)
            if meter.update(packets[task], established, now, half_closed=half_closed):
                changed = True
        return changed

    async def _count_packets(self, tasks: Mapping[str, tuple[str, ...]]) -> dict[str, PacketCounts]:
        """The packets of each task, added up over its addresses."""
        if not tasks:
            return {}
        counters = await self._forwarder.counters()
        packets = {}
        for task, addresses in tasks.items():
            # A task with an uncounted address gets no figures, or it could seem idle under load.
            if all(address in counters for address in addresses):
                columns = zip(*(counters[address] for address in addresses), strict=True)
                packets[task] = PacketCounts(*map(sum, columns))
        return packets

    def _is_quiet(self, task_id: str, counts: PacketCounts) -> bool:
        """Whether a task has had no packets for so long that it cannot have an open connection."""
        meter = self._meters.get(task_id)
        return meter is not None and meter.counts == counts and meter.figures.idle > CLIENT_TIMEOUT

    async def _watch_clients(self) -> None:
        await self._needs_log.wait()
        while True:
            try:
                await self._forwarder.watch_held_packets(self._on_client, self._on_listening)
            except ForwardingFailed as exc:
                self._detecting.failed(f"no service sleeps: {exc.message}")
                if not self._cannot_wake:
                    log.warning(
                        "client-detection-failed",
                        reason=exc.message,
                        consequence="no service sleeps",
                    )
                    self._cannot_wake = True
                    self._report(changed=True)
            await trio.sleep(LOG_RETRY)

    def _on_listening(self) -> None:
        self._detecting.succeeded()
        if self._cannot_wake:
            self._cannot_wake = False
            self._report(changed=True)

    def _on_client(self, service_id: str, client: str) -> None:
        if service_id not in self._plan.frontends.held:
            return
        waiting = self._waiting.get(service_id)
        deadline = trio.current_time() + CLIENT_TIMEOUT
        self._waiting[service_id] = waiting[0] if waiting else client, deadline
        if waiting is None:
            self._report(changed=True)
            self._has_work.set()

    def _expire_clients(self) -> bool:
        """Drop waiting clients that timed out or whose service woke up; True if there were any."""
        expired = [
            service
            for service, (_, deadline) in self._waiting.items()
            if service not in self._plan.frontends.held or deadline <= trio.current_time()
        ]
        for service in expired:
            del self._waiting[service]
        return bool(expired)
