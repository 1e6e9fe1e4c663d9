"""The trio side of consensus: one loop that feeds the Raft core, syncs, sends, and answers.

The core decides; this module moves bytes and wakes tasks. Disk work runs in a worker thread, one
batch for each round, so all proposals that arrive during one sync share the next.

A leader's heartbeats wait neither for its disk nor for other tasks: if a round is overdue, they are
sent between two steps of the task that keeps the event loop busy.
"""

import math
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, NoReturn, Protocol, TypeVar

import trio
from trio.abc import Stream

from swarmlet.consensus.core.entries import MAX_COMMAND_BYTES, Proposal
from swarmlet.consensus.core.messages import (
    FrameReader,
    ProtocolError,
    RaftHeartbeat,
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
from swarmlet.runtime import log
from swarmlet.runtime.clock import Rng
from swarmlet.runtime.disk_reserve import DiskReserve
from swarmlet.runtime.pacing import StepAlarm
from swarmlet.runtime.wakeup import Wakeup

T = TypeVar("T")

#: Proposals that may wait for the loop; further callers wait their turn.
MAX_WAITING: Final = 8192

#: The limit on messages that wait for the loop; beyond it, the streams apply back-pressure.
INBOX: Final = 1024

#: A leader gives up its leadership if one sync takes longer than this.
SLOW_DISK_SECONDS: Final = 5.0

#: A round that is this many seconds late reads the streams itself, before their reader tasks.
LATE: Final = 0.02

#: The longest time in seconds after an entry for which proposals wait for its acknowledgement.
#: They then share the next entry, whose message also carries the new commit index.
BATCH_DELAY: Final = 0.01

#: The most bytes of a command that the only manager accepts on the last of its disk's reserve.
SMALL_COMMAND: Final = 32 << 10

_DISK_HANGS: Final = (
    "dmesg shows the cause; this manager takes no part in the cluster until its disk answers"
)


class RunBlocking(Protocol):
    """Runs a blocking call in a thread. Tests with a mock clock run it inline."""

    async def __call__(self, call: Callable[[], T], /) -> T: ...


class SyncObjConsensus:
    """A Raft member: implements :class:`swarmlet.consensus.interface.Consensus` with PySyncObj.

    Create it inside trio. The constructor blocks while it reads the files, and raises Damaged if
    they are damaged. ``bootstrap`` names the first members and applies only to an empty directory;
    with None, the member waits to be added. With ``alone`` it becomes the only member, keeps its
    whole log, and starts a generation after ``known_generation``. ``former_key`` is the key that
    some files still have if :meth:`rekey` was interrupted.
    """

    def __init__(  # noqa: PLR0913 -- the daemon wires it once, by keyword
        self,
        member_id: str,
        *,
        bootstrap: Sequence[str] | None,
        alone: bool = False,
        known_generation: int = 0,
        directory: Path,
        reserve: DiskReserve | None = None,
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
        self._disk = FileDisk(directory, reserve)
        self._reserve = reserve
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
        self._transport = RaftTransport(
            dial=dial, rng=rng, received=self._receive, changed=self._stream_changed
        )
        self._run_blocking: RunBlocking = run_blocking or _thread_runner(trio.CapacityLimiter(2))
        self._inbox: list[tuple[str, RaftMessage]] = []
        self._inbox_emptied = trio.lowlevel.ParkingLot()
        # A new client identifier for each start of this member, even with a repeating ``rng``.
        self._client = f"{member_id}-{self._core.wal.life}-{rng.getrandbits(64):016x}"
        self._sequence = count(1)
        self._open_sequences: dict[int, None] = {}
        self._proposals = PendingProposals()
        self._submitted_at = -math.inf
        self._rounds = RoundNotifier(self._core)
        self._membership = MembershipChanger(self._core, self._proposals, self._rounds, settings)
        self._leadership = LeadershipNotifier(Leadership(term=0, leader=None, is_leader=False))
        self._round_count = self._sync_count = 0
        self._sync_seconds = 0.0
        self._sync_started: float | None = None
        self._sync_begun = Wakeup()
        self._round_started = trio.current_time()
        self._overdue = StepAlarm(self._beat_without_round)

    # -- status

    @property
    def leadership(self) -> Leadership:
        """The known leadership. ``is_leader`` also means that earlier terms are applied here."""
        return self._leadership.current

    @property
    def applied(self) -> int:
        return self._core.applied_index

    def watch_leadership(self) -> AsyncGenerator[Leadership, None]:
        """Yield the current leadership, then each change."""
        return self._leadership.watch()

    async def wait_leadership_change(self, deadline: float) -> None:
        await self._leadership.wait_change(deadline)

    def while_led_by(self, leader: str) -> AbstractContextManager[None]:
        """A context that is cancelled once ``leader`` no longer leads."""
        return self._leadership.while_led_by(leader)

    def members(self) -> list[MemberStatus]:
        """Return the members of the current configuration, learners included."""
        core, voters = self._core, self._core.configuration.members
        return [
            MemberStatus(
                id=member,
                voter=member in voters,
                reachable=member == core.me or self._transport.is_reachable(member),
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
        """Whether the other members can connect to this one; always True for a non-voter."""
        return self._core.is_dialable(self._core.me) or not self._core.is_voter

    def has_quorum_contact(self) -> bool:
        """Whether a majority answers this leader now, and can dial it."""
        return self._core.has_quorum_contact(trio.current_time())

    def regressed_members(self) -> list[str]:
        """Return the followers that lost acknowledged entries; they must leave and join again.

        A disk that reports false syncs causes this. Only a leader knows them. Such a follower never
        catches up, because silently overwriting its log could lose committed data.
        """
        return self._core.regressed_ids()

    def statistics(self) -> RaftStatistics:
        core = self._core
        return RaftStatistics(
            rounds=self._round_count,
            syncs=self._sync_count,
            sync_seconds=self._sync_seconds,
            term=core.term,
            commit=core.commit,
            applied=core.applied_index,
            last=core.wal.last,
            log_entries=len(core.wal),
            log_bytes=core.wal.size,
            snapshot_index=core.snapshot_index,
            waiting=self._proposals.waiting,
        )

    # -- proposals and reads

    async def propose(self, command: bytes, *, ident: ProposalId | None = None) -> ApplyResult:
        """Commit ``command`` once and return the state machine's answer."""
        if len(command) > MAX_COMMAND_BYTES:
            raise InvalidInput(
                f"a command has {len(command)} bytes, but the limit is {MAX_COMMAND_BYTES}"
            )
        self._rounds.require_leader()
        if len(command) > SMALL_COMMAND:
            self._require_disk_space()
        while self._proposals.queued >= MAX_WAITING:
            await self._rounds.wait_round()
            self._rounds.require_leader()
        if ident is not None:
            return await self._submit(Proposal(*ident, command))
        sequence = next(self._sequence)
        self._open_sequences[sequence] = None
        try:
            floor = next(iter(self._open_sequences))
            return await self._submit(Proposal(self._client, sequence, floor, command))
        finally:
            del self._open_sequences[sequence]

    def _require_disk_space(self) -> None:
        """Keep the last of the reserve for the change that frees the disk.

        One of several managers may use it up: it then stops, and another one leads.
        """
        is_alone = len(self._core.configuration.members) == 1
        if is_alone and self._reserve is not None and self._reserve.is_nearly_spent():
            raise FailedPrecondition(
                "the disk of the only manager is full, so it accepts only small changes",
                advice="swarmlet system df -v shows what fills it; removals still work",
            )

    async def _submit(self, proposal: Proposal) -> ApplyResult:
        waiter = self._proposals.queue(proposal)
        if self._proposals.queued == 1:  # later ones go with the first
            self._rounds.wake()
        return await waiter.wait()

    async def read_index(self, witness: ReadRequester | None = None) -> int:
        """Return a commit index that a majority confirmed after this call began.

        ``witness``, the member that requested the read, counts as having confirmed it.
        """
        core, requested_at = self._core, trio.current_time()
        self._rounds.require_leader()
        term = core.term
        while not core.may_read:
            await self._rounds.wait_round()
            self._rounds.require_term(term)
        index = core.commit
        if core.last_quorum_contact(witness) < requested_at:
            core.request_quorum_check()
            self._rounds.wake()
        while core.last_quorum_contact(witness) < requested_at:
            await self._rounds.wait_round()
            self._rounds.require_term(term)
        return index

    async def wait_applied(self, index: int) -> None:
        while self._core.applied_index < index:
            await self._rounds.wait_round()

    # -- membership

    async def add_member(self, member: str) -> None:
        """Add a learner, let it catch up, and make it a voter. Cancellation drops the learner."""
        await self._membership.add(member)

    async def remove_member(self, member: str) -> None:
        """Remove a voter; a leader asked to remove itself hands over and raises NotLeader."""
        await self._membership.remove(member)

    async def transfer_leadership(self, target: str | None = None) -> None:
        """Transfer leadership to ``target``, by default to the most up-to-date member."""
        await self._membership.transfer(target)

    # -- files

    async def rekey(self, key: bytes) -> None:
        """Encrypt all files with a new key; on return, no file uses the former one."""
        self._core.rekey(key)
        self._rounds.wake()
        while self._core.rekeying:
            await self._rounds.wait_round()

    # -- running

    async def run(
        self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> NoReturn:
        """Run the member until cancelled. Raises DiskFailed or Damaged, and then stays silent."""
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
                log.error("apply-failed", exc_info=fatal.__cause__)  # noqa: TRY400 - its cause
            self._rounds.stop(fatal)
            raise fatal from group
        finally:
            self._stop()
        raise AssertionError("the loop never ends by itself")

    async def serve_peer(self, peer_id: str, stream: Stream) -> None:
        """Exchange messages on a stream that an authenticated peer opened, until it closes."""
        await self._transport.serve(peer_id, stream)

    async def notify_removed(self, peer_id: str, stream: Stream) -> None:
        """Notify a former member of its removal, so that it stops campaigning; read until EOF.

        If its cluster has continued without this member, it rejects that: see :meth:`split_peers`.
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
        """The recently seen managers of the other half of a split cluster.

        A cluster splits if one member continues ``alone`` and the others return without it. Each
        half then has writes that the other lacks, and neither gives way.
        """
        return self._core.split_peers(trio.current_time())

    @property
    def removed(self) -> bool:
        """Whether this member has learned that it was removed from the cluster."""
        return self._core.removed

    @property
    def forced_new_cluster(self) -> bool:
        """Whether this member was ever made the only one by ``init --force-new-cluster``."""
        return bool(self._core.wal.forks)

    async def _loop(self, nursery: trio.Nursery) -> NoReturn:
        core, batch_due, is_idle = self._core, math.inf, False
        while True:
            was_woken = await self._rounds.wait_for_work(min(core.next_deadline, batch_due))
            self._read_inbox()
            now = self._round_started = trio.current_time()
            if is_idle and not was_woken and self._send_idle_heartbeats(now):
                continue
            self._transport.set_peers(core.contact_ids(), nursery)
            batch_due = self._submit_batches(now)
            done = core.round(now)
            self._reset_overdue()
            is_busy = was_woken or done.jobs or self._rounds.has_waiters
            is_idle = not is_busy and core.is_idle_leader(now)
            self._transport.set_polling(enabled=is_idle)
            self._round_count += 1
            self._send(done.now)
            self._settle(done)
            if done.background is not None:
                nursery.start_soon(self._take_snapshot, done.background)
            if done.jobs:
                await self._sync(done.jobs)
            self._send(done.later)
            self._notify_waiters()

    def _send_idle_heartbeats(self, now: float) -> bool:
        """Send heartbeats instead of running a round, if that is enough; return whether it is."""
        if self._rounds.has_waiters or not (heartbeats := self._core.idle_heartbeats(now)):
            return False
        self._reset_overdue()
        self._send(heartbeats)
        return True

    def _reset_overdue(self) -> None:
        self._overdue.deadline = self._core.next_deadline + self.settings.heartbeat / 2

    def _read_inbox(self) -> None:
        now = trio.current_time()
        messages, self._inbox = self._inbox, []
        if len(messages) >= INBOX:
            self._inbox_emptied.unpark_all()
        # After a stall this task may run before the readers, and would find its peers silent.
        is_late = now > self._core.next_deadline + LATE
        messages += self._transport.poll_all(now) if is_late else self._transport.poll(now)
        for source, message in messages:
            self._core.deliver(source, message, now)

    def _submit_batches(self, now: float) -> float:
        """Pass queued proposals to the core, or return the time until which they are held back."""
        due = self._submitted_at + BATCH_DELAY
        if self._proposals.queued and now < due and self._core.awaits_majority:
            return due
        while self._proposals.queued and not self._core.transferring:
            self._submitted_at = now
            waiters, proposals = self._proposals.next_batch(limit=self.settings.max_batch)
            self._proposals.mark_submitted(self._core.propose(proposals), waiters)
        return math.inf

    async def _sync(self, jobs: list[Callable[[], None]]) -> None:
        started = self._sync_started = trio.current_time()
        self._sync_begun.set()
        try:
            await self._run_blocking(partial(_run_all, jobs))
        finally:
            self._sync_started = None
        self._sync_count += 1
        self._sync_seconds += trio.current_time() - started
        self._rounds.wake()  # what was synced may be committed now

    async def _take_snapshot(self, work: Callable[[], SavedSnapshot]) -> None:
        snapshot = await self._run_blocking(work)
        self._core.snapshot_taken(snapshot)
        self._rounds.wake()

    async def _beat(self) -> None:
        """Send heartbeats during a slow sync, and give up the leadership if the disk hangs.

        A hanging disk blocks the Raft loop, so it cannot learn of a new leader. Agents would stay
        with this member, and the new leader would declare their nodes down.
        """
        reported_sync: float | None = None
        resumed_at = trio.current_time()
        while True:
            await self._sync_begun.wait()  # no timer while idle
            due = trio.current_time() + self.settings.heartbeat
            await trio.sleep_until(due)
            started, now = self._sync_started, trio.current_time()
            if now - due > SLOW_DISK_SECONDS / 2 and started != reported_sync:
                resumed_at = now  # the whole process was paused, which is not the disk's fault
            if started is None:
                self._sync_begun.clear()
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
        """Send heartbeats while the event loop is busy, for at most ``SLOW_DISK_SECONDS``."""
        if now - self._round_started >= SLOW_DISK_SECONDS:
            return math.inf
        self._send(self._core.heartbeats(now))
        return now + self.settings.heartbeat

    # -- results

    def _settle(self, done: Ready) -> None:
        core, proposals = self._core, self._proposals
        proposals.resolve(done.applied)
        if proposals.has_stale_term(leading_term=core.term if core.is_leader else None):
            proposals.fail_committing(OutcomeUnknown("leadership was lost before the commit"))
        for placement in done.appended:
            proposals.mark_appended(placement, term=core.term, refusal=self._refusal())

    def _refusal(self) -> SwarmletError:
        if self._core.is_leader:
            return FailedPrecondition("another membership change is under way")
        return NotLeader(self._core.leader_id)

    def _notify_waiters(self) -> None:
        """Wake the tasks that wait for the end of a round or for a change of leadership."""
        core = self._core
        self._rounds.notify_round()
        self._leadership.publish(
            Leadership(term=core.term, leader=core.leader_id, is_leader=core.may_read)
        )

    def _stop(self) -> None:
        failure = self._rounds.stop(OutcomeUnknown("this manager is stopping"))
        self._proposals.fail_all(failure)
        self._leadership.publish(Leadership(term=self._core.term, leader=None, is_leader=False))
        if (write := self._core.wal.final_write()) is not None:
            with suppress(DiskFailed):  # the next start then begins with an older commit index
                write()
        self._disk.close()

    # -- messages

    def _send(self, messages: list[OutgoingMessage]) -> None:
        for peer, message in messages:
            self._transport.send(peer, message)

    async def _receive(self, peer: str, message: RaftMessage) -> None:
        core = self._core
        is_quiet = self._rounds.is_asleep and core.leader_id == peer
        if is_quiet and isinstance(message, RaftHeartbeat):
            self._send(core.answer_heartbeat(peer, message, trio.current_time()))
            self._rounds.postpone(core.next_deadline)
            return
        while len(self._inbox) >= INBOX:
            self._rounds.wake()
            await self._inbox_emptied.park()
        self._inbox.append((peer, message))
        if self._rounds.has_waiters or core.is_urgent(message):
            self._rounds.wake()

    def _stream_changed(self, peer: str) -> None:
        self._core.set_time(trio.current_time())
        self._core.set_streams(
            peer,
            dials=self._transport.has_outbound(peer),
            dialled=self._transport.has_inbound(peer),
        )
        self._rounds.wake()


def _run_all(jobs: list[Callable[[], None]]) -> None:
    for job in jobs:
        job()


def _thread_runner(limiter: trio.CapacityLimiter) -> RunBlocking:
    """Run calls in threads of their own limiter: one for a round's sync, one for a snapshot."""

    async def run(call: Callable[[], T], /) -> T:
        return await trio.to_thread.run_sync(call, limiter=limiter)

    return run


def _fatal(group: BaseExceptionGroup[BaseException]) -> SwarmletError | None:
    """Return the first DiskFailed or Damaged in an exception group."""
    fatal_errors = group.subgroup((DiskFailed, Damaged))
    return first_error(fatal_errors) if fatal_errors is not None else None
