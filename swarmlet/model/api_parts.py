"""Declares the fields of the API's objects: which are sent when empty, and what they hold."""

from copy import copy
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from swarmlet.model.naming import docker_name

T = TypeVar("T")


class Part(msgspec.Struct, frozen=True, omit_defaults=True, rename=docker_name):
    """Base of the objects and their parts. A field that holds its default is not sent.

    For a default that is a struct, this means the very same object, and not an equal one.
    """


def always(default: T, *, name: str | None = None) -> T:
    """Declare a field that is sent even if it holds its default."""
    # msgspec cannot compare a value with the result of such a function, so it never omits it.
    if isinstance(default, dict):
        return msgspec.field(default_factory=lambda: copy(default), name=name)
    return msgspec.field(default_factory=lambda: default, name=name)


def documented_as(kind: object) -> msgspec.Meta:
    """Annotates a field that is read loosely, as a string or as JSON, with the type that it has.

    The OpenAPI document shows that type.
    """
    return msgspec.Meta(extra={"documented_as": kind})


def documented_type(field: inspect.Metadata) -> Any:  # noqa: ANN401 - any annotation
    """The type that a field is :func:`documented_as`; None if it has other annotations."""
    return (field.extra or {}).get("documented_as")
