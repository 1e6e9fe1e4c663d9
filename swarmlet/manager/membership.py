"""Cluster membership: joining, certificates, roles and removal.

A node joins with a token and gets an identity and a certificate. The nodes in the store are
authoritative; :mod:`.role_changes` makes Raft's voters follow them.
"""

import ipaddress
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.consensus.interface import Consensus, ProposalId, ReadRequester
from swarmlet.control import forwarding, roles, subnets
from swarmlet.control.images import holders as image_holders
from swarmlet.control.volumes import protection
from swarmlet.errors import (
    Damaged,
    FailedPrecondition,
    InvalidInput,
    NotAllowed,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.manager.core.peers import daemon_host, manager_peers
from swarmlet.manager.lineage import LineageGuard
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import Replica
from swarmlet.manager.role_changes import ROLE_CHANGE_TIMEOUT, RoleChanger
from swarmlet.model import capabilities, defaults, encryption, ids
from swarmlet.model.objects import Cluster, JoinTokens, Node, NodeCause, NodeState, NodeStatus
from swarmlet.model.since import knows
from swarmlet.model.specs import NodeSpec, Role
from swarmlet.obs.audit_entry import AuditEntry, AuditResult
from swarmlet.obs.audit_log import AuditLog, AuditSeries, to_datetime
from swarmlet.rpc.calls import (
    CaRequest,
    CaResponse,
    CheckRoleRequest,
    EmptyResponse,
    JoinCheckRequest,
    JoinCheckResponse,
    JoinClusterRequest,
    JoinClusterResponse,
    JoinRaftRequest,
    LeaveRaftRequest,
    NodeKnownRequest,
    NodeKnownResponse,
    PositionedRequest,
    ProbeBackRequest,
    ProbeBackResponse,
    ProposeRequest,
    ProposeResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RemoveMemberRequest,
    RenewRequest,
    RenewResponse,
    RpcRequest,
    RpcResponse,
    TransferLeadershipRequest,
    WithdrawRequest,
)
from swarmlet.rpc.listener import RemoteNode
from swarmlet.runtime import log
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import SECOND, Instant, Rng, WallClock
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.security import ca, dates, tokens
from swarmlet.state.allocator import LAST_NUMBER
from swarmlet.state.commands import (
    ChangeNodes,
    DeleteNode,
    NodeChange,
    PutCluster,
    PutNode,
    decode,
)

# Delay in seconds before answering an anonymous caller with a wrong token or node ID.
WRONG_TOKEN_PAUSE: Final = 0.5

# A node without a first session is removed after one to two times this many seconds.
JOIN_EXPIRY: Final = 600.0

#: Seconds after a join from which a node without a session is removed if its machine has given up.
FIRST_SESSION_WITHIN: Final = 30.0

#: Seconds between two tries to remove the node of a failed join.
UNDO_RETRY: Final = 1.0

#: Seconds for which a removal waits for the leader to record that the node has just left.
GOODBYE_TIMEOUT: Final = 2.0

# Timeout in seconds for connecting back to a joining machine; it allows one TCP retransmission.
JOINER_ANSWERS_WITHIN: Final = 2.5


# Returns whether the daemon of a node (by ID) answers at an address.
NodeProbe = Callable[[str, str], Awaitable[bool]]


class _OpenJoin(NamedTuple):
    """A join whose node has no session yet. ``addr`` is the machine's; "" if the join failed."""

    answered_at: float
    addr: str


class MembershipServer:
    """Answers the JOIN and MANAGER protocols."""

    def __init__(
        self,
        replica: Replica,
        consensus: Consensus,
        proposer: Proposer,
        *,
        probe: NodeProbe,
        now: WallClock,
        rng: Rng,
    ) -> None:
        self._replica = replica
        self._consensus = consensus
        self._proposer = proposer
        self.probe = probe
        # Returns the dates of this manager's certificate. If None, the local clock is trusted.
        self.own_dates: Callable[[], dates.CertificateDates] | None = None
        self.audit_log: AuditLog | None = None
        self._now = now
        self._rng = rng
        self.roles = RoleChanger(replica, consensus, proposer, now=now)
        self.lineage = LineageGuard(replica, consensus, barrier=proposer.barrier, now=now, rng=rng)
        self._open_joins: dict[str, _OpenJoin] = {}
        self._join_answered = Wakeup()

    # Calls without a certificate (JOIN).

    async def handle_join_call(self, request: RpcRequest, caller: RemoteNode) -> RpcResponse:
        """Answer a machine that has no certificate yet."""
        match request:
            case CaRequest():
                return CaResponse(cert=self._cluster().root_ca.cert)
            case NodeKnownRequest():
                return await self._is_known(request)
            case JoinCheckRequest():
                with recorded_join(self.audit_log, caller.host, self._now(), is_check=True):
                    return await self._check_join(request, caller)
            case JoinClusterRequest():
                with recorded_join(self.audit_log, caller.host, self._now()) as entry:
                    response = await self._join(request, caller)
                    entry.object = response.node_id
                    entry.role = response.role
                    return response
            case _:
                raise NotAllowed("a machine without a certificate can only ask to join")

    async def _check_join(self, request: JoinCheckRequest, caller: RemoteNode) -> JoinCheckResponse:
        role = await self._role_of(request.token)
        addr = request.manager_addr if role is Role.MANAGER else request.addr
        addr = complete_addr(addr, caller.host)
        source = f"{caller.host}:{addr.rpartition(':')[2]}"
        reached: set[str] = set()

        async def connect(target: str) -> None:
            if await _answers_with(target, request.nonce):
                reached.add(target)
                if target == addr:
                    nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for target in {addr, source}:
                nursery.start_soon(connect, target)
        view = self._replica.view
        lifetime = defaults.cert_expiry(self._cluster().spec)
        valid = dates.CertificateDates.beginning(self._now(), lifetime)
        if self.own_dates is not None:
            valid = dates.dates_to_sign(self.own_dates(), self._now(), lifetime)
        return JoinCheckResponse(
            role=role,
            addr=addr,
            seen_from=caller.host,
            reached=addr in reached,
            reached_at_source=source in reached,
            managers=manager_peers(view),
            validity=(Instant(valid.issued - dates.TOLERANCE), valid.end),
            encrypts=forwarding.cluster_encryption(view) >= encryption.Encryption.SEND,
            format=view.format,
        )

    async def _join(self, request: JoinClusterRequest, caller: RemoteNode) -> JoinClusterResponse:
        role = await self._role_of(request.token)
        if role is Role.MANAGER:
            self.roles.require_log_format(request.reads)
        encryption = forwarding.cluster_encryption(self._replica.view)
        if encryption and not knows(request.reads, capabilities.ENCRYPTION):
            raise FailedPrecondition(
                "the cluster encrypts all traffic between nodes, which the release of swarmlet on "
                "this machine cannot do",
                advice="upgrade swarmlet on this machine, and join again",
            )
        if not knows(request.reads, capabilities.REHEARSALS) and self._replica.view.is_rehearsal:
            raise FailedPrecondition(
                "the cluster is a rehearsal, and the release of swarmlet on this machine cannot "
                "keep its tasks from reaching outside",
                advice="upgrade swarmlet on this machine, and join again",
            )
        ca.load_request(request.csr)  # validated first, so that a bad request leaves no node behind
        if len(self._replica.view.nodes()) >= LAST_NUMBER:
            raise _cluster_full()
        subnets.require_no_conflict(self._replica.view, request.subnets)
        addr = complete_addr(request.addr, caller.host)
        node_id = ids.new_id(self._rng)
        try:
            return await self._admit(node_id, role, request, caller)
        except BaseException:  # also when the caller disconnects
            addr = ""
            raise
        finally:
            self._open_joins[node_id] = _OpenJoin(trio.current_time(), addr)
            self._join_answered.set()

    async def _admit(
        self, node_id: str, role: Role, request: JoinClusterRequest, caller: RemoteNode
    ) -> JoinClusterResponse:
        node = Node(
            id=node_id,
            spec=NodeSpec(role=role, availability=request.availability),
            role=role,
            status=NodeStatus(
                addr=_advertised_ip(request.addr) or caller.host,
                since=self._now(),
                cause=NodeCause.JOINING,
                message="joining",
            ),
        )
        avoid = subnets.reserved_node_addresses(self._replica.view, request.subnets)
        await self._proposer.propose(PutNode(node=node, expect=0, avoid=avoid))
        # Issue the certificate only after the commit: a CA rotation waits only for existing nodes.
        await self._proposer.barrier()
        if not self._node(node_id).number:  # a concurrent join took the last node number
            raise _cluster_full()
        cluster = self._cluster()
        cert = self._issue(cluster, request.csr, node_id, role)
        log.info("node-joined", node=node_id, role=role, host=caller.host)
        return JoinClusterResponse(
            node_id=node_id,
            cluster_id=cluster.id,
            role=role,
            cert=cert,
            ca=cluster.root_ca.cert,
            managers=manager_peers(self._replica.view),
        )

    async def undo_failed_joins(self) -> None:
        """Remove the nodes of joins that failed here or on their machine, until cancelled."""
        while True:
            await self._join_answered.wait()
            for node_id, join in list(self._open_joins.items()):
                age = trio.current_time() - join.answered_at
                if await self._close_join(node_id, join.addr, age) or age > JOIN_EXPIRY:
                    del self._open_joins[node_id]
            if not self._open_joins:
                self._join_answered.clear()
            await trio.sleep(UNDO_RETRY)

    async def _close_join(self, node_id: str, addr: str, age: float) -> bool:
        """Remove the node if its join has failed. Returns whether the join is over either way."""
        if addr:  # else it has failed here, though the node's creation may still commit
            node = self._replica.view.node(node_id)
            if node is None or not _is_unused(node):
                return True
            is_late = age >= FIRST_SESSION_WITHIN
            if not is_late or not await _is_reached(addr) or await self.probe(node_id, addr):
                return False
        return await self._remove_unused(node_id)

    async def expire_joins(self) -> None:
        """Remove nodes that joined but never opened a session, until cancelled.

        Runs on the leader.
        """
        while True:
            unused = [node.id for node in self._replica.view.nodes() if _is_unused(node)]
            await trio.sleep(JOIN_EXPIRY)
            for node_id in unused:
                await self._remove_unused(node_id)

    async def _remove_unused(self, node_id: str) -> bool:
        node = self._replica.view.node(node_id)
        if node is None or not _is_unused(node):
            return False
        try:
            await self._proposer.propose(DeleteNode(id=node_id, expect=node.version))
        except SwarmletError:
            return False
        log.info("unfinished-join-removed", node=node_id, host=node.status.addr)
        return True

    async def _is_known(self, request: NodeKnownRequest) -> NodeKnownResponse:
        """Answer whether a node is in the cluster; "no" only after a delay and a quorum check."""
        if self._replica.view.node(request.node_id) is None:
            await trio.sleep(WRONG_TOKEN_PAUSE)
            await self._proposer.barrier()
            await self.lineage.require_descent(request.node_id, request.position)
        known = self._replica.view.node(request.node_id) is not None
        return NodeKnownResponse(known=known, compared=not known)

    async def _role_of(self, token: str) -> Role:
        """The role that a join token grants, checked with a quorum. Raises as tokens.role_of does.

        A token that the replica refuses is checked again after a delay: it may have just been
        created.
        """
        try:
            tokens.role_of(token, self._cluster().tokens)
        except tokens.TokenWrong:
            await trio.sleep(WRONG_TOKEN_PAUSE)
        await self._proposer.barrier()
        return tokens.role_of(token, self._cluster().tokens)

    # Calls of nodes (MANAGER).

    async def handle_node_call(self, request: RpcRequest, caller: RemoteNode) -> RpcResponse:
        """Handle a node's call; calls reserved for managers are refused to workers."""
        if isinstance(request, PositionedRequest):
            await self.lineage.require_descent(caller.node_id, request.position)
        if isinstance(request, RenewRequest):
            return await self._renew(request, caller)
        if isinstance(request, ProbeBackRequest):
            return await self._probe_back(self._node(caller.node_id), request.port)
        if isinstance(request, WithdrawRequest):
            await retry_on_conflict(partial(self._withdraw, caller.node_id))
            return EmptyResponse()
        self.require_manager(caller)
        return await self._handle_manager_call(request, caller)

    async def _handle_manager_call(self, request: RpcRequest, caller: RemoteNode) -> RpcResponse:
        match request:
            case ProposeRequest():
                check_readable(request.command)
                ident = ProposalId(request.client, request.seq, request.floor)
                applied = await self._consensus.propose(request.command, ident=ident)
                return ProposeResponse(index=applied.index, value=applied.value)
            case ReadIndexRequest():
                requester = ReadRequester(caller.node_id, request.term)
                return ReadIndexResponse(index=await self._consensus.read_index(requester))
            case JoinRaftRequest():
                await self._become_member(request, caller)
            case RemoveMemberRequest():
                await self.roles.remove_voter(request.member)
                await self._retire(request.member)
            case LeaveRaftRequest():
                await self.roles.remove_voter(caller.node_id)
            case CheckRoleRequest():
                self.roles.require_leader()
                await self.roles.check_here(request.node_id, request.role)
            case TransferLeadershipRequest():
                await self._consensus.transfer_leadership(request.member)
            case _:
                raise NotAllowed("this request belongs to another protocol")
        return EmptyResponse()

    async def _probe_back(self, node: Node, port: int) -> ProbeBackResponse:
        addr = node.manager_addr or f"{daemon_host(node)}:{port}"
        reached = await self.probe(node.id, addr) or await self.probe(node.id, addr)
        return ProbeBackResponse(addr=addr, reached=reached)

    async def _withdraw(self, node_id: str) -> None:
        await self._proposer.barrier()
        node = self._node(node_id)
        is_new = self._now() - node.created_at < JOIN_EXPIRY * SECOND
        if not _is_unused(node) and (not is_new or roles.effective_role(node) is Role.MANAGER):
            raise NotAllowed("only a worker that has just joined can withdraw")
        protection.require_dispensable(self._replica.view, node_id)
        await self._proposer.propose(DeleteNode(id=node_id, expect=node.version))
        log.info("failed-join-removed", node=node_id, host=node.status.addr)

    async def check_leave(self, node_id: str) -> EmptyResponse:
        """Refuse to let a node leave with the only data of a volume. Raises FailedPrecondition."""
        await self._proposer.barrier()
        protection.require_dispensable(self._replica.view, node_id)
        return EmptyResponse()

    def require_manager(self, caller: RemoteNode) -> None:
        """Raise NotAllowed unless both the caller's certificate and the state show a manager."""
        node = self._replica.view.node(caller.node_id)
        trusted = node is not None and roles.effective_role(node) is Role.MANAGER
        if caller.role is not Role.MANAGER or not trusted:
            raise NotAllowed(f"node {caller.node_id} is not a manager")

    async def _renew(self, request: RenewRequest, caller: RemoteNode) -> RenewResponse:
        await self._proposer.barrier()
        node = self._replica.view.node(caller.node_id)
        if node is None:
            raise NotAllowed("this node was removed from the cluster")
        role = roles.effective_role(node)
        cluster = self._cluster()
        cert = self._issue(cluster, request.csr, node.id, role)
        if node.role is not role:
            change = NodeChange(id=node.id, role=role)
            await self._proposer.propose(ChangeNodes(changes=(change,)))
        return RenewResponse(cert=cert, role=role, ca=cluster.root_ca.cert, compared=True)

    def _issue(self, cluster: Cluster, csr: bytes, node_id: str, role: Role) -> str:
        subject = ca.CertificateSubject(node_id, role, cluster.id)
        lifetime = defaults.cert_expiry(cluster.spec)
        if self.own_dates is None:
            return ca.issue(cluster.issuer, csr, subject, now=self._now(), lifetime=lifetime)
        valid = dates.dates_to_sign(self.own_dates(), self._now(), lifetime)
        return dates.issue(cluster.issuer, csr, subject, valid)

    async def _become_member(self, request: JoinRaftRequest, caller: RemoteNode) -> None:
        self.roles.require_leader()
        addr = complete_addr(request.addr, caller.host)
        if not await self.probe(caller.node_id, addr):
            # Checked first: an unreachable member would block every later membership change.
            raise InvalidInput(
                f"the leader cannot connect to {addr}, the address that the new manager advertises",
                advice="run swarmlet leave on the new manager, and join again with "
                "--advertise-addr",
            )
        self.roles.require_log_format(request.reads)
        await self.roles.add_voter(caller.node_id, addr)

    async def _retire(self, node_id: str) -> None:
        """Demote a manager that has left, so that the others no longer count or call it."""
        await retry_on_conflict(partial(self._demote, node_id))
        await self.roles.complete_demotion(node_id)  # it may have become a voter again meanwhile

    async def _demote(self, node_id: str) -> None:
        if node := self._replica.view.node(node_id):
            demoted = replace(node, spec=replace(node.spec, role=Role.WORKER))
            await self._proposer.propose(PutNode(node=demoted, expect=node.version))

    async def demote_other_managers(self, own_id: str, addr: str) -> None:
        """Make this node the only manager, at ``addr``, and demote all others.

        A former manager that returns learns its role from its session, and restarts as a worker.
        """
        await self._proposer.barrier()
        await retry_on_conflict(partial(self._become_sole_manager, own_id, addr))
        for node in list(self._replica.view.nodes()):
            if node.id != own_id and roles.effective_role(node) is Role.MANAGER:
                await self._retire(node.id)

    async def _become_sole_manager(self, own_id: str, addr: str) -> None:
        node = self._node(own_id)
        spec = replace(node.spec, role=Role.MANAGER)
        sole_manager = replace(node, spec=spec, role=Role.MANAGER, manager_addr=addr)
        await self._proposer.propose(PutNode(node=sole_manager, expect=node.version))

    # Operations of the API.

    async def update_node(self, node_id: str, expect: int, spec: NodeSpec) -> None:
        """Replace a node's whole spec. Raises NotFound, FailedPrecondition or OutOfSequence."""
        await self._proposer.barrier()
        if spec.role is not self._node(node_id).spec.role:
            await self.roles.check(node_id, spec.role)
        node = self._node(node_id)
        await self._proposer.propose(PutNode(node=replace(node, spec=spec), expect=expect))

    async def _wait_while(self, changing: Callable[[], object]) -> None:
        """Wait, with a timeout, while a condition holds, such as a pending demotion."""
        with trio.move_on_after(ROLE_CHANGE_TIMEOUT), self._replica.watch() as watch:
            while changing():
                watch.take()
                await watch.wait()

    async def rotate_tokens(self, *, worker: bool, manager: bool) -> None:
        """Replace join tokens; the old ones are refused from now on."""
        await self._proposer.barrier()
        cluster = self._cluster()
        new = tokens.new_pair(ca.digest(cluster.root_ca.cert), self._rng)
        old = cluster.tokens
        new = JoinTokens(
            worker=new.worker if worker else old.worker,
            manager=new.manager if manager else old.manager,
        )
        changed = replace(cluster, tokens=new)
        await self._proposer.propose(PutCluster(cluster=changed, expect=cluster.version))

    async def step_down(self) -> None:
        """Transfer leadership. Raises SwarmletError if no other manager can lead."""
        await self._consensus.transfer_leadership()

    def reachable(self) -> set[str]:
        """The nodes that are ready, without managers that have lost their Raft log."""
        nodes = self._replica.view.nodes()
        ready = {node.id for node in nodes if node.status.state is NodeState.READY}
        return ready.difference(self._consensus.regressed_members())

    def regressed(self) -> list[str]:
        """Managers that lost their log, as far as the leader has noticed."""
        return self._consensus.regressed_members()

    async def remove_node(self, node_id: str, *, force: bool) -> None:
        """Remove a node from the cluster.

        Raises NotFound or FailedPrecondition, in Docker's words.
        """
        await self._proposer.barrier()
        await self._wait_while(lambda: roles.to_demote(self._replica.view, [node_id], ()))
        if not force and self._node(node_id).role is Role.WORKER:
            with trio.move_on_after(GOODBYE_TIMEOUT):
                await self._wait_while(lambda: self._node(node_id).status.state is NodeState.READY)
        node = self._node(node_id)
        roles.check_removal(node, force=force)
        if not force:
            protection.require_dispensable(self._replica.view, node_id)
            image_holders.require_other_copies(self._replica.view, node_id)
        await self._proposer.propose(DeleteNode(id=node_id, expect=node.version))

    def _cluster(self) -> Cluster:
        cluster = self._replica.view.cluster
        if cluster is None:
            raise Unavailable("this manager does not have the cluster's state yet")
        return cluster

    def _node(self, node_id: str) -> Node:
        node = self._replica.view.node(node_id)
        if node is None:
            raise NotFound(f"node {node_id} not found")
        return node


async def _answers_with(addr: str, nonce: bytes) -> bool:
    """Whether the listener at an address sends ``nonce``, which identifies the joining machine."""
    host, _, port = addr.rpartition(":")
    with trio.move_on_after(JOINER_ANSWERS_WITHIN), suppress(OSError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(host.strip("[]"), int(port)) as stream:
            return bool(nonce) and await stream.receive_some(len(nonce)) == nonce
    return False


async def _is_reached(addr: str) -> bool:
    """Whether the machine at an address accepts or refuses a connection, rather than is silent."""
    host, _, port = addr.rpartition(":")
    with trio.move_on_after(JOINER_ANSWERS_WITHIN):
        try:
            await trio.aclose_forcefully(await trio.open_tcp_stream(host.strip("[]"), int(port)))
        except OSError as exc:
            cause = exc.__cause__ or exc
            attempts = cause.exceptions if isinstance(cause, ExceptionGroup) else (cause,)
            return all(isinstance(error, ConnectionRefusedError) for error in attempts)
        return True
    return False


def _is_unused(node: Node) -> bool:
    """Whether a node has joined but has never opened a session or joined Raft."""
    return node.description is None and not node.manager_addr


def _cluster_full() -> FailedPrecondition:
    return FailedPrecondition(
        f"the cluster is full: it can have at most {LAST_NUMBER} nodes",
        advice="remove nodes that are down (swarmlet node rm NODE), or form a second cluster",
    )


def check_readable(command: bytes) -> None:
    """Raise InvalidInput for a forwarded proposal in a newer format: it would stop this member."""
    try:
        decode(command)
    except Damaged as exc:
        raise InvalidInput(exc.message, advice="upgrade the leader first") from exc


def _advertised_ip(addr: str) -> str:
    """The IP address in ``host:port``; "" for a host name or an unspecified address."""
    try:
        address = ipaddress.ip_address(addr.rpartition(":")[0].strip("[]"))
    except ValueError:
        return ""
    return "" if address.is_unspecified else str(address)


def complete_addr(addr: str, host: str) -> str:
    """``addr``, with ``host`` in place of an empty or unspecified host. Raises InvalidInput."""
    addr_host, _, port = addr.rpartition(":")
    if not port.isdigit() or not 0 < int(port) < 65_536:
        raise InvalidInput(f"{addr!r} is not an address of the form host:port")
    bare_host = addr_host.strip("[]")
    try:
        unspecified = not bare_host or ipaddress.ip_address(bare_host).is_unspecified
    except ValueError:
        unspecified = False
    return f"{host if unspecified else addr_host}:{port}"


# --- joins in the audit log ----------------------------------------------------------------------


@contextmanager
def recorded_join(
    audit_log: AuditLog | None, address: str, now: Instant, *, is_check: bool = False
) -> Iterator[AuditEntry]:
    """Audit the join that runs in the ``with`` block. A check before a join is logged if it fails.

    Anybody can attempt a join, so all unsuccessful ones are stored in the series of refusals.
    """
    entry = AuditEntry(
        time=to_datetime(now), client="join token", address=address, action="node.join"
    )
    if audit_log and not is_check:
        audit_log.begin(entry)
    result = AuditResult.UNKNOWN
    try:
        yield entry
        result = AuditResult.OK
    except SwarmletError as exc:
        result = AuditResult.REFUSED if isinstance(exc, NotAllowed) else AuditResult.FAILED
        entry.error = exc.code
        raise
    finally:
        entry.result = result
        succeeded = result is AuditResult.OK
        if audit_log and not (is_check and succeeded):
            audit_log.end(entry, AuditSeries.ADMIN_CHANGES if succeeded else AuditSeries.REFUSALS)
