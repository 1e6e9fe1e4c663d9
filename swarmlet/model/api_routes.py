"""Declares a route of swarmlet's own API once, for its handler, its clients and the reference."""

import enum
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.naming import docker_name
from swarmlet.model.since import FORMATS, SwarmletRelease, knows

Request = TypeVar("Request")
Reply = TypeVar("Reply")
Line = TypeVar("Line")

#: The last release whose routes have accepted unknown fields.
_LAST_LENIENT: Final = FORMATS["0.6"]


class ApiBody(msgspec.Struct, frozen=True, rename=docker_name):
    """Base of replies, and of requests that are sent as JSON.

    A command reads the replies of earlier and later releases too. So a field that is younger than
    its route has a default, and a word of an enum is a plain string, ``documented_as`` it.
    """


class ApiQuery(msgspec.Struct, frozen=True, omit_defaults=True, rename="kebab"):
    """Base of requests that are sent as the parameters of the URL."""


class Nothing(ApiQuery, frozen=True):
    """The request of a route that needs none; or a reply without a body."""


class UploadQuery(ApiQuery, frozen=True):
    """Base of requests whose parameters are in the URL, because their body is a tar archive."""


class Lines(Generic[Line]):
    """Stands for a reply that is a stream, with one JSON document on each line."""


class RawReply:
    """Base of the types that declare a reply which is not JSON.

    The docstring of each goes into the API reference.
    """

    media_type: ClassVar[str]


class TarArchive(RawReply):
    """A tar archive."""

    media_type = "application/x-tar"


class Upgraded:
    """Stands for the reply of a route that takes over the connection, with the status 101."""


class Recording(enum.Enum):
    """Which requests of a route the audit log keeps. It keeps refusals in any case."""

    #: All requests, unless the method is GET.
    BY_METHOD = enum.auto()
    #: For a GET that hands out keys or files.
    ALWAYS = enum.auto()
    #: For a POST that changes nothing.
    REFUSALS = enum.auto()
    #: For a step of a command whose changes have entries of their own.
    FAILURES = enum.auto()


class Audit(NamedTuple):
    """How the audit log records the requests to a route."""

    #: "" for a name that is made of the path, such as ``service.stop``.
    action: str = ""
    keeps: Recording = Recording.BY_METHOD
    #: The fields of the request whose values an entry shows. None of them may hold a secret.
    shows: tuple[str, ...] = ()


class TypedRoute(NamedTuple, Generic[Request, Reply]):
    """The declaration of a route: its method, path, permission, request and reply.

    ``{x}`` in the path stands for a segment. ``status`` is the HTTP status of a success.
    """

    method: str
    path: str
    permission: Permission
    request: type[Request]
    reply: type[Reply]
    #: The release that has brought it, such as "0.3".
    since: SwarmletRelease
    status: int = 200
    #: The parameters of the URL, for a route that takes them beside a request in JSON.
    query: type[ApiQuery] = Nothing
    audit: Audit = Audit()
    #: A success with nothing to report has the status 204, and no body.
    may_be_empty: bool = False
    #: The fields of a request's type that only other routes with that type read.
    ignores: tuple[str, ...] = ()
    #: Its request may hold the whole state of a cluster, which is far larger than any other.
    takes_state: bool = False
    #: The most bytes of its request, if that may be larger than usual.
    max_bytes: int = 0

    @property
    def takes_json(self) -> bool:
        return not issubclass(self.request, ApiQuery)

    @property
    def is_strict(self) -> bool:
        """Whether it refuses what it would not read. Older routes warn, so that scripts go on."""
        return not knows(_LAST_LENIENT, self)

    def on_node(self, node_id: str) -> "TypedRoute[Request, Reply]":
        """The variant of this route that a manager forwards to a node; see ``OF_NODES``."""
        return self._replace(path=f"/swarmlet/nodes/{quote(node_id, safe='')}{self.path}")

    def target(self, request: object = None, /, **segments: str) -> str:
        """Build a request's URL: the path with its placeholders filled, and any query string."""
        path = self.path.format_map({key: quote(text, safe="") for key, text in segments.items()})
        parameters = parameters_of(request)
        return f"{path}?{urlencode(parameters)}" if parameters else path


AnyRoute = TypedRoute[Any, Any]


def parameters_of(request: object) -> dict[str, str]:
    """The parameters of the URL for a request; none for one that is sent as JSON."""
    values = msgspec.to_builtins(request) if isinstance(request, ApiQuery) else {}
    return {name: "true" if value is True else str(value) for name, value in values.items()}


def body_of(request: object) -> bytes | None:
    """The JSON of a request; None for one that is in the URL."""
    return None if isinstance(request, ApiQuery) else msgspec.json.encode(request)


def read_reply(answer: object, kind: type[Reply]) -> Reply:
    """Convert decoded JSON to this route's type of reply. Raises msgspec.ValidationError."""
    # An older release may send no body where this one sends an object with optional fields.
    return msgspec.convert({} if answer is None or kind is Nothing else answer, kind)
