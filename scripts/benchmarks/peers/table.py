"""The lines of the comparison, their targets, and their Markdown table. Pure."""

import statistics
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from scripts.benchmarks.figures import Target, at_least, at_most, number

SWARMLET: Final = "swarmlet"
SWARM: Final = "Docker Swarm"
NOMAD: Final = "Nomad"
#: The engines without a cluster manager.
ENGINES: Final = "Docker alone"

_COLUMNS: Final = (SWARMLET, SWARM, NOMAD, ENGINES)

#: The table stands between these lines of a page.
BEGIN: Final = "<!-- scripts/bench peers: begin -->"
END: Final = "<!-- scripts/bench peers: end -->"

#: The medians, by system and quantity.
Medians = Mapping[tuple[str, str], float]


class Sample(NamedTuple):
    """One measured value."""

    system: str
    quantity: str
    value: float


class Ratio(NamedTuple):
    """swarmlet's median divided by the lowest median of other systems."""

    systems: tuple[str, ...]
    target: Target | None = None
    #: The quantity of the other systems, if it is not the line's own.
    quantity: str = ""
    #: The name of the divisor, if it is not that of its system.
    title: str = ""


class Line(NamedTuple):
    """A row of the table. Its target is met if that of any of its ratios is."""

    quantity: str
    title: str
    unit: str
    ratios: tuple[Ratio, ...]


def _nomad(target: Target | None = None) -> tuple[Ratio, ...]:
    return (Ratio((NOMAD,), target),)


def _best(target: Target | None = None) -> tuple[Ratio, ...]:
    return (Ratio((SWARM, NOMAD), target),)


def _port(least: float) -> tuple[Ratio, ...]:
    return (Ratio((ENGINES,), at_least(least), "port-local"),)


_START: Final = (*_best(at_most(0.95)), Ratio((ENGINES,), at_most(1.05)))
_SWARM_LEADER: Final = (Ratio((SWARM,), at_most(1), "list-leader", "Swarm's leader"),)

#: The lines of each step, in the order of the table.
LINES: Final = {
    "lost-leader": [
        Line("lost-leader", "leader lost → a write is accepted", "s", _best(at_most(0.23)))
    ],
    "lost-worker": [
        Line("lost-worker", "worker lost → its tasks run elsewhere", "s", _best(at_most(0.22)))
    ],
    "update": [Line("update", "update of 10 replicas, one at a time", "s", _best(at_most(0.4)))],
    "start-10": [Line("start-10", "start of 10 replicas", "s", _START)],
    "start-50": [Line("start-50", "start of 50 replicas", "s", _START)],
    "writes": [Line("writes", "writes of 16 clients", "/s", _nomad())],
    "list": [
        Line("list-leader", "list of 50 services at the leader", "ms", _best()),
        Line("list-follower", "the same at a follower", "ms", _SWARM_LEADER),
    ],
    "command": [Line("command", "the command that lists services", "ms", _nomad())],
    "idle": [
        Line("memory", "memory of five idle nodes, 50 tasks", "MB", _nomad()),
        Line("memory-all", "the same with the engines", "MB", _best()),
        Line("processor", "their share of a core", "%", _nomad(at_most(0.25))),
        Line("processor-all", "the same with the engines", "%", _best()),
    ],
    "ports": [
        Line("port-local", "requests through a published port", "/s", _port(1)),
        Line("port-remote", "the same to a task on another node", "/s", _port(0.65)),
    ],
}


def medians(samples: Iterable[Sample]) -> Medians:
    """Return the median of each system's quantities."""
    values: dict[tuple[str, str], list[float]] = {}
    for sample in samples:
        values.setdefault((sample.system, sample.quantity), []).append(sample.value)
    return {key: statistics.median(measured) for key, measured in values.items()}


def table(found: Medians, steps: Collection[str]) -> str:
    """Format the lines of these steps as a Markdown table."""
    rows = [["", *_COLUMNS, "ratio", "target", ""]]
    rows += [_row(line, found) for step in LINES if step in steps for line in LINES[step]]
    widths = [max(3, *map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)


def _row(line: Line, found: Medians) -> list[str]:
    values = [found.get((system, line.quantity)) for system in _COLUMNS]
    cells = ["" if value is None else f"{number(value)} {line.unit}" for value in values]
    ratios, targets = [], []
    verdicts: list[bool | None] = []
    for ratio in line.ratios:
        keys = [(system, ratio.quantity or line.quantity) for system in ratio.systems]
        others = {key[0]: found[key] for key in keys if found.get(key)}
        if values[0] is None or not others:
            verdicts.append(None)
            continue
        best = min(others, key=others.__getitem__)
        value = round(values[0] / others[best], 2)
        ratios.append(f"{value:.2f} × {ratio.title or best}")
        if ratio.target:
            targets.append(str(ratio.target))
            met = ratio.target.met([value])
            # The missing peer might have been the better one.
            verdicts.append(None if met and len(others) < len(keys) else met)
    verdict = "met" if any(verdicts) else "incomplete" if None in verdicts else "missed"
    has_target = any(ratio.target for ratio in line.ratios)
    return [line.title, *cells, ", ".join(ratios), " or ".join(targets), verdict * has_target]


def replace_table(page: str, text: str) -> str:
    """Return a page with new text between its marker lines. Raises ValueError without them."""
    start = page.index(BEGIN) + len(BEGIN)
    return f"{page[:start]}\n{text}\n{page[page.index(END, start) :]}"
