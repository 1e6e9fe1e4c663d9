"""Declares a route of swarmlet's own API once, for its handler and for its clients."""

from typing import Generic, NamedTuple, TypeVar

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.naming import docker_name

Request = TypeVar("Request")
Reply = TypeVar("Reply")


class ApiBody(msgspec.Struct, frozen=True, rename=docker_name):
    """Base of requests and replies. In a reply, a word of an enum is a plain string.

    So a command accepts the new words of a later release.
    """


class Nothing(ApiBody, frozen=True):
    """The request or the reply of a route that needs none."""


class TypedRoute(NamedTuple, Generic[Request, Reply]):
    """``{x}`` in the path stands for a segment. A POST has its request as its body.

    Other methods have the fields of their request in the query.
    """

    method: str
    path: str
    permission: Permission
    request: type[Request]
    reply: type[Reply]
