"""Starts this node's part of the image store when it is first needed."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import structlog
import trio

from swarmlet.engine.client import Engine
from swarmlet.errors import FailedPrecondition, NotAllowed, SwarmletError, Unavailable
from swarmlet.manager.manager import Manager
from swarmlet.node import addresses
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime.clock import Rng

if TYPE_CHECKING:
    from swarmlet.images.service import ImageService

log = structlog.get_logger()

#: Names the bulk streams of the store, and the version of their messages.
PURPOSE: Final = "images/1"

#: Seconds for which a node that leaves waits for copies of its images, and for a last answer.
HAND_OVER_WITHIN: Final = 60.0
_ANSWER_WITHIN: Final = 10.0


class NodeImages:
    """Implements :class:`swarmlet.images.service.ImageHost`. ``running`` is the store."""

    def __init__(  # noqa: PLR0913 - the agent wires it once
        self,
        root: Path,
        notes: NodeFileStore,
        port: NodeTransport,
        *,
        engine: Engine,
        is_peer: Callable[[str], bool],
        leader_addr: Callable[[], str],
        rng: Rng,
    ) -> None:
        self.node_id = notes.node_id
        self.running: ImageService | None = None
        self._root = root
        self._notes = notes
        self._port = port
        self._engine = engine
        self._is_peer = is_peer
        self._leader_addr = leader_addr
        self._rng = rng
        self._starting = trio.Lock()
        self._nursery: trio.Nursery | None = None
        port.bulk_handlers[PURPOSE] = self._serve

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Hold the store's tasks until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                if self._root.exists():
                    nursery.start_soon(self._resume)
                self.on_leadership()
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = self.running = None

    def on_leadership(self) -> None:
        """If this node leads now, it looks after the cluster's images."""
        if self._nursery is not None and self._leads_images():
            self._nursery.start_soon(self._resume)

    def _leads_images(self) -> bool:
        manager = self.manager()
        return bool(manager and manager.leader and manager.replica.view.images)

    async def _resume(self) -> None:
        try:
            service = await self.service()
            if self._leads_images():
                service.leader()
        except SwarmletError as exc:
            log.warning("image-store-unavailable", reason=exc.message, advice=exc.advice)

    async def hand_over(self, *, force: bool) -> None:
        """Before this node leaves and deletes its store, have other nodes hold its images.

        Raises FailedPrecondition for a last copy, unless ``force``. Without managers it may leave.
        """
        manager = self.manager()
        if not self._root.exists() or (manager and len(manager.replica.view.manager_addrs()) < 2):
            return  # the cluster ends with its last manager
        problem = "no manager answers"
        with trio.move_on_after(HAND_OVER_WITHIN + _ANSWER_WITHIN):
            try:
                service = await self.service()
                problem = await service.hand_over(self.node_id, HAND_OVER_WITHIN, force=force)
            except SwarmletError as exc:
                problem = exc.message
            else:
                if problem and not force:
                    raise FailedPrecondition(
                        problem,
                        advice=f"repeat the command when swarmlet node drain --wait {self.node_id} "
                        "has succeeded on a manager; --force deletes the images",
                    )
        if problem:
            log.warning("images-not-handed-over", reason=problem)

    async def service(self) -> "ImageService":
        """The store. Raises SwarmletError if it cannot start."""
        async with self._starting:
            if self.running is None:
                with trio.CancelScope(shield=True):  # a store that was made has the port
                    self.running = await self._start()
            assert self.running is not None
            return self.running

    async def _start(self) -> "ImageService":
        if (nursery := self._nursery) is None:
            raise Unavailable("this node is not an active member of a cluster")
        _, port = addresses.split_host_port(self._notes.file.listen_addr)

        def load() -> "ImageService":
            from swarmlet.images.service import ImageService  # noqa: PLC0415 - many never need it

            return ImageService(self._root, self, self._engine, nursery, port=port, rng=self._rng)

        service = await trio.to_thread.run_sync(load)
        await nursery.start(service.run)
        return service

    async def _serve(self, stream: TlsStream, caller: RemoteNode) -> None:
        """A certificate outlives the removal of its node."""
        manager, node_id = self.manager(), caller.node_id
        if not (manager.replica.view.node(node_id) if manager else self._is_peer(node_id)):
            raise NotAllowed(f"node {node_id} is not a member of the cluster")
        await (await self.service()).serve_node(stream, caller)

    def manager(self) -> Manager | None:
        """The manager part, while this node has one."""
        return self._port.manager

    def managers(self) -> Sequence[Peer]:
        """All managers, the leader first."""
        return sorted(self._notes.file.managers, key=lambda peer: peer.addr != self._leader_addr())

    async def dial(self, peer: Peer) -> TlsStream:
        """Open a stream to another node's store. Raises ConnectionLost."""
        return await self._port.dial_bulk(peer.id, peer.addr, PURPOSE)
