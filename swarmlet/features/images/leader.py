"""The leader's part of the image store: commits, replication, caching and garbage collection.

It keeps nothing that the next leader needs: transfers resume from the files on disk.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, TypeVar

import trio
from msgspec.structs import replace

from swarmlet.control.images import holders as image_holders
from swarmlet.control.images import mirror
from swarmlet.control.images import store as decisions
from swarmlet.control.stacks.pulls import all_pulls
from swarmlet.errors import InvalidInput, NotAllowed, SwarmletError
from swarmlet.features.images import messages
from swarmlet.features.images.catalog import ImageCatalog
from swarmlet.features.images.downloads import Downloader, Downloads
from swarmlet.features.images.messages import ImageProgress, ImageReply
from swarmlet.model.images.store import DIGEST, MAX_BLOBS, TAG, is_repository
from swarmlet.model.objects import Service, StoredImage
from swarmlet.model.specs import stack_of
from swarmlet.rpc.calls import EmptyResponse
from swarmlet.runtime import log
from swarmlet.runtime.pacing import run_steps
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import ChangeImages, ImageChange, PutImage
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import destinations

Progress = TypeVar("Progress", ImageProgress, messages.MirrorProgress)

#: Image copies that run at the same time, and the retry delay in seconds after a failure.
PARALLEL_COPIES: Final = 4
RETRY_AFTER: Final = 30.0

#: Seconds for which a request waits before it is answered with "pending".
LONG_POLL: Final = 5.0

#: Seconds after its last request for which a node counts as leaving, and gets no images.
LEAVE_WITHIN: Final = 120.0

#: The longest interval between garbage collections, in seconds.
COLLECT_EVERY: Final = 3600

#: Seconds for which changes of the state are batched.
DEBOUNCE: Final = 0.5


class ImageLeader:
    """Replicates, caches and garbage-collects the cluster's images during one leadership."""

    def __init__(self, catalog: ImageCatalog, download: Downloader) -> None:
        self._catalog = catalog
        self._propose = catalog.manager.proposer.propose
        self._due, self._progress = Wakeup(), Wakeup()
        self.downloads = Downloads(lambda: catalog.view, download, self._due.set)
        self._has_new_image = False
        #: By image ID: the node that is copying it, and the copy's cancel scope.
        self._copying: dict[str, tuple[str, trio.CancelScope]] = {}
        #: Recent failures by image, then by node.
        self._failures: dict[str, dict[str, str]] = {}
        self.failed_copies = Setbacks()
        #: By image ID: the holders that must confirm that they still have its files.
        self._unconfirmed: dict[str, set[str]] = {}
        #: By the ID of an image without holders: the nodes that were asked for its files.
        self._searched: dict[str, set[str]] = {}
        #: The time of the last request of each node that hands its images over, or leaves.
        self._handing_over: dict[str, float] = {}
        self._leaving: dict[str, float] = {}

    async def run(self, changed: Wakeup) -> None:
        """Work until cancelled. ``changed`` is set when nodes, services or settings change."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._reconcile)
            while True:
                await changed.take()
                self._due.set()
                await trio.sleep(DEBOUNCE)

    # --- requests -------------------------------------------------------------------------------

    async def handle(self, request: messages.LeaderRequest, node_id: str) -> ImageReply:
        match request:
            case messages.AwaitCopies():
                return await self._poll(lambda: self._copy_progress(request.image_id))
            case messages.AwaitCached():
                return await self._poll(lambda: self._cache_progress(request.task_id, node_id))
            case messages.AwaitHandOver():
                return await self._hand_over(request, node_id)
            case messages.CommitImage():
                self._catalog.require_pusher(node_id)
                _validate(request.image)
                await self._propose(PutImage(image=replace(request.image, holders=(node_id,))))
                log.info("image-stored", image=request.image.id, tags=request.image.tags)
                self._recheck_holders(request.image.id, besides=node_id)
                self._has_new_image = True
            case messages.CommitCopy():
                if self._copying.get(request.image_id, ("",))[0] != node_id:
                    raise NotAllowed("this leader did not ask for the copy")
                change = ImageChange(id=request.image_id, add_holders=(node_id,))
                await self._propose(ChangeImages(changes=(change,)))
            case messages.GiveUpCopies():
                await self._give_up_copies(node_id, frozenset(request.digests))
        self._due.set()
        return EmptyResponse()

    async def _give_up_copies(self, node_id: str, lost: frozenset[str]) -> None:
        """Stop listing a node as a holder of the cached images whose blobs it has ``lost``."""
        copies = (image for image in self._held_by(node_id) if image.cached)
        damaged = (image for image in copies if not lost.isdisjoint(image.blobs))
        if changes := tuple(ImageChange(id=i.id, remove_holders=(node_id,)) for i in damaged):
            await self._propose(ChangeImages(changes=changes))

    async def check_mirrored(self, request: messages.CheckMirrored) -> messages.MirrorProgress:
        if not request.waits:
            return self._mirror_progress(request.service_ids)
        view = self._catalog.view
        for service in filter(None, map(view.service, request.service_ids)):
            if request.retries and (download := mirror.missing_copy(view, service)):
                self.downloads.retry(download)
        self._due.set()
        return await self._poll(lambda: self._mirror_progress(request.service_ids))

    async def _poll(self, progress: Callable[[], Progress]) -> Progress:
        with trio.move_on_after(LONG_POLL):
            while progress().pending:
                await self._progress.wait()
        return progress()

    def _copy_progress(self, image_id: str) -> ImageProgress:
        view = self._catalog.view
        if (image := view.images.get(image_id)) is None:
            return ImageProgress(problem="the image was removed meanwhile")
        if self._next_holder(image):
            return ImageProgress(pending=True)
        copies, wanted = len(decisions.live_holders(view, image)), decisions.wanted_copies(view)
        reason = next(iter(self._failures.get(image_id, {}).values()), "no other node is ready")
        problem = f"the image has {copies} of {wanted} copies: {reason}"
        return ImageProgress(problem=problem if copies < wanted else "")

    def _mirror_progress(self, service_ids: tuple[str, ...]) -> messages.MirrorProgress:
        view = self._catalog.view
        is_pending = False
        problems: dict[str, str] = {}
        for service in filter(None, map(view.service, service_ids)):
            image = view.images.resolve(service.spec.task_template.container.image)
            if download := mirror.missing_copy(view, service):
                failure = self.downloads.failure_of(download)
                progress = ImageProgress(pending=not failure, problem=failure)
            elif image is not None and mirror.is_mirrored(view, service):
                progress = self._copy_progress(image.id)
            else:
                continue
            is_pending |= progress.pending
            if progress.problem:
                problems[service.id] = progress.problem
        return messages.MirrorProgress(is_pending, problems)

    def _cache_progress(self, task_id: str, node_id: str) -> ImageProgress:
        view = self._catalog.view
        if (wanted := _image_for(view, task_id, node_id)) is None:
            return ImageProgress(problem="the node has no such task")
        service, name = wanted
        if (source := decisions.image_source(view, name, stack_of(service.spec))) is None:
            return ImageProgress(problem="the task has no image that is cached")
        image = view.images.get(source.id)
        if not source.cached or (image and decisions.live_holders(view, image)):
            return ImageProgress()
        download = mirror.download_for(view, service, name)
        is_cached = download.reference.registry in decisions.settings(view).cache
        if not (is_cached or mirror.is_mirroring(view)):
            return ImageProgress(problem="no node that holds the image is up")
        if problem := self.downloads.failure_of(download):
            return ImageProgress(problem=problem)
        self.downloads.request(download)
        return ImageProgress(pending=True)

    # --- handing images over --------------------------------------------------------------------

    async def _hand_over(self, request: messages.AwaitHandOver, caller: str) -> ImageProgress:
        node_id, now = request.node_id, trio.current_time()
        if caller != node_id and not self._catalog.is_manager(caller):
            raise NotAllowed(f"node {caller} is not a manager")
        if self._handing_over.get(node_id, -math.inf) + LEAVE_WITHIN < now:
            for image in self._held_by(node_id):
                self._recheck_holders(image.id, besides=node_id)
        self._handing_over[node_id] = now
        if request.leaves:
            self._leaving[node_id] = now
        self._due.set()
        progress = await self._poll(lambda: self._hand_over_progress(node_id))
        if not progress.pending:
            self._handing_over.pop(node_id, None)
        if request.leaves and not progress.pending:
            if progress.problem and not request.force:
                self._leaving.pop(node_id, None)
            elif changes := tuple(
                ImageChange(id=image.id, remove_holders=(node_id,))
                for image in self._held_by(node_id)
            ):
                await self._propose(ChangeImages(changes=changes))
        return progress

    def _held_by(self, node_id: str) -> list[StoredImage]:
        return [image for image in self._catalog.view.images.ordered() if node_id in image.holders]

    def _leaving_nodes(self) -> set[str]:
        since = trio.current_time() - LEAVE_WITHIN
        self._leaving = {node: at for node, at in self._leaving.items() if at > since}
        return set(self._leaving)

    def _hand_over_progress(self, node_id: str) -> ImageProgress:
        view, leavers = self._catalog.view, self._leaving_nodes()
        held = self._held_by(node_id)
        for image in held:
            is_safe = image_holders.has_staying_holder(view, image, leavers | {node_id})
            if self._unconfirmed_holder(image) or (not is_safe and self._next_holder(image)):
                return ImageProgress(pending=True)
        failed = {image.id: self._failures.get(image.id, {}).keys() for image in held}
        if not (lost := image_holders.last_copies(view, node_id, leavers, failed)):
            return ImageProgress()
        reason = next(iter(self._failures.get(lost[0].id, {}).values()), "no other node is ready")
        if node_id in view.down_nodes():
            reason = "the node is down"
        loss = image_holders.describe_loss(view, node_id, lost)
        return ImageProgress(problem=f"{loss}, and no copy can be made: {reason}")

    # --- copies ---------------------------------------------------------------------------------

    def _recheck_holders(self, image_id: str, *, besides: str) -> None:
        """Schedule a check of an image's copies on its nodes, which fetch any lost files again."""
        image = self._catalog.view.images.get(image_id)
        if image and (others := set(image.holders) - {besides}):
            self._unconfirmed.setdefault(image_id, set()).update(others)

    def _unconfirmed_holder(self, image: StoredImage) -> str | None:
        unconfirmed = self._unconfirmed.get(image.id, ())
        live = decisions.live_holders(self._catalog.view, image)
        return next((node_id for node_id in live if node_id in unconfirmed), None)

    async def _reconcile(self) -> None:
        collected_at = trio.current_time()
        async with trio.open_nursery() as nursery:
            while True:
                self._due.clear()
                keep = decisions.settings(self._catalog.view).keep
                period = max(1, min(keep // 4, COLLECT_EVERY))
                try:
                    if changes := await run_steps(self._start_work(nursery)):
                        await self._propose(ChangeImages(changes=tuple(changes)))
                    if trio.current_time() >= collected_at + period:
                        collected_at = trio.current_time()
                        await self._collect(period, keep)
                    if self._has_new_image:
                        self._has_new_image = False
                        await self._delete_superseded()
                except SwarmletError as exc:
                    log.info("images-not-reconciled", reason=exc.message)
                    collected_at = trio.current_time()
                self._progress.notify()
                with trio.move_on_at(collected_at + period):
                    await self._due.wait()

    def _start_work(self, nursery: trio.Nursery) -> Iterator[ImageChange | None]:
        """Start copying images that need copies. Yields the changes that drop surplus copies."""
        view = self._catalog.view
        yield from self.downloads.start(nursery)
        for node_id, scope in self._copying.values():
            if node_id in view.down_nodes():
                scope.cancel()
        for listed in sorted(view.images.ordered(), key=lambda image: -image.updated_at):
            yield None
            if (image := view.images.get(listed.id)) is None:
                continue
            has_slot = image.id not in self._copying and len(self._copying) < PARALLEL_COPIES
            if has_slot and (target := self._next_holder(image)):
                self._copying[image.id] = target, trio.CancelScope()
                nursery.start_soon(self._copy, image.id)
            elif has_slot and (target := self._next_to_search(image)):
                self._copying[image.id] = target, trio.CancelScope()
                nursery.start_soon(self._search, image.id)
            elif self._unconfirmed_holder(image):
                continue
            elif surplus := image_holders.surplus_holders(view, image, self._leaving_nodes()):
                yield ImageChange(id=image.id, expect=image.version, remove_holders=surplus)

    def _next_holder(self, image: StoredImage) -> str | None:
        return self._unconfirmed_holder(image) or image_holders.next_holder(
            self._catalog.view, image, self._failures.get(image.id, ()), self._leaving_nodes()
        )

    def _next_to_search(self, image: StoredImage) -> str | None:
        searched = self._searched.get(image.id, ())
        return image_holders.next_to_search(self._catalog.view, image, searched)

    async def _search(self, image_id: str) -> None:
        """Ask a node whether it has all files of an image, which makes it a holder.

        A node that lacks them does not count as failed.
        """
        node_id, scope = self._copying[image_id]
        with scope, suppress(SwarmletError):
            await self._catalog.nodes.call(node_id, messages.HOLDER, messages.CopyImage(image_id))
        self._searched.setdefault(image_id, set()).add(node_id)
        del self._copying[image_id]
        self._due.set()

    async def _copy(self, image_id: str) -> None:
        node_id, scope = self._copying[image_id]
        problem = f"node {node_id} is down"
        is_recheck = node_id in self._unconfirmed.get(image_id, ())
        try:
            with scope:
                request = messages.CopyImage(image_id)
                await self._catalog.nodes.call(node_id, messages.HOLDER, request)
                problem = ""
        except SwarmletError as exc:
            problem = exc.message
        if is_recheck:
            await self._finish_recheck(image_id, node_id, has_failed=bool(problem))
        del self._copying[image_id]
        if problem:
            name = node_name(self._catalog.view, node_id)
            self.failed_copies.failed(f"{name} gets no copy: {problem}")
            # Only failures that return count: the copy may be made elsewhere, or not be needed.
            self.failed_copies.succeeded()
        await self._finish(image_id, node_id, problem)

    async def _finish_recheck(self, image_id: str, node_id: str, *, has_failed: bool) -> None:
        """Unlist a node's copy of an image if its check failed, unless it is the last live one."""
        view, unconfirmed = self._catalog.view, self._unconfirmed[image_id]
        image = view.images.get(image_id)
        live = decisions.live_holders(view, image) if image else []
        if has_failed and node_id in live and len(live) > 1:
            change = ImageChange(id=image_id, remove_holders=(node_id,))
            with suppress(SwarmletError):
                await self._propose(ChangeImages(changes=(change,)))
        unconfirmed.discard(node_id)
        if not unconfirmed:
            del self._unconfirmed[image_id]

    async def _finish(self, image_id: str, node_id: str, problem: str) -> None:
        """Wake the loop after a transfer. A failed transfer is not retried for RETRY_AFTER."""
        self._due.set()
        if not problem:
            return
        log.warning("image-not-copied", image=image_id, node=node_id, reason=problem)
        failures = self._failures.setdefault(image_id, {})
        failures[node_id] = problem
        await trio.sleep(RETRY_AFTER)
        failures.pop(node_id, None)  # a holder may have failed a second check meanwhile
        if not failures and self._failures.get(image_id) is failures:
            del self._failures[image_id]
        self._due.set()

    async def _collect(self, elapsed: int, keep: int) -> None:
        index, used = await self._catalog.used()
        changes, expired = decisions.age_images(
            self._catalog.view.images.ordered(), dict(used), elapsed=elapsed, keep=keep
        )
        if changes:
            await self._propose(ChangeImages(changes=tuple(changes)))
        await self._catalog.delete(expired, index)

    async def _delete_superseded(self) -> None:
        view = self._catalog.view
        if decisions.settings(view).is_keep_set:
            return  # who has chosen a time counts on it
        if not decisions.superseded(view.images.ordered(), ()):
            return  # the usual case, which needs no look at the history of each service
        index, used = await self._catalog.used()
        images = self._catalog.view.images.ordered()
        await self._catalog.delete(decisions.superseded(images, dict(used)), index)


def _validate(image: StoredImage) -> None:
    """Validate an image record, whose digests become file names. Raises InvalidInput."""
    if not (
        is_repository(image.repository)
        and image.digest in image.blobs
        and len(image.blobs) <= MAX_BLOBS
        and all(map(DIGEST.fullmatch, image.blobs))
        and all(map(TAG.fullmatch, image.tags))
    ):
        raise InvalidInput("the record of the image is malformed")


def _image_for(view: StoreView, task_id: str, node_id: str) -> tuple[Service, str] | None:
    """The service and the image that a task or a plan's pull needs on this node; else None."""
    if task := view.task(task_id):
        service = view.service(task.service_id)
        is_meant = node_id in destinations(view, task)
        return (service, task.spec.container.image) if service and is_meant else None
    for pull in all_pulls(view):
        if pull.id == task_id and node_id in pull.node_ids:
            return pull.service, pull.service.spec.task_template.container.image
    return None
