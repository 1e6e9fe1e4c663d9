"""Decides whether a tag is expected to move to new releases, and which build it gives a stack."""

from swarmlet.model.images.store import ImageReference
from swarmlet.model.objects import Service, StoredImage
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state.history import spec_changes
from swarmlet.state.store import StoreView


def carries_releases(view: StoreView, service: Service) -> bool:
    """Whether a service's image tag is one that moves: ``latest``, or one that has moved."""
    current = _reference(service.spec)
    stored = view.images.get(current.image_id)
    if stored is not None and not stored.cached:
        return False  # it was pushed to the cluster, so no registry has its releases
    if current.tag == "latest":
        return True
    earlier = (change.before for change in spec_changes(view, service))
    for reference in map(_reference, filter(None, (service.previous_spec, *earlier))):
        if reference.digest not in {"", current.digest} and has_same_tag(reference, current):
            return True
    return False


def has_same_tag(reference: ImageReference, other: ImageReference) -> bool:
    return (reference.name, reference.tag) == (other.name, other.tag)


def _reference(spec: ServiceSpec) -> ImageReference:
    return ImageReference.parse(spec.task_template.container.image)


# --- builds -------------------------------------------------------------------------------------


def kept_image(view: StoreView, name: str, stack: str) -> StoredImage | None:
    """The image that a stack with ``build:`` keeps, although the tag no longer names it.

    None if the stack takes the tag's image. So staging's build does not reach production.
    """
    reference = ImageReference.parse(name)
    tagged = view.images.resolve(name)
    if tagged is not None and (not tagged.built_for or tagged.built_for[-1] == stack):
        return None
    running = _running_image(view, reference, stack)
    if tagged is None:  # the other stack's build has expired, and the tag with it
        return running if running is not None and stack in running.built_for else None
    if running is None or (running.built_for and stack not in running.built_for):
        # A stack that has never built goes on taking another's builds, and so promotes them.
        return _last_build(view, reference, stack)
    return None if running.id == tagged.id else running


def _running_image(view: StoreView, tag: ImageReference, stack: str) -> StoredImage | None:
    """The stored image that a service of a stack runs under a tag."""
    for service in sorted(view.services(), key=lambda service: -service.version):
        reference = _reference(service.spec)
        if stack_of(service.spec) == stack and has_same_tag(reference, tag):
            image = view.images.get(reference.image_id)
            if image is not None and image.is_open_to(stack):
                return image
    return None


def _last_build(view: StoreView, tag: ImageReference, stack: str) -> StoredImage | None:
    images = view.images.in_repository(tag.repository)
    # One that still has a tag was built under another name.
    builds = (image for image in images if stack in image.built_for and not image.tags)
    return max(builds, key=lambda image: image.updated_at, default=None)


def foreign_builder(view: StoreView, spec: ServiceSpec) -> str:
    """The stack that built a spec's image, unless the spec's own stack did so too; else ""."""
    image = view.images.resolve(spec.task_template.container.image)
    stack = stack_of(spec)
    if image is None or not image.built_for or not stack or stack in image.built_for:
        return ""
    return image.built_for[-1]
