"""RPC to managers: requests and responses, matched by number, and errors with their codes.

"(managers)" or "(any node)" in a request's docstring names the nodes that may send it.
"""

import itertools
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, TypeVar

import msgspec
import trio

from swarmlet.errors import REFUSALS, NotSupported, SwarmletError, Unavailable, first_error
from swarmlet.model.autoscaling import ScalingReport
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.forwarding import NetworkRecord
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import AttachedContainer, ContainerReport
from swarmlet.model.specs import Availability, Role, ServiceSpec
from swarmlet.rpc.channel import MAX_REASON, UNREADABLE, Channel, ConnectionLost, SendQueue
from swarmlet.rpc.core.frames import MAX_FRAME, RemoteProtocolError
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime.clock import Instant
from swarmlet.state.formats import FIRST

T = TypeVar("T")
Address = TypeVar("Address", bound=str | Peer)

#: Concurrent calls per connection; further requests stay unread.
MAX_OPEN_CALLS: Final = 1024


class RpcBody(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of RPC requests and responses."""


class PositionedRequest(RpcBody, frozen=True, kw_only=True):
    """A request with the leader log position last seen by the caller, to detect a rollback."""

    position: LeaderPosition | None = None


# On JOIN, without a certificate.


class CaRequest(RpcBody, frozen=True, kw_only=True, tag="AskCa"):
    """Requests the cluster's CA certificate, before a join."""


class CaResponse(RpcBody, frozen=True, kw_only=True, tag="CaIs"):
    """The CA certificate as PEM. The caller compares its digest with that in the join token."""

    cert: str


class NodeKnownRequest(PositionedRequest, frozen=True, kw_only=True, tag="AskKnown"):
    """Asks whether a node is still in the cluster. The caller needs no valid certificate."""

    node_id: str


class NodeKnownResponse(RpcBody, frozen=True, kw_only=True, tag="KnownIs"):
    """Whether a node is in the cluster. ``compared``: the manager ruled out its own rollback."""

    known: bool
    compared: bool = False


class JoinCheckRequest(RpcBody, frozen=True, kw_only=True, tag="AskJoinCheck"):
    """A dry run of a join: the manager connects back to the caller and expects ``nonce``.

    ``addr`` is as in :class:`JoinClusterRequest`; ``manager_addr`` is used with a manager token.
    """

    token: str
    addr: str
    manager_addr: str
    nonce: bytes


class JoinCheckResponse(RpcBody, frozen=True, kw_only=True, tag="JoinChecked"):
    """The result of a join's dry run: whether the manager reached the caller's port.

    ``validity`` is that of a certificate issued now; ``format`` is the format of the Raft log.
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
    """Requests to join the cluster. ``reads`` is the newest log format that the caller supports.

    ``addr`` is the caller's ``host:port``. A wildcard host means the request's source address.
    ``subnets`` are those that its machine relies on; releases before 0.6 send none.
    """

    token: str
    csr: bytes
    addr: str
    availability: Availability
    reads: int = FIRST
    subnets: tuple[str, ...] = ()


class JoinClusterResponse(RpcBody, frozen=True, kw_only=True, tag="Joined"):
    """A new node's ID and certificate, the cluster's CA, and the addresses of the managers."""

    node_id: str
    cluster_id: str
    role: Role
    cert: str
    ca: str = ""
    managers: tuple[Peer, ...]


# On MANAGER.


class RenewRequest(PositionedRequest, frozen=True, kw_only=True, tag="AskRenew"):
    """Requests a new certificate for the caller. ``instance`` identifies its daemon process."""

    csr: bytes
    instance: str = ""


class RenewResponse(RpcBody, frozen=True, kw_only=True, tag="Renewed"):
    """A renewed certificate. ``compared``: the manager ruled out a rollback of its own state."""

    cert: str
    role: Role
    ca: str
    compared: bool = False


class AttachRequest(RpcBody, frozen=True, kw_only=True, tag="AskAttach"):
    """Attaches a plain container of the caller to overlay networks (any node)."""

    container: AttachedContainer


class DetachRequest(RpcBody, frozen=True, kw_only=True, tag="AskDetach"):
    """Detaches the caller's containers from a network, or from all if it is "" (any node)."""

    ids: tuple[str, ...]
    network_id: str = ""


class ReportContainersRequest(RpcBody, frozen=True, kw_only=True, tag="TellContainers"):
    """Reports the engine's state of the caller's attached containers (any node)."""

    reports: tuple[ContainerReport, ...]


class ContainersRequest(RpcBody, frozen=True, kw_only=True, tag="AskContainers"):
    """Lists the caller's attached containers, with a linearizable read (any node)."""


class ContainersResponse(RpcBody, frozen=True, kw_only=True, tag="ContainersAre"):
    """Attached containers with their addresses. After an attach, only that container."""

    containers: tuple[AttachedContainer, ...]


class NetworkRequest(RpcBody, frozen=True, kw_only=True, tag="AskNetwork"):
    """Looks up a network by name or ID prefix (any node)."""

    wanted: str


class NetworkResponse(RpcBody, frozen=True, kw_only=True, tag="NetworkIs"):
    """The network that was looked up, with a linearizable read; None if it does not exist."""

    network: NetworkRecord | None


class ProposeRequest(RpcBody, frozen=True, kw_only=True, tag="Forward"):
    """Forwards a proposal to the leader. Retries keep ``client`` and ``seq`` (managers)."""

    client: str
    seq: int
    floor: int
    command: bytes


class ProposeResponse(RpcBody, frozen=True, kw_only=True, tag="Committed"):
    """A forwarded proposal was applied at ``index``, with the encoded result ``value``."""

    index: int
    value: bytes


class ReadIndexRequest(RpcBody, frozen=True, kw_only=True, tag="AskReadIndex"):
    """Requests Raft's read index from the leader (managers).

    ``term`` is the caller's Raft term, which helps to confirm the leadership; -1 if not given.
    """

    term: int = -1


class ReadIndexResponse(RpcBody, frozen=True, kw_only=True, tag="ReadIndexIs"):
    """The log index that a replica must apply before a linearizable read."""

    index: int


class DigestRequest(RpcBody, frozen=True, kw_only=True, tag="AskDigest"):
    """Requests a digest of the replicated state at the checkpoint entry ``index`` (managers)."""

    index: int


class DigestResponse(RpcBody, frozen=True, kw_only=True, tag="DigestIs"):
    """A digest of the replicated state; empty if the state at that index is no longer known."""

    digest: bytes = b""


class ResetStateRequest(RpcBody, frozen=True, kw_only=True, tag="BeginAnew"):
    """Orders a manager whose state has diverged to discard it and rejoin Raft (managers)."""


class LeaveRaftRequest(PositionedRequest, frozen=True, kw_only=True, tag="LeaveRaft"):
    """Removes the caller from Raft, so that it can rejoin with an empty log (managers)."""


class AddressesRequest(RpcBody, frozen=True, kw_only=True, tag="AskAddresses"):
    """Requests the addresses of the nodes' daemons, which only the leader has (managers)."""


class AddressesResponse(RpcBody, frozen=True, kw_only=True, tag="AddressesAre"):
    """The addresses of all nodes that are not down."""

    peers: tuple[Peer, ...] = ()


class ScalingRequest(RpcBody, frozen=True, kw_only=True, tag="AskScaling"):
    """Requests a service's autoscaling report, or a dry run with the spec ``trial`` (managers)."""

    service_id: str
    trial: ServiceSpec | None = None


class ScalingResponse(RpcBody, frozen=True, kw_only=True, tag="ScalingIs"):
    report: ScalingReport


class ProbeBackRequest(RpcBody, frozen=True, kw_only=True, tag="AskProbeBack"):
    """Asks a manager to connect to ``port`` at the caller's recorded address (any node)."""

    port: int


class ProbeBackResponse(RpcBody, frozen=True, kw_only=True, tag="ProbedBack"):
    """The address at which a manager probed the caller, and whether the caller answered."""

    addr: str
    reached: bool


class WithdrawRequest(RpcBody, frozen=True, kw_only=True, tag="Withdraw"):
    """Removes the calling node after a failed join (new workers, and nodes without a session)."""


class JoinRaftRequest(PositionedRequest, frozen=True, kw_only=True, tag="BecomeMember"):
    """Makes the calling manager a Raft voter at ``addr``. ``reads`` is its newest log format."""

    addr: str
    reads: int = FIRST


class RemoveMemberRequest(RpcBody, frozen=True, kw_only=True, tag="RemoveMember"):
    """Take a member out of the Raft configuration (managers)."""

    member: str


class CheckRoleRequest(RpcBody, frozen=True, kw_only=True, tag="CheckRole"):
    """Asks the leader, which tracks reachability, whether a role change is safe (managers)."""

    node_id: str
    role: Role


class CheckLeaveRequest(RpcBody, frozen=True, kw_only=True, tag="CheckLeave"):
    """Checks that the caller can leave the cluster without taking volume data with it."""


class TransferLeadershipRequest(RpcBody, frozen=True, kw_only=True, tag="HandOver"):
    """Asks the leader to transfer Raft leadership to ``member`` (managers)."""

    member: str


# On PROBE, after the byte that answers the probe.


class CheckRequest(RpcBody, frozen=True, kw_only=True, tag="AskCheck"):
    """Asks a node to check its networks and its paths to ``peers``; ``fix`` repairs (managers)."""

    peers: tuple[Peer, ...] = ()
    fix: bool = False
    #: The caller needs only the control ports, so unanswered pings end soon.
    quick: bool = False


class CheckResponse(RpcBody, frozen=True, kw_only=True, tag="Checked"):
    check: NodeCheck = NodeCheck()


class ConnectionsRequest(RpcBody, frozen=True, kw_only=True, tag="AskConnections"):
    """Requests the number of TCP connections of some of a node's tasks (managers)."""

    tasks: tuple[str, ...] = ()


class AnnounceAddressRequest(PositionedRequest, frozen=True, kw_only=True, tag="TellAddress"):
    """Announces the calling manager's address to a node that may have only old ones (managers)."""

    addr: str


class AnnounceAddressResponse(RpcBody, frozen=True, kw_only=True, tag="ManagersAt"):
    """The manager addresses announced to this node, so that moved managers find each other.

    ``position`` is the log position that this node last received from a leader.
    """

    managers: tuple[Peer, ...]
    position: LeaderPosition | None = None


class ConnectionsResponse(RpcBody, frozen=True, kw_only=True, tag="ConnectionsAre"):
    tasks: dict[str, int]


# On all protocols.


class EmptyResponse(RpcBody, frozen=True, kw_only=True, tag="Done"):
    """The response to a successful call that has no result."""


class ErrorResponse(RpcBody, frozen=True, kw_only=True, tag="Failed"):
    """The response to a failed call. ``leader`` is set if the caller should retry there."""

    code: str
    message: str
    advice: str = ""
    leader: str = ""


#: The requests that any node may send for its plain containers.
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
    """A request or response with its call number.

    The body is decoded separately, so that an unknown type fails only its own call.
    """

    number: int
    body: msgspec.Raw


_requests: Final[msgspec.msgpack.Decoder[RpcRequest]] = msgspec.msgpack.Decoder(RpcRequest)
_responses: Final[msgspec.msgpack.Decoder[RpcResponse]] = msgspec.msgpack.Decoder(RpcResponse)


def _envelope(number: int, body: RpcBody) -> RpcEnvelope:
    return RpcEnvelope(number, msgspec.Raw(msgspec.msgpack.encode(body)))


def _decode_request(envelope: RpcEnvelope) -> RpcRequest:
    """Decode the request in an envelope. Raises NotSupported."""
    try:
        return _requests.decode(envelope.body)
    except UNREADABLE as exc:
        raise NotSupported(
            f"this node does not understand the request: {str(exc)[:MAX_REASON]}",
            advice="run the same release of swarmlet on all nodes",
        ) from exc


def _decode_response(envelope: RpcEnvelope) -> RpcResponse:
    """Decode the response in an envelope; an ErrorResponse if that fails."""
    try:
        return _responses.decode(envelope.body)
    except UNREADABLE as exc:
        return ErrorResponse(
            code=RemoteProtocolError.code,
            message=f"the answer cannot be read: {str(exc)[:MAX_REASON]}",
            advice="run the same release of swarmlet on all nodes",
        )


def refusal(code: str, message: str, advice: str) -> SwarmletError:
    """The exception for another node's error reply: one of REFUSALS, or Unavailable."""
    return REFUSALS.get(code, Unavailable)(message, advice=advice)


class CallRefused(SwarmletError):
    def __init__(self, error: ErrorResponse) -> None:
        super().__init__(error.message, advice=error.advice)
        self.remote_code = error.code
        self.leader = error.leader or None

    def for_user(self) -> SwarmletError:
        """Convert to the matching error class, which sets the HTTP status and the exit status."""
        return refusal(self.remote_code, self.message, self.advice)


class RpcClient:
    """Makes concurrent calls on one connection. :meth:`run` must run beside them."""

    def __init__(self, stream: trio.abc.Stream, *, peer: str) -> None:
        self._channel: Channel[RpcEnvelope] = Channel(stream, RpcEnvelope, peer=peer)
        self._requests = SendQueue(stream)
        self._numbers = itertools.count(1)
        self._open: dict[int, tuple[trio.Event, list[RpcResponse]]] = {}
        self.lost = False

    async def run(self) -> None:
        """Send requests and deliver responses until the connection ends. Raises ConnectionLost."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._requests.run)
                while True:
                    answer = await self._channel.receive()
                    waiter = self._open.pop(answer.number, None)
                    if waiter is not None:
                        waiter[1].append(_decode_response(answer))
                        waiter[0].set()
        except BaseExceptionGroup as group:
            if error := first_error(group):
                raise error from error.__cause__
            raise
        finally:
            self.lost = True
            for event, _ in self._open.values():
                event.set()
            await self._channel.aclose()

    async def call(self, body: RpcRequest) -> RpcResponse:
        """Send a request and wait for its response. Raises CallRefused or ConnectionLost."""
        if self.lost:
            raise ConnectionLost(f"connection to {self._channel.peer} is gone")
        number = next(self._numbers)
        event, answers = self._open[number] = (trio.Event(), [])
        try:
            self._requests.put(_envelope(number, body), is_alone=len(self._open) == 1)
            await event.wait()
        finally:
            self._open.pop(number, None)
        if not answers:
            raise ConnectionLost(f"connection to {self._channel.peer} broke before the answer")
        if isinstance(answers[0], ErrorResponse):
            raise CallRefused(answers[0])
        return answers[0]


async def call_once(stream: trio.abc.Stream, body: RpcRequest, *, peer: str) -> RpcResponse:
    """Make one call on a stream, then close the stream. Raises CallRefused or ConnectionLost."""
    try:
        return await call_on(stream, body, peer=peer)
    finally:
        await trio.aclose_forcefully(stream)


async def call_on(stream: trio.abc.Stream, body: RpcRequest, *, peer: str) -> RpcResponse:
    """Make one call on a stream and leave it open. Raises CallRefused or ConnectionLost."""
    channel: Channel[RpcEnvelope] = Channel(stream, RpcEnvelope, peer=peer)
    await channel.send(_envelope(0, body))
    answer = _decode_response(await channel.receive())
    if isinstance(answer, ErrorResponse):
        raise CallRefused(answer)
    return answer


async def call_in_turn(
    managers: Iterable[Address],
    call: Callable[[Address], Awaitable[T]],
    *,
    seconds: float,
    is_final: Callable[[str], bool] = lambda _: False,
    failures: dict[Address, SwarmletError] | None = None,
) -> T:
    """Call managers until one succeeds, with a timeout of ``seconds`` for each.

    A manager that fails may have acted, so the call must be safe to repeat. Raises the first
    CallRefused whose code ``is_final``, or the last reply, which may say that the quorum is lost,
    or else the last ConnectionLost. ``failures`` collects the errors that are not final.
    """
    error: SwarmletError = Unavailable("no manager is known")
    reply: SwarmletError | None = None
    for manager in managers:
        try:
            with trio.move_on_after(seconds):
                return await call(manager)
            addr = manager.addr if isinstance(manager, Peer) else manager
            error = ConnectionLost(f"{addr} did not answer within {seconds:g} s")
        except (Unavailable, CallRefused, RemoteProtocolError) as exc:
            if isinstance(exc, CallRefused) and is_final(exc.remote_code):
                raise
            error = exc
        if not isinstance(error, ConnectionLost):
            reply = error
        if failures is not None:
            failures[manager] = error
    raise reply or error


async def serve_calls(
    stream: trio.abc.Stream,
    handle: Callable[[RpcRequest], Awaitable[RpcResponse]],
    *,
    peer: str,
    limit: int = MAX_FRAME,
    calls: int = MAX_OPEN_CALLS,
) -> None:
    """Serve requests of at most ``limit`` bytes, ``calls`` at once, until the connection ends.

    A SwarmletError of ``handle`` becomes an error response. Raises ConnectionLost or
    RemoteProtocolError.
    """
    channel: Channel[RpcEnvelope] = Channel(stream, RpcEnvelope, peer=peer, limit=limit)
    slots, responses = trio.Semaphore(calls), SendQueue(stream)

    async def answer(request: RpcEnvelope) -> None:
        try:
            body = await handle(_decode_request(request))
        except SwarmletError as exc:
            leader = getattr(exc, "leader", None) or ""
            body = ErrorResponse(
                code=exc.code, message=exc.message, advice=exc.advice, leader=leader
            )
        finally:
            slots.release()
        responses.put(_envelope(request.number, body), is_alone=slots.value == calls - 1)

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(responses.run)
            while True:
                try:
                    slots.acquire_nowait()  # requests that arrived together start together
                except trio.WouldBlock:
                    await slots.acquire()  # back-pressure: further requests stay unread
                nursery.start_soon(answer, await channel.receive())
    finally:
        await channel.aclose()
