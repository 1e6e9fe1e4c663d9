"""The lines of the comparison, and their Markdown table. Pure."""

import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from scripts.benchmarks.figures import number

SWARMLET: Final = "swarmlet"
SWARM: Final = "Docker Swarm"
NOMAD: Final = "Nomad"
#: The engines without a cluster manager.
ENGINES: Final = "Docker alone"

_COLUMNS: Final = (SWARMLET, SWARM, NOMAD, ENGINES)

#: The table stands between these lines of a page.
BEGIN: Final = "<!-- scripts/bench peers: begin -->"
END: Final = "<!-- scripts/bench peers: end -->"

#: The measured values, by system and quantity.
Values = Mapping[tuple[str, str], Sequence[float]]


class Sample(NamedTuple):
    """One measured value."""

    system: str
    quantity: str
    value: float


class Line(NamedTuple):
    """A row of the table. Its ratio divides swarmlet's median by the best one of ``rivals``."""

    quantity: str
    title: str
    unit: str
    rivals: tuple[str, ...] = (SWARM, NOMAD)
    #: The quantity of the rivals, if it is not the line's own.
    against: str = ""


#: The lines of each step, in the order of the table.
LINES: Final = {
    "lost-leader": [Line("lost-leader", "leader lost → a write is accepted", "s")],
    "lost-worker": [Line("lost-worker", "worker lost → its tasks run elsewhere", "s")],
    "lost-replica": [Line("gap", "a client's longest gap when a replica's node is lost", "s")],
    "deploy": [Line("deploy", "a changed line → the new version answers", "s", (ENGINES,))],
    "update": [Line("update", "update of 10 replicas, one at a time", "s")],
    "start-10": [Line("start-10", "start of 10 replicas", "s")],
    "start-50": [Line("start-50", "start of 50 replicas", "s")],
    "writes": [Line("writes", "writes of 16 clients", "/s")],
    "list": [
        Line("list-leader", "list of 50 services at the leader", "ms"),
        Line("list-follower", "the same at a follower", "ms"),
    ],
    "command": [Line("command", "the command that lists services", "ms")],
    "ssh": [
        Line("ssh-list", "`service ls` over ssh at 50 ms", "s"),
        Line("ssh-list-login", "the same with a new login", "s"),
        Line("ssh-deploy", "a deployment of ten unchanged services over ssh at 50 ms", "s"),
        Line("ssh-deploy-login", "the same with a new login", "s"),
    ],
    "memory": [
        Line("memory", "memory of five nodes with a network and a route, without engines", "MB"),
        Line("memory-shared", "the same on one machine, which loads each program once", "MB"),
        Line("node", "memory of a whole node with ten tasks, under Docker", "MB"),
        Line("node-podman", "the same under Podman", "MB", against="node"),
    ],
    "idle": [
        Line("processor", "share of a core of five idle nodes, 50 tasks", "%"),
        Line("processor-all", "the same with the engines", "%"),
    ],
    "ports": [
        Line("port-local", "requests through a published port", "/s", (ENGINES,)),
        Line("port-remote", "the same to a task on another node", "/s", (ENGINES,), "port-local"),
    ],
}


def by_quantity(samples: Iterable[Sample]) -> Values:
    values: dict[tuple[str, str], list[float]] = {}
    for sample in samples:
        values.setdefault((sample.system, sample.quantity), []).append(sample.value)
    return values


def table(found: Values, steps: Collection[str]) -> str:
    """Format the lines of these steps as a Markdown table."""
    rows = [["", *_COLUMNS, "ratio"]]
    rows += [_row(line, found) for step in LINES if step in steps for line in LINES[step]]
    widths = [max(3, *map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)


def _row(line: Line, found: Values) -> list[str]:
    cells = [_cell(found.get((system, line.quantity), ()), line.unit) for system in _COLUMNS]
    return [line.title, *cells, _ratio(line, found)]


def _cell(values: Sequence[float], unit: str) -> str:
    """The median, and the range if the values differ."""
    if not values:
        return ""
    low, high = number(min(values)), number(max(values))
    return f"{number(statistics.median(values))} {unit}" + f" ({low}–{high})" * (low != high)


def _ratio(line: Line, found: Values) -> str:
    keys = ((system, line.against or line.quantity) for system in line.rivals)
    rivals = {key[0]: statistics.median(found[key]) for key in keys if key in found}
    if not rivals or (SWARMLET, line.quantity) not in found:
        return ""
    best = (max if line.unit == "/s" else min)(rivals, key=rivals.__getitem__)
    return f"{statistics.median(found[SWARMLET, line.quantity]) / rivals[best]:.2f} × {best}"


def replace_table(page: str, text: str) -> str:
    """Return a page with new text between its marker lines. Raises ValueError without them."""
    start = page.index(BEGIN) + len(BEGIN)
    return f"{page[:start]}\n{text}\n{page[page.index(END, start) :]}"
