"""Consensus as the rest of swarmlet sees it: proposals, read barriers, members, and its tuning.

The implementation is :mod:`swarmlet.consensus.driver`; the daemon alone chooses it. Bytes in,
bytes out: what a command means is the state machine's business.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager
from typing import Final, NamedTuple, Protocol

import msgspec

from swarmlet.errors import FailedPrecondition, Unavailable

# --- interface ----------------------------------------------------------------------------------


class NotLeader(Unavailable):
    """This member cannot commit; ``leader`` is the member that may, if one is known.

    The proposal was certainly not (and will never be) applied.
    """

    code = "not-leader"

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"not the leader; the leader is {leader or 'not known'}")
        self.leader = leader


class NoSuccessor(FailedPrecondition):
    """No other member (or not ``target``) can lead: it is not there, not reached, or too late."""

    def __init__(self, target: str | None) -> None:
        super().__init__(
            f"{target} cannot take over now" if target else "no other manager can take over now",
            advice="swarmlet node ls shows which managers answer",
        )


class OutcomeUnknown(Unavailable):
    """The proposal may or may not be applied later: repeat it with the same identity."""

    code = "outcome-unknown"


class ProposalId(NamedTuple):
    """What makes a repeated proposal the same one: applied once, answered every time.

    ``floor`` says that the client will never again ask for a ``seq`` below it.
    """

    client: str
    seq: int
    floor: int


class ReadRequester(NamedTuple):
    """A member that asks a leader how far it must be, and the term that it was in when it asked.

    Had another one been elected before, with this member's vote, that term would be a later one.
    """

    member: str
    term: int


class ApplyResult(msgspec.Struct, frozen=True):
    """A committed proposal: its Raft index and what the state machine answered."""

    index: int
    value: bytes


class Leadership(msgspec.Struct, frozen=True):
    """Who leads, as this member knows it. ``leader`` is None while there is none."""

    term: int
    leader: str | None
    is_leader: bool


class MemberStatus(msgspec.Struct, frozen=True):
    """One member as the local one sees it.

    ``lag`` (entries), ``reachable`` and ``answers`` (this leader, a moment ago) mean something on a
    leader only. ``dialable`` is False for one that takes part though the local member cannot dial
    it; for that itself, though a majority cannot. ``answered_at`` is when the leader sent the
    latest message that the member answered. ``committed``: this configuration will stay.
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
    """What a member did and where it is. Counters since its start; sizes in bytes.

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
    log_segments: int = 0
    log_written: int = 0
    snapshot_index: int = 0
    waiting: int = 0


class StateMachine(Protocol):
    """What consensus drives. Every method is deterministic and total; an exception is a bug.

    It stops the member, as a lack of memory does: nothing is skipped.
    """

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply one committed command and return its answer. Raises Damaged if it is not read."""
        ...

    def snapshot(self) -> Callable[[], bytes]:
        """Freeze the state now (cheap: a shallow copy); the result encodes it, in a thread."""
        ...

    def load(self, state: bytes) -> None:
        """Replace the whole state by a dumped one."""
        ...


class Consensus(Protocol):
    """A running Raft member."""

    @property
    def leadership(self) -> Leadership:
        """What is known now, without asking anybody."""
        ...

    @property
    def applied(self) -> int:
        """Index of the last entry applied here."""
        ...

    def watch_leadership(self) -> AsyncGenerator[Leadership, None]:
        """Yield the present leadership, then each change; intermediate ones may be skipped."""
        ...

    def while_led_by(self, leader: str) -> AbstractContextManager[None]:
        """Cancel what is inside, and go on behind it, once another member leads, or none."""
        ...

    async def propose(self, command: bytes, *, ident: ProposalId | None = None) -> ApplyResult:
        """Commit ``command`` once and return the state machine's answer.

        Raises NotLeader, OutcomeUnknown, or DiskFailed.
        """
        ...

    async def read_index(self, witness: ReadRequester | None = None) -> int:
        """Index such that a replica that applied it is as fresh as now (ReadIndex, Raft §6.4).

        Now is when ``witness`` asked, if there is one. Leader only; raises NotLeader.
        """
        ...

    async def wait_applied(self, index: int) -> None:
        """Wait until this replica has applied ``index``."""
        ...

    def members(self) -> list[MemberStatus]:
        """Return the configuration in force, learners included."""
        ...

    def has_lease(self) -> bool:
        """Whether this member leads, and may answer a read without asking the others."""
        ...

    def is_dialable(self) -> bool:
        """False if this member votes, and the others cannot dial it."""
        ...

    def has_quorum_contact(self) -> bool:
        """Whether a majority answers this leader now, and can dial it."""
        ...

    def statistics(self) -> RaftStatistics:
        """Return counters and sizes."""
        ...

    def regressed_members(self) -> list[str]:
        """Members that lost what they had acknowledged: they never catch up and must join anew.

        Known on a leader only.
        """
        ...

    async def add_member(self, member: str) -> None:
        """Add a learner, let it catch up, make it a voter. Leader only; one change at a time."""
        ...

    async def remove_member(self, member: str) -> None:
        """Remove a voter or learner; a leader that removes itself hands over first."""
        ...

    async def transfer_leadership(self, target: str | None = None) -> None:
        """Let ``target`` (or the member that is most up to date) take over."""
        ...


# --- settings -----------------------------------------------------------------------------------


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Times in seconds, sizes in bytes. Every member of a cluster should have the same."""

    #: A member that heard no leader for between ``election_min`` and ``election_max`` asks whether
    #: it may campaign. The minimum must be several heartbeats; the spread must exceed a round trip.
    election_min: float = 0.76
    election_max: float = 1.05
    #: A leader that no majority answered for this long steps down. At most ``election_max``: longer
    #: would leave two leaders side by side.
    leader_timeout: float = 1.05
    #: How often an idle leader says that it is there: nearly all that it costs then, on every
    #: manager. A third of ``election_min`` or less. TCP loses none, but stalls delay them.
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
        """Return what is wrong with these settings."""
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
