"""The layout of a cluster's backup location (docs/design/backups.md).

Names that a release has used must not change. The place has two restic repositories. ``volumes`` is
like that of any volume. ``cluster`` has a snapshot for each backup of the state, with the two files
below, and one for each image, with its blobs as files that are named by their digests.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from swarmlet.model.volumes import places
from swarmlet.model.volumes.labels import is_archive
from swarmlet.runtime.clock import Instant

FORMAT: Final = 1

#: The state, as ``system backup`` writes it. Its passphrase is the repository's password.
STATE_FILE: Final = "state.swarm"
MANIFEST_FILE: Final = "manifest.json"

#: The kinds of tags, which have the form ``KIND:VALUE``. A state has ``cluster:ID``,
#: ``generation:N``, and ``needs:KEY:SNAPSHOT`` for each image. An image has ``image:NAME@DIGEST``.
CLUSTER_TAG: Final = "cluster"
GENERATION_TAG: Final = "generation"
NEEDS_TAG: Final = "needs"
IMAGE_TAG: Final = "image"


def parse_place(text: str) -> str:
    """Validate the location of a cluster's backups, and return it without a last slash.

    One that looks mistyped passes if it may hold backups, since only reading it can tell.
    """
    place = places.parse_repository(text).rstrip("/")
    if place in {"", "s3:"} or is_archive(place):
        raise ValueError("a folder or s3:https://HOST/BUCKET is wanted")
    if not places.can_have_backups(cluster_repository(place)):
        raise ValueError(places.flaw_of(place))
    return place


def enclosing_place(place: str) -> str:
    """The parent of a location that is named like one of the cluster's repositories; else ""."""
    parent = place.rpartition("/")[0]
    return parent if place in {cluster_repository(parent), volumes_repository(parent)} else ""


def likely_mistake(place: str) -> str:
    """Advice on how a location without backups may be mistyped; "" if it looks right."""
    if flaw := places.flaw_of(place):
        return flaw
    if meant := enclosing_place(place):
        return f"if that is one of a place's two repositories, name the place: {meant}"
    return ""


def cluster_repository(place: str) -> str:
    """The repository of the state and the images. Only the admin's password opens it."""
    return f"{place}/cluster"


def volumes_repository(place: str) -> str:
    """The repository of the volumes. The admin's password opens it, and so does that of nodes."""
    return f"{place}/volumes"


def image_key(digests: Iterable[str]) -> str:
    """A key for the set of an image's blobs.

    The image's ID would not do, because a copy can gain the layers of another platform.
    """
    return hashlib.sha256(" ".join(sorted(digests)).encode()).hexdigest()[:32]


class SavedState(NamedTuple):
    """A snapshot of a cluster's state."""

    id: str
    taken_at: Instant
    cluster_id: str
    #: The snapshots of its images, by :func:`image_key`.
    images: Mapping[str, str]
    generation: int = 0
    is_by_hand: bool = False


class ManifestNode(msgspec.Struct, frozen=True, kw_only=True):
    hostname: str
    role: str
    address: str = ""
    labels: dict[str, str] = {}


class ManifestVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A managed volume. Its repository may have later backups than the manifest knows."""

    name: str
    node: str = ""
    services: tuple[str, ...] = ()
    #: Where it is backed up; "" if nowhere.
    repository: str = ""
    #: The time of its latest backup, in RFC 3339; "" if it has none.
    backed_up: str = ""


class ManifestImage(msgspec.Struct, frozen=True, kw_only=True):
    """A stored image that services use. ``id`` is ``repository@digest``."""

    id: str
    size: int
    #: It is the copy of a registry's image.
    cached: bool = False
    #: restic's snapshot with its blobs; "" if it could not be saved.
    snapshot: str = ""


class BackupManifest(msgspec.Struct, frozen=True, kw_only=True):
    """A readable list of what a backup of the cluster holds. A restore does not rely on it."""

    format: int = FORMAT
    cluster_id: str
    #: It grows with each ``init --force-new-cluster``.
    generation: int = 0
    cluster_name: str = ""
    #: The release that wrote it, and the time of the state in RFC 3339.
    version: str
    taken: str
    nodes: tuple[ManifestNode, ...] = ()
    #: The names of the services by their stack; "" stands for services outside of stacks.
    stacks: dict[str, tuple[str, ...]] = {}
    secrets: int = 0
    volumes: tuple[ManifestVolume, ...] = ()
    images: tuple[ManifestImage, ...] = ()


def encode_manifest(manifest: BackupManifest) -> bytes:
    return msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"
