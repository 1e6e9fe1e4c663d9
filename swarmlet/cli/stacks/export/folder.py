"""The folder of an export: only its user can read it, and it is a project only once it is whole."""

import os
import shutil
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmlet.cli.common.archives import file_errors
from swarmlet.cli.errors import BadValue
from swarmlet.cli.interruption import interrupted_by_sigterm
from swarmlet.cli.stacks.export.core.contents import COMPOSE_FILE
from swarmlet.model.file_archives import ArchiveEntry, EntryKind
from swarmlet.runtime import durable

_DRAFT: Final = "unfinished-export"


def require_empty(folder: Path) -> None:
    """Raise BadValue unless a folder is missing or empty."""
    with file_errors("read", folder):
        if not os.path.lexists(folder) or (folder.is_dir() and not any(folder.iterdir())):
            return
        if (folder / _DRAFT).exists():
            raise BadValue(
                f"{folder} has an export that has not finished",
                advice="if that no longer runs, remove the folder and export again",
            )
    raise BadValue(f"{folder} exists, and is not an empty folder", advice="name a new folder")


@contextmanager
def drafting(folder: Path) -> Generator[Path]:
    """Yield a temporary folder whose files move into ``folder`` only if the block succeeds."""
    draft = folder / _DRAFT
    is_new = not folder.exists()
    with file_errors("write", folder), interrupted_by_sigterm(), _private_files():
        require_empty(folder)
        folder.mkdir(parents=True, exist_ok=True)
        folder.chmod(0o700)
        draft.mkdir()  # of two exports at once, the second fails here
        try:
            yield draft
            _sync_files(draft)
        except BaseException:
            shutil.rmtree(draft, ignore_errors=True)
            if is_new:
                with suppress(OSError):
                    folder.rmdir()
            raise
        # The Compose file comes last, so that nothing can start on a part of the data.
        for path in sorted(draft.iterdir(), key=lambda path: path.name == COMPOSE_FILE):
            path.rename(folder / path.name)
        draft.rmdir()
        durable.sync_directory(folder)


@contextmanager
def _private_files() -> Generator[None]:
    earlier = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(earlier)


def _sync_files(top: Path) -> None:
    for parent, _, names in os.walk(top):
        for path in (Path(parent, name) for name in names):
            if not path.is_symlink():
                with path.open("rb") as file:
                    os.fsync(file.fileno())
        durable.sync_directory(Path(parent))


def write_entries(top: Path, entries: Iterable[ArchiveEntry]) -> None:
    """Write new files, without their owners and modes. Raises OSError if one exists."""
    for entry in entries:
        path = top.joinpath(*entry.path)
        path.parent.mkdir(parents=True, exist_ok=True)
        if entry.kind is EntryKind.FOLDER:
            path.mkdir()
        elif entry.kind is EntryKind.LINK:
            path.symlink_to(os.fsdecode(entry.data))
        else:
            with path.open("xb") as file:
                file.write(entry.data)
