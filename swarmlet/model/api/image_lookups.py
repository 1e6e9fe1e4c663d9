"""The API routes that look up an image's digest and its ``VOLUME`` paths."""

import enum
from typing import Annotated, Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, Audit, Recording, TypedRoute
from swarmlet.model.json_types import Json

#: Timeout in seconds for a registry to name a digest. The engine's own is far longer.
DIGEST_TIMEOUT: Final = 5.0

#: The maximum number of concurrent look-ups; more than a typical stack has images.
AT_ONCE: Final = 32


class LookupQuery(ApiQuery, frozen=True, kw_only=True):
    #: A stack, which then gets no other stack's build.
    built_for: str = msgspec.field(default="", name="builtFor")
    #: The ID of a service, whose stored login is used if the request has none.
    service: str = ""
    #: For a digest: take that of the pull-through cache if the registry fails.
    cached: bool = False
    #: For volumes: let the engine pull the image as a last resort.
    pull: bool = False
    #: For volumes: ask no registry, since the image is never pulled.
    local: bool = False


class DeclaredVolumesQuery(LookupQuery, frozen=True, kw_only=True):
    image: str = ""


class DeclaredVolumes(ApiBody, frozen=True, omit_defaults=True):
    """The ``VOLUME`` paths of an image, or null and the reason why they are unknown."""

    volumes: list[str] | None
    reason: str = ""


class ManifestDescriptor(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    media_type: str = ""
    digest: str = ""
    size: int = 0


class ManifestPlatform(msgspec.Struct, frozen=True):
    architecture: str = ""
    os: str = ""


class Distribution(ApiBody, frozen=True, omit_defaults=True):
    """Docker's answer to ``GET /distribution/{name}/json``, and two fields of swarmlet's own."""

    descriptor: ManifestDescriptor
    platforms: list[ManifestPlatform] | None = None
    #: "store", "stack" or "cache" for an image that the cluster has; "" from a registry.
    source: str = ""
    #: Why the cache has answered in place of the registry.
    registry_error: str = ""


class Question(enum.StrEnum):
    #: That of ``GET /distribution/{name}/json``.
    DIGEST = "digest"
    #: That of ``GET /swarmlet/images/volumes``.
    VOLUMES = "volumes"


class Lookup(ApiBody, frozen=True):
    """One image to look up in a batch, with its query parameters and registry login."""

    image: str
    query: LookupQuery
    login: str = ""


class LookupRequest(ApiBody, frozen=True):
    question: Question
    lookups: Annotated[tuple[Lookup, ...], msgspec.Meta(max_length=AT_ONCE)]


class Answer(ApiBody, frozen=True):
    """The HTTP status and body that answer one image look-up in a batch."""

    status: int
    body: Json


class LookupReply(ApiBody, frozen=True):
    answers: tuple[Answer, ...]


DECLARED_VOLUMES: Final = TypedRoute(
    "GET",
    "/swarmlet/images/volumes",
    Permission.DEPLOY,
    DeclaredVolumesQuery,
    DeclaredVolumes,
    "0.5",
)
#: Several look-ups in one request, since each further connection is slow over ssh.
LOOK_UP: Final = TypedRoute(
    "POST",
    "/swarmlet/images/lookup",
    Permission.ADMIN,
    LookupRequest,
    LookupReply,
    "0.6",
    audit=Audit(keeps=Recording.REFUSALS),
)
