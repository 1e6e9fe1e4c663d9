"""Provides the files of volumes as of one instant: it pauses containers, and clones or copies."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.agent.volumes.pause import ContainerPauser, PauseExpired
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.clones import FolderCloner, has_reflinks
from swarmlet.features.volumes.node.files import FileScan
from swarmlet.features.volumes.node.stage import Stage
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes.labels import COMMAND, MAX_PAUSE, PAUSE, POLICY
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND

#: A clone takes time for each file. With more and smaller files, sending the changes is quicker.
FEW_FILES: Final = 5000
LARGE_FILE: Final = 64 << 10

#: After two pauses in a row time out, pauses are suspended for an hour, doubling up to a day.
_FIRST_COOLDOWN: Final = 3600.0
_LONGEST_COOLDOWN: Final = 86_400.0

#: Limit of passes while tasks run, and the seconds below which a pass is the last.
LIVE_PASSES: Final = 3
SHORT_PASS: Final = 2.0

# Any setting ends the default policy, and the next drain would stop the service.
_KEEP_POLICY: Final = f"(with a service's first volume setting, also set {POLICY.name}=move)"
_CLONE: Final = "keep the engine's volumes on XFS or btrfs"
PAUSE_ADVICE: Final = f"{_CLONE}, or raise {MAX_PAUSE.name} {_KEEP_POLICY}"
WITHOUT_COPY: Final = (
    f"{_CLONE}, or back up a dump, with {COMMAND.name} and {PAUSE.name}=false {_KEEP_POLICY}"
)


@dataclass
class QuiescedFiles:
    """A point-in-time view of volumes: for each, a folder that does not change, and its scan."""

    folders: dict[str, Path]
    scans: dict[str, FileScan]
    #: The tasks run again. Otherwise the folders are the volumes, and the pause lasts.
    is_clone: bool = False
    #: For how long tasks were paused, in nanoseconds. It is set when they run again.
    pause: int = 0


class _Overruns(NamedTuple):
    """How many container pauses in a row exceeded the same time limit, and when the last did."""

    limit: float
    number: int
    last_at: float

    @property
    def cooldown(self) -> float:
        """Seconds until the tasks may be paused again."""
        wait = min(_FIRST_COOLDOWN * 2 ** min(self.number - 2, 10), _LONGEST_COOLDOWN)
        return self.last_at + wait - trio.current_time() if self.number > 1 else 0


class VolumeQuiescer:
    """Quiesces this node's volumes. Methods raise SwarmletError or OSError."""

    def __init__(self, storage: VolumeStorage, pauser: ContainerPauser) -> None:
        self._storage = storage
        self._pauser = pauser
        self._uncloneable: set[str] = set()
        self._overruns: dict[tuple[str, str], _Overruns] = {}

    async def can_clone(self, names: Sequence[str]) -> bool:
        """Whether these volumes can be cloned quickly by reflink, which keeps their pause short."""
        folders = [await self._storage.folder(name) for name in names]
        if not self._uncloneable.isdisjoint(names):
            return False
        for folder in folders:
            if not await trio.to_thread.run_sync(has_reflinks, folder.parent):
                return False
        if await files.free_space(folders[0]) < 2 * files.RESERVE:
            return False  # while a clone exists, each write takes new space
        scans = [await files.scan(folder) for folder in folders]
        count = sum(len(s.changed) for s in scans)
        size = sum(s.changed_size for s in scans)
        return count <= max(FEW_FILES, size // LARGE_FILE)

    async def refuse_futile_pause(self, names: Sequence[str], seconds: float, purpose: str) -> None:
        """Raise FailedPrecondition during the cooldown that follows repeated pause timeouts."""
        overruns = self._overruns.get((names[0], purpose))
        if not overruns or overruns.limit != seconds or overruns.cooldown <= 0:
            return
        if await self._storage.running_users(names):
            raise FailedPrecondition(
                f"the last {overruns.number} pauses did not end within {seconds:g} s, so the tasks "
                f"are not paused for a while; {PAUSE_ADVICE}"
            )

    async def refuse_long_pause(self, names: Sequence[str], needed: float, seconds: float) -> None:
        """Raise FailedPrecondition if tasks run, and their pause is expected to time out."""
        if needed > seconds and await self._storage.writers(names):
            raise FailedPrecondition(
                f"a pause would take about {needed:.1f} s and may last {seconds:g} s, so the tasks "
                f"were not paused; raise {MAX_PAUSE.name}, {WITHOUT_COPY}"
            )

    async def fill(self, stages: Mapping[str, Stage], seconds: float, purpose: str) -> int:
        """Bring staging copies to the volumes' state at one instant, with a short pause.

        Returns the pause's length in nanoseconds.
        """
        names = list(stages)
        needed = 0.0
        for _ in range(LIVE_PASSES):
            needed = sum([await _live_pass(stage) for stage in stages.values()])
            if needed < min(SHORT_PASS, seconds / 2):
                break
        await self.refuse_long_pause(names, needed, seconds)
        async with self.quiesce(names, seconds, purpose=purpose, clone=False) as quiesced:
            for stage in stages.values():
                await files.in_own_thread(stage.finish)
        return quiesced.pause

    @asynccontextmanager
    async def quiesce(
        self,
        names: Sequence[str],
        seconds: float,
        *,
        purpose: str,
        clone: bool,
        signatures: Mapping[str, Sequence[int]] | None = None,
    ) -> AsyncGenerator[QuiescedFiles]:
        """Yield a point-in-time view of volumes, and the files changed since ``signatures``.

        Tasks are paused for up to ``seconds``. Pass 0 if no task runs.
        """
        folders = {name: await self._storage.folder(name) for name in names}
        async with AsyncExitStack() as stack:
            work = None
            cloners = {}
            if clone:
                work = await stack.enter_async_context(self._storage.work_folder())
                cloners = await _prepare_clones(folders, work)
            pause = self._paused(names, seconds, purpose) if seconds else nullcontext()
            async with pause as guard:
                began_at = trio.current_time()
                known = signatures or {}
                scans = {n: await files.scan(f, known.get(n, ())) for n, f in folders.items()}
                clones = await self._clone(folders, cloners, work) if work else None
                quiesced = QuiescedFiles(clones or folders, scans, is_clone=bool(clones))
                if clones is None:  # the caller reads the volumes themselves, during the pause
                    yield quiesced
                # A process on the host is not paused. If it wrote, the files are of no one instant.
                for name, folder in folders.items():
                    await files.require_unchanged(folder, scans[name])
            if guard is not None:  # else no task was running
                quiesced.pause = round((trio.current_time() - began_at) * SECOND)
            if work and clones:
                # The tasks run again. Each of their writes now takes new space, and could fill
                # the disk.
                async with files.keeping_reserve(work):
                    yield quiesced

    @asynccontextmanager
    async def _paused(
        self, names: Sequence[str], seconds: float, purpose: str
    ) -> AsyncGenerator[int | None]:
        key = (names[0], purpose)
        try:
            async with self._pauser.paused(names, seconds) as guard:
                yield guard
        except PauseExpired:
            last = self._overruns.get(key)
            number = last.number if last and last.limit == seconds else 0
            self._overruns[key] = _Overruns(seconds, number + 1, trio.current_time())
            raise
        self._overruns.pop(key, None)

    async def _clone(
        self, folders: dict[str, Path], cloners: dict[str, FolderCloner], work: Path
    ) -> dict[str, Path] | None:
        """Clone the folders. Returns None on failure, as on btrfs without copy-on-write."""
        clones = {name: work / name / folder.name for name, folder in folders.items()}
        try:
            for name, clone in clones.items():
                await files.in_own_thread(partial(cloners[name].finish, clone))
                await files.run("cp", "--archive", "--attributes-only", f"{folders[name]}/.", clone)
                await files.in_own_thread(partial(cloners[name].require_complete, clone))
        except (OSError, FailedPrecondition) as exc:
            log.warning("volume-not-cloned", volumes=list(folders), reason=str(exc))
            self._uncloneable.update(folders)
            return None
        return clones


async def _live_pass(stage: Stage) -> float:
    """Update a staging copy while tasks run.

    Returns the seconds that the same work would take during a pause.
    """
    started_at = trio.current_time()
    scan = await files.scan(stage.source)
    scanning = trio.current_time() - started_at
    # A write to a mapped page that is dirty already sets no ctime. So a signature counts only
    # after a flush, for which the pause has no time.
    await files.flush(stage.source)
    started_at = trio.current_time()
    await files.in_own_thread(partial(stage.update, scan.settled))
    copying = trio.current_time() - started_at
    return scanning + copying + scanning  # a pause begins and ends with a scan


async def _prepare_clones(folders: dict[str, Path], work: Path) -> dict[str, FolderCloner]:
    """Flush dirty pages and clone fragmented files in advance, to shorten the pause."""
    await files.flush(work)
    cloners = {name: FolderCloner(folder, work / f".{name}") for name, folder in folders.items()}
    for cloner in cloners.values():
        await files.in_own_thread(cloner.prepare)
    await files.flush(work)
    return cloners
