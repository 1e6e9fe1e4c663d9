"""Versions of the Engine API: pure."""

from typing import Final

import msgspec

ApiVersion = tuple[int, int]

#: The newest API that swarmlet's own calls ask in, and the oldest engine it works with (20.10).
#: From 1.48 on an engine refuses containers with a sysctl of eth0, which services may have. What
#: clients ask of an engine goes there in a version of their own.
NEWEST_API: Final[ApiVersion] = (1, 47)
OLDEST_API: Final[ApiVersion] = (1, 41)


class EngineVersions(msgspec.Struct, frozen=True):
    """API versions that an engine speaks, and its kind of builder ("1", "2" or "").

    ``experimental``: its experimental features are on, of which clients offer no others.
    """

    oldest: ApiVersion
    newest: ApiVersion
    builder: str = ""
    experimental: bool = False


def clamp(requested: ApiVersion, engine: EngineVersions) -> ApiVersion:
    """The API version to ask an engine in."""
    return min(max(requested, engine.oldest), engine.newest)


def parse_version(text: str) -> ApiVersion:
    """``1.41`` as (1, 41). Raises ValueError."""
    major, _, minor = text.partition(".")
    return int(major), int(minor)


def format_version(version: ApiVersion) -> str:
    """(1, 41) as ``1.41``."""
    return "{}.{}".format(*version)
