"""Checks, without writing, whether a possibly mistyped location already has backups."""

import enum
from pathlib import Path
from typing import Final

import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.restic import Repository, WrongPassword

#: Seconds for the look. Newer versions of restic retry a server that does not exist for minutes.
_TIMEOUT: Final = 30.0


class Sighting(enum.Enum):
    #: No repository has answered. That may refuse a request, but never justifies a write.
    NOTHING = enum.auto()
    REPOSITORY = enum.auto()
    OTHER_PASSWORD = enum.auto()


async def look_for_repository(location: str, secret: bytes, cache: Path) -> Sighting:
    """Find out whether a location has a restic repository, and whether the password fits.

    Raises FailedPrecondition if this machine lacks restic.
    """
    repository = Repository(location, secret, cache)
    with trio.move_on_after(_TIMEOUT):
        try:
            await repository.backups()
        except WrongPassword:
            return Sighting.OTHER_PASSWORD
        except FailedPrecondition:
            return Sighting.NOTHING
        return Sighting.REPOSITORY
    return Sighting.NOTHING
