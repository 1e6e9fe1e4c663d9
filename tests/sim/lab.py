"""A cluster of Raft cores in which the test controls every message and clock tick."""

import random
from collections import defaultdict, deque
from collections.abc import Callable

import msgpack
from swarmlet.consensus.core.entries import Proposal
from swarmlet.consensus.core.messages import RaftMessage
from swarmlet.consensus.core.raft import OutgoingMessage, RaftCore, Ready
from swarmlet.consensus.interface import RaftSettings

from tests.sim.raft import KEY, Ledger, Registers, SimDisk, WatchedCore, command

#: Settings with which twenty entries cause a snapshot, which replaces them in the log.
SMALL = RaftSettings(snapshot_entries=20, retain_entries=1)


class Lab:
    """Raft members named by letters, whose messages wait in queues until they are delivered.

    Each round is checked as in the simulation: one leader a term, a new leader has all that is
    committed, and all members apply the same entries.
    """

    def __init__(self, ids: str, *, settings: RaftSettings | None = None) -> None:
        self.now = 1000.0
        self.ids = ids
        self.settings = settings or RaftSettings()
        self.cores: dict[str, RaftCore] = {}
        self.registers: dict[str, Registers] = {}
        self.disks = {i: SimDisk(random.Random(i)) for i in ids}
        self.queues: dict[tuple[str, str], deque[RaftMessage]] = defaultdict(deque)
        self.cut: set[tuple[str, str]] = set()
        #: The answers that clients got, in their order. A write's answer is its value.
        self.answers: list[int] = []
        self._ledger: Ledger | None = Ledger()
        self._seq = 0
        for i in ids:
            self.start(i, bootstrap=ids)

    def start(self, i: str, *, bootstrap: str | None = None, alone=False, **options) -> RaftCore:
        """Start or restart a member from its disk."""
        self.registers[i] = Registers()
        self.disks[i].operations_left = None
        core = self.cores[i] = WatchedCore(
            i,
            bootstrap=bootstrap,
            alone=alone,
            disk=self.disks[i],
            key=KEY,
            machine=self.registers[i],
            settings=self.settings,
            rng=random.Random(i),
            now=self.now,
            **options,
        )
        if alone:
            self._ledger = None  # a forced new cluster may differ from the old one
        core.ledger, core.registers = self._ledger or Ledger(), self.registers[i]
        for other in self.cores:
            core.set_streams(other, dials=True, dialled=True)
            self.cores[other].set_streams(i, dials=True, dialled=True)
        return core

    def join(self, i: str) -> RaftCore:
        """Start a member that is not in the configuration."""
        self.disks[i] = SimDisk(random.Random(i))
        return self.start(i)

    def round(self, i: str) -> Ready:
        """Run one round of a member, including its disk writes and its snapshot."""
        done = self.cores[i].round(self.now)
        if self._ledger and self.cores[i].is_leader:
            self._ledger.note_leader(self.cores[i])
        self.post(i, done.now)
        for job in done.jobs:
            job()
        self.post(i, done.later)
        if done.background is not None:
            self.cores[i].snapshot_taken(done.background())
        for applied in done.applied:
            self.answers += [msgpack.unpackb(a.value) for a in applied.answers if a.ok]
        return done

    def post(self, i: str, messages: list[OutgoingMessage]) -> None:
        for to, message in messages:
            self.queues[i, to].append(message)

    def flow(self, a: str, b: str, count: int = 1 << 30) -> None:
        """Deliver the queued messages from ``a`` to ``b``, then run a round of ``b``."""
        queue = self.queues[a, b]
        for _ in range(min(count, len(queue))):
            message = queue.popleft()
            if (a, b) not in self.cut and b in self.cores:
                self.cores[b].deliver(a, message, self.now)
        if b in self.cores:
            self.round(b)

    def settle(self, among: str = "", *, limit: int = 200) -> int:
        """Deliver messages, ``among`` some or all, until none waits; return the exchanges."""
        for turn in range(limit):
            waiting = [
                (a, b)
                for (a, b), queue in self.queues.items()
                if queue and (not among or (a in among and b in among))
            ]
            if not waiting:
                return turn
            for a, b in waiting:
                self.flow(a, b)
        return limit

    def beat(self, times: int = 1, *, ids: str | None = None, among: str = "") -> None:
        """Advance time by heartbeats, running the members and delivering their messages."""
        for _ in range(times):
            self.now += self.settings.heartbeat + 0.01
            for i in ids or self.cores:
                self.round(i)
            self.settle(among)

    def elect(self, i: str) -> RaftCore:
        """Make a member the leader, as by a leadership transfer."""
        self.campaign(i)
        self.settle()
        self.beat(2)
        return self.cores[i]

    def wins(self, i: str, *, asking: str) -> bool:
        """Whether a member wins one of two elections in which it reaches only these members.

        Earlier messages are lost. Those that it sends as the leader stay in the queues.
        """
        for _ in range(2):  # the others may have voted in its next term
            self.queues.clear()
            self.campaign(i)
            for voter in asking:
                self.flow(i, voter)
                self.flow(voter, i)
            if self.cores[i].is_leader:
                return True
        return False

    def campaign(self, i: str) -> None:
        """Begin an election without a pre-vote, in which a living leader is no obstacle."""
        core = self.cores[i]
        core._may_campaign, core._transfer_term, core.deadline = True, core.term + 1, -1.0
        self.round(i)

    def put(self, i: str, value: int, *, key: str = "k") -> None:
        """Submit a write; the next round appends it."""
        self._seq += 1
        proposal = Proposal("lab", self._seq, self._seq, command(key, "write", value))
        self.cores[i].propose([proposal])

    def write(self, i: str, *values: int, among: str = "") -> None:
        """Append each value as an entry, and deliver the messages ``among`` some or all members."""
        for value in values:
            self.put(i, value)
            self.round(i)
            self.settle(among)

    def reconfigure(self, i: str, members: str, *, among: str = "") -> bool:
        """Ask a leader for this list of voters, and return whether it appends it."""
        self.cores[i].change_members(set(members))
        (entry,) = self.round(i).appended
        self.settle(among)
        return entry.index is not None

    def add_learner(self, leader: str, i: str) -> None:
        """Start a member on an empty disk, and let it catch up."""
        self.join(i)
        self.cores[leader].add_learner(i)
        self.beat(3)

    def stop(self, ids: str) -> None:
        """Turn members off. Their disks keep what was synced."""
        for i in ids:
            del self.cores[i]

    def leaders(self) -> str:
        """The members that consider themselves the leader."""
        return "".join(sorted(i for i, core in self.cores.items() if core.is_leader))

    def shown(self) -> set[int | None]:
        """The values that the running members have, None for one without any."""
        return {self.values(i).get("k") for i in self.cores}

    def isolate(self, ids: str) -> None:
        """Cut these members off from all others."""
        everyone = set(self.cores)
        self.cut |= {(a, b) for a in everyone for b in everyone if (a in ids) != (b in ids)}

    def values(self, i: str) -> dict[str, int]:
        return self.registers[i].values


def led(ids: str, *, settings: RaftSettings | None = None) -> Lab:
    """A cluster led by its first member, with one value written."""
    lab = Lab(ids, settings=settings)
    lab.elect(ids[0])
    lab.put(ids[0], 1)
    lab.beat(2)
    return lab


Damage = Callable[[], bool]
