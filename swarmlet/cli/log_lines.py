"""Lines of tasks' logs: as the API sends them, and as a user reads them. Pure."""

from typing import NamedTuple
from urllib.parse import parse_qsl

from swarmlet.api import log_lines


class Said(NamedTuple):
    """A line, and whose it is. ``task`` is "" for one that is no task's: the API's own."""

    stream: int
    time: bytes
    task: str
    node: str
    text: bytes


def read(line: log_lines.Line) -> Said:
    """A line that was asked for with details and timestamps."""
    time, _, rest = line.text.partition(b" ")
    details, _, text = rest.partition(b" ")
    attributes = dict(parse_qsl(details.decode(errors="replace"), separator=","))
    task, node = (
        attributes.get("com.docker.swarm.task.id"),
        attributes.get("com.docker.swarm.node.id", ""),
    )
    if not task:
        return Said(line.stream, b"", "", "", line.text)
    return Said(line.stream, time, task, node, text)
