"""What ``compose`` answers in another way to a script that takes it for Docker Compose."""

import os
from typing import Final

#: The variable that is set for a command which a script has typed as ``docker compose``.
AS_DOCKER: Final = "SWARMLET_AS_DOCKER"

#: Install scripts demand a recent version, and many of them one that begins with 2.
COMPOSE_VERSION: Final = "2.40.0"

#: From this status on, a shell says that a program could not start.
_NOT_STARTED: Final = 126


def is_standing_in() -> bool:
    return bool(os.environ.get(AS_DOCKER))


def failure_status(own: int) -> int:
    """Compose fails with 1, so its script takes any other status for that of its own program."""
    return 1 if is_standing_in() and own < _NOT_STARTED else own
