"""Asks the managers which images an engine needs, and removes the others that were pulled."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from swarmlet.agent.tasks.pulled_images import PulledImage
from swarmlet.control.images import needs
from swarmlet.control.images.store import settings
from swarmlet.errors import NotFound, SwarmletError, Unavailable
from swarmlet.features.base import FeatureContext
from swarmlet.features.images import messages
from swarmlet.model.json_types import Json
from swarmlet.runtime import log
from swarmlet.runtime.pacing import run_steps

#: Seconds between two cleanings, and after a pull: then its release has replaced the old tasks.
CLEAN_EVERY: Final = 600.0
CLEAN_AFTER_PULL: Final = 5.0


class EngineImage(NamedTuple):
    id: str
    tags: tuple[str, ...]
    digests: tuple[str, ...]

    @classmethod
    def of(cls, entry: Json) -> "EngineImage":
        """Read an entry of the engine's list of images."""
        listed = (*(entry.get("RepoTags") or ()), *(entry.get("RepoDigests") or ()))
        names = [name for name in dict.fromkeys(listed) if not name.startswith("<none>")]
        # The containerd store lists what was pulled as name:tag@digest among the tags.
        tags = tuple(name for name in names if "@" not in name)
        return cls(entry["Id"], tags, tuple(name for name in names if "@" in name))

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.tags, *self.digests, self.id)


def is_own(image: EngineImage, pulled: Mapping[str, PulledImage]) -> bool:
    """Whether the cluster has pulled an image, and no person has given it a tag."""
    return image.id in pulled and pulled[image.id].tags.issuperset(image.tags)


class EngineCleaner:
    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        self._pulled = context.agent.puller.pulled
        context.nodes.handle(messages.NEEDS, self._answer)

    async def run(self) -> None:
        """Clean after each pull, and from time to time while there are pulled images."""
        cleaned_at = trio.current_time()
        while True:
            if self._pulled.images:
                await self._pulled.needs_cleaning.wait_until(cleaned_at + CLEAN_EVERY)
            else:
                await self._pulled.needs_cleaning.wait()
                cleaned_at = trio.current_time()
            await trio.sleep(CLEAN_AFTER_PULL)
            self._pulled.needs_cleaning.clear()
            elapsed, cleaned_at = trio.current_time() - cleaned_at, trio.current_time()
            try:
                await self.clean(round(elapsed))
            except SwarmletError as exc:
                log.info("images-not-swept", reason=exc.message)

    async def clean(self, elapsed: int) -> None:
        """Remove the cluster's images that later ones have replaced, or that were unused for long.

        On a disk that is low, it removes all that are not needed. Raises SwarmletError.
        """
        records = self._pulled.images
        recorded = set(records)  # first: an image that is pulled meanwhile is not in the list
        images = list(map(EngineImage.of, await self._context.engine.images()))
        gone = recorded - {image.id for image in images}
        own = [image for image in images if is_own(image, records)]
        try:
            verdict = await self._ask(own)
        except Unavailable:
            # By the managers' last answer. If a new version needs one of them, it is pulled again.
            for image in own:
                if self._pulled.is_disk_low and records[image.id].unused_for:
                    await self._remove(image)
            raise
        has_changed = bool(gone)
        for image in own:
            record = records[image.id]
            before = record.unused_for
            record.unused_for = before + elapsed if verdict.needed.isdisjoint(image.names) else 0
            has_changed |= record.unused_for != before
            is_replaced = not verdict.replaced.isdisjoint(image.names) or image.names == (image.id,)
            is_expired = record.unused_for >= verdict.keep or self._pulled.is_disk_low
            if record.unused_for and (is_replaced or is_expired):
                await self._remove(image)
        for image_id in gone:
            del records[image_id]
        if has_changed:
            await self._pulled.save()

    async def needed(self, images: Sequence[EngineImage]) -> set[str]:
        """The IDs of those of the engine's images that a prune must spare."""
        try:
            names = (await self._ask(images)).needed
        except Unavailable:  # a full disk must be cleared although no manager answers
            return {image.id for image in images if image.id in self._pulled.images}
        return {image.id for image in images if not names.isdisjoint(image.names)}

    async def _remove(self, image: EngineImage) -> None:
        """Remove each name of an image, since an engine refuses by ID if it has several."""
        try:
            for name in (*image.tags, *image.digests) or (image.id,):
                with suppress(NotFound):  # it went with an earlier name
                    await self._context.engine.remove_image(name)
        except SwarmletError:
            return  # a container uses it, such as that of an ended task
        log.info("image-removed", image=image.names[0])

    async def _ask(self, images: Sequence[EngineImage]) -> messages.ImageNeeds:
        own = (image for image in images if is_own(image, self._pulled.images))
        request = messages.EngineImages(
            names=frozenset(name for image in images for name in image.names),
            pulled=frozenset(name for image in own for name in image.names),
        )
        return await self._context.nodes.call_manager(messages.NEEDS, request)

    async def _answer(self, request: messages.EngineImages, _caller: str) -> messages.ImageNeeds:
        manager = self._context.manager()
        if manager is None or manager.replica.view.cluster is None:
            raise Unavailable("this node is not a manager")
        await manager.proposer.barrier()  # a stale answer would remove the image of a new release
        view = manager.replica.view
        uses = await run_steps(needs.image_uses(view))
        chosen = settings(view)
        return messages.ImageNeeds(
            needed=needs.needed_in_engine(view, uses, request.names, request.pulled),
            replaced=needs.replaced_in_engine(uses, request.pulled),
            keep=chosen.keep,
        )
