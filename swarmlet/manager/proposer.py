"""Commits commands from any manager, forwarding them to the leader and batching small ones.

A proposal keeps one identity through every retry, so that it is applied once whatever happens to
leaders and connections in between (docs/design/consensus.md).
"""

import itertools
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NoReturn, TypeVar

import msgspec
import trio

from swarmlet.consensus.interface import (
    ApplyResult,
    Consensus,
    NotLeader,
    OutcomeUnknown,
    ProposalId,
)
from swarmlet.control.roles import quorum
from swarmlet.errors import (
    REFUSALS,
    FailedPrecondition,
    InvalidInput,
    LeaderTimeout,
    NoQuorum,
    OutOfSequence,
    ReplicaBehind,
    SwarmletError,
    Unavailable,
)
from swarmlet.manager.replica import Replica
from swarmlet.rpc.calls import (
    CallRefused,
    ProposeRequest,
    ProposeResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RpcClient,
    RpcRequest,
    RpcResponse,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.frames import RemoteProtocolError
from swarmlet.runtime import log
from swarmlet.runtime.clock import Rng, WallClock
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import AnyCommand, Outcome, Refusal, decode_outcomes, encode

T = TypeVar("T")


# --- connections to other managers --------------------------------------------------------------

#: Dials a member by its identifier on the MANAGER protocol. Raises ConnectionLost.
ManagerDialer = Callable[[str], Awaitable[trio.abc.Stream]]


class ManagerConnectionPool:
    """One connection to each other manager, opened on first use and kept."""

    def __init__(self, dial: ManagerDialer) -> None:
        self._dial = dial
        self._clients: dict[str, RpcClient] = {}
        self._locks: dict[str, trio.Lock] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def call(self, member: str, body: RpcRequest) -> RpcResponse:
        """Call a manager. Raises ConnectionLost or CallRefused."""
        client = self._clients.get(member)
        if client is None or client.lost:
            client = await self._connect(member)
        return await client.call(body)

    async def _connect(self, member: str) -> RpcClient:
        async with self._locks.setdefault(member, trio.Lock()):
            client = self._clients.get(member)
            if client is None or client.lost:
                stream = await self._dial(member)
                if self._nursery is None:  # a request may outlive a demotion
                    await trio.aclose_forcefully(stream)
                    raise ConnectionLost("this node is no longer a manager")
                client = RpcClient(stream, peer=member)
                self._clients[member] = client
                self._nursery.start_soon(self._read, client)
            return client

    async def _read(self, client: RpcClient) -> None:
        # After a lost connection, open calls fail and the next call dials again.
        with suppress(ConnectionLost, RemoteProtocolError):
            await client.run()


# --- proposer -----------------------------------------------------------------------------------

#: Seconds after which a write or a barrier without a quorum fails.
NO_QUORUM_AFTER: Final = 1.7

# Timeout in seconds for a write or barrier while there is a leader, which may be overloaded.
LEADER_SILENT_AFTER: Final = 4.5

# Seconds for the local replica to apply a committed entry before it counts as lagging.
FOLLOWS_WITHIN: Final = 1.7

# Seconds between retries, unless the leadership changes earlier.
RETRY: Final = 0.05


class Proposer:
    """Commits commands and brings the local replica up to date."""

    def __init__(
        self,
        consensus: Consensus,
        pool: ManagerConnectionPool,
        *,
        replica: Replica,
        member: str,
        now: WallClock,
        rng: Rng,
    ) -> None:
        self._consensus = consensus
        self._pool = pool
        self._replica = replica
        self._now = now
        self._client_id = f"{member}-{rng.getrandbits(64):x}"
        self._sequence = itertools.count(1)
        self._open: dict[int, None] = {}
        self._missed_index = 0  # the last entry that the local replica did not reach in time

    async def propose(self, *commands: AnyCommand) -> None:
        """Commit commands as one batch, and wait for the local replica to apply them.

        A lagging replica is no error: see :meth:`lag_reason`. Raises the error of the first refused
        command (the others stay applied), NoQuorum, or OutcomeUnknown.
        """
        for outcome in await self.propose_with_outcomes(*commands):
            if outcome is not None:
                raise_refusal(outcome)

    async def propose_with_outcomes(self, *commands: AnyCommand) -> tuple[Outcome, ...]:
        """Like :meth:`propose`, but return each command's outcome instead of raising a refusal."""
        return await self._outcomes(encode(commands, self._now(), self._replica.view.format))

    async def adopt_format(self, level: int) -> None:
        """Have the cluster write a newer format from now on; all managers must read it."""
        await self._outcomes(encode((), self._now(), level))

    async def propose_checkpoint(self) -> None:
        """Commit an empty entry, at which all managers take a digest of their state."""
        await self.adopt_format(self._replica.view.format)

    async def _outcomes(self, data: bytes) -> tuple[Outcome, ...]:
        seq = next(self._sequence)
        self._open[seq] = None
        applied = None
        try:
            with trio.move_on_after(LEADER_SILENT_AFTER):
                applied = await self._commit(data, seq)
        finally:
            del self._open[seq]
        if applied is None:
            raise self._missing_quorum(proposed=True) or OutcomeUnknown(
                "the leader did not answer in time: the change may have been made",
                advice="check whether the change was made before you repeat it",
            )
        if self._consensus.applied < applied.index:  # only on a follower
            # The write is committed even if this member stops meanwhile.
            with trio.move_on_after(FOLLOWS_WITHIN), suppress(SwarmletError):
                await self._consensus.wait_applied(applied.index)
            self._warn_if_lagging(applied.index)
        return decode_outcomes(applied.value)

    async def barrier(self, *, within: float | None = None) -> None:
        """Wait until the local replica has all committed entries (Raft's ReadIndex).

        ``within`` is the timeout in seconds. Raises NoQuorum, LeaderTimeout, or ReplicaBehind.
        """
        deadline = trio.current_time() + (LEADER_SILENT_AFTER if within is None else within)
        index = None
        with trio.move_on_at(deadline):
            index = await self._retry(self._read_index, is_final=lambda _: False)
        if index is None:
            raise self._missing_quorum() or LeaderTimeout
        if self._consensus.applied >= index:
            return
        with trio.move_on_at(min(deadline, trio.current_time() + FOLLOWS_WITHIN)):
            await self._consensus.wait_applied(index)
            return
        self._warn_if_lagging(index)
        raise ReplicaBehind(applied=self._consensus.applied, committed=index)

    async def call_leader(self, call: Callable[[str], Awaitable[T]]) -> T:
        """Run ``call`` once with the leader's ID, which may be this manager's.

        It is cancelled when the leader changes, since a powered-off host never answers. Raises
        its error, NoQuorum if nobody leads, or OutcomeUnknown.
        """
        if (leader := self._consensus.leadership.leader) is None:
            raise self.no_quorum_error()
        with self._consensus.while_led_by(leader):
            return await call(leader)
        raise OutcomeUnknown(
            "the leader changed before it answered; it may have done what was asked"
        )

    async def send_to_leader(self, body: RpcRequest) -> RpcResponse:
        """Send a request with :meth:`call_leader`. Also raises ConnectionLost or CallRefused."""
        return await self.call_leader(lambda leader: self._pool.call(leader, body))

    async def ask_leader(self, body: RpcRequest, *, seconds: float) -> RpcResponse | None:
        """Send an idempotent request to the leader, with retries; None if this manager leads.

        Raises the leader's refusal, NoQuorum, or LeaderTimeout.
        """

        async def ask() -> RpcResponse | None:
            return None if self._consensus.leadership.is_leader else await self.send_to_leader(body)

        with trio.move_on_after(seconds):
            return await self._retry(ask, is_final=lambda code: code != NotLeader.code)
        raise LeaderTimeout

    def no_quorum_error(self, *, proposed: bool = False) -> NoQuorum:
        """A NoQuorum error with the numbers of reachable and needed managers."""
        members = self._consensus.members()
        voters = [m for m in members if m.voter]
        reachable = sum(1 for m in voters if m.reachable)
        return NoQuorum(reachable=reachable, needed=quorum(len(voters)), proposed=proposed)

    def lag_reason(self) -> ReplicaBehind | None:
        """How far the local replica lags; None if it keeps up."""
        applied = self._consensus.applied
        if applied >= self._missed_index:
            return None
        return ReplicaBehind(applied=applied, committed=self._missed_index)

    def _warn_if_lagging(self, index: int) -> None:
        """Log a warning, once, if the local replica has not applied an entry in time."""
        applied = self._consensus.applied
        if applied >= index:
            return
        if applied >= self._missed_index:
            log.warning("replica-behind", applied=applied, known=index)
        self._missed_index = max(self._missed_index, index)

    async def _retry(
        self,
        attempt: Callable[[], Awaitable[T]],
        *,
        is_final: Callable[[str], bool],
        writes: bool = False,
    ) -> T:
        """Repeat an attempt until a leader takes it, or refuses it with a code that ``is_final``.

        Raises that refusal, or NoQuorum if a quorum is missing for longer than an election.
        """
        started_at = trio.current_time()
        proposed = False
        while True:
            try:
                if self._consensus.leadership.leader is not None:
                    return await attempt()
            except NotLeader:
                pass
            except (OutcomeUnknown, ConnectionLost):
                proposed = writes
            except CallRefused as exc:
                if is_final(exc.remote_code):
                    raise exc.for_user() from exc
                proposed |= writes and exc.remote_code != NotLeader.code
            await self._consensus.wait_leadership_change(trio.current_time() + RETRY)
            missing = self._missing_quorum(proposed=proposed)
            if missing is not None and trio.current_time() >= started_at + NO_QUORUM_AFTER:
                raise missing

    def _missing_quorum(self, *, proposed: bool = False) -> NoQuorum | None:
        """A NoQuorum error if there is no leader, or if this leader reaches no majority."""
        leadership = self._consensus.leadership
        error = self.no_quorum_error(proposed=proposed)
        if leadership.leader is None or (leadership.is_leader and error.reachable < error.needed):
            return error
        return None

    async def _commit(self, data: bytes, seq: int) -> ApplyResult:
        async def propose() -> ApplyResult:
            ident = ProposalId(self._client_id, seq, next(iter(self._open)))
            if self._consensus.leadership.is_leader:
                return await self._consensus.propose(data, ident=ident)
            answer = await self.send_to_leader(
                ProposeRequest(client=ident.client, seq=seq, floor=ident.floor, command=data)
            )
            assert isinstance(answer, ProposeResponse)
            return ApplyResult(answer.index, answer.value)

        # The identity makes each try the same proposal. One that is too large is invalid anywhere.
        return await self._retry(
            propose, is_final=lambda code: code == InvalidInput.code, writes=True
        )

    async def _read_index(self) -> int:
        if (leadership := self._consensus.leadership).is_leader:
            return await self._consensus.read_index()
        answer = await self.send_to_leader(ReadIndexRequest(term=leadership.term))
        assert isinstance(answer, ReadIndexResponse)
        return answer.index


def raise_refusal(refusal: Refusal) -> NoReturn:
    if refusal.code == OutOfSequence.code:
        raise OutOfSequence
    raise REFUSALS.get(refusal.code, FailedPrecondition)(refusal.message, about=refusal.about)


# --- group commit -------------------------------------------------------------------------------

# Bytes of commands in one proposal, unless a single command is larger: far below Raft's entry limit
# of 1 MiB, and a few hundred statuses, which are applied in one step.
MAX_BATCH: Final = 64 << 10

# Commands in one proposal: all their waiters wake up in the same round of the event loop.
MAX_COMMANDS: Final = 100


class Committer:
    """Group commit: commands that are queued during one proposal go into the next, in order.

    ``linger`` returns the seconds to wait for more commands after a batch that was not full.
    """

    def __init__(self, proposer: Proposer, *, linger: Callable[[], float] = lambda: 0.0) -> None:
        self._linger = linger
        self._proposer = proposer
        self._queue: deque[tuple[AnyCommand, int, trio.Event]] = deque()
        self._wakeup = Wakeup()

    def submit(self, command: AnyCommand) -> trio.Event:
        """Queue a command; the event is set when it is committed (refusals are not reported)."""
        committed = trio.Event()
        self._queue.append((command, len(msgspec.msgpack.encode(command)), committed))
        self._wakeup.set()
        return committed

    async def run(self) -> None:
        """Commit until cancelled; while there is no quorum, try again (commands are idempotent)."""
        while True:
            await self._wakeup.wait()
            commands, waiting = self._next_batch()
            if drained := not self._queue:
                self._wakeup.clear()
            await self._commit(commands)
            for committed in waiting:
                committed.set()
            linger = self._linger() if drained else 0
            if linger:
                await trio.sleep(linger)

    def _next_batch(self) -> tuple[list[AnyCommand], list[trio.Event]]:
        commands: list[AnyCommand] = []
        waiting: list[trio.Event] = []
        capacity = MAX_BATCH
        while self._queue and (not commands or self._queue[0][1] <= capacity):
            command, size, committed = self._queue.popleft()
            commands.append(command)
            waiting.append(committed)
            capacity -= size
            if len(commands) == MAX_COMMANDS:
                break
        return commands, waiting

    async def _commit(self, commands: list[AnyCommand]) -> None:
        while True:
            try:
                await self._proposer.propose_with_outcomes(*commands)
            except Unavailable as exc:
                log.warning("commit-delayed", reason=exc.message, commands=len(commands))
            except SwarmletError as exc:
                await self._commit_individually(commands, exc)
                return
            else:
                return

    async def _commit_individually(self, commands: list[AnyCommand], error: SwarmletError) -> None:
        """Retry a rejected batch command by command, and drop only those that Raft rejects."""
        if len(commands) == 1:
            log.error("command-dropped", reason=error.message, command=type(commands[0]).__name__)
            return
        for command in commands:
            await self._commit([command])
