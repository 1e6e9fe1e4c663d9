"""Defines which images are still needed, for the cleanup of the store and the engines."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from swarmlet.model.https.acme_settings import DNS, LEGO_IMAGE, OFFICIAL_LEGO, PINNED_LEGO
from swarmlet.model.images.store import ImageReference
from swarmlet.model.naming import IMAGE_ID
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.history import spec_changes
from swarmlet.state.plans import planned_specs
from swarmlet.state.stacks.deployments import earlier_specs
from swarmlet.state.store import StoreView

#: A service's image and those before it, to which a rollback needs no registry.
RECENT_IMAGES: Final = 5


class ImageUse(NamedTuple):
    """An image that a service runs or can roll back to, as its spec names it."""

    image: str
    service: str
    is_recent: bool

    def needs(self, *, has_other_source: bool) -> bool:
        """Whether a copy of the image must stay.

        An old version's copy may go if it can be fetched again.
        """
        return self.is_recent or not has_other_source


def image_uses(view: StoreView) -> Iterator[ImageUse | None]:
    """All uses of images. Yields None between short steps, where the state may change."""
    if DNS.read(view.cluster_labels):  # or a prune between two renewals could end them
        lego = LEGO_IMAGE.get(view.cluster_labels, OFFICIAL_LEGO)
        yield ImageUse(lego, DNS.flag, is_recent=True)
        if lego == OFFICIAL_LEGO:
            yield ImageUse(PINNED_LEGO, DNS.flag, is_recent=True)
    versions = defaultdict[str, list[str]](list)  # by service, the newest first
    for service in list(view.services()):
        earlier = (change.before for change in spec_changes(view, service))
        specs = filter(None, (service.spec, service.previous_spec, *earlier))
        versions[service.spec.name] += map(_image_of, specs)
        running = set[str]()
        for task in list(view.active_tasks(service.id)):
            running.add(task.spec.container.image)
            yield None
        if service.fallback:
            running.add(_image_of(service.fallback.spec))
        yield from (ImageUse(image, service.spec.name, is_recent=True) for image in running)
        yield None
    for spec in list(planned_specs(view)):
        yield ImageUse(_image_of(spec), spec.name, is_recent=True)
    for stack in list(view.deployments):
        for spec in reversed(list(earlier_specs(view, stack))):
            versions[spec.name].append(_image_of(spec))
        yield None
    for name, images in versions.items():
        # Counted apart, or wrong tags, which get no digest, would push out releases that ran.
        later = Counter[bool]()
        for image in dict.fromkeys(images):
            is_pinned = "@" in image
            yield ImageUse(image, name, is_recent=later[is_pinned] < RECENT_IMAGES)
            later[is_pinned] += 1


def _image_of(spec: ServiceSpec) -> str:
    return spec.task_template.container.image


# --- the images of an engine --------------------------------------------------------------------


def needed_in_engine(
    view: StoreView, uses: Collection[ImageUse], names: Iterable[str], pulled: Collection[str]
) -> frozenset[str]:
    """Those of an engine's ``names`` (tags, digests and IDs) whose image must stay there.

    ``pulled`` are the names of the images that the cluster has pulled into this engine.
    """
    by_key = defaultdict[str, list[ImageUse]](list)
    for use in uses:
        for key in _keys_of_use(view, use):
            by_key[key].append(use)
    return frozenset(
        name
        for name in names
        # Only by its digest if it has one, or name:latest@OLD would pass for the present latest.
        for use in by_key.get(next(_keys(name), ""), ())
        if use.needs(has_other_source=name in pulled)
    )


def replaced_in_engine(uses: Collection[ImageUse], names: Iterable[str]) -> frozenset[str]:
    """The image names whose repository a service still uses, in any version."""
    # An ID would read as a tag of the repository "sha256", and so replace every other image.
    named = (use.image for use in uses if not IMAGE_ID.fullmatch(use.image))
    repositories = {ImageReference.parse(image).repository for image in named}
    return frozenset(n for n in names if ImageReference.parse(n).repository in repositories)


def _keys_of_use(view: StoreView, use: ImageUse) -> Iterator[str]:
    yield from _keys(use.image)
    if stored := view.images.resolve(use.image):
        yield stored.id  # an engine has a pushed tag only by its digest


def _keys(image: str) -> Iterator[str]:
    """Yield the normalized keys of an image's name: its ID or digest first, then its tag."""
    if IMAGE_ID.fullmatch(image):
        yield image.removeprefix("sha256:")
        return
    reference = ImageReference.parse(image)
    if reference.digest:
        yield reference.image_id
    if reference.tag:
        # Podman puts localhost/ before the name of an image that it has built.
        yield f"{reference.repository.removeprefix('localhost/')}:{reference.tag}"
