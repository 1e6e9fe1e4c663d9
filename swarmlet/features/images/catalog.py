"""The image catalog, in which any manager finds, lists and deletes images."""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

import trio

from swarmlet.control import roles
from swarmlet.control.images import store as decisions
from swarmlet.errors import FailedPrecondition, NotAllowed, NotFound, SwarmletError
from swarmlet.features.images import messages
from swarmlet.features.images.messages import ImageReply
from swarmlet.manager.manager import Manager
from swarmlet.model import capabilities
from swarmlet.model.defaults import READ_BARRIER_TIMEOUT
from swarmlet.model.images.store import ImageReference
from swarmlet.model.objects import StoredImage
from swarmlet.model.specs import Role
from swarmlet.rpc.calls import EmptyResponse
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import NodeCalls, for_each_node
from swarmlet.runtime import log
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.commands import ChangeImages, DeleteImages, ImageChange
from swarmlet.state.store import StoreView

#: Timeout in seconds for holders to free the space of deleted images.
SWEEP_TIMEOUT: Final = 20.0

#: The number of recent readers that are kept as additional sources of an image.
RECENT_READERS: Final = 8


class ImageCatalog:
    def __init__(self, manager: Manager, nodes: NodeCalls) -> None:
        self.manager = manager
        self.nodes = nodes
        self._readers: dict[str, list[str]] = {}

    @property
    def view(self) -> StoreView:
        return self.manager.replica.view

    async def handle(self, request: messages.CatalogRequest, node_id: str) -> ImageReply:
        """Answer a node's request that needs no leader."""
        if isinstance(request, messages.ListHeldBlobs):
            await self.manager.proposer.barrier()  # a stale answer would delete new blobs
            images = self.view.images.ordered()
            held = frozenset(decisions.held_blobs(images, node_id))
            return messages.HeldBlobs(held, frozenset(image.id for image in images))
        with suppress(SwarmletError):
            await self.manager.proposer.barrier(within=READ_BARRIER_TIMEOUT)
        if isinstance(request, messages.LocateImage):
            return await self._locate(self._find(request), node_id)
        if isinstance(request, messages.ListImages):
            return messages.ImageList(tuple(self.view.images.in_repository(request.repository)))
        self.require_pusher(node_id)
        if isinstance(request, messages.RemoveImage):
            await self.remove(request.repository, request.reference, untag_only=True)
        return EmptyResponse()

    def is_manager(self, node_id: str) -> bool:
        node = self.view.node(node_id)
        return node is not None and roles.effective_role(node) is Role.MANAGER

    def require_pusher(self, node_id: str) -> None:
        """Raise NotAllowed or FailedPrecondition unless a node may change the catalog."""
        if not (self.is_manager(node_id) or decisions.settings(self.view).worker_push):
            raise NotAllowed(
                "this node is a worker, and only managers accept images",
                advice="push on a manager, or run swarmlet update --image-worker-push true there",
            )
        self.view.require(capabilities.IMAGE_STORE)

    def _find(self, request: messages.LocateImage) -> StoredImage:
        table, repository, reference = self.view.images, request.repository, request.reference
        if image := table.find(repository, reference):
            return image
        candidates = table.in_repository(repository) if repository else table.ordered()
        containing = [image for image in candidates if reference in image.blobs]
        if not containing:
            raise _not_found(repository, reference)
        return max(containing, key=lambda image: len(decisions.live_holders(self.view, image)))

    async def _locate(self, image: StoredImage, node_id: str) -> messages.ImageLocation:
        readers = [n for n in self._readers.get(image.repository, ()) if n != node_id]
        self._readers[image.repository] = [node_id, *readers][:RECENT_READERS]
        peers = [peer for peer in await self.manager.addresses() if peer.id != node_id]
        holders = [peer for peer in peers if peer.id in image.holders]
        # The leader's CPU and link carry all heartbeats, so it is the last choice as a source.
        leader = self.manager.member.leadership.leader
        first = [peer for peer in holders if peer.id != leader] or holders
        others = [p for p in peers if (p in holders or p.id in readers) and p not in first]
        return messages.ImageLocation(image, tuple(first), tuple(others))

    # --- deleting -------------------------------------------------------------------------------

    async def used(self) -> tuple[int, list[tuple[str, str]]]:
        """The current log index, and an (image ID, service name) pair for each use of an image."""
        await self.manager.proposer.barrier()
        return self.view.index, await run_steps(decisions.image_users(self.view))

    async def remove(
        self, repository: str, reference: str, *, untag_only: bool = False
    ) -> list[str]:
        """Remove a tag, and with the last tag its image. Returns the services that use the image.

        Raises NotFound or FailedPrecondition.
        """
        index, used = await self.used()
        if (image := self.view.images.find(repository, reference)) is None:
            raise _not_found(repository, reference)
        users = sorted({service for ident, service in used if ident == image.id})
        if reference in image.tags and (untag_only or users or len(image.tags) > 1):
            if not image.cached:
                self._require_pinned(repository, reference)
            change = ImageChange(id=image.id, remove_tag=reference)
            await self.manager.proposer.propose(ChangeImages(changes=(change,)))
        elif users:
            raise FailedPrecondition(
                f"services run this image or can roll back to it: {', '.join(users)}",
                advice="it is removed automatically when no service needs it",
            )
        elif not await self.delete([image.id], index):
            raise FailedPrecondition("the image changed just now", advice="try again")
        return users

    def _require_pinned(self, repository: str, tag: str) -> None:
        """Refuse to remove a tag that a service uses without a digest."""
        for service in self.view.services():
            image = service.spec.template.container.image
            named, name = ImageReference.parse(image), service.spec.name
            if (named.repository, named.tag, named.digest) == (repository, tag, ""):
                raise FailedPrecondition(
                    f"service {name} finds its image by this tag, because it has no digest",
                    advice=f"pin it first: swarmlet service update --image {image} {name}",
                )

    async def prune(self, *, tagged: bool) -> list[str]:
        """Delete unused untagged images; with ``tagged``, all unused ones. Returns their IDs."""
        index, used = await self.used()
        ids = decisions.prunable(self.view.images.ordered(), dict(used), tagged=tagged)
        return await self.delete(ids, index, sweep=False)

    async def delete(
        self, ids: Collection[str], decided_at: int, *, sweep: bool = True
    ) -> list[str]:
        """Delete images and return their IDs. With ``sweep``, nodes delete the blobs at once."""
        images = [image for image in map(self.view.images.get, ids) if image]
        if not images:
            return []
        await self.manager.proposer.propose(DeleteImages(ids=tuple(ids), decided_at=decided_at))
        deleted = [image for image in images if self.view.images.get(image.id) is None]
        node_ids = set[str]()
        for image in deleted:
            log.info("image-deleted", image=image.id, tags=image.tags)
            node_ids.update(image.holders, self._readers.pop(image.repository, ()))
        if sweep:
            await self._sweep(node_ids)
        return [image.id for image in deleted]

    async def _sweep(self, node_ids: Collection[str]) -> None:
        async def sweep(peer: Peer) -> None:
            with suppress(SwarmletError):  # the node sweeps periodically anyway
                await self.nodes.call(peer, messages.HOLDER, messages.SweepBlobs())

        with trio.move_on_after(SWEEP_TIMEOUT):
            peers = await self.manager.addresses()
            await for_each_node((peer for peer in peers if peer.id in node_ids), sweep)


def _not_found(repository: str, reference: str) -> NotFound:
    separator = "" if not repository else "@" if ":" in reference else ":"
    return NotFound(
        f"the cluster's store has no {repository}{separator}{reference}",
        advice="swarmlet image ls shows its images",
    )
