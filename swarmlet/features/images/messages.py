"""The node methods of the image store, with their requests and replies."""

from typing import Any, Final

import msgspec

from swarmlet.model.objects import StoredImage
from swarmlet.rpc.calls import EmptyResponse
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import Callers, NodeMethod


class ImageMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Base of requests and replies."""


# To any manager.


class LocateImage(ImageMessage, frozen=True, tag="LocateImage"):
    """Which image has this tag or contains this digest? The repository "" stands for all."""

    repository: str
    reference: str


class ImageLocation(ImageMessage, frozen=True, tag="ImageLocation"):
    """An image and its nodes. ``others`` are asked last: the leader, and recent readers."""

    image: StoredImage
    holders: tuple[Peer, ...]
    others: tuple[Peer, ...] = ()


class ListImages(ImageMessage, frozen=True, tag="ListImages"):
    """List the images of a repository."""

    repository: str


class ImageList(ImageMessage, frozen=True, tag="ImageList"):
    """The images of a repository."""

    images: tuple[StoredImage, ...]


class CheckPush(ImageMessage, frozen=True, tag="CheckPush"):
    """Refuse this if I may not accept pushes."""


class RemoveImage(ImageMessage, frozen=True, tag="RemoveImage"):
    """Remove a tag, or the image of a digest."""

    repository: str
    reference: str


class ListHeldBlobs(ImageMessage, frozen=True, tag="ListHeldBlobs"):
    """List the blobs that I must keep, by what a quorum knows."""


class HeldBlobs(ImageMessage, frozen=True, tag="HeldBlobs"):
    """The blobs that a node must keep. ``image_ids`` are all images of the store."""

    digests: frozenset[str]
    image_ids: frozenset[str]


# To the leader.


class CommitImage(ImageMessage, frozen=True, tag="CommitImage"):
    """This image was pushed to me, and is on my disk."""

    image: StoredImage


class CommitCopy(ImageMessage, frozen=True, tag="CommitCopy"):
    """The copy that you asked for is on my disk."""

    image_id: str


class AwaitCopies(ImageMessage, frozen=True, tag="AwaitCopies"):
    """Reply when an image has its copies, or cannot get them."""

    image_id: str


class AwaitCached(ImageMessage, frozen=True, tag="AwaitCached"):
    """Bring the image of this task of mine into the store."""

    task_id: str


class AwaitHandOver(ImageMessage, frozen=True, tag="AwaitHandOver"):
    """Reply when nodes that stay hold the images of this node, or cannot.

    A node that ``leaves`` is then no holder any more; with ``force`` also of its last copies.
    """

    node_id: str
    leaves: bool = False
    force: bool = False


class ImageProgress(ImageMessage, frozen=True, tag="ImageProgress"):
    """``pending``: ask again. ``problem`` says what did not work."""

    pending: bool = False
    problem: str = ""


# To any node.


class GetBlob(ImageMessage, frozen=True, tag="GetBlob"):
    """Send a blob from an offset on. I pass it on at ``port``. ``insist``: do not redirect me."""

    digest: str
    offset: int
    port: int
    insist: bool = False


class BlobReply(ImageMessage, frozen=True, tag="BlobReply"):
    """Whether the bytes follow. If not, ``redirect`` names nodes that receive them just now."""

    follows: bool = False
    redirect: tuple[Peer, ...] = ()


class VerifyBlob(ImageMessage, frozen=True, tag="VerifyBlob"):
    """What you sent did not match its digest: check your copy."""

    digest: str


class CopyImage(ImageMessage, frozen=True, tag="CopyImage"):
    """Become a holder of this image (managers)."""

    image_id: str


class SweepBlobs(ImageMessage, frozen=True, tag="SweepBlobs"):
    """Images were deleted: free their space now (managers)."""


LeaderRequest = CommitImage | CommitCopy | AwaitCopies | AwaitCached | AwaitHandOver
CatalogRequest = LocateImage | ListImages | CheckPush | RemoveImage | ListHeldBlobs | LeaderRequest
ImageReply = ImageLocation | ImageList | HeldBlobs | ImageProgress | EmptyResponse
HolderRequest = CopyImage | SweepBlobs


def _method(request: object, callers: Callers) -> NodeMethod[Any, ImageReply]:
    """A method of the store. The record of the largest image fits its limit."""
    return NodeMethod("images/1", request, ImageReply, callers, limit=128 * 1024)


CATALOG: Final[NodeMethod[CatalogRequest, ImageReply]] = _method(CatalogRequest, Callers.MEMBERS)
BLOB: Final[NodeMethod[GetBlob, ImageReply]] = _method(GetBlob, Callers.MEMBERS)
VERIFY: Final[NodeMethod[VerifyBlob, ImageReply]] = _method(VerifyBlob, Callers.MEMBERS)
HOLDER: Final[NodeMethod[HolderRequest, ImageReply]] = _method(HolderRequest, Callers.MANAGERS)
