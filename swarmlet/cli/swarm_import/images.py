"""The images of an import: an empty one for its temporary tasks, and those of the Swarm."""

from collections.abc import Iterable, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.images.archive import ImageArchive
from swarmlet.cli.images.upload import ImageUpload, parse_target, temporary_file
from swarmlet.cli.service.registry import PinnedImage
from swarmlet.client.api import Client
from swarmlet.client.typed import ask
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.api.images import LIST_IMAGES, REMOVE_IMAGE
from swarmlet.model.constraints import normalize_architecture
from swarmlet.playground.images import build_archive

_EMPTY: Final = "swarmlet-import"


def _architecture(node: ApiNode) -> str:
    return normalize_architecture(node.description.platform.architecture)


def _empty_archive(architecture: str) -> bytes:
    no_files = bytes(1024)  # the end of a tar archive
    return build_archive(no_files, [f"{_EMPTY}:latest"], {}, architecture)


def load_empty(engine: Client, architecture: str) -> str:
    """Load the empty image into an engine. Returns its ID, for which no registry is asked."""
    archive = _empty_archive(normalize_architecture(architecture))
    headers = {"Content-Type": "application/x-tar"}
    engine.post("/images/load", archive, {"quiet": "1"}, headers)
    return str(engine.get(f"/images/{_EMPTY}/json")["Id"])


def push(app: App, name: str, pieces: Iterable[bytes], stack: str = "") -> PinnedImage:
    """Push an archive of ``docker save`` to the cluster's store, perhaps as a ``stack``'s build."""
    with temporary_file() as file:
        file.writelines(pieces)
        file.flush()
        archive = ImageArchive(file, name)
        upload = ImageUpload(app, parse_target(name), stack)
        return PinnedImage(upload.run(archive), archive.platforms)


def push_empty(app: App, nodes: Sequence[ApiNode]) -> dict[str, str]:
    """Push an empty image for each kind of processor; returns each node's image."""
    with app.capture_output():
        app.quiet = True  # the capture restores it
        pushed = {
            architecture: push(app, f"{_EMPTY}:{architecture}", [_empty_archive(architecture)])
            for architecture in set(map(_architecture, nodes))
        }
    return {node.id: pushed[_architecture(node)].image for node in nodes}


def empty_images(app: App, client: Client) -> list[str]:
    """The API paths of the empty images, in the cluster or in an engine."""
    if client is not app.client:
        return [f"/images/{_EMPTY}"]
    stored = (image for image in ask(client, LIST_IMAGES) if image.repository == _EMPTY)
    return [REMOVE_IMAGE.target(name=name) for image in stored for name in image.tagged_names]


def pushed_tags(client: Client) -> frozenset[str]:
    """The names, with their tags, of the images that were pushed to the cluster."""
    pushed = (image for image in ask(client, LIST_IMAGES) if not image.cached)
    return frozenset(name for image in pushed for name in image.tagged_names)
