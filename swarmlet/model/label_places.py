"""Warnings for swarmlet's labels that are misspelt or set on the wrong kind of object."""

import re
from collections.abc import Iterable, Iterator
from difflib import get_close_matches
from typing import Final

from swarmlet.model import autoscaling
from swarmlet.model.command_records import LEFT_LABEL, STOPPED_LABEL
from swarmlet.model.compose_projects import COPYING_LABEL
from swarmlet.model.external_proxies import traefik_labels
from swarmlet.model.https.routes import unnumbered
from swarmlet.model.labels import Place
from swarmlet.model.naming import (
    AS_COMPOSE_LABEL,
    COPY_OF_LABEL,
    FORMER_LABELS,
    REHEARSAL_LABEL,
    VERSION_LABEL,
)
from swarmlet.model.reboots import PROGRESS
from swarmlet.model.service_labels import PREFIX, SETTINGS
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import requests as volume_requests

#: The labels that swarmlet writes. They come back from clients that copy or update an object.
WRITTEN: Final = {
    Place.SERVICE: {autoscaling.CURRENT_LABEL, AS_COMPOSE_LABEL, COPY_OF_LABEL},
    Place.CONTAINER: {COPY_OF_LABEL, REHEARSAL_LABEL},
    Place.PLAIN_CONTAINER: {
        "swarmlet.task",
        "swarmlet.attached",
        "swarmlet.dns",
        "swarmlet.one-off",
        "swarmlet.one-off.detached",
        volume_requests.PROGRAM_LABEL,
        volume_requests.VERIFY_LABEL,
    },
    Place.VOLUME: {
        REHEARSAL_LABEL,
        volume_requests.ASIDE_LABEL,
        volume_requests.RESTORED_LABEL,
        volume_requests.RESTORE_ID_LABEL,
        volume_requests.SUPERSEDED_LABEL,
        volume_requests.VERIFY_LABEL,
    },
    Place.NODE: {*FORMER_LABELS.values(), PROGRESS.name},
    Place.NETWORK: {COPY_OF_LABEL},
    Place.SECRET: {VERSION_LABEL},
    Place.CONFIG: {VERSION_LABEL, COPYING_LABEL, LEFT_LABEL, STOPPED_LABEL},
}

_HOW_TO_SET: Final = {
    Place.SERVICE: "set it on the service (--label, deploy.labels)",
    Place.CONTAINER: "set it on the containers of a service (--container-label, labels)",
    Place.CLUSTER: "set it for the cluster (swarmlet update)",
}
#: Where to set each known label. If several places fit, the first in ``_HOW_TO_SET`` wins.
_ADVICE: Final = {n: _HOW_TO_SET[place] for place in reversed(_HOW_TO_SET) for n in SETTINGS[place]}

#: Maximum labels of one object that get a spelling suggestion, which takes up to 1 ms each.
_MAX_HINTS: Final = 20
_MAX_COMPARED: Final = 60

_TRAEFIK_PLACE: Final = (
    "Traefik's Swarm provider does not read the labels of containers; set them on the service "
    "(deploy.labels)"
)

#: Other tools' words for swarmlet's settings.
_SYNONYMS: Final = {"cron": "schedule", "timezone": "zone", "tz": "zone", "autoscale": "scale"}

_SEPARATORS: Final = re.compile(r"[\s._/:-]+")
#: The first word of a label, and the rest.
_PARTS: Final = re.compile(r"\s*(?:(?:x|com|io|org)[._-])?([a-z]{7,9})[\s._/:-]+(.*)", re.DOTALL)


def _words(name: str) -> tuple[str, ...]:
    return tuple(_SEPARATORS.split(name.casefold().strip()))


#: The known labels, keyed by their words after the prefix, joined with dots.
_BY_WORDS: Final = {
    ".".join(_words(name)[1:]): name
    for names in SETTINGS.values()
    for name in sorted(names)
    if name.startswith(PREFIX)
}


def service_warnings(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    """The labels of a service, its containers and its volumes that have no effect there."""
    container = spec.task_template.container
    yield from warnings(spec.labels, Place.SERVICE)
    own = (name for name, value in container.labels.items() if spec.labels.get(name) != value)
    yield from warnings(own, Place.CONTAINER)
    # The Traefik of a Compose file has the Docker provider, which reads exactly these labels.
    traefik = None if AS_COMPOSE_LABEL in spec.labels else traefik_labels(container.labels)
    if traefik and not any(name.lower().startswith("traefik.") for name in spec.labels):
        yield traefik.find(), _TRAEFIK_PLACE
    options = (mount.volume_options for mount in container.mounts if mount.volume_options)
    yield from warnings(dict.fromkeys(name for o in options for name in o.labels), Place.VOLUME)


def warnings(names: Iterable[str], place: Place) -> Iterator[tuple[str, str]]:
    """The labels meant for swarmlet that have no effect at ``place``, as (label, reason)."""
    for count, name in enumerate(name for name in names if is_ignored(name, place)):
        yield name, explain(name, place, with_hint=count < _MAX_HINTS)


def describe(names: Iterable[str], place: Place) -> list[str]:
    """Warning lines for the labels that are meant for swarmlet and have no effect at ``place``."""
    return [f"Labels.{name}: {reason}" for name, reason in warnings(names, place)]


def is_ignored(name: str, place: Place) -> bool:
    """Whether a label looks like swarmlet's, but has no effect on this kind of object."""
    return _is_meant_for_swarmlet(name) and not (
        unnumbered(name) in SETTINGS[place] or name in WRITTEN.get(place, ())
    )


def _is_meant_for_swarmlet(name: str) -> bool:
    if how_to_set(name):
        return True
    parts = _PARTS.match(name.casefold())
    if parts is None:
        return False
    # Another tool may have a similar name, but hardly the same settings too.
    return parts[1] == "swarmlet" or (
        ".".join(_words(parts[2])) in _BY_WORDS and resembles_swarmlet(parts[1])
    )


def explain(name: str, place: Place, *, with_hint: bool = True) -> str:
    """Why a label has no effect at ``place``, with its right place or spelling."""
    if advice := how_to_set(name):
        return f"has no effect on {place.value}; {advice}"
    parts = _PARTS.match(name.casefold())
    similar = similar_label(parts[2]) if parts and with_hint else ""
    if not similar:
        return "swarmlet has no such label"
    message = f"swarmlet has no such label; did you mean {similar}?"
    return message if similar in SETTINGS[place] else f"{message} If so, {how_to_set(similar)}"


def how_to_set(name: str) -> str:
    """Where a label belongs, as advice; "" if swarmlet does not read it."""
    return _ADVICE.get(unnumbered(name), "")


def similar_label(setting: str) -> str:
    """The known label closest to a misspelt name (given without the prefix); "" for none."""
    words = [_SYNONYMS.get(word, word) for word in _words(setting[:_MAX_COMPARED])]
    text = ".".join(words)
    # A part left out (priority), or one too many (deploy.schedule).
    ends_alike = [key for key in _BY_WORDS if key.endswith(f".{text}") or text.endswith(f".{key}")]
    if text not in _BY_WORDS:
        text = ends_alike[0] if len(ends_alike) == 1 else _closest(text, _BY_WORDS, 0.8)
    return _BY_WORDS.get(text, "")


def resembles_swarmlet(word: str) -> bool:
    """Whether a word in lower case is ``swarmlet`` with at most one typo."""
    return 7 <= len(word) <= 9 and bool(_closest(word, ["swarmlet"], 0.85))


def _closest(word: str, words: Iterable[str], cutoff: float) -> str:
    return "".join(get_close_matches(word, words, n=1, cutoff=cutoff))
