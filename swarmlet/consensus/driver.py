"""The trio side of consensus: one loop that feeds the core, syncs, sends, and answers.

The core decides; this module moves bytes and wakes tasks. Disk work runs in a worker thread, one
batch a round, so that everything proposed during one sync shares the next.

A leader's heartbeats wait neither for its disk nor for other tasks: if a round is overdue, they go
out between two steps of whatever keeps the event loop busy.
"""

import math
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, NoReturn, Protocol, TypeVar

import structlog
import trio
from trio.abc import Stream

from swarmlet.consensus.core.entries import MAX_COMMAND_BYTES, Proposal
from swarmlet.consensus.core.messages import (
    FrameReader,
    ProtocolError,
    RaftMessage,
    RemovalRejected,
    encode_frame,
)
from swarmlet.consensus.core.raft import OutgoingMessage, RaftCore, Ready
from swarmlet.consensus.core.sessions import ApplyFailed
from swarmlet.consensus.core.snapshot import SavedSnapshot
from swarmlet.consensus.core.storage import reseal
from swarmlet.consensus.disk import FileDisk
from swarmlet.consensus.interface import (
    LAN,
    ApplyResult,
    Leadership,
    MemberStatus,
    NotLeader,
    OutcomeUnknown,
    ProposalId,
    RaftSettings,
    RaftStatistics,
    ReadRequester,
    StateMachine,
)
from swarmlet.consensus.requests import (
    LeadershipNotifier,
    MembershipChanger,
    PendingProposals,
    RoundNotifier,
)
from swarmlet.consensus.transport import PeerDialer, RaftTransport
from swarmlet.errors import (
    Damaged,
    DiskFailed,
    FailedPrecondition,
    InvalidInput,
    SwarmletError,
    first_error,
)
from swarmlet.runtime.clock import Rng
from swarmlet.runtime.pacing import StepAlarm

T = TypeVar("T")

#: Proposals that may wait for the loop; further callers wait their turn.
MAX_WAITING: Final = 8192

#: Messages read ahead of the loop; then the streams' own back-pressure works.
INBOX: Final = 1024

#: A disk that takes longer than this for one sync is no reason to go on leading.
SLOW_DISK_SECONDS: Final = 5.0

#: Seconds of delay from which a round does not rely on the tasks that read the streams.
LATE: Final = 0.02

_DISK_HANGS: Final = (
    "dmesg shows the cause; this manager takes no part in the cluster until its disk answers"
)

log = structlog.get_logger(__name__)


class RunBlocking(Protocol):
    """Runs a blocking call elsewhere. Tests with a mock clock run it inline."""

    async def __call__(self, call: Callable[[], T], /) -> T:
        """Return what ``call`` returns."""
        ...


class SyncObjConsensus:
    """A Raft member: :class:`swarmlet.consensus.interface.Consensus` over PySyncObj's cured core.

    Made inside trio; blocks while it reads its files; raises Damaged if they are. ``bootstrap``
    names the first members and counts only when the directory is empty; None waits to be added.
    ``alone`` gives the others up: this is the only member from now on, with all that it holds,
    in a later generation than ``known_generation``.
    ``former_key`` is what some files have still if :meth:`rekey` was interrupted.
    """

    def __init__(  # noqa: PLR0913 -- the daemon wires it once, by keyword
        self,
        member_id: str,
        *,
        bootstrap: Sequence[str] | None,
        alone: bool = False,
        known_generation: int = 0,
        directory: Path,
        key: bytes,
        former_key: bytes | None = None,
        state_machine: StateMachine,
        dial: PeerDialer,
        rng: Rng,
        settings: RaftSettings = LAN,
        run_blocking: RunBlocking | None = None,
    ) -> None:
        if problems := settings.problems():
            raise InvalidInput("; ".join(problems))
        self.settings = settings
        self._disk = FileDisk(directory)
        if former_key is not None:
            reseal(self._disk, old=former_key, new=key)
        self._core = RaftCore(
            member_id,
            bootstrap=bootstrap,
            alone=alone,
            known_generation=known_generation,
            disk=self._disk,
            key=key,
            machine=state_machine,
            settings=settings,
            rng=rng,
            now=trio.current_time(),
        )
        self._peers = RaftTransport(
            dial=dial, rng=rng, received=self._receive, changed=self._stream_changed
        )
        self._run_blocking: RunBlocking = run_blocking or _thread_runner(trio.CapacityLimiter(2))
        self._inbox: list[tuple[str, RaftMessage]] = []
        self._inbox_emptied = trio.lowlevel.ParkingLot()
        # A new client with each life of this member, even if the randomness were not random.
        self._client = f"{member_id}-{self._core.wal.life}-{rng.getrandbits(64):016x}"
        self._sequence = count(1)
        self._open: dict[int, None] = {}
        self._promises = PendingProposals()
        self._turns = RoundNotifier(self._core)
        self._changes = MembershipChanger(self._core, self._promises, self._turns, settings)
        self._leadership = LeadershipNotifier(Leadership(term=0, leader=None, is_leader=False))
        self._rounds = self._syncs = 0
        self._sync_seconds = 0.0
        self._sync_started: float | None = None
        self._sync_begun = trio.Event()  # of the present sync, or the next
        self._round_started = trio.current_time()
        self._overdue = StepAlarm(self._beat_without_round)

    # -- what is known

    @property
    def leadership(self) -> Leadership:
        """What is known now. ``is_leader`` also means that all before this term is applied here."""
        return self._leadership.current

    @property
    def applied(self) -> int:
        """Index of the last entry applied here."""
        return self._core.applied_index

    def watch_leadership(self) -> AsyncGenerator[Leadership, None]:
        """Yield the present leadership, then each change."""
        return self._leadership.watch()

    def while_led_by(self, leader: str) -> AbstractContextManager[None]:
        """Cancel what is inside once another member leads, or none."""
        return self._leadership.while_led_by(leader)

    def members(self) -> list[MemberStatus]:
        """Return the configuration in force, learners included."""
        core, voters = self._core, self._core.configuration.members
        return [
            MemberStatus(
                id=member,
                voter=member in voters,
                reachable=member == core.me or core.is_reachable(member),
                lag=0 if member == core.me or not core.is_leader else core.lag(member),
                answers=core.is_responsive(member),
                dialable=core.is_dialable(member),
                answered_at=math.inf if member == core.me else core.answered_at(member),
                committed=core.configuration.index <= core.commit,
            )
            for member in [*voters, *core.learner_ids()]
        ]

    def has_lease(self) -> bool:
        """Whether this member leads, and may answer a read without asking the others."""
        return self.leadership.is_leader and self._core.has_lease(trio.current_time())

    def is_dialable(self) -> bool:
        """False if this member votes, and the others cannot dial it."""
        return self._core.is_dialable(self._core.me) or not self._core.is_voter

    def has_quorum_contact(self) -> bool:
        """Whether a majority answers this leader now, and can dial it."""
        return self._core.has_quorum_contact(trio.current_time())

    def regressed_members(self) -> list[str]:
        """Return followers that lost what they had acknowledged: they must leave and join anew.

        A disk that lies about syncs does that. Known on a leader; such a follower never catches up,
        since overwriting a promise silently is what could lose committed data.
        """
        return self._core.regressed_ids()

    def statistics(self) -> RaftStatistics:
        """Return counters and sizes."""
        core = self._core
        return RaftStatistics(
            rounds=self._rounds,
            syncs=self._syncs,
            sync_seconds=self._sync_seconds,
            term=core.term,
            commit=core.commit,
            applied=core.applied_index,
            last=core.wal.last,
            log_entries=len(core.wal),
            log_bytes=core.wal.size,
            log_segments=core.wal.segments,
            log_written=core.wal.bytes_written,
            snapshot_index=core.snapshot_index,
            waiting=self._promises.waiting,
        )

    # -- proposals and reads

    async def propose(self, command: bytes, *, ident: ProposalId | None = None) -> ApplyResult:
        """Commit ``command`` once and return the state machine's answer."""
        if len(command) > MAX_COMMAND_BYTES:
            raise InvalidInput(
                f"a command has {len(command)} bytes, but the limit is {MAX_COMMAND_BYTES}"
            )
        self._turns.require_leader()
        while self._promises.queued >= MAX_WAITING:
            await self._turns.wait_round()
            self._turns.require_leader()
        if ident is not None:
            return await self._submit(Proposal(*ident, command))
        sequence = next(self._sequence)
        self._open[sequence] = None
        try:
            floor = next(iter(self._open))
            return await self._submit(Proposal(self._client, sequence, floor, command))
        finally:
            del self._open[sequence]

    async def _submit(self, proposal: Proposal) -> ApplyResult:
        waiter = self._promises.queue(proposal)
        self._turns.wake()
        return await waiter.wait()

    async def read_index(self, witness: ReadRequester | None = None) -> int:
        """Return a commit index that a majority confirmed after this call began.

        ``witness`` counts for what it said before, since its own read began then.
        """
        core, requested_at = self._core, trio.current_time()
        self._turns.require_leader()
        term = core.term
        while not core.may_read:
            await self._turns.wait_round()
            self._turns.require_term(term)
        index = core.commit
        if core.last_quorum_contact(witness) < requested_at:
            core.request_quorum_check()
            self._turns.wake()
        while core.last_quorum_contact(witness) < requested_at:
            await self._turns.wait_round()
            self._turns.require_term(term)
        return index

    async def wait_applied(self, index: int) -> None:
        """Wait until this replica has applied ``index``."""
        while self._core.applied_index < index:
            await self._turns.wait_round()

    # -- membership

    async def add_member(self, member: str) -> None:
        """Add a learner, let it catch up, make it a voter. Cancelled, it is no learner any more."""
        await self._changes.add(member)

    async def remove_member(self, member: str) -> None:
        """Remove a voter; a leader asked to remove itself hands over and raises NotLeader."""
        await self._changes.remove(member)

    async def transfer_leadership(self, target: str | None = None) -> None:
        """Let ``target`` (or the member that is most up to date) take over."""
        await self._changes.transfer(target)

    # -- files

    async def rekey(self, key: bytes) -> None:
        """Seal all files with another key; when it returns, no file has the former one."""
        self._core.rekey(key)
        self._turns.wake()
        while self._core.rekeying:
            await self._turns.wait_round()

    # -- running

    async def run(
        self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> NoReturn:
        """Take part until cancelled. Raises DiskFailed or Damaged; nothing is acknowledged then."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._beat)
                task_status.started()
                with self._overdue.installed():
                    await self._loop(nursery)
        except BaseExceptionGroup as group:
            fatal = _fatal(group)
            if fatal is None:
                raise
            if isinstance(fatal, ApplyFailed):
                log.exception("apply-failed", exc_info=fatal.__cause__)
            self._turns.stop(fatal)
            raise fatal from group
        finally:
            self._stop()
        raise AssertionError("the loop never ends by itself")

    async def serve_peer(self, peer_id: str, stream: Stream) -> None:
        """Talk to an authenticated peer on a stream it opened, until that ends."""
        await self._peers.serve(peer_id, stream)

    async def notify_removed(self, peer_id: str, stream: Stream) -> None:
        """Tell a former member that it is none, so that it campaigns no more, until it hangs up.

        One whose cluster has gone on without this one says so: see :meth:`split_peers`.
        """
        notice, reader = self._core.removal_notice(peer_id), FrameReader()
        if notice is not None:
            await stream.send_all(encode_frame(notice))
        with suppress(ProtocolError):
            while data := await stream.receive_some():
                for message in reader.feed(bytes(data)):
                    if isinstance(message, RemovalRejected):
                        await self._receive(peer_id, message)

    def split_peers(self) -> list[str]:
        """Managers of another cluster that was this one, heard a moment ago.

        A member went on alone (``alone``), and others came back without it: both have writes that
        the other lacks, and neither gives way.
        """
        return self._core.split_peers(trio.current_time())

    @property
    def removed(self) -> bool:
        """Whether this member has heard that it is none any more."""
        return self._core.removed

    @property
    def forced_new_cluster(self) -> bool:
        """Whether this member is the one that went on alone, now or once."""
        return bool(self._core.wal.forks)

    async def _loop(self, nursery: trio.Nursery) -> NoReturn:
        core = self._core
        while True:
            was_woken = await self._turns.wait_for_work()
            self._peers.set_peers(core.contact_ids(), nursery)
            self._read_inbox()
            self._submit_batches()
            now = self._round_started = trio.current_time()
            done = core.round(now)
            self._overdue.deadline = core.next_deadline + self.settings.heartbeat / 2
            is_busy = was_woken or done.jobs or self._turns.has_waiters
            self._peers.set_polling(enabled=not is_busy and core.is_idle_leader(now))
            self._rounds += 1
            self._send(done.now)
            self._settle(done)
            if done.background is not None:
                nursery.start_soon(self._take_snapshot, done.background)
            if done.jobs:
                await self._sync(done.jobs)
            self._send(done.later)
            self._notify_waiters()

    def _read_inbox(self) -> None:
        now = trio.current_time()
        messages, self._inbox = self._inbox, []
        if len(messages) >= INBOX:
            self._inbox_emptied.unpark_all()
        # After a stall this task may run before the readers, and would find its peers silent.
        is_late = now > self._core.next_deadline + LATE
        messages += self._peers.poll_all(now) if is_late else self._peers.poll(now)
        for source, message in messages:
            self._core.deliver(source, message, now)

    def _submit_batches(self) -> None:
        while self._promises.queued and not self._core.transferring:
            waiters, proposals = self._promises.next_batch(limit=self.settings.max_batch)
            self._promises.mark_submitted(self._core.propose(proposals), waiters)

    async def _sync(self, jobs: list[Callable[[], None]]) -> None:
        started = self._sync_started = trio.current_time()
        self._sync_begun.set()
        try:
            await self._run_blocking(partial(_run_all, jobs))
        finally:
            self._sync_started = None
        self._syncs += 1
        self._sync_seconds += trio.current_time() - started
        self._turns.wake()  # what was synced may be committed now

    async def _take_snapshot(self, work: Callable[[], SavedSnapshot]) -> None:
        snapshot = await self._run_blocking(work)
        self._core.snapshot_taken(snapshot)
        self._turns.wake()

    async def _beat(self) -> None:
        """Keep the leadership while a sync is slow; a dead disk must cost it, here as elsewhere.

        The loop waits for that disk and hears of no successor: who believed this member until then
        would stay with it, and the successor would take all nodes for lost.
        """
        reported_sync: float | None = None
        resumed_at = trio.current_time()
        while True:
            await self._sync_begun.wait()  # an idle member sleeps on
            due = trio.current_time() + self.settings.heartbeat
            await trio.sleep_until(due)
            started, now = self._sync_started, trio.current_time()
            if now - due > SLOW_DISK_SECONDS / 2 and started != reported_sync:
                resumed_at = now  # the whole process stood still, which says nothing of its disk
            if started is None:
                self._sync_begun = trio.Event()
                continue
            if now - max(started, resumed_at) >= SLOW_DISK_SECONDS:
                if reported_sync != started:
                    log.error("disk-hangs", directory=str(self._disk.directory), advice=_DISK_HANGS)
                reported_sync = started
                if self.leadership.is_leader and len(self._core.configuration.members) > 1:
                    self._leadership.publish(
                        Leadership(self._core.term, leader=None, is_leader=False)
                    )
            elif now - started > self.settings.heartbeat / 2:
                self._send(self._core.heartbeats(now))

    def _beat_without_round(self, now: float) -> float:
        """Keep the leadership while the event loop is busy, as long as for a slow disk."""
        if now - self._round_started >= SLOW_DISK_SECONDS:
            return math.inf
        self._send(self._core.heartbeats(now))
        return now + self.settings.heartbeat

    # -- results

    def _settle(self, done: Ready) -> None:
        core, promises = self._core, self._promises
        promises.resolve(done.applied)
        if promises.has_stale_term(leading_term=core.term if core.is_leader else None):
            promises.fail_committing(OutcomeUnknown("leadership was lost before the commit"))
        for placement in done.appended:
            promises.mark_appended(placement, term=core.term, refusal=self._refusal())

    def _refusal(self) -> SwarmletError:
        if self._core.is_leader:
            return FailedPrecondition("another membership change is under way")
        return NotLeader(self._core.leader_id)

    def _notify_waiters(self) -> None:
        """Wake whoever waits for a round to have passed, or for leadership to change."""
        core = self._core
        self._turns.notify_round()
        self._leadership.publish(
            Leadership(term=core.term, leader=core.leader_id, is_leader=core.may_read)
        )

    def _stop(self) -> None:
        failure = self._turns.stop(OutcomeUnknown("this manager is stopping"))
        self._promises.fail_all(failure)
        self._leadership.publish(Leadership(term=self._core.term, leader=None, is_leader=False))
        if (note := self._core.wal.final_write()) is not None:
            with suppress(DiskFailed):  # the next start shows readers a little less at first
                note()
        self._disk.close()

    # -- inside

    def _send(self, messages: list[OutgoingMessage]) -> None:
        for peer, message in messages:
            self._peers.send(peer, message)

    async def _receive(self, peer: str, message: RaftMessage) -> None:
        while len(self._inbox) >= INBOX:
            self._turns.wake()
            await self._inbox_emptied.park()
        self._inbox.append((peer, message))
        if self._turns.has_waiters or self._core.is_urgent(message):
            self._turns.wake()

    def _stream_changed(self, peer: str) -> None:
        self._core.set_time(trio.current_time())
        self._core.set_streams(
            peer, dials=self._peers.has_outbound(peer), dialled=self._peers.has_inbound(peer)
        )
        self._turns.wake()


def _run_all(jobs: list[Callable[[], None]]) -> None:
    for job in jobs:
        job()


def _thread_runner(limiter: trio.CapacityLimiter) -> RunBlocking:
    """One slot for a round's sync, one for a snapshot beside it; none of the process's pool."""

    async def run(call: Callable[[], T], /) -> T:
        return await trio.to_thread.run_sync(call, limiter=limiter)

    return run


def _fatal(group: BaseExceptionGroup[BaseException]) -> SwarmletError | None:
    """Return the reason to stop that is somewhere in a nursery's group."""
    fatal_errors = group.subgroup((DiskFailed, Damaged))
    return first_error(fatal_errors) if fatal_errors is not None else None
