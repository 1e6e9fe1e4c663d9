"""The daemon as its API sees it: this machine's part in a cluster, its health and its metrics."""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from swarmlet import __version__
from swarmlet.agent.host_subnets import own_addresses
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.api.backend import (
    ClusterUsage,
    InitRequest,
    JoinRequest,
    LocalState,
    ManagerHealth,
    NetworkPlan,
    RestoreRequest,
    RestoreResult,
)
from swarmlet.api.core import messages
from swarmlet.config import DaemonConfig
from swarmlet.consensus.interface import OutcomeUnknown
from swarmlet.control import health
from swarmlet.control.images import count_short_of_copies
from swarmlet.control.schedules import is_scheduled_job
from swarmlet.engine.client import Engine
from swarmlet.engine.core.networks import Endpoint
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.own_events import OwnEventFilter
from swarmlet.errors import NoQuorum, NotASwarmManager, Unavailable
from swarmlet.host import probe
from swarmlet.host.core.facts import HostFacts, MembershipFacts
from swarmlet.manager.leader import Leader
from swarmlet.manager.manager import Manager
from swarmlet.manager.replica import EventLog
from swarmlet.manager.volume_client import VolumeClient
from swarmlet.manager.volumes import volume_metrics
from swarmlet.model import ids
from swarmlet.model.board import RaftStatus
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.forwarding import NetworkRecord, ServiceRecord
from swarmlet.model.job_runs import RunState, ScheduleStatus
from swarmlet.model.listeners import Listener
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.objects import AttachedContainer, NodeState, TaskState
from swarmlet.model.scaling_report import ScalingReport
from swarmlet.model.specs import NodeSpec, Role, ServiceSpec
from swarmlet.net.plan import report
from swarmlet.net.plan.planner import is_large
from swarmlet.node import addresses
from swarmlet.node.agent import Agent
from swarmlet.node.lifecycle import MembershipOperations
from swarmlet.node.manager_role import manager_health, raft_status
from swarmlet.node.membership import Membership
from swarmlet.node.membership_state import MembershipState
from swarmlet.node.state_dir import StateDir
from swarmlet.obs import metrics
from swarmlet.obs.metrics import MetricSample
from swarmlet.rpc.core.messages import GoodbyeReason
from swarmlet.runtime.clock import SECOND, Instant, Rng, WallClock
from swarmlet.runtime.pacing import compute, run_steps
from swarmlet.security import ca
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import ChangeSet, StoreView, task_batches

if TYPE_CHECKING:
    from swarmlet.images.service import ImageService

# --- node ---------------------------------------------------------------------------------------


class LocalNode:
    """This machine. Implements :class:`swarmlet.api.backend.Backend`."""

    def __init__(self, config: DaemonConfig, *, engine: Engine, now: WallClock, rng: Rng) -> None:
        self._engine = engine
        self._clock = now
        self._rng = rng
        self._config = config
        addresses.parse_manager_addrs(
            config.managers
        )  # a slip is told now, not when this node is a member
        state = StateDir(Path(config.state_dir))
        files = PayloadStore(Path(config.socket).with_suffix(".files"))
        self._membership_state = MembershipState(
            config, state, files, engine=engine, now=now, rng=rng
        )
        self._enrolment = MembershipOperations(
            config, state, self._membership_state, engine=engine, now=now, rng=rng
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Go on with the membership that the state directory holds, until cancelled.

        Raises Damaged or DiskFailed: the daemon must not go on with a broken disk.
        """
        await self._membership_state.run(task_status=task_status)

    async def stop(self, *, host_stops: bool) -> None:
        """Say goodbye: because the host goes down, or only this daemon. Containers go on."""
        if self._membership_state.membership is not None:
            reason = GoodbyeReason.SHUTDOWN if host_stops else GoodbyeReason.RESTART
            await self._membership_state.membership.send_goodbye(reason)

    # Backend: what is known.

    def local_state(self) -> LocalState:
        """This node's part in a cluster."""
        if self._membership_state.locked is not None:
            node_id = self._membership_state.locked.node_id
            return LocalState(state="locked", node_id=node_id, error=messages.LOCKED)
        membership = self._membership_state.membership
        if membership is None:
            return LocalState(state="inactive")
        identity = membership.identity
        host, _ = addresses.split_host_port(membership.file.advertise_addr)
        manager = membership.role_manager.manager
        problem = self._membership_state.error or membership.describe_problem()
        return LocalState(
            state="error" if problem else "active",
            node_id=identity.node_id,
            node_addr=host,
            role=identity.role,
            error=problem or (manager.split_detector.describe() if manager else ""),
            managers=tuple((peer.id, peer.addr) for peer in membership.file.managers),
        )

    def now(self) -> Instant:
        """Wall-clock time."""
        return self._clock()

    def new_id(self) -> str:
        """A fresh object identifier."""
        return ids.new_id(self._rng)

    @contextmanager
    def _use_manager(self) -> Iterator[Manager]:
        """The manager part, which a demotion may end while it is asked. Raises NotASwarmManager."""
        manager = self._membership_state.manager()
        try:
            yield manager
        except (OutcomeUnknown, NoQuorum) as exc:
            membership = self._membership_state.membership
            if membership is not None and membership.identity.role is Role.WORKER:
                raise NotASwarmManager(messages.WORKER_ONLY) from exc
            raise

    def view(self) -> StoreView:
        """This manager's replica. Raises NotASwarmManager."""
        manager = self._membership_state.manager()
        if manager.replica.view.cluster is None:
            raise Unavailable("this manager does not have the cluster's state yet; try again")
        return manager.replica.view

    def state(self) -> Callable[[], bytes]:
        """What encodes all that is replicated. Raises NotASwarmManager, Unavailable."""
        self.view()
        return self._membership_state.manager().replica.snapshot()

    def stale_reason(self) -> str:
        """Why the replica may be behind, or nothing."""
        manager = self._membership_state.manager()
        if manager.member.leadership.leader is None:
            return manager.proposer.no_quorum_error().message
        return manager.proposer.lag_reason()

    def manager_health(self) -> dict[str, ManagerHealth]:
        """Managers by node identifier."""
        return manager_health(self._membership_state.manager())

    def has_lease(self) -> bool:
        """Whether this manager leads, and a reader needs no barrier. Raises NotASwarmManager."""
        return self._membership_state.manager().member.has_lease()

    async def barrier(self, *, within: float | None = None) -> None:
        """Bring the replica up to now. Raises NoQuorum, LeaderTimeout, or ReplicaBehind."""
        with self._use_manager() as manager:
            await manager.proposer.barrier(within=within)

    @contextmanager
    def changes(self) -> Iterator[Callable[[], Awaitable[tuple[ChangeSet, bool]]]]:
        """Wait for changes of the view. Raises NotASwarmManager."""
        manager = self._membership_state.manager()
        with manager.replica.watch() as watch:

            async def changed() -> tuple[ChangeSet, bool]:
                await watch.wait()
                change, reset = watch.take()
                if self._membership_state.manager() is not manager:
                    raise NotASwarmManager(messages.WORKER_ONLY)
                return change, reset

            yield changed

    def event_log(self) -> EventLog | None:
        """The latest events of the cluster; None on a node that is no manager."""
        manager = (
            self._membership_state.membership.role_manager.manager
            if self._membership_state.membership
            else None
        )
        return manager.replica.event_log if manager else None

    def usage(self) -> AbstractContextManager[ClusterUsage]:
        """What nodes and their tasks use. Raises Unavailable."""
        return self._membership_state.member().node_calls.usage_monitor.subscribe()

    async def scaling_report(self, service_id: str, trial: ServiceSpec | None) -> ScalingReport:
        """The autoscaler's figures of a service, or a dry run of ``trial``. Raises Unavailable."""
        return await self._membership_state.manager().scaling_report(service_id, trial)

    def raft_status(self) -> RaftStatus:
        """Consensus as this manager sees it. Raises NotASwarmManager."""
        return raft_status(self._membership_state.manager())

    async def metric_samples(self) -> Sequence[MetricSample]:
        """What this node counts."""
        return await node_metrics(self._membership_state.membership, self._clock())

    async def host_facts(self) -> HostFacts:
        """How this machine is, and its part in its cluster."""
        return await gather_node_facts(
            self._config, self._membership_state, self.local_state(), self._engine
        )

    def own_events(self) -> OwnEventFilter:
        """What swarmlet does at this node's engine for itself."""
        return self._engine.own_events

    async def image_service(self) -> "ImageService":
        """This node's part of the image store."""
        return await self._agent().images.service()

    def running_image_service(self) -> "ImageService | None":
        """The same, only if it runs."""
        membership = self._membership_state.membership
        return membership.agent.images.running if membership else None

    def live_tasks(self) -> Collection[str]:
        """Identifiers of this node's tasks that have not ended."""
        statuses = (
            self._membership_state.membership.agent.statuses()
            if self._membership_state.membership
            else {}
        )
        return {ident for ident, status in statuses.items() if not status.state.ended}

    def volume_client(self) -> VolumeClient:
        """The way to the volumes of all nodes. Raises NotASwarmManager."""
        return self._membership_state.manager().volume_client

    def protected_volumes(self) -> Collection[str]:
        """The volumes of this node that only ``swarmlet volume rm`` removes."""
        membership = self._membership_state.membership
        return membership.agent.volume_ledger.protected if membership else ()

    async def engine_of(self, node_id: str) -> EngineHttpClient:
        """The way to a node's engine. Raises Unavailable when the node is down."""
        return await self._membership_state.member().node_calls.engine_of(node_id)

    async def propose(self, *commands: AnyCommand) -> None:
        """Commit commands; raises the first refusal, NoQuorum, or OutcomeUnknown."""
        with self._use_manager() as manager:
            await manager.proposer.propose(*commands)

    async def update_node(self, node_id: str, expect: int, spec: NodeSpec) -> None:
        """Replace a node's spec, role included, in one entry."""
        with self._use_manager() as manager:
            await manager.members.update_node(node_id, expect, spec)

    async def wait_role(self, node_id: str, role: Role) -> None:
        """Wait until a promotion or demotion is complete. Raises Unavailable after a while."""
        await self._membership_state.member().role_manager.wait_role(node_id, role)

    async def transfer_leadership(self, node_id: str) -> None:
        """Have a manager lead the others."""
        with self._use_manager() as manager:
            await manager.transfer_leadership(node_id)

    async def remove_node(self, node_id: str, *, force: bool) -> None:
        """Forget a node."""
        with self._use_manager() as manager:
            await manager.members.remove_node(node_id, force=force)

    async def rotate_tokens(self, *, worker: bool, manager: bool) -> None:
        """Replace join tokens; the old ones are refused from now on."""
        with self._use_manager() as part:
            await part.members.rotate_tokens(worker=worker, manager=manager)

    # Backend: this node's networks.

    def _agent(self) -> Agent:
        return self._membership_state.member().agent

    async def network_plan(self) -> NetworkPlan:
        """What this node's kernel shall forward by."""
        member = self._membership_state.member()
        plan, failure = await member.agent.networking.desired_plan()
        text, document = await compute(
            lambda: (report.format_plan(plan), report.plan_to_json(plan)),
            is_long=is_large(plan.tables),
        )
        return NetworkPlan(
            node_id=member.identity.node_id, text=text, plan=document, failure=failure
        )

    async def check_network(self, node_id: str, *, fix: bool) -> NodeCheck:
        """Have a node look at its networks."""
        return await self._membership_state.member().node_calls.check(node_id, fix=fix)

    async def find_overlay(self, reference: str) -> NetworkRecord | None:
        """The network of the cluster that has this name or identifier, by what managers know."""
        return await self._agent().attachments.find_network(reference)

    def publishing_services(self) -> Sequence[ServiceRecord]:
        """The services whose published ports lead from this host's addresses to their tasks."""
        membership = self._membership_state.membership
        if membership is None:
            return ()
        services = sorted(membership.agent.networking.tables.services.items())
        local_addrs = own_addresses() if any(s.publish_address for _, s in services) else ()
        return [s for _, s in services if not s.publish_address or s.publish_address in local_addrs]

    def attaching(
        self, container: AttachedContainer, nameservers: tuple[str, ...] = ()
    ) -> AbstractAsyncContextManager[list[Endpoint]]:
        """Get a plain container places in networks, while the engine is asked to put it there."""
        return self._agent().attachments.attaching(container, nameservers)

    def resolve_container_id(self, labels: Mapping[str, str], container_id: str) -> str:
        """The identifier in the cluster of a container of this node's engine."""
        return self._agent().attachments.resolve_container_id(labels, container_id)

    async def detach(self, ident: str, network_id: str) -> None:
        """Note that a plain container has left a network."""
        await self._agent().attachments.on_disconnect(ident, network_id)

    async def listeners(self) -> Mapping[str, Collection[Listener]]:
        """Which programs listen on the hosts of nodes."""
        return await self._membership_state.member().node_calls.listeners()

    async def connections(self, node_id: str, tasks: Sequence[str]) -> dict[str, int]:
        """How many connections tasks of a node have."""
        return await self._membership_state.member().node_calls.connections(node_id, tasks)

    # Backend: entering and leaving a cluster.

    async def init(self, request: InitRequest) -> str:
        """Form a new cluster of this node; returns its node identifier."""
        return await self._enrolment.init(request)

    async def restore(self, request: RestoreRequest) -> RestoreResult:
        """Form a cluster of this node from a backup."""
        return await self._enrolment.restore(request)

    async def join(self, request: JoinRequest) -> None:
        """Join a cluster. Returns when the leader has welcomed this node."""
        await self._enrolment.join(request)

    async def leave(self, *, force: bool) -> None:
        """Leave the cluster: tasks stop, and this node forgets all of it."""
        await self._enrolment.leave(force=force)

    async def unlock(self, unlock_key: str) -> None:
        """Go on as the manager that this node was before it was locked."""
        await self._enrolment.unlock(unlock_key)


# --- host facts ---------------------------------------------------------------------------------
# What ``swarmlet doctor`` learns about this machine and its part in its cluster.


async def gather_node_facts(
    config: DaemonConfig, membership_state: MembershipState, local: LocalState, engine: Engine
) -> HostFacts:
    """Everything that a doctor asks a machine."""
    membership = membership_state.membership
    data_port = membership.agent.networking.tables.data_port if membership else DEFAULT_DATA_PORT
    listen_addr = membership.file.listen_addr if membership else config.listen_addr
    _, control_port = addresses.parse_listen_addr(listen_addr)
    facts = await probe.gather_facts(
        engine, Path(config.state_dir), control_port=control_port, data_port=data_port
    )
    if membership:
        plan, _ = await membership.agent.networking.desired_plan()
        facts = replace(
            facts,
            past_firewall=await probe.services_past_firewall(plan.tables),
            blocks_transit=bool(plan.frame.basis and plan.frame.basis.host.blocks_transit),
        )
    manager = membership.role_manager.manager if membership else None
    cluster = manager.replica.view.cluster if manager else None
    set_aside = StateDir(Path(config.state_dir)).logs_set_aside()
    return replace(
        facts,
        pools=cluster.address_pools if cluster else (),
        daemon=__version__,
        reach=await membership.reachability.facts() if membership else facts.reach,
        member=replace(_membership(membership_state, local), set_aside=tuple(map(str, set_aside))),
    )


def _membership(membership_state: MembershipState, local: LocalState) -> MembershipFacts:
    membership = membership_state.membership
    identity = membership.identity if membership else membership_state.locked
    if identity is None:
        return MembershipFacts(state=local.state)
    issued, expires = ca.validity(identity.cert)
    facts = MembershipFacts(
        state=local.state,
        error=local.error,
        issued=issued,
        expires=expires,
        authority_expires=ca.validity(identity.ca)[1],
    )
    if membership is not None:
        problem = membership.advertiser.problem or membership.role_manager.addresses.problem
        facts = replace(facts, address=membership.file.advertise_addr, address_trouble=problem)
        facts = replace(facts, seeks_leader_at=membership.seeks_leader_at())
    manager = membership.role_manager.manager if membership else None
    return facts if manager is None else _with_manager_facts(facts, manager)


def _with_manager_facts(facts: MembershipFacts, manager: Manager) -> MembershipFacts:
    """What only managers know."""
    managers, view = manager_health(manager).values(), manager.replica.view
    return replace(
        facts,
        managers=len(managers),
        reachable=sum(peer.answers for peer in managers),
        missed_at=manager.reachability.unreachable_address(),
        missed=tuple(manager.reachability.unreachable_managers()),
        nodes=sum(1 for _ in view.nodes()),
        has_leader=manager.member.leadership.leader is not None,
        autolock=bool(view.cluster and view.cluster.unlock_key),
        changing_roles={
            node.hostname or node.id: node.spec.role
            for node in view.nodes()
            if not manager.members.roles.is_complete(node.id, node.spec.role)
        },
    )


# --- metrics ------------------------------------------------------------------------------------
# Each part of the node is read when somebody collects the metrics.


async def node_metrics(membership: Membership | None, now: Instant) -> list[MetricSample]:
    """All of a node; None: it is in no cluster."""
    samples = [
        MetricSample(metrics.BUILD, 1, (__version__,)),
        MetricSample(metrics.MEMBER, membership is not None),
    ]
    if membership is None:
        return samples
    samples += await _agent_metrics(membership.agent)
    if manager := membership.role_manager.manager:
        samples += _raft_metrics(manager)
        if manager.leader is not None:
            samples += _leader_metrics(manager.leader)
            samples += await run_steps(cluster_metrics(manager.replica.view, now))
    return samples


async def _agent_metrics(agent: Agent) -> list[MetricSample]:
    network = agent.forwarder.statistics()
    samples = [
        MetricSample(metrics.NETWORK_REPAIRS, network.repairs),
        MetricSample(metrics.NETWORK_FAILURES, network.failures),
        MetricSample(metrics.NETWORK_FAILING, bool(network.failure)),
    ]
    if images := agent.images.running:
        samples += [
            MetricSample(metrics.IMAGE_STORE, await images.disk_usage()),
            MetricSample(metrics.IMAGE_RECEIVED, images.transfers.received),
            MetricSample(metrics.IMAGE_SENT, images.transfers.sent),
        ]
    for name, usage in (await agent.usage_collector.totals()).items():
        labels = (name.rpartition(".")[0], name)
        samples += [
            MetricSample(metrics.TASK_CPU, usage.cpu / SECOND, labels),
            MetricSample(metrics.TASK_MEMORY, usage.memory, labels),
            MetricSample(metrics.TASK_RECEIVED, usage.received, labels),
            MetricSample(metrics.TASK_SENT, usage.sent, labels),
            MetricSample(metrics.TASK_READ, usage.read, labels),
            MetricSample(metrics.TASK_WRITTEN, usage.written, labels),
        ]
    return samples


def _raft_metrics(manager: Manager) -> Iterator[MetricSample]:
    member, view = manager.member, manager.replica.view
    stats, leadership = member.statistics(), member.leadership
    yield MetricSample(metrics.RAFT_HAS_LEADER, leadership.leader is not None)
    yield MetricSample(metrics.RAFT_LEADS, leadership.is_leader)
    yield MetricSample(metrics.RAFT_TERM, stats.term)
    yield MetricSample(metrics.RAFT_COMMIT, stats.commit)
    yield MetricSample(metrics.RAFT_APPLIED, stats.applied)
    yield MetricSample(metrics.RAFT_LOG, stats.log_bytes)
    yield MetricSample(metrics.RAFT_SYNCS, stats.syncs)
    yield MetricSample(metrics.RAFT_SYNC_SECONDS, stats.sync_seconds)
    for peer in member.members() if leadership.is_leader else ():
        node = view.node(peer.id)
        if node is None or node.status.state is not NodeState.DOWN:  # that is another alert
            yield MetricSample(metrics.RAFT_LAG, peer.lag, (node.hostname if node else peer.id,))


def _leader_metrics(leader: Leader) -> Iterator[MetricSample]:
    for loop in leader.loops:
        yield MetricSample(metrics.LOOP_DECISIONS, loop.decisions, (loop.name,))
        yield MetricSample(metrics.LOOP_REFUSALS, loop.refusals, (loop.name,))
        yield MetricSample(metrics.LOOP_SECONDS, loop.seconds, (loop.name,))
    yield from leader.autoscaler.metric_samples()
    yield MetricSample(metrics.SESSIONS, len(leader.dispatcher.sessions))


def _job_metrics(name: str, status: ScheduleStatus) -> Iterator[MetricSample]:
    for state in sorted(set(RunState) - {RunState.RUNNING, RunState.STOPPING}):
        yield MetricSample(metrics.JOB_RUNS, status.totals.get(state, 0), (name, state))
    last = status.last(RunState.COMPLETE)
    yield MetricSample(metrics.JOB_LAST_SUCCESS, last.ended_at / SECOND if last else 0, (name,))


def cluster_metrics(view: StoreView, now: Instant) -> Iterator[MetricSample | None]:
    """Only the leader tells, so that sums over all managers are right. None is a step of work."""
    nodes = Counter(node.status.state.value for node in view.nodes())
    tasks = Counter[TaskState]()
    for batch in task_batches(view.tasks()):
        tasks.update(task.status.state for task in batch)
        yield None
    yield from (MetricSample(metrics.NODES, count, (state,)) for state, count in nodes.items())
    yield from (
        MetricSample(metrics.TASKS, count, (state.api_name,)) for state, count in tasks.items()
    )
    yield MetricSample(metrics.TASKS_MOVING, sum(map(len, view.open_evictions().values())))
    yield MetricSample(
        metrics.TASKS_PREEMPTING, sum(bool(task.nominated_node) for task in view.unassigned())
    )
    yield from volume_metrics(view, now)
    if view.images:
        yield MetricSample(metrics.IMAGES_SHORT, count_short_of_copies(view))
    for service in list(view.services()):
        if status := view.schedule(service.id):
            yield from _job_metrics(service.spec.name, status)
        if service.spec.is_job or is_scheduled_job(view, service):  # to be done, not to run
            continue
        counts = yield from health.count_tasks(view, service)
        name = (service.spec.name,)
        if service.release:
            yield MetricSample(metrics.RELEASE_SHARE, service.release.share / 100, name)
        elif service.update_status and service.update_status.aborted:
            yield MetricSample(metrics.RELEASE_ROLLED_BACK, 1, name)
        yield MetricSample(metrics.SERVICE_WANTED, counts.wanted, name)
        yield MetricSample(metrics.SERVICE_RUNNING, counts.running, name)
