"""Reads the password and the keys of a cluster's backups on the user's machine."""

import os
import sys
from pathlib import Path
from typing import Final, NamedTuple

import click

from swarmlet.cli.common.options import FILE
from swarmlet.cli.errors import BadValue
from swarmlet.cli.secret import read_data
from swarmlet.model.cluster_backups.settings import PASSWORD
from swarmlet.model.volumes import backup_secrets
from swarmlet.runtime import console

BACKUP_ENV_FILE: Final = click.option(
    "--env-file",
    default="",
    metavar="FILE",
    type=FILE,
    help="File with the lines RESTIC_PASSWORD=…, AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=….",
)


class GivenSecret(NamedTuple):
    """The password and the keys that a user has given for a backup location."""

    values: dict[str, str]
    #: The password that release 0.5 took from the same file, if that is another one.
    earlier_password: str = ""
    #: Why the values may open a place, but not create one.
    doubt: str = ""

    @property
    def data(self) -> bytes:
        return backup_secrets.format_backup_secret(self.values)

    @property
    def earlier_data(self) -> bytes:
        """The secret with the password as older releases read it; empty if that is the same.

        It is tried if the place refuses today's reading.
        """
        if not self.earlier_password:
            return b""
        return backup_secrets.format_backup_secret(self.values | {PASSWORD: self.earlier_password})


def read_env_file(file: str) -> GivenSecret:
    """The content of a backup.env ("-" is stdin), with the CA that it names. Raises BadValue."""
    source = "stdin" if file == "-" else file
    return _parse(read_data(file), Path(file).parent, source)


def _read_environment() -> GivenSecret:
    present = (name for name in backup_secrets.SECRET_KEYS if os.environ.get(name))
    lines = b"".join(os.fsencode(f"{name}={os.environ[name]}\n") for name in present)
    given = _parse(backup_secrets.exact(lines), Path(), "the environment")
    return GivenSecret(given.values)


def _parse(data: bytes, folder: Path, source: str) -> GivenSecret:
    try:
        doubt = backup_secrets.doubt_about(data)
        values = backup_secrets.given_values(_with_ca(data, folder))
    except ValueError as exc:
        raise BadValue(f"{source}: {exc}") from None
    # No release has taken such quotes from a file, so no place needs them.
    if doubt and any(value.lstrip().startswith(("'", '"')) for value in values.values()):
        raise BadValue(f"{source}: {doubt}")
    earlier = backup_secrets.earlier_file_password(data)
    return GivenSecret(values, earlier, doubt and f"{source}: {doubt}")


def _with_ca(data: bytes, folder: Path) -> bytes:
    ca_file = backup_secrets.missing_ca_file(data)
    if not ca_file:
        return data
    path = folder / os.path.expanduser(os.path.expandvars(ca_file))  # noqa: PTH111 - never raises
    return b"\n".join(map(backup_secrets.as_utf8, [data, read_data(str(path))]))


def read_secret(file: str, place: str) -> GivenSecret:
    """Read the credentials of a backup location from a file, or from restic's variables.

    Raises BadValue. A terminal is asked for a password that is missing.
    """
    given = read_env_file(file) if file else _read_environment()
    if not given.values.get(PASSWORD) and sys.stdin.isatty():
        given.values[PASSWORD] = console.prompt_hidden("Password of the backups")
    try:
        backup_secrets.parse_backup_secret(given.data, place)
    except ValueError as exc:
        raise BadValue(
            f"cannot open {place}", why=str(exc), advice="name a file with it: --env-file FILE"
        ) from None
    return given
