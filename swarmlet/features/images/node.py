"""Starts this node's part of the image store when it is first needed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import trio

from swarmlet.control.images import mirror
from swarmlet.control.images import store as images
from swarmlet.errors import FailedPrecondition, SwarmletError, Unavailable
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.images import messages
from swarmlet.features.images.cleaning import EngineCleaner
from swarmlet.features.images.messages import CatalogRequest, ImageReply
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.node_faults import Fault, Faults
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.rpc.calls import EmptyResponse
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import log
from swarmlet.runtime.lazy import LazyModule
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.store import ChangeSet, StoreView

if TYPE_CHECKING:
    from swarmlet.agent.tasks.puller import ImagePuller
    from swarmlet.features.images import service as image_service
    from swarmlet.features.images.leader import ImageLeader
    from swarmlet.features.images.service import ImageService
else:
    image_service = LazyModule("swarmlet.features.images.service")


#: Seconds for which a leaving node waits for copies of its images.
HAND_OVER_TIMEOUT: Final = 60.0

IMAGE_STORE: Final = Metric("swarmlet_image_store_bytes", "Size of this node's image store.")
IMAGE_RECEIVED: Final = Metric("swarmlet_image_received_bytes_total", "Layers from other nodes.")
IMAGE_SENT: Final = Metric("swarmlet_image_sent_bytes_total", "Layers to other nodes.")
IMAGES_SHORT: Final = Metric(
    "swarmlet_images_under_replicated", "Images with too few copies (leader only)."
)


class NodeImages(NodePart):
    """Loads and starts the image store on demand. ``running`` is None until then."""

    def __init__(self, context: FeatureContext) -> None:
        self.running: ImageService | None = None
        self._context = context
        self._root = context.directory / "images"
        self._starting = trio.Lock()
        self._start_error = ""
        self._nursery: trio.Nursery | None = None
        self.cleaner = EngineCleaner(context)
        context.agent.open_images = self.service
        context.nodes.handle(messages.CATALOG, self._answer_catalog)
        context.nodes.handle(messages.MIRRORED, self._check_mirrored)
        context.nodes.handle(messages.VERIFY, self._maintain_blobs)
        context.nodes.handle(messages.HOLDER, self._maintain_blobs)
        context.nodes.handle_stream(messages.BLOB, self._send_blob)

    @property
    def puller(self) -> ImagePuller:
        return self._context.agent.puller

    async def run(self) -> None:
        """Run the image store's background tasks. Starts the store if this node used it before."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                if self._root.exists():
                    with _logged_failure():
                        await self.service()
                await self.cleaner.run()
        finally:
            self._nursery = self.running = None

    async def metrics(self) -> list[MetricSample]:
        """The size and the traffic of this node's store."""
        if (store := self.running) is None:
            return []
        return [
            MetricSample(IMAGE_STORE, await store.disk_usage()),
            MetricSample(IMAGE_RECEIVED, store.transfers.received),
            MetricSample(IMAGE_SENT, store.transfers.sent),
        ]

    def faults(self) -> Faults:
        stopped = self.running.failure if self.running else ""
        return {Fault.IMAGE_STORE: self._start_error or stopped}

    def lost_blobs(self) -> list[str]:
        """The blobs that could not be repaired and were not pushed again since. Blocks."""
        store = self.running.store if self.running else None
        return store.blobs.not_persisted(store.unrepaired) if store else []

    async def before_leave(self, *, force: bool) -> bool:
        """Have other nodes copy this node's images, since leaving deletes its store.

        Raises FailedPrecondition if it may have a last copy, unless ``force`` is set. If no
        manager can be asked, it returns True instead, and the store stays.
        """
        manager, node_id = self._context.manager(), self._context.nodes.node_id
        if not self._root.exists() or (manager and len(manager.replica.view.manager_addrs()) < 2):
            return False  # the cluster ends with its last manager
        may_leave = force
        try:
            service = await self.service()
            problem = await service.hand_over(node_id, HAND_OVER_TIMEOUT, force=force)
        except messages.ManagersUnreachable as exc:
            problem = exc.message
            may_leave = True  # else the workers of a cluster that has ended could not leave it
        except SwarmletError as exc:
            problem = f"it is unknown whether other nodes have this node's images: {exc.message}"
            may_leave = force or not await trio.to_thread.run_sync(self._may_have_blobs)
        if not problem:
            return False
        if not may_leave:
            raise FailedPrecondition(
                problem,
                advice=f"repeat the command when swarmlet node drain --wait {node_id} "
                "has succeeded on a manager; --force deletes the images",
            )
        log.warning("images-not-handed-over", reason=problem)
        return not force and await trio.to_thread.run_sync(self._may_have_blobs)

    def _may_have_blobs(self) -> bool:
        """Whether the store's folder may hold a part of an image, even if the store cannot run."""
        try:
            return any((self._root / "blobs").iterdir())
        except OSError as exc:
            return not isinstance(exc, FileNotFoundError)

    async def service(self) -> ImageService:
        """Return the image store, starting it if needed. Raises SwarmletError."""
        async with self._starting:
            if self.running is None:
                with trio.CancelScope(shield=True):  # once built, the store holds its port
                    try:
                        self.running = await self._start()
                    except SwarmletError as exc:
                        self._start_error = exc.message
                        raise
                    self._start_error = ""
            assert self.running is not None
            return self.running

    async def _start(self) -> ImageService:
        if (nursery := self._nursery) is None:
            raise Unavailable("this node is not an active member of a cluster")
        service = await trio.to_thread.run_sync(
            lambda: image_service.ImageService(self._root, self._context, nursery)
        )
        if self._nursery is not nursery:
            raise Unavailable("this node has stopped while its image store was opened")
        await nursery.start(service.run)
        return service

    async def _answer_catalog(self, request: CatalogRequest, caller: str) -> ImageReply:
        if isinstance(request, messages.LeaderRequest):
            leader = await self._context.leader_task(ImageLeaderTask).leader()
            return await leader.handle(request, caller)
        return await (await self.service()).catalog().handle(request, caller)

    async def check_mirrored(self, request: messages.CheckMirrored) -> messages.MirrorProgress:
        """Ask the leader whether services' images are mirrored. Raises SwarmletError."""
        return await self._context.call_leader(messages.MIRRORED, request)

    async def _check_mirrored(
        self, request: messages.CheckMirrored, _caller: str
    ) -> messages.MirrorProgress:
        leader = await self._context.leader_task(ImageLeaderTask).leader()
        return await leader.check_mirrored(request)

    async def _maintain_blobs(
        self, request: messages.VerifyBlob | messages.HolderRequest, _caller: str
    ) -> ImageReply:
        await (await self.service()).maintain_blobs(request)
        return EmptyResponse()

    async def _send_blob(
        self, request: messages.GetBlob, caller: RemoteNode, stream: TlsStream
    ) -> None:
        await (await self.service()).send_blob(request, caller, stream)


class ImageLeaderTask(LeaderTask):
    """Runs the leader's part of the image store, from when the store is first needed."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._replica = leader.replica
        self._images = node.part(NodeImages)
        self._leader: ImageLeader | None = None
        self._crash = ""
        self._format = 0
        self._is_wanted = Wakeup()
        self._changed = Wakeup()

    def metrics(self) -> Iterator[MetricSample]:
        """How many images have too few copies."""
        if (view := self._replica.view).images:
            yield MetricSample(IMAGES_SHORT, images.count_short_of_copies(view))

    def faults(self) -> Faults:
        failing = self._leader.failed_copies.lasting if self._leader else ""
        unmirrored = self._leader.downloads.lasting_failures() if self._leader else ""
        return {Fault.IMAGE_COPIES: self._crash or failing, Fault.IMAGE_MIRROR: unmirrored}

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        """Wake the image leader when nodes or settings change, or a service lacks its copy."""
        # An upgrade ends with a new format, which comes with no change of a service.
        is_general = change.cluster or view.format != self._format
        self._format = view.format
        services = view.services() if is_general else map(view.service, change.services)
        lacks_copy = any(service and mirror.missing_copy(view, service) for service in services)
        if lacks_copy:
            self._is_wanted.set()
        # A recovery brings each image to one node, and its other copies must follow.
        if lacks_copy or change.nodes or change.cluster or change.of(view.recoveries):
            self._changed.set()

    async def leader(self) -> ImageLeader:
        """Return the image leader, starting it if needed. Raises SwarmletError."""
        service = await self._images.service()
        self._leader = self._leader or service.new_leader()
        self._is_wanted.set()
        return self._leader

    async def run(self) -> None:
        if self._replica.view.images:
            self._is_wanted.set()
        while self._leader is None:
            await self._is_wanted.take()
            with _logged_failure():
                await self.leader()
        try:
            await self._leader.run(self._changed)
        except Exception as exc:
            log.exception("image-store-failed")  # a bug here must not stop the manager
            self._crash = f"an internal error has stopped the copying: {exc!r}"


@contextmanager
def _logged_failure() -> Iterator[None]:
    try:
        yield
    except SwarmletError as exc:
        log.warning("image-store-unavailable", reason=exc.message, advice=exc.advice)
