"""Gets the images of tasks into the engine, from the cluster's store or from their registries.

Each image is pulled once, however many tasks wait for it.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, Protocol

import trio

from swarmlet.agent.tasks.pulled_images import PulledImages
from swarmlet.engine.client import Engine
from swarmlet.errors import (
    EngineError,
    EngineUnavailable,
    NotFound,
    PreparationFailed,
    SwarmletError,
)
from swarmlet.model.basic_labels import PULL
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_ID, familiar_image_name
from swarmlet.model.objects import ImageSource
from swarmlet.model.specs import TaskSpec
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log

#: Two parallel pulls usually saturate the network.
PARALLEL_PULLS: Final = 2

#: Seconds for a registry to begin its answer, if the node has an image of that tag already.
REFRESH_PATIENCE: Final = 10.0

#: Seconds for which the record of a pull may delay the stop of its task.
RECORD_WITHIN: Final = 5.0


class TaskImages(Protocol):
    """This node's part of the cluster's image store."""

    address: str

    async def pull(self, source: ImageSource, task_id: str) -> None:
        """Make the engine pull an image from the image store. Raises SwarmletError."""


#: Returns the image store, and starts it if needed. Raises SwarmletError.
OpenImages = Callable[[], Awaitable[TaskImages]]


class ImagePuller:
    def __init__(
        self, engine: Engine, images: OpenImages | None = None, pulled: PulledImages | None = None
    ) -> None:
        self.pulled = pulled or PulledImages()
        self._engine = engine
        self._images = images
        self._limit = trio.CapacityLimiter(PARALLEL_PULLS)
        self._locks: dict[str, trio.Lock] = {}
        #: By service: the last version for which its tag was pulled, or needed no pull.
        self._refreshed: dict[str, TaskSpec] = {}
        #: By service: a version, and the volumes that its image declares.
        self._declared: dict[str, tuple[TaskSpec, frozenset[str]]] = {}

    async def fetch(self, task: Assignment, *, refresh: bool = False) -> None:
        """Pull a task's image unless it is present. Raises EngineError if the pull fails.

        With ``refresh``, an image that :meth:`may_be_outdated` is pulled too.
        """
        image = task.spec.container.image
        async with self._locks.setdefault(image, trio.Lock()), self._limit:
            if refresh and await self.may_be_outdated(task):
                await self._pull(image, task.registry_auth, task.task_id)
            elif await self._inspect(await self.engine_name(task)):
                return
            elif _needs_forbidden_pull(task):
                raise EngineError(
                    f"No such image: {image}: its pull_policy is never; "
                    "load it on this node, or push it to the cluster",
                    status=404,
                )
            elif not await self._pull_from_store(task):
                await self._pull(image, task.registry_auth, task.task_id)
            if "@" not in image:
                self._refreshed[task.service_id] = task.spec

    async def describe(self, image: str, login: str) -> Json:
        """The engine's description of an image, pulled if it is missing. Raises SwarmletError."""
        async with self._locks.setdefault(image, trio.Lock()), self._limit:
            if not await self._inspect(image):
                await self._pull(image, login)
            return await self._engine.image(image)

    async def may_be_outdated(self, task: Assignment) -> bool:
        """Whether the task's tag was pulled before this version of the service, and may be old."""
        image = task.spec.container.image
        if "@" in image or task.image_source or IMAGE_ID.fullmatch(image):
            return False
        if PULL.read(task.service_labels) or self._refreshed.get(task.service_id) == task.spec:
            return False
        present = await self._inspect(image)
        # An image that was loaded or built here has no digest of a registry, and must not be
        # replaced by a stranger's image of the same name.
        sources = map(_repository, present.get("RepoDigests") or ())
        if present and _repository(image) not in sources:
            self._refreshed[task.service_id] = task.spec  # spares its other tasks this call
            self._note_volumes(task, present)
            return False
        return bool(present)

    async def declared_volumes(self, task: Assignment, name: str) -> frozenset[str]:
        """The paths of the ``VOLUME``s of a task's image, which the engine has as ``name``.

        The engine is asked once for all replicas of a version.
        """
        spec, paths = self._declared.get(task.service_id, (None, frozenset()))
        if spec == task.spec:
            return paths
        return self._note_volumes(task, await self._inspect(name))

    def _note_volumes(self, task: Assignment, image: Json) -> frozenset[str]:
        """Keep the ``VOLUME``s of an inspected image for the task's version, and return them."""
        paths = frozenset((image.get("Config") or {}).get("Volumes") or ())
        if image:
            self._declared[task.service_id] = task.spec, paths
        return paths

    async def engine_name(self, task: Assignment) -> str:
        """The name of a task's image in the local engine. Raises PreparationFailed."""
        image = task.spec.container.image
        source = task.image_source
        if not source or not self._images or (source.cached and await self._inspect(image)):
            return image
        try:
            return f"{(await self._images()).address}/{source.id}"
        except SwarmletError as exc:
            if source.cached:
                return image
            raise PreparationFailed(f"the image store does not start: {exc.message}") from exc

    async def _pull_from_store(self, task: Assignment) -> bool:
        """Pull from the cluster's image store. Returns False if the registry must be used."""
        image = task.spec.container.image
        source = task.image_source
        if not source or not self._images:
            return False
        try:
            store = await self._images()
            async with self._recording(f"{store.address}/{source.id}", {}):
                await store.pull(source, task.task_id)
        except EngineUnavailable:
            raise
        except SwarmletError as exc:
            log.info("pull-failed", image=image, source="store", reason=exc.message)
            if source.cached:
                return False
            raise PreparationFailed("; ".join(filter(None, (exc.message, exc.advice)))) from exc
        log.info("image-pulled", image=image, source="store")
        return True

    async def _pull(self, image: str, login: str, task_id: str = "") -> None:
        before = await self._inspect(image)
        patience = REFRESH_PATIENCE if before else None
        try:
            async with self._recording(image, before):
                digest = await self._engine.pull(image, auth=login, begin_within=patience)
        except (EngineError, NotFound) as exc:
            log.info("pull-failed", image=image, task=task_id, reason=exc.message)
            if not await self._inspect(image):
                # Name the missing image first, then the registry's error.
                raise EngineError(f"No such image: {image}: {exc.message}", status=404) from exc
        else:
            log.info("image-pulled", image=image, digest=digest)

    @asynccontextmanager
    async def _recording(self, name: str, before: Json) -> AsyncIterator[None]:
        """Record the image that the block pulls, even if the block is cancelled at its end."""
        try:
            yield
        finally:
            with trio.move_on_after(RECORD_WITHIN, shield=True), suppress(SwarmletError):
                await self._record(name, before)

    async def _record(self, name: str, before: Json) -> None:
        """Record a pulled image. ``before`` is the image that had its name until now, if any."""
        image = await self._inspect(name)
        if not image or image["Id"] == before.get("Id"):
            return
        tag = familiar_image_name(name.partition("@")[0])
        tags = {own for own in image.get("RepoTags") or () if familiar_image_name(own) == tag}
        earlier = self.pulled.images.get(before.get("Id", ""))
        if before and not (earlier and tags <= earlier.tags):
            tags.clear()  # a person has pulled this tag, and it stays theirs when it moves
        await self.pulled.add(image["Id"], tags)

    async def _inspect(self, image: str) -> Json:
        """The engine's description of an image; empty if it has none."""
        with suppress(NotFound):
            return await self._engine.image(image)
        return {}


def _needs_forbidden_pull(task: Assignment) -> bool:
    """Whether only a registry could give a task its image, and its service forbids that.

    A registry may have a stranger's image under the name of one that was loaded on another node.
    """
    is_pushed = task.image_source is not None and not task.image_source.cached
    return bool(PULL.read(task.service_labels)) and not is_pushed


def _repository(image: str) -> str:
    return familiar_image_name(image.partition("@")[0]).rpartition(":")[0]
