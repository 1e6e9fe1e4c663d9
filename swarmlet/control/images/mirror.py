"""Decides which images the store copies from their registries, so that recovery needs none."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.control.images.store import holder_notes, live_holders, settings
from swarmlet.model import capabilities
from swarmlet.model.constraints import node_matches, normalize_architecture
from swarmlet.model.images.store import STORE_ADDRESSES, ImageReference
from swarmlet.model.objects import Node, Service, StoredImage
from swarmlet.model.specs import stack_of
from swarmlet.state.store import StoreView

NO_DIGEST: Final = "it was deployed without a digest, so the cluster cannot copy it"


class Download(NamedTuple):
    """An image to copy from its registry, for a stack and with its ``X-Registry-Auth``."""

    reference: ImageReference
    stack: str = ""
    login: str = ""


def is_mirrored(view: StoreView, service: Service) -> bool:
    """Whether a service's image is from a registry, and is to have a copy in the store."""
    image = service.spec.task_template.container.image
    if "@" not in image or not is_mirroring(view):
        return False
    if image.partition("/")[0] in STORE_ADDRESSES or not ImageReference.parse(image).is_valid:
        return False
    stored = view.images.resolve(image)
    return stored is None or stored.cached


def missing_copy(view: StoreView, service: Service) -> Download | None:
    """The download that would mirror a service's image; None if none is needed."""
    if not is_mirrored(view, service):
        return None
    image = service.spec.task_template.container.image
    copy = view.images.resolve(image)
    return None if copy and _serves(view, copy, service) else download_for(view, service, image)


def download_for(view: StoreView, service: Service, image: str) -> Download:
    """The download of one of a service's images."""
    reference = ImageReference.parse(image)
    own = ImageReference.parse(service.spec.task_template.container.image)
    # The login must not reach another registry, which an earlier version may name.
    if service.registry_auth and is_mirroring(view) and own.registry == reference.registry:
        return Download(reference, stack_of(service.spec), service.registry_auth)
    return Download(reference)


def is_mirroring(view: StoreView) -> bool:
    return view.supports(capabilities.IMAGE_MIRROR) and settings(view).mirror


def architectures_to_copy(view: StoreView, download: Download) -> frozenset[str]:
    """The architectures for which to copy an image: the nodes', and those copied before.

    The latter stay because a node may only be away for a while.
    """
    stored = view.images.get(download.reference.image_id)
    present = stored.architectures if stored else ()
    return frozenset({*present, *map(_architecture, view.nodes())} - {""})


def lacks_digest(view: StoreView, service: Service) -> bool:
    """Whether a service depends on its registry login for good, as no copy can be made."""
    image = service.spec.task_template.container.image
    if "@" in image or not service.registry_auth or not is_mirroring(view):
        return False
    return view.images.resolve(image) is None


def service_notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` that says where the cluster has the service's image."""
    if missing_copy(view, service):
        yield "no running node has a copy of it yet; swarmlet image ls says if the download fails"
    elif lacks_digest(view, service):
        yield NO_DIGEST
    else:
        yield from holder_notes(view, service)


def _serves(view: StoreView, copy: StoredImage, service: Service) -> bool:
    """Whether every node that may run a service can get its image from this copy."""
    if not (copy.is_open_to(stack_of(service.spec)) and live_holders(view, copy)):
        return False
    offered = {normalize_architecture(platform.architecture) for platform in copy.platforms}
    lacking = offered.difference(copy.architectures)
    constraints = service.spec.template.effective_placement.constraints
    return not any(
        _architecture(node) in lacking and node_matches(constraints, node) for node in view.nodes()
    )


def _architecture(node: Node) -> str:
    if node.description is None:
        return ""
    return normalize_architecture(node.description.platform.architecture)
