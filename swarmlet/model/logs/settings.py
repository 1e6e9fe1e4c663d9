"""The cluster's settings for the logs of tasks: how long they are kept, and how large they grow."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from swarmlet.model.labels import Label, LabelGroup, Place
from swarmlet.model.quantities import parse_duration, parse_size, quote_input

#: The smallest size limit. It leaves room for a few of an engine's longest entries.
MIN_SIZE: Final = 256 * 1024


def _parse_limit(text: str) -> int:
    if (size := parse_size(text)) < MIN_SIZE:
        raise ValueError(
            f"at least 256K is wanted, not {quote_input(text)}; --log-retention 0 keeps no logs"
        )
    return size


RETENTION: Final = Label(
    "swarmlet.logs.retention", parse_duration, "--log-retention", "TIME",
    "How long logs of ended tasks are kept (default: 7d); 0 keeps none.", (Place.CLUSTER,),
    since="0.3",
)  # fmt: skip
TASK_SIZE: Final = Label(
    "swarmlet.logs.task-size", _parse_limit, "--log-task-size", "SIZE",
    "The largest log of one task (default: 50M).", (Place.CLUSTER,), since="0.3",
)  # fmt: skip
NODE_SIZE: Final = Label(
    "swarmlet.logs.node-size", _parse_limit, "--log-node-size", "SIZE",
    "Disk space of each node for logs of ended tasks (default: 1G).", (Place.CLUSTER,),
    since="0.3",
)  # fmt: skip

GROUP: Final = LabelGroup((RETENTION, TASK_SIZE, NODE_SIZE))


class LogSettings(NamedTuple):
    """The limits of logs. ``retention`` is in nanoseconds, the sizes are in bytes."""

    retention: int = parse_duration("7d")
    task_size: int = parse_size("50M")
    node_size: int = parse_size("1G")


def read_log_settings(labels: Mapping[str, str]) -> LogSettings:
    """The limits that a cluster's labels set, with defaults for the others."""
    default = LogSettings()
    return LogSettings(
        RETENTION.get(labels, default.retention),
        TASK_SIZE.get(labels, default.task_size),
        NODE_SIZE.get(labels, default.node_size),
    )


def select_log_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {label.name: labels[label.name] for label in GROUP.labels if label.name in labels}
