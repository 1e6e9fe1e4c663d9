"""Reads what ``docker save`` writes, or an OCI layout in a tar file. Nothing is unpacked.

Layers stay as they are. Engines save them uncompressed, which spares every node the decompression.
"""

import hashlib
import os
import posixpath
import tarfile
from collections.abc import Iterator, Sequence
from typing import IO, Final

import msgspec
from msgspec.structs import replace

from swarmlet.cli.errors import InvalidSpec
from swarmlet.model.images import manifests
from swarmlet.model.images.manifests import Descriptor, ImagePlatform, Manifest
from swarmlet.model.images.store import INDEX_TYPES, MAX_MANIFEST_BYTES

_CHUNK: Final = 512 * 1024
GZIP_MAGIC: Final = b"\x1f\x8b"
_COMPRESSIONS: Final = {GZIP_MAGIC: "+gzip", b"\x28\xb5": "+zstd"}
_IMAGE_CONFIGS: Final = (manifests.OCI_CONFIG, "application/vnd.docker.container.image.v1+json")


class _SavedImage(msgspec.Struct, rename="pascal"):
    config: str
    layers: list[str] | None = None


class _RootFs(msgspec.Struct):
    diff_ids: list[str] | None = None


class _ImageConfig(msgspec.Struct):
    rootfs: _RootFs


class ImageBlobs:
    """An image to upload, with its blobs in a file. It may lack those that the store has.

    ``blobs`` maps digests to byte ranges of the file. ``manifests`` has each manifest before the
    index that lists it. ``platforms`` are in the format of a service's ``Placement.Platforms``.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self.blobs: dict[str, range] = {}
        self.manifests: list[bytes] = []
        self.platforms: list[dict[str, str]] = []
        self._file = file

    def pieces(self, span: range) -> Iterator[bytes]:
        """Yield a byte range of the file in chunks. Safe to call from several threads."""
        for offset in span[::_CHUNK]:
            yield os.pread(self._file.fileno(), min(_CHUNK, span.stop - offset), offset)


class ImageArchive(ImageBlobs):
    """One image in a tar file. Raises InvalidSpec for any other content."""

    def __init__(self, file: IO[bytes], name: str) -> None:
        super().__init__(file)
        try:
            file.seek(0)
            with tarfile.open(fileobj=file, mode="r:") as tar:
                self._members = {posixpath.normpath(member.name): member for member in tar}
            self._read_image(name)
        except (tarfile.TarError, ValueError, OSError, RecursionError) as exc:
            raise InvalidSpec(
                f"{name} is no archive of one image",
                why=str(exc),
                advice="docker save IMAGE > FILE writes one; of compressions, only gzip is read",
            ) from exc

    def _read_image(self, name: str) -> None:
        has_listing = "manifest.json" in self._members
        entries = self._index_entries() if "index.json" in self._members else []
        if len(entries) > 1 or (not entries and not has_listing):
            raise ValueError(f"it has {len(entries)} images")
        if entries and (entries[0].media_type in INDEX_TYPES or not has_listing):
            if self._add_manifest(entries[0]) is None:
                raise InvalidSpec(
                    f"{name} has no platform that could run",
                    why="layers are missing",
                    advice="pull or build the image again, then save it",
                )
            return
        images = msgspec.json.decode(self._document("manifest.json"), type=list[_SavedImage])
        if len(images) != 1:
            raise ValueError(f"it has {len(images)} images")
        self._add_saved(images[0])

    def _index_entries(self) -> list[Descriptor]:
        """Return the top-level images in index.json, without their sub-manifests and signatures."""
        listed = manifests.parse_manifest(self._document("index.json")).manifests or ()
        entries = list({entry.digest: entry for entry in listed}.values())
        if len(entries) < 2:
            return entries
        indexes = filter(None, map(self._manifest, entries))
        parts = {part.digest for index in indexes for part in index.manifests or ()}
        return [e for e in entries if e.digest not in parts and not self._is_artifact(e)]

    def _is_artifact(self, entry: Descriptor, *, is_part: bool = False) -> bool:
        manifest = self._manifest(entry)
        if entry.is_attestation or manifest is None:
            return entry.is_attestation
        if manifest.config is None:  # an index of signatures, or of images
            parts = manifest.manifests or ()
            return not is_part and all(self._is_artifact(part, is_part=True) for part in parts)
        return (
            bool(manifest.subject or manifest.artifact_type)
            or manifest.config.media_type not in _IMAGE_CONFIGS
            or any("tar" not in layer.media_type for layer in manifest.layers or ())
        )

    def _manifest(self, entry: Descriptor) -> Manifest | None:
        path = _path(entry)
        return manifests.parse_manifest(self._document(path)) if path in self._members else None

    def _add_manifest(self, entry: Descriptor) -> Descriptor | None:
        """Record a manifest and its blobs for upload; None if the archive lacks any of them."""
        manifest = self._manifest(entry)
        if manifest is None or any(_path(blob) not in self._members for blob in manifest.blobs):
            return None
        data = self._document(_path(entry))
        self.blobs |= {blob.digest: self._span(_path(blob)) for blob in manifest.blobs}
        if manifest.config is None:
            if not (present := self._add_parts(manifest.manifests or ())):
                return None
            if present != manifest.manifests:
                data = msgspec.json.encode(replace(manifest, manifests=present))
        elif manifest.config.media_type in _IMAGE_CONFIGS and not entry.is_attestation:
            self._add_platform(entry.platform or self._platform(_path(manifest.config)))
        self.manifests.append(data)
        manifests.require_few_blobs(len(self.manifests))
        return replace(entry, digest=manifests.digest_of(data), size=len(data))

    def _add_parts(self, parts: Sequence[Descriptor]) -> tuple[Descriptor, ...]:
        """Record a multi-platform image's manifests for upload; return those in the archive."""
        added = {part.digest: self._add_manifest(part) for part in parts if not part.is_attestation}
        if not any(added.values()):
            return ()
        for part in parts:
            if part.is_attestation and added.get(part.attested, part):
                added[part.digest] = self._add_manifest(part)
        present = ((part, added.get(part.digest)) for part in parts)
        return tuple(
            replace(part, digest=new.digest, size=new.size) for part, new in present if new
        )

    def _platform(self, config: str) -> ImagePlatform:
        return msgspec.json.decode(self._document(config), type=ImagePlatform)

    def _add_platform(self, platform: ImagePlatform) -> None:
        entry = {"Architecture": platform.architecture, "OS": platform.os}
        if platform.os not in {"", "unknown"} and entry not in self.platforms:
            self.platforms.append(entry)

    def _add_saved(self, image: _SavedImage) -> None:
        data = self._document(image.config)
        config = Descriptor(manifests.digest_of(data), len(data), manifests.OCI_CONFIG)
        self.blobs[config.digest] = self._span(image.config)
        self._add_platform(self._platform(image.config))
        diff_ids = msgspec.json.decode(data, type=_ImageConfig).rootfs.diff_ids or ()
        layers = tuple(
            self._add_layer(*pair) for pair in zip(image.layers or (), diff_ids, strict=True)
        )
        manifest = Manifest(2, manifests.OCI_MANIFEST, config=config, layers=layers)
        self.manifests.append(msgspec.json.encode(manifest))
        manifests.parse_manifest(self.manifests[-1])

    def _add_layer(self, path: str, digest: str) -> Descriptor:
        """Record a layer for upload. If it is compressed, its own hash replaces ``digest``."""
        span = self._span(path)
        if compression := _COMPRESSIONS.get(b"".join(self.pieces(span[:2])), ""):
            checksum = hashlib.sha256()
            for piece in self.pieces(span):
                checksum.update(piece)
            digest = f"sha256:{checksum.hexdigest()}"
        self.blobs[digest] = span
        return Descriptor(digest, len(span), manifests.OCI_LAYER + compression)

    def _span(self, path: str) -> range:
        member = self._members.get(path)
        if member is not None and member.issym():  # a layer that the image has twice
            target = posixpath.join(posixpath.dirname(path), member.linkname)
            member = self._members.get(posixpath.normpath(target))
        if member is None or not member.isfile():
            raise ValueError(f"{path} is missing")
        return range(member.offset_data, member.offset_data + member.size)

    def _document(self, path: str) -> bytes:
        if len(span := self._span(path)) > MAX_MANIFEST_BYTES:
            raise ValueError(f"{path} has more than {MAX_MANIFEST_BYTES >> 20} MiB")
        return b"".join(self.pieces(span))


def _path(blob: Descriptor) -> str:
    return f"blobs/{blob.digest.replace(':', '/')}"
