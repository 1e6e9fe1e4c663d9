"""A fake daemon behind the API: the real state machine and store, without Raft or agents."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import trio
from msgspec.structs import replace
from swarmlet.api.access.clients import LAST_USES
from swarmlet.api.backend import InitRequest, JoinRequest, LocalState, ManagerHealth
from swarmlet.api.core import messages
from swarmlet.control import forwarding, roles, updater
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.core.convert import ATTACHED_LABEL
from swarmlet.engine.core.networks import Endpoint
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.own_events import OwnEventFilter
from swarmlet.errors import (
    EngineError,
    NoQuorum,
    NotASwarmManager,
    NotLocked,
    SwarmLocked,
    Unavailable,
)
from swarmlet.features.autoscaling.node import ScalingReports
from swarmlet.features.dashboard.node import UsageMonitor
from swarmlet.features.dashboard.peak_recorder import READ_PEAKS, PeakPage
from swarmlet.features.diagnostics.node import NetworkChecker
from swarmlet.features.logs.messages import FIND_LOGS
from swarmlet.features.logs.node import LogServer
from swarmlet.features.problems.survey import DISK_SPACE
from swarmlet.manager.event_log import EventLog
from swarmlet.manager.proposer import raise_refusal
from swarmlet.manager.replica import Watch
from swarmlet.model.api.cluster_state import FormerNode, RestoreRequest, RestoreResult
from swarmlet.model.api.host_facts import HostFacts
from swarmlet.model.autoscaling import ScalingReport
from swarmlet.model.dashboard import RaftStatus, UsageSample
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.forwarding import NetworkRecord, ServiceRecord
from swarmlet.model.ids import new_id
from swarmlet.model.listeners import Listener
from swarmlet.model.networks import INGRESS, NetworkSpec
from swarmlet.model.objects import (
    AttachedContainer,
    Cluster,
    ContainerStatus,
    JoinTokens,
    Network,
    Node,
    NodeDescription,
    NodeState,
    NodeStatus,
    RootCa,
    Service,
    Task,
    TaskState,
    TaskStatus,
)
from swarmlet.model.specs import Availability, NodeSpec, Platform, Resources, Role
from swarmlet.node.lifecycle import refuse_manager
from swarmlet.obs.metrics import MetricSample
from swarmlet.rpc.calls import ConnectionsResponse
from swarmlet.rpc.channel import OlderPeer
from swarmlet.rpc.legacy import CONNECTIONS
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.security import ca
from swarmlet.security.keyring import WrongUnlockKey, unlock_key_for
from swarmlet.state import events, fsm, snapshot
from swarmlet.state.commands import (
    FORMAT,
    AnyCommand,
    AttachContainer,
    Batch,
    ChangeTasks,
    CreateTasks,
    DeleteNode,
    DeleteTasks,
    DetachContainers,
    NewTask,
    PutCluster,
    PutNetwork,
    PutNode,
    SetUpdateStatus,
    TaskChange,
    decode,
    encode,
)
from swarmlet.state.lookup import find_network
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import ChangeSet, Store

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.fakes.world import from_scratch

START = Instant(1_763_814_522_422_455_520)


class FakeUsage:
    """A usage monitor that returns the samples set by the test."""

    def __init__(self) -> None:
        self.watchers = 0
        self.samples: list[UsageSample] = []
        self.present = UsageSample(at=START)

    @contextmanager
    def subscribe(self) -> Iterator["FakeUsage"]:
        self.watchers += 1
        try:
            yield self
        finally:
            self.watchers -= 1

    async def wait_ready(self) -> None:
        await trio.lowlevel.checkpoint()

    def history(self) -> list[UsageSample]:
        return self.samples

    def current(self, timestamp: Instant) -> UsageSample:
        return replace(self.present, at=timestamp)


class FakeChecker:
    """Answers each network check with ``result``, and records the checks."""

    def __init__(self) -> None:
        self.result = NodeCheck(mtu=1450)
        self.checks: list[tuple[str, bool]] = []

    async def plan(self):
        return "node 1\n", {"links": {}}, ""

    async def check(self, node_id: str, *, fix: bool) -> NodeCheck:
        self.checks.append((node_id, fix))
        return self.result


class FakeNodeCalls:
    """Answers calls to any node from ``replies``, which has a function for each method."""

    def __init__(self, backend: "FakeBackend") -> None:
        self._backend = backend
        self.directory = NodeNetwork(None)
        self.replies = {
            CONNECTIONS: lambda request: ConnectionsResponse(tasks=dict.fromkeys(request.tasks, 3)),
            LAST_USES: lambda _serials: {},
            FIND_LOGS: lambda selectors: [[] for _ in selectors],
            READ_PEAKS: lambda _query: PeakPage(),
            DISK_SPACE: lambda _request: [],
        }

    async def call(self, node, method, request):
        if (node_id := getattr(node, "id", node)) in self._backend.silent:
            raise Unavailable(f"node {node_id} is down")
        return self.replies[method](request)

    async def open(self, node, method, request):
        """Refuse a stream, as a node with an older version does."""
        if (node_id := getattr(node, "id", node)) in self._backend.silent:
            raise Unavailable(f"node {node_id} is down")
        raise OlderPeer(f"{node_id} refused a stream for {method.name}")


class FakeScalingReports:
    """Answers a dry run with one note: the service and the labels that were tried."""

    async def fetch(self, service_id, trial):
        return ScalingReport(notes=(f"{service_id}: {trial.labels}",))


@cache
def _root_ca() -> RootCa:
    """One CA for all fake clusters: a rotation reads its dates."""
    return ca.create_root(START)


class FakeBackend:
    """A fake :class:`swarmlet.api.backend.Backend`.

    With ``works``, services get running tasks at once. ``quorum`` False makes writes and barriers
    fail. ``behind`` is the result of :meth:`stale_reason`.
    """

    def __init__(self, *, active: bool = True, works: bool = False) -> None:
        self.store = Store()
        self.cluster_events = EventLog()
        self.own_event_filter = OwnEventFilter()
        self.usage = FakeUsage()
        self.samples: list[MetricSample] = []
        self._watches: set[Watch] = set()
        self.quorum = True
        self.behind = ""
        # The key that unlocks this manager.
        self.unlock_key = "SWMKEY-1-right"
        self.works = works
        self.barriers = 0
        self.joined: JoinRequest | None = None
        self.restored: RestoreRequest | None = None
        # The number of coming writes that a concurrent write of the cluster object precedes.
        self.conflicts = 0
        self.rotated: list[tuple[bool, bool]] = []
        # The target of the last leadership transfer.
        self.led_by = ""
        self.lifecycle = self
        self.node_calls = FakeNodeCalls(self)
        self.checker = FakeChecker()
        #: The node parts of features, by their classes.
        self.parts = {UsageMonitor: self.usage, NetworkChecker: self.checker}
        self.parts[LogServer] = LogServer(feature_context())
        self.parts[ScalingReports] = FakeScalingReports()
        self.live_notes: list[tuple[str, str]] = []
        # The upstream name servers of attached containers, by ID.
        self.nameservers: dict[str, tuple[str, ...]] = {}
        # The listening ports of each node, and the number of requests for them.
        self.listening: dict[str, tuple[Listener, ...]] = {}
        self.asked_for_listeners = 0
        #: Nodes that do not answer.
        self.silent: set[str] = set()
        # The socket of the engine that all nodes share.
        self.engine_socket: Path | None = None
        self._local = LocalState(state="inactive")
        self._rng = Random(1)
        self._time = START
        if active:
            self._form(InitRequest(), "10.66.0.2")

    def _form(self, request: InitRequest, addr: str) -> str:
        node_id = self.new_id()
        cluster = Cluster(
            id=self.new_id(),
            spec=replace(request.spec, name="default"),
            root_ca=_root_ca(),
            tokens=JoinTokens(worker="SWMTKN-1-a-worker0", manager="SWMTKN-1-a-manager0"),
            address_pools=request.address_pools,
            subnet_size=request.subnet_size,
            data_port=request.data_port,
            unlock_key=unlock_key_for(request.spec),
        )
        self.apply(PutCluster(cluster=cluster, expect=0))
        self.add_node("n1", role=Role.MANAGER, node_id=node_id, addr=addr)
        self.add_network(INGRESS, ingress=True)
        self._local = LocalState(
            state="active",
            node_id=node_id,
            node_addr=addr,
            role=Role.MANAGER,
            managers=((node_id, f"{addr}:2377"),),
        )
        return node_id

    def add_node(
        self, hostname: str, *, role: Role = Role.WORKER, node_id: str = "", addr: str = "10.66.0.9"
    ) -> Node:
        """Add a ready node."""
        node_id = node_id or self.new_id()
        node = Node(
            id=node_id,
            spec=NodeSpec(role=role, availability=Availability.ACTIVE),
            role=role,
            description=NodeDescription(
                hostname=hostname,
                platform=Platform(architecture="x86_64", os="linux"),
                resources=Resources(nano_cpus=2 * SECOND, memory_bytes=8 << 30),
                engine_version="20.10.24",
            ),
            status=NodeStatus(state=NodeState.READY, addr=addr),
            manager_addr=f"{addr}:2377" if role is Role.MANAGER else "",
        )
        self.apply(PutNode(node=node, expect=0))
        stored = self.store.node(node_id)
        assert stored is not None
        return stored

    def add_network(self, name: str, **fields: Any) -> Network:
        """Add an overlay network."""
        spec = NetworkSpec(name=name, driver="overlay", **fields)
        self.apply(PutNetwork(network=Network(id=self.new_id(), spec=spec)))
        stored = self.store.network_by_name(name)
        assert stored is not None
        return stored

    def apply(self, *commands: AnyCommand) -> None:
        """Apply commands as one log entry, encoding and decoding them on the way."""
        batch = decode(encode(commands, self.now()))
        assert isinstance(batch, Batch)
        assert batch.format == FORMAT
        outcomes = fsm.apply(self.store, batch, self.store.index + 1)
        change = self.store.take_change()
        for watch in self._watches:
            watch.notify(change)
        for before, after in self.store.take_written():
            self.cluster_events.publish(events.object_event(before, after, batch.at))
        for outcome in outcomes:
            if outcome is not None:
                raise_refusal(outcome)

    def become(self, local: LocalState) -> None:
        """Change this node's membership state or role."""
        self._local = local
        for watch in self._watches:
            watch.wake()

    # --- Backend ---

    def part(self, kind):
        self.nodes()
        if kind not in self.parts:
            raise Unavailable(f"this node has no {kind.__name__}")
        return self.parts[kind]

    def nodes(self):
        if self._local.state == "inactive":
            raise Unavailable(messages.NOT_IN_SWARM)
        return self.node_calls

    def own_id(self) -> str:
        return self.local_state().node_id

    def local_state(self) -> LocalState:
        return self._local

    def now(self) -> Instant:
        self._time = Instant(self._time + 1_000_001)
        return self._time

    def new_id(self) -> str:
        return new_id(self._rng)

    def view(self) -> Store:
        if self._local.role is Role.MANAGER:
            return self.store
        if self._local.state == "locked":
            raise SwarmLocked(messages.LOCKED)
        message = messages.NOT_A_MANAGER if self._local.role is None else messages.WORKER_ONLY
        raise NotASwarmManager(message)

    def state(self) -> Callable[[], bytes]:
        return snapshot.snapshot_store(self.view())

    def stale_reason(self) -> Unavailable | None:
        return Unavailable(self.behind) if self.behind else None

    def has_lease(self) -> bool:
        return False

    async def barrier(self, *, within: float | None = None) -> None:
        self.barriers += 1
        self._need_quorum()

    @contextmanager
    def changes(self) -> Iterator[Callable[[], Awaitable[tuple[ChangeSet, bool]]]]:
        watch = Watch()
        watch.wake()

        async def changed() -> tuple[ChangeSet, bool]:
            await watch.wait()
            change, reset = watch.take()
            self.view()  # raises on a node that is no manager any more
            return change, reset

        self._watches.add(watch)
        try:
            yield changed
        finally:
            self._watches.discard(watch)

    async def service_notes(self, service: Service) -> list[tuple[str, str]]:
        return self.live_notes

    def raft_status(self) -> RaftStatus:
        self.view()
        return RaftStatus(leader=self._local.node_id, term=3, commit=self.store.index)

    def event_log(self) -> EventLog | None:
        return self.cluster_events if self._local.role is Role.MANAGER else None

    async def metric_samples(self) -> list[MetricSample]:
        return self.samples

    def own_events(self) -> OwnEventFilter:
        return self.own_event_filter

    def live_tasks(self) -> set[str]:
        own = self.store.tasks_on_node(self._local.node_id)
        return {task.id for task in own if not task.status.state.ended}

    async def wait_thawed(self, exec_id: str) -> None:
        await trio.lowlevel.checkpoint()

    async def engine_of(self, node_id: str) -> EngineHttpClient:
        if node_id in self.silent or self.engine_socket is None:
            raise Unavailable(f"node {node_id} is down")
        return EngineHttpClient(unix_connector(self.engine_socket))

    async def propose(self, *commands: AnyCommand) -> None:
        self._need_quorum()
        if self.conflicts and self.store.cluster is not None:
            self.conflicts -= 1
            self.apply(PutCluster(cluster=self.store.cluster, expect=self.store.cluster.version))
        self.apply(*commands)
        if self.works:
            self.work()

    def _need_quorum(self) -> None:
        if not self.quorum:
            raise NoQuorum(reachable=1, needed=2)

    def manager_health(self) -> dict[str, ManagerHealth]:
        own = self._local.node_id
        return {
            node.id: ManagerHealth(leader=node.id == own, reachable=True)
            for node in self.store.nodes()
            if node.role is Role.MANAGER
        }

    async def init(self, request: InitRequest) -> str:
        if self._local.state != "inactive":
            raise Unavailable(messages.ALREADY_IN_SWARM)
        return self._form(request, request.advertise_addr or "127.0.0.1")

    async def restore(self, request: RestoreRequest) -> RestoreResult:
        if self._local.state != "inactive":
            raise Unavailable(messages.ALREADY_IN_SWARM)
        self.restored = request
        node_id = self._form(InitRequest(), request.advertise_addr or "127.0.0.1")
        return RestoreResult(node_id, (FormerNode("n9", Role.WORKER, {"disk": "ssd"}),))

    async def join(self, request: JoinRequest) -> None:
        if self._local.state != "inactive":
            raise Unavailable(messages.ALREADY_IN_SWARM)
        self.joined = request

    async def leave(self, *, force: bool) -> None:
        if self._local.state == "inactive":
            raise Unavailable(messages.NOT_IN_SWARM)
        if self._local.role is Role.MANAGER and not force:
            refuse_manager(list(self.manager_health().values()))
        self._local = LocalState(state="inactive")

    async def leave_lost(self, _cluster_id: str) -> None:
        await self.leave(force=False)

    async def unlock(self, unlock_key: str) -> None:
        if self._local.state != "locked":
            self.view()
            raise NotLocked
        if unlock_key != self.unlock_key:
            raise WrongUnlockKey
        self._local = replace(self._local, state="active", role=Role.MANAGER)

    async def rotate_tokens(self, *, worker: bool, manager: bool) -> None:
        self.rotated.append((worker, manager))
        cluster = self.store.cluster
        assert cluster is not None
        tokens = JoinTokens(
            worker=cluster.tokens.worker + "x" * worker,
            manager=cluster.tokens.manager + "x" * manager,
        )
        changed = replace(cluster, tokens=tokens)
        await self.propose(PutCluster(cluster=changed, expect=cluster.version))

    async def update_node(self, node_id: str, expect: int, spec: NodeSpec) -> None:
        node = self.store.node(node_id)
        assert node is not None
        voters = self.manager_health().keys()
        if spec.role is Role.WORKER and (
            refusal := roles.demotion_refusal(self.store, node_id, voters, voters)
        ):
            raise refusal
        await self.propose(PutNode(node=replace(node, spec=spec, role=spec.role), expect=expect))

    async def wait_role(self, node_id: str, role: Role) -> None:
        assert self.store.node(node_id).role is role

    async def transfer_leadership(self, node_id: str) -> None:
        self._need_quorum()
        self.led_by = node_id

    async def remove_node(self, node_id: str, *, force: bool) -> None:
        node = self.store.node(node_id)
        assert node is not None
        roles.check_removal(node, force=force)
        await self.propose(DeleteNode(id=node_id, expect=node.version))

    def attachments(self):
        return self

    async def find_network(self, reference: str) -> NetworkRecord | None:
        stored = find_network(self.store, reference)
        return forwarding.network_record(stored) if stored else None

    def publishing_services(self) -> list[ServiceRecord]:
        records = [
            forwarding.service_record(service, self.store.routes.of(service.id))
            for service in self.store.services()
        ]
        return [record for record in records if record is not None]

    @asynccontextmanager
    async def attaching(
        self, container: AttachedContainer, nameservers: tuple[str, ...] = ()
    ) -> AsyncIterator[list[Endpoint]]:
        self.nameservers[container.id] = nameservers
        self.apply(AttachContainer(container=container))
        stored = self.store.container(container.id)
        assert stored is not None
        addresses = {a.network_id: a.address for a in stored.attachments}
        networks = [n for a in container.attachments if (n := self.store.network(a.network_id))]
        try:
            yield [
                Endpoint(f"copy-of-{n.spec.name}", addresses[n.id], n.gateway, n.spec.name)
                for n in networks
            ]
        except EngineError:
            for attachment in container.attachments:
                await self.on_disconnect(container.id, attachment.network_id)
            raise

    def resolve_container_id(self, labels: Mapping[str, str], container_id: str) -> str:
        return labels.get(ATTACHED_LABEL) or container_id[:25]

    async def on_disconnect(self, ident: str, network_id: str) -> None:
        node_id = self._local.node_id
        self.apply(DetachContainers(node_id=node_id, ids=(ident,), network_id=network_id))

    async def host_facts(self) -> HostFacts:
        return HostFacts(hostname="mgr-1", kernel="6.1")

    async def listeners(self) -> dict[str, tuple[Listener, ...]]:
        self.asked_for_listeners += 1
        return self.listening

    # --- simulated orchestration ---

    def work(self) -> None:
        """Give every service its tasks, and let them run; remove those of removed services."""
        for service in list(self.store.services()):
            if is_stopped(self.store, service):
                for task in list(self.store.active_tasks(service.id)):
                    self.end(task, TaskState.SHUTDOWN)
            elif service.spec.is_job:
                self._run_job(service)
            else:
                self._replace_tasks(service)
        kept = {service.id for service in self.store.services()}
        gone = tuple(t.id for t in self.store.tasks() if t.service_id not in kept)
        if gone:
            self.apply(DeleteTasks(ids=gone))

    def _replace_tasks(self, service: Service) -> None:
        wanted = dict.fromkeys(self._slots(service))
        for task in [t for t in self.store.tasks_of_service(service.id) if t.is_active]:
            key = (task.slot, "" if task.slot else task.node_id)
            if key in wanted and task.spec_version == service.spec_version:
                del wanted[key]
            else:
                self.end(task, TaskState.SHUTDOWN)
        for slot, node_id in wanted:
            self.start(service, slot, node_id)
        if service.update_status is not None and not service.update_status.completed_at:
            self._complete(service)

    def _run_job(self, job: Service) -> None:
        """Run the orchestrator for a job, twice: stopped tasks make room for new ones."""
        for _ in range(2):
            decision = from_scratch(self.new_id).decide(self.store, [job.id], self.now())
            self.apply(*decision.commands)
            for task in list(self.store.tasks_of_service(job.id)):
                if task.is_active and task.status.state is TaskState.PENDING:
                    node_id = task.node_id or min(node.id for node in self.store.nodes())
                    self.apply(self._observed(task.id, TaskState.RUNNING, node_id=node_id))
                elif not task.is_active and not task.status.state.ended:
                    self.end(task, TaskState.SHUTDOWN)

    def _slots(self, service: Service) -> Iterable[tuple[int, str]]:
        if service.spec.is_global:
            return [(0, node.id) for node in self.store.nodes()]
        return [(slot, "") for slot in range(1, service.spec.replicas + 1)]

    def _complete(self, service: Service) -> None:
        status = service.update_status
        assert status is not None
        final = updater.final_status(status, self.now())
        self.apply(SetUpdateStatus(id=service.id, expect=service.version, update_status=final))

    def start(self, service: Service, slot: int = 1, node_id: str = "") -> Task:
        """Create a running task."""
        task_id = self.new_id()
        new = NewTask(id=task_id, slot=slot, node_id=node_id)
        node_id = node_id or min(node.id for node in self.store.nodes())
        self.apply(
            CreateTasks(service_id=service.id, spec_version=service.spec_version, tasks=(new,)),
            self._observed(task_id, TaskState.RUNNING, node_id=node_id),
        )
        task = self.store.task(task_id)
        assert task is not None
        return task

    def end(self, task: Task, state: TaskState) -> None:
        """End a task in the given state."""
        self.apply(self._observed(task.id, state, node_id=None, desired=TaskState.SHUTDOWN))

    def _observed(
        self,
        task_id: str,
        state: TaskState,
        *,
        node_id: str | None,
        desired: TaskState | None = None,
    ) -> ChangeTasks:
        status = TaskStatus(
            state=state,
            at=self.now(),
            message="started" if state is TaskState.RUNNING else "shutdown",
            container=ContainerStatus(container_id="c" * 64, pid=17, exit_code=0),
        )
        change = TaskChange(id=task_id, node_id=node_id, status=status, desired=desired)
        return ChangeTasks(changes=(change,))
