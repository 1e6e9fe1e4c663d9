"""Measure PostgreSQL with `database: postgres` and `copies: 2`, on three managers.

patroni   the wait for Patroni's failover after a power cut, for comparison
pgbench   transactions a second, beside PostgreSQL with its own synchronous standby
faults    random faults, while a client at each host records every acknowledged commit

The exit status is 1 if a commit was lost, if two servers acknowledged at once, or if the cluster
did not recover. SWARMLET_TEST_LOGS=DIR keeps the logs of the hosts.
"""

import argparse
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from scripts.benchmarks import runs
from scripts.benchmarks.figures import Figure, at_least, at_most, ratio, table
from scripts.benchmarks.lab import say
from scripts.benchmarks.postgres import faults, peers
from scripts.benchmarks.postgres.clients import Clients, connection_string
from scripts.benchmarks.postgres.commits import by_replaced_servers
from scripts.benchmarks.postgres.database import PORT, Database, Image, prepare
from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import Playground
from tests.e2e.cluster import Cluster, diagnosed

PARTS: Final = ("patroni", "pgbench", "faults")

#: The target of the figures that decide the exit status.
NEVER: Final = at_most(0)

#: The seconds for which a power cut may keep commits waiting, by the role of its host.
LONGEST_WAITS: Final = {"database": 20, "copy": 10}


def measure(cluster: Cluster, options: argparse.Namespace) -> Iterator[Figure]:
    """Run the chosen parts. Patroni is first, since its power cuts would hit the database too."""
    parts = options.only or PARTS
    image = prepare(cluster, options.image)
    if "patroni" in parts:
        waits, clients = peers.patroni_failovers(cluster, options.trials)
        yield Figure("Patroni: power cut of the primary → clients write", "s", tuple(waits))
        yield Figure("Patroni: lost", "commits", (len(clients.lost),))
    if set(parts) == {"patroni"}:
        return
    database = Database(cluster, image)
    if "pgbench" in parts:
        yield from _throughput(database, image, options.trials)
    if "faults" in parts:
        planned = faults.plan(options.seed, options.faults, options.kind or faults.KINDS)
        yield from _under_faults(database, planned)


def _throughput(database: Database, image: Image, trials: int) -> Iterator[Figure]:
    roles = database.wait_protected()
    protected = connection_string(database.cluster.address(roles.database), PORT)
    with peers.with_standby(database.cluster, image, roles) as peer:
        for target in (protected, peer):
            peers.pgbench(target, "--initialize", "--quiet", f"--scale={peers.SCALE}")
        for clients in (1, 8):
            rates: dict[str, list[float]] = {protected: [], peer: []}
            for trial in range(trials):
                # Neither always runs in the wake of the other's writes.
                for target in (peer, protected) if trial % 2 else (protected, peer):
                    rates[target].append(peers.transactions_per_second(target, clients))
                say(f"   {clients} clients: {rates[protected][-1]:.0f} : {rates[peer][-1]:.0f}")
            name = f"pgbench -c {clients}"
            yield Figure(f"{name}: with a copy", "1/s", tuple(rates[protected]))
            yield Figure(f"{name}: with a standby", "1/s", tuple(rates[peer]))
            yield ratio(f"{name}: copy : standby", rates[protected], rates[peer], at_least(0.9))


def _under_faults(database: Database, planned: Sequence[faults.Fault]) -> Iterator[Figure]:
    outcomes: list[faults.Outcome] = []
    with database.clients.writing():
        try:
            for fault in planned:
                outcomes.append(faults.suffer(database, fault))
        finally:
            yield from _waits(outcomes)
            yield from _totals(database.clients, len(outcomes))
    yield Figure("damaged", "rows", (database.clients.damaged_rows(),), NEVER)


def _waits(outcomes: Sequence[faults.Outcome]) -> Iterator[Figure]:
    for kind, roles in faults.KINDS.items():
        for role in roles:
            waits = [o.wait for o in outcomes if (o.fault.kind, o.fault.role) == (kind, role)]
            bound = LONGEST_WAITS.get(role) if kind == "power-cut" else None
            target = at_most(bound, worst=bound) if bound else None
            if waits:
                yield Figure(f"{kind}, {role}: longest wait", "s", tuple(waits), target)
    if waits := [outcome.wait for outcome in outcomes if outcome.fault.forces_failover]:
        yield Figure("lasting power cut of the database → clients write", "s", tuple(waits))


def _totals(clients: Clients, count: int) -> Iterator[Figure]:
    commits = clients.commits.copy()
    yield Figure("mended", "faults", (count,))
    yield Figure("acknowledged", "commits", (len(commits),))
    yield Figure("acknowledged by", "servers", (len({commit.server for commit in commits}),))
    yield Figure("lost", "commits", (len(clients.lost),), NEVER)
    yield Figure(
        "taken beside a newer server", "commits", (len(by_replaced_servers(commits)),), NEVER
    )


def main() -> int:
    """Return 1 unless all was measured and no promise about commits was broken."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench postgres",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", action="append", choices=PARTS, help="only these parts")
    parser.add_argument(
        "--image", type=Path, metavar="FILE", help="from `docker save`; default: Debian's package"
    )
    parser.add_argument("--faults", type=runs.positive, default=100, help="how many (default 100)")
    parser.add_argument("--kind", action="append", choices=faults.KINDS, help="only such faults")
    parser.add_argument("--seed", type=int, default=1, help="chooses the faults")
    parser.add_argument("--trials", type=runs.positive, default=5, help="of the two comparisons")
    options = parser.parse_args()
    if options.image and not options.image.is_file():
        parser.error(f"there is no file {options.image}")
    runs.require_playground()
    runs.exit_on_signals()
    before = runs.machine()
    figures: list[Figure] = []
    try:
        with (
            Playground.up(f"bench-{os.getpid()}", managers=3, workers=0) as playground,
            diagnosed(playground),
        ):
            figures.extend(measure(Cluster(playground), options))
    except (SwarmletError, AssertionError) as exc:  # the latter from a command of the cluster
        advice = exc.advice if isinstance(exc, SwarmletError) else ""
        say(f"error: {exc}" + (f"\n  fix:  {advice}" if advice else ""))
        return 1
    finally:
        print("{cpu}, {cores} cores, Linux {kernel}".format(**before))
        print(f"load {before['load']} at the start, {runs.machine()['load']} at the end\n")
        print(table(figures))
    return int(any(figure.target is NEVER and figure.verdict == "MISSED" for figure in figures))


if __name__ == "__main__":
    sys.exit(main())
