"""Measure swarmlet: a table of figures on stdout, progress on stderr.

Most figures need root: they are measured on a playground of three managers and two workers, each
with its own Docker Engine, which is made for this run and goes away with it. A target such as
"≤ 5 × 1.20 ms" is a multiple of the time that a fixed piece of Python takes in this run.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

import msgspec
from scripts.benchmarks import (
    beginnings,
    changed_line,
    compose_restart,
    compose_size,
    distribution,
    footprint,
    losses,
    net,
    policies,
    releases,
    routes,
    runs,
    sleep,
    steady,
    web,
)
from scripts.benchmarks.figures import Figure, table
from scripts.benchmarks.lab import Lab, say
from swarmlet.errors import SwarmletError

EXAMPLE = """examples:
  sudo scripts/bench compare                     (beside the last release; see its --help)
  sudo scripts/bench peers                       (beside Docker Swarm and Nomad; see its --help)
  sudo scripts/bench net                         (net, net-policies, net-services and net-plan)
  sudo scripts/bench lost-leader lost-worker
  sudo scripts/bench --trials 3 --json figures.json
  scripts/bench raft scheduler tui               (these need no root)
  sudo scripts/bench soak                        (an hour of deployments; it has its own --help)
  sudo scripts/bench hollow                      (large clusters; it has its own --help)
  sudo scripts/bench planned                     (databases under planned work; see its --help)
  sudo scripts/bench postgres                    (a database under faults; see its --help)
"""


class Bench(msgspec.Struct, frozen=True):
    """A benchmark: its function, its default number of trials, and the setup that it needs."""

    name: str
    measure: Callable[..., list[Figure]]
    trials: int
    on: Literal["cluster", "hosts", "namespace", "nothing", "options"] = "cluster"

    @property
    def needs_root(self) -> bool:
        """Whether the benchmark creates playground hosts or a network namespace."""
        return self.on != "nothing"


def _late(module: str, function: str) -> Callable[[int], list[Figure]]:
    """Return a benchmark that is imported when it runs, because it needs the tests' packages."""

    def measure(trials: int) -> list[Figure]:
        return getattr(import_module(f"{__package__}.{module}"), function)(trials)

    return measure


BENCHES = (
    Bench("raft", steady.raft, 1, "nothing"),
    Bench("scheduler", steady.scheduler, 5, "nothing"),
    Bench("tui", _late("dashboard", "measure"), 5, "nothing"),
    Bench("compose-size", compose_size.measure, 3, "nothing"),
    Bench("form", beginnings.forming, 5, "hosts"),
    Bench("images", distribution.measure, 3, "options"),  # it makes hosts as the options say
    Bench("changed-line", changed_line.measure, 5, "options"),
    Bench(
        "volumes", _late("volumes", "pauses"), 5, "namespace"
    ),  # it makes hosts on each file system
    Bench("recovery", _late("recovery", "measure"), 3, "namespace"),
    Bench("rehearsal", _late("rehearsal", "measure"), 3, "namespace"),
    Bench("return-point", _late("return_point", "measure"), 3, "namespace"),
    Bench("backup-checks", _late("backup_checks", "measure"), 1, "nothing"),
    Bench("log-cost", _late("log_cost", "measure"), 1, "nothing"),
    Bench("way-in", _late("way_in", "measure"), 3, "namespace"),
    Bench("small-hosts", footprint.small_hosts, 1, "namespace"),
    Bench("idle-disk", footprint.idle_disk, 1),
    Bench("autoscaler", steady.autoscaler, 3),
    Bench("wake", sleep.wake, 5),
    Bench("net", net.traffic, 24),
    Bench("net-policies", policies.traffic, 16),
    Bench("net-services", net.services, 10),
    Bench("net-plan", steady.forwarding, 5, "namespace"),
    Bench("routes-requests", routes.requests, 12),
    Bench("routes-transfers", routes.transfers, 6),
    Bench("routes-changes", routes.changes, 10),
    Bench("web", web.measure, 5),
    Bench("compose-restart", compose_restart.measure, 5),
    Bench("rollback", releases.rollback, 5),
    Bench("container-killed", losses.container_killed, 5),
    Bench("lost-worker", losses.lost_worker, 6),
    Bench("quorum-back", losses.quorum_back, 6),
    Bench("lost-leader", losses.lost_leader, 20),
)


def _means(word: str, bench: Bench) -> bool:
    """Whether a word names a bench, or a family of them (``net`` for ``net-plan`` too)."""
    return bench.name == word or bench.name.startswith(f"{word}-")


class Run:
    """Runs benchmarks in turn. They share one cluster, which is replaced after a failure."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._trials = options.trials
        self.figures: list[Figure] = []
        self.failed: list[str] = []

    def all(self, benches: Sequence[Bench]) -> None:
        """Run the benchmarks. A failure is reported and does not stop the others."""
        clustered = [bench for bench in benches if bench.on == "cluster"]
        for bench in benches:
            if bench.on in {"nothing", "namespace"}:
                self._one(bench)
            elif bench.on == "options":
                self._one(bench, self._options)
            elif bench.on == "hosts":
                with Lab.up(init=False) as lab:
                    self._one(bench, lab)
        while clustered:
            with Lab.up() as lab:
                while clustered and self._one(clustered.pop(0), lab):
                    pass

    def _one(self, bench: Bench, *lab: Lab | argparse.Namespace) -> bool:
        trials = self._trials or bench.trials
        say(f" · {bench.name}, {trials} times, load {os.getloadavg()[0]:.1f}")
        try:
            self.figures += bench.measure(*lab, trials)
        except (SwarmletError, OSError, subprocess.SubprocessError) as exc:
            say(f" ✗ {bench.name}: {exc}")
            self.failed.append(bench.name)
            return False
        except ModuleNotFoundError as exc:
            say(f" ✗ {bench.name}: needs the Python package {exc.name}: run scripts/install --dev")
            self.failed.append(bench.name)
            return False
        return True


def main() -> int:
    """Return 1 if something could not be measured; a target that is missed is no failure."""
    names = [bench.name for bench in BENCHES]
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description=__doc__,
        epilog=EXAMPLE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"what: {', '.join(names)}")
    parser.add_argument(
        "--trials", type=runs.positive, help="how often, instead of each one's own number"
    )
    parser.add_argument(
        "--json", type=runs.result_file, metavar="FILE", help="also write all values to FILE"
    )
    distribution.add_options(parser)
    options = parser.parse_args()
    if unknown := [name for name in options.names if not any(map(partial(_means, name), BENCHES))]:
        parser.error(f"no figures are called {', '.join(unknown)}; there are {', '.join(names)}")
    wanted = options.names or names
    benches = [bench for bench in BENCHES if any(_means(name, bench) for name in wanted)]
    if any(bench.needs_root for bench in benches):
        runs.require_playground()
    runs.exit_on_signals()
    before = runs.machine()
    run = Run(options)
    with ExitStack() as stack:
        stack.callback(report, run, before, options.json)
        try:
            run.all(benches)
        except SwarmletError as exc:
            say(f"error: {exc.message}\n  fix:  {exc.advice}")
            return exc.exit_status
    return 1 if run.failed else 0


def report(run: Run, before: dict[str, Any], target: Path | None) -> None:
    """Print what was measured so far, also when the run was cut short."""
    now = runs.machine()["load"]
    print("{cpu}, {cores} cores, Linux {kernel}, Python {python}".format(**before))
    print(f"load {before['load']} at the start, {now} at the end\n")
    print(table(run.figures))
    if run.failed:
        print(f"\nnot measured, see above: {', '.join(run.failed)}")
    if target is not None:
        results = {"machine": before | {"load_at_end": now}, "failed": run.failed}
        results["figures"] = [figure.as_json() for figure in run.figures]
        target.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    sys.exit(main())
