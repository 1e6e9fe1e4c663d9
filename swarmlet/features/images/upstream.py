"""Copies an image from a registry into the store, in threads that wait for the event loop."""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache
from typing import Any, Final

import trio
from msgspec.structs import replace

from swarmlet.errors import NotFound, Unavailable
from swarmlet.features.images.blobs import CHUNK, BlobWriter
from swarmlet.features.images.remote import RemoteRepository
from swarmlet.features.images.store import ImageStore, describe_image, in_parallel
from swarmlet.model.constraints import normalize_architecture
from swarmlet.model.images import manifests
from swarmlet.model.images.store import ImageReference
from swarmlet.model.objects import StoredImage
from swarmlet.rpc.channel import ConnectionLost

#: Download attempts for one blob.
TRIES: Final = 3


class UpstreamImage:
    """An image in an upstream registry, pinned by its digest.

    ``on_loop`` runs an async function with its arguments on the event loop, and waits for it.
    """

    def __init__(
        self,
        store: ImageStore,
        remote: RemoteRepository,
        reference: ImageReference,
        on_loop: Callable[..., Any],
    ) -> None:
        self._store = store
        self._remote = remote
        self._reference = reference
        self._on_loop = on_loop

    def download(self, architectures: Collection[str]) -> StoredImage:
        """Fetch the image for these architectures, and return its record. Raises SwarmletError.

        The manifests never come from the store: the registry must confirm the login.
        """
        reference = self._reference
        read = cache(self._read)
        root = manifests.Descriptor(reference.digest, len(read(reference.digest)))
        image = describe_image(
            reference.repository,
            root,
            read,
            lambda p: p.os == "linux" and normalize_architecture(p.architecture) in architectures,
            lambda digest: read(digest, "blobs"),
        )
        with self._store.blobs.lease(reference.repository, *image.blobs):
            in_parallel(lambda digest: self._fetch(digest, image.blobs[digest]), image.blobs)
        return replace(image, cached=True, architectures=tuple(sorted(architectures)))

    def _read(self, digest: str, kind: str = "manifests") -> bytes:
        data: bytes = self._on_loop(self._remote.read, digest, kind)
        with self._store.blobs.lease(self._reference.repository, digest):
            self._store.blobs.put(digest, data)
        return data

    def _fetch(self, digest: str, size: int) -> None:
        with suppress(NotFound, Unavailable):  # another image of the store may have this layer
            self._store.fetch(digest, sync=True)
        for _ in range(TRIES - 1):
            with suppress(ConnectionLost):
                return self._download(digest, size)
        return self._download(digest, size)

    def _download(self, digest: str, size: int) -> None:
        with self._store.blobs.writer(digest, sync=True) as writer:
            if writer is None:
                return
            self._store.blobs.require_space(size - writer.size)
            if writer.size < size:
                self._on_loop(self._receive, digest, size, writer)
            writer.verify(digest)

    async def _receive(self, digest: str, size: int, writer: BlobWriter) -> None:
        disk = trio.CapacityLimiter(1)  # not the default limiter, which Raft needs
        async with self._remote.open(f"blobs/{digest}", offset=writer.size) as response:
            position, has_ended = writer.size if response.status == 206 else 0, False
            while writer.size < size:
                if has_ended or self._store.transfers.closed.is_set():
                    raise ConnectionLost(f"{self._remote.url}: the transfer of {digest} broke off")
                has_ended = await response.read_body(CHUNK)
                data = bytes(response.body[writer.size - position :])
                await trio.to_thread.run_sync(writer.write, data, limiter=disk)
                position += len(response.body)
                response.body.clear()
