"""Lines of tasks' logs: as the API sends them, and as a user reads them. Pure."""

from typing import NamedTuple
from urllib.parse import parse_qsl

from swarmlet.api.core import log_lines


class TaskLogLine(NamedTuple):
    """A line, and whose it is. ``task`` is "" for one that is no task's: the API's own."""

    stream: int
    time: bytes
    task: str
    node: str
    text: bytes


def parse_log_line(line: log_lines.LogLine) -> TaskLogLine:
    """A line that was asked for with details and timestamps."""
    time, _, rest = line.text.partition(b" ")
    details, _, text = rest.partition(b" ")
    attributes = dict(parse_qsl(details.decode(errors="replace"), separator=","))
    task, node = (
        attributes.get("com.docker.swarm.task.id"),
        attributes.get("com.docker.swarm.node.id", ""),
    )
    if not task:
        return TaskLogLine(line.stream, b"", "", "", line.text)
    return TaskLogLine(line.stream, time, task, node, text)
