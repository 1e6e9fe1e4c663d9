"""Starts a database's service on the result of a trial replay, as a failover or a restore would.

A server takes some settings only at its start, and goes on running with others that it could not
take. And its container may have files that a new one lacks, such as an extension.
"""

import errno
import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.agent.tasks.start_checks import require_bind_sources
from swarmlet.engine.client import Engine
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import TryDatabase
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.isolation import IsolatedContainers, withheld_mounts
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.programs import ProgramEnd, RunningProgram
from swarmlet.features.volumes.node.postgres.server import find_server, running_container
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.specs import ContainerSpec, Mount
from swarmlet.model.volumes import postgres_settings
from swarmlet.model.volumes.databases import volume_of
from swarmlet.model.volumes.labels import VOLUME_NAME
from swarmlet.model.volumes.requests import FetchVolumes, TryCopy
from swarmlet.rpc.core.messages import Assignment

#: Seconds for the server to take connections, and between two looks.
START_TIME: Final = 120.0
_POLL: Final = 0.2

#: The line with which PostgreSQL gives up, with or without the prefix of its log.
_REFUSAL: Final = re.compile(r"\b(?:FATAL|PANIC): .*|^postgres: .*", re.MULTILINE)

#: In its refusals: what a trial lacks by design. Huge pages may suffice for only one server.
_READ_ONLY: Final = os.strerror(errno.EROFS)
_MEMORY: Final = "shared memory"

_DATABASES: Final = "SELECT ARRAY(SELECT datname FROM pg_database WHERE datallowconn) AS names"
_MISSING: Final = """\
SELECT ARRAY(SELECT extname FROM pg_extension
  EXCEPT SELECT name FROM pg_available_extensions ORDER BY 1) AS names"""


class _Names(msgspec.Struct):
    names: list[str]


class FailedStart(NamedTuple):
    reason: str
    #: PostgreSQL itself has said so. A script may merely have missed the network.
    is_refusal: bool = False

    @classmethod
    def of(cls, end: ProgramEnd) -> "FailedStart":
        """A script's output is left out, since it may have secrets."""
        if refusal := _REFUSAL.search(end.output):
            return cls(" ".join(refusal[0].split())[:300], is_refusal=True)
        return cls(f"cut off from the network, it has ended with status {end.status}")


class TrialStarts:
    """Methods raise SwarmletError or OSError."""

    def __init__(
        self, engine: Engine, storage: VolumeStorage, containers: IsolatedContainers
    ) -> None:
        self._engine = engine
        self._storage = storage
        self._containers = containers

    async def run(self, request: TryDatabase, top: Path) -> str:
        """Start the service on a folder that stands for its volume, and remove both.

        Returns "" if its server takes connections, or else why the trial could not show that.
        Raises FailedPrecondition if it has shown the opposite.
        """
        volume = volume_of(request.path)
        attempt = request.trial.attempt
        await require_bind_sources(request.task)  # the container goes without some of them
        task = await self._containers.prepare(f"swarmlet-verify-{attempt}-{volume}", request.task)
        async with self._storage.temporary_volumes({volume: top}, attempt) as volumes:
            folder = DataFolder(await self._storage.folder(volumes[volume]), request.path)
            start = partial(self._start, request, task, volumes, folder)
            container = task.spec.container
            failure = await start(container)
            withheld = withheld_mounts(container, volumes)
            if failure and withheld:  # they may have its certificate
                container = await self._with_read_only(request, container, withheld)
                await files.in_own_thread(partial(_turn_sockets_off, folder))
                failure = await start(container)
        if failure is None:
            return ""
        if lacking := withheld_mounts(container, volumes):
            return f"it may need {lacking[0].target}, which a trial lacks ({failure.reason})"
        excuses = [_READ_ONLY] if withheld else []
        if isinstance(request.trial, FetchVolumes):  # that trial runs beside the server
            excuses.append(_MEMORY)
        if failure.is_refusal and not any(excuse in failure.reason for excuse in excuses):
            raise FailedPrecondition(
                f"the service does not work on the replayed data: {failure.reason}"
            )
        return failure.reason

    async def _with_read_only(
        self, request: TryDatabase, container: ContainerSpec, withheld: Collection[Mount]
    ) -> ContainerSpec:
        """A container that can read the ``withheld`` mounts, if this node has their files."""
        mounts = []
        for mount in container.mounts:
            source = await self._source_of(request, mount) if mount in withheld else None
            lent = Mount(type="bind", source=str(source), target=mount.target, read_only=True)
            mounts.append(lent if source else mount)
        return replace(container, mounts=tuple(mounts))

    async def _source_of(self, request: TryDatabase, mount: Mount) -> Path | None:
        if mount.type != "volume":
            return Path(mount.source) if await trio.Path(mount.source).exists() else None
        has_subpath = mount.volume_options and mount.volume_options.subpath
        if has_subpath or not re.fullmatch(VOLUME_NAME, mount.source):
            return None  # such a path could lead to any file of the node
        if isinstance(request.trial, TryCopy):
            snapshot = await self._storage.data(mount.source, request.trial.snapshot)
            return snapshot if await trio.Path(snapshot).exists() else None
        with suppress(FailedPrecondition):  # it is on a server
            return await self._storage.find(mount.source)
        return None

    async def _start(
        self,
        request: TryDatabase,
        task: Assignment,
        volumes: Mapping[str, str],
        folder: DataFolder,
        container: ContainerSpec,
    ) -> FailedStart | None:
        """Run the task with this container until its server takes connections, or it fails."""
        # With plain output, and as the first to be killed if memory runs out.
        container = replace(container, tty=False, oom_score_adj=1000)
        task = replace(task, spec=replace(task.spec, container_spec=container))
        async with self._containers.created(task, request.payloads, volumes) as container_id:
            with trio.move_on_after(START_TIME):
                if end := await self._run_until_ready(container_id, folder):
                    return FailedStart.of(end)
                return await self._missing_extension(container_id, folder)
        return FailedStart(f"cut off from the network, it took no connections in {START_TIME:g} s")

    async def _missing_extension(self, container_id: str, folder: DataFolder) -> FailedStart | None:
        """Ask each database of a started server for the extensions that its image lacks."""
        container = running_container(await self._engine.inspect(container_id))
        server = container and await find_server(self._engine, container, folder)
        if server is None:
            return None
        with suppress(FailedPrecondition):  # a backup may have an earlier password
            async with server.session(is_quiet=True) as session:
                for name in (await session.row(_DATABASES, _Names)).names:
                    quoted = name.replace('"', '""')
                    missing = await session.row(_MISSING, _Names, after=f'\\connect "{quoted}"\n')
                    if missing.names:
                        lack = f"the extension {missing.names[0]} of database {name}"
                        return FailedStart(f"its image lacks {lack}", is_refusal=True)
        return None

    async def _run_until_ready(self, container_id: str, folder: DataFolder) -> ProgramEnd | None:
        """Start a container. Returns its end, or None as soon as its server takes connections."""

        async def watch(scope: trio.CancelScope) -> None:
            with suppress(OSError):
                while not await trio.to_thread.run_sync(folder.ready_server):  # noqa: ASYNC110
                    await trio.sleep(_POLL)
                scope.cancel()

        async with await self._engine.attach(container_id) as stream:
            await self._engine.start(container_id)
            with trio.CancelScope() as scope:
                async with files.in_background(partial(watch, scope)):
                    return await RunningProgram(self._engine, container_id, stream).wait()
        return None


def _turn_sockets_off(folder: DataFolder) -> None:
    """A server could not make its socket in a folder that it may only read."""
    text = f"{folder.read_settings()}\nunix_socket_directories = ''\n"
    with folder.opened() as data:
        data.write(postgres_settings.FILE, text.encode(errors="surrogateescape"))
