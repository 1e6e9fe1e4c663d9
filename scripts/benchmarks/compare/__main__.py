"""Compare what the same work costs in this checkout and in the last release.

Each version gets a cluster of three managers in one playground, and they take turns. The figures
are function calls, processor time, commits, requests, imported modules and memory, which other work
on the machine moves little. MORE marks one that has grown. An idle minute is always measured,
because idling is subtracted from the other works.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from scripts.benchmarks import runs
from scripts.benchmarks.compare import costs, works
from scripts.benchmarks.compare.cluster import Cluster
from scripts.benchmarks.compare.costs import Comparison
from scripts.benchmarks.compare.works import WORKS, Work
from scripts.benchmarks.lab import at_once, say
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.playground.playground import Playground, PlaygroundOptions
from tests import releases

MANAGERS: Final = 3

#: Seconds for new daemons to finish what they do only once.
SETTLE_SECONDS: Final = 10.0

#: Seconds of idling for which time is measured, and as many for which calls are counted. In a
#: shorter time, the checks that run once a minute would count for only one of the versions.
IDLE_SECONDS: Final = 60.0

#: How often a trial is begun before its elections count as a failure.
ATTEMPTS: Final = 3


@contextmanager
def two_clusters(commit: str) -> Iterator[tuple[Cluster, Cluster]]:
    """Run a cluster of the commit and one of the checkout."""
    name = f"compare-{os.getpid()}"
    options = PlaygroundOptions(daemon=None)
    with tempfile.TemporaryDirectory() as folder:
        source = releases.unpacked(commit, Path(folder))
        with Playground.up(name, managers=2 * MANAGERS, workers=0, options=options) as playground:
            hosts = playground.record.hosts
            earlier = Cluster(playground, hosts[:MANAGERS], source)
            checkout = Cluster(playground, hosts[MANAGERS:], releases.TODAY)
            _on_both(Cluster.start, earlier, checkout)
            _on_both(works.start_standing_services, earlier, checkout)
            time.sleep(SETTLE_SECONDS)
            yield earlier, checkout


def compare_idling(earlier: Cluster, checkout: Cluster) -> Comparison:
    """Measure an idle minute, and tell each cluster what to subtract from its later trials."""
    comparison = Comparison((*works.DAEMONS, costs.DAEMON_MEMORY))

    def idle() -> None:
        with earlier.trial(), checkout.trial():
            time.sleep(IDLE_SECONDS)

    for counts_calls in (False, True):
        earlier.counts_calls = checkout.counts_calls = counts_calls
        _without_election(idle, earlier, checkout)
        for cluster, trials in ((earlier, comparison.earlier), (checkout, comparison.checkout)):
            second = cluster.cost.times(1 / cluster.seconds)
            cluster.idle_second[counts_calls] = second
            minute = second.times(60)
            if not counts_calls:  # the counts would add to it
                minute.figures[costs.DAEMON_MEMORY] = cluster.megabytes()
            trials.append(minute)
    return comparison


def compare(work: Work, earlier: Cluster, checkout: Cluster, trials: int) -> Comparison:
    comparison = Comparison(work.figures)
    turns = [(earlier, comparison.earlier), (checkout, comparison.checkout)]
    earlier.counts_calls = checkout.counts_calls = False
    # The first time loads code and fills caches, so its cost is dropped.
    _on_both(work.run, earlier, checkout)
    for _ in range(trials):
        for counts_calls in (False, True):
            for cluster, results in turns:
                cluster.counts_calls = counts_calls
                _without_election(partial(work.run, cluster), cluster)
                results.append(cluster.cost)
        turns.reverse()
    return comparison


def _on_both(act: Callable[[Cluster], None], *clusters: Cluster) -> None:
    at_once(lambda index: act(clusters[index]), len(clusters))


def _without_election(trial: Callable[[], None], *clusters: Cluster) -> None:
    """Repeat a trial in which an election was held, whose cost would count as that of the work."""
    for _ in range(ATTEMPTS):
        trial()
        if not any(cluster.had_election for cluster in clusters):
            return
    raise FailedPrecondition("the managers keep holding elections: this machine is too busy")


def _commit(name: str) -> str:
    if commit := releases.find_commit(name):
        return commit
    raise argparse.ArgumentTypeError(
        f"this checkout has no commit {name}; git fetch --unshallow completes a shallow clone"
    )


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench compare", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="WORK", help=f"what: {', '.join(WORKS)}")
    parser.add_argument(
        "--commit",
        type=_commit,
        default=releases.RELEASES[-1],
        help="compare with this commit instead of the last release",
    )
    parser.add_argument("--trials", type=runs.positive, default=2, help="how often (default: 2)")
    parser.add_argument(
        "--json",
        type=runs.result_file,
        metavar="FILE",
        help="write all trials, with each function's calls",
    )
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in WORKS]:
        parser.error(f"no work is called {', '.join(unknown)}; there are {', '.join(WORKS)}")
    return options


def main() -> int:
    """Return 1 if something could not be measured; a figure that has grown is no failure."""
    options = _options()
    runs.require_playground()
    runs.exit_on_signals()
    results: dict[str, Comparison] = {}
    try:
        say(" · starting two clusters")
        with two_clusters(options.commit) as clusters:
            say(" · an idle minute")
            results["an idle minute"] = compare_idling(*clusters)
            for name, work in WORKS.items():
                if name in options.names or not options.names:
                    say(f" · {work.title}, load {os.getloadavg()[0]:.1f}")
                    results[work.title] = compare(work, *clusters, options.trials)
    except (SwarmletError, OSError, subprocess.SubprocessError) as exc:
        say(f"error: {exc}")
        return 1
    finally:  # also a run that was cut short shows what it has measured
        print("{cpu}, {cores} cores, Python {python}, load {load}\n".format(**runs.machine()))
        print(costs.report(options.commit[:8], results))
        if options.json:
            options.json.write_bytes(msgspec.json.encode(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
