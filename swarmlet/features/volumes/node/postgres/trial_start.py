"""Starts a database's service on the result of a trial replay, as a failover or a restore would.

A server takes some settings only at its start, and goes on running with others that it could not
take. And its container may have files that a new one lacks, such as an extension.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.tasks.start_checks import require_bind_sources
from swarmlet.engine.client import Engine
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import TryDatabase
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.isolation import IsolatedContainers, withheld_paths
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.programs import ProgramEnd, RunningProgram
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes.databases import volume_of
from swarmlet.model.volumes.requests import FetchVolumes
from swarmlet.rpc.core.messages import Assignment

#: Seconds for the server to take connections, and between two looks.
START_TIME: Final = 120.0
_POLL: Final = 0.2

#: The line with which PostgreSQL gives up, with or without the prefix of its log.
_REFUSAL: Final = re.compile(r"\b(?:FATAL|PANIC): .*|^postgres: .*", re.MULTILINE)

#: What a second server may lack beside the one that runs, as with huge pages.
_MEMORY: Final = "shared memory"


def judge(end: ProgramEnd, lacking: Collection[str]) -> str:
    """Say why a service that has ended proves nothing; raise FailedPrecondition if it does.

    It had no network, and none of what is ``lacking``. So only PostgreSQL's own refusal counts, and
    only if nothing of that was missed. A script's output is left out, since it may have secrets.
    """
    for name in lacking:
        if re.search(rf"(?<![\w/]){re.escape(name)}(?!\w)", end.output):
            return f"it needs {name}, which a trial lacks"
    if refusal := _REFUSAL.search(end.output):
        words = " ".join(refusal[0].split())[:300]
        raise FailedPrecondition(f"the service does not start on the replayed data: {words}")
    return f"without a network, it has ended with status {end.status}"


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

        Returns "" if its server takes connections, else why the trial could not show that.
        """
        volume = volume_of(request.path)
        attempt = request.trial.attempt
        await require_bind_sources(request.task)  # the container goes without some of them
        name = f"swarmlet-verify-{attempt}-{volume}"
        task = _for_trial(await self._containers.prepare(name, request.task))
        async with self._storage.temporary_volumes({volume: top}, attempt) as volumes:
            folder = DataFolder(await self._storage.folder(volumes[volume]), request.path)
            with trio.move_on_after(START_TIME) as waiting:
                async with self._containers.created(task, request.payloads, volumes) as container:
                    end = await self._run_until_ready(container, folder)
        if waiting.cancelled_caught:
            return f"without a network, it took no connections within {START_TIME:g} s"
        lacking = withheld_paths(task.spec.container, volumes)
        if isinstance(request.trial, FetchVolumes):  # that trial runs on the database's own node
            lacking.append(_MEMORY)
        return judge(end, lacking) if end else ""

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


def _for_trial(task: Assignment) -> Assignment:
    """The task with plain output, and as the first to be killed if memory runs out."""
    container = replace(task.spec.container, tty=False, oom_score_adj=1000)
    return replace(task, spec=replace(task.spec, container_spec=container))
