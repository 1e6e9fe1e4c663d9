"""The process of all hollow nodes.

A hollow node has its own address and certificate. It joins, listens for probes, holds its session
and renews its certificate with the daemon's code. It reports the states that a real node does,
without containers, and confirms forwarding records without applying them.
"""

import base64
import gc
import random
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import lru_cache
from ipaddress import IPv4Network
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import trio
from msgspec.structs import replace
from scripts.benchmarks.hollow import remote
from scripts.benchmarks.hollow.features import HollowFeatures
from swarmlet import daemon
from swarmlet.agent.last_leader import LastLeader
from swarmlet.agent.session import AgentSession, StatusReporter
from swarmlet.model.objects import (
    ARCHIVE_PLUGIN,
    ContainerStatus,
    NodeDescription,
    TaskState,
    TaskStatus,
)
from swarmlet.model.paths import NETWORK_VERSION
from swarmlet.model.since import NEWEST_FORMAT
from swarmlet.model.specs import Availability, Platform, Resources
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.node import join as node_join
from swarmlet.node.certificate import CertificateRenewer
from swarmlet.node.transport import NodeTransport, bind
from swarmlet.obs import log_format
from swarmlet.rpc.core.messages import (
    Assignments,
    ForwardingUpdate,
    Payloads,
    Peer,
    SessionSettings,
    StatusReport,
    UsageRequest,
    UsageResponse,
)
from swarmlet.runtime import clock
from swarmlet.security.identity import IdentityFiles

#: Nodes that join at the same time.
PARALLEL_JOINS: Final = 8

#: Seconds that a task stays in each state on its way.
STEP: Final = 0.02

#: The fields of a forwarding update that hold records.
_ROWS: Final = ("peers", "networks", "services", "tasks", "gone")

_source_address: ContextVar[str] = ContextVar("source_address")


def next_state(state: TaskState, desired: TaskState) -> TaskState | None:
    """The state that a task reports next; None if it stays as it is."""
    if desired > TaskState.RUNNING:
        return None if state.ended else TaskState.SHUTDOWN
    path = [TaskState.STARTING, desired] if desired is TaskState.RUNNING else [TaskState.READY]
    return next((step for step in (TaskState.PREPARING, *path) if step > state), None)


class ObservedReporter(StatusReporter):
    """A status reporter that calls ``on_commit`` for each report that the leader committed."""

    def __init__(self, on_commit: Callable[[StatusReport], None]) -> None:
        super().__init__()
        self._on_commit = on_commit
        self._reports: dict[int, StatusReport] = {}

    async def next(self) -> StatusReport:
        report = await super().next()
        self._reports[report.seq] = report
        return report

    def acknowledge(self, seq: int) -> None:
        self._on_commit(self._reports.pop(seq))
        super().acknowledge(seq)


class _OnlyManagers:
    """A hollow node serves no calls of other workers."""

    def __init__(self, managers: Sequence[Peer]) -> None:
        self._managers = managers

    def managers(self) -> Sequence[Peer]:
        return self._managers

    def is_member(self, node_id: str) -> bool:
        return False

    async def live_nodes(self) -> list[Peer]:
        return []


class HollowNode:
    """A :class:`~swarmlet.agent.session.SessionHandler` without an engine and without a kernel."""

    listen_port = 2377

    def __init__(
        self, addr: str, admission: node_join.JoinResult, folder: Path, counters: Counter[str]
    ) -> None:
        self.instance = self._addr = addr
        self._counters = counters
        self._rng = random.Random(addr)
        identity, files = admission.identity, IdentityFiles(folder)
        files.save(identity)
        self._transport = NodeTransport(
            files, identity.cluster_id, identity.node_id, _OnlyManagers(admission.managers)
        )
        self._renewer = CertificateRenewer(
            identity,
            files,
            node_file=SimpleNamespace(
                manager_addrs=lambda: [peer.addr for peer in admission.managers],
                last_leader=LastLeader(),
            ),
            transport=self._transport,
            renewed=self._on_renewed,
            now=clock.wall_clock,
            rng=self._rng,
        )
        self._settings_changed = trio.Event()
        tunnel_key = base64.b64encode(self._rng.randbytes(32)).decode()
        self._description = NodeDescription(
            hostname=f"hollow-{addr.replace('.', '-')}",
            platform=Platform(architecture="x86_64", os="linux"),
            resources=Resources(nano_cpus=8 * 10**9, memory_bytes=16 << 30),
            data_addr=addr,
            tunnel=TunnelKeys(lanes=(tunnel_key, ""), lane=0),
            credentials=self._renewer.credentials(),
            engine_version="20.10.24",
        )
        self._features: HollowFeatures | None = None
        self._statuses: dict[str, TaskStatus] = {}
        self._desired: dict[str, TaskState] = {}
        self._assigned = trio.Event()
        #: The tasks that run, and that the leader has recorded as running.
        self.committed: set[str] = set()
        #: The manager that sent the last full set of assignments.
        self.synced_with = ""
        self.scope = trio.CancelScope()
        self.session = AgentSession(self, managers=admission.managers, rng=self._rng)
        self.session._reporter = ObservedReporter(self._on_commit)  # noqa: SLF001

    def add_features(self) -> None:
        """Answer the calls of features, and describe the node as one that has them all."""
        self._features = HollowFeatures(self._transport.nodes, self._addr, self._counters)
        self._description = replace(
            self._description,
            network_version=NETWORK_VERSION,
            checks_readiness=True,
            plugins=(ARCHIVE_PLUGIN,),
            runs_hooks=True,
            newest_format=NEWEST_FORMAT,
        )

    async def run(self) -> None:
        """Run the node's listener, session and tasks until cancelled."""
        (listener,) = await bind(self._addr, self.listen_port)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._transport.serve, listener)
            nursery.start_soon(self.session.run)
            nursery.start_soon(self._renew)
            if self._features:
                nursery.start_soon(self._features.answer_pings)
            while True:
                await self._assigned.wait()
                self._assigned = trio.Event()
                while self._desired:
                    for task_id in list(self._desired):
                        self._advance(task_id)
                    await trio.sleep(STEP)

    async def _renew(self) -> None:
        while True:
            await self._settings_changed.wait()
            self._settings_changed = trio.Event()
            await self._renewer.update()

    def _on_renewed(self) -> None:
        self._counters["renewals"] += 1
        self._description = replace(self._description, credentials=self._renewer.credentials())
        self.session.refresh_description()

    def _advance(self, task_id: str) -> None:
        last = self._statuses.get(task_id)
        state = next_state(last.state if last else TaskState.ASSIGNED, self._desired[task_id])
        if state is None:
            del self._desired[task_id]
            return
        container = last.container if last else None
        if state is TaskState.STARTING:
            container = ContainerStatus(container_id=self._rng.randbytes(32).hex(), pid=4242)
        status = TaskStatus(
            state=state, at=clock.wall_clock(), message=state.name.lower(), container=container
        )
        if self._features and state is TaskState.RUNNING:
            status = replace(status, listens=self._features.ports_of(task_id))
        self._statuses[task_id] = status
        self.session.report(task_id, status)

    def _on_commit(self, report: StatusReport) -> None:
        self._counters["reports"] += 1
        for task_id, status in report.statuses:
            if status.state.ended:
                self.committed.discard(task_id)
            elif status.state is TaskState.RUNNING and self._statuses.get(task_id) is status:
                self.committed.add(task_id)

    def advertised_ip(self) -> str:
        return ""

    async def dial(self, addr: str) -> trio.abc.Stream:
        self._counters["dials"] += 1
        return await self._transport.dial_agent(addr)

    async def probe_readiness(self, node_id: str, addr: str) -> bool:
        self._counters["probes"] += 1
        return bool(await self._transport.probe_readiness(node_id, addr))

    async def describe(self, *, within: float) -> NodeDescription:
        return self._description

    async def wait_engine_lost(self) -> None:
        await trio.sleep_forever()

    def statuses(self) -> dict[str, TaskStatus]:
        return self._statuses

    async def running(self) -> tuple[str, ...]:
        statuses = self._statuses.items()
        return tuple(task_id for task_id, status in statuses if status.state is TaskState.RUNNING)

    def usage(self, request: UsageRequest) -> UsageResponse:
        """Return an empty usage report, since hollow tasks use no resources."""
        return UsageResponse(seq=request.seq)

    def on_assignments(self, work: Payloads | Assignments) -> None:
        if isinstance(work, Payloads):
            return
        self._counters["assignments"] += 1
        desired = {task.task_id: task.desired for task in work.tasks}
        removed = set(work.gone)
        if work.full:
            self._counters["sessions"] += 1
            self.synced_with = self.session.manager
            removed |= self._statuses.keys() - desired.keys() - set(work.others)
        self._desired |= desired
        self.committed -= removed
        for task_id in removed:
            self._statuses.pop(task_id, None)
            self._desired.pop(task_id, None)
        if self._features:
            self._features.on_assignments(work.tasks, removed)
        self._assigned.set()

    def on_forwarding(self, forwarding: ForwardingUpdate) -> None:
        self._counters["forwardings"] += 1
        self._counters["records"] += sum(len(getattr(forwarding, name)) for name in _ROWS)
        if self._features:
            self._features.on_forwarding(forwarding)

    async def wait_forwarding_applied(self) -> None:
        return

    def on_settings(self, settings: SessionSettings) -> None:
        self._counters["settings"] += 1
        self._renewer.set_desired(settings.role, settings.credentials, settings.cluster_size)
        self._settings_changed.set()


class HollowNodes:
    """The benchmark's remote interface to all hollow nodes."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self._folder = folder
        self._nursery = nursery
        self._nodes: list[HollowNode] = []
        self._has_features = False
        self._counters = Counter[str]()
        self._joins = trio.CapacityLimiter(PARALLEL_JOINS)

    def join(
        self,
        count: int,
        subnet: str,
        managers: Sequence[str],
        token: str,
        features: bool,  # noqa: FBT001 - calls have no keywords
    ) -> None:
        """Start nodes on the first addresses of a subnet."""
        self._has_features = features
        for index in range(1, count + 1):
            self._nursery.start_soon(self._run, str(IPv4Network(subnet)[index]), managers, token)

    def kill(self, count: int) -> None:
        """End nodes without a goodbye."""
        for _ in range(count):
            self._nodes.pop().scope.cancel()

    def counters(self, leader: str) -> dict[str, int]:
        """Totals of messages, the nodes that are connected to a leader, and the running tasks."""
        return {
            **self._counters,
            "connected": sum(n.session.manager == n.synced_with == leader for n in self._nodes),
            "running": sum(len(node.committed) for node in self._nodes),
        }

    async def _run(self, addr: str, managers: Sequence[str], token: str) -> None:
        _source_address.set(addr)
        async with self._joins:
            admission = await self._join(managers, token)
            node = HollowNode(addr, admission, self._folder / addr, self._counters)
        if self._has_features:
            node.add_features()
        self._nodes.append(node)
        with node.scope:
            await node.run()

    async def _join(self, managers: Sequence[str], token: str) -> node_join.JoinResult:
        while True:
            try:
                return await node_join.join_cluster(
                    managers,
                    token,
                    addr=":2377",
                    availability=Availability.ACTIVE,
                    now=clock.wall_clock,
                )
            except node_join.JoinUnreachable:
                self._counters["failed joins"] += 1
                await trio.sleep(1)


def _share_decompression() -> None:
    """Decode the records of a broadcast once for all nodes.

    Real nodes do that on processors of their own. Here it would take longer than all other work,
    and the nodes would miss their heartbeats.
    """
    decompress = ForwardingUpdate.decompress

    @lru_cache(maxsize=256)
    def rows(compressed: bytes) -> dict[str, Any]:
        update = decompress(ForwardingUpdate(seq=0, compressed=compressed))
        return {name: getattr(update, name) for name in _ROWS}

    def shared(update: ForwardingUpdate) -> ForwardingUpdate:
        if not update.compressed:
            return update
        return replace(update, compressed=b"", **rows(update.compressed))

    ForwardingUpdate.decompress = shared


async def main(folder: str) -> None:
    """Serve calls until the benchmark ends."""
    daemon.raise_descriptors()
    log_format.configure(form="json", level="info")
    _share_decompression()
    gc.freeze()
    gc.set_threshold(100_000)  # a collection stops all nodes at once
    connect = trio.open_tcp_stream
    trio.open_tcp_stream = lambda *target: connect(*target, local_address=_source_address.get())
    async with trio.open_nursery() as nursery:
        nodes, token = HollowNodes(Path(folder), nursery), trio.lowlevel.current_trio_token()
        remote.serve(
            lambda method, *args: trio.from_thread.run_sync(
                getattr(nodes, method), *args, trio_token=token
            )
        )
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
