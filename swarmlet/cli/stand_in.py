"""How ``compose`` behaves under ``as-docker``, where it stands in for Docker Compose."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

#: The variable that is set for a command which a script has typed as ``docker compose``.
AS_DOCKER: Final = "SWARMLET_AS_DOCKER"

#: The variable with the folder in which the steps of one script leave notes for each other.
SCRIPT_FOLDER: Final = "SWARMLET_AS_DOCKER_FOLDER"

#: The file in that folder with a line for each step that was refused.
REFUSALS: Final = "refusals"

#: The file in that folder with the words of each ``docker pull``.
PULLS: Final = "pulls"

#: The file in that folder with the paths that the script has removed.
_REMOVALS: Final = "removals"

#: Install scripts demand a recent version, and many of them one that begins with 2.
COMPOSE_VERSION: Final = "2.40.0"

#: From this status on, a shell says that a program could not start.
_NOT_STARTED: Final = 126


def is_standing_in() -> bool:
    return bool(os.environ.get(AS_DOCKER))


def failure_status(own: int) -> int:
    """The exit status for a failure: usually 1 under ``as-docker``, and else ``own``.

    Compose fails with 1, so a script takes any other status for that of its own program.
    """
    return 1 if is_standing_in() and own < _NOT_STARTED else own


def note_refusal(reason: str) -> None:
    """Record a refused command for ``as-docker`` to report, since scripts ignore errors."""
    if folder := os.environ.get(SCRIPT_FOLDER):
        with suppress(OSError), Path(folder, REFUSALS).open("ab") as file:
            file.write(os.fsencode(" ".join(reason.splitlines()) + "\n"))


def note_removals(script_folder: Path, typed: Iterable[str]) -> None:
    """Record the paths that a script removes. It may mean to reset their services."""
    # The shell passes on a * that has matched nothing.
    paths = [os.path.realpath(path.removesuffix("*")) for path in typed if path]
    with (script_folder / _REMOVALS).open("ab") as file:
        file.writelines(os.fsencode(path) + b"\0" for path in paths)


def removed_by_script() -> list[str]:
    if folder := os.environ.get(SCRIPT_FOLDER):
        with suppress(OSError):
            return os.fsdecode(Path(folder, _REMOVALS).read_bytes()).split("\0")[:-1]
    return []


def pulled_by_script() -> list[str]:
    """The images for which the script has run ``docker pull``, as it has typed them."""
    if folder := os.environ.get(SCRIPT_FOLDER):
        with suppress(OSError):
            return Path(folder, PULLS).read_text(errors="replace").split()
    return []
