"""Output other than tables: objects as JSON or through a template, and files."""

import json
import os
from collections.abc import Iterable
from pathlib import Path

from swarmlet.cli.app import App
from swarmlet.cli.errors import BadValue
from swarmlet.client.typed import decode
from swarmlet.model import older_replies
from swarmlet.model.json_types import Json
from swarmlet.model.notices import NoticeCause, SpecNotice, WriteReply, texts_of
from swarmlet.runtime import durable


def count_of(number: int, noun: str) -> str:
    """Return ``1 task`` or ``2 tasks``."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def print_each(app: App, values: Iterable[Json]) -> None:
    """Print objects as they arrive, each as a line of JSON or through a template."""
    from swarmlet.cli.common import template  # noqa: PLC0415 - only --format needs it

    render = json.dumps if app.style == "json" else template.FormatTemplate(app.style).render
    for value in values:
        app.out(render(value))


def print_object(app: App, value: Json) -> None:
    print_each(app, [value])


def print_objects(app: App, values: list[Json]) -> None:
    """Print objects for ``inspect``: a JSON array, or with ``--format`` one line for each."""
    if app.style != "table":
        print_each(app, values)
    else:
        app.out_document(json.dumps(values, indent=4, ensure_ascii=False))


def check_writable(file: str) -> Path:
    """Check that a file can be written, before work is done for it. Raises BadValue."""
    path = Path(file)
    if path.is_dir():
        raise _write_error(path, "it is a directory")
    if not path.parent.is_dir():
        raise _write_error(path, f"there is no directory {path.parent}")
    if not os.access(path.parent, os.W_OK):
        raise _write_error(path, f"you are not allowed to write to {path.parent}")
    return path


def write_private_file(path: Path, data: bytes) -> None:
    """Replace a file atomically, readable only by its owner. Raises BadValue."""
    try:
        durable.replace_file(path, data)
    except OSError as exc:
        raise _write_error(path, exc.strerror or str(exc)) from exc


def _write_error(path: Path, reason: str) -> BadValue:
    return BadValue(f"cannot write {path}", why=reason)


def print_warnings(app: App, answer: Json, *, but: NoticeCause | None = None) -> None:
    """Print the warnings in the response to a create or update, unless already printed."""
    reply = decode(answer, WriteReply)
    notices = reply.notices
    if notices is not None:
        print_notices(app, (notice for notice in notices if notice.cause != but))
        return
    shown = texts_of(app.explained)
    for text in reply.texts:
        if not older_replies.repeats_warning(text, shown):
            app.warn(text)


def print_notices(app: App, notices: Iterable[SpecNotice]) -> None:
    """Print those of a manager's warnings that the command has not given in its own words."""
    for notice in notices:
        if not any(map(notice.repeats, app.explained)):
            app.warn(notice.text)
