"""Keeps a second PostgreSQL server off a data folder that a task of this node has open.

PostgreSQL's own lock is a process ID and a piece of shared memory. Another container sees neither,
so a second server starts, and the two overwrite each other's commits. The rule looks only at what
runs now, so it holds whichever command has led to the start.
"""

import posixpath
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final, NamedTuple

from swarmlet.engine.core.convert import Container
from swarmlet.errors import VolumeInUse
from swarmlet.model.volumes.databases import find_data, looks_like_postgres
from swarmlet.rpc.core.messages import Assignment

_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash"})
_SEPARATORS: Final = ";&|\n"

#: With one of these as its first option, ``postgres`` prints something and ends.
_QUERIES: Final = frozenset({"-V", "--version", "-C", "--help", "--describe-config"})

#: An option that takes the place of ``PGDATA``.
_FOLDER_OPTION: Final = re.compile(r"(?:^-D ?| -D ?|data[_-]directory=)(/\S*)")


class InspectedTask(NamedTuple):
    """A task whose templates are filled in, and its container."""

    task: Assignment
    container: Container


def require_only_server(starting: InspectedTask, running: Iterable[InspectedTask]) -> None:
    """Raise VolumeInUse if a task would run PostgreSQL on the files of a running server."""
    folder = _served_folder(starting)
    if not folder:
        return
    for other in running:
        if _served_folder(other) != folder:
            continue
        name = other.task.service_name
        if other.task.service_id != starting.task.service_id:
            remedy = "stop one of the two services, or give it another volume"
        elif other.task.slot == starting.task.slot:
            remedy = "set the order of its updates and rollbacks to stop-first"
        else:
            remedy = "run one replica, or give each its own volume"
        raise VolumeInUse(
            f"waiting for a task of {name}, which runs PostgreSQL on {folder}; "
            f"a second server would destroy the data, so {remedy}"
        )


def _served_folder(server: InspectedTask) -> str:
    """A server's data folder, as a volume's name or a host's path, with the path below it.

    It is "" for other programs, and for a folder that no other task can mount.
    """
    options = _server_options(server)
    if options is None:
        return ""
    named = _FOLDER_OPTION.findall(" ".join(options))
    folder = named[-1] if named else server.container.pgdata
    targets = set(server.container.mount_paths)
    sources = {}
    for mount in server.task.spec.container.mounts:
        target = posixpath.normpath("/" + mount.target.lstrip("/"))
        targets.add(target)
        if mount.source and not mount.read_only:
            subpath = mount.volume_options.subpath if mount.volume_options else ""
            sources[target] = posixpath.join(mount.source, subpath)
    return find_data(folder, sources, targets).path


def _server_options(server: InspectedTask) -> Sequence[str] | None:
    """The options with which a container runs the server; None if it runs something else.

    ``PGDATA`` alone does not tell. Backup tools are built on the same image, and must keep running
    beside the server.
    """
    spec = server.task.spec.container
    if "PGAUTO_ONESHOT=yes" in spec.env:
        return None  # pgautoupgrade has the server's command, but only checks or upgrades the files
    for program, *options in _commands_in(server.container.argv):
        if program == "postgres" and _QUERIES.isdisjoint(options[:1]):
            return options
    runs_image_command = not spec.command and not spec.args
    return () if runs_image_command and looks_like_postgres(spec) else None


def _commands_in(argv: Sequence[str]) -> Iterator[list[str]]:
    """The commands that a command line runs, without the shells and wrappers around them."""
    if not argv:
        return
    program = posixpath.basename(argv[0])
    rest = argv[1:]
    if program in _SHELLS and len(rest) > 1 and rest[0].startswith("-"):
        for command in _script_commands(rest[-1]):
            yield from _commands_in(command)
    elif program == "docker-entrypoint.sh" and rest and rest[0].startswith("-"):
        yield ["postgres", *rest]  # the official image takes options without the program's name
    elif program in {"exec", *_SHELLS} or "entrypoint" in program:
        yield from _commands_in(rest)
    elif program in {"gosu", "su-exec"}:
        yield from _commands_in(rest[1:])  # after the user, who is called postgres too
    else:
        yield [program, *rest]


def _script_commands(script: str) -> Iterator[list[str]]:
    """The words of each command in a shell script, up to the first quote that is not closed."""
    lines = script.replace("\\\n", " ").splitlines()
    code = "\n".join(line for line in lines if not line.lstrip().startswith("#"))
    words = shlex.shlex(code, posix=True, punctuation_chars=_SEPARATORS)
    words.whitespace = " \t"
    words.whitespace_split = True
    words.commenters = ""  # it would swallow the line's end, and so join two commands
    with suppress(ValueError):
        for is_separator, command in groupby(words, _is_separator):
            if not is_separator:
                yield list(command)


def _is_separator(word: str) -> bool:
    return bool(word) and not word.strip(_SEPARATORS)
