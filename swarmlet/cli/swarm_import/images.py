"""The images of an import: an empty one for its temporary tasks, and those of the Swarm."""

import hashlib
import io
import json
import tarfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import POLL
from swarmlet.cli.images.archive import ImageArchive
from swarmlet.cli.images.upload import ImageUpload, parse_target, temporary_file
from swarmlet.cli.service.registry import PinnedImage
from swarmlet.client.api import Client, Json, RemoteError, quote_segment
from swarmlet.model.constraints import normalize_architecture

_EMPTY: Final = "swarmlet-import"


def _architecture(node: Json) -> str:
    return normalize_architecture(node["Description"]["Platform"]["Architecture"])


def _tar(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def _empty_archive(architecture: str) -> bytes:
    layer = _tar({_EMPTY: b""})
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    config = {"architecture": architecture, "os": "linux", "config": {}, "rootfs": rootfs}
    listing = [{"Config": "config.json", "RepoTags": [f"{_EMPTY}:latest"], "Layers": ["layer.tar"]}]
    documents = {"config.json": config, "manifest.json": listing}
    return _tar({"layer.tar": layer} | {n: json.dumps(d).encode() for n, d in documents.items()})


def load_empty(engine: Client, node: Json) -> str:
    """Load the empty image into an engine. Returns its ID, for which no registry is asked."""
    archive, headers = _empty_archive(_architecture(node)), {"Content-Type": "application/x-tar"}
    engine.post("/images/load", archive, {"quiet": "1"}, headers)
    return str(engine.get(f"/images/{_EMPTY}/json")["Id"])


def unload_empty(app: App, engine: Client) -> None:
    """Remove the empty image from an engine, once its containers are gone."""
    for _ in range(100):
        try:
            engine.delete(f"/images/{_EMPTY}")
        except RemoteError as error:
            if error.status != 409:
                return
        app.sleep(POLL)


def push(app: App, name: str, pieces: Iterable[bytes]) -> PinnedImage:
    """Push an archive of ``docker save`` to the cluster's store."""
    with temporary_file() as file:
        file.writelines(pieces)
        file.flush()
        archive = ImageArchive(file, name)
        return PinnedImage(ImageUpload(app, parse_target(name)).run(archive), archive.platforms)


def push_empty(app: App, nodes: Sequence[Json]) -> dict[str, str]:
    """Push an empty image for each kind of processor; returns each node's image."""
    with app.capture_output():
        app.quiet = True  # the capture restores it
        pushed = {
            architecture: push(app, f"{_EMPTY}:{architecture}", [_empty_archive(architecture)])
            for architecture in set(map(_architecture, nodes))
        }
    return {node["ID"]: pushed[_architecture(node)].image for node in nodes}


def remove_empty(app: App) -> None:
    for image in app.client.get("/swarmlet/images"):
        for tag in image["Tags"] if image["Repository"] == _EMPTY else ():
            with suppress(RemoteError):
                app.client.delete(f"/swarmlet/images/{quote_segment(f'{_EMPTY}:{tag}')}")
