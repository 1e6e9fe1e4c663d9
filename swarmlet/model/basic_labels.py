"""The labels of load balancing, names, reruns, pulls and failures (docs/stack-files.md)."""

import re
from functools import partial
from typing import Final

from swarmlet.model.labels import Label, LabelGroup, Place, never
from swarmlet.model.quantities import NANOS, parse_bool, quote_input

MAX_WEIGHT: Final = 1000
DEFAULT_DRAIN: Final = 15
MAX_DRAIN: Final = 3600

ALWAYS: Final = "always"
ON_CHANGE: Final = "on-change"
NEVER: Final = "never"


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


def _parse_links(text: str) -> tuple[tuple[str, str], ...]:
    links = {}
    for item in text.split(","):
        match = re.fullmatch(r"([\w.-]{1,253}):([\w.-]{1,253})", item.strip(), re.ASCII)
        if match is None:
            raise ValueError(f"NAME:ALIAS is wanted, such as db:database, not {quote_input(item)}")
        links[match[2].lower()] = match[1].lower()
    return tuple(links.items())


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
    help="Which updates run a job again: all (always, the default), or those that change more "
    "than labels (on-change).",
    strict=True,
    since="0.2",
)
PULL: Final = Label(
    "swarmlet.image.pull",
    partial(_parse_word, (NEVER,)),
    help="With never, no node asks a registry for the image. It must be on the node, or have been "
    "pushed to the cluster.",
    strict=True,
    since="0.7",
    needs_upgrade=never,
)
RESTART_LATER: Final = Label(
    "swarmlet.restart.after-first-run",
    parse_bool,
    help="Even with the restart condition none, restart a task that fails after a reboot, a move, "
    "a passed health check or an hour of running.",
    places=(Place.CONTAINER,),
    strict=True,
    since="0.5",
    needs_upgrade=bool,
)
#: Its value is read as pairs of an alias and the name that this stands for.
LINKS: Final = Label(
    "swarmlet.dns.links",
    _parse_links,
    help="NAME:ALIAS,... For this service's tasks only, each alias stands for that name.",
    strict=True,
    is_list=True,
    since="0.5",
    needs_upgrade=bool,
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

GROUP: Final = LabelGroup(
    (STICKY, WEIGHT, DRAIN, RERUN, PULL, RESTART_LATER, LINKS, SUSPECT_AFTER, DOWN_AFTER)
)
