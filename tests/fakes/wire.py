"""Turns what a handler returns into what a client reads."""

import msgspec
from swarmlet.model.json_types import Json


def wire(value: object) -> Json:
    """A value after a round trip through JSON."""
    return msgspec.json.decode(msgspec.json.encode(value))
