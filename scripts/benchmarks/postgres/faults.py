"""Random faults under a database's clients, one at a time. A seed repeats the choices."""

import itertools
import random
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from scripts.benchmarks.lab import TooLate, say, until
from scripts.benchmarks.postgres.commits import longest_wait
from scripts.benchmarks.postgres.database import Database, Roles
from tests.e2e.chaos import faults
from tests.e2e.chaos.monkey import Broken
from tests.e2e.cluster import Cluster

#: Each kind of fault, and the roles of the hosts that it may hit.
KINDS: Final = {
    "power-cut": Roles._fields,
    "one-way-cut": Roles._fields,
    "one-way-link": ("database", "copy"),
    "stall": Roles._fields,
    "drain": ("database", "copy"),
    "daemon-restart": Roles._fields,
}

#: The share of the faults that are mended whatever the cluster does, so in the midst of its
#: reaction. The others last until the clients write again.
BRIEF: Final = 1 / 3

#: The range of seconds for which a fault lasts at least.
SECONDS: Final = (1.0, 8.0)

#: Seconds after which a fault is mended although the clients still wait.
LONGEST: Final = 60.0


class Fault(NamedTuple):
    """A planned fault. ``seed`` makes its further choices."""

    kind: str
    role: str
    is_brief: bool
    seed: int

    @property
    def forces_failover(self) -> bool:
        """Whether the database's node stays off until the clients write again."""
        return (self.kind, self.role) == ("power-cut", "database") and not self.is_brief


class Outcome(NamedTuple):
    """``wait``: the longest time without a commit, for a client at a host that was not hit."""

    fault: Fault
    wait: float
    #: False if the fault had to be mended before the clients wrote again.
    has_recovered_alone: bool


def plan(seed: int, count: int, kinds: Collection[str] = KINDS) -> list[Fault]:
    """Choose faults. Each kind hits each of its roles once before any is repeated."""
    chance = random.Random(seed)
    pairs = [(kind, role) for kind in kinds for role in KINDS[kind]]

    def endless() -> Iterator[Fault]:
        while True:
            for kind, role in chance.sample(pairs, len(pairs)):
                yield Fault(kind, role, chance.random() < BRIEF, chance.getrandbits(32))

    return list(itertools.islice(endless(), count))


def suffer(database: Database, fault: Fault) -> Outcome:
    """Inject a fault and mend it, wait until all is well again, and look for lost commits."""
    cluster, clients = database.cluster, database.clients
    chance = random.Random(fault.seed)
    before = database.wait_protected()
    host = getattr(before, fault.role)
    began = time.monotonic()
    broken = _inject(cluster, fault, before, chance)
    spared = set(cluster.hosts) - set(broken.silenced or [host])
    time.sleep(chance.uniform(*SECONDS))
    has_recovered_alone = fault.is_brief or _are_served(database, spared)
    assert broken.undo is not None
    broken.undo()
    after = database.wait_protected()
    if not _are_served(database, set(cluster.hosts)):
        raise TooLate(f"not all clients write after the end of {fault}\n{database.describe()}")
    ended = time.monotonic()
    clients.check()
    commits = clients.commits.copy()
    wait = max(longest_wait((c for c in commits if c.entry == h), began, ended) for h in spared)
    what = " ".join(filter(None, ("brief" if fault.is_brief else "", fault.kind, broken.what)))
    say(
        f"   {time.strftime('%X')} {what}, {fault.role} {host}: wait {wait:.1f} s, "
        f"protected after {ended - began:.0f} s, {len(clients.lost)} of {len(commits)} lost; "
        f"database, copy, leader: {' '.join(before)} → {' '.join(after)}"
    )
    return Outcome(fault, wait, has_recovered_alone)


def _are_served(database: Database, hosts: set[str]) -> bool:
    """Wait for a new commit of each of these hosts' clients; False after ``LONGEST`` seconds."""
    served = partial(database.clients.served_since, time.monotonic())
    with suppress(TooLate):
        return until(lambda: hosts <= served(), "clients write", poll=0.1, patience=LONGEST)
    return False


def _inject(cluster: Cluster, fault: Fault, roles: Roles, chance: random.Random) -> Broken:
    host: str = getattr(roles, fault.role)
    match fault.kind:
        case "power-cut":
            return faults.kill(cluster, host, chance)
        case "stall":
            return faults.freeze(cluster, host, chance)
        case "daemon-restart":
            stop = chance.choice((faults.stop_daemon, faults.kill_daemon))
            return stop(cluster, host, chance)._replace(what=f"({stop.__name__})")
        case "drain":
            cluster.swarmlet(roles.leader, "node", "drain", host)
            return Broken("", partial(_activate_when_drained, cluster, host))
        case "one-way-cut":
            return _cut_one_way(cluster, host, set(cluster.hosts) - {host}, chance)
        case _:
            pair = {roles.database, roles.copy}
            return _cut_one_way(cluster, host, pair - {host}, chance)._replace(silenced=pair)


def _activate_when_drained(cluster: Cluster, host: str) -> None:
    cluster.swarmlet(host, "node", "drain", "--wait", host)
    cluster.swarmlet(host, "node", "activate", host)


def _cut_one_way(cluster: Cluster, host: str, others: set[str], chance: random.Random) -> Broken:
    """Drop a host's packets from or to other hosts. Its client still reaches it."""
    hook, field, word = chance.choice((("input", "saddr", "from"), ("output", "daddr", "to")))
    addresses = ", ".join(map(cluster.address, sorted(others)))
    undo = faults.refuse(cluster, host, "one-way", hook, f"ip {field} {{ {addresses} }} drop")
    return Broken(f"{word} {' and '.join(sorted(others))}", undo)
