"""One member's Raft state: a filter around PySyncObj, and what that library lacks. Sans-IO.

**Rounds.** A driver calls ``deliver(...)*``, then ``round(now)``; it sends ``now``, runs ``jobs``
(blocking disk work, in order, in a thread), sends ``later``, and only then starts the next round.
A leader's entries are among ``now``: replication runs beside its own sync. Everything else waits
for the disk, and a member's own copy of an entry counts for the commit only after its sync.

**Elections.** The library counts the votes. This module decides whether a campaign may begin
(pre-vote), whose votes reach the library, and whether this member votes at all: it does not while
it has contact with a leader.

**Replication.** The library sees only appends that were checked against the log. Its own
acknowledgements carry no term and claim too much, so this module replaces them.

**Membership.** An entry holds the whole configuration, and the newest one in the log counts,
committed or not (Raft's rule for one change at a time). The library's sets of nodes follow it.

docs/design/consensus.md gives the reasons. Each correction of the library has a test in
tests/sim/test_holes.py that fails against the stock library.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

import msgspec

from swarmlet.consensus.core.entries import (
    REGULAR,
    LogEntry,
    Proposal,
    check_readable,
    decode_proposals,
    encode_members,
    encode_proposals,
)
from swarmlet.consensus.core.messages import (
    AppendEntries,
    AppendResponse,
    ChunkAck,
    MemberRemoved,
    Ping,
    Pong,
    PreVote,
    PreVoteReply,
    RaftHeartbeat,
    RaftHeartbeatResponse,
    RaftMessage,
    RemovalRejected,
    SnapshotChunk,
    StaleTerm,
    TimeoutNow,
    VoteGranted,
    VoteRequest,
)
from swarmlet.consensus.core.replication import (
    FORCED_TERM_GAP,
    MESSAGE_BYTES,
    Progress,
    SnapshotTransfer,
    entry_checksum,
    fork_term,
    generation_of,
    has_lost_entries,
    has_own_writes,
    match_append,
)
from swarmlet.consensus.core.sessions import ClientSessions, ProposalResult, apply_command
from swarmlet.consensus.core.snapshot import (
    RaftSnapshot,
    SavedSnapshot,
    SnapshotReceiver,
    SnapshotStore,
    decode_snapshot,
    encode_snapshot,
    take_snapshot,
)
from swarmlet.consensus.core.storage import reseal
from swarmlet.consensus.core.syncobj_seam import (
    LEADER,
    RaftPeer,
    RawMessage,
    SyncObjAdapter,
)
from swarmlet.consensus.core.wal import LogPosition, RaftConfiguration, Wal
from swarmlet.consensus.disk import Disk
from swarmlet.consensus.interface import RaftSettings, ReadRequester, StateMachine
from swarmlet.errors import JOIN_ANEW, Damaged, RolledBack
from swarmlet.runtime.clock import Rng, next_tick

NEVER: Final = float("-inf")
ALWAYS: Final = float("inf")

OutgoingMessage = tuple[str, RaftMessage]

#: Seconds for which a peer of a split cluster is reported after its last message (one a second).
SPLIT_PEER_TTL: Final = 10.0

#: A connected member counts as undialable after this many seconds without an inbound stream: each
#: restart breaks streams, and they do not all return at once.
UNDIALLED_SECONDS: Final = 0.7

#: The part of ``election_min`` for which a leader's lease holds. The rest allows for clocks that
#: run at different rates, and for members of the first release, whose minimum is 0.65 s.
LEASE_PART: Final = 0.75

#: The part of the election timeouts' spread that applies right after a leader's message. Pre-votes
#: that cross are decided by name, so the first attempt needs little randomness.
FIRST_SPREAD: Final = 0.1

#: An idle leader runs a whole round at each multiple of this many heartbeats.
BEATS_PER_ROUND: Final = 4

#: The number of entries by which a learner may lag when it becomes a voter.
MAX_LEARNER_LAG: Final = 10


#: The first and the longest pause between an undialable leader's attempts to hand over.
GIVE_WAY_AGAIN: Final = 4.0
GIVE_WAY_LATEST: Final = 64.0

#: For this many election timeouts, a dialable member denies its vote to an undialable one.
PRECEDENCE: Final = 3


#: The limit on proposals applied in one round: a follower may have 100,000 to catch up.
APPLY_AT_ONCE: Final = 500

#: This many bytes of an entry count as one more proposal: it may change a thousand tasks.
BYTES_PER_PROPOSAL: Final = 64

#: Caches peers for the code that runs with each heartbeat.
_cached_peer: Final = lru_cache(maxsize=64)(RaftPeer)


class AppendedEntry(msgspec.Struct, frozen=True):
    """The index of a submitted entry; None if this member may not append it now."""

    ticket: int
    index: int | None


class AppliedEntry(msgspec.Struct, frozen=True):
    """The answers to the proposals of an entry that this member appended as the leader."""

    index: int
    answers: list[ProposalResult]


class Ready(NamedTuple):
    """The output of one Raft step: send ``now``, run the disk ``jobs``, then send ``later``."""

    now: list[OutgoingMessage]
    jobs: list[Callable[[], None]]
    later: list[OutgoingMessage]
    appended: list[AppendedEntry]
    applied: list[AppliedEntry]
    background: Callable[[], SavedSnapshot] | None


class _Submitted(NamedTuple):
    ticket: int
    command: bytes
    members: tuple[str, ...] | None


class RaftCore(SyncObjAdapter):
    # -- start

    def __init__(  # noqa: PLR0913 -- a core has that many parts; all but the first are by keyword
        self,
        own_id: str,
        *,
        bootstrap: Sequence[str] | None,
        disk: Disk,
        key: bytes,
        machine: StateMachine,
        settings: RaftSettings,
        rng: Rng,
        now: float,
        alone: bool = False,
        known_generation: int = 0,
    ) -> None:
        """Load the files. ``alone`` forces a new cluster, later than ``known_generation``."""
        self.me = own_id
        self._own_peer = RaftPeer(own_id)
        self._machine = machine
        self._sessions = ClientSessions()
        self._disk = disk
        self._store = SnapshotStore(disk, key)
        wal = Wal(disk, key)
        snapshot = self._load_or_begin(wal, bootstrap)
        wal.anchor(snapshot.mark)
        if alone:
            self._force_single_member(wal)
            while generation_of(wal.term) <= known_generation:  # this log is from before that one
                self._force_single_member(wal)
        self._prepare(now)
        super().__init__(own_id, wal=wal, settings=settings, rng=rng, now=now)
        self._restore(snapshot)
        self.commit = max(self.commit, min(wal.committed, wal.last))
        self._reconfigure()
        if self.configuration.members == (own_id,):
            self.deadline = now - 1.0  # the only member elects itself at once

    def _prepare(self, now: float) -> None:
        """Initialize the attributes before PySyncObj's constructor, which reads all of them."""
        self._out: list[OutgoingMessage] = []
        self._progress = defaultdict[RaftPeer, Progress](Progress)
        # For each peer, the send time of the latest message that it answered (ReadIndex).
        self._acked_at: dict[RaftPeer, float] = {}
        self._last_led_term = -1
        self._successor: RaftPeer | None = None
        # A start counts as leader contact: a restart must not help to depose a healthy leader.
        self._leader_contact_at = now
        # When each peer became a member. Earlier answers are from a former member of that name.
        self._since: dict[RaftPeer, float] = {}
        self._removed_at = 0
        # The time of the last message from each peer in the other half of a split cluster.
        self._split_peers: dict[str, float] = {}
        self._active_configuration: RaftConfiguration | None = None  # the source of ``voters``
        # Peers with an inbound stream; followers that report that they cannot dial this leader (a
        # broken stream may look open here); and since when each connected member is undialable.
        self._callers: set[RaftPeer] = set()
        self._cannot_dial_us: set[RaftPeer] = set()
        self._undialable_since: dict[RaftPeer, float] = {}

        self._pre_votes: set[RaftPeer] | None = None
        self._may_campaign = False
        self._votes: set[RaftPeer] = set()
        self._transfer_term = -1
        self._lease_revoked_in = -1
        self._successor_until = 0.0
        self._timeout_now_sent_at = NEVER
        self._resend = False
        self._read_requested = False
        self._first_to_answer: list[RaftPeer] = []  # since the last round with heartbeats
        self._idle_round_due = NEVER
        # The attempts of an undialable leader to hand over, and when the next one is due.
        self._step_down_count = 0
        self._step_down_at = NEVER

        self._incoming = SnapshotReceiver()
        self._lost_at = 0.0  # when it was found that acknowledged entries are missing here

        self._results: list[AppliedEntry] = []
        self._submitted: list[_Submitted] = []
        self._tickets = 0
        self._snapshot_to_install: tuple[LogPosition, bytes] | None = None
        self._snapshotting = False
        self._new_key: bytes | None = None
        self._resealing = False
        self._retained_bytes = 0

    def _load_or_begin(self, wal: Wal, bootstrap: Sequence[str] | None) -> RaftSnapshot:
        snapshot = self._store.load()
        if snapshot is not None:
            if wal.empty_disk and snapshot.mark.index > 1:
                raise Damaged("the log is missing, but there is a snapshot", advice=JOIN_ANEW)
            return snapshot
        if not wal.empty_disk:
            raise Damaged("the snapshot is missing, but there is a log", advice=JOIN_ANEW)
        members = tuple(sorted(bootstrap or ()))
        state = self._machine.snapshot()()
        first = RaftSnapshot(
            LogPosition(1, 0), RaftConfiguration(1 if members else 0, members), [], state
        )
        blob = encode_snapshot(first)
        self._store.adopt(first, blob)
        self._store.save(first.mark, blob)
        return first

    def _force_single_member(self, wal: Wal) -> None:
        """Force a new cluster: append a configuration with only this member, in a far higher term.

        That commits the whole log, whose entries the old cluster may have acknowledged to clients.
        The term jumps even if this member was the only one before: only that jump makes nodes
        accept a state that is older than the last one they received.
        """
        fork = max(wal.term, wal.last_term)
        term = fork + FORCED_TERM_GAP
        wal.fork(fork)
        wal.add(encode_members([self.me]), wal.last + 1, term)
        wal.setCurrentTerm(term, None)

    # -- input from the driver

    def propose(self, proposals: list[Proposal]) -> int:
        """Queue proposals as one log entry; return a ticket that :meth:`round` maps to an index."""
        return self._submit(encode_proposals(proposals), None)

    def change_members(self, members: set[str]) -> int:
        """Submit a configuration that differs by one member, and return its ticket."""
        return self._submit(encode_members(sorted(members)), tuple(sorted(members)))

    def _submit(self, command: bytes, members: tuple[str, ...] | None) -> int:
        self._tickets += 1
        self._submitted.append(_Submitted(self._tickets, command, members))
        return self._tickets

    def deliver(self, source: str, message: RaftMessage, now: float) -> None:
        """Process one message from an authenticated peer."""
        self.set_time(now)
        if (
            self.wal.forks
            and not isinstance(message, RemovalRejected | Ping | Pong)
            and self._is_from_old_cluster(source, message.term)
        ):
            self._notify_if_removed(RaftPeer(source))
            return
        _HANDLERS[type(message)](self, _cached_peer(source), message)
        self._reconfigure()

    def is_urgent(self, message: RaftMessage) -> bool:
        """Whether a message needs a Raft round soon. An ack of a fully committed log does not.

        An idle leader gets such an ack from each follower after each heartbeat.
        """
        return not (
            isinstance(message, AppendResponse)
            and message.matched
            and message.next_index > self.wal.last == self.commit
        )

    def is_idle_leader(self, now: float) -> bool:
        """Whether this member leads, and expects nothing but answers to its heartbeats."""
        last = self.wal.last
        return (
            self.has_lease(now)
            and self.applied_index == last
            and not (self.learners or self.transferring)
            and all(self.match_index[peer] == last for peer in self.voters & self.reachable)
        )

    @property
    def awaits_majority(self) -> bool:
        """Whether this member leads, and a majority has yet to acknowledge its last entry."""
        last = self.wal.last
        return self.role == LEADER and not self._is_majority(
            {peer for peer in self.voters if self.match_index[peer] >= last}
        )

    def rekey(self, key: bytes) -> None:
        """Encrypt all files with a new key, in the next round or after a running snapshot."""
        self._new_key = key if key != self._store.key else None

    @property
    def rekeying(self) -> bool:
        return self._new_key is not None

    # -- one round

    @property
    def next_deadline(self) -> float:
        """When the next round is due if nothing happens."""
        return self.heartbeat_due if self.role == LEADER else self.deadline

    def round(self, now: float) -> Ready:
        """Run due elections, commits and replication; return the messages and the disk work."""
        self.set_time(now)
        was_leader, last, commit = self.role == LEADER, self.wal.last, self.commit
        self._campaign_if_due()
        self.tick_library()
        self._may_campaign = False
        placements = self._place()
        self._reconfigure()
        if self.role == LEADER:
            self._transfer_if_undialable()
            self._send_timeout_now()
            beat = self.commit != commit
            if self._resend or self.wal.last != last or beat:
                self._replicate(self.voters | self.learners, beat=beat)
            if self._read_requested and not beat:
                self._replicate(self._quick_majority(), beat=True)
        self._resend = self._read_requested = False
        return self._finish(placements, parallel=was_leader and self.role == LEADER)

    def _place(self) -> list[AppendedEntry]:
        """Append the queued entries. Runs after the commit step, so no unsynced entry commits."""
        if self._successor is not None and self.role == LEADER:
            return []
        submitted, self._submitted = self._submitted, []
        placements = []
        for ticket, command, members in submitted:
            index = None
            if self.role == LEADER and (members is None or self._may_become(members)):
                index = self.wal.last + 1
                self.wal.add(command, index, self.term)
            placements.append(AppendedEntry(ticket, index))
        return placements

    def _finish(self, placements: list[AppendedEntry], *, parallel: bool) -> Ready:
        out, self._out = self._out, []
        results, self._results = self._results, []
        jobs = self._jobs()
        before_sync, after_sync = (out, []) if not jobs else ([], out)
        if jobs and parallel:
            before_sync = [o for o in out if isinstance(o[1], AppendEntries)]
            after_sync = [o for o in out if not isinstance(o[1], AppendEntries)]
        return Ready(before_sync, jobs, after_sync, placements, results, self._background())

    def _jobs(self) -> list[Callable[[], None]]:
        jobs: list[Callable[[], None]] = []
        if self._snapshot_to_install is not None:  # before the log that relies on it
            jobs.append(partial(self._store.save, *self._snapshot_to_install))
            self._snapshot_to_install = None
        self.wal.committed = max(self.wal.committed, self.commit)
        older_files = self._reseal()
        jobs += filter(None, [self.wal.pending_write()])
        return [*jobs, *older_files]  # the segment just written is an older file by then

    def _reseal(self) -> list[Callable[[], None]]:
        """Switch to a new key; return the job that re-encrypts old files. Snapshots wait for it."""
        self._resealing = self._new_key is not None and not self._snapshotting
        if self._new_key is None or self._snapshotting:
            return []
        old, new = self._store.key, self._new_key
        self._store.key, self._new_key = new, None
        self.wal.rekey(new)
        return [partial(reseal, self._disk, old=old, new=new)]

    def _emit(self, peer: RaftPeer, message: RaftMessage) -> None:
        self._out.append((peer.id, message))

    # -- elections

    @property
    def is_leader(self) -> bool:
        return self.role == LEADER

    @property
    def leader_id(self) -> str | None:
        return None if self.leader_peer is None else self.leader_peer.id

    def election_timeout(self) -> float:
        """Return a random election timeout; right after a leader's message, one of the shortest."""
        timeout, shortest = super().election_timeout(), self.settings.election_min
        if self.leader_peer is None or self._leader_contact_at != self.now:
            return timeout
        return shortest + FIRST_SPREAD * (timeout - shortest)

    def _campaign_if_due(self) -> None:
        if self.role == LEADER:
            if self.deadline < self.now:
                self.deadline = self.now + self.election_timeout()
            return
        if self.deadline >= self.now:
            return
        if self.removed:
            self.deadline = ALWAYS
        elif not self.is_voter:
            self.deadline = self.now + self.settings.election_max
            if self._member_since() is not None:
                self._request_pre_votes()  # not to win, but to learn whether it was removed
        elif not self._may_campaign:
            self.deadline = self.now + self.election_timeout()
            self.leader_peer = None
            self._pre_votes = {self._own_peer}
            self._request_pre_votes()
            self._count_pre_votes()

    def _request_pre_votes(self) -> None:
        question = PreVote(self.term + 1, self.wal.last, self.wal.last_term)
        for peer in sorted(self.voters):
            self._emit(peer, question)

    def _on_pre_vote(self, peer: RaftPeer, m: PreVote) -> None:
        theirs, ours = (m.last_term, m.last_index), (self.wal.last_term, self.wal.last)
        # A candidate with a later log may have become a voter in entries that this log lacks.
        if not self._may_vote() or (self._notify_if_removed(peer) and theirs <= ours):
            return
        granted = not self._is_sticky() and m.term > self.term and theirs >= ours
        granted = granted and not self._has_precedence(peer, m)
        if granted:  # let the candidate go first: fewer split votes
            self.deadline = max(self.deadline, self.now + self.settings.election_min / 2)
            if peer.id < self.me:  # of two pre-votes that cross, only one becomes a campaign
                self._pre_votes = None
        self._emit(peer, PreVoteReply(m.term, granted=granted, current=self.term))

    def _may_vote(self) -> bool:
        """Whether this member may vote in elections: only once it has a list of members.

        Until then its log is empty, so any candidate looks up to date, even one whose outdated
        configuration lists an earlier member of the same name.
        """
        return bool(self.configuration.members)

    def _is_sticky(self) -> bool:
        """Whether the last leader contact is so recent that this member refuses to vote."""
        since = self.last_quorum_contact() if self.role == LEADER else self._leader_contact_at
        return self.now - since < self.settings.election_min

    def _has_precedence(self, peer: RaftPeer, m: PreVote) -> bool:
        """Whether this member should lead rather than a candidate with the same log.

        True if others can connect to it but not to the candidate; only briefly, as it may not win.
        """
        return (
            not self.is_dialable(peer.id)
            and self.is_dialable(self.me)
            and self.is_voter
            and (m.last_term, m.last_index) == (self.wal.last_term, self.wal.last)
            and self.now - self._leader_contact_at < PRECEDENCE * self.settings.election_max
        )

    def _on_pre_vote_reply(self, peer: RaftPeer, m: PreVoteReply) -> None:
        if m.current > self.term:
            self.become_follower(m.current)
        elif (
            m.granted
            and self._pre_votes is not None
            and m.term == self.term + 1
            and peer in self.voters
        ):
            self._pre_votes.add(peer)
            self._count_pre_votes()

    def _count_pre_votes(self) -> None:
        if self._pre_votes is not None and len(self._pre_votes) * 2 > len(self.voters) + 1:
            self._pre_votes, self._may_campaign, self.deadline = None, True, NEVER

    def emit_raw(self, peer: RaftPeer, raw: RawMessage) -> None:
        """Convert PySyncObj's vote requests and votes to typed messages, and queue them."""
        if raw["type"] == "request_vote":
            self._votes = {self._own_peer}
            transfer = self._transfer_term == self.term
            self._emit(
                peer, VoteRequest(self.term, self.wal.last, self.wal.last_term, transfer=transfer)
            )
        elif raw["type"] == "response_vote":
            self._emit(peer, VoteGranted(raw["term"]))

    def _on_vote_request(self, peer: RaftPeer, m: VoteRequest) -> None:
        if not self._may_vote():
            return
        if (not m.transfer and self._is_sticky()) or self._is_old(peer, m.term):
            return
        if m.term == self.term and self.wal.vote == peer.id:
            self._emit(peer, VoteGranted(self.term))  # the first answer was lost
            return
        self.hand_to_library(
            peer,
            {
                "type": "request_vote",
                "term": m.term,
                "last_log_index": m.last_index,
                "last_log_term": m.last_term,
            },
        )

    def _on_vote_granted(self, peer: RaftPeer, m: VoteGranted) -> None:
        if peer in self.voters and peer not in self._votes and m.term == self.term:
            self._votes.add(peer)
            self.hand_to_library(peer, {"type": "response_vote", "term": m.term})

    def _is_old(self, peer: RaftPeer, term: int) -> bool:
        """Whether a leader's or candidate's term is outdated; if so, reply with StaleTerm."""
        if term >= self.term:
            return False
        self._emit(peer, StaleTerm(self.term))
        return True

    def _on_stale(self, _peer: RaftPeer, m: StaleTerm) -> None:
        if m.term > self.term:
            self.become_follower(m.term)

    # -- replication: the leader

    def replicate_all(self) -> None:
        """Send a heartbeat, or pending entries, to every voter and learner."""
        self.heartbeat_due = next_tick(self.now, self.settings.heartbeat)
        self._idle_round_due = next_tick(self.now, BEATS_PER_ROUND * self.settings.heartbeat)
        self._read_requested, self._first_to_answer = False, []
        for progress in self._progress.values():
            if progress.transfer is not None:
                progress.transfer.rewind_if_stuck()
        self._replicate(self.voters | self.learners, beat=True)

    def heartbeats(self, now: float) -> list[OutgoingMessage]:
        """Return the heartbeats to send between rounds, while the disk or the loop is slow."""
        self.set_time(now)
        if self.role != LEADER:
            return []
        beat = RaftHeartbeat(self.term, now)
        return [(peer.id, beat) for peer in self.voters | self.learners]

    def idle_heartbeats(self, now: float) -> list[OutgoingMessage]:
        """Return an idle leader's heartbeats; none if a whole round of Raft must run instead."""
        period = self.settings.heartbeat
        is_round_due = now >= self._idle_round_due or self._out or self._resend
        if is_round_due or not self.is_idle_leader(now):
            return []
        self.heartbeat_due = next_tick(now, period)
        return self.heartbeats(now)

    def answer_heartbeat(self, source: str, m: RaftHeartbeat, now: float) -> list[OutgoingMessage]:
        """Process a heartbeat between two rounds. Its answers need no round and no disk work."""
        self.deliver(source, m, now)
        answers, self._out = self._out, []
        return answers

    def _replicate(self, peers: Iterable[RaftPeer], *, beat: bool) -> None:
        for peer in sorted(peers):
            if peer not in self.reachable:
                continue
            progress = self._progress[peer]
            if self._awaits_snapshot(peer):
                if beat:
                    self._emit(peer, RaftHeartbeat(self.term, self.now))
            elif self._lacks_configuration(peer) or self.next_index[peer] <= self.wal.first:
                self._send_chunks(peer, progress, beat=beat)
            else:
                self._send_entries(peer, progress, beat=beat)

    def _lacks_configuration(self, peer: RaftPeer) -> bool:
        """Whether a learner lacks the current member list, and so must start from a snapshot.

        Replaying the log could leave it with an old list whose only voter is a former member of the
        same name. If the learner were cut off at that point, it would elect itself.
        """
        return peer in self.learners and self.match_index[peer] < self.configuration.index

    def _awaits_snapshot(self, peer: RaftPeer) -> bool:
        """Whether the snapshot that a learner must start from is still to be taken."""
        return self._lacks_configuration(peer) and self._store.mark.index < self.configuration.index

    def _send_entries(self, peer: RaftPeer, progress: Progress, *, beat: bool) -> None:
        start = self.next_index[peer]
        while start <= self.wal.last and progress.has_room():
            entries = self.wal.batch(start, limit=MESSAGE_BYTES)
            progress.record_sent(entries)
            self._emit(peer, self._append_after(start - 1, entries, peer))
            start, beat = entries[-1][1] + 1, False
        self.next_index[peer] = start
        if beat:
            self._emit(peer, self._append_after(start - 1, [], peer))

    def _append_after(self, index: int, entries: list[LogEntry], peer: RaftPeer) -> AppendEntries:
        return AppendEntries(
            self.term,
            self.commit,
            index,
            self.wal.at(index)[2],
            entries,
            self.now,
            acked=self._durable_index(peer),
            lost=self._progress[peer].regressed,
            prev_checksum=0 if self.match_index[peer] else entry_checksum(self.wal, index),
        )

    def _durable_index(self, peer: RaftPeer) -> int:
        """The last log index that a voter has acknowledged, and must keep; 0 for a learner."""
        return self.match_index[peer] if peer in self.voters else 0

    def _send_chunks(self, peer: RaftPeer, progress: Progress, *, beat: bool) -> None:
        transfer = progress.transfer
        if transfer is None:
            transfer = progress.transfer = SnapshotTransfer(
                self._store.mark, self._store.blob or b""
            )
        mark, total = transfer.mark, len(transfer.blob)
        while (chunk := transfer.next_chunk()) is not None:
            message = SnapshotChunk(
                self.term,
                mark.index,
                mark.term,
                chunk[0],
                total,
                chunk[1],
                self.now,
                acked=self._durable_index(peer),
                lost=progress.regressed,
            )
            self._emit(peer, message)
            beat = False
        if beat:
            self._emit(peer, RaftHeartbeat(self.term, self.now))

    def _on_ack(self, peer: RaftPeer, m: AppendResponse) -> None:
        if not self._accept_response(peer, m.term, m.sent):
            return
        progress = self._progress[peer]
        progress.dialled = m.dialled
        self._record_dial_report(peer, dials=m.dials)
        if m.lost:
            # Keep its match index, so that the follower stops again after each start.
            progress.regressed = m.lost
            progress.reset_inflight()
            return
        # Never beyond our own log: a follower's longer one was not compared.
        index = min(m.next_index - 1, self.wal.last)
        if m.matched:
            self.match_index[peer] = max(self.match_index[peer], index)
            self.next_index[peer] = max(self.next_index[peer], self.match_index[peer] + 1)
            progress.acknowledge(index)
            self._resend |= self.next_index[peer] <= self.wal.last
        else:
            progress.reset_inflight()
            if peer in self.learners:  # a learner may start again: no commit depends on it
                self.match_index[peer] = min(self.match_index[peer], index)
            index = min(index, self.next_index[peer] - 1)  # an earlier refusal may have said less
            self.next_index[peer] = max(self.match_index[peer], index) + 1
            self._resend = True

    def _on_chunk_ack(self, peer: RaftPeer, m: ChunkAck) -> None:
        if self._accept_response(peer, m.term, m.sent):
            progress = self._progress.get(peer)
            if progress is not None and progress.transfer is not None:
                if progress.transfer.mark.index == m.index:
                    progress.transfer.acknowledge(m.have)
                self._resend = True

    def _on_alive(self, peer: RaftPeer, m: RaftHeartbeatResponse) -> None:
        self._accept_response(peer, m.term, m.sent)

    def _accept_response(self, peer: RaftPeer, term: int, sent: float) -> bool:
        """Record a follower's response, and return whether it belongs to this leadership.

        It does not if it has another term, or comes from a former member of the same name.
        """
        if self.role != LEADER or term != self.term or peer not in self.next_index:
            return False
        if sent < self._since.get(peer, NEVER):
            return False
        self._acked_at[peer] = max(self._acked_at.get(peer, NEVER), sent)
        self.last_answer[peer] = self.now
        if peer not in self._first_to_answer:
            self._first_to_answer.append(peer)
        return True

    def lag(self, member: str) -> int:
        """The number of entries that a follower lacks, as far as the leader knows."""
        return self.wal.last - self.match_index.get(RaftPeer(member), 0)

    def regressed_ids(self) -> list[str]:
        """The followers that have reported the loss of entries that they had acknowledged."""
        return sorted(peer.id for peer, p in self._progress.items() if p.regressed)

    # -- replication: a follower

    def _on_append(self, peer: RaftPeer, m: AppendEntries) -> None:
        if self._is_old(peer, m.term) or self._has_lost_entries(peer, m):
            return
        log_match = match_append(self.wal, self.commit, m)
        if log_match.hint is not None:
            self._follow_leader(peer, m.term)
            self._answer(peer, log_match.hint, m.sent, matched=False)
            return
        self._leader_contact_at, self._pre_votes = self.now, None
        self.hand_to_library(
            peer,
            {
                "type": "append_entries",
                "term": m.term,
                "commit_index": min(m.commit, log_match.matched),
                "prevLogIdx": log_match.prev_index,
                "prevLogTerm": log_match.prev_term,
                "entries": log_match.entries,
            },
        )
        self._answer(peer, log_match.matched + 1, m.sent, matched=True)

    def _on_chunk(self, peer: RaftPeer, m: SnapshotChunk) -> None:
        if self._is_old(peer, m.term) or self._has_lost_entries(peer, m):
            return
        self._follow_leader(peer, m.term)
        # A cluster's first snapshot covers no entry, but brings a learner its list of members.
        if m.index > self.applied_index or (m.index == self.applied_index and not self._may_vote()):
            received = self._incoming.feed(LogPosition(m.index, m.snapshot_term), m.offset, m.data)
            if received < m.total or not self._install(self._incoming.complete()):
                received = received if received < m.total else 0
                self._emit(peer, ChunkAck(self.term, m.index, received, m.sent))
                return
        self._answer(peer, m.index + 1, m.sent, matched=True)

    def _on_heartbeat(self, peer: RaftPeer, m: RaftHeartbeat) -> None:
        if self._is_old(peer, m.term):
            return
        if m.term == self.term and peer == self.leader_peer:
            self._leader_contact_at, self._pre_votes = self.now, None
            if self._transfer_term != self.term + 1:
                self.deadline = self.now + self.election_timeout()
            self._emit(peer, RaftHeartbeatResponse(m.term, m.sent))

    def _follow_leader(self, peer: RaftPeer, term: int) -> None:
        """Follow a leader, without touching the log or the commit index."""
        self._leader_contact_at, self._pre_votes = self.now, None
        raw = {"type": "append_entries", "term": term, "commit_index": self.commit}
        self.hand_to_library(peer, raw)

    def _has_lost_entries(self, peer: RaftPeer, m: AppendEntries | SnapshotChunk) -> bool:
        """Whether this log lacks entries that it acknowledged; if so, report that to the leader.

        Raises RolledBack once the leader echoes the report. A single message is no proof: it may
        be a late one for an earlier member of this name (a node demoted and promoted again).
        """
        if not has_lost_entries(self.wal, self.term, m):
            return False
        if m.lost and m.lost == self._lost_at:
            raise RolledBack(
                f"this manager's log ends at entry {self.wal.last}, but this manager had "
                f"acknowledged entries up to {m.acked}: its state directory was replaced by an "
                "older copy, or its disk lost data that it had confirmed"
            )
        self._lost_at = self._lost_at or self.now
        self._follow_leader(peer, m.term)
        self._answer(peer, self.wal.last + 1, m.sent, matched=False, lost=self._lost_at)
        return True

    def _answer(
        self, peer: RaftPeer, next_index: int, sent: float, *, matched: bool, lost: float = 0.0
    ) -> None:
        dialled, dials = self.is_dialled, peer not in self._undialable_since
        self._emit(peer, AppendResponse(self.term, next_index, matched, sent, lost, dialled, dials))

    # -- the state machine: total, deterministic, exactly once

    def apply_committed(self) -> None:
        """Apply committed entries, up to the budget of one round."""
        budget = APPLY_AT_ONCE
        while self.applied_index < self.commit and budget > 0:
            entry = self.wal.at(self.applied_index + 1)
            budget -= self.apply_entry(entry)
            self.applied_index = entry[1]

    def apply_entry(self, entry: LogEntry) -> int:
        """Apply one committed entry; return the work done, by its proposal count and size."""
        command, index, term = entry
        check_readable(command)
        answers: list[ProposalResult] = []
        if command[0] == REGULAR:
            apply = partial(apply_command, self._machine, index)
            answers = [self._sessions.apply_once(p, apply) for p in decode_proposals(command)]
        if term == self._last_led_term:
            self._results.append(AppliedEntry(index, answers))
        return len(answers) + 1 + len(command) // BYTES_PER_PROPOSAL

    # -- snapshots

    @property
    def snapshot_index(self) -> int:
        return self._store.mark.index

    def _background(self) -> Callable[[], SavedSnapshot] | None:
        if self._snapshotting or self._resealing or not self._snapshot_due():
            return None
        self._snapshotting = True
        mark = LogPosition(self.applied_index, self.wal.at(self.applied_index)[2])
        configurations = [c for c in self.wal.configurations if c.index <= mark.index]
        configuration = configurations[-1] if configurations else self._store.configuration
        frozen = RaftSnapshot(mark, configuration, self._sessions.snapshot(), b"")
        return partial(take_snapshot, self._store, frozen, self._machine.snapshot())

    def _snapshot_due(self) -> bool:
        entries = self.applied_index - self._store.mark.index
        last_size = len(self._store.blob or b"")
        grown = self.wal.size - self._retained_bytes
        if entries <= 0:
            return False
        if any(map(self._awaits_snapshot, self.learners)):
            return self.applied_index >= self.configuration.index
        return (
            entries >= self.settings.snapshot_entries and grown * 4 >= last_size
        ) or grown >= max(self.settings.snapshot_bytes, last_size)

    def snapshot_taken(self, snapshot: SavedSnapshot) -> None:
        """Adopt a snapshot that the background job has saved, and trim the log."""
        self._snapshotting = False
        if snapshot.snapshot.mark.index <= self._store.mark.index:
            return  # a newer one from the leader was installed meanwhile
        mark = snapshot.snapshot.mark
        self._store.adopt(snapshot.snapshot, snapshot.blob)
        self.wal.trim(self._first_retained_index(mark), durable=mark)
        self._retained_bytes = self.wal.size
        self._resend = True  # a learner may wait for it

    def _first_retained_index(self, mark: LogPosition) -> int:
        """The oldest index to keep for lagging followers; a large log keeps fewer entries."""
        sending = [p.transfer.mark.index for p in self._progress.values() if p.transfer]
        if self.wal.size < 2 * self.settings.snapshot_bytes:
            return min([mark.index - self.settings.retain_entries, *sending])
        if self.wal.size < 8 * self.settings.snapshot_bytes:
            return min([mark.index, *sending])
        return mark.index

    def _install(self, blob: bytes) -> bool:
        """Replace the state with the leader's snapshot; if that is damaged, return False."""
        try:
            snapshot = decode_snapshot(blob)
        except Damaged as exc:
            if exc.code == "too-new":
                raise
            return False
        mark = snapshot.mark
        self._store.adopt(snapshot, blob)
        self._snapshot_to_install = (mark, blob)
        if self.wal.holds(mark):
            self.wal.trim(mark.index, durable=mark)
        else:
            self.wal.reset(mark)
        self._restore(snapshot)
        return True

    def _restore(self, snapshot: RaftSnapshot) -> None:
        self.applied_index = snapshot.mark.index
        self.commit = max(self.commit, snapshot.mark.index)
        self._machine.load(snapshot.state)
        self._sessions.load(snapshot.sessions)

    # -- reads, by ReadIndex or by lease

    @property
    def may_read(self) -> bool:
        """Whether this member leads and has applied everything committed before its term."""
        return (
            self.role == LEADER
            and self.no_op_index is not None
            and self.applied_index >= self.no_op_index
        )

    def has_lease(self, now: float) -> bool:
        """Whether this leader has applied every write, and no other can have been elected yet.

        Members do not vote for ``election_min`` after a message of the leader. Relies on its clock.
        """
        return (
            self.may_read
            and self.applied_index >= self.commit
            and self._lease_revoked_in != self.term
            and now < self.last_quorum_contact() + LEASE_PART * self.settings.election_min
        )

    def request_quorum_check(self) -> None:
        """Make the next round send heartbeats to a majority, to renew the quorum contact."""
        self._read_requested = True

    def _quick_majority(self) -> set[RaftPeer]:
        """The voters that answered the last heartbeat first, just enough for a majority.

        A read sends heartbeats only to these voters, to save messages. If one has fallen silent
        since, the read waits for the next regular heartbeat, which goes to all.
        """
        required = (len(self.voters) + 1) // 2
        quick = [peer for peer in self._first_to_answer if peer in self.voters][:required]
        return set(quick) if len(quick) == required else self.voters

    def last_quorum_contact(self, witness: ReadRequester | None = None) -> float:
        """The send time of the latest message by which a majority confirmed this leader.

        ``witness``, a member that requests a read, counts as confirming if it is in this term.
        """
        answered_at = self._acked_at
        if witness is not None and witness.term == self.term:
            answered_at = answered_at | {_cached_peer(witness.member): ALWAYS}
        ack_times = [ALWAYS, *(answered_at.get(peer, NEVER) for peer in self.voters)]
        return sorted(ack_times, reverse=True)[len(ack_times) // 2]

    # -- membership

    @property
    def configuration(self) -> RaftConfiguration:
        """The newest configuration in the log, committed or not: Raft's rule."""
        newest = self.wal.configurations
        return newest[-1] if newest else self._store.configuration

    @property
    def is_voter(self) -> bool:
        return self.me in self.configuration.members

    @property
    def may_change(self) -> bool:
        """Whether a membership change may begin: the last one and this term's no-op committed."""
        return (
            self.role == LEADER
            and self.no_op_index is not None
            and self.commit >= self.no_op_index
            and self.configuration.index <= self.commit
        )

    def _may_become(self, members: tuple[str, ...]) -> bool:
        """Whether this member list is allowed now: it differs by one, and keeps this leader."""
        difference = set(members) ^ set(self.configuration.members)
        return len(difference) == 1 and self.me in members and self.may_change

    def add_learner(self, member: str) -> None:
        """Start replicating to a member that has no vote yet."""
        peer = RaftPeer(member)
        if peer not in self.voters and peer not in self.learners and peer != self._own_peer:
            self.learners.add(peer)
            self._track(peer)

    def drop_learner(self, member: str) -> None:
        self.learners.discard(RaftPeer(member))
        self._untrack(RaftPeer(member))

    def learner_ids(self) -> list[str]:
        """Members that receive the log and do not vote."""
        return sorted(peer.id for peer in self.learners)

    def has_caught_up(self, member: str) -> bool:
        """Whether a learner has so much of the log that its vote would not hold up commits."""
        return self.match_index.get(RaftPeer(member), 0) > 0 and self.lag(member) <= MAX_LEARNER_LAG

    def _reconfigure(self) -> None:
        """Make the library's sets follow the newest configuration in the log."""
        if self.role == LEADER:
            self._last_led_term = self.term
        else:
            self._forget_followers()
        if self.configuration is self._active_configuration:
            return
        self._active_configuration = self.configuration
        peers = {
            RaftPeer(member) for member in self._active_configuration.members if member != self.me
        }
        for peer in peers - self.voters:
            self.learners.discard(peer)
            self._track(peer)
        for peer in self.voters - peers:
            self._untrack(peer)
        self.voters = peers
        self._update_own_dialability()

    def _forget_followers(self) -> None:
        """Clear leader-only state: a follower never updates it, and a new term invalidates it."""
        for peer in self.learners:
            self._untrack(peer)
        self.learners.clear()
        self._progress.clear()
        self._acked_at.clear()
        self._successor = None
        if self._cannot_dial_us:
            self._cannot_dial_us.clear()
            self._update_own_dialability()

    def _track(self, peer: RaftPeer) -> None:
        self.next_index.setdefault(peer, self.wal.last + 1)
        self.match_index.setdefault(peer, 0)
        self._since.setdefault(peer, self.now)
        self.last_answer[peer] = self.now

    def _untrack(self, peer: RaftPeer) -> None:
        for table in (self.next_index, self.match_index):
            table.pop(peer, None)
        for times in (self.last_answer, self._acked_at, self._since):
            times.pop(peer, None)
        self._progress.pop(peer, None)

    # -- removed members, and clusters that split

    @property
    def removed(self) -> bool:
        """Whether this member was removed, and has not been added again since."""
        return self._removed_at > (self._member_since() or 0)

    def _member_since(self) -> int | None:
        """The log index of the newest configuration that lists this member, or None."""
        configurations = [self._store.configuration, *self.wal.configurations]
        return max((c.index for c in configurations if self.me in c.members), default=None)

    def removal_notice(self, member: str) -> MemberRemoved | None:
        """The notice for a former member; None if it is, or may still be, a member."""
        current = self.configuration
        if (
            member in current.members
            or RaftPeer(member) in self.learners
            or not current.members
            or current.index > self.commit
        ):
            return None
        return MemberRemoved(self.term, current.index, self.wal.forks)

    def _notify_if_removed(self, peer: RaftPeer) -> bool:
        notice = self.removal_notice(peer.id)
        if notice is not None:
            self._emit(peer, notice)
        return notice is not None

    def _on_removed(self, peer: RaftPeer, m: MemberRemoved) -> None:
        since, fork = self._member_since(), fork_term(m.forks, self.wal.last_term)
        if since is None:
            return
        if fork is None:
            if m.index > since:
                self._removed_at = m.index
        elif has_own_writes(self.wal, fork):
            self._refuse_removal(peer)
        else:
            self._removed_at = max(m.index, since + 1)  # indexes of two logs: only terms compare
            if self.role == LEADER:
                self.become_follower(self.term + 1)

    def _refuse_removal(self, peer: RaftPeer) -> None:
        """Reject a removal notice, because leaving would discard acknowledged writes."""
        if self.removed:
            self.deadline = self.now + self.election_timeout()
        self._removed_at = 0
        self._split_peers[peer.id] = self.now
        self._emit(peer, RemovalRejected(self.term))

    def _on_kept(self, peer: RaftPeer, _m: RemovalRejected) -> None:
        if self.wal.forks:
            self._split_peers[peer.id] = self.now

    def split_peers(self, now: float) -> list[str]:
        """The recently seen managers of a split cluster's other half, which has its own writes."""
        return sorted(
            peer for peer, seen_at in self._split_peers.items() if now - seen_at < SPLIT_PEER_TTL
        )

    def _is_from_old_cluster(self, member: str, term: int) -> bool:
        """Whether a message is from a former member that ``--force-new-cluster`` excluded.

        The terms of the two clusters must never mix.
        """
        is_member = member in self.configuration.members or RaftPeer(member) in self.learners
        return not is_member and fork_term(self.wal.forks, term) is not None

    # -- connectivity

    def contact_ids(self) -> set[str]:
        """The identifiers of all peers that this member may have to send to."""
        ids = set(self.configuration.members)
        if self.learners:
            ids.update(self.learner_ids())
        if self._split_peers and not self.wal.forks:
            ids |= self._split_peers.keys()  # removed here, it is still another cluster
        if leader := self.leader_id:
            ids.add(leader)
        ids.discard(self.me)
        return ids

    def set_streams(self, member: str, *, dials: bool, dialled: bool) -> None:
        """Record that a stream to a member opened or closed; messages in flight are lost.

        ``dials``: the outbound stream is open. ``dialled``: the inbound stream is open.
        """
        peer = RaftPeer(member)
        (self.reachable.add if dials or dialled else self.reachable.discard)(peer)
        (self._callers.add if dialled else self._callers.discard)(peer)
        self._set_undialable(peer, undialable=dialled and not dials)
        self._update_own_dialability()
        if peer in self._progress:
            self._progress[peer].reset_inflight()

    def is_responsive(self, member: str) -> bool:
        """Whether a follower answered this leader within an election timeout."""
        return self.now - self.answered_at(member) < self.settings.election_min

    def answered_at(self, member: str) -> float:
        """When this leader sent the latest message that a follower has answered."""
        return self._acked_at.get(RaftPeer(member), NEVER)

    def has_quorum_contact(self, now: float) -> bool:
        """Whether a majority answers this leader, and can dial it."""
        self.set_time(now)
        heard_at = self.last_quorum_contact()
        return self.is_leader and self.is_dialled and now - heard_at < self.settings.election_min

    @property
    def is_dialled(self) -> bool:
        """Whether a majority of voters (this member included) has opened connections to it."""
        return self._is_majority(self.voters & self._callers - self._cannot_dial_us)

    def is_dialable(self, member: str) -> bool:
        """Whether others can dial a member, as agents and other managers must dial a leader.

        An undialable member still takes part in Raft, which uses both directions of each stream.
        """
        since = self._undialable_since.get(_cached_peer(member))
        return since is None or self.now - since < UNDIALLED_SECONDS

    def _is_majority(self, others: set[RaftPeer]) -> bool:
        return 2 * (len(others) + 1) > len(self.voters) + 1

    def _record_dial_report(self, peer: RaftPeer, *, dials: bool) -> None:
        """Record a follower's report of whether it can dial this leader."""
        if dials is (peer in self._cannot_dial_us):
            (self._cannot_dial_us.discard if dials else self._cannot_dial_us.add)(peer)
            self._update_own_dialability()

    def _set_undialable(self, peer: RaftPeer, *, undialable: bool) -> None:
        if undialable:
            self._undialable_since.setdefault(peer, self.now)
        else:
            self._undialable_since.pop(peer, None)

    def _update_own_dialability(self) -> None:
        """Mark this member as undialable if it reaches a majority that cannot connect back.

        Without a connection to a majority it is not marked: the others may just be down.
        """
        has_quorum = self._is_majority(self.voters & self.reachable)
        self._set_undialable(self._own_peer, undialable=has_quorum and not self.is_dialled)

    # -- leadership transfer

    @property
    def transferring(self) -> bool:
        return self._successor is not None

    def start_transfer(self, member: str, *, until: float) -> None:
        """Start a leadership transfer; append nothing until ``member`` leads or ``until``."""
        self._successor, self._successor_until = RaftPeer(member), until
        self._timeout_now_sent_at = NEVER
        self._resend = True

    def _send_timeout_now(self) -> None:
        """Send TimeoutNow to the successor once it has the whole log."""
        successor = self._successor
        if successor is None:
            return
        if self.now > self._successor_until or successor not in self.voters:
            self._successor = None
        elif (
            self.match_index[successor] == self.wal.last
            and self.now - self._timeout_now_sent_at > self.settings.heartbeat
        ):
            self._timeout_now_sent_at = self.now
            self._lease_revoked_in = self.term  # the successor gets votes at once, however late
            self._emit(successor, TimeoutNow(self.term))

    def _on_timeout_now(self, peer: RaftPeer, m: TimeoutNow) -> None:
        if m.term == self.term and peer == self.leader_peer and self.is_voter:
            self._transfer_term, self._may_campaign = self.term + 1, True
            self.hand_to_library(peer, {"type": "timeout_now", "term": m.term})

    def _transfer_if_undialable(self) -> None:
        """Transfer leadership if peers cannot connect to this leader, but can to a follower.

        If that member does not take over, the next one is tried, with growing pauses.
        """
        if self.is_dialable(self.me):
            self._step_down_count, self._step_down_at = 0, NEVER
        elif self.now >= self._step_down_at and not self.transferring:
            successors = list(filter(self._may_lead, self.successors()))
            if successors:
                successor = successors[self._step_down_count % len(successors)]
                self.start_transfer(successor, until=self.now + 2 * self.settings.election_max)
                pause = min(GIVE_WAY_AGAIN * 2**self._step_down_count, GIVE_WAY_LATEST)
                self._step_down_count += 1
                self._step_down_at = self.now + pause

    def successors(self) -> list[str]:
        """The connected voters, as candidates for a transfer: dialable ones first, then by lag."""
        candidates = sorted(peer.id for peer in self.voters & self.reachable)
        return sorted(candidates, key=lambda member: (not self._may_lead(member), self.lag(member)))

    def _may_lead(self, member: str) -> bool:
        """Whether a follower could take over: this leader and a majority can connect to it."""
        progress = self._progress.get(RaftPeer(member))
        return self.is_dialable(member) and progress is not None and progress.dialled


_HANDLERS: Final[dict[type, Callable[..., None]]] = {
    AppendEntries: RaftCore._on_append,  # noqa: SLF001 -- the class's own table
    AppendResponse: RaftCore._on_ack,  # noqa: SLF001
    SnapshotChunk: RaftCore._on_chunk,  # noqa: SLF001
    ChunkAck: RaftCore._on_chunk_ack,  # noqa: SLF001
    RaftHeartbeat: RaftCore._on_heartbeat,  # noqa: SLF001
    RaftHeartbeatResponse: RaftCore._on_alive,  # noqa: SLF001
    StaleTerm: RaftCore._on_stale,  # noqa: SLF001
    PreVote: RaftCore._on_pre_vote,  # noqa: SLF001
    PreVoteReply: RaftCore._on_pre_vote_reply,  # noqa: SLF001
    VoteRequest: RaftCore._on_vote_request,  # noqa: SLF001
    VoteGranted: RaftCore._on_vote_granted,  # noqa: SLF001
    TimeoutNow: RaftCore._on_timeout_now,  # noqa: SLF001
    MemberRemoved: RaftCore._on_removed,  # noqa: SLF001
    RemovalRejected: RaftCore._on_kept,  # noqa: SLF001
}
