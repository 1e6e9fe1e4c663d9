"""Docker's volumes and images in the API, with the fields that swarmlet reads or writes.

Engines send null for what is empty. Their answers have more fields, so one that is passed on to a
client must not be encoded from these types.
"""

import msgspec
from msgspec import UNSET, UnsetType

from swarmlet.model.api_routes import ApiBody


class VolumeUsageData(ApiBody, frozen=True):
    """The bytes of a volume, and the number of containers that use it. -1 means unknown."""

    size: int = 0
    ref_count: int = 0


class DockerVolume(ApiBody, frozen=True, kw_only=True):
    name: str
    driver: str = "local"
    scope: str = "local"
    labels: dict[str, str] | None = None
    mountpoint: str = ""
    status: dict[str, object] | UnsetType | None = UNSET
    options: dict[str, str] | UnsetType | None = UNSET
    usage_data: VolumeUsageData | UnsetType | None = UNSET


class DockerVolumes(ApiBody, frozen=True):
    """The volumes in the answer to ``GET /volumes`` or ``GET /system/df``."""

    volumes: list[DockerVolume] | None = None


class DockerImage(ApiBody, frozen=True, kw_only=True):
    """An entry of an engine's list of images. A number is -1 if it was not computed."""

    id: str = msgspec.field(default="", name="Id")
    repo_tags: list[str] | None = None
    repo_digests: list[str] | None = None
    size: int = 0
    shared_size: int = 0
    containers: int = 0

    @property
    def own_size(self) -> int:
        """The bytes that this image shares with no other image."""
        return self.size - max(self.shared_size, 0)


class DockerImages(ApiBody, frozen=True):
    """The images in the answer to ``GET /system/df``."""

    images: list[DockerImage] | None = None


class VolumePruneReport(ApiBody, frozen=True):
    volumes_deleted: list[str] | None = None
    space_reclaimed: int = 0


class ImagePruneRequest(ApiBody, frozen=True):
    """The body that swarmlet's command line adds to a prune: names of images to keep."""

    keep: tuple[str, ...] = ()


class ImageDeletion(ApiBody, frozen=True, omit_defaults=True):
    untagged: str = ""
    deleted: str = ""


class ImagePruneReport(ApiBody, frozen=True):
    images_deleted: list[ImageDeletion] | None = None
    space_reclaimed: int = 0
