"""One node's access to the image store: its own blobs, those of other nodes, and the catalog.

All calls block, and any thread may make them.
"""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final, TypeVar

import msgspec

from swarmlet.errors import InvalidInput, NotFound, SwarmletError
from swarmlet.features.images import messages
from swarmlet.features.images.blobs import BlobStore, DigestMismatch
from swarmlet.features.images.messages import CatalogRequest, ImageLocation, ImageReply
from swarmlet.features.images.transfer import BlobTransfers
from swarmlet.model.images import manifests
from swarmlet.model.images.manifests import Descriptor, ImagePlatform, Manifest, ManifestInvalid
from swarmlet.model.images.store import MAX_MANIFEST_BYTES
from swarmlet.model.objects import StoredImage
from swarmlet.model.specs import Platform
from swarmlet.runtime import log

T = TypeVar("T")
CatalogCaller = Callable[[CatalogRequest], ImageReply]

#: Blobs of one image that are fetched at once.
PARALLEL_BLOBS: Final = 4

#: Seconds for which an image's location is cached for the requests of a pull.
LOCATION_LIFE: Final = 10.0

_PLATFORM_CHARS: Final = 32


class BlobMissing(InvalidInput):
    code = "manifest-blob-unknown"


class ImageStore:
    """Reads and writes images. ``call_catalog`` calls the managers, and raises their refusal."""

    def __init__(
        self, blobs: BlobStore, transfers: BlobTransfers, call_catalog: CatalogCaller
    ) -> None:
        self.blobs = blobs
        self.transfers = transfers
        self.call_catalog = call_catalog
        self._locations: list[tuple[float, ImageLocation]] = []
        #: The blobs that the last :meth:`repair` could not fetch.
        self.unrepaired: tuple[str, ...] = ()

    def query(self, request: CatalogRequest, kind: type[T]) -> T:
        reply = self.call_catalog(request)
        assert isinstance(reply, kind)
        return reply

    # --- reading --------------------------------------------------------------------------------

    def locate(self, repository: str, reference: str) -> ImageLocation:
        """Find an image and its holders by tag or digest. Raises NotFound."""
        location = self.query(messages.LocateImage(repository, reference), ImageLocation)
        self._locations = [(self.blobs.clock() + LOCATION_LIFE, location), *self._locations[:7]]
        return location

    def _locate_blob(self, digest: str) -> ImageLocation:
        for expires_at, location in self._locations:
            if digest in location.image.blobs and self.blobs.clock() < expires_at:
                return location
        return self.locate("", digest)

    def fetch(self, digest: str, *, whole: bool = True, sync: bool = False) -> int:
        """Download a blob if it is missing, and return its size.

        With ``whole=False``, return as soon as the first bytes have arrived. Raises NotFound,
        NoSpace, Unavailable or DigestMismatch.
        """
        if (size := self.blobs.size(digest)) is not None:
            return size

        def attempt() -> int:
            download = self.transfers.download(digest, self._locate_blob(digest), sync=sync)
            download.wait_beyond(download.size if whole else 0)
            return download.size

        with suppress(DigestMismatch):  # the source has dropped its copy since
            return attempt()
        return attempt()

    def read(self, digest: str) -> bytes:
        """The bytes of a manifest or a configuration. Raises as :meth:`fetch`."""
        for _ in range(2):
            if self.fetch(digest) > MAX_MANIFEST_BYTES:
                raise ManifestInvalid(f"{digest} has more than {MAX_MANIFEST_BYTES >> 20} MiB")
            if (file := self.blobs.open(digest)) is not None:
                with file:
                    data = file.read()
                if manifests.digest_of(data) == digest:
                    return data
                self.blobs.remove_if_damaged(digest)
        raise NotFound(f"{digest} is not in the store")

    def prefetch(self, image_id: str) -> None:
        """Download all missing or damaged blobs of an image. Raises as :meth:`fetch`."""
        image = self.locate(*image_id.split("@")).image
        in_parallel(self.blobs.remove_if_damaged, image.blobs)
        in_parallel(self.fetch, image.blobs)

    # --- writing --------------------------------------------------------------------------------

    def put_manifest(self, repository: str, tag: str, data: bytes, stack: str = "") -> StoredImage:
        """Finish a push: store the manifest, and commit the image with this node as its holder.

        ``stack`` is the stack whose deployment has built the image, if any.
        """
        manifests.parse_manifest(data)
        root = Descriptor(manifests.digest_of(data), len(data))
        with self.blobs.lease(repository, root.digest):
            self.blobs.put(root.digest, data)
            try:
                image = describe_image(repository, root, self.read)
            except NotFound as exc:
                raise BlobMissing(exc.message) from exc
        image = msgspec.structs.replace(image, tags=(tag,) if tag else ())
        image = msgspec.structs.replace(image, built_for=(stack,) if stack else ())
        self.hold(image, messages.CommitImage(image))
        return image

    def await_copies(self, image_id: str) -> str:
        """Wait until an image has enough copies. Returns the problem, or ""."""
        request = messages.AwaitCopies(image_id)
        while (progress := self.query(request, messages.ImageProgress)).pending:
            pass
        return progress.problem

    def copy(self, image_id: str) -> None:
        """Copy an image to this node, and register the node as its holder."""
        self.hold(self.locate(*image_id.split("@")).image, messages.CommitCopy(image_id))

    def hold(self, image: StoredImage, commit: CatalogRequest) -> None:
        """Store all blobs of an image durably on this node, then send ``commit`` to the leader."""

        def require(digest: str) -> None:
            try:
                size = self.fetch(digest, sync=True)
            except NotFound as exc:
                raise BlobMissing(exc.message) from exc
            if size != image.blobs[digest]:
                self.blobs.remove_if_damaged(digest)
                raise ManifestInvalid(f"{digest} has {size} bytes, not {image.blobs[digest]}")

        with self.blobs.lease(image.repository, *image.blobs):
            in_parallel(require, image.blobs)
            self.blobs.persist(image.blobs)
            self.call_catalog(commit)
        self.blobs.release(image.repository, image.blobs)

    # --- maintenance ----------------------------------------------------------------------------

    def sweep(self, *, cache_life: float, lease_life: float) -> messages.HeldBlobs:
        """Remove the blobs that this node need not keep, once idle for the given seconds."""
        now = self.blobs.clock()
        held = self.query(messages.ListHeldBlobs(), messages.HeldBlobs)
        self.blobs.sweep(held.digests, used_before=now - cache_life, leased_before=now - lease_life)
        return held

    def repair(self, digests: Iterable[str]) -> None:
        """Fetch the blobs that this node should hold and has lost."""
        failed = []
        for digest in self.blobs.not_persisted(digests):
            try:
                self.fetch(digest, sync=True)
                self.blobs.persist([digest])
            except SwarmletError as exc:
                log.warning("blob-lost", digest=digest, reason=exc.message, advice=exc.advice)
                failed.append(digest)
        self.unrepaired = tuple(failed)


def in_parallel(work: Callable[[str], object], digests: Iterable[str]) -> None:
    """Run ``work`` for each digest in a thread pool. Raises the first error."""
    with ThreadPoolExecutor(PARALLEL_BLOBS) as pool:
        list(pool.map(work, digests))


def describe_image(
    repository: str,
    root: Descriptor,
    read: Callable[[str], bytes],
    wanted: Callable[[ImagePlatform], bool] = lambda _: True,
    read_config: Callable[[str], bytes] | None = None,
) -> StoredImage:
    """Build a manifest's catalog record, with the blobs of the ``wanted`` platforms."""
    top = manifests.parse_manifest(read(root.digest))
    blobs, queue = {root.digest: root.size}, [top]
    platforms: list[ImagePlatform] = []
    for manifest in queue:
        blobs |= {blob.digest: blob.size for blob in manifest.blobs}
        for child in manifest.manifests or ():
            platforms += filter(None, [child.platform])
            if child.digest not in blobs and _is_wanted(child, manifest, wanted):
                blobs[child.digest] = child.size
                queue.append(manifests.parse_manifest(read(child.digest)))
        manifests.require_few_blobs(max(len(blobs), len(platforms)))
    if top.config is not None and top.config.size <= MAX_MANIFEST_BYTES:
        platforms.append(manifests.parse_platform((read_config or read)(top.config.digest)))
    runnable = (
        Platform(architecture=p.architecture[:_PLATFORM_CHARS], os=p.os[:_PLATFORM_CHARS])
        for p in platforms
        if p.os not in {"", "unknown"}
    )
    return StoredImage(
        id=f"{repository}@{root.digest}",
        blobs=blobs,
        platforms=tuple(dict.fromkeys(runnable)),
        media_type=top.content_type,
        subject=top.subject.digest if top.subject else "",
    )


def _is_wanted(entry: Descriptor, index: Manifest, wanted: Callable[[ImagePlatform], bool]) -> bool:
    """Whether a manifest of a multi-platform image is for a wanted platform, or attests to one."""
    if entry.is_attestation:
        entry = next((e for e in index.manifests or () if e.digest == entry.attested), entry)
    return entry.platform is None or entry.is_attestation or wanted(entry.platform)
