"""Copies this node's volumes for the rehearsal of a deployment, and removes the copies again."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager

import trio

from swarmlet.engine.core.volumes import is_stopped, parse_volume
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes.messages import (
    COPY_VOLUMES,
    REMOVE_COPIES,
    VERIFY_COPY,
    CopyVolumes,
    RemoveCopies,
    VerifyCopy,
    error_reply,
)
from swarmlet.features.volumes.node.capture import VolumeCapture
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.features.volumes.node.verification import VerificationRunner
from swarmlet.model.naming import REHEARSAL_LABEL
from swarmlet.model.volumes.requests import SNAPSHOTS, VolumeReply

#: Returns a block that is given up if one of these volumes is moved, restored or removed.
Reading = Callable[[Sequence[str]], AbstractContextManager[None]]


class RehearsalCopies:
    """Serves the leader's requests for a rehearsal. Each of them may be repeated."""

    def __init__(
        self,
        context: FeatureContext,
        storage: VolumeStorage,
        capture: VolumeCapture,
        verifier: VerificationRunner,
        reading: Reading,
    ) -> None:
        self._engine = context.engine
        self._agent = context.agent
        self._storage = storage
        self._capture = capture
        self._verifier = verifier
        self._reading = reading
        self._locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._copying: dict[str, trio.CancelScope] = {}
        #: By rehearsal: its complete copies. After a crash, a volume that exists may be empty.
        self._complete: defaultdict[str, set[str]] = defaultdict(set)
        #: The rehearsals that have ended. Nobody would remove what a late request copies for one.
        self._ended: set[str] = set()
        context.nodes.handle(COPY_VOLUMES, self._copy)
        context.nodes.handle(VERIFY_COPY, self._verify)
        context.nodes.handle(REMOVE_COPIES, self._remove)

    async def _copy(self, request: CopyVolumes, _caller: str) -> VolumeReply:
        ident = request.labels[REHEARSAL_LABEL]
        async with self._locks[ident]:
            with trio.CancelScope() as self._copying[ident]:
                try:
                    if ident not in self._ended:
                        await self._copy_once(request, self._complete[ident])
                        return VolumeReply()
                except (SwarmletError, OSError) as exc:
                    return error_reply(exc)
                finally:
                    del self._copying[ident]
        return VolumeReply(error="the rehearsal has ended")

    async def _copy_once(self, request: CopyVolumes, complete: set[str]) -> None:
        names = list(request.stamps)
        if complete.issuperset(names):
            return
        for name, stamp in request.stamps.items():
            await self._storage.require_stamp([name], stamp)
            await self._make_way(request.prefix + name, request.labels)
        # By this mark, the next daemon looks for the work folder that a crash leaves behind.
        ledger = self._agent.volume_ledger
        ledger.protected.add(SNAPSHOTS)
        # After a prune, the rehearsal would run on empty volumes, and might pass.
        ledger.protected.update(request.prefix + name for name in names)
        await ledger.save()
        with self._reading(names):
            copying = self._capture.at_one_instant(
                names, request.max_pause, request.database, must_copy=True
            )
            async with copying as folders:
                for name, folder in folders.items():
                    await self._storage.adopt_volume(request.prefix + name, folder, request.labels)
        complete.update(names)

    async def _make_way(self, copy: str, labels: Mapping[str, str]) -> None:
        """Remove what an earlier try has left under a copy's name, and nothing else."""
        if await self._storage.find(copy) is None:
            return
        if await self._storage.labels(copy) != labels:
            raise FailedPrecondition(f"another volume has the name {copy}")
        await self._engine.remove_volume(copy)

    async def _verify(self, request: VerifyCopy, _caller: str) -> VolumeReply:
        try:
            passed = await self._verifier.check(request.container, request.command)
        except FailedPrecondition as exc:
            return error_reply(exc)
        return VolumeReply(warnings=passed.warnings)

    async def _remove(self, request: RemoveCopies, _caller: str) -> None:
        """Remove a rehearsal's volumes. Raises SwarmletError while one of its containers runs."""
        ident = request.rehearsal
        self._ended.add(ident)
        if ident in self._copying:
            self._copying[ident].cancel()
        containers = await self._engine.containers(labels=[f"{REHEARSAL_LABEL}={ident}"])
        if not all(map(is_stopped, containers)):
            raise FailedPrecondition("a container of the rehearsal still runs")
        async with self._locks[ident]:
            for volume in map(parse_volume, await self._engine.volumes()):
                if volume.labels.get(REHEARSAL_LABEL) == ident:
                    await self._storage.remove_containers(volume.name, self._agent.log_keeper)
                    await self._engine.remove_volume(volume.name)
        self._complete.pop(ident, None)
        ledger = self._agent.volume_ledger
        ledger.protected.difference_update(
            [n for n in ledger.protected if n.startswith(request.prefix)]
        )
        await ledger.save()
