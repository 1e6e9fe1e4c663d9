"""Serves the requests of managers about volumes, and the transfers of other nodes."""

from collections import defaultdict
from collections.abc import AsyncGenerator, Collection, Generator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.agent.tasks import start_checks
from swarmlet.engine.core import convert
from swarmlet.engine.core.volumes import container_name
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.volumes.archive_stream import (
    EXPORT_TOGETHER,
    EXPORT_VOLUME,
    READ_FILES,
    TAKE_UPLOAD,
    ArchiveStream,
    ExportTogether,
    ExportVolume,
    ReadFiles,
    TakeUpload,
)
from swarmlet.features.volumes.messages import (
    STREAM_LOG,
    TRANSFER,
    VOLUME,
    ManagerRequest,
    PrefetchImages,
    TransferStep,
    TryDatabase,
    VerifyBackup,
    error_reply,
)
from swarmlet.features.volumes.node.backups import VolumeBackups
from swarmlet.features.volumes.node.capture import VolumeCapture
from swarmlet.features.volumes.node.downloads import send_files, send_together, send_volume
from swarmlet.features.volumes.node.isolation import IsolatedContainers
from swarmlet.features.volumes.node.point_copies import PointCopies
from swarmlet.features.volumes.node.postgres.backup_mode import BackupModes
from swarmlet.features.volumes.node.postgres.guards import DatabaseGuards
from swarmlet.features.volumes.node.postgres.programs import ProgramRunner
from swarmlet.features.volumes.node.postgres.receiver import LogReceivers
from swarmlet.features.volumes.node.postgres.trial_start import TrialStarts
from swarmlet.features.volumes.node.quiesce import VolumeQuiescer
from swarmlet.features.volumes.node.rehearsal_copies import RehearsalCopies
from swarmlet.features.volumes.node.restores import VolumeRestores
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.features.volumes.node.transfer import VolumeReceiver, VolumeSender
from swarmlet.features.volumes.node.trial_replays import TrialReplays
from swarmlet.features.volumes.node.uploads import take_upload
from swarmlet.features.volumes.node.verification import VerificationRunner
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.requests import VolumeReply
from swarmlet.rpc.channel import Channel, stream_errors
from swarmlet.rpc.core.messages import Assignment
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import clock, log
from swarmlet.runtime.clock import Instant

#: Limit of parallel transfers, and of parallel backups. A drain may request dozens.
PARALLEL: Final = 4

#: Limit of parallel restores, and of parallel downloads for verifications. A recovery requests all
#: restores at once, and each restic needs 100 MB or more.
PARALLEL_FETCHES: Final = 3

#: Retry delay in seconds for the removal of leftovers, while the engine is unavailable.
_SWEEP_RETRY: Final = 10.0

_SUPERSEDED: Final = "a later attempt has taken over"


class VolumeServer(NodePart):
    """Carries out volume operations on this node, for managers and for sending nodes."""

    def __init__(self, context: FeatureContext) -> None:
        self._engine = engine = context.engine
        self._agent = agent = context.agent
        self._ledger = agent.volume_ledger
        self._storage = VolumeStorage(engine, self._ledger)
        self._receiver = VolumeReceiver(self._storage)
        quiescer = VolumeQuiescer(self._storage, agent.pauser)
        modes = BackupModes(engine, self._storage)
        self._sender = VolumeSender(self._storage, quiescer, modes, context.nodes)
        self._backups = VolumeBackups(engine, self._storage, agent.pauser, quiescer)
        self._capture = VolumeCapture(self._storage, agent.pauser, quiescer, modes)
        containers = IsolatedContainers(engine, agent.puller, agent.payloads)
        verifier = VerificationRunner(engine, containers)
        RehearsalCopies(context, self._storage, self._capture, verifier, self._reading)
        PointCopies(context, self._storage, modes, self._reading)
        self._programs = ProgramRunner(engine)
        self._restores = VolumeRestores(self._storage, self._programs, verifier.run)
        self._guards = DatabaseGuards(context, self._storage)
        self._logs = LogReceivers(self._storage, self._programs)
        starts = TrialStarts(engine, self._storage, containers)
        self._trials = TrialReplays(self._storage, self._logs, self._restores, starts)
        self._locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._running: dict[trio.CancelScope, Sequence[str]] = {}
        self._transfers = trio.CapacityLimiter(PARALLEL)
        self._backup_slots = trio.CapacityLimiter(PARALLEL)
        # Apart from the others: a service may be down until its restore ends.
        self._restore_slots = trio.CapacityLimiter(PARALLEL_FETCHES)
        self._verification_slots = trio.CapacityLimiter(PARALLEL_FETCHES)
        #: The volumes of this node that only ``swarmlet volume rm`` removes.
        self.protected: Collection[str] = self._ledger.protected
        context.nodes.handle(VOLUME, self._answer_manager)
        context.nodes.handle_stream(TRANSFER, self._serve_sender)
        context.nodes.handle_stream(STREAM_LOG, self._logs.serve)
        context.nodes.handle_stream(READ_FILES, self._serve_archive)
        context.nodes.handle_stream(EXPORT_VOLUME, self._serve_archive)
        context.nodes.handle_stream(EXPORT_TOGETHER, self._serve_archive)
        context.nodes.handle_stream(TAKE_UPLOAD, self._serve_archive)

    async def run(self) -> None:
        """Run the replication of databases, and clean up what the previous daemon left undone."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._guards.run)  # at once: commits may be waiting
            await self._agent.wait_started()
            if self._ledger.attempts or rpc.SNAPSHOTS in self._ledger.protected:
                await self.sweep()

    async def after_leave(self) -> None:
        await self._guards.dismiss_all()

    async def sweep(self) -> None:
        while True:
            with suppress(SwarmletError, OSError):
                await self._programs.sweep()
                return await self._storage.sweep()
            await trio.sleep(_SWEEP_RETRY)

    async def _answer_manager(
        self, request: ManagerRequest | rpc.FencedRequest, _caller: str
    ) -> VolumeReply:
        """Carry out a request, and put an error into the reply."""
        try:
            return await self.handle(request)
        except (SwarmletError, OSError, msgspec.DecodeError) as exc:
            return error_reply(exc)

    async def _serve_sender(
        self, step: TransferStep, caller: RemoteNode, stream: TlsStream
    ) -> None:
        """Carry out a step of another node's transfer."""
        channel: Channel[TransferStep] = Channel(stream, TransferStep, peer=caller.host)
        try:
            self._receiver.authorize(step, caller.node_id)
            async with self._fenced([step.name], step.attempt):
                self._receiver.authorize(step, caller.node_id)  # it may have waited
                await channel.send(await self._receiver.handle(step))
                with stream_errors(caller.host):
                    if step.action == "rsync" and await stream.receive_some(1):
                        await self._receiver.serve_rsync(step.name, stream)
        except (SwarmletError, OSError) as exc:
            await channel.send(error_reply(exc))

    async def _serve_archive(
        self,
        request: ReadFiles | ExportVolume | ExportTogether | TakeUpload,
        caller: RemoteNode,
        connection: TlsStream,
    ) -> None:
        """Send files of a backup or a volume to a manager, or take an upload from it."""
        stream = ArchiveStream(connection, caller.host)
        try:
            if isinstance(request, ExportVolume):
                await send_volume(self._storage, request, stream)
                return
            # By this mark, the next daemon looks for the work folder that a crash leaves behind.
            self._ledger.protected.add(rpc.SNAPSHOTS)
            await self._ledger.save()
            if isinstance(request, ReadFiles):
                await send_files(self._storage, request, stream)
            elif isinstance(request, ExportTogether):
                await self._export(request, stream)
            else:
                await take_upload(self._storage, request, stream)
        except (SwarmletError, OSError, msgspec.DecodeError) as exc:
            error = exc if isinstance(exc, SwarmletError) else FailedPrecondition(str(exc))
            await stream.send_error(error)
            await stream.wait_closed()  # else the manager's next send would fail, and hide it

    async def _export(self, request: ExportTogether, stream: ArchiveStream) -> None:
        with self._reading(list(request.stamps)):
            await send_together(self._storage, self._capture, request, stream)

    @contextmanager
    def _reading(self, names: Sequence[str]) -> Generator[None]:
        """Give up a block that reads volumes if their data is replaced meanwhile."""
        with trio.CancelScope() as scope:
            self._running[scope] = _background_fences(names, "export")
            try:
                yield
            finally:
                del self._running[scope]
        if scope.cancelled_caught:
            raise FailedPrecondition("a volume was moved, restored or removed while it was read")

    def _cancel(self, fences: Collection[str]) -> None:
        for scope, held in self._running.items():
            if any(fence in fences for fence in held):
                scope.cancel()

    @asynccontextmanager
    async def _fenced(self, names: Sequence[str], attempt: int) -> AsyncGenerator[None]:
        """Lock volumes. A request with a higher ``attempt`` (fencing token) cancels this one."""
        attempts = self._ledger.attempts
        if any(attempts.get(name, 0) > attempt for name in names):
            raise FailedPrecondition(_SUPERSEDED)
        raised = {name for name in names if attempts.get(name, 0) < attempt}
        attempts.update(dict.fromkeys(names, attempt))
        self._cancel(raised)
        with trio.CancelScope() as scope:
            self._running[scope] = names
            try:
                async with AsyncExitStack() as locks:
                    for name in sorted(set(names)):
                        await locks.enter_async_context(self._locks[name])
                    if raised:  # else a restart would let a former leader's request through
                        await self._ledger.save()
                    yield
            finally:
                del self._running[scope]
        if scope.cancelled_caught:
            raise FailedPrecondition(_SUPERSEDED)

    async def handle(self, request: ManagerRequest | rpc.FencedRequest) -> VolumeReply:
        """Carry out a request. Raises SwarmletError or OSError."""
        if isinstance(request, rpc.ListVolumes):
            volumes = await self._storage.describe(request.name, sizes=request.sizes)
            return VolumeReply(volumes=tuple(volumes))
        if isinstance(request, rpc.ListBackups):
            return await self._restores.list_backups(request)
        if isinstance(request, PrefetchImages):
            return await self._prefetch(request)
        fenced = request.trial if isinstance(request, VerifyBackup | TryDatabase) else request
        async with self._fenced(_fences(fenced), fenced.attempt):
            reply = await self._handle_fenced(request)
        return reply

    async def _prefetch(self, request: PrefetchImages) -> VolumeReply:
        image = ""
        for task in request.tasks:
            await self._agent.puller.fetch(task)
            if request.must_start:
                await self._require_start(task)
            # By its ID: the name of an image from the cluster's store has a port that may change.
            name = await self._agent.puller.engine_name(task)
            image = (await self._engine.image(name))["Id"] if request.names_image else ""
        return VolumeReply(image=image)

    async def _require_start(self, task: Assignment) -> None:
        """Raise PreparationFailed if a task like this one could not start on this node."""
        await start_checks.require_bind_sources(task)
        image = await self._agent.puller.engine_name(task)
        await start_checks.require_architecture(self._engine, image, task)

    async def _handle_fenced(
        self, request: rpc.FencedRequest | VerifyBackup | TryDatabase
    ) -> VolumeReply:
        match request:
            case VerifyBackup():
                return await self._restores.verify(request)
            case TryDatabase():
                return await self._trials.run(request)
            case rpc.FetchVolumes():
                return await self._fetch(request)
            case rpc.CheckRepository():
                async with self._backup_slots:
                    return await self._backups.check(request)
            case rpc.ReceiveVolumes():
                self._ledger.protected.add(rpc.SNAPSHOTS)
                fences = _background_fences(request.names, "fetch")
                fetched = [self._ledger.attempts.get(fence, 0) for fence in fences]
                await self._receiver.expect(request, fetched)
                return VolumeReply()
            case rpc.SendVolumes() | rpc.BackUpVolumes() | rpc.ProtectVolumes():
                return await self._on_primary(request)
            case _:
                return await self._install_or_remove(request)

    async def _fetch(self, request: rpc.FetchVolumes) -> VolumeReply:
        slots = self._restore_slots if request.installs else self._verification_slots
        # A copy of a local volume needs no restic, and must not wait for a silent repository.
        async with slots if request.backup.repository else nullcontext():
            return await self._restores.fetch(request)

    async def _on_primary(
        self, request: rpc.SendVolumes | rpc.BackUpVolumes | rpc.ProtectVolumes
    ) -> VolumeReply:
        """Send, back up or protect volumes, after checking and raising their version stamps."""
        # An empty or older volume of this name would overwrite good copies, and push out backups.
        await self._storage.require_stamp(request.names, request.stamp)
        stamp = await self._storage.stamp(request.names, request.attempt)
        reply = VolumeReply()
        if isinstance(request, rpc.BackUpVolumes):
            async with self._backup_slots:
                reply = await self._backups.back_up(request)
        elif isinstance(request, rpc.SendVolumes):
            self._receiver.forget_incoming(request.names)
            # A last pass does not queue: the tasks of a move are down until it ends.
            async with nullcontext() if request.final and not request.is_live else self._transfers:
                await self._sender.send(request)
            if request.final and not request.max_pause:  # the last pass of a move
                await self._prevent_restarts(request.names)
        else:
            self._ledger.protected.update(request.names)
            await self._ledger.save()
            if stamp < request.attempt:
                raise FailedPrecondition("the disk does not take the volume's stamp; is it full?")
        return replace(reply, stamp=stamp)

    async def _prevent_restarts(self, names: Collection[str]) -> None:
        """Make sure that no boot starts the stopped tasks again on volumes that move away.

        A node that boots without managers runs the tasks that it has on disk. If that is full, they
        seem to run still; but a task that has lost its container does not start again.
        """
        if not await self._agent.save_users_of(names):
            for name in names:
                logs = self._agent.log_keeper
                await self._storage.remove_containers(name, logs, spare_readers=True)

    async def _install_or_remove(self, request: rpc.FencedRequest) -> VolumeReply:
        """Install, clean up or remove volumes."""
        # A late sender must not write into folders that are renamed or removed now. Its fencing
        # token refuses it already; this is a second guard.
        self._receiver.forget_incoming(request.names)
        # A backup has a lock of its own. It would go on, and save half of the files as complete.
        replaced = request.volumes if isinstance(request, rpc.CleanVolumes) else request.names
        self._cancel(_background_fences(replaced, "backup"))
        self._cancel(_background_fences(replaced, "export"))
        reply = VolumeReply()
        asides: list[str] = []
        if isinstance(request, rpc.InstallVolumes):
            reply, asides = await self._install(request)
        elif isinstance(request, rpc.CleanVolumes):
            asides = await self._clean(request)
        elif isinstance(request, rpc.RemoveVolumes):
            if not request.snapshots_only:
                await self._guards.save_rest(request.names, request.attempt)
                await self._guards.dismiss(request.names, request.attempt)
            for name in request.names:
                await self._remove(name, snapshots_only=request.snapshots_only)
        await self._ledger.save()
        asides = list(filter(None, asides))
        if not asides:
            return reply
        log.warning("volume-data-set-aside", volumes=asides)
        return replace(reply, message=f"earlier data was set aside as volume {', '.join(asides)}")

    async def _install(self, request: rpc.InstallVolumes) -> tuple[VolumeReply, list[str]]:
        """Replace the data of volumes with a snapshot.

        Returns the reply, and the volumes in which the earlier data was set aside.
        """
        await self._storage.require_no_writer(request.names)
        replayed = await self._logs.take_over(request)
        await self._guards.dismiss(request.names, request.attempt)
        await self._storage.remove_ended_writers(request.names, self._agent.log_keeper)
        asides = await self._storage.install(request.names, request.snapshot, request.labels)
        await self._logs.after_install(request.names, request.snapshot)
        while request.discards and asides:
            await self._remove(asides.pop(), snapshots_only=False)
        # Above the old primary's stamp, so that its data never passes for this.
        stamp = await self._storage.stamp(request.names, max(request.attempt, request.stamp + 1))
        self._ledger.protected.update(request.names)
        warnings = (
            f"container {container_name(reader)} reads the earlier data until it is restarted"
            for reader in await self._storage.running_users(request.names)
            if not convert.task_id_of(reader)
        )
        return replace(replayed, stamp=stamp, warnings=(*replayed.warnings, *warnings)), asides

    async def _clean(self, request: rpc.CleanVolumes) -> list[str]:
        """Clean up this node's outdated volumes and snapshots.

        Returns for each volume the name under which its data was set aside, or "".
        """
        await self._guards.dismiss(request.volumes, request.attempt)
        now = clock.wall_clock()  # one time for all, by which a restore finds them together
        asides = [await self._release(name, request, now) for name in request.volumes]
        for name in request.names:
            # A snapshot with a higher number is of a later operation, unknown to ``keep``.
            await self._storage.prune(name, request.keep, before=request.attempt)
            await self._logs.prune(name)
        return asides

    async def _remove(self, name: str, *, snapshots_only: bool) -> None:
        if not snapshots_only:
            await self._storage.remove_containers(name, self._agent.log_keeper)
            await self._engine.remove_volume(name)
        await self._storage.prune(name)
        await self._logs.prune(name)
        self._ledger.protected.discard(name)

    async def _release(self, name: str, request: rpc.CleanVolumes, now: Instant) -> str:
        """Remove a volume that now lives on another node. Unsent data is kept under a new name.

        A volume that a container still reads is left empty, because the engine would not remove it.
        """
        aside = ""
        if folder := await self._storage.find(name):
            logs = self._agent.log_keeper
            is_free = await self._storage.remove_containers(name, logs, spare_readers=True)
            await trio.Path(folder).mkdir(exist_ok=True)  # a crash may have come after the rename
            # Files are deleted only if a scan proves that the new primary has got all of them.
            if not await self._sender.has_moved(name, request.moved_as):
                aside = await self._storage.set_aside(
                    name, now, is_superseded=request.is_superseded
                )
            if aside and request.is_superseded:  # else each failover would leave a whole database
                await self._storage.remove_superseded(name, but=aside)
            if is_free:
                await self._engine.remove_volume(name)
            else:
                await self._storage.empty(name)
        self._ledger.protected.discard(name)
        return aside


def _background_fences(names: Sequence[str], work: str) -> list[str]:
    return [f"{name}/{work}" for name in names]


def _fences(request: rpc.FencedRequest) -> Sequence[str]:
    """The lock names for a request: its volumes, or separate names for background work."""
    kinds = {rpc.BackUpVolumes: "backup", rpc.CheckRepository: "backup", rpc.FetchVolumes: "fetch"}
    work = kinds.get(type(request), "trial")
    return _background_fences(request.names, work) if request.is_background else request.names
