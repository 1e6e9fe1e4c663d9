"""What runs on the leader only: the reconcile loops, the dispatcher, and the failure detector.

A new leader lacks the times of the last heartbeats, so it begins with doubled timeouts.
"""

import itertools
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control import dirty, enforcer, host_shutdown, orchestrator, reaper
from swarmlet.control.decision import Decision
from swarmlet.control.liveness import (
    FailureDetector,
    LivenessResult,
    LivenessTimeouts,
    has_newer_certificate,
)
from swarmlet.control.outcomes.recorder import OutcomeRecorder
from swarmlet.control.placer import Placer
from swarmlet.errors import JOIN_ANEW, IdentityInUse, NotAllowed, SwarmletError
from swarmlet.manager.dispatcher import PING_TIMEOUT, Dispatcher
from swarmlet.manager.leader_task import LeaderContext, LeaderTask, LeaderTaskFactory
from swarmlet.manager.loops import (
    NODES_PER_STEP,
    SERVICES_PER_STEP,
    STEP_ITEMS,
    LoopSpec,
    ReconcileLoop,
    debounce_time,
    feed_changes,
)
from swarmlet.manager.membership import MembershipServer, NodeProbe
from swarmlet.manager.proposer import Committer, Proposer
from swarmlet.manager.reachability import ReachabilityMonitor
from swarmlet.manager.replica import Replica
from swarmlet.model import capabilities, defaults, ids
from swarmlet.model.objects import HostShutdown, Node, NodeCause, NodeState, NodeStatus
from swarmlet.model.since import knows
from swarmlet.model.specs import ClusterSpec
from swarmlet.rpc.core.messages import GoodbyeReason
from swarmlet.runtime import log
from swarmlet.runtime.clock import Instant, Rng, SteadyClock, WallClock
from swarmlet.runtime.pacing import RateLimiter
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.security import ca_rotation
from swarmlet.state import formats
from swarmlet.state.commands import FORMAT, ChangeNodes, NodeChange, PutCluster
from swarmlet.state.store import ChangeSet, StoreView

# Seconds between checks whether all managers read a newer format.
FORMAT_CHECK: Final = 1.0

# Nodes that are asked to probe a silent node: a single one may share its fault.
PROBES: Final = 3

#: Silent nodes that the leader probes itself at the same time: each costs it a handshake.
PARALLEL_PROBES: Final = 16

# Direct probes per second: enough to reach all nodes before the first result expires. At most one
# begins per round of the event loop, so an overloaded leader makes fewer.
PROBE_RATE: Final = 100

# Pause between ticks of the failure detector, in seconds per node: a tick checks every node.
TICK_PAUSE_PER_NODE: Final = 0.0001

# Seconds for a live previous leader to become a follower.
FOLLOWS_WITHIN: Final = 0.5


class Leader:
    """Builds and runs everything that only the leader does, for one leadership."""

    def __init__(  # noqa: PLR0913 - the manager wires it once
        self,
        replica: Replica,
        proposer: Proposer,
        members: MembershipServer,
        reachability: ReachabilityMonitor,
        *,
        generation: int,
        feature_tasks: LeaderTaskFactory,
        now: WallClock,
        rng: Rng,
    ) -> None:
        self._replica = replica
        self._proposer = proposer
        self._members = members
        self.generation = generation
        self._reachability = reachability
        self._now = now = SteadyClock(now, trio.current_time)
        self._rng = rng
        self._committer = Committer(proposer, linger=lambda: debounce_time(replica.view) / 2)
        self._detector = FailureDetector(
            self._liveness_timeouts(), trio.current_time(), own_id=reachability.own_id
        )
        self._follows_reboot = False
        self._liveness_due = Wakeup()
        self._warned_members: set[str] = set()
        self._transition_recorded: dict[str, trio.Event] = {}
        self._probes: dict[int, str] = {}
        self._queued_probes: set[str] = set()
        self._probe_limit = trio.CapacityLimiter(PARALLEL_PROBES)
        self._probe_rate = RateLimiter(rate=PROBE_RATE, burst=PARALLEL_PROBES)
        self._probe_numbers = itertools.count(1)
        self.dispatcher = Dispatcher(
            replica,
            self._committer,
            now=now,
            barrier=proposer.barrier,
            is_reachable=members.probe,
            liveness=self,
            lineage=members.lineage,
        )
        context = LeaderContext(
            replica=replica,
            proposer=proposer,
            committer=self._committer,
            now=now,
            new_id=lambda: ids.new_id(rng),
            usage=self.dispatcher.usage,
            traffic=self.dispatcher.traffic,
            format_of=self._format_of,
            generation=generation,
        )
        loops = [
            ReconcileLoop(spec, replica=replica, proposer=proposer, now=now)
            for spec in (*_core_loops(context), _ca_rotation(rng))
        ]
        self.tasks: Sequence[LeaderTask] = (*loops, *feature_tasks(context))

    def _format_of(self, node_id: str) -> int:
        session = self.dispatcher.sessions.get(node_id)
        return session.hello.reads if session else 0

    async def _shorten_grace(self, previous: str) -> None:
        """Apply the normal failure timeout to the previous leader, unless it shows signs of life.

        Other nodes get twice as long after an election, but Raft has already seen this one fail.
        """
        started_at = trio.current_time()
        await trio.sleep(FOLLOWS_WITHIN)
        if not self._detector.has_seen(previous) and not self._reachability.is_active_follower(
            previous
        ):
            self._detector.on_heartbeat(previous, started_at)
            self._detector.on_disconnect(previous, started_at)

    async def run(self, *, previous: str = "") -> None:
        """Run the leader's tasks until cancelled.

        ``previous`` is the previous leader's ID, if any.
        """
        self._follows_reboot = host_shutdown.is_any_manager_rebooting(self._replica.view)
        async with trio.open_nursery() as nursery:
            if previous:
                nursery.start_soon(self._shorten_grace, previous)
            nursery.start_soon(self._committer.run)
            nursery.start_soon(self.dispatcher.run)
            nursery.start_soon(self._members.roles.reconcile)
            nursery.start_soon(self._members.expire_joins)
            nursery.start_soon(self._detect_failures)
            nursery.start_soon(self._raise_format)
            nursery.start_soon(feed_changes, self._replica, self.tasks)
            for task in self.tasks:
                nursery.start_soon(task.run)

    async def _raise_format(self) -> None:
        """Raise the cluster's log format as soon as all managers can read a newer one."""
        while self._replica.view.format < FORMAT:
            view = self._replica.view
            reads = self.dispatcher.supported_formats() | {self._reachability.own_id: FORMAT}
            level = min(formats.common_format(view.nodes(), reads), FORMAT)
            if level > view.format:
                with suppress(SwarmletError):
                    await self._proposer.adopt_format(level)
                    log.info("format-raised", format=level)
                    if knows(level, capabilities.NETWORK_DESCRIPTIONS):
                        self.dispatcher.renew_sessions()
            await trio.sleep(FORMAT_CHECK)

    async def require_latest_certificate(
        self, node_id: str, expired: Instant, *, instance: str, probe: NodeProbe
    ) -> None:
        """Refuse to renew an expired certificate if the node has had a newer one.

        An old copy of a disk must not give access to the cluster. The daemon that holds the node's
        session, identified by ``instance``, is accepted. Raises IdentityInUse if the node is alive
        on another machine, else NotAllowed.
        """
        node = self._replica.view.node(node_id)
        if node is None:
            return  # the renewal itself refuses a removed node
        session = self.dispatcher.sessions.get(node_id)
        if session is not None and instance and session.hello.instance == instance:
            return
        addr = node.manager_addr or self.dispatcher.probe_addr(node_id)
        if (session and await session.ping(within=PING_TIMEOUT)) or await probe(node_id, addr):
            raise IdentityInUse(node_id)
        responsive = self._detector.has_seen(node_id)
        if has_newer_certificate(node.status, expired, responsive=responsive, now=self._now()):
            raise NotAllowed(
                f"the managers heard node {node_id} after this certificate had expired, so the "
                "node had a newer one: this machine seems to have an old copy of its disk",
                advice="run sudo swarmlet leave --force on this machine, then join again",
            )

    # Failure detection: the detector decides; this class feeds it and commits the results.

    def _liveness_timeouts(self) -> LivenessTimeouts:
        view = self._replica.view
        spec = view.cluster.spec if view.cluster else ClusterSpec()
        return LivenessTimeouts.for_cluster(spec, len(view.nodes()))

    def on_heartbeat(self, node_id: str) -> None:
        self._detector.on_heartbeat(node_id, trio.current_time())

    def on_session_end(self, node_id: str, goodbye: GoodbyeReason | None) -> None:
        now = trio.current_time()
        if goodbye is None:
            self._detector.on_disconnect(node_id, now)
        else:
            restart = goodbye is GoodbyeReason.RESTART
            self._detector.on_goodbye(node_id, now, restart=restart)
            self._liveness_due.set()

    def on_probe_result(self, number: int, *, reachable: bool) -> None:
        node_id = self._probes.pop(number, None)
        if node_id is not None:
            self._detector.on_probe_result(node_id, trio.current_time(), reachable=reachable)

    async def _detect_failures(self) -> None:
        index = -1
        states = dict[str, NodeState]()
        async with trio.open_nursery() as nursery:
            while True:
                self._liveness_due.clear()
                view = self._replica.view
                now = trio.current_time()
                if view.index != index:
                    index = view.index
                    self._detector.configure(self._liveness_timeouts(), now)
                    states = {node.id: node.status.state for node in view.nodes()}
                has_link = not self._detector.is_isolated() or self._reachability.has_link()
                result = self._detector.tick(now, states, has_link=has_link)
                if self._reachability.can_detect_failures():
                    self._record_transitions(result)
                    self._end_waits(now)
                if self._reachability.record(unreached=result.unreached):
                    nursery.start_soon(self._reachability.step_down)
                self._warn_of_lost_logs()
                if result.probes:
                    # In the background: a blocked send must not delay the detector.
                    nursery.start_soon(self._probe, result.probes)
                if size := defaults.cluster_size(len(states)):
                    await trio.sleep(TICK_PAUSE_PER_NODE * size)
                await self._liveness_due.wait_until(result.wake_at)

    def _record_transitions(self, result: LivenessResult) -> None:
        changes = []
        for transition in result.transitions:
            node = self._replica.view.node(transition.node_id)
            if node is None or self._is_being_recorded(node.id):
                continue
            found = transition
            if transition.state is NodeState.DOWN and self.dispatcher.shutdowns.get(node.id):
                found = replace(transition, cause=NodeCause.SHUT_DOWN)  # its goodbye may be lost
            is_silent = found.state is NodeState.DOWN and found.cause is not NodeCause.SHUT_DOWN
            status = NodeStatus(
                state=transition.state,
                cause=found.cause,
                message=found.message,
                addr=self.dispatcher.hosts.get(node.id, node.status.addr),
                since=self._now(),
                shutdown=self._shutdown_of(node),
                awaited=is_silent and self._detector.is_awaited(node.id, trio.current_time()),
            )
            changes.append(NodeChange(id=node.id, status=status))
            log.info("node-state", node=node.id, hostname=node.hostname, state=transition.state)
        self._record_statuses(changes)

    def _end_waits(self, now: float) -> None:
        """Stop waiting for the down nodes that have been silent for longer than a stall lasts."""
        view = self._replica.view
        changes = []
        for node in filter(None, map(view.node, sorted(view.down_nodes()))):
            if not node.status.awaited or self._is_being_recorded(node.id):
                continue
            if not self._detector.is_awaited(node.id, now):
                changes.append(NodeChange(id=node.id, status=replace(node.status, awaited=False)))
        self._record_statuses(changes)

    def _is_being_recorded(self, node_id: str) -> bool:
        """Whether the last change of a node's status is not committed yet."""
        recorded = self._transition_recorded.get(node_id)
        return recorded is not None and not recorded.is_set()

    def _record_statuses(self, changes: Sequence[NodeChange]) -> None:
        if changes:
            # Not awaited: the detector would take a slow commit for a stall of the leader.
            recorded = self._committer.submit(ChangeNodes(changes=tuple(changes)))
            self._transition_recorded.update((change.id, recorded) for change in changes)

    def _shutdown_of(self, node: Node) -> HostShutdown | None:
        """The shutdown to record for a node whose state changes."""
        if node.id in self.dispatcher.shutdowns:
            return self.dispatcher.shutdowns[node.id]
        # If all machines reboot together, the later ones find no leader to tell. Without this
        # rule, the first to boot would start their databases on empty volumes.
        if self._follows_reboot and not node.is_shutting_down:
            return HostShutdown.REBOOT
        return node.status.shutdown

    def _warn_of_lost_logs(self) -> None:
        """Log an error, once, for each manager that has lost its Raft log."""
        regressed = set(self._members.regressed())
        for member in regressed - self._warned_members:
            log.error("manager-lost-its-log", node=member, advice=JOIN_ANEW)
        self._warned_members = regressed

    async def _probe_directly(self, node_id: str) -> None:
        """Probe a silent node from the leader itself: there may be no other node to do it."""
        if node_id in self._queued_probes:
            return
        self._queued_probes.add(node_id)
        async with self._probe_limit:
            self._queued_probes.remove(node_id)
            if self._detector.is_unresponsive(node_id):
                await self._probe_rate.wait()
                reachable = await self._reachability.is_alive(
                    node_id, self.dispatcher.probe_addr(node_id)
                )
                self._detector.on_probe_result(node_id, trio.current_time(), reachable=reachable)

    async def _probe(self, suspects: Sequence[str]) -> None:
        renewed = set(suspects)
        self._probes = {n: node for n, node in self._probes.items() if node not in renewed}
        nodes = self._replica.view.nodes()
        ready = {node.id for node in nodes if node.status.state is NodeState.READY}
        others = sorted(
            other
            for other in ready.intersection(self.dispatcher.sessions) - renewed
            if not self._detector.is_unresponsive(other)
        )
        # Probes cost handshakes, so use fewer when many nodes are silent: overload may be why.
        silent = sum(node.status.state is NodeState.DISCONNECTED for node in nodes)
        count = PROBES if max(silent, len(suspects)) <= PARALLEL_PROBES else 1
        async with trio.open_nursery() as nursery:
            for node_id in suspects:
                nursery.start_soon(self._probe_indirectly, node_id, others, count)
                nursery.start_soon(self._probe_directly, node_id)
                await trio.lowlevel.checkpoint()

    async def _probe_indirectly(self, node_id: str, others: list[str], count: int) -> None:
        first = int(self._rng.random() * len(others)) if others else 0
        for other in (others[first:] + others[:first])[:count]:
            number = next(self._probe_numbers)
            self._probes[number] = node_id
            await self.dispatcher.request_probe(other, number, node_id)


def _core_loops(leader: LeaderContext) -> list[LoopSpec]:
    """The reconcile loops that create, stop, delete and schedule tasks."""
    services = orchestrator.Orchestrator(leader.new_id, STEP_ITEMS)
    placer = Placer(leader.new_id, STEP_ITEMS)
    recorder = OutcomeRecorder(STEP_ITEMS)

    def orchestrate(view: StoreView, service_ids: set[str], now: Instant) -> Decision:
        return services.decide(view, service_ids, now, leader.now.steady_since)

    def enforce(view: StoreView, node_ids: set[str], now: Instant) -> Decision:
        return enforcer.decide(view, node_ids, now, leader.now.steady_since)

    def record(view: StoreView, service_ids: set[str], now: Instant) -> Decision:
        return recorder.decide(view, service_ids, now, leader.now.steady_since)

    return [
        LoopSpec(
            "outcomes",
            recorder.dirty,
            record,
            batch=SERVICES_PER_STEP,
            wakes_for=dirty.concerns_tasks,
        ),
        LoopSpec(
            "orchestrator",
            services.update,
            orchestrate,
            batch=SERVICES_PER_STEP,
            wakes_for=dirty.concerns_tasks,
        ),
        LoopSpec(
            "enforcer",
            dirty.dirty_nodes,
            enforce,
            batch=NODES_PER_STEP,
            wakes_for=dirty.dirty_nodes,
        ),
        LoopSpec("reaper", dirty.dirty_slots, reaper.decide, wakes_for=dirty.concerns_reaper),
        LoopSpec(
            "scheduler",
            placer.update,
            placer.decide,
            on_refusal=placer.retry,
            wakes_for=dirty.concerns_tasks,
        ),
    ]


def _ca_rotation(rng: Rng) -> LoopSpec:
    """The loop that advances a CA rotation, one atomic command per step."""

    def find_dirty(_view: StoreView, change: ChangeSet) -> set[str]:
        return {_WAITING} if change.cluster or change.nodes else set()

    def decide(view: StoreView, dirty: AbstractSet[str], now: Instant) -> Decision:
        cluster = view.cluster
        if cluster is None or not dirty:
            return Decision()
        changed = ca_rotation.advance(cluster, view.nodes(), now, rng)
        if changed is None:
            return Decision()
        return Decision((PutCluster(cluster=changed, expect=cluster.version),))

    return LoopSpec("ca-rotation", find_dirty, decide, wakes_for=find_dirty)


# The only dirty key of the CA rotation loop.
_WAITING: Final = "waiting"
