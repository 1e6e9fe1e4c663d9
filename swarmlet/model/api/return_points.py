"""What replies say about a point to which a stack's data can return."""

import msgspec

from swarmlet.model.api_routes import ApiBody


class PointReport(ApiBody, frozen=True, kw_only=True):
    """The data of a stack as it was before a deployment. Times are nanoseconds since 1970."""

    id: str = ""
    at: int = 0
    until: int = 0
    #: If not, ``Volumes`` are those that it is to have, provided that they are quick to copy.
    is_taken: bool = False
    volumes: tuple[str, ...] = ()
    #: Why each of the stack's other volumes cannot return.
    missing: dict[str, str] = msgspec.field(default_factory=dict)
