"""Runs the user's command that comes before a backup."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.engine.client import Engine
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.features.volumes.node.shells import choose_shell
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.json_types import Json
from swarmlet.model.volumes.requests import COMMAND_TIMEOUT

#: Docker closes even a detached command's output, 4 s after its end. A background process that
#: printed to it would die of SIGPIPE. This line also marks a backup's command, of any release.
_FIRST_LINE: Final = "exec >/dev/null 2>&1\n"


_PART_FAILED: Final = (
    "a part of the command before the backup has failed, so its dump may be bad, and no backup "
    "expires; to see its output, run it with swarmlet exec; if that part may fail, add || true"
)


class CommandOutcome(NamedTuple):
    """The warnings of a backup command that has succeeded, and whether a part of it failed."""

    warnings: tuple[str, ...] = ()
    #: That part may be the dump, or one without meaning. So the backup fails, but is saved.
    has_failed_part: bool = False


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

    async def run(self, command: str, container: str, names: Collection[str]) -> CommandOutcome:
        """Run a command for the backup of some volumes. Raises SwarmletError."""

        async def probe(argv: Sequence[str]) -> int | None:
            async with self._pauser.between_pauses():  # the engine cannot enter a frozen container
                ident = await self._engine.execute(container, argv)
            return await self._wait(ident)

        shell = await choose_shell(command, probe)
        ident = await self._start_alone(container, (*shell.argv, _FIRST_LINE + command), names)
        status = await self._wait(ident)
        if shell.is_partial_failure(status):
            return CommandOutcome((_PART_FAILED,), has_failed_part=True)
        if status != 0:
            raise FailedPrecondition(f"the command before the backup {_failure(status)}")
        return CommandOutcome(shell.warnings)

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
    return f"ended with status {status}; to see its output, run it with swarmlet exec"
