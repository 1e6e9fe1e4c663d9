"""The routes of the cluster's image store."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import (
    ApiBody,
    ApiQuery,
    Audit,
    Nothing,
    Recording,
    TypedRoute,
    Upgraded,
)


class ImageHolder(ApiBody, frozen=True):
    """A node that has an image in its store."""

    id: str
    hostname: str
    up: bool


class ListedImage(ApiBody, frozen=True, kw_only=True):
    repository: str
    digest: str
    tags: tuple[str, ...] = ()
    size: int = 0
    platforms: tuple[str, ...] = ()
    pushed_at: str = ""
    #: It is a copy of a registry's image, and was not pushed to the cluster.
    cached: bool = False
    wanted_copies: int = 0
    nodes: tuple[ImageHolder, ...] = ()
    services: tuple[str, ...] = ()
    #: The bytes that it shares with no other image.
    unique_size: int = 0

    @property
    def tagged_names(self) -> list[str]:
        return [f"{self.repository}:{tag}" for tag in self.tags]


class StoreLogin(ApiBody, frozen=True, kw_only=True):
    address: str
    username: str
    password: str
    engine_socket: str


class StoreUsage(ApiBody, frozen=True):
    size: int


class StoreSweep(ApiBody, frozen=True):
    space_reclaimed: int


class StorePruneQuery(ApiQuery, frozen=True):
    #: Also remove unused images that have tags.
    all: bool = False


class PrunedImages(ApiBody, frozen=True):
    images_deleted: tuple[str, ...]


class ImageRemoval(ApiBody, frozen=True):
    """The reply to an image's removal: the services for which it is kept without its tag.

    If there are none, the status is 204.
    """

    kept_for: tuple[str, ...] = ()


class TagUse(ApiBody, frozen=True):
    #: New releases of the service come under the same tag.
    carries_releases: bool


class MirrorQuery(ApiQuery, frozen=True, kw_only=True):
    stack: str | None = None
    #: The ID of a service.
    service: str | None = None
    #: Wait a while for the copies that are being made.
    wait: bool = False
    #: First repeat the downloads that have failed.
    retry: bool = False


class MissingCopies(ApiBody, frozen=True):
    """Why the cluster's image store has no copy of a service's image."""

    service: str
    reason: str


class MirrorReport(ApiBody, frozen=True):
    pending: bool = False
    problems: tuple[MissingCopies, ...] = ()


_IMAGES: Final = "/swarmlet/images"
_ADMIN: Final = Permission.ADMIN
_VIEW: Final = Permission.VIEW

LIST_IMAGES: Final = TypedRoute("GET", _IMAGES, _VIEW, Nothing, list[ListedImage], "0.2")
REMOVE_IMAGE: Final = TypedRoute(
    "DELETE", _IMAGES + "/{name}", _ADMIN, Nothing, ImageRemoval, "0.2", may_be_empty=True
)
PRUNE_STORE: Final = TypedRoute(
    "POST", f"{_IMAGES}/prune", _ADMIN, StorePruneQuery, PrunedImages, "0.2"
)
SWEEP_STORE: Final = TypedRoute("POST", f"{_IMAGES}/sweep", _ADMIN, Nothing, StoreSweep, "0.2")
STORE_USAGE: Final = TypedRoute(
    "GET", f"{_IMAGES}/usage", Permission.VIEW_ALL, Nothing, StoreUsage, "0.2"
)
STORE_LOGIN: Final = TypedRoute("POST", f"{_IMAGES}/login", _ADMIN, Nothing, StoreLogin, "0.2")
CONNECT_TO_STORE: Final = TypedRoute(
    "POST",
    f"{_IMAGES}/connect",
    Permission.DEPLOY,
    Nothing,
    Upgraded,
    "0.2",
    101,
    audit=Audit(keeps=Recording.FAILURES),
)
CHECK_MIRRORED: Final = TypedRoute(
    "GET", f"{_IMAGES}/mirrored", _VIEW, MirrorQuery, MirrorReport, "0.5"
)
SHOW_TAG_USE: Final = TypedRoute(
    "GET", "/swarmlet/services/{id}/image-tag", _VIEW, Nothing, TagUse, "0.5"
)
