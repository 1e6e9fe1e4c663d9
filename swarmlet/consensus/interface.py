"""Consensus as the rest of swarmlet sees it: proposals, read barriers, members, and its tuning.

The implementation is :mod:`swarmlet.consensus.driver`, and only the daemon chooses it. Commands and
answers are bytes, which only the state machine interprets.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager
from typing import Final, NamedTuple, Protocol

import msgspec

from swarmlet.errors import FailedPrecondition, Unavailable
from swarmlet.errors import OutcomeUnknown as OutcomeUnknown  # noqa: PLC0414

# --- interface ----------------------------------------------------------------------------------


class NotLeader(Unavailable):
    """This member is not the leader and cannot commit; ``leader`` names the leader, if known.

    The proposal was certainly not (and will never be) applied.
    """

    code = "not-leader"

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"not the leader; the leader is {leader or 'not known'}")
        self.leader = leader


class NoSuccessor(FailedPrecondition):
    """No other member (or not ``target``) can take over: it is unknown, unreachable or slow."""

    def __init__(self, target: str | None) -> None:
        super().__init__(
            f"{target} cannot take over now" if target else "no other manager can take over now",
            advice="swarmlet node ls shows which managers answer",
        )


class ProposalId(NamedTuple):
    """The identity of a proposal: a retry with the same one is answered, but not applied again.

    ``floor`` is the lowest ``seq`` that the client may still retry.
    """

    client: str
    seq: int
    floor: int


class ReadRequester(NamedTuple):
    """A member that requests a read index from the leader, and its term at that time.

    The same term proves that it has voted for no newer leader, so it counts towards the quorum.
    """

    member: str
    term: int


class ApplyResult(msgspec.Struct, frozen=True):
    """A committed proposal: its Raft index and the state machine's answer."""

    index: int
    value: bytes


class Leadership(msgspec.Struct, frozen=True):
    """The term and the leader, as this member knows them. ``leader`` is None if there is none."""

    term: int
    leader: str | None
    is_leader: bool


class MemberStatus(msgspec.Struct, frozen=True):
    """The status of one Raft member, as the local member sees it.

    ``lag`` (in entries), ``reachable`` and ``answers`` (it answered recently) are valid only on a
    leader. ``dialable`` is False for a connected member that the local one cannot dial, and for the
    local one if a majority cannot dial it. ``answered_at`` is when the leader sent the latest
    message that the member answered. ``committed``: the configuration is committed.
    """

    id: str
    voter: bool
    reachable: bool
    lag: int
    answers: bool = False
    dialable: bool = True
    answered_at: float = float("-inf")
    committed: bool = True


class RaftStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """A member's log positions, its counters since its start, and its sizes in bytes.

    ``last`` is the index of its newest entry, which may not be committed yet.
    """

    term: int
    commit: int
    applied: int
    last: int
    rounds: int = 0
    syncs: int = 0
    sync_seconds: float = 0.0
    log_entries: int = 0
    log_bytes: int = 0
    snapshot_index: int = 0
    waiting: int = 0


class StateMachine(Protocol):
    """The replicated state machine. Every method is deterministic and total.

    An exception is a bug. Like a lack of memory, it stops the member: no entry is skipped.
    """

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply one committed command and return its answer. Raises Damaged if unreadable."""

    def snapshot(self) -> Callable[[], bytes]:
        """Make a cheap copy of the state, and return a function that encodes it in a thread."""

    def load(self, state: bytes) -> None: ...


class Consensus(Protocol):
    @property
    def leadership(self) -> Leadership:
        """The leadership as this member knows it, without asking its peers."""

    @property
    def applied(self) -> int: ...

    def watch_leadership(self) -> AsyncGenerator[Leadership, None]:
        """Yield the current leadership, then each change; intermediate ones may be skipped."""

    async def wait_leadership_change(self, deadline: float) -> None: ...

    def while_led_by(self, leader: str) -> AbstractContextManager[None]:
        """A context that is cancelled, without an error, once ``leader`` no longer leads."""

    async def propose(self, command: bytes, *, ident: ProposalId | None = None) -> ApplyResult:
        """Commit ``command`` once and return the state machine's answer.

        Raises NotLeader, OutcomeUnknown, or DiskFailed.
        """

    async def read_index(self, witness: ReadRequester | None = None) -> int:
        """Return the index that a replica must apply to be up to date (ReadIndex, Raft §6.4).

        ``witness`` is the requesting member; it counts for the quorum. Raises NotLeader.
        """

    async def wait_applied(self, index: int) -> None: ...

    def members(self) -> list[MemberStatus]:
        """Return the members of the current configuration, learners included."""

    def has_lease(self) -> bool:
        """Whether this member leads, and may answer a read without asking the others."""

    def is_dialable(self) -> bool:
        """Whether the other members can connect to this one; always True for a non-voter."""

    def has_quorum_contact(self) -> bool:
        """Whether a majority answers this leader now, and can dial it."""

    def statistics(self) -> RaftStatistics: ...

    def regressed_members(self) -> list[str]:
        """Return the members that lost acknowledged entries; only a leader knows them.

        They never catch up, and must join again.
        """

    async def add_member(self, member: str) -> None:
        """Add a learner, let it catch up, make it a voter. Leader only; one change at a time."""

    async def remove_member(self, member: str) -> None:
        """Remove a voter or learner; a leader that removes itself hands over first."""

    async def transfer_leadership(self, target: str | None = None) -> None:
        """Transfer leadership to ``target``, by default to the most up-to-date member."""


# --- settings -----------------------------------------------------------------------------------


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Raft's timeouts in seconds and limits in bytes. All members should have the same."""

    #: A member starts a pre-vote after ``election_min`` to ``election_max`` without a leader; its
    #: first one near the minimum. That must be several heartbeats; the spread, over a round trip.
    election_min: float = 0.76
    election_max: float = 1.05
    #: A leader that no majority answered for this long steps down. At most ``election_max``: longer
    #: would leave two leaders side by side.
    leader_timeout: float = 1.05
    #: The interval of heartbeats, which are nearly all the load of idle managers. A third of
    #: ``election_min`` or less: TCP loses no heartbeat, but stalls delay them.
    heartbeat: float = 0.25
    #: Entries kept before the snapshot, for followers that lag a little.
    retain_entries: int = 500
    #: A snapshot is due after that many entries, unless they are small beside the last snapshot ...
    snapshot_entries: int = 5000
    #: ... or after that many bytes of log, or as many as the last snapshot has if that is more (so
    #: that a large state is not written again for each small change).
    snapshot_bytes: int = 8 << 20
    #: Proposals that share one entry; more makes the largest entry (and so one sync) too big.
    max_batch: int = 200

    def problems(self) -> list[str]:
        messages = []
        if not 0 < self.election_min < self.election_max:
            messages.append("election_min must be above 0 and below election_max")
        if self.heartbeat * 3 > self.election_min:
            messages.append("heartbeat must be at most a third of election_min")
        if self.leader_timeout > self.election_max:
            messages.append("leader_timeout must not exceed election_max")
        if min(self.retain_entries, self.snapshot_entries, self.max_batch) < 1:
            messages.append("retain_entries, snapshot_entries and max_batch must be at least 1")
        return messages


#: Managers in one site: a lost leader is replaced in about a second.
LAN: Final = RaftSettings()
