"""Declares which fields an object of Docker's API sends, and which it leaves out when empty."""

from copy import copy
from typing import TypeVar

import msgspec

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
