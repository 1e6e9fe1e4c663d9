"""The folders of the versions on a machine: each is a virtual environment."""

import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from swarmlet.cli.system.install import LINKS
from swarmlet.runtime import systemd
from swarmlet.runtime.systemd import VERSIONS


def _is_used(folder: Path) -> bool:
    """Whether the unit, the command ``swarmlet`` or another process refers to a folder."""
    references = [os.fsencode(link.resolve()) for link in LINKS]
    processes = [p for p in Path("/proc").glob("[0-9]*") if p.name != str(os.getpid())]
    for file in (systemd.FILE, *(process / "cmdline" for process in processes)):
        with suppress(OSError):
            references.append(file.read_bytes())
    return any(os.fsencode(f"{folder}/") in reference for reference in references)


def discard_if_unused() -> None:
    """Remove the version that this process runs, unless it was put to use. Raises OSError."""
    folder = Path(sys.prefix)
    if folder.parent == VERSIONS and not _is_used(folder):
        shutil.rmtree(folder)
        VERSIONS.rmdir()


def prune(previous: str) -> None:
    """Remove the unused versions, but keep that of the program ``previous`` for a downgrade."""
    for folder in VERSIONS.glob("[0-9]*"):
        if not Path(previous).is_relative_to(folder) and not _is_used(folder):
            shutil.rmtree(folder)
