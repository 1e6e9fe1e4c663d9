"""Pauses the containers that write to a volume, by cgroup (docs/design/volumes.md#pauses)."""

import subprocess
import sys
from collections.abc import AsyncGenerator, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from swarmlet.agent.core.counters import parse_freezer
from swarmlet.agent.volumes import pause_guard
from swarmlet.agent.volumes.ledger import PauseRecord, VolumeLedger
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.errors import FailedPrecondition
from swarmlet.model.volumes.labels import MAX_PAUSE
from swarmlet.runtime import clock
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.wakeup import Wakeup

PROC: Final = Path("/proc")
CGROUPS: Final = Path("/sys/fs/cgroup")

#: Timeout in seconds for the guard process to exit.
_GUARD_TIMEOUT: Final = 10.0

#: Earlier pauses that are kept for each container.
_HISTORY: Final = 16

_STOPPING: Final = "a task on the volume is stopping, so it cannot be paused"


class PauseExpired(FailedPrecondition):
    """An operation that needs paused containers took longer than they may stay paused."""


class ContainerPauser:
    """Pauses containers through a guard process, and thaws them itself if the guard is killed."""

    def __init__(self, engine: Engine, ledger: VolumeLedger) -> None:
        self._engine = engine
        self._ledger = ledger
        self._stopping: set[str] = set()
        self._scopes: dict[str, trio.CancelScope] = {}
        self._frozen = frozenset[str]()
        self._thawed = Wakeup()
        #: Serialises pauses, since two volume groups may share a container.
        self._lock = trio.Lock()

    def was_paused(self, container: str, start: Instant, end: Instant) -> bool:
        """Whether a container was paused at some time between two instants."""
        pauses = self._ledger.pauses.get(container, ())
        return any(pause.began_at <= end and start <= (pause.ended_at or start) for pause in pauses)

    @contextmanager
    def stopping(self, container: str) -> Iterator[None]:
        """Prevent pauses of a container during the block, so that it gets its full grace period."""
        if container in self._scopes:
            self._scopes[container].cancel()
        self._stopping.add(container)
        try:
            yield
        finally:
            self._stopping.discard(container)

    def between_pauses(self) -> trio.Lock:
        """A lock that prevents all pauses on this node while it is held."""
        return self._lock

    async def wait_thawed(self, exec_id: str) -> None:
        """Wait for the end of a pause of an exec's container. The runtime would refuse the exec."""
        if not self._frozen:
            return
        container = (await self._engine.inspect_exec(exec_id))["ContainerID"]
        while container in self._frozen:
            await self._thawed.wait()

    async def recover(self) -> None:
        """Thaw the containers that the previous daemon left paused."""
        async with self._lock:
            await self._thaw_all()

    async def _thaw_all(self) -> None:
        pauses = self._ledger.pauses
        if not pauses:
            return
        for container, (*_, last) in list(pauses.items()):
            freezer = Path(last.freezer)
            if not last.ended_at:
                pause_guard.thaw(freezer)
                last.ended_at = clock.wall_clock()
            elif not await trio.Path(freezer).exists():
                del pauses[container]
        await self._ledger.save()

    @asynccontextmanager
    async def paused(self, names: Collection[str], seconds: float) -> AsyncGenerator[int | None]:
        """Pause all containers that write to the volumes, for the duration of the block.

        Yields the ID of the guard process, or None if no such container runs. Raises PauseExpired
        after ``seconds``.
        """
        async with self._lock:
            freezers = {
                container["Id"]: await self._find_freezer(container["Id"])
                for container in await self._engine.volume_users(names)
                if container["State"] == "running" and convert.can_write(container, names)
            }
            if freezers:
                async with self._recorded(freezers), _guard(freezers.values(), seconds) as guard:
                    yield guard
                return
        yield None

    async def _find_freezer(self, container: str) -> str:
        pid = (await self._engine.inspect(container))["State"]["Pid"]
        with suppress(OSError):
            cgroups = await trio.Path(PROC, str(pid), "cgroup").read_text()
            if freezer := parse_freezer(cgroups, container):
                return str(CGROUPS / freezer)
        raise FailedPrecondition(f"container {container[:12]} has ended, or has no cgroup to pause")

    @asynccontextmanager
    async def _recorded(self, freezers: dict[str, str]) -> AsyncGenerator[None]:
        """Record the paused containers on disk; thaw them on exit. Aborts if one is stopped."""
        if not self._stopping.isdisjoint(freezers):
            raise FailedPrecondition(_STOPPING)
        for container, freezer in freezers.items():
            earlier = self._ledger.pauses.get(container, [])[-_HISTORY:]
            self._ledger.pauses[container] = [*earlier, PauseRecord(freezer, clock.wall_clock())]
        try:
            with trio.CancelScope() as scope:
                self._scopes = dict.fromkeys(freezers, scope)
                self._frozen = frozenset(freezers)
                await self._ledger.save()
                yield
        finally:
            self._scopes = {}
            with trio.CancelScope(shield=True):
                await self._thaw_all()
            self._frozen = frozenset()
            self._thawed.notify()
        if scope.cancelled_caught:
            raise FailedPrecondition(_STOPPING)


@asynccontextmanager
async def _guard(freezers: Collection[str], seconds: float) -> AsyncGenerator[int]:
    guard = await trio.lowlevel.open_process(
        [sys.executable, "-I", "-S", pause_guard.__file__, str(seconds), *freezers],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        process_group=0,
    )
    assert guard.stdio is not None
    output = b""
    try:
        with trio.move_on_after(seconds) as limit:
            if (output := bytes(await guard.stdio.receive_some())) == b"!":
                yield guard.pid
    finally:
        with trio.move_on_after(_GUARD_TIMEOUT, shield=True):
            await guard.stdio.aclose()
            await guard.wait()
    if limit.cancelled_caught or guard.returncode == pause_guard.EXPIRED:
        raise PauseExpired(
            f"the pause did not end within {seconds:g} s; {MAX_PAUSE.name} sets the limit"
        )
    if guard.returncode != 0 or output != b"!":
        reason = output.decode(errors="replace").strip("!\n") or "its guard process was stopped"
        raise FailedPrecondition(f"the pause failed: {reason}")
