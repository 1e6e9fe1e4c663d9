"""Compare swarmlet with Docker Swarm and Nomad: a table on stdout, progress on stderr.

Each system has a playground of three managers and two workers. They take turns trial by trial,
while the others idle. It needs root and 8 GB of memory, and takes about 30 minutes on two cores.
"""

import argparse
import itertools
import json
import subprocess
import sys
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from scripts.benchmarks import runs
from scripts.benchmarks.figures import number
from scripts.benchmarks.lab import say
from scripts.benchmarks.peers import table
from scripts.benchmarks.peers.hosts import Hosts
from scripts.benchmarks.peers.nomad import Nomad
from scripts.benchmarks.peers.steps import STEPS, CannotRunHere, Trials
from scripts.benchmarks.peers.systems import DockerSwarm, Swarmlet, SwarmletOnPodman, System
from swarmlet.errors import SwarmletError

EXAMPLES: Final = """examples:
  sudo scripts/bench peers
  sudo scripts/bench peers writes command --peer nomad
  sudo scripts/bench peers idle --peer none --trials 2
  sudo scripts/bench peers --write docs/measured.md
"""

PEERS: Final[dict[str, type[System]]] = {
    "swarm": DockerSwarm,
    "nomad": Nomad,
    "podman": SwarmletOnPodman,
}

_FAILURES: Final = (SwarmletError, OSError, subprocess.SubprocessError, LookupError, ValueError)

_numbers = itertools.count(1)


class Comparison:
    """The clusters and samples of a run. A system whose step fails gets a new cluster."""

    def __init__(self, trials: int | None) -> None:
        self._trials = trials
        self._clusters: dict[type[System], tuple[System, ExitStack]] = {}
        self._unformed: set[type[System]] = set()
        self.samples: list[table.Sample] = []
        self.versions: dict[str, str] = {}
        self.failures: list[str] = []
        self.remarks: list[str] = []

    def run(self, steps: Sequence[str], kinds: Collection[type[System]]) -> None:
        """Measure these systems. Each has a cluster from its first step to its last."""
        try:
            for position, step in enumerate(steps):
                wanted = [kind for kind in STEPS[step].systems if kind in kinds]
                self._measure(step, [kind for kind in wanted if self._form(kind)])
                needed = {kind for later in steps[position + 1 :] for kind in STEPS[later].systems}
                self._take_down(self._clusters.keys() - needed)
        finally:
            self._take_down(set(self._clusters))

    def _form(self, kind: type[System]) -> bool:
        """Give a system a cluster, unless it has one or has failed to form one."""
        if kind in self._clusters or kind in self._unformed:
            return kind in self._clusters
        try:
            with ExitStack() as stack:
                kind.require_programs()
                system = kind(stack.enter_context(Hosts.up(str(next(_numbers)), kind.engine)))
                stack.enter_context(system.cluster())
                system.wait_healthy()
                self.versions[kind.name] = system.version()
                self._clusters[kind] = system, stack.pop_all()
        except _FAILURES as exc:
            self._unformed.add(kind)
            self._fail(kind.name, exc)
            return False
        say(f" ✓ formed a cluster of {kind.name} {self.versions[kind.name]}")
        return True

    def _take_down(self, kinds: Iterable[type[System]]) -> None:
        with ExitStack() as all_of_them:
            for kind in kinds:
                all_of_them.push(self._clusters.pop(kind)[1])

    def _measure(self, step: str, kinds: Sequence[type[System]]) -> None:
        """Take one trial of each system, then the next ones in the reverse order, and so on."""
        began, first = time.monotonic(), len(self.samples)
        count = self._trials or STEPS[step].trials
        turns = [(kind, STEPS[step].measure(self._clusters[kind][0], count)) for kind in kinds]
        while turns:
            turns = [turn for turn in turns if self._take_trial(step, *turn)][::-1]
        for (name, quantity), values in table.by_quantity(self.samples[first:]).items():
            say(f"   {quantity}, {name}: {' '.join(map(number, values))}")
        say(f" ✓ {step} took {time.monotonic() - began:.0f} s")

    def _take_trial(self, step: str, kind: type[System], trials: Trials) -> bool:
        """Keep the samples of a system's next trial; False if it has no further one."""
        try:
            samples = next(trials, None)
        except CannotRunHere as exc:
            self.remarks.append(f"{kind.name} is missing in `{step}`: {exc}.")
            return False
        except _FAILURES as exc:
            self._fail(f"{kind.name}, {step}", exc)
            self._take_down([kind])
            return False
        self.samples += samples or ()
        return samples is not None

    def _fail(self, what: str, error: Exception) -> None:
        advice = getattr(error, "advice", None) or getattr(error, "stderr", None)
        self.failures.append(f"{what}: {error}" + (f" ({advice})" if advice else ""))
        say(f" ✗ {self.failures[-1]}")

    def report(self, steps: Sequence[str]) -> str:
        """Return the table, and a line with the versions and the machine."""
        versions = "".join(f"{name} {version}, " for name, version in self.versions.items())
        caption = "three managers and two workers on one machine: {cpu}, {cores} cores."
        notes = " ".join([versions + caption.format(**runs.machine()), *self.remarks])
        return f"{table.table(table.by_quantity(self.samples), steps)}\n\n{notes}"


def parse_arguments() -> argparse.Namespace:
    """Parse and check the command line."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench peers",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("steps", nargs="*", metavar="LINE", help=f"only these: {', '.join(STEPS)}")
    add("--peer", action="append", choices=[*PEERS, "none"], help="only this peer")
    add(
        "--trials",
        type=runs.positive,
        help="trials of each system, instead of each line's own number",
    )
    add("--json", type=runs.result_file, metavar="FILE", help="also write all values to FILE")
    add("--write", type=Path, metavar="PAGE", help="replace the table in PAGE after a whole run")
    options = parser.parse_args()
    if unknown := [step for step in options.steps if step not in STEPS]:
        parser.error(f"no line is called {', '.join(unknown)}; there are {', '.join(STEPS)}")
    if options.write:
        if options.steps or options.peer:
            parser.error("--write needs a whole run: name no line and no peer")
        try:
            table.replace_table(options.write.read_text(), "")
        except (OSError, ValueError):
            parser.error(f"--write needs a page with the lines {table.BEGIN} and {table.END}")
    return options


def main() -> int:
    """Return 1 if something could not be measured."""
    options = parse_arguments()
    runs.require_playground()
    runs.exit_on_signals()
    steps = [step for step in STEPS if step in (options.steps or STEPS)]
    peers = [kind for name, kind in PEERS.items() if name in (options.peer or PEERS)]
    comparison = Comparison(options.trials)
    try:
        comparison.run(steps, [Swarmlet, *peers])
    finally:  # also when the run is interrupted
        print(comparison.report(steps))
        for failure in comparison.failures:
            print(f"not measured: {failure}")
        if options.json:
            samples = [sample._asdict() for sample in comparison.samples]
            results = {"machine": runs.machine(), "failed": comparison.failures, "samples": samples}
            options.json.write_text(json.dumps(results, indent=1) + "\n")
    if options.write and comparison.failures:
        say(f"{options.write} is unchanged, because the run is incomplete")
    elif options.write:
        page = table.replace_table(options.write.read_text(), comparison.report(steps))
        options.write.write_text(page)
    return 1 if comparison.failures else 0


if __name__ == "__main__":
    sys.exit(main())
