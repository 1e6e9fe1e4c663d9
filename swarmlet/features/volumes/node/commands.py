"""Runs a user's shell command in a container, so that it fails if any of its parts fails.

A plain ``sh -c`` reports only the last part: ``pg_dump | gzip`` would succeed without a dump.
"""

import re
import shlex
import signal
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.engine.client import Engine
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.json_types import Json
from swarmlet.model.volumes.requests import COMMAND_TIMEOUT

#: The status of a pipe whose reader has ended before its writer, as ``head`` and ``grep -q`` do.
PIPE_CLOSED: Final = 128 + signal.SIGPIPE

#: The shells that see a failure inside a pipe. The ``sh`` of Debian 12 and Ubuntu does not, but
#: their images have bash. Its options keep what that ``sh`` does with ``echo`` and ``$(…)``.
_PIPE_SHELLS: Final = (
    ("sh", "-e", "-o", "pipefail"),
    ("bash", "-e", "-o", "pipefail", "-O", "xpg_echo", "-O", "inherit_errexit"),
)

_PIPE: Final = re.compile(r"(?<!\|)\|(?!\|)")

_PIPE_UNCHECKED: Final = (
    "the image has no shell that notices a failure before a pipe (|), so the command may have "
    "failed there; write to a file in place of the pipe"
)

#: A pipe that another shell runs, as in ``su postgres -c "pg_dump | gzip"``.
_INNER_PIPE: Final = re.compile(r"""\b(sh|bash|su)\b[^|;\n]* -\w*c +["'][^"']*?""" + _PIPE.pattern)

_INNER_PIPE_UNCHECKED: Final = (
    "the command's inner shell overlooks a failure before its pipe (|); "
    "move the pipe out of the quotes, or set pipefail there"
)

#: Docker closes even a detached command's output, 4 s after its end. A background process that
#: printed to it would die of SIGPIPE. This line also marks a backup's command, of any release.
_FIRST_LINE: Final = "exec >/dev/null 2>&1\n"


class Shell(NamedTuple):
    """A shell with its options, and warnings of the failures that it would miss."""

    argv: tuple[str, ...]
    warnings: tuple[str, ...] = ()


async def strict_shell(
    command: str, run: Callable[[Sequence[str]], Awaitable[int | None]]
) -> Shell:
    """The shell for a command. ``run`` runs a program in its container, and returns the status."""
    if not _PIPE.search(command):
        return Shell(("sh", "-e"))
    has_inner_pipe = _INNER_PIPE.search(command) and "pipefail" not in command
    for argv in _PIPE_SHELLS:
        # Through sh: engines differ in how they report a program that does not exist.
        if await run(("sh", "-c", shlex.join((*argv, "-c", ":")))) == 0:
            return Shell(argv, (_INNER_PIPE_UNCHECKED,) if has_inner_pipe else ())
    return Shell(("sh", "-e"), (_PIPE_UNCHECKED,))


class BackupCommands:
    """Runs the commands that come before backups, one at a time on each volume.

    No engine can end a command. It outlives a backup that is cancelled or times out, a leader and
    this daemon. A second dump beside it would write into the same file.
    """

    def __init__(self, engine: Engine, storage: VolumeStorage, pauser: ContainerPauser) -> None:
        self._engine = engine
        self._storage = storage
        self._pauser = pauser
        #: The exec IDs of the commands that have had their hour.
        self._overdue: set[str] = set()

    async def run(self, command: str, container: str, names: Collection[str]) -> tuple[str, ...]:
        """Run a command for the backup of some volumes. Returns warnings; raises SwarmletError."""

        async def probe(argv: Sequence[str]) -> int | None:
            async with self._pauser.between_pauses():  # the engine cannot enter a frozen container
                ident = await self._engine.execute(container, argv)
            return await self._wait(ident)

        shell = await strict_shell(command, probe)
        ident = await self._start_alone(
            container, (*shell.argv, "-c", _FIRST_LINE + command), names
        )
        status = await self._wait(ident)
        if status != 0:
            raise FailedPrecondition(f"the command before the backup {_failure(status)}")
        return shell.warnings

    async def _start_alone(
        self, container: str, argv: Sequence[str], names: Collection[str]
    ) -> str:
        """Start a command when no earlier one runs on the volumes, and return its exec ID."""
        while True:
            async with (
                self._pauser.between_pauses()
            ):  # it also keeps other backups from starting one
                earlier = await self._running_command(names)
                if not earlier:
                    # If this were cancelled, the command could start after the next backup's check.
                    with trio.CancelScope(shield=True):
                        return await self._engine.execute(container, argv)
            with suppress(NotFound):  # it has ended with its container
                # Not a second hour: other volumes wait for the repository meanwhile.
                if earlier in self._overdue or await self._wait(earlier) is None:
                    raise FailedPrecondition(
                        "the command of an earlier backup still runs after an hour; "
                        "end it with swarmlet exec, or restart the service"
                    )

    async def _running_command(self, names: Collection[str]) -> str:
        """The exec ID of a backup's command that runs in any container on the volumes; else ""."""
        for container in await self._storage.running_users(names):
            idents: list[str] = []
            with suppress(NotFound):
                idents = (await self._engine.inspect(container["Id"])).get("ExecIDs") or []
            for ident in idents:
                with suppress(NotFound):
                    if _is_running_command(await self._engine.inspect_exec(ident)):
                        return ident
        return ""

    async def _wait(self, ident: str) -> int | None:
        status = await self._engine.wait_exit_code(ident, COMMAND_TIMEOUT)
        if status is None:
            self._overdue.add(ident)
        return status


def _is_running_command(details: Json) -> bool:
    arguments = (details.get("ProcessConfig") or {}).get("arguments") or [""]
    return bool(details["Running"] and arguments[-1].startswith(_FIRST_LINE))


def _failure(status: int | None) -> str:
    if status is None:
        return "did not end within an hour; no other starts while it runs"
    if status == PIPE_CLOSED:
        return f"ended with status {status}: a part of a pipe was cut off, as by head or grep -q"
    return (
        f"ended with status {status}, and each of its parts must succeed; "
        "to see its output, run it with swarmlet exec"
    )
