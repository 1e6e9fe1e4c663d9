"""Runs PostgreSQL's programs from a service's image, in containers that reach only their mounts."""

import re
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.engine.client import Engine, read_output
from swarmlet.errors import SwarmletError
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.requests import PROGRAM_LABEL

#: Timeout in seconds for the removal of a container.
_REMOVAL_TIMEOUT: Final = 60.0

_LAST_BYTES: Final = slice(-4000, None)
_ERROR: Final = re.compile("FATAL|PANIC|error:")


class Program(NamedTuple):
    """A shell script with its arguments. A container that has its ``name`` is replaced."""

    name: str
    script: str
    arguments: Sequence[str]
    variables: Mapping[str, str]
    #: By path in the container: a folder or a file of the node.
    writable: Mapping[str, Path]
    readable: Mapping[str, Path]
    #: The user and group that own the database.
    owner: tuple[int, int]
    #: For its standard input. Unlike a variable, that is not stored on the node's disk.
    secret_line: str = ""


class ProgramEnd(NamedTuple):
    status: int
    #: The end of what it has printed.
    output: str

    @property
    def complaint(self) -> str:
        """The program's output from its first error on, shortened for a message.

        Without an error it is the last line, and without any output the exit status.
        """
        lines = self.output.strip().splitlines()
        errors = [n for n, line in enumerate(lines) if _ERROR.search(line)]
        words = " ".join(lines[min(errors, default=-1) :]).split()
        return " ".join(words)[:300] or f"it has ended with status {self.status}"


class RunningProgram:
    def __init__(self, engine: Engine, container_id: str, stream: trio.abc.Stream) -> None:
        self._engine = engine
        self._container_id = container_id
        self._stream = stream

    async def wait(self) -> ProgramEnd:
        """Wait for the program to exit, and return its status and output. Raises SwarmletError."""
        output = ""
        with suppress(trio.BrokenResourceError):
            output = await read_output(aiter(self._stream), _LAST_BYTES)
        return ProgramEnd(await self._engine.wait(self._container_id), output)


class ProgramRunner:
    """Runs PostgreSQL's programs in temporary containers. Methods raise SwarmletError."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._sweep_lock = trio.Lock()
        self._is_swept = False

    @asynccontextmanager
    async def started(
        self, database: DatabaseAccess, program: Program
    ) -> AsyncGenerator[RunningProgram]:
        """Run a program during the block. When the block is left, the program has ended."""
        await self.sweep()
        await self._engine.remove(program.name)
        config = (await self._engine.image(database.image)).get("Config") or {}
        body = _body(database, program, config.get("Volumes") or ())
        try:
            container_id = await self._engine.create_shielded(program.name, body)
            async with await self._engine.attach(container_id) as stream:
                await self._engine.start(container_id)
                with suppress(trio.BrokenResourceError):  # it has failed at once, and says why
                    await stream.send_all(f"{program.secret_line}\n".encode())
                yield RunningProgram(self._engine, container_id, stream)
        finally:
            with trio.move_on_after(_REMOVAL_TIMEOUT, shield=True), suppress(SwarmletError):
                await self._engine.remove(program.name)

    async def run(self, database: DatabaseAccess, program: Program) -> ProgramEnd:
        async with self.started(database, program) as running:
            return await running.wait()

    async def remove(self, name: str) -> None:
        await self._engine.remove(name)

    async def sweep(self) -> None:
        """Remove the containers of an earlier daemon. Runs once."""
        async with self._sweep_lock:
            if not self._is_swept:
                for container in await self._engine.containers(labels=[PROGRAM_LABEL]):
                    await self._engine.remove(container["Id"])
                self._is_swept = True


def _body(database: DatabaseAccess, program: Program, declared: Iterable[str]) -> dict[str, object]:
    binds = [f"{source}:{target}" for target, source in program.writable.items()]
    binds += [f"{source}:{target}:ro" for target, source in program.readable.items()]
    uid, gid = program.owner
    return {
        "Image": database.image,
        "Entrypoint": ["sh", "-c", program.script, "sh"],
        "Cmd": list(program.arguments),
        "Env": [f"{name}={value}" for name, value in program.variables.items()],
        "User": f"{uid}:{gid}",
        "WorkingDir": "/",
        "Labels": {PROGRAM_LABEL: ""},
        "Healthcheck": {"Test": ["NONE"]},
        "OpenStdin": True,
        "HostConfig": {
            "Binds": binds,
            "Tmpfs": dict.fromkeys(declared, ""),  # else each would become a volume without a name
            "NetworkMode": "none",
            "Runtime": database.runtime,
            "CapDrop": ["ALL"],
            "SecurityOpt": ["no-new-privileges", "label=disable"],
            "LogConfig": {"Type": "none"},
        },
    }
