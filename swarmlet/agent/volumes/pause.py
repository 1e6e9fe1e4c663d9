"""Pauses the containers on some volumes, and unpauses them even if the daemon crashes."""

import subprocess
import sys
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from swarmlet.agent.volumes import pause_guard
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.clock import wall_clock
from swarmlet.engine.client import Engine
from swarmlet.engine.core.volumes import is_health_check_due
from swarmlet.errors import FailedPrecondition, NotFound, SwarmletError
from swarmlet.model.volume_labels import MAX_PAUSE

#: Seconds for the guard to unpause, and between two tries if it could not.
_GUARD_TIMEOUT: Final = 45.0
_RETRY: Final = 1.0

#: Seconds to wait for a gap between health checks, and between two looks.
_GAP_TIMEOUT: Final = 10.0
_GAP_CHECK: Final = 0.1


class ContainerPauser:
    """A guard process pauses and unpauses. :meth:`run` makes up for one that failed."""

    def __init__(self, engine: Engine, ledger: VolumeLedger) -> None:
        self._engine = engine
        self._ledger = ledger
        self._released = trio.Event()
        #: Two groups of volumes may have a container in common.
        self._lock = trio.Lock()

    async def run(self) -> None:
        """Unpause what a guard, or the previous daemon, left paused."""
        while True:
            self._released = trio.Event()
            try:
                async with self._lock:
                    await self._unpause_all()
            except SwarmletError:
                await trio.sleep(_RETRY)
            else:
                await self._released.wait()

    async def _unpause_all(self) -> None:
        for container in list(self._ledger.paused):
            with suppress(NotFound):
                if (await self._engine.inspect(container))["State"].get("Paused"):
                    await self._engine.unpause(container)
            self._ledger.paused.remove(container)
            await self._ledger.save()

    @asynccontextmanager
    async def paused(self, names: Collection[str], seconds: float) -> AsyncGenerator[int | None]:
        """Inside, no container writes to the volumes. Raises FailedPrecondition after ``seconds``.

        Gives a process group whose members end before the containers go on.
        """
        async with self._lock:
            users = await self._engine.volume_users(names)
            if any("starting)" in container.get("Status", "") for container in users):
                raise FailedPrecondition("a container has not passed its first health check yet")
            writers = [
                container["Id"]
                for container in users
                if container["State"] == "running"
                and any(m.get("Name") in names and m.get("RW") for m in container["Mounts"])
            ]
            if writers:
                self._ledger.paused.update(writers)
                self._released.set()  # run() waits for the lock
                await self._ledger.save()
                await self._wait_between_checks(writers)
                async with self._guard(writers, seconds) as group:
                    yield group
                return
        yield None

    async def _wait_between_checks(self, containers: list[str]) -> None:
        """A pause that meets the start of a health check can block containerd."""
        with trio.move_on_after(_GAP_TIMEOUT):
            while True:
                details = [await self._engine.inspect(container) for container in containers]
                if not any(is_health_check_due(each, wall_clock()) for each in details):
                    return
                await trio.sleep(_GAP_CHECK)

    @asynccontextmanager
    async def _guard(self, containers: list[str], seconds: float) -> AsyncGenerator[int]:
        program = [sys.executable, "-I", "-S", pause_guard.__file__]
        guard = await trio.lowlevel.open_process(
            [*program, str(self._engine.socket_path), str(seconds), *containers],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )
        assert guard.stdio is not None
        try:
            with trio.move_on_after(seconds) as limit:
                if await guard.stdio.receive_some(1):
                    yield guard.pid
                else:
                    raise FailedPrecondition("the engine did not pause the containers")
        finally:
            with trio.move_on_after(_GUARD_TIMEOUT, shield=True):
                await guard.stdio.aclose()
                await guard.wait()
        if guard.returncode is None:
            raise FailedPrecondition("the engine does not unpause the containers; check its log")
        if limit.cancelled_caught or guard.returncode != 0:
            raise FailedPrecondition(
                f"the pause did not end within {seconds:g} s; {MAX_PAUSE.name} sets the limit"
            )
