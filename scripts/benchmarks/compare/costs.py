"""What some work has cost, and the report that compares the costs of two versions. Pure."""

import statistics
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec
from scripts.benchmarks.figures import number

DAEMON_CALLS: Final = "daemons: calls"
DAEMON_TIME: Final = "daemons: processor, ms"
DAEMON_MEMORY: Final = "daemons: memory, MB"
COMMITS: Final = "commits"
REQUESTS: Final = "requests"
COMMAND_CALLS: Final = "command: calls"
COMMAND_TIME: Final = "command: processor, ms"
MODULES: Final = "command: modules"

#: The ratio of medians above which a figure has grown. Processor time varies more than counts.
COUNT_MARGIN: Final = 1.05
TIME_MARGIN: Final = 1.2

#: The functions that are named for a work whose calls have grown.
_NAMED_FUNCTIONS: Final = 12

#: Ends the name of the function that imports a module.
_IMPORT: Final = ": <module>"


class Cost(msgspec.Struct):
    """The figures of one trial, and the calls of each function if they were counted."""

    figures: Counter[str] = msgspec.field(default_factory=Counter)
    calls: Counter[str] = msgspec.field(default_factory=Counter)

    def times(self, factor: float) -> "Cost":
        return Cost(
            Counter({name: value * factor for name, value in self.figures.items()}),
            Counter({name: value * factor for name, value in self.calls.items()}),
        )

    def subtract(self, other: "Cost") -> None:
        self.figures.subtract(other.figures)
        self.calls.subtract(other.calls)


class Comparison(msgspec.Struct):
    """The trials of one work in both versions, and the figures of it that are shown."""

    figures: Sequence[str]
    earlier: list[Cost] = []
    checkout: list[Cost] = []

    def values(self, figure: str) -> tuple[list[float], list[float]]:
        """The values of a figure in the earlier version, and in the checkout."""
        return _values(self.earlier, figure), _values(self.checkout, figure)

    def has_grown(self, figure: str) -> bool:
        earlier, checkout = self.values(figure)
        if min(checkout) <= max(earlier):  # then the difference of the medians may be chance
            return False
        margin = TIME_MARGIN if figure in {DAEMON_TIME, COMMAND_TIME} else COUNT_MARGIN
        return statistics.median(checkout) > margin * statistics.median(earlier)

    def added_calls(self) -> Counter[str]:
        """How much more often the checkout calls each function, in an average trial."""
        return _mean_calls(self.checkout) - _mean_calls(self.earlier)


def _values(trials: Sequence[Cost], figure: str) -> list[float]:
    return [trial.figures[figure] for trial in trials if figure in trial.figures]


def _mean_calls(trials: Sequence[Cost]) -> Counter[str]:
    counted = [trial for trial in trials if trial.calls]
    mean = Counter[str]()
    for trial in counted:
        mean.update(trial.times(1 / len(counted)).calls)
    return mean


def report(earlier_name: str, works: Mapping[str, Comparison]) -> str:
    """A table of all figures, and then the functions behind the calls that have grown."""
    rows = [("work", "figure", earlier_name, "checkout", "ratio", "")]
    causes = []
    for title, work in works.items():
        for index, figure in enumerate(work.figures):
            rows.append(("" if index else title, figure, *_cells(work, figure)))
        if any(map(work.has_grown, {DAEMON_CALLS, COMMAND_CALLS}.intersection(work.figures))):
            causes.append(f"\nmore calls for {title}:")
            causes += _causes(work)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    return "\n".join([*lines, *causes])


def _causes(work: Comparison) -> Iterator[str]:
    """The modules that only the checkout imports, and the functions that it calls more often."""
    added = work.added_calls()
    earlier = _mean_calls(work.earlier)
    imports = sorted(name for name in added if name.endswith(_IMPORT) and name not in earlier)
    if imports:
        yield f"  new imports: {', '.join(name.removesuffix(_IMPORT) for name in imports)}"
    # Compiled functions such as len grow most with any added work, and do not say where it is.
    in_python = Counter({name: calls for name, calls in added.items() if not name.startswith("<")})
    for function, calls in in_python.most_common(_NAMED_FUNCTIONS):
        yield f"{number(calls):>10}  {function}"


def _cells(work: Comparison, figure: str) -> tuple[str, str, str, str]:
    earlier, checkout = work.values(figure)
    ratio = ""
    if statistics.median(earlier) > 0:
        ratio = f"{statistics.median(checkout) / statistics.median(earlier):.2f}"
    return _summary(earlier), _summary(checkout), ratio, "MORE" if work.has_grown(figure) else ""


def _summary(values: Sequence[float]) -> str:
    median = number(statistics.median(values))
    if min(values) == max(values):
        return median
    return f"{median} ({number(min(values))}–{number(max(values))})"
