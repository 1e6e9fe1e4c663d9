"""Calls of the Docker CLI to a real Swarm, with its answers. README.md says how they were made."""

from pathlib import Path
from typing import Final

import msgspec
from swarmlet.model.json_types import Json

FOLDER: Final = Path(__file__).parent

#: The recordings, in the order in which they are replayed.
NAMES: Final = sorted(path.stem for path in FOLDER.glob("*.json"))


class RecordedCall(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """One request with its answer. ``path`` includes the query."""

    method: str
    path: str
    status: int
    request: Json = None
    response: Json


def conversation(name: str) -> list[RecordedCall]:
    """The calls of one recording, read anew each time so that a test may change them."""
    return msgspec.json.decode((FOLDER / f"{name}.json").read_bytes(), type=list[RecordedCall])
