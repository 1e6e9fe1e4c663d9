"""The manager part of a node: replica, Raft member and, while it leads, the leader's loops."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from typing import Final, Protocol

import trio

from swarmlet.consensus.core.replication import generation_of
from swarmlet.consensus.interface import Consensus, NotLeader, OutcomeUnknown
from swarmlet.control import roles
from swarmlet.errors import (
    NotAllowed,
    ReplicaBehind,
    SwarmletError,
    Unavailable,
)
from swarmlet.manager import consistency
from swarmlet.manager.attachments import AttachmentHandler
from swarmlet.manager.core.peers import daemon_host, manager_peers
from swarmlet.manager.leader import Leader
from swarmlet.manager.leader_task import LeaderTaskFactory
from swarmlet.manager.lineage import PositionReader
from swarmlet.manager.membership import MembershipServer, NodeProbe
from swarmlet.manager.proposer import ManagerConnectionPool, ManagerDialer, Proposer
from swarmlet.manager.reachability import ReachabilityMonitor, ReadinessProbe
from swarmlet.manager.replica import Replica
from swarmlet.manager.split_cluster import SplitClusterDetector, SplitClusterSource
from swarmlet.model import defaults
from swarmlet.model.networks import DEFAULT_CONTROL_PORT
from swarmlet.model.objects import Node, NodeState
from swarmlet.model.specs import Role
from swarmlet.rpc.calls import (
    MAX_OPEN_CALLS,
    AddressesRequest,
    AddressesResponse,
    AttachmentRpcRequest,
    CallRefused,
    CheckLeaveRequest,
    DigestRequest,
    DigestResponse,
    EmptyResponse,
    RenewRequest,
    ResetStateRequest,
    RpcRequest,
    RpcResponse,
    ScalingRequest,
    TransferLeadershipRequest,
    serve_calls,
)
from swarmlet.rpc.channel import Channel, ConnectionLost, stream_errors
from swarmlet.rpc.core.frames import MAX_FRAME
from swarmlet.rpc.core.messages import AgentMessage, Peer, Redirect
from swarmlet.rpc.listener import ConnectionRegistry, RemoteNode
from swarmlet.runtime import log
from swarmlet.runtime.clock import Instant, Rng, WallClock
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state import events
from swarmlet.state.store import ChangeSet, StoreView

# Limits for callers without a certificate: joining takes one small call.
ANONYMOUS_TIMEOUT: Final = 30.0
ANONYMOUS_FRAME: Final = 64 << 10
ANONYMOUS_CALLS: Final = 2

# Timeout in seconds for notifying a former manager of its removal.
REMOVAL_NOTICE_TIMEOUT: Final = 1.0

# Timeout in seconds for the leader's list of node addresses.
ADDRESSES_TIMEOUT: Final = 1.0

# The number of nodes through which managers find each other after all their addresses changed.
RENDEZVOUS_NODES: Final = 32


class RaftMember(Consensus, SplitClusterSource, Protocol):
    """The Consensus interface, plus the methods with which a manager runs its Raft member."""

    async def run(self, *, task_status: trio.TaskStatus[None] = ...) -> None:
        """Take part in Raft until cancelled. Raises DiskFailed or Damaged."""

    async def serve_peer(self, peer_id: str, stream: trio.abc.Stream) -> None:
        """Read messages of an authenticated peer until its connection ends."""

    async def notify_removed(self, peer_id: str, stream: trio.abc.Stream) -> None:
        """Notify a former member of its removal, so that it stops campaigning; wait for its EOF."""


class Manager:
    """One manager. ``run`` lasts as long as the node is a manager.

    ``is_named_manager`` returns whether a node is in the agent's last list of managers.
    """

    def __init__(  # noqa: PLR0913 - the node wires it once, by keyword
        self,
        node_id: str,
        *,
        replica: Replica,
        member: RaftMember,
        dial: ManagerDialer,
        probe: NodeProbe,
        probe_health: ReadinessProbe,
        has_link: Callable[[], bool],
        feature_tasks: LeaderTaskFactory,
        answer_node_call: Callable[[RpcRequest, RemoteNode], Awaitable[RpcResponse]],
        read_position: PositionReader,
        is_named_manager: Callable[[str], bool],
        now: WallClock,
        rng: Rng,
    ) -> None:
        self.node_id = node_id
        self.replica = replica
        self.member = member
        self._pool = ManagerConnectionPool(dial)
        self.proposer = Proposer(
            member, self._pool, replica=replica, member=node_id, now=now, rng=rng
        )
        self.attachments = AttachmentHandler(replica, self.proposer)
        self.members = MembershipServer(
            replica, member, self.proposer, probe=probe, now=now, rng=rng
        )
        self.split_detector = SplitClusterDetector(replica, member)
        self.reachability = ReachabilityMonitor(
            node_id, replica, member, probe_health=probe_health, has_link=has_link
        )
        self._feature_tasks = feature_tasks
        self._answer_node_call = answer_node_call
        self._now = now
        self._rng = rng
        #: Whether the member has been a voter since it was started.
        self.joined = False
        # Whether the leader has reported that this manager's state differs from the others'.
        self.differs = False
        # Whether Raft messages are accepted. An empty member must first confirm that it is no
        # voter.
        self.takes_part = True
        # Set once a sole manager has checked that no node has seen a later state.
        self.compared = trio.Event()
        self._read_position = read_position
        self._is_named_manager = is_named_manager
        self._unknown_managers: dict[str, Peer] = {}
        self._unknown_manager_called = Wakeup()
        self.leader: Leader | None = None
        self._peers = ConnectionRegistry()
        self._probe = probe

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Be a manager until cancelled. Raises DiskFailed, Damaged, or RolledBack."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._pool.run)
            nursery.start_soon(self._disconnect_former_managers)
            nursery.start_soon(self.members.undo_failed_joins)
            nursery.start_soon(self.split_detector.watch)
            nursery.start_soon(self.reachability.watch)
            nursery.start_soon(self.members.lineage.watch)
            nursery.start_soon(self._check_unknown_managers)
            await nursery.start(self.member.run)
            task_status.started()
            await self._follow_leadership(nursery)

    def is_voter(self) -> bool:
        return any(m.voter and m.id == self.node_id for m in self.member.members())

    def has_committed_vote(self) -> bool:
        """Whether the log entry that made this member a voter is committed."""
        return any(m.voter and m.committed and m.id == self.node_id for m in self.member.members())

    def is_sole_voter(self) -> bool:
        return not any(m.voter and m.id != self.node_id for m in self.member.members())

    def is_ready(self) -> bool:
        """Whether this manager is a voter and has the cluster's state."""
        return self.is_voter() and self.replica.view.cluster is not None

    async def addresses(self) -> list[Peer]:
        """The daemon addresses of all nodes that are not down.

        Only the leader has the workers' ports; if it does not answer, the default port is assumed.
        """
        if self.leader is None:
            with trio.move_on_after(ADDRESSES_TIMEOUT), suppress(SwarmletError):
                answer = await self.proposer.send_to_leader(AddressesRequest())
                assert isinstance(answer, AddressesResponse)
                return list(answer.peers)
        return self._node_addresses()

    def _node_addresses(self) -> list[Peer]:
        nodes = sorted(self.replica.view.nodes(), key=lambda n: n.id)
        return self._as_peers(node for node in nodes if node.status.state is not NodeState.DOWN)

    def _as_peers(self, nodes: Iterable[Node]) -> list[Peer]:
        ports = self.leader.dispatcher.ports if self.leader else {}
        default = DEFAULT_CONTROL_PORT
        return [
            Peer(n.id, n.manager_addr or f"{daemon_host(n)}:{ports.get(n.id, default)}")
            for n in nodes
            if n.status.addr
        ]

    def lost_nodes(self) -> list[Peer]:
        """Nodes that may be unable to find the leader, with their last addresses.

        On the leader, these are the disconnected and down nodes. Without a leader, every manager
        picks the same few nodes, preferring those that are not down.
        """
        nodes = self.replica.view.nodes()
        if self.leader is not None:
            silent = (NodeState.DISCONNECTED, NodeState.DOWN)
            lost_nodes = [node for node in nodes if node.status.state in silent]
            lost_nodes.sort(key=lambda n: n.id)
        elif self.member.leadership.leader is None:
            lost_nodes = sorted(nodes, key=lambda n: (n.status.state is NodeState.DOWN, n.id))
            del lost_nodes[RENDEZVOUS_NODES:]
        else:
            lost_nodes = []
        return self._as_peers(node for node in lost_nodes if node.id != self.node_id)

    async def step_down(self) -> bool:
        """Transfer leadership to any other member; return whether that succeeded."""
        try:
            await self.member.transfer_leadership()
        except SwarmletError:
            return False
        return True

    async def transfer_leadership(self, member: str) -> None:
        """Make a given manager the leader; return once a majority confirms that it leads.

        Raises NoQuorum, or FailedPrecondition or Unavailable if that manager cannot take over.
        """
        failure: SwarmletError | None = None
        try:
            await self._request_transfer(member)
        except SwarmletError as exc:
            failure = exc  # it may lead all the same: another request may have come first
        try:
            with suppress(ReplicaBehind):
                await self.proposer.barrier()
        except SwarmletError as exc:
            raise failure or exc from None
        if self.member.leadership.leader != member:
            raise failure or Unavailable(
                f"another manager than {member} was elected", advice="run the command again"
            )

    async def _request_transfer(self, member: str) -> None:
        leader = self.member.leadership.leader
        if leader == member:
            return
        if leader is None:
            raise self.proposer.no_quorum_error()
        if leader == self.node_id:
            await self.member.transfer_leadership(member)
        else:
            try:  # not by call_leader, which gives up when the leader changes
                await self._pool.call(leader, TransferLeadershipRequest(member=member))
            except CallRefused as exc:
                raise exc.for_user() from exc
            except ConnectionLost as exc:
                raise Unavailable(
                    f"the leader did not answer this request: {exc.message}",
                    advice="the leader may run an older version of swarmlet; to make another "
                    "manager the leader, restart swarmletd there",
                ) from exc

    async def _follow_leadership(self, nursery: trio.Nursery) -> None:
        """Run the leader's parts while this member leads, and only then."""
        scope: trio.CancelScope | None = None
        previous = ""  # the last leader; a member reports itself as leader just before it leads
        async with aclosing(self.member.watch_leadership()) as changes:
            async for leadership in changes:
                log.info("leadership", leader=leadership.leader, term=leadership.term)
                if scope is not None:
                    scope.cancel()
                    scope = None
                if leadership.is_leader:
                    scope = trio.CancelScope()
                    nursery.start_soon(self._lead, scope, previous, leadership.term)
                if leadership.is_leader or leadership.leader not in {None, self.node_id}:
                    self._emit_leader_events(previous, leadership.leader or "")
                    previous = leadership.leader or ""

    def _emit_leader_events(self, before: str, current: str) -> None:
        """Publish events for the old and the new leader, except for the first leader seen."""
        if before in {"", current}:
            return
        for ident, leads in ((before, False), (current, True)):
            if node := self.replica.view.node(ident):
                event = events.leader_event(node, self._now(), leads=leads)
                self.replica.event_log.publish(event)

    async def _lead(self, scope: trio.CancelScope, previous: str, term: int) -> None:
        lineage = self.members.lineage
        last_before = self.replica.view.index
        leader = Leader(
            self.replica,
            self.proposer,
            self.members,
            self.reachability,
            generation=generation_of(term),
            feature_tasks=self._feature_tasks,
            now=self._now,
            rng=self._rng,
        )
        with scope:
            try:
                # Everything of earlier terms must be applied before the first decision.
                await self.member.wait_applied(await self.member.read_index())
                await self._compare_with_nodes()
                await lineage.begin_epoch(term, last_before)
            except (NotLeader, OutcomeUnknown):
                return
            self.leader = leader
            self.members.roles.formats = leader.dispatcher.supported_formats
            checker = consistency.ConsistencyChecker(
                self.node_id,
                self.replica,
                self.proposer,
                self.members,
                self._pool,
                reads=leader.dispatcher.supported_formats,
            )
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(checker.run)
                    nursery.start_soon(lineage.await_format)
                    await leader.run(previous="" if previous == self.node_id else previous)
            finally:
                if self.leader is leader:  # a later term may have replaced it
                    self.leader = None
                    self.members.roles.formats = dict
                    self.reachability.reset()

    async def _compare_with_nodes(self) -> None:
        """On a sole manager, check before leading that no node has seen a newer cluster state."""
        if self.is_sole_voter() and not self.compared.is_set():
            others = [peer for peer in self._node_addresses() if peer.id != self.node_id]
            await self.members.lineage.compare_with(others[:RENDEZVOUS_NODES], self._read_position)
        self.compared.set()

    async def _check_unknown_managers(self) -> None:
        """Check whether unknown managers that connect have seen a newer state, after a rollback."""
        while True:
            await self._unknown_manager_called.take()
            peers = self._unknown_managers.values()
            self._unknown_managers = {}
            await self.members.lineage.compare_with(peers, self._read_position)

    # Handlers of incoming connections.

    async def serve_agent(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        """Serve an agent's session, or redirect the agent to the leader."""
        if not caller.node_id:
            raise NotAllowed("an agent needs a certificate")
        leader = self.leader
        if leader is not None:
            with self.split_detector.admit(caller):
                host = self._host_of(caller)
                await leader.dispatcher.serve(stream, caller.node_id, host, caller=caller.host)
            return
        channel: Channel[AgentMessage] = Channel(stream, AgentMessage, peer=caller.node_id)
        await channel.receive()
        await channel.send(self._redirect())

    def _host_of(self, caller: RemoteNode) -> str:
        """The host at which other nodes reach a caller; for the local agent, the advertised one."""
        node = self.replica.view.node(self.node_id) if caller.node_id == self.node_id else None
        host = node.manager_addr.rpartition(":")[0].strip("[]") if node else ""
        return host or caller.host

    def _redirect(self) -> Redirect:
        view = self.replica.view
        peers = manager_peers(view)
        leader_id = self.member.leadership.leader
        leader = next((peer for peer in peers if peer.id == leader_id), None)
        is_self = leader is not None and leader.id == self.node_id
        size = defaults.cluster_size(len(view.nodes()))
        return Redirect(leader=None if is_self else leader, managers=peers, cluster_size=size)

    async def serve_manager(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        if not caller.node_id:
            raise NotAllowed("these calls need a certificate")
        manager = caller.role is Role.MANAGER  # workers make only small calls
        await serve_calls(
            stream,
            lambda request: self._answer_request(request, caller),
            peer=caller.node_id,
            limit=MAX_FRAME if manager else ANONYMOUS_FRAME,
            calls=MAX_OPEN_CALLS if manager else ANONYMOUS_CALLS,
        )

    async def _answer_request(self, request: RpcRequest, caller: RemoteNode) -> RpcResponse:
        self.split_detector.refuse(caller)
        if caller.expired is not None:
            if isinstance(request, AddressesRequest):
                return self._leader_address(caller.node_id)
            await self._require_renewal(request, caller.node_id, caller.expired)
        if isinstance(request, CheckLeaveRequest):
            return await self.members.check_leave(caller.node_id)
        return await self._route_request(request, caller)

    async def _route_request(self, request: RpcRequest, caller: RemoteNode) -> RpcResponse:
        if isinstance(request, AddressesRequest):
            self.members.require_manager(caller)
            return AddressesResponse(peers=tuple(self._node_addresses()))
        if isinstance(request, ScalingRequest):
            return await self._answer_node_call(request, caller)
        if isinstance(request, DigestRequest):
            self.members.require_manager(caller)
            return DigestResponse(digest=await self._digest_at(request.index))
        if isinstance(request, ResetStateRequest):
            self.members.require_manager(caller)
            self.differs = True
            return EmptyResponse()
        if isinstance(request, AttachmentRpcRequest):
            return await self.attachments.handle(request, caller)
        return await self.members.handle_node_call(request, caller)

    async def _digest_at(self, index: int) -> bytes:
        """The digest of the state at a checkpoint entry; empty if that is unavailable."""
        await self.member.wait_applied(index)
        checkpoint = self.replica.take_checkpoint()
        if checkpoint is None or checkpoint[0] != index:
            return b""
        return await trio.to_thread.run_sync(checkpoint[1])

    def _leader_address(self, node_id: str) -> AddressesResponse:
        """The leader's address, at which a node can renew its expired certificate."""
        view = self.replica.view
        if view.node(node_id) is None:
            raise NotAllowed("this node was removed from the cluster")
        leader = view.node(self.member.leadership.leader or "")
        return AddressesResponse(peers=(Peer(leader.id, leader.manager_addr),) if leader else ())

    async def _require_renewal(self, request: RpcRequest, node_id: str, expired: Instant) -> None:
        """Allow a caller with an expired certificate only to renew it."""
        if not isinstance(request, RenewRequest):
            raise NotAllowed(f"the certificate of node {node_id} has expired")
        if self.leader is None:  # only the leader tracks liveness
            raise NotLeader(self.member.leadership.leader)
        await self.leader.require_latest_certificate(
            node_id, expired, instance=request.instance, probe=self._probe
        )

    async def serve_join(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        """Serve a joining machine, with limits on time and message size."""
        with trio.move_on_after(ANONYMOUS_TIMEOUT):
            await serve_calls(
                stream,
                lambda request: self.members.handle_join_call(request, caller),
                peer=caller.host,
                limit=ANONYMOUS_FRAME,
                calls=ANONYMOUS_CALLS,
            )

    async def serve_raft(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        if caller.role is not Role.MANAGER:
            raise NotAllowed(f"node {caller.node_id or caller.host} is not a manager")
        if not self.takes_part:
            raise NotAllowed("this manager has not joined yet")
        if not self._is_peer(caller.node_id):
            if self.member.leadership.is_leader:
                peer = Peer(caller.node_id, f"{caller.host}:{DEFAULT_CONTROL_PORT}")
                self._unknown_managers[peer.id] = peer
                self._unknown_manager_called.set()
            await self._notify_removed(stream, caller)
            return
        with self._peers.admit(caller.node_id):
            await self.member.serve_peer(caller.node_id, stream)

    async def _notify_removed(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        """Notify a former manager of its removal: several that return might elect each other.

        The stream stays open for a moment, since closing it at once could lose the message.
        """
        with stream_errors(caller.host), trio.move_on_after(REMOVAL_NOTICE_TIMEOUT):
            await self.member.notify_removed(caller.node_id, stream)

    def _is_peer(self, node_id: str) -> bool:
        """Whether a node may send Raft messages: a demoted one still has a manager certificate."""
        view = self.replica.view
        if view.cluster is None:
            return True  # a new member has no state yet, so the certificate must suffice
        if _is_manager(view, node_id):
            return True
        # The leader may have been promoted while this manager was away.
        return self.member.leadership.leader in (None, node_id) and self._is_named_manager(node_id)

    async def _disconnect_former_managers(self) -> None:
        """Close the Raft connections of demoted and removed managers."""

        def has_doubtful_peer(view: StoreView, _change: ChangeSet) -> bool:
            return not all(_is_manager(view, node_id) for node_id in self._peers.node_ids)

        with self.replica.watch(has_doubtful_peer) as watch:
            while True:
                await watch.wait()
                watch.take()
                self._peers.retain(self._is_peer)


def _is_manager(view: StoreView, node_id: str) -> bool:
    node = view.node(node_id)
    return node is not None and roles.effective_role(node) is Role.MANAGER
