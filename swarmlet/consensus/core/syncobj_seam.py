"""Adapts PySyncObj 0.3.17 to run without threads, sockets, clock, randomness, pickle, or files.

Two attributes of its module are replaced, and private methods are overridden by their mangled
names; that is why the version is pinned exactly. The library still provides terms and states, the
election, the commit rule, and a follower's append.
"""

from abc import abstractmethod
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from swarmlet.consensus.core.wal import Wal
from swarmlet.consensus.interface import RaftSettings
from swarmlet.runtime.clock import Rng

T = TypeVar("T")

FOLLOWER: Final = 0
LEADER: Final = 2

#: A message of PySyncObj's own: a dict with a "type".
RawMessage = dict[str, Any]


#: The prefix of the library's private names after name mangling.
_PRIVATE: Final = "_SyncObj__"


class _FrozenTime:
    """The library's clock: returns the time that was set before the call into the library."""

    now: float = 0.0

    def __call__(self) -> float:
        return self.now


_TIME: Final = _FrozenTime()


class _NoPickle:
    """Replaces the library's pickle module, and fails if any remaining code path uses it."""

    @staticmethod
    def dumps(*_: object) -> bytes:
        raise AssertionError("nothing is ever pickled")

    @staticmethod
    def loads(*_: object) -> object:
        raise AssertionError("nothing is ever unpickled")


class _NoPoller:
    def poll(self, timeout: float) -> None:
        pass


pysyncobj.syncobj.monotonicTime = _TIME
pysyncobj.syncobj.pickle = _NoPickle


class RaftPeer(int, Node):  # type: ignore[misc]  # the library has no types
    """A Raft member's name, stored as an integer (the name's bytes) for comparing and hashing.

    Sets of integers iterate in the same order in every process, and are faster to search.
    """

    id: str = ""

    def __new__(cls, name: str) -> Self:
        return int.__new__(cls, int.from_bytes(name.encode()))

    def __init__(self, name: str) -> None:
        object.__setattr__(self, "id", name)

    __repr__ = Node.__str__


class _CoreTransport(Transport):  # type: ignore[misc]  # the library has no types
    """Hands every message the library sends to the core."""

    def __init__(self) -> None:
        super().__init__(None, None, None)
        self.core: SyncObjAdapter | None = None

    def send(self, node: RaftPeer, message: RawMessage) -> bool:
        """Pass a message to the core; drop it while the core is still being constructed."""
        if self.core is not None:
            self.core.emit_raw(node, message)
        return True


class PrivateAttribute(property, Generic[T]):
    """A typed property that exposes a private (name-mangled) attribute of PySyncObj.

    It is None until PySyncObj's constructor, which reads all of dir(self), has set it.
    """

    def __init__(self, name: str) -> None:
        key = self._key = f"{_PRIVATE}{name}"
        super().__init__(attrgetter(key), lambda instance, value: setattr(instance, key, value))

    def __set_name__(self, owner: type, name: str) -> None:
        setattr(owner, self._key, None)

    if TYPE_CHECKING:

        def __get__(self, instance: object, owner: type | None = None) -> T: ...  # type: ignore[override]
        def __set__(self, instance: object, value: T) -> None: ...


class SyncObjAdapter(SyncObj):  # type: ignore[misc]  # the library has no types
    """The base of :class:`RaftCore`: PySyncObj without I/O, given its messages and the time."""

    role: PrivateAttribute[int] = PrivateAttribute("raftState")
    term: PrivateAttribute[int] = PrivateAttribute("raftCurrentTerm")
    leader_peer: PrivateAttribute[RaftPeer | None] = PrivateAttribute("raftLeader")
    commit: PrivateAttribute[int] = PrivateAttribute("raftCommitIndex")
    applied_index: PrivateAttribute[int] = PrivateAttribute("raftLastApplied")
    deadline: PrivateAttribute[float] = PrivateAttribute("raftElectionDeadline")
    heartbeat_due: PrivateAttribute[float] = PrivateAttribute("newAppendEntriesTime")
    no_op_index: PrivateAttribute[int | None] = PrivateAttribute("noopIDx")
    voters: PrivateAttribute[set[RaftPeer]] = PrivateAttribute("otherNodes")
    learners: PrivateAttribute[set[RaftPeer]] = PrivateAttribute("readonlyNodes")
    reachable: PrivateAttribute[set[RaftPeer]] = PrivateAttribute("connectedNodes")
    next_index: PrivateAttribute[dict[RaftPeer, int]] = PrivateAttribute("raftNextIndex")
    match_index: PrivateAttribute[dict[RaftPeer, int]] = PrivateAttribute("raftMatchIndex")
    last_answer: PrivateAttribute[dict[RaftPeer, float]] = PrivateAttribute("lastResponseTime")
    _raft_log: PrivateAttribute[Wal] = PrivateAttribute("raftLog")
    _voted_for: PrivateAttribute[str | None] = PrivateAttribute("votedForNodeId")
    _load_dump: PrivateAttribute[bool] = PrivateAttribute("needLoadDumpFile")

    def __init__(
        self, own_id: str, *, wal: Wal, settings: RaftSettings, rng: Rng, now: float
    ) -> None:
        self.wal = wal
        self.settings = settings
        self._rng = rng
        _TIME.now = now
        transport = _CoreTransport()
        super().__init__(
            RaftPeer(own_id), [], conf=_library_settings(settings), transport=transport
        )
        self._poller = _NoPoller()
        self._raft_log = wal
        self._load_dump = False
        # The term is at least that of the last entry, also if the record of the vote came later.
        self.term = max(wal.term, wal.last_term)
        self._voted_for = wal.vote if wal.term == self.term else None
        self.commit = self.applied_index = wal.first
        transport.core = self

    @staticmethod
    def set_time(now: float) -> None:
        _TIME.now = now

    @property
    def now(self) -> float:
        return _TIME.now

    @abstractmethod
    def emit_raw(self, peer: RaftPeer, raw: RawMessage) -> None:
        """Translate one message of the library and queue it."""

    @abstractmethod
    def apply_committed(self) -> None:
        """Apply committed entries to the state machine."""

    @abstractmethod
    def replicate_all(self) -> None:
        """Send entries, snapshots or heartbeats to all voters and learners."""

    def hand_to_library(self, peer: RaftPeer, raw: RawMessage) -> None:
        """Pass a message that the core has validated to the library."""
        getattr(self, _PRIVATE + "onMessageReceived")(peer, raw)

    def tick_library(self) -> None:
        """Let the library run its due elections, commits, step-down, apply and replication."""
        self.doTick(0)

    def become_follower(self, term: int) -> None:
        """Adopt a newer term, and become a follower without a known leader."""
        getattr(self, _PRIVATE + "setCurrentTerm")(term, None)
        getattr(self, _PRIVATE + "setState")(FOLLOWER)
        self.leader_peer = None
        self.deadline = self.now + self.election_timeout()

    def election_timeout(self) -> float:
        spread = self.settings.election_max - self.settings.election_min
        return self.settings.election_min + spread * self._rng.random()

    # -- overridden by mangled name: the library calls these

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        return self.election_timeout()

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        self.apply_committed()
        return False

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self.replicate_all()

    def _SyncObj__parseChangeClusterRequest(self, command: bytes) -> None:  # noqa: N802
        """Hide membership entries: the newest configuration in the log counts, see RaftCore."""

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Do nothing: proposals do not pass the library's queue, see RaftCore."""

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Do nothing: snapshots are taken off the loop, see RaftCore."""


def _library_settings(settings: RaftSettings) -> SyncObjConf:
    return SyncObjConf(
        autoTick=False,
        dynamicMembershipChange=True,
        commandsWaitLeader=False,
        commandsQueueSize=0,
        useFork=False,
        appendEntriesUseBatch=True,
        pollerType="select",
        appendEntriesPeriod=settings.heartbeat,
        raftMinTimeout=settings.election_min,
        raftMaxTimeout=settings.election_max,
        leaderFallbackTimeout=settings.leader_timeout,
        connectionTimeout=3.0,
    )
