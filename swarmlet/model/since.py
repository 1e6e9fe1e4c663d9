"""The releases of swarmlet, and the one check of whether a release knows something.

A route, a label, a kind of problem and a capability each say ``since`` which release they exist.
Nodes tell each other their release as the number of its log format, so the check takes a format.
"""

from typing import Final, Literal, Protocol

SwarmletRelease = Literal["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7"]

#: The log format of each release. :mod:`swarmlet.state.formats` says what each has added.
FORMATS: Final[dict[SwarmletRelease, int]] = {
    "0.1": 5,
    "0.2": 6,
    "0.3": 7,
    "0.4": 8,
    "0.5": 9,
    "0.6": 10,
    "0.7": 11,
}
NEWEST_FORMAT: Final = max(FORMATS.values())


class Introduced(Protocol):
    """Anything that declares in ``since`` the release that introduced it."""

    @property
    def since(self) -> SwarmletRelease: ...


def knows(level: int, thing: Introduced) -> bool:
    """Whether the release with the format ``level`` has a route, a label or the like."""
    return level >= FORMATS[thing.since]


def is_too_old(level: int, thing: Introduced) -> bool:
    """Whether a node is known to lack something. The format of a disconnected node is 0."""
    return level > 0 and not knows(level, thing)


def format_of_version(version: str) -> int:
    """The state format of a version such as 0.4.1. An unknown version counts as the newest."""
    for release, level in FORMATS.items():
        if version.startswith(f"{release}."):
            return level
    return NEWEST_FORMAT
