"""Reads what ``docker save`` writes, or an OCI layout in a tar file. Nothing is unpacked.

Layers stay as they are. Engines save them uncompressed, which spares every node the decompression.
"""

import hashlib
import os
import posixpath
import tarfile
from collections.abc import Iterator
from typing import IO, Final

import msgspec
from msgspec.structs import replace

from swarmlet.cli.errors import InvalidSpec
from swarmlet.model import manifests
from swarmlet.model.images import INDEX_TYPES, MAX_MANIFEST_BYTES
from swarmlet.model.manifests import Descriptor, Manifest

_CHUNK: Final = 512 * 1024
_COMPRESSIONS: Final = {b"\x1f\x8b": "+gzip", b"\x28\xb5": "+zstd"}


class _SavedImage(msgspec.Struct, rename="pascal"):
    config: str
    layers: list[str] | None = None


class _RootFs(msgspec.Struct):
    diff_ids: list[str] | None = None


class _ImageConfig(msgspec.Struct):
    rootfs: _RootFs


class ImageArchive:
    """One image. ``blobs`` are places in the file; ``manifests`` has parts before their index.

    Raises InvalidSpec.
    """

    def __init__(self, file: IO[bytes], name: str) -> None:
        self.blobs: dict[str, range] = {}
        self.manifests: list[bytes] = []
        self._file = file
        try:
            file.seek(0)
            with tarfile.open(fileobj=file, mode="r:") as tar:
                self._members = {posixpath.normpath(member.name): member for member in tar}
            self._read_image()
        except (tarfile.TarError, ValueError, OSError, RecursionError) as exc:
            raise InvalidSpec(
                f"{name} is no archive of one image",
                why=str(exc),
                advice="docker save IMAGE > FILE writes one; do not compress it",
            ) from exc

    def pieces(self, span: range) -> Iterator[bytes]:
        """Bytes of the file. Threads may read at the same time."""
        for offset in span[::_CHUNK]:
            yield os.pread(self._file.fileno(), min(_CHUNK, span.stop - offset), offset)

    def _read_image(self) -> None:
        if "index.json" in self._members:
            entries = manifests.parse_manifest(self._document("index.json")).manifests or ()
            if not entries or len({entry.digest for entry in entries}) != 1:
                raise ValueError(f"it has {len(entries)} images")
            if entries[0].media_type in INDEX_TYPES or "manifest.json" not in self._members:
                if self._add_manifest(entries[0]) is None:
                    raise ValueError("layers are missing")
                return
        images = msgspec.json.decode(self._document("manifest.json"), type=list[_SavedImage])
        if len(images) != 1:
            raise ValueError(f"it has {len(images)} images")
        self._add_saved(images[0])

    def _add_manifest(self, entry: Descriptor) -> Descriptor | None:
        """None if it is not all here: an engine saves only the platforms that it has."""
        if _path(entry) not in self._members:
            return None
        data = self._document(_path(entry))
        manifest = manifests.parse_manifest(data)
        if any(_path(blob) not in self._members for blob in manifest.blobs):
            return None
        self.blobs |= {blob.digest: self._span(_path(blob)) for blob in manifest.blobs}
        if manifest.manifests:
            present = tuple(filter(None, map(self._add_manifest, manifest.manifests)))
            if not present:
                return None
            if present != manifest.manifests:
                data = msgspec.json.encode(replace(manifest, manifests=present))
        self.manifests.append(data)
        manifests.require_few_blobs(len(self.manifests))
        return replace(entry, digest=manifests.digest_of(data), size=len(data))

    def _add_saved(self, image: _SavedImage) -> None:
        data = self._document(image.config)
        config = Descriptor(manifests.digest_of(data), len(data), manifests.OCI_CONFIG)
        self.blobs[config.digest] = self._span(image.config)
        diff_ids = msgspec.json.decode(data, type=_ImageConfig).rootfs.diff_ids or ()
        layers = tuple(
            self._add_layer(*pair) for pair in zip(image.layers or (), diff_ids, strict=True)
        )
        manifest = Manifest(2, manifests.OCI_MANIFEST, config=config, layers=layers)
        self.manifests.append(msgspec.json.encode(manifest))
        manifests.parse_manifest(self.manifests[-1])

    def _add_layer(self, path: str, digest: str) -> Descriptor:
        """``digest`` is that of the uncompressed layer."""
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
