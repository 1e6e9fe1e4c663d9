"""An admin's request to turn the encryption of all traffic on or off, and its routes."""

from typing import Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, Nothing, TypedRoute
from swarmlet.model.encryption import Encryption
from swarmlet.model.objects import Author
from swarmlet.runtime.clock import Instant

#: The key of the one row in the table of changes.
ROW: Final = "cluster"

#: Seconds for a stage to reach the nodes: the leader may batch changes for that long.
SPREAD: Final = 2.0


class EncryptionChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The latest request. The leader goes through the stages until ``goal``, which is on or off."""

    goal: Encryption
    #: The cluster's stage when this was written. Another one is the work of a client.
    stage: Encryption
    author: Author = Author()
    began_at: Instant = Instant(0)
    ended_at: Instant = Instant(0)
    #: Why it has ended before its goal, and what to do about that.
    failure: str = ""
    advice: str = ""
    #: It has ended because a client has set a stage in the other direction.
    is_overtaken: bool = False

    @property
    def is_open(self) -> bool:
        return not self.ended_at


class EncryptionRequest(ApiBody, frozen=True, kw_only=True):
    enabled: bool


class EncryptionProgress(ApiBody, frozen=True, kw_only=True):
    #: Stages, as in the cluster's label. ``goal`` is "" unless a change is under way.
    stage: str
    goal: str = ""
    #: What has kept the latest change from turning encryption on.
    failure: str = ""
    advice: str = ""


_PATH: Final = "/swarmlet/encryption"

CHANGE: Final = TypedRoute("POST", f"{_PATH}/change", Permission.ADMIN, EncryptionRequest, Nothing)
PROGRESS: Final = TypedRoute("GET", _PATH, Permission.ADMIN, Nothing, EncryptionProgress)
