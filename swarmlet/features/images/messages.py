"""The node methods of the image store, with their requests and replies."""

from typing import Any, Final

import msgspec

from swarmlet.errors import Unavailable
from swarmlet.model.objects import StoredImage
from swarmlet.rpc.calls import EmptyResponse
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import Callers, NodeMethod

#: The action of a client of the store that reads a blob or a manifest.
READ: Final = "image.read"


class ManagersUnreachable(Unavailable):
    """No manager has answered a request, not even with an error."""


class ImageMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Base class of the image store's requests and replies."""


# Requests to any manager.


class LocateImage(ImageMessage, frozen=True, tag="LocateImage"):
    """Find the image that has a tag or contains a digest. The repository "" matches all."""

    repository: str
    reference: str


class ImageLocation(ImageMessage, frozen=True, tag="ImageLocation"):
    """An image, the nodes that store it, and ``others`` that may have its blobs cached."""

    image: StoredImage
    holders: tuple[Peer, ...]
    others: tuple[Peer, ...] = ()


class ListImages(ImageMessage, frozen=True, tag="ListImages"):
    repository: str


class ImageList(ImageMessage, frozen=True, tag="ImageList"):
    images: tuple[StoredImage, ...]


class CheckPush(ImageMessage, frozen=True, tag="CheckPush"):
    """Check whether the calling node may accept pushes."""


class RemoveImage(ImageMessage, frozen=True, tag="RemoveImage"):
    """Remove a tag, or the image with a digest."""

    repository: str
    reference: str


class ListHeldBlobs(ImageMessage, frozen=True, tag="ListHeldBlobs"):
    """List the blobs that the calling node must keep, from a state confirmed by a quorum."""


class HeldBlobs(ImageMessage, frozen=True, tag="HeldBlobs"):
    """The blobs that a node must keep. ``image_ids`` are all images of the store."""

    digests: frozenset[str]
    image_ids: frozenset[str]


class EngineImages(ImageMessage, frozen=True, tag="EngineImages"):
    """The tags, digests and IDs of an engine's images, and of those that the cluster has pulled."""

    names: frozenset[str]
    pulled: frozenset[str]


class ImageNeeds(ImageMessage, frozen=True, tag="ImageNeeds"):
    """The managers' answer on which images an engine must keep.

    The ``needed`` names stay, and the ``replaced`` ones may have been superseded by another
    version. Any other image may stay unused for ``keep`` seconds.
    """

    needed: frozenset[str]
    replaced: frozenset[str]
    keep: int


# Requests to the leader.


class CommitImage(ImageMessage, frozen=True, tag="CommitImage"):
    """Record an image that was pushed to the calling node and is on its disk."""

    image: StoredImage


class CommitCopy(ImageMessage, frozen=True, tag="CommitCopy"):
    """Record that the calling node has finished the copy that the leader requested."""

    image_id: str


class GiveUpCopies(ImageMessage, frozen=True, tag="GiveUpCopies"):
    """Record that the calling node has lost these blobs, so that registries are asked for them."""

    digests: tuple[str, ...]


class AwaitCopies(ImageMessage, frozen=True, tag="AwaitCopies"):
    """Wait until an image has enough copies, or cannot get them."""

    image_id: str


class AwaitCached(ImageMessage, frozen=True, tag="AwaitCached"):
    """Wait until the image of one of the caller's tasks is in the pull-through cache."""

    task_id: str


class CheckMirrored(ImageMessage, frozen=True, tag="CheckMirrored"):
    """Ask whether the images of services are in the store.

    With ``waits``, it is a long poll. ``retries`` first repeats the downloads that have failed.
    """

    service_ids: tuple[str, ...]
    waits: bool = False
    retries: bool = False


class MirrorProgress(ImageMessage, frozen=True, tag="MirrorProgress"):
    """Whether images are still being mirrored, and the errors so far by service ID."""

    pending: bool = False
    problems: dict[str, str] = {}


class AwaitHandOver(ImageMessage, frozen=True, tag="AwaitHandOver"):
    """Wait until a node's images are copied to other nodes, or copying has failed.

    ``leaves`` then drops the node's copies from the catalog; ``force`` drops even last copies.
    """

    node_id: str
    leaves: bool = False
    force: bool = False


class ImageProgress(ImageMessage, frozen=True, tag="ImageProgress"):
    """The reply to a long poll: repeat the request if ``pending``. ``problem`` is the error."""

    pending: bool = False
    problem: str = ""


# Requests to any node.


class GetBlob(ImageMessage, frozen=True, tag="GetBlob"):
    """Request a blob from an offset on. The caller serves it at ``port`` to other nodes.

    ``insist`` forbids a redirect.
    """

    digest: str
    offset: int
    port: int
    insist: bool = False


class BlobReply(ImageMessage, frozen=True, tag="BlobReply"):
    """Whether the blob's bytes follow. If not, ``redirect`` lists nodes that are downloading it."""

    follows: bool = False
    redirect: tuple[Peer, ...] = ()


class VerifyBlob(ImageMessage, frozen=True, tag="VerifyBlob"):
    """Have a node verify its copy of a blob, because the bytes it sent did not match the digest."""

    digest: str


class CopyImage(ImageMessage, frozen=True, tag="CopyImage"):
    """A manager's request that a node download an image and keep a copy of it."""

    image_id: str


class SweepBlobs(ImageMessage, frozen=True, tag="SweepBlobs"):
    """A manager's request that a node free the space of deleted images now."""


LeaderRequest = CommitImage | CommitCopy | GiveUpCopies | AwaitCopies | AwaitCached | AwaitHandOver
CatalogRequest = LocateImage | ListImages | CheckPush | RemoveImage | ListHeldBlobs | LeaderRequest
ImageReply = ImageLocation | ImageList | HeldBlobs | ImageProgress | EmptyResponse
HolderRequest = CopyImage | SweepBlobs


def _method(request: object, callers: Callers) -> NodeMethod[Any, ImageReply]:
    """Declare a node method of the image store, with a size limit that fits the largest image."""
    return NodeMethod("images/1", request, ImageReply, callers, limit=128 * 1024)


CATALOG: Final[NodeMethod[CatalogRequest, ImageReply]] = _method(CatalogRequest, Callers.MEMBERS)
BLOB: Final[NodeMethod[GetBlob, ImageReply]] = _method(GetBlob, Callers.MEMBERS)
VERIFY: Final[NodeMethod[VerifyBlob, ImageReply]] = _method(VerifyBlob, Callers.MEMBERS)
NEEDS: Final[NodeMethod[EngineImages, ImageNeeds]] = NodeMethod(
    "images/needs/1", EngineImages, ImageNeeds, Callers.MEMBERS
)
MIRRORED: Final[NodeMethod[CheckMirrored, MirrorProgress]] = NodeMethod(
    "images/mirrored/1", CheckMirrored, MirrorProgress
)
HOLDER: Final[NodeMethod[HolderRequest, ImageReply]] = _method(HolderRequest, Callers.MANAGERS)
