"""Loads the images and volumes of a recovered cluster, and starts its services."""

from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control.recovery import needs, progress, survivors, volumes
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.cluster_backups.repository import ClusterRepository
from swarmlet.features.images.node import NodeImages
from swarmlet.features.recovery.lists import READ_FAILURES, read_lists, temporary_cache
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.features.volumes.messages import PrefetchImages
from swarmlet.features.volumes.node import files
from swarmlet.manager.core.assignments import service_assignment
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.cluster_backups import layout
from swarmlet.model.objects import StoredImage
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import AnyCommand, ChangeImages, ImageChange, PutRecovery, SetStopped
from swarmlet.state.store import ChangeSet, StoreView

#: Seconds between two decisions, so that a busy cluster does not decide at each change.
_PAUSE: Final = 0.1

#: The shortest and the longest pause in seconds before images that have failed are tried again.
_IMAGE_RETRY: Final = (10.0, 900.0)


class RecoveryLeader(LeaderTask):
    """Goes on with a recovery once its machines have joined, also if the client has gone."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._replica = leader.replica
        self._proposer = leader.proposer
        self._node = node
        self._may_start = Wakeup()
        self._may_restore = Wakeup()
        #: The images that nodes were asked to pull, each with the node's ID.
        self._prefetched: set[tuple[str, str]] = set()
        self._images_wanted = Wakeup()

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        recovery = view.recovery
        if recovery is None or not recovery.request_id:
            return
        if change.of(view.recoveries) and not recovery.has_tried_images:
            self._images_wanted.set()
        is_of_recovery = change.of(view.recoveries) or change.of(view.images)
        if is_of_recovery or change.volumes or change.nodes or change.services:
            self._may_start.set()
            self._may_restore.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._load_images)
            nursery.start_soon(self._load_volumes)
            # By itself, or a silent repository would hold up the stacks that have their data.
            nursery.start_soon(self._bring_up_services, nursery)

    async def _propose(self, *commands: AnyCommand) -> bool:
        with suppress(SwarmletError):
            await self._proposer.propose(*commands)
            return True
        return False

    # --- services -------------------------------------------------------------------------------

    async def _bring_up_services(self, nursery: trio.Nursery) -> None:
        while True:
            await self._may_start.take()
            if not await self._start_services():
                self._may_start.set()
            self._start_prefetches(nursery)
            await trio.sleep(_PAUSE)

    async def _start_services(self) -> bool:
        services = progress.startable(self._replica.view)
        commands = [SetStopped(id=service.id, is_stopped=False) for service in services]
        return not commands or await self._propose(*commands)

    def _start_prefetches(self, nursery: trio.Nursery) -> None:
        """Have nodes pull the images of the services whose volumes they are restoring."""
        view = self._replica.view
        for service, node_id in progress.services_with_loading_volumes(view):
            task = service_assignment(view, service, 1, node_id)
            if task.image_source and task.image_source.cached:
                continue  # the store gives its copy only to a task, so the registry would be asked
            key = (task.spec.container.image, node_id)
            if key not in self._prefetched:
                self._prefetched.add(key)
                nursery.start_soon(self._prefetch, task)

    async def _prefetch(self, task: Assignment) -> None:
        with suppress(SwarmletError):  # the service's task pulls again, and reports the error
            await VolumeClient(self._node.nodes).call(task.node_id, PrefetchImages((task,)))

    # --- volumes --------------------------------------------------------------------------------

    async def _load_volumes(self) -> None:
        while True:
            await self._may_restore.take()
            if not await self._request_restores():
                self._may_restore.set()
            await trio.sleep(_PAUSE)

    async def _request_restores(self) -> bool:
        """List the backups of the volumes that are due, and request their restores.

        Returns False if this must be repeated.
        """
        view = self._replica.view
        places = volumes.needed_lists(view, volumes.due_groups(view))
        lists = await read_lists(view, places)
        listings: survivors.Listings = {}
        if volumes.open_groups(view) and survivors.needs_listings(view):
            listings = (await VolumeClient(self._node.nodes).survey()).listings
        view = self._replica.view
        # A group or a setting may have changed while the lists were read.
        if places != volumes.needed_lists(view, volumes.due_groups(view)):
            return False
        commands = volumes.decide(view, lists, listings)
        return not commands or await self._propose(*commands)

    # --- images ---------------------------------------------------------------------------------

    async def _load_images(self) -> None:
        backoff = Backoff(*_IMAGE_RETRY)
        while True:
            recovery = self._replica.view.recovery
            if recovery and recovery.image_error:
                with trio.move_on_after(backoff.delay()):
                    await self._images_wanted.take()
            else:
                await self._images_wanted.take()
            recovery = self._replica.view.recovery
            if recovery and (recovery.image_error or not recovery.has_tried_images):
                error = await self._restore_images()
                await self._note_images(recovery.request_id, error)

    async def _note_images(self, request_id: str, error: str) -> None:
        while True:
            view = self._replica.view
            recovery = view.recovery
            if recovery is None or recovery.request_id != request_id:
                return  # the new request makes a try of its own
            # An image that only a rollback needs must not keep the cluster from its next backup.
            lasting = error if needs.missing_pushed_images(view) else ""
            noted = replace(recovery, has_tried_images=True, image_error=lasting)
            if noted == recovery or await self._propose(PutRecovery(recovery=noted)):
                return
            await trio.sleep(_PAUSE)

    async def _restore_images(self) -> str:
        """Bring the missing images to this node. Returns the first error, or ""."""
        view = self._replica.view
        settings = view.cluster_backups
        images = needs.missing_images(view)
        if settings is None or not images:
            return ""
        errors = []
        try:
            with temporary_cache() as cache:
                repository = ClusterRepository(settings.place, settings.secret, cache)
                states = await repository.states()
                snapshots = {key: ident for state in states for key, ident in state.images.items()}
                for image in images:
                    if snapshot := snapshots.get(layout.image_key(image.blobs)):
                        errors.append(await self._try_image(repository, snapshot, image))
        except READ_FAILURES as exc:
            log.warning("image-not-recovered", image="all", reason=str(exc))
            return str(exc)
        return next(filter(None, errors), "")

    async def _try_image(
        self, repository: ClusterRepository, snapshot: str, image: StoredImage
    ) -> str:
        try:
            await self._restore_image(repository, snapshot, image)
        except READ_FAILURES as exc:
            log.warning("image-not-recovered", image=image.id, reason=str(exc))
            return "" if image.cached else str(exc)  # its registry has it too
        return ""

    async def _restore_image(
        self, repository: ClusterRepository, snapshot: str, image: StoredImage
    ) -> None:
        blobs = (await self._node.part(NodeImages).service()).store.blobs
        work = blobs.ingest.with_name("recovery")
        with blobs.lease(image.repository, *image.blobs):
            absent = await files.in_own_thread(lambda: blobs.not_persisted(image.blobs))
            await files.remove(work)  # an earlier daemon may have left it
            try:
                if absent:
                    blobs.require_space(sum(image.blobs[digest] for digest in absent))
                    await trio.Path(work).mkdir()
                    await repository.restore_image(snapshot, work, skip=image.blobs.keys() - absent)
                    await files.in_own_thread(lambda: blobs.adopt(work, absent))
            finally:
                with trio.CancelScope(shield=True):
                    await files.remove(work)
            # Not as a push, which would open a private copy of a registry's image to all stacks.
            change = ImageChange(id=image.id, add_holders=(self._node.nodes.node_id,))
            await self._proposer.propose(ChangeImages(changes=(change,)))
