"""Files that commands make where the user says: the old one or the new one, never a half."""

import os
from pathlib import Path

from swarmlet.cli.problems import BadValue


def check_writable(file: str) -> Path:
    """Where a file is to be written: known to be impossible before anything is asked for it.

    Raises BadValue.
    """
    path = Path(file)
    if path.is_dir():
        raise _write_error(path, "it is a directory")
    if not path.parent.is_dir():
        raise _write_error(path, f"there is no directory {path.parent}")
    if not os.access(path.parent, os.W_OK):
        raise _write_error(path, f"you are not allowed to write to {path.parent}")
    return path


def write_private_file(path: Path, data: bytes) -> None:
    """Write it, for its owner only. Raises BadValue."""
    from swarmlet import durable

    try:
        durable.replace_file(path, data)
    except OSError as exc:
        raise _write_error(path, exc.strerror or str(exc)) from exc


def _write_error(path: Path, reason: str) -> BadValue:
    return BadValue(f"cannot write {path}", why=reason)
