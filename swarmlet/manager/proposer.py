"""Proposals from any manager: committed here if it leads, else forwarded; small ones in batches.

A proposal keeps one identity through every retry, so that it is applied once whatever happens to
leaders and connections in between (docs/design/consensus.md).
"""

import itertools
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NoReturn, TypeVar

import msgspec
import structlog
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
from swarmlet.runtime.clock import Rng, WallClock
from swarmlet.state.commands import AnyCommand, Outcome, Refusal, decode_outcomes, encode

log = structlog.get_logger()
T = TypeVar("T")


# --- connections to other managers --------------------------------------------------------------
# Connections from this manager to the others, made when first needed and kept.

#: Dials a member by its identifier on the MANAGER protocol. Raises ConnectionLost.
ManagerDialer = Callable[[str], Awaitable[trio.abc.Stream]]


class ManagerConnectionPool:
    """One connection to each manager that was called."""

    def __init__(self, dial: ManagerDialer) -> None:
        self._dial = dial
        self._callers: dict[str, RpcClient] = {}
        self._locks: dict[str, trio.Lock] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Own the connections until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def call(self, member: str, body: RpcRequest) -> RpcResponse:
        """Call a manager. Raises ConnectionLost or CallRefused."""
        return await (await self._caller(member)).call(body)

    async def _caller(self, member: str) -> RpcClient:
        async with self._locks.setdefault(member, trio.Lock()):
            caller = self._callers.get(member)
            if caller is None or caller.lost:
                stream = await self._dial(member)
                if self._nursery is None:  # a request may outlive a demotion
                    await trio.aclose_forcefully(stream)
                    raise ConnectionLost("this node is no longer a manager")
                caller = RpcClient(stream, peer=member)
                self._callers[member] = caller
                self._nursery.start_soon(self._read, caller)
            return caller

    async def _read(self, caller: RpcClient) -> None:
        # When it ends, its open calls have failed; the next call dials again.
        with suppress(ConnectionLost, RemoteProtocolError):
            await caller.run()


# --- proposer -----------------------------------------------------------------------------------

#: Seconds after which a write or a barrier without a quorum fails.
NO_QUORUM_AFTER: Final = 1.7

#: Seconds after which a write or a barrier fails though there is a leader: it is busy, or its disk.
LEADER_SILENT_AFTER: Final = 4.5

#: Seconds that the local replica has to apply what is committed, until it counts as behind.
FOLLOWS_WITHIN: Final = 1.7

#: Seconds between two looks for a leader while there is none.
RETRY: Final = 0.05

#: Tries of a write that others on the same object may overtake. Each time one of them is done.
WRITE_TRIES: Final = 10


class Proposer:
    """Commits commands and brings the local replica up to date."""

    def __init__(
        self,
        consensus: Consensus,
        links: ManagerConnectionPool,
        *,
        replica: Replica,
        member: str,
        now: WallClock,
        rng: Rng,
    ) -> None:
        self._consensus = consensus
        self._links = links
        self._replica = replica
        self._now = now
        self._client = f"{member}-{rng.getrandbits(64):x}"
        self._sequence = itertools.count(1)
        self._open: dict[int, None] = {}
        self._missed_index = 0  # the last entry that the local replica did not reach in time

    async def propose(self, *commands: AnyCommand) -> None:
        """Commit commands as one batch; returns when the local replica has them.

        What is committed is no failure where that replica does not follow: see :meth:`lag_reason`.
        Raises the error of the first command that was refused (the others stand), NoQuorum, or
        OutcomeUnknown.
        """
        for outcome in await self.propose_with_outcomes(*commands):
            if outcome is not None:
                raise_refusal(outcome)

    async def propose_with_outcomes(self, *commands: AnyCommand) -> tuple[Outcome, ...]:
        """As :meth:`propose`, with what became of each command."""
        return await self._outcomes(encode(commands, self._now(), self._replica.view.format))

    async def adopt_format(self, level: int) -> None:
        """Have the cluster write a newer format from now on; all managers must read it."""
        await self._outcomes(encode((), self._now(), level))

    async def propose_checkpoint(self) -> None:
        """Have all managers take a digest of the state at the same entry: one without commands."""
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
        if self._consensus.applied < applied.index:  # never so where it was committed
            # This member may stop meanwhile: the write stands all the same.
            with trio.move_on_after(FOLLOWS_WITHIN), suppress(SwarmletError):
                await self._consensus.wait_applied(applied.index)
            self._warn_if_lagging(applied.index)
        return decode_outcomes(applied.value)

    async def barrier(self, *, within: float | None = None) -> None:
        """Bring the local replica up to now (ReadIndex), in so many seconds; None: as for a write.

        Raises NoQuorum, LeaderTimeout, or ReplicaBehind.
        """
        deadline = trio.current_time() + (LEADER_SILENT_AFTER if within is None else within)
        index = None
        with trio.move_on_at(deadline):
            index = await self._read_index()
        if index is None:
            raise self._missing_quorum() or LeaderTimeout
        with trio.move_on_at(min(deadline, trio.current_time() + FOLLOWS_WITHIN)):
            await self._consensus.wait_applied(index)
            return
        self._warn_if_lagging(index)
        raise ReplicaBehind(applied=self._consensus.applied, committed=index)

    async def ask_leader(self, body: RpcRequest, *, seconds: float) -> RpcResponse | None:
        """The leader's answer to a question that may be repeated; None if this manager leads.

        Raises CallRefused, NoQuorum, or LeaderTimeout.
        """
        started_at = trio.current_time()
        with trio.move_on_after(seconds):
            while not (leadership := self._consensus.leadership).is_leader:
                try:
                    if leadership.leader is not None:
                        return await self._call_leader(leadership.leader, body)
                except (OutcomeUnknown, ConnectionLost):
                    pass
                except CallRefused as exc:
                    if exc.remote_code != NotLeader.code:
                        raise
                await self._pause(started_at)
            return None
        raise LeaderTimeout

    def no_quorum_error(self, *, proposed: bool = False) -> NoQuorum:
        """The error that says how many managers are missing."""
        members = self._consensus.members()
        voters = [m for m in members if m.voter]
        reachable = sum(1 for m in voters if m.reachable)
        return NoQuorum(reachable=reachable, needed=quorum(len(voters)), proposed=proposed)

    def lag_reason(self) -> str:
        """Why the local replica lags for long; "" when it does not."""
        applied = self._consensus.applied
        if applied >= self._missed_index:
            return ""
        return ReplicaBehind(applied=applied, committed=self._missed_index).message

    def _warn_if_lagging(self, index: int) -> None:
        """The local replica had time to apply an entry: if it has not, say so once."""
        applied = self._consensus.applied
        if applied >= index:
            return
        if applied >= self._missed_index:
            log.warning("replica-behind", applied=applied, known=index)
        self._missed_index = max(self._missed_index, index)

    async def _pause(self, started_at: float, *, proposed: bool = False) -> None:
        """Wait a moment before the next try. Raises NoQuorum when there was time for an election.

        Whoever waits for a leader that is lost, or has lost its majority, comes by here: such a
        leader steps down and tells them.
        """
        await trio.sleep(RETRY)
        missing = self._missing_quorum(proposed=proposed)
        if missing is not None and trio.current_time() >= started_at + NO_QUORUM_AFTER:
            raise missing

    def _missing_quorum(self, *, proposed: bool = False) -> NoQuorum | None:
        """Why nothing is committed, if it is for want of a leader or of managers."""
        leadership, error = self._consensus.leadership, self.no_quorum_error(proposed=proposed)
        if leadership.leader is None or (leadership.is_leader and error.reachable < error.needed):
            return error
        return None

    async def _commit(self, data: bytes, seq: int) -> ApplyResult:
        started_at, proposed = trio.current_time(), False
        while True:
            ident = ProposalId(self._client, seq, next(iter(self._open)))
            leadership = self._consensus.leadership
            try:
                if leadership.is_leader:
                    return await self._consensus.propose(data, ident=ident)
                if leadership.leader is not None:
                    return await self._forward(leadership.leader, data, ident)
            except NotLeader:
                pass
            except (OutcomeUnknown, ConnectionLost):
                proposed = True  # the identity makes the next try the same proposal
            except CallRefused as exc:
                if exc.remote_code == InvalidInput.code:  # too large: no manager will take it
                    raise InvalidInput(exc.message, advice=exc.advice) from exc
                proposed |= exc.remote_code != NotLeader.code
            await self._pause(started_at, proposed=proposed)

    async def _forward(self, leader: str, data: bytes, ident: ProposalId) -> ApplyResult:
        answer = await self._call_leader(
            leader,
            ProposeRequest(client=ident.client, seq=ident.seq, floor=ident.floor, command=data),
        )
        assert isinstance(answer, ProposeResponse)
        return ApplyResult(answer.index, answer.value)

    async def _call_leader(self, leader: str, body: RpcRequest) -> RpcResponse:
        """Call the leader for as long as it is: a host that lost its power never answers.

        Raises ConnectionLost, CallRefused, or OutcomeUnknown when leadership moved on meanwhile.
        """
        with self._consensus.while_led_by(leader):
            return await self._links.call(leader, body)
        raise OutcomeUnknown(f"{leader} is no longer the leader")

    async def _read_index(self) -> int:
        started_at = trio.current_time()
        while True:
            leadership = self._consensus.leadership
            try:
                if leadership.is_leader:
                    return await self._consensus.read_index()
                if leadership.leader is not None:
                    answer = await self._call_leader(
                        leadership.leader, ReadIndexRequest(term=leadership.term)
                    )
                    assert isinstance(answer, ReadIndexResponse)
                    return answer.index
            except (NotLeader, OutcomeUnknown, ConnectionLost, CallRefused):
                pass
            await self._pause(started_at)


def raise_refusal(refusal: Refusal) -> NoReturn:
    """Raise the error that a refused command stands for."""
    if refusal.code == OutOfSequence.code:
        raise OutOfSequence
    raise REFUSALS.get(refusal.code, FailedPrecondition)(refusal.message)


async def retry_on_conflict(write: Callable[[], Awaitable[T]], *, tries: int = WRITE_TRIES) -> T:
    """What ``write`` returns, which reads the state and changes it; again if others were faster.

    Raises OutOfSequence when the last of the tries is too late as well.
    """
    for _ in range(tries - 1):
        with suppress(OutOfSequence):
            return await write()
    return await write()


# --- group commit -------------------------------------------------------------------------------
# Group commit for the leader's own small writes.
#
# What gathers while one proposal is under way goes into the next. So ten thousand status reports
# cost a few Raft entries, and a single one waits for nobody.

#: Bytes of commands in one proposal (or one command, if it alone is larger): far below the 1 MiB
#: that a Raft entry may have, and some hundred statuses, which are applied in one step.
MAX_BATCH: Final = 64 << 10

#: Commands in one proposal: all who wait for them wake up, and answer, in one round of the loop.
MAX_COMMANDS: Final = 100


class Committer:
    """Proposes queued commands in order; each waiter is told when its command is committed.

    ``linger`` gives the seconds for which commands gather after a batch that was not full.
    """

    def __init__(self, proposer: Proposer, *, linger: Callable[[], float] = lambda: 0.0) -> None:
        self._linger = linger
        self._proposer = proposer
        self._queue: deque[tuple[AnyCommand, int, trio.Event]] = deque()
        self._wake = trio.Event()

    def submit(self, command: AnyCommand) -> trio.Event:
        """Queue a command; the event is set when it is committed (refusals are not reported)."""
        done = trio.Event()
        self._queue.append((command, len(msgspec.msgpack.encode(command)), done))
        self._wake.set()
        return done

    async def run(self) -> None:
        """Commit until cancelled; while there is no quorum, try again (commands are idempotent)."""
        while True:
            await self._wake.wait()
            commands, waiting = self._next_batch()
            if drained := not self._queue:
                self._wake = trio.Event()
            await self._commit(commands)
            for done in waiting:
                done.set()
            if drained and (linger := self._linger()):
                await trio.sleep(linger)

    def _next_batch(self) -> tuple[list[AnyCommand], list[trio.Event]]:
        """The next batch."""
        commands: list[AnyCommand] = []
        waiting: list[trio.Event] = []
        capacity = MAX_BATCH
        while self._queue and (not commands or self._queue[0][1] <= capacity):
            command, size, done = self._queue.popleft()
            commands.append(command)
            waiting.append(done)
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
        """One command that Raft will not take must not take the others, or the leader, with it."""
        if len(commands) == 1:
            log.error("command-dropped", reason=error.message, command=type(commands[0]).__name__)
            return
        for command in commands:
            await self._commit([command])
