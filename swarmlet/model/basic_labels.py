"""The labels of load balancing, of job reruns and of failure detection (docs/stack-files.md)."""

import re
from functools import partial
from typing import Final

from swarmlet.model.labels import Label, LabelGroup, Place
from swarmlet.model.quantities import NANOS

MAX_WEIGHT: Final = 1000
DEFAULT_DRAIN: Final = 15
MAX_DRAIN: Final = 3600

ALWAYS: Final = "always"
ON_CHANGE: Final = "on-change"


def _parse_word(words: tuple[str, ...], text: str) -> str:
    if text not in words:
        raise ValueError(f'"{text}": {" or ".join(words)} is needed')
    return text


def _parse_integer(maximum: int, text: str) -> int:
    is_integer = text.isascii() and text.isdigit() and len(text) <= len(str(maximum))
    if not is_integer or int(text) > maximum:
        raise ValueError(f'"{text}": a whole number between 0 and {maximum} is needed')
    return int(text)


def _parse_seconds(text: str) -> int:
    if not re.fullmatch(r"\d{1,6}(\.\d{1,9})?", text):
        raise ValueError(f'"{text}" is not a number of seconds')
    return int(float(text) * NANOS)


STICKY: Final = Label(
    "swarmlet.lb.sticky",
    partial(_parse_word, ("client-ip",)),
    help="With client-ip, all connections of a client go to the same task.",
    strict=True,
)
WEIGHT: Final = Label(
    "swarmlet.lb.weight",
    partial(_parse_integer, MAX_WEIGHT),
    help=f"A task's share of new connections, from 0 to {MAX_WEIGHT}.",
    places=(Place.CONTAINER,),
    strict=True,
)
DRAIN: Final = Label(
    "swarmlet.lb.drain",
    partial(_parse_integer, MAX_DRAIN),
    help="Seconds that a stopping task waits for busy connections, if others serve (default 15).",
    places=(Place.CONTAINER,),
    strict=True,
)
RERUN: Final = Label(
    "swarmlet.job.rerun",
    partial(_parse_word, (ALWAYS, ON_CHANGE)),
    help="Which updates run a job again: always (default), or on-change of more than labels.",
    strict=True,
)

# Both are set in seconds, and read as nanoseconds.
SUSPECT_AFTER: Final = Label(
    "swarmlet.failure.suspect-after",
    _parse_seconds,
    help="Seconds without a heartbeat until a node is suspect (update --suspect-after).",
    places=(Place.CLUSTER,),
)
DOWN_AFTER: Final = Label(
    "swarmlet.failure.down-after",
    _parse_seconds,
    help="Seconds without a heartbeat until a node's tasks are replaced (update --down-after). "
    "If it is not set, jobs and the only task of a stop-first service wait 30 s.",
    places=(Place.CLUSTER,),
)

GROUP: Final = LabelGroup((STICKY, WEIGHT, DRAIN, RERUN, SUSPECT_AFTER, DOWN_AFTER))
