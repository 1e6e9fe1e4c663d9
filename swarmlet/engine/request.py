"""One call to an engine, before it is sent: pure."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from swarmlet.clock import Seconds
from swarmlet.engine.versions import NEWEST_API, ApiVersion

Json = Any  # what the engine answers; callers know the shape from the Engine API

#: Reads of state wait for the engine's locks of one container at most.
READ_TIMEOUT: Final = Seconds(30.0)


class EngineRequest(NamedTuple):
    """One call. ``read_timeout`` is the longest silence of the engine.

    The engine is asked in ``version`` or the nearest that it speaks; None names no version.
    """

    method: str
    path: str
    query: Mapping[str, str] | None = None
    body: Json = None
    headers: Mapping[str, str] | None = None
    read_timeout: Seconds = READ_TIMEOUT
    version: ApiVersion | None = NEWEST_API
