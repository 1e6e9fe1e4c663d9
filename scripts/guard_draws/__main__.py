"""Take guards of data and access out of a copy of the code, and see whether the tests notice.

record: runs the tests that need no playground, or those that you name, and adds to a list in which
        tests each guard refuses something. Only those tests can notice that it is missing.
draw:   draws guards by a seed, takes each out, and runs its tests from that list.
"""

import argparse
import random
import sys
from pathlib import Path
from typing import Final

from scripts.guard_draws.guards import find_guards
from scripts.guard_draws.trials import copy_of, is_noticed, read_refusals, record_refusals

CHECKOUT: Final = Path(__file__).parents[2]
LISTING: Final = CHECKOUT / "build/guard-refusals.tsv"
TESTS: Final = ("tests/unit", "tests/golden", "tests/property", "tests/commands", "tests/sim")

#: A guard that refuses in hundreds of tests would otherwise take an hour, if none notices it.
MOST_TESTS: Final = 8


def record(options: list[str]) -> int:
    LISTING.parent.mkdir(exist_ok=True)
    usual = ["-n", "auto", "--dist", "loadfile", "-m", "not release", *TESTS]
    with copy_of(CHECKOUT) as copy:
        return record_refusals(copy, LISTING, options or usual)


def draw(seed: int, count: int) -> int:
    if not LISTING.exists():
        sys.exit("error: no tests are recorded\n  fix:  ./scripts/draw-guards record")
    tests = read_refusals(LISTING)
    guards = find_guards(CHECKOUT)
    drawn = random.Random(seed).sample(guards, min(count, len(guards)))
    missed = 0
    with copy_of(CHECKOUT) as copy:
        for guard in drawn:
            own = tests.get(guard.name, [])[:MOST_TESTS]
            if is_noticed(copy, guard, own):
                verdict = "noticed"
            else:
                verdict = "MISSED, its tests pass" if own else "MISSED, it refuses in no test"
                missed += 1
            print(f"{guard.path}:{guard.line}: {verdict}", flush=True)
    print(f"{len(drawn) - missed} of {len(drawn)} were noticed, drawn from {len(guards)} guards")
    return int(missed > 0)


def main() -> int:
    if sys.argv[1:2] == ["record"]:  # the other arguments are pytest's
        return record(sys.argv[2:])
    parser = argparse.ArgumentParser(
        usage="scripts/draw-guards record [PYTEST OPTIONS AND PATHS] | draw SEED [--count N]",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("verb", choices=["draw"], help=argparse.SUPPRESS)
    parser.add_argument("seed", type=int)
    parser.add_argument("--count", type=int, default=30, help="how many to draw (default: 30)")
    arguments = parser.parse_args()
    return draw(arguments.seed, arguments.count)


if __name__ == "__main__":
    sys.exit(main())
