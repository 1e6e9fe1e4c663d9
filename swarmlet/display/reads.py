"""The API requests that pages of the dashboard make, besides the stream of rows. Pure."""

from typing import Any, Final, Generic, NamedTuple

import msgspec

from swarmlet.model.api_routes import Reply, Request, TypedRoute

#: The pause of a read that is too costly to repeat.
ONCE: Final = float("inf")


class ApiRead(NamedTuple, Generic[Reply]):
    """A GET request, the type of its answer, and the seconds after which it is repeated."""

    path: str
    kind: type[Reply]
    every: float = 5.0

    @classmethod
    def of(
        cls, route: TypedRoute[Request, Reply], query: Request | None = None, /, **segments: str
    ) -> "ApiRead[Reply]":
        return cls(route.target(query, **segments), route.reply)

    def after(self, seconds: float) -> "ApiRead[Reply]":
        return self._replace(every=seconds)


#: For code that sends or repeats a read, and does not look into its answer.
AnyRead = ApiRead[Any]


class ReadResult(msgspec.Struct, frozen=True):
    """The last reply to a repeated API request, if any, and the error of its last attempt."""

    value: Any = None
    error: str = ""
