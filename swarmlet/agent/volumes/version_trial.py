"""Tries a database's new image on a sample, before an update stops the running server.

:mod:`swarmlet.agent.core.major_versions` judges the result. No container of a trial has a network
or a real volume.
"""

import io
import math
import os
import posixpath
import tarfile
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.agent.core import major_versions
from swarmlet.agent.core.major_versions import SamplePlace, TrialEnd, VersionRefusal
from swarmlet.agent.volumes import postgres_servers
from swarmlet.agent.volumes.postgres_servers import InspectedTask
from swarmlet.engine.client import Engine, OutputReader
from swarmlet.engine.core import convert
from swarmlet.errors import EngineError, NotFound, SwarmletError
from swarmlet.model.json_types import JsonObject
from swarmlet.model.volumes.databases import volume_of
from swarmlet.model.volumes.requests import PROGRAM_LABEL
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log

#: Seconds for each step of a trial, between looks at the sample, and for removing the containers.
STEP_TIMEOUT: Final = 60.0
_POLL: Final = 0.2
_REMOVAL_TIMEOUT: Final = 60.0

#: The value of ``PROGRAM_LABEL`` on the containers of a trial.
_KIND: Final = "version-trial"

_LAST_BYTES: Final = slice(-4000, None)

#: Where the container that makes the sample has its volume.
_SAMPLE: Final = "/swarmlet-sample"

#: The settings that a trial takes from the task. Others would give it ports, devices or a network.
_KEPT_SETTINGS: Final = frozenset(
    {"Mounts", "Tmpfs", "ReadonlyRootfs", "Init", "ShmSize", "Runtime", "GroupAdd", "Ulimits"}
    | {"Memory", "NanoCpus", "PidsLimit", "CapDrop", "SecurityOpt"}
)


class UncreatedTask(NamedTuple):
    """A task that has no container yet. Its templates are filled in."""

    task: Assignment
    #: The engine's name for its image.
    image: str
    #: Its secrets and configs, each as a path on the node and one in the container.
    files: Sequence[tuple[str, str]]


class _Data(NamedTuple):
    """The data folder of the running server."""

    #: Its volume, with the path below it.
    name: str
    version: str
    uid: int
    gid: int


class _Process:
    """A container that was started, with the end of its output so far."""

    def __init__(self, engine: Engine, container_id: str, stream: trio.abc.Stream) -> None:
        self.container_id = container_id
        #: None while it runs.
        self.exit_code: int | None = None
        self._engine = engine
        self._reader = OutputReader(aiter(stream))
        self._output = b""

    @property
    def output(self) -> str:
        return self._output.decode(errors="replace")

    async def wait(self, seconds: float) -> None:
        """Collect its output until it ends, but for this time at most."""
        with trio.move_on_after(seconds) as waiting, suppress(trio.BrokenResourceError):
            async for chunk in self._reader:
                self._output = (self._output + chunk)[_LAST_BYTES]
        if not waiting.cancelled_caught:
            self.exit_code = await self._engine.wait(self.container_id)


class VersionTrials:
    """Runs this node's trials, one at a time."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._turn = trio.Lock()

    async def refusal(self, new: UncreatedTask, running: InspectedTask) -> VersionRefusal | None:
        """Why a task must not replace a server; None unless that is proven.

        Raises EngineUnavailable.
        """
        try:
            return await self._find_refusal(new, running)
        except (EngineError, NotFound, OSError) as exc:
            log.warning("version-trial-undecided", task=new.task.name, reason=str(exc))
            return None

    async def _find_refusal(
        self, new: UncreatedTask, running: InspectedTask
    ) -> VersionRefusal | None:
        image = await self._engine.image(new.image)
        old_image = (await self._engine.inspect(running.container.id))["Image"]
        if image["Id"] == old_image and _starts_alike(new.task, running.task):
            return None
        data = await self._data_of(running)
        place = major_versions.place_of_sample(new.task.spec.container, data.name) if data else None
        if data is None or place is None:
            return None
        pgdata = _pgdata([*((image.get("Config") or {}).get("Env") or ()), *_env(new.task)])
        is_moved = not place.is_at(running.container.pgdata)
        if await self._leaves_data(new.task, pgdata, data, is_moved=is_moved):
            return None
        async with self._cleaned_turn():
            servers = await self._servers_in(new)
            if servers <= {data.version}:
                return None
            volume = await self._make_sample(running, old_image, data, place)
            end = await self._start_on_sample(new, place, volume, pgdata)
        if major_versions.cannot_open(data.version, servers, end):
            return VersionRefusal(new.task.service_name, data.name, data.version, servers, end)
        log.info("version-trial-passed", task=new.task.name, has_used_sample=end.has_used_sample)
        return None

    async def _data_of(self, running: InspectedTask) -> _Data | None:
        container = running.container
        name = postgres_servers.mounted_name(running.task, container.pgdata, container.mount_paths)
        if not name:
            return None
        archive = await self._engine.small_file(container.id, f"{container.pgdata}/PG_VERSION")
        with suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            member = tar.next()
            if member and member.isreg() and (file := tar.extractfile(member)):
                version = file.read(10).decode(errors="replace").strip()
                return _Data(name, version, member.uid, member.gid)
        return None

    async def _leaves_data(
        self, task: Assignment, pgdata: str, data: _Data, *, is_moved: bool
    ) -> bool:
        """Whether a task is meant to run on another folder, as in an upgrade by dump.

        Another ``PGDATA`` in its image alone does not say so: version 18 has changed the default.
        Nor does another volume there while the data is mounted as before (else it ``is_moved``):
        a deployment adds one for each volume that the image declares.
        """
        name = postgres_servers.mounted_name(task, pgdata)
        if name in {"", data.name}:
            return False
        is_other_volume = volume_of(name) != volume_of(data.name)
        if _pgdata(_env(task)) or (is_other_volume and is_moved):
            return True
        return await postgres_servers.has_data(self._engine, name)

    # --- the steps ------------------------------------------------------------------------------

    async def _servers_in(self, new: UncreatedTask) -> frozenset[str]:
        """The major versions of all servers in a task's image."""
        body = _script_body(new.task, new.image, major_versions.LIST_SERVERS)
        listing = await self._run_to_end(await self._create("servers", body))
        if listing.exit_code is None:  # a part of the list may lack the server for an upgrade
            raise TimeoutError("the search for servers in the new image has not ended")
        return major_versions.versions_in(listing.output)

    async def _make_sample(
        self, running: InspectedTask, image: str, data: _Data, place: SamplePlace
    ) -> str:
        """Have the running image create an empty database; return the name of its volume."""
        folder = posixpath.normpath(posixpath.join(_SAMPLE, place.path))
        script = 'initdb --no-sync --auth=trust -D "$1" && test "$(cat "$1/PG_VERSION")" = "$2"'
        body = _script_body(running.task, image, script, folder, data.version)
        body["User"] = f"{data.uid}:{data.gid}"
        # It has no name, so the engine removes it with the container.
        body["HostConfig"]["Mounts"] = [{"Type": "volume", "Target": _SAMPLE}]
        container_id = await self._create("sample", body)
        await self._engine.put_archive(container_id, "/", _files_for_initdb(data, folder))
        initdb = await self._run_to_end(container_id)
        if initdb.exit_code != 0:
            raise OSError(f"the running image makes no sample: {initdb.output[-300:]}")
        mounts = (await self._engine.inspect(container_id))["Mounts"]
        return next(str(mount["Name"]) for mount in mounts if mount["Destination"] == _SAMPLE)

    async def _start_on_sample(
        self, new: UncreatedTask, place: SamplePlace, volume: str, pgdata: str
    ) -> TrialEnd:
        """Start a task's own command on the sample, and watch it until its intention shows."""
        top = Path((await self._engine.volume(volume))["Mountpoint"])
        # Each server that opens a database writes this file, and each upgrade moves or renames it.
        control_file = top / place.path / "global/pg_control"
        untouched = await _fingerprint(control_file)
        if untouched is None:
            raise OSError(f"the node does not see the engine's file {control_file}")
        container = major_versions.with_sample(new.task.spec.container, place, volume)
        task = replace(new.task, spec=replace(new.task.spec, container_spec=container))
        body = convert.create_body(task, files=new.files) | {"Image": new.image}
        async with self._started(await self._create("task", body)) as process:
            with trio.move_on_after(STEP_TIMEOUT):
                while process.exit_code is None and await _fingerprint(control_file) == untouched:
                    await process.wait(_POLL)
            # In this order, or a server that has just opened the sample would count as another.
            serves = process.exit_code is None and await self._has_server(process, pgdata)
            has_used_sample = await _fingerprint(control_file) != untouched
        is_elsewhere = not place.is_at(pgdata)
        return TrialEnd(has_used_sample, process.exit_code, serves and is_elsewhere, process.output)

    async def _has_server(self, process: _Process, pgdata: str) -> bool:
        try:
            await self._engine.small_file(process.container_id, f"{pgdata}/postmaster.pid")
        except NotFound:
            return False
        return True

    # --- containers -----------------------------------------------------------------------------

    @asynccontextmanager
    async def _cleaned_turn(self) -> AsyncGenerator[None]:
        """Wait for other trials to end, and leave no container behind."""
        async with self._turn:
            await self._remove_containers()  # of a daemon that was killed
            try:
                yield
            finally:
                with trio.move_on_after(_REMOVAL_TIMEOUT, shield=True), suppress(SwarmletError):
                    await self._remove_containers()

    async def _remove_containers(self) -> None:
        # The task's comes first: the sample's volume goes with the last container that uses it.
        for step in ("task", "sample", "servers"):
            await self._engine.remove(f"swarmlet-{_KIND}-{step}")

    async def _create(self, step: str, body: JsonObject) -> str:
        settings = {k: v for k, v in body["HostConfig"].items() if k in _KEPT_SETTINGS}
        settings |= {"NetworkMode": "none", "LogConfig": {"Type": "none"}}
        settings["OomScoreAdj"] = 1000  # if memory runs out, the running server must not be killed
        own = {"Labels": {PROGRAM_LABEL: _KIND}, "Healthcheck": {"Test": ["NONE"]}, "Tty": False}
        name = f"swarmlet-{_KIND}-{step}"
        return await self._engine.create_shielded(name, body | own | {"HostConfig": settings})

    @asynccontextmanager
    async def _started(self, container_id: str) -> AsyncGenerator[_Process]:
        async with await self._engine.attach(container_id) as stream:
            await self._engine.start(container_id)
            yield _Process(self._engine, container_id, stream)

    async def _run_to_end(self, container_id: str) -> _Process:
        async with self._started(container_id) as process:
            with trio.move_on_after(STEP_TIMEOUT):
                await process.wait(math.inf)
        return process


def _env(task: Assignment) -> Sequence[str]:
    return task.spec.container.env


def _pgdata(env: Sequence[str]) -> str:
    return dict(entry.partition("=")[::2] for entry in env).get("PGDATA", "")


def _starts_alike(one: Assignment, other: Assignment) -> bool:
    """Whether two tasks of one image run the same server. An image may have several."""
    first, second = one.spec.container, other.spec.container
    return (first.command, first.args, first.env) == (second.command, second.args, second.env)


def _script_body(task: Assignment, image: str, script: str, *arguments: str) -> JsonObject:
    """A container that runs a shell script, and finds programs as the task does."""
    return {
        "Image": image,
        "Entrypoint": ["sh", "-c", script, "sh"],
        "Cmd": list(arguments),
        "Env": [entry for entry in _env(task) if entry.startswith(("PATH=", "LD_LIBRARY_PATH="))],
        "WorkingDir": "/",
        "HostConfig": {"Runtime": task.spec.container.runtime, "CapDrop": ["ALL"]},
    }


async def _files_for_initdb(data: _Data, folder: str) -> AsyncIterator[bytes]:
    """An archive with the sample's folders, and a name for their owner, which initdb needs."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        users = f"postgres:x:{data.uid}:{data.gid}::/:/bin/sh\n".encode()
        entry = tarfile.TarInfo("etc/passwd")
        entry.size = len(users)
        tar.addfile(entry, io.BytesIO(users))
        for path in (*reversed(Path(folder).parents[:-1]), Path(folder)):
            entry = tarfile.TarInfo(str(path).lstrip("/"))
            entry.type = tarfile.DIRTYPE
            entry.mode = 0o755
            entry.uid = data.uid
            entry.gid = data.gid
            tar.addfile(entry)
    yield archive.getvalue()


async def _fingerprint(file: Path) -> tuple[int, int] | None:
    """What changes when a file is written or replaced, but not with its owner; None if missing."""
    try:
        found = await trio.to_thread.run_sync(os.lstat, file)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return found.st_ino, found.st_mtime_ns
