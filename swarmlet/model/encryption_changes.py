"""An admin's request to turn the encryption of all traffic on or off."""

from typing import Final

import msgspec

from swarmlet.model.encryption import Encryption
from swarmlet.model.objects import Author
from swarmlet.runtime.clock import Instant

#: The key of the one row in the table of changes.
ROW: Final = "cluster"

#: Seconds for a stage to reach the nodes: the leader may batch changes for that long.
SPREAD: Final = 2.0


class EncryptionChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The latest request to turn encryption on or off (``goal``), and the stage reached."""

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
