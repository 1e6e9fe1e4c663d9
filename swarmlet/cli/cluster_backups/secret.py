"""Reads the password and the keys of a cluster's backups on the user's machine."""

import codecs
import os
import re
import sys
from pathlib import Path
from typing import Final

import click

from swarmlet.cli.common.options import FILE
from swarmlet.cli.errors import BadValue
from swarmlet.cli.secret import read_data
from swarmlet.model.cluster_backups.settings import PASSWORD
from swarmlet.model.volumes import labels
from swarmlet.runtime import console

BACKUP_ENV_FILE: Final = click.option(
    "--env-file",
    default="",
    metavar="FILE",
    type=FILE,
    help="File with the lines RESTIC_PASSWORD=…, AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=….",
)

_ASSIGNMENT: Final = re.compile(rb"[ \t]*(?:export[ \t]+)?(\w+)=([^\r\n]*)(\r?\n?)")
_QUOTED: Final = re.compile(rb"""(?:'([^']*)'|"([^"$`\\]*)")(?:[ \t]+(?:#.*)?)?""")


def read_env_file(file: str) -> bytes:
    """The content of a backup.env ("-" is stdin), with the CA that it names. Raises BadValue."""
    return _with_ca(_without_shell_syntax(read_data(file), file), Path(file).parent, file)


def _without_shell_syntax(data: bytes, source: str) -> bytes:
    """Drop ``export`` and quotes, so that the values are those that restic gets from a shell."""
    lines = data.removeprefix(codecs.BOM_UTF8).splitlines(keepends=True)
    for position, line in enumerate(lines):
        if match := _ASSIGNMENT.fullmatch(line):
            name, value, ending = match.groups()
            if quoted := _QUOTED.fullmatch(value):
                value = quoted[1] or quoted[2] or b""
            elif value.startswith((b'"', b"'")):
                raise BadValue(
                    f"{source}: line {position + 1} has quotes that a shell would interpret",
                    advice=f"write the value in single quotes: {name.decode()}='…'",
                )
            lines[position] = name + b"=" + value + ending
    return b"".join(lines)


def _with_ca(data: bytes, folder: Path, source: str) -> bytes:
    try:
        ca_file = labels.missing_ca_file(data)
    except ValueError as exc:
        raise BadValue(f"{source}: {exc}") from None
    return data + b"\n" + read_data(str(folder / ca_file)) if ca_file else data


def read_secret(file: str, place: str) -> bytes:
    """All that opens a place: from a file, or else from restic's variables. Raises BadValue.

    A terminal is asked for a password that is missing.
    """
    if file:
        data = read_env_file(file)
    else:
        present = (name for name in labels.SECRET_KEYS if os.environ.get(name))
        lines = b"".join(os.fsencode(f"{name}={os.environ[name]}\n") for name in present)
        data = _with_ca(lines, Path(), "the environment")
    asked = {}
    if not labels.password_in(data) and sys.stdin.isatty():
        asked[PASSWORD] = console.prompt_hidden("Password of the backups")
    try:
        values = labels.parse_backup_secret(data, place, defaults=asked)
    except ValueError as exc:
        raise BadValue(
            f"cannot open {place}", why=str(exc), advice="name a file with it: --env-file FILE"
        ) from None
    return labels.format_backup_secret(values)
