"""Decisions of the image store: what a task pulls, how many copies exist, what is deleted."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

from swarmlet.control.images.needs import RECENT_IMAGES, ImageUse, image_uses
from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities
from swarmlet.model.images.store import INDEX_TYPES, ImageReference, ImageSettings, read_settings
from swarmlet.model.objects import ImageSource, Service, StoredImage, TaskState
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state import history
from swarmlet.state.commands import ImageChange
from swarmlet.state.store import StoreView


def settings(view: StoreView) -> ImageSettings:
    return read_settings(view.cluster_labels)


def image_source(view: StoreView, image: str, stack: str | None = None) -> ImageSource | None:
    """The stored image that a task of a stack pulls; None if its engine pulls from elsewhere."""
    stored = view.images.resolve(image) if view.images else None
    if stored is not None and not stored.cached:
        return ImageSource(stored.id)
    is_pinned = "@" in image
    if not is_pinned or not view.supports(capabilities.IMAGE_STORE):
        return None
    if stored is not None and not stored.is_open_to(stack):
        return None  # the copy was made with the login of another stack
    if stored is not None:  # also if its holders are down: an engine may have pulled it before
        return ImageSource(stored.id, cached=True)
    if cache := settings(view).cache:
        reference = ImageReference.parse(image)
        if reference.registry in cache and reference.is_valid:
            return ImageSource(reference.image_id, cached=True)
    return None


# --- copies -------------------------------------------------------------------------------------


def live_holders(view: StoreView, image: StoredImage) -> list[str]:
    return [node for node in image.holders if view.node(node) and node not in view.down_nodes()]


def wanted_copies(view: StoreView) -> int:
    return max(1, min(settings(view).copies, len(view.nodes()) - len(view.down_nodes())))


def count_short_of_copies(view: StoreView) -> int:
    wanted = wanted_copies(view)
    return sum(len(live_holders(view, image)) < wanted for image in view.images.ordered())


def check_copies(view: StoreView, spec: ServiceSpec, old: Service | None) -> list[str]:
    """Warnings for a pushed image that no node can send.

    Raises FailedPrecondition if it has no copy at all, and would replace tasks that run.
    """
    name = spec.task_template.container.image
    image = view.images.resolve(name) if view.images else None
    if image is None or image.cached or live_holders(view, image):
        return []
    title = f"image {name.partition('@')[0]}"
    if any(map(view.node, image.holders)):
        return [f"{title}: all nodes that hold it are down, so tasks may not start"]
    tasks = view.active_tasks(old.id) if old else ()
    is_running = any(task.status.state is TaskState.RUNNING for task in tasks)
    if is_running and all(task.spec.container.image != name for task in tasks):
        raise FailedPrecondition(f"{title} has no copy on any node", advice="push it again")
    return [f"{title} has no copy on any node; push it again"]


def holder_notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` that names the nodes which hold the service's stored image."""
    image = view.images.resolve(service.spec.task_template.container.image) if view.images else None
    if image is None or not image.is_open_to(stack_of(service.spec)):
        return
    names = [node.hostname for node in map(view.node, live_holders(view, image)) if node]
    if names:
        yield f"in the cluster's store, on {', '.join(sorted(names))}"
    elif not image.cached:
        yield "no node that holds it is up; start one (swarmlet image ls), or push it again"


# --- garbage collection -------------------------------------------------------------------------


def image_users(view: StoreView) -> Iterator[tuple[str, str] | None]:
    """Pairs of a stored image's ID and a service that needs it.

    Yields None between short steps, where the state may change.
    """
    if not view.images:
        return
    chosen = settings(view)
    for use in image_uses(view):
        image = view.images.resolve(use.image) if use else None
        if use and image and _is_kept_in_store(image, use, chosen):
            yield image.id, use.service
        else:
            yield None


def _is_kept_in_store(image: StoredImage, use: ImageUse, chosen: ImageSettings) -> bool:
    if not image.cached or ImageReference.parse(use.image).registry in chosen.cache:
        return use.needs(has_other_source=False)
    return chosen.mirror and use.needs(has_other_source=True)


def index_parts(images: Iterable[StoredImage]) -> set[str]:
    """The image IDs of the per-platform manifests that these multi-platform images list."""
    indexes = (image for image in images if image.media_type in INDEX_TYPES)
    return {f"{i.repository}@{blob}" for i in indexes for blob in i.blobs if blob != i.digest}


def with_parts(images: Collection[StoredImage], ids: Iterable[str]) -> set[str]:
    """These image IDs, plus their per-platform manifests and OCI referrers (attestations)."""
    kept = set(ids)
    kept |= index_parts(image for image in images if image.id in kept)
    return {i.id for i in images if i.id in kept or f"{i.repository}@{i.subject}" in kept}


def age_images(
    images: Collection[StoredImage], used: Iterable[str], *, elapsed: int, keep: int
) -> tuple[list[ImageChange], list[str]]:
    """Age unused images by ``elapsed`` seconds. Returns the changes, and the images to delete.

    The leader counts seconds and compares no dates, so a jump of the clock deletes nothing.
    """
    needed = with_parts(images, used)
    kept = with_parts(images, needed | {i.id for i in images if i.unused_for < keep})
    ages = {i.id: 0 if i.id in needed else i.unused_for + elapsed for i in images}
    changes = [
        ImageChange(id=image.id, expect=image.version, unused_for=ages[image.id])
        for image in images
        if image.id in kept and ages[image.id] != image.unused_for
    ]
    return changes, [image.id for image in images if image.id not in kept]


def superseded(images: Collection[StoredImage], used: Iterable[str]) -> list[str]:
    """The unused images that many later ones have replaced, so that releases fill no disk.

    A tag that somebody has pushed keeps its image.
    """
    parts = index_parts(images)
    whole = [image for image in images if image.id not in parts and not image.subject]
    kept = set(used)
    later = Counter[str]()
    for image in sorted(whole, key=lambda image: -image.updated_at):
        versions = RECENT_IMAGES if image.cached else history.KEPT
        if later[image.repository] < versions:
            kept.add(image.id)
        later[image.repository] += 1
    kept |= {image.id for image in images if image.tags and not image.cached}
    kept = with_parts(images, kept)
    replaced = with_parts(images, (image.id for image in whole if image.id not in kept))
    return sorted(replaced - kept)


def prunable(images: Collection[StoredImage], used: Iterable[str], *, tagged: bool) -> list[str]:
    """The unused images without a tag; with ``tagged``, all unused ones."""
    kept = with_parts(images, {*used, *(i.id for i in images if i.tags and not tagged)})
    return [image.id for image in images if image.id not in kept]


def held_blobs(images: Iterable[StoredImage], node_id: str) -> Mapping[str, int]:
    """The sizes of the blobs that a node must keep, by digest."""
    blobs: dict[str, int] = {}
    for image in images:
        if node_id in image.holders:
            blobs |= image.blobs
    return blobs
