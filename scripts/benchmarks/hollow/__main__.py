"""Measure large clusters: three real managers, and hollow nodes that run no containers.

Hollow nodes join and hold their sessions with the daemon's own code. All of them share one process.
Costs and stalls are processor time of the leader. It needs root, and no Docker Engine.
"""

import argparse
import os
import re
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace
from scripts.benchmarks.__main__ import Run, report
from scripts.benchmarks.hollow.cluster import ClusterSize, HollowCluster
from scripts.benchmarks.hollow.scenarios import JOIN, SCENARIOS, START, HollowScenario
from scripts.benchmarks.lab import say
from scripts.benchmarks.runs import exit_on_signals, machine, result_file
from swarmlet.errors import SwarmletError

MAX_NODES = 4000

EXAMPLES = """examples:
  sudo scripts/bench hollow
  sudo scripts/bench hollow stacks
  sudo scripts/bench hollow failover --size 200x4000 --overlay
  sudo scripts/bench hollow update --size 100x2000 --profile profiles
"""


def parse_size(text: str) -> ClusterSize:
    """Read NODESxTASKS."""
    match = re.fullmatch(r"([1-9]\d*)x([1-9]\d*)", text)
    if match is None or int(match[1]) > MAX_NODES:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a size; give 1 to {MAX_NODES} nodes and their tasks, as in 500x10000"
        )
    return ClusterSize(int(match[1]), int(match[2]))


def plan(
    names: Sequence[str], sizes: Sequence[ClusterSize]
) -> dict[tuple[ClusterSize, str], list[HollowScenario]]:
    """The scenarios of each cluster in their order, with those that they build on."""
    clusters: dict[tuple[ClusterSize, str], list[HollowScenario]] = {}
    for scenario in SCENARIOS:
        if names and scenario.name not in names:
            continue
        for size in sizes or scenario.sizes:
            steps = clusters.setdefault((size, scenario.group), [JOIN] if scenario.joined else [])
            for step in (START, scenario) if scenario.started else (scenario,):
                if step not in steps:
                    steps.append(step)
    return dict(sorted(clusters.items()))


def _parser() -> argparse.ArgumentParser:
    lines = ["scenarios, with their sizes (join and start also run where others need them):"]
    for scenario in SCENARIOS:
        summary = getattr(scenario.measure, "func", scenario.measure).__doc__
        lines.append(f"  {scenario.name:12} {summary} ({', '.join(map(str, scenario.sizes))})")
    parser = argparse.ArgumentParser(
        prog="scripts/bench hollow",
        description=__doc__,
        epilog="\n".join([*lines, "", EXAMPLES]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="SCENARIO", help="what to measure (default: all)")
    add("--size", type=parse_size, action="append", metavar="NODESxTASKS", help="use this size")
    add("--overlay", action="store_true", help="put the service of start in an overlay network")
    add("--publish", action="store_true", help="give the service of start a published port")
    add("--profile", type=Path, metavar="DIR", help="write profiles of the leader and logs to DIR")
    add("--json", type=result_file, metavar="FILE", help="also write all values to FILE")
    return parser


def _measure(run: Run, options: argparse.Namespace) -> None:
    for (size, group), steps in plan(options.names, options.size or ()).items():
        say(f" · {size}: {', '.join(step.name for step in steps)}, load {os.getloadavg()[0]:.1f}")
        pending = [f"{size} {step.name}" for step in steps]
        try:
            with HollowCluster.up(
                options.profile and options.profile / f"{size}-{group}"
            ) as cluster:
                for step in steps:
                    cluster.settle()
                    measure = step.measure
                    if step is START:
                        measure = partial(measure, overlay=options.overlay, publish=options.publish)
                    figures = list(measure(cluster, size))
                    label = pending.pop(0)
                    if step.group == group:
                        run.figures += [replace(f, name=f"{label}: {f.name}") for f in figures]
        except (SwarmletError, OSError) as exc:
            say(f" ✗ {size}: {exc}")
            run.failed += pending


def main() -> int:
    """Return 1 if something could not be measured; a target that is missed is no failure."""
    parser = _parser()
    options = parser.parse_args()
    names = [scenario.name for scenario in SCENARIOS]
    if unknown := [name for name in options.names if name not in names]:
        parser.error(f"no scenario is called {', '.join(unknown)}; there are {', '.join(names)}")
    if os.geteuid() != 0:
        parser.error("network namespaces need root; run it with sudo")
    exit_on_signals()
    before, run = machine(), Run(argparse.Namespace(trials=None))
    try:
        _measure(run, options)
    finally:
        report(run, before, options.json)
    return 1 if run.failed else 0


if __name__ == "__main__":
    sys.exit(main())
