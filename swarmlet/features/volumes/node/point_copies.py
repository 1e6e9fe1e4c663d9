"""Copies this node's volumes for a point to return to, and removes the copies again.

A point's volumes may be on several nodes. Each node keeps its tasks paused until the leader has
seen all of them paused, so all copies are of that moment.
"""

import os
import shutil
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes.messages import (
    MEET_FOR_POINT,
    REMOVE_POINT,
    TAKE_POINT,
    MeetForPoint,
    PointGroup,
    TakePoint,
)
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.capture import VolumeCapture
from swarmlet.features.volumes.node.postgres.backup_mode import BackupModes
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.quiesce import FEW_FILES, VolumeQuiescer
from swarmlet.features.volumes.node.rehearsal_copies import Reading
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.pressure import Supply
from swarmlet.model.return_points import RETURN_POINT
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.databases import volume_of
from swarmlet.model.volumes.requests import SNAPSHOTS
from swarmlet.runtime import clock
from swarmlet.runtime.clock import Instant

#: So many bytes are copied for one point unasked, if they cannot be cloned.
SMALL: Final = 256 << 20

_ASK: Final = f"{RETURN_POINT.name}=true asks for it"
_NO_ROOM: Final = "its node has too little disk space"
_MAX_REASON: Final = 300


class _Meeting:
    """The steps at which one try to take a point and the leader wait for each other."""

    def __init__(self) -> None:
        self.is_prepared = trio.Event()
        self.may_pause = trio.Event()
        self.is_paused = trio.Event()
        self.may_go_on = trio.Event()
        self.scope = trio.CancelScope()


class _JointQuiescer(VolumeQuiescer):
    """Pauses tasks at the same time as the other nodes of a point do."""

    def __init__(self, storage: VolumeStorage, pauser: ContainerPauser, meeting: _Meeting) -> None:
        super().__init__(storage, pauser)
        self._meeting = meeting

    @asynccontextmanager
    async def _paused(
        self, names: Sequence[str], seconds: float, purpose: str
    ) -> AsyncGenerator[int | None]:
        meeting = self._meeting
        if meeting.is_prepared.is_set():  # a second pause would be of a later moment
            raise FailedPrecondition("its files could not be cloned")
        meeting.is_prepared.set()
        await meeting.may_pause.wait()
        async with super()._paused(names, seconds, purpose) as guard:
            meeting.is_paused.set()
            await meeting.may_go_on.wait()
            yield guard


class PointCopies:
    """Serves the leader's requests for points."""

    def __init__(
        self, context: FeatureContext, storage: VolumeStorage, modes: BackupModes, reading: Reading
    ) -> None:
        self._agent = context.agent
        self._storage = storage
        self._modes = modes
        self._reading = reading
        #: By the folder of a try.
        self._meetings: defaultdict[str, _Meeting] = defaultdict(_Meeting)
        #: Nobody would remove what a late request copies for one of these points.
        self._removed: set[str] = set()
        self._storing = trio.Lock()
        context.nodes.handle(TAKE_POINT, self._take)
        context.nodes.handle(MEET_FOR_POINT, self._meet)
        context.nodes.handle(REMOVE_POINT, self._remove)

    async def _meet(self, request: MeetForPoint, _caller: str) -> Instant:
        if request.step == "prepare":
            await self._meetings[request.folder].is_prepared.wait()
        elif request.step == "pause":
            self._meetings[request.folder].may_pause.set()
            await self._meetings[request.folder].is_paused.wait()
        elif request.step == "go-on":
            self._meetings[request.folder].may_go_on.set()
        return clock.wall_clock()

    async def _take(self, request: TakePoint, _caller: str) -> dict[str, str]:
        """Returns why each of the volumes that were not copied was left out."""
        meeting = self._meetings[request.folder]
        missing: dict[str, str] = {}
        reason = "its copy took too long"
        try:
            with meeting.scope, trio.move_on_after(request.timeout):
                if groups := await self._choose(request, missing):
                    await self._copy(request, groups, meeting)
                copied = {name for group in groups for name in group.names}
                unknown = (name for name in request.names if name not in copied)
                return dict.fromkeys(unknown, "it was removed") | missing
        except SwarmletError as exc:
            reason = exc.message
        except OSError as exc:
            reason = str(exc)
        finally:
            meeting.is_prepared.set()
            meeting.is_paused.set()
        return dict.fromkeys(request.names, reason[:_MAX_REASON]) | missing

    async def _choose(self, request: TakePoint, missing: dict[str, str]) -> list[PointGroup]:
        """The groups that are asked for, and those that cost little time and room."""
        quiescer = VolumeQuiescer(self._storage, self._agent.pauser)
        chosen: list[PointGroup] = []
        asked_for = 0
        for group in (group for group in request.groups if group.is_required):
            folders = [await self._storage.folder(name) for name in group.names]
            if not await quiescer.can_clone(group.names):
                asked_for += sum([(await files.scan(each)).changed_size for each in folders])
            if await _spare_space(folders[0]) < asked_for:
                raise FailedPrecondition(_NO_ROOM)
            chosen.append(group)
        total = 0
        for group in (group for group in request.groups if not group.is_required):
            folders = [await self._storage.folder(name) for name in group.names]
            size = await files.in_own_thread(partial(_size_of_few, folders))
            names = [name for each in (*chosen, group) for name in each.names]
            if size is None or (total + size > SMALL and not await quiescer.can_clone(names)):
                missing |= {name: _too_slow(name, group) for name in group.names}
                continue
            # The return needs the room once more, and the services go on writing.
            needed = asked_for + 3 * (total + size) + 2 * files.RESERVE
            if await _spare_space(folders[0]) < needed:
                missing |= dict.fromkeys(group.names, _NO_ROOM)
            else:
                chosen.append(group)
                total += size
        return chosen

    async def _copy(self, request: TakePoint, groups: list[PointGroup], meeting: _Meeting) -> None:
        names = [name for group in groups for name in group.names]
        for group in groups:
            await self._storage.require_stamp(group.names, group.stamp)
        ledger = self._agent.volume_ledger
        if SNAPSHOTS not in ledger.protected:
            # By this mark, the next daemon looks for the work folder that a crash leaves behind.
            ledger.protected.add(SNAPSHOTS)
            await ledger.save()
        pauser = self._agent.pauser
        quiescer = _JointQuiescer(self._storage, pauser, meeting)
        capture = VolumeCapture(self._storage, pauser, quiescer, self._modes)
        with self._reading(names):
            copying = capture.at_one_instant(names, request.max_pause, None, must_copy=True)
            async with copying as copies, self._storing:
                if request.folder.partition(".")[0] in self._removed:
                    raise FailedPrecondition("the point was removed")
                for path in filter(None, (group.database_path for group in groups)):
                    # Else its commits would wait for ever for the copies of this time.
                    database = DataFolder(copies[volume_of(path)], path)
                    await trio.to_thread.run_sync(database.make_ordinary)
                target = await self._storage.point_folder(request.folder)
                await trio.Path(target).mkdir(parents=True)
                for name, copy in copies.items():
                    await trio.Path(copy).rename(target / name)
                await files.flush(target)

    async def _remove(self, point: str, _caller: str) -> None:
        self._removed.add(point)
        for folder in [each for each in self._meetings if each.partition(".")[0] == point]:
            self._meetings.pop(folder).scope.cancel()
        async with self._storing:
            await self._storage.remove_point(point)


def _too_slow(name: str, group: PointGroup) -> str:
    others = ", ".join(each for each in group.names if each != name and not is_anchor(each))
    together = f", together with {others}," if others else ""
    return f"its copy{together} would take too long; {_ASK}"


def _size_of_few(folders: Sequence[Path]) -> int | None:
    """The bytes in some folders; None if they have many files. Those are not even counted."""
    entries = (status for folder in folders for _, status in files.walk(os.fsencode(folder)))
    found = list(islice(entries, FEW_FILES + 1))
    return sum(status.st_size for status in found) if len(found) <= FEW_FILES else None


async def _spare_space(folder: Path) -> float:
    """What a disk can take before its node is short, and drops all of its points."""
    disk = await trio.to_thread.run_sync(shutil.disk_usage, folder)
    return await files.free_space(folder) - Supply.DISK.margin(disk.total)
