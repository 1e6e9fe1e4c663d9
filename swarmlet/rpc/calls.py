"""Calls over a channel: numbered requests, answers in any order, errors that keep their code."""

import itertools
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
import trio

from swarmlet.errors import NotSupported, SwarmletError
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.forwarding import NetworkRecord
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import AttachedContainer
from swarmlet.model.scaling_report import ScalingReport
from swarmlet.model.specs import Availability, Role, ServiceSpec
from swarmlet.rpc.channel import MAX_REASON, UNREADABLE, Channel, ConnectionLost
from swarmlet.rpc.core.frames import MAX_FRAME, RemoteProtocolError
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import ContainerReport
from swarmlet.state.formats import FIRST

#: Calls that one connection may have open; more stay unread.
MAX_OPEN_CALLS: Final = 1024


class RpcBody(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of requests and answers."""


class PositionedRequest(RpcBody, frozen=True, kw_only=True):
    """A request whose answer the node obeys. A manager whose state lacks ``position`` refuses."""

    position: LeaderPosition | None = None


# On JOIN, without a certificate.


class CaRequest(RpcBody, frozen=True, kw_only=True, tag="AskCa"):
    """Question for the certificate authority of the cluster."""


class CaResponse(RpcBody, frozen=True, kw_only=True, tag="CaIs"):
    """The CA's certificate, PEM. The asker compares its digest with the token's."""

    cert: str


class NodeKnownRequest(PositionedRequest, frozen=True, kw_only=True, tag="AskKnown"):
    """Question whether a node is one of the cluster's: who was away may have an old certificate."""

    node_id: str


class NodeKnownResponse(RpcBody, frozen=True, kw_only=True, tag="KnownIs"):
    """Whether the cluster has the node. ``compared``: the manager checked the node's position."""

    known: bool
    compared: bool = False


class JoinCheckRequest(RpcBody, frozen=True, kw_only=True, tag="AskJoinCheck"):
    """Could I join? The asker's port answers each connection with ``nonce``. Nothing is stored.

    ``addr`` is as in :class:`JoinClusterRequest`; ``manager_addr`` counts for a manager's token.
    """

    token: str
    addr: str
    manager_addr: str
    nonce: bytes


class JoinCheckResponse(RpcBody, frozen=True, kw_only=True, tag="JoinChecked"):
    """What a manager found: whether it ``reached`` the asker at ``addr``, or at the source address.

    ``validity`` is that of a certificate that it would issue now, ``format`` that of its log.
    """

    role: Role
    addr: str
    seen_from: str
    reached: bool
    reached_at_source: bool
    managers: tuple[Peer, ...]
    validity: tuple[Instant, Instant]
    encrypts: bool
    format: int


class JoinClusterRequest(RpcBody, frozen=True, kw_only=True, tag="AskJoin"):
    """Let me in. ``addr`` is ``host:port`` of the asker's own listener.

    The host is unspecified where nobody chose one: it is the address that the question comes from.
    ``reads`` is the newest format that it reads, as in :class:`~swarmlet.rpc.core.messages.Hello`.
    """

    token: str
    csr: bytes
    addr: str
    availability: Availability
    reads: int = FIRST


class JoinClusterResponse(RpcBody, frozen=True, kw_only=True, tag="Joined"):
    """Welcome: your name, your certificate, whom to trust, and where managers are."""

    node_id: str
    cluster_id: str
    role: Role
    cert: str
    ca: str = ""
    managers: tuple[Peer, ...]


# On MANAGER.


class RenewRequest(PositionedRequest, frozen=True, kw_only=True, tag="AskRenew"):
    """A fresh certificate, please, for the role that I shall have (any node).

    ``instance`` as in :class:`swarmlet.rpc.core.messages.Hello`.
    """

    csr: bytes
    instance: str = ""


class RenewResponse(RpcBody, frozen=True, kw_only=True, tag="Renewed"):
    """The fresh certificate. ``compared``: the position was looked at."""

    cert: str
    role: Role
    ca: str
    compared: bool = False


class AttachRequest(RpcBody, frozen=True, kw_only=True, tag="AskAttach"):
    """Let a plain container of mine into these networks (any node)."""

    container: AttachedContainer


class DetachRequest(RpcBody, frozen=True, kw_only=True, tag="AskDetach"):
    """Take containers of mine out of one network, or of all: "" (any node)."""

    ids: tuple[str, ...]
    network_id: str = ""


class ReportContainersRequest(RpcBody, frozen=True, kw_only=True, tag="TellContainers"):
    """What my engine shows of my attached containers (any node)."""

    reports: tuple[ContainerReport, ...]


class ContainersRequest(RpcBody, frozen=True, kw_only=True, tag="AskContainers"):
    """Question which containers of mine are attached, by what a quorum knows (any node)."""


class ContainersResponse(RpcBody, frozen=True, kw_only=True, tag="ContainersAre"):
    """These; in answer to an attachment, that one, with its addresses."""

    containers: tuple[AttachedContainer, ...]


class NetworkRequest(RpcBody, frozen=True, kw_only=True, tag="AskNetwork"):
    """Question which network has this name, or this beginning of an identifier (any node)."""

    wanted: str


class NetworkResponse(RpcBody, frozen=True, kw_only=True, tag="NetworkIs"):
    """This one, by what a quorum knows; None: there is none."""

    network: NetworkRecord | None


class ProposeRequest(RpcBody, frozen=True, kw_only=True, tag="Forward"):
    """Propose this for me; repeated with one identity until the outcome is known (managers)."""

    client: str
    seq: int
    floor: int
    command: bytes


class ProposeResponse(RpcBody, frozen=True, kw_only=True, tag="Committed"):
    """The proposal was applied at ``index`` with this answer."""

    index: int
    value: bytes


class ReadIndexRequest(RpcBody, frozen=True, kw_only=True, tag="AskReadIndex"):
    """Question how far a replica must be to be up to date (managers).

    ``term`` is the asker's Raft term, which makes it a witness; -1: it does not say.
    """

    term: int = -1


class ReadIndexResponse(RpcBody, frozen=True, kw_only=True, tag="ReadIndexIs"):
    """So far."""

    index: int


class DigestRequest(RpcBody, frozen=True, kw_only=True, tag="AskDigest"):
    """Question for a digest of the state at an entry without commands (managers)."""

    index: int


class DigestResponse(RpcBody, frozen=True, kw_only=True, tag="DigestIs"):
    """This; empty: the state there is not known any more."""

    digest: bytes = b""


class ResetStateRequest(RpcBody, frozen=True, kw_only=True, tag="BeginAnew"):
    """Your state is not that of the others: throw it away, and join them again (managers)."""


class LeaveRaftRequest(PositionedRequest, frozen=True, kw_only=True, tag="LeaveRaft"):
    """Take my member out of the Raft configuration; it comes back, empty (managers)."""


class AddressesRequest(RpcBody, frozen=True, kw_only=True, tag="AskAddresses"):
    """Question where nodes' daemons listen: only the leader has been told (managers)."""


class AddressesResponse(RpcBody, frozen=True, kw_only=True, tag="AddressesAre"):
    """There: all nodes that are not down."""

    peers: tuple[Peer, ...] = ()


class ScalingRequest(RpcBody, frozen=True, kw_only=True, tag="AskScaling"):
    """Asks the leader for the figures of a service, or for a dry run of ``trial`` (managers)."""

    service_id: str
    trial: ServiceSpec | None = None


class ScalingResponse(RpcBody, frozen=True, kw_only=True, tag="ScalingIs"):
    """The autoscaler's report."""

    report: ScalingReport


class ProbeBackRequest(RpcBody, frozen=True, kw_only=True, tag="AskProbeBack"):
    """Connect to my ``port``, at the address that the cluster has for me (any node)."""

    port: int


class ProbeBackResponse(RpcBody, frozen=True, kw_only=True, tag="ProbedBack"):
    """The address that was tried, and whether the asker answered there."""

    addr: str
    reached: bool


class WithdrawRequest(RpcBody, frozen=True, kw_only=True, tag="Withdraw"):
    """My join has failed: remove my node (workers that have just joined)."""


class JoinRaftRequest(PositionedRequest, frozen=True, kw_only=True, tag="BecomeMember"):
    """My Raft member listens on ``addr``: make it a voter (managers, for themselves).

    ``reads``: see :class:`JoinClusterRequest`.
    """

    addr: str
    reads: int = FIRST


class RemoveMemberRequest(RpcBody, frozen=True, kw_only=True, tag="RemoveMember"):
    """Take a member out of the Raft configuration (managers)."""

    member: str


class CheckRoleRequest(RpcBody, frozen=True, kw_only=True, tag="CheckRole"):
    """Asks the leader whether a node can get a role: only it knows who answers (managers)."""

    node_id: str
    role: Role


class CheckLeaveRequest(RpcBody, frozen=True, kw_only=True, tag="CheckLeave"):
    """Refuse if data of volumes would leave the cluster with the caller."""


class TransferLeadershipRequest(RpcBody, frozen=True, kw_only=True, tag="HandOver"):
    """Let this member lead in your place (managers)."""

    member: str


# On PROBE, behind the sign of life.


class CheckRequest(RpcBody, frozen=True, kw_only=True, tag="AskCheck"):
    """Look at your networks, and at your way to these nodes; ``fix``: repair them (managers)."""

    peers: tuple[Peer, ...] = ()
    fix: bool = False
    #: The caller needs only the control ports, so unanswered pings end soon.
    quick: bool = False


class CheckResponse(RpcBody, frozen=True, kw_only=True, tag="Checked"):
    """What was found."""

    check: NodeCheck = NodeCheck()


class ConnectionsRequest(RpcBody, frozen=True, kw_only=True, tag="AskConnections"):
    """How many connections do these tasks of yours have? (managers)."""

    tasks: tuple[str, ...] = ()


class AnnounceAddressRequest(PositionedRequest, frozen=True, kw_only=True, tag="TellAddress"):
    """I am at ``addr`` now (managers, to nodes that may know only where managers were)."""

    addr: str


class AnnounceAddressResponse(RpcBody, frozen=True, kw_only=True, tag="ManagersAt"):
    """Where managers are that said so here: two that both moved find each other by it.

    ``position`` is the last one that this node has obeyed.
    """

    managers: tuple[Peer, ...]
    position: LeaderPosition | None = None


class ConnectionsResponse(RpcBody, frozen=True, kw_only=True, tag="ConnectionsAre"):
    """How many TCP connections, by task."""

    tasks: dict[str, int]


# On all.


class EmptyResponse(RpcBody, frozen=True, kw_only=True, tag="Done"):
    """It is done."""


class ErrorResponse(RpcBody, frozen=True, kw_only=True, tag="Failed"):
    """It was refused. ``leader`` is set when another manager may do it."""

    code: str
    message: str
    advice: str = ""
    leader: str = ""


#: What any node may ask for its plain containers.
AttachmentRpcRequest = (
    AttachRequest | DetachRequest | ReportContainersRequest | ContainersRequest | NetworkRequest
)

RpcRequest = (
    CaRequest
    | NodeKnownRequest
    | JoinCheckRequest
    | JoinClusterRequest
    | ProbeBackRequest
    | WithdrawRequest
    | RenewRequest
    | AttachmentRpcRequest
    | ProposeRequest
    | ReadIndexRequest
    | DigestRequest
    | ResetStateRequest
    | LeaveRaftRequest
    | AddressesRequest
    | ScalingRequest
    | JoinRaftRequest
    | RemoveMemberRequest
    | CheckRoleRequest
    | CheckLeaveRequest
    | TransferLeadershipRequest
    | CheckRequest
    | ConnectionsRequest
    | AnnounceAddressRequest
)
RpcResponse = (
    CaResponse
    | NodeKnownResponse
    | JoinCheckResponse
    | JoinClusterResponse
    | ProbeBackResponse
    | RenewResponse
    | ContainersResponse
    | NetworkResponse
    | ProposeResponse
    | ReadIndexResponse
    | DigestResponse
    | AddressesResponse
    | ScalingResponse
    | CheckResponse
    | ConnectionsResponse
    | AnnounceAddressResponse
    | EmptyResponse
    | ErrorResponse
)


class RpcEnvelope(msgspec.Struct, frozen=True, array_like=True):
    """A request or an answer, and the number that they share.

    It is read by itself: one that only a later release understands fails that call, and no other.
    """

    number: int
    body: msgspec.Raw


_requests: Final[msgspec.msgpack.Decoder[RpcRequest]] = msgspec.msgpack.Decoder(RpcRequest)
_answers: Final[msgspec.msgpack.Decoder[RpcResponse]] = msgspec.msgpack.Decoder(RpcResponse)


def _envelope(number: int, body: RpcBody) -> RpcEnvelope:
    return RpcEnvelope(number, msgspec.Raw(msgspec.msgpack.encode(body)))


def _request(numbered: RpcEnvelope) -> RpcRequest:
    """The request in a message. Raises NotSupported."""
    try:
        return _requests.decode(numbered.body)
    except UNREADABLE as exc:
        raise NotSupported(
            f"this node does not understand the request: {str(exc)[:MAX_REASON]}",
            advice="run the same release of swarmlet on all nodes",
        ) from exc


def _answer(numbered: RpcEnvelope) -> RpcResponse:
    """The answer in a message, or that it cannot be read."""
    try:
        return _answers.decode(numbered.body)
    except UNREADABLE as exc:
        return ErrorResponse(
            code=RemoteProtocolError.code,
            message=f"the answer cannot be read: {str(exc)[:MAX_REASON]}",
            advice="run the same release of swarmlet on all nodes",
        )


class CallRefused(SwarmletError):
    """The other side refused a call; it said why."""

    def __init__(self, failed: ErrorResponse) -> None:
        super().__init__(failed.message, advice=failed.advice)
        self.remote_code = failed.code
        self.leader = failed.leader or None


class RpcClient:
    """Makes calls on one connection; many at once. ``run`` reads the answers."""

    def __init__(self, stream: trio.abc.Stream, *, peer: str) -> None:
        self._channel: Channel[RpcEnvelope] = Channel(stream, RpcEnvelope, peer=peer)
        self._numbers = itertools.count(1)
        self._open: dict[int, tuple[trio.Event, list[RpcResponse]]] = {}
        self.lost = False

    async def run(self) -> None:
        """Deliver answers until the connection ends. Raises ConnectionLost."""
        try:
            while True:
                answer = await self._channel.receive()
                waiter = self._open.pop(answer.number, None)
                if waiter is not None:
                    waiter[1].append(_answer(answer))
                    waiter[0].set()
        finally:
            self.lost = True
            for event, _ in self._open.values():
                event.set()
            await self._channel.aclose()

    async def call(self, body: RpcRequest) -> RpcResponse:
        """Ask and wait for the answer. Raises CallRefused or ConnectionLost."""
        if self.lost:
            raise ConnectionLost(f"connection to {self._channel.peer} is gone")
        number = next(self._numbers)
        event, answers = self._open[number] = (trio.Event(), [])
        try:
            await self._channel.send(_envelope(number, body))
            await event.wait()
        finally:
            self._open.pop(number, None)
        if not answers:
            raise ConnectionLost(f"connection to {self._channel.peer} broke before the answer")
        if isinstance(answers[0], ErrorResponse):
            raise CallRefused(answers[0])
        return answers[0]


async def call_once(stream: trio.abc.Stream, body: RpcRequest, *, peer: str) -> RpcResponse:
    """Make one call on a stream of its own and close it. Raises CallRefused or ConnectionLost."""
    try:
        return await call_on(stream, body, peer=peer)
    finally:
        await trio.aclose_forcefully(stream)


async def call_on(stream: trio.abc.Stream, body: RpcRequest, *, peer: str) -> RpcResponse:
    """As :func:`call_once`, but the stream stays open for the next call."""
    channel: Channel[RpcEnvelope] = Channel(stream, RpcEnvelope, peer=peer)
    await channel.send(_envelope(0, body))
    answer = _answer(await channel.receive())
    if isinstance(answer, ErrorResponse):
        raise CallRefused(answer)
    return answer


async def serve_calls(
    stream: trio.abc.Stream,
    handle: Callable[[RpcRequest], Awaitable[RpcResponse]],
    *,
    peer: str,
    limit: int = MAX_FRAME,
    calls: int = MAX_OPEN_CALLS,
) -> None:
    """Answer requests of at most ``limit`` bytes, ``calls`` at once, until the connection ends.

    Raises ConnectionLost or RemoteProtocolError then.

    A SwarmletError of ``handle`` is the caller's answer, not the connection's end.
    """
    channel: Channel[RpcEnvelope] = Channel(stream, RpcEnvelope, peer=peer, limit=limit)
    slots = trio.Semaphore(calls)

    async def answer(request: RpcEnvelope) -> None:
        try:
            body = await handle(_request(request))
        except SwarmletError as exc:
            leader = getattr(exc, "leader", None) or ""
            body = ErrorResponse(
                code=exc.code, message=exc.message, advice=exc.advice, leader=leader
            )
        finally:
            slots.release()
        await channel.send(_envelope(request.number, body))

    try:
        async with trio.open_nursery() as nursery:
            while True:
                await slots.acquire()  # what is too much stays unread: back-pressure
                nursery.start_soon(answer, await channel.receive())
    finally:
        await channel.aclose()
