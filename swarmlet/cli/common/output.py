"""Output that is no table: objects as JSON or through a template, and files."""

import json
import os
from pathlib import Path

from swarmlet.cli.app import App
from swarmlet.cli.errors import BadValue
from swarmlet.client.api import Json


def count_of(number: int, noun: str) -> str:
    """Return ``1 task`` or ``2 tasks``."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def print_object(app: App, value: Json, style: str) -> None:
    """One object as JSON on one line, or through a template."""
    if style == "json":
        app.out(json.dumps(value))
        return
    from swarmlet.cli.common import template

    app.out(template.FormatTemplate(style).render(value))


def print_objects(app: App, values: list[Json], style: str) -> None:
    """What ``inspect`` prints: a JSON array, or one line for each object."""
    if style and style != "table":
        for value in values:
            print_object(app, value, style)
    else:
        app.out_document(json.dumps(values, indent=4, ensure_ascii=False))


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
    from swarmlet.runtime import durable

    try:
        durable.replace_file(path, data)
    except OSError as exc:
        raise _write_error(path, exc.strerror or str(exc)) from exc


def _write_error(path: Path, reason: str) -> BadValue:
    return BadValue(f"cannot write {path}", why=reason)
