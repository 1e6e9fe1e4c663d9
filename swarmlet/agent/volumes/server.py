"""Serves the requests of managers about volumes, and the transfers of other nodes."""

from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from typing import Final

import msgspec
import structlog
import trio

from swarmlet.agent.volumes.backups import VolumeBackups
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.agent.volumes.storage import VolumeStorage
from swarmlet.agent.volumes.transfer import TransferStep, VolumeReceiver, VolumeSender
from swarmlet.engine.client import Engine
from swarmlet.errors import FailedPrecondition, NotAllowed, SwarmletError
from swarmlet.model import volume_requests as rpc
from swarmlet.model.specs import Role
from swarmlet.model.volume_requests import VolumeReply
from swarmlet.rpc.channel import Channel, stream_errors
from swarmlet.rpc.core.messages import Assignment
from swarmlet.rpc.listener import HANDSHAKE_TIMEOUT, RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.rpc.volumes import DATA_PURPOSE, PURPOSE, BulkDialer, PrefetchImages

log = structlog.get_logger(__name__)

#: Transfers and backups that a node does at once; a drain may ask for dozens.
PARALLEL: Final = 4

_Request = rpc.VolumeRequest | PrefetchImages

_SUPERSEDED: Final = "a later attempt has taken over"


class VolumeServer:
    """This node's part in the operations on volumes."""

    def __init__(
        self,
        engine: Engine,
        ledger: VolumeLedger,
        dial: BulkDialer,
        is_manager: Callable[[str], bool],
        pull: Callable[[Assignment], Awaitable[None]],
    ) -> None:
        self._engine = engine
        self._ledger = ledger
        self._is_manager = is_manager
        self._pull = pull
        self.pauser = ContainerPauser(engine, ledger)
        self._storage = VolumeStorage(engine, ledger)
        self._receiver = VolumeReceiver(self._storage)
        self._sender = VolumeSender(self._storage, self.pauser, dial)
        self._backups = VolumeBackups(engine, self._storage, self.pauser)
        self._locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._running: dict[trio.CancelScope, Sequence[str]] = {}
        self._limit = trio.CapacityLimiter(PARALLEL)
        self.handlers = {PURPOSE: self._serve_manager, DATA_PURPOSE: self._serve_sender}

    async def _serve_manager(self, stream: TlsStream, caller: RemoteNode) -> None:
        """Answer one request. It is given up if the manager hangs up."""
        if caller.role is not Role.MANAGER or not self._is_manager(caller.node_id):
            raise NotAllowed(f"node {caller.node_id} is not a manager")
        channel: Channel[_Request] = Channel(stream, _Request, peer=caller.host)
        with stream_errors(caller.host), trio.fail_after(HANDSHAKE_TIMEOUT):
            request = await channel.receive()

        async def answer() -> None:
            try:
                reply = await self.handle(request)
            except (SwarmletError, OSError, msgspec.DecodeError) as exc:
                reply = _refusal(exc)
            with suppress(SwarmletError):
                await channel.send(reply)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer)
            with suppress(SwarmletError):
                await channel.receive()
            nursery.cancel_scope.cancel()

    async def _serve_sender(self, stream: TlsStream, caller: RemoteNode) -> None:
        """Serve one step of a transfer."""
        channel: Channel[TransferStep] = Channel(stream, TransferStep, peer=caller.host)
        with stream_errors(caller.host), trio.fail_after(HANDSHAKE_TIMEOUT):
            step = await channel.receive()
        try:
            self._receiver.authorize(step, caller.node_id)
            async with self._fenced([step.name], step.attempt):
                self._receiver.authorize(step, caller.node_id)  # it may have waited
                await channel.send(await self._receiver.handle(step))
                with stream_errors(caller.host):
                    if step.action == "rsync" and await stream.receive_some(1):
                        await self._receiver.serve_rsync(step.name, stream)
        except (SwarmletError, OSError) as exc:
            await channel.send(_refusal(exc))

    @asynccontextmanager
    async def _fenced(self, names: Sequence[str], attempt: int) -> AsyncGenerator[None]:
        """Inside, nothing else works on these volumes. A later attempt ends this one."""
        attempts = self._ledger.attempts
        if any(attempts.get(name, 0) > attempt for name in names):
            raise FailedPrecondition(_SUPERSEDED)
        raised = {name for name in names if attempts.get(name, 0) < attempt}
        attempts.update(dict.fromkeys(names, attempt))
        for other, held in self._running.items():
            if not raised.isdisjoint(held):
                other.cancel()
        with trio.CancelScope() as scope:
            self._running[scope] = names
            try:
                async with AsyncExitStack() as locks:
                    for name in sorted(set(names)):
                        await locks.enter_async_context(self._locks[name])
                    if raised:
                        await self._ledger.save()
                    yield
            finally:
                del self._running[scope]
        if scope.cancelled_caught:
            raise FailedPrecondition(_SUPERSEDED)

    async def handle(self, request: _Request) -> VolumeReply:
        """Carry out a request. Raises SwarmletError or OSError."""
        if isinstance(request, rpc.ListVolumes):
            volumes = await self._storage.describe(request.name, sizes=request.sizes)
            return VolumeReply(volumes=tuple(volumes))
        if isinstance(request, PrefetchImages):
            for task in request.tasks:
                await self._pull(task)
            return VolumeReply()
        return await self._handle_fenced(request)

    async def _handle_fenced(self, request: rpc.FencedRequest) -> VolumeReply:
        async with self._fenced(request.names, request.attempt):
            if isinstance(request, rpc.ReceiveVolumes):
                self._ledger.protected.add(rpc.SNAPSHOTS)
                await self._receiver.expect(request)
                return VolumeReply()
            self._receiver.forget_incoming(request.names)
            match request:
                case rpc.SendVolumes():
                    async with nullcontext() if request.final else self._limit:
                        await self._sender.send(request)
                    return VolumeReply()
                case rpc.BackUpVolumes():
                    async with self._limit:
                        return await self._backups.back_up(request)
                case rpc.FetchVolumes():
                    return await self._backups.fetch(request)
                case _:
                    asides = await self._change(request)
            await self._ledger.save()
        if asides:
            log.warning("volume-data-set-aside", volumes=asides)
        message = f"earlier data was set aside as volume {', '.join(asides)}" if asides else ""
        return VolumeReply(message=message)

    async def _change(self, request: rpc.FencedRequest) -> list[str]:
        """Returns the names of what was set aside."""
        asides: list[str] = []
        match request:
            case rpc.InstallVolumes():
                asides = await self._storage.install(
                    request.names, request.snapshot, request.labels
                )
                self._ledger.protected.update(request.names)
            case rpc.CleanVolumes():
                asides = [await self._release(name, request.moved_as) for name in request.volumes]
                for name in request.names:
                    await self._storage.prune(name, request.keep)
            case rpc.RemoveVolumes():
                for name in request.names:
                    await self._remove(name, snapshots_only=request.snapshots_only)
            case _:
                for name in request.names:
                    await self._storage.folder(name)
                    self._ledger.protected.add(name)
        return list(filter(None, asides))

    async def _remove(self, name: str, *, snapshots_only: bool) -> None:
        if not snapshots_only:
            await self._storage.remove_containers(name)
            await self._engine.remove_volume(name)
        await self._storage.prune(name)
        self._ledger.protected.discard(name)

    async def _release(self, name: str, moved_as: int) -> str:
        """Remove a volume whose primary is another node. Data that did not move is set aside."""
        aside = ""
        if folder := await self._storage.find(name):
            await self._storage.remove_containers(name)
            await trio.Path(folder).mkdir(exist_ok=True)  # a crash may have come after the rename
            if not await self._sender.has_moved(name, moved_as):
                aside = await self._storage.set_aside(name)
            await self._engine.remove_volume(name)
        self._ledger.protected.discard(name)
        return aside


def _refusal(exc: Exception) -> VolumeReply:
    return VolumeReply(error=exc.message if isinstance(exc, SwarmletError) else str(exc))
