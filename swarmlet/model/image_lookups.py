"""The route that looks up several images at once. Over ssh, each further connection is slow."""

import enum
from typing import Annotated, Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, TypedRoute
from swarmlet.model.json_types import Json

#: Timeout in seconds for a registry to name a digest. The engine's own is far longer.
DIGEST_TIMEOUT: Final = 5.0

#: The maximum number of concurrent look-ups; more than a typical stack has images.
AT_ONCE: Final = 32


class Question(enum.StrEnum):
    #: That of ``GET /distribution/{name}/json``.
    DIGEST = "digest"
    #: That of ``GET /swarmlet/images/volumes``.
    VOLUMES = "volumes"


class Lookup(ApiBody, frozen=True):
    """An image, with the query and the registry login that its own request would have."""

    image: str
    query: dict[str, str]
    login: str = ""


class LookupRequest(ApiBody, frozen=True):
    question: Question
    lookups: Annotated[tuple[Lookup, ...], msgspec.Meta(max_length=AT_ONCE)]


class Answer(ApiBody, frozen=True):
    """The status and the body of the response to one look-up."""

    status: int
    body: Json


class LookupReply(ApiBody, frozen=True):
    answers: tuple[Answer, ...]


LOOK_UP: Final = TypedRoute(
    "POST", "/swarmlet/images/lookup", Permission.ADMIN, LookupRequest, LookupReply, "0.6"
)
