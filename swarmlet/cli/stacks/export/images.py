"""Writes the images of a stack from the cluster's store into an archive for ``docker load``."""

import hashlib
import io
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError
from swarmlet.cli.images.upload import ask_store
from swarmlet.cli.stacks.export.core.contents import IMAGES_FILE, SavedImage
from swarmlet.cli.stacks.export.core.layers import LayerSurvey
from swarmlet.client.api import RemoteError
from swarmlet.client.duplex import CHUNK
from swarmlet.client.typed import ask, connect
from swarmlet.model.api.images import CONNECT_TO_STORE, LIST_IMAGES
from swarmlet.model.api.stacks import StackExport
from swarmlet.model.api_routes import Nothing
from swarmlet.model.images import manifests
from swarmlet.model.images.store import ImageReference

_BY_HAND: Final = "pull it, or take it from a node with docker save"


class _HealthCheck(msgspec.Struct, rename="pascal"):
    test: list[str] | None = None


class _Settings(msgspec.Struct, rename="pascal"):
    user: str | None = None
    healthcheck: _HealthCheck | None = None


class _Configuration(msgspec.Struct):
    config: _Settings | None = None


class _ArchivedImage(msgspec.Struct, rename="pascal"):
    """An entry of the archive's ``manifest.json``."""

    config: str
    repo_tags: list[str]
    layers: list[str]


def save_images(
    app: App, export: StackExport, folder: Path
) -> tuple[dict[str, SavedImage], dict[str, str]]:
    """Return the saved images, and why others are missing. The rest comes from registries."""
    stored = {f"{each.repository}@{each.digest}": each for each in ask(app.client, LIST_IMAGES)}
    architectures = {service.spec.image: "" for service in export.services}
    architectures |= {s.spec.image: s.architecture for s in export.services if s.architecture}
    saved = {}
    missing = {}
    with tarfile.open(folder / IMAGES_FILE, "x") as archive:
        writer = _ImageWriter(app, archive, folder)
        for image, architecture in architectures.items():
            reference = ImageReference.parse(image)
            if not reference.digest:
                missing[image] = f"it was deployed without a digest; {_BY_HAND}"
            elif listed := stored.get(reference.image_id):
                app.note(f"saving image {image.partition('@')[0]}")
                try:
                    saved[image] = writer.add(reference, architecture)
                except RemoteError as error:
                    if error.status != 403:
                        raise
                    if not listed.cached:
                        missing[image] = "only an admin may read it from the cluster's store"
        writer.finish()
    if not saved:
        (folder / IMAGES_FILE).unlink()
    return saved, missing


class _ImageWriter:
    def __init__(self, app: App, archive: tarfile.TarFile, folder: Path) -> None:
        self._app = app
        self._archive = archive
        self._folder = folder
        self._images: list[_ArchivedImage] = []

    def add(self, reference: ImageReference, architecture: str) -> SavedImage:
        config, *layers = self._manifest(reference, reference.digest, architecture).blobs
        data = b"".join(self._download(reference, "blobs", config.digest))
        self._add_file(_file_name(config), io.BytesIO(data))
        survey = LayerSurvey()
        for layer in layers:
            with tempfile.TemporaryFile(dir=self._folder) as file:
                file.writelines(self._download(reference, "blobs", layer.digest))
                self._add_file(_file_name(layer), file)
                file.seek(0)
                survey.read(file)
        # A loaded image has no digest, and the plain tag may mean another image on that machine.
        name = f"{reference.name}:{reference.tag[:100] or 'latest'}-{reference.digest[7:19]}"
        self._images.append(_ArchivedImage(_file_name(config), [name], [*map(_file_name, layers)]))
        settings = msgspec.json.decode(data, type=_Configuration).config or _Settings()
        test = (settings.healthcheck or _HealthCheck()).test or ["NONE"]
        return SavedImage(
            name,
            user=settings.user or "",
            passwd=survey.passwd,
            volumes=tuple(manifests.parse_volumes(data)),
            has_health_check=test[0] != "NONE",
            can_unpack=survey.can_unpack,
            has_full_tar=survey.has_full_tar,
        )

    def finish(self) -> None:
        self._add_file("manifest.json", io.BytesIO(msgspec.json.encode(self._images)))

    def _add_file(self, name: str, content: IO[bytes]) -> None:
        if name not in self._archive.getnames():  # images share layers
            entry = tarfile.TarInfo(name)
            entry.size = content.seek(0, io.SEEK_END)
            content.seek(0)
            self._archive.addfile(entry, content)

    def _manifest(
        self, reference: ImageReference, digest: str, architecture: str
    ) -> manifests.Manifest:
        """An image's manifest; of several, the one for this architecture if the store has it."""
        manifest = manifests.parse_manifest(
            b"".join(self._download(reference, "manifests", digest))
        )
        if manifest.config:
            return manifest

        def is_for_other_cpu(entry: manifests.Descriptor) -> bool:
            return entry.platform is None or entry.platform.architecture != architecture

        for entry in sorted(manifest.manifests or (), key=is_for_other_cpu):
            try:
                if not entry.is_attestation:
                    return self._manifest(reference, entry.digest, architecture)
            except RemoteError as error:
                if error.status != 404:  # the store has only the platforms of its nodes
                    raise
        raise CliError(f"the cluster's store has image {reference.name} for no platform")

    def _download(self, reference: ImageReference, kind: str, digest: str) -> Iterator[bytes]:
        client = self._app.client
        checksum = hashlib.sha256()
        with connect(client, CONNECT_TO_STORE, Nothing()) as stream, client.connection_errors():
            response = ask_store(stream, "GET", f"{reference.repository}/{kind}/{digest}")
            while piece := response.read(CHUNK):
                checksum.update(piece)
                yield piece
        if f"sha256:{checksum.hexdigest()}" != digest:
            raise CliError(f"image {reference.name} has not arrived whole", advice="try again")


def _file_name(blob: manifests.Descriptor) -> str:
    return blob.digest.removeprefix("sha256:")
