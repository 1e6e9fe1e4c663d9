"""The warnings in the answer to a write of a service, with the causes that clients act on."""

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import UNSET, UnsetType

from swarmlet.model.api_parts import Part


class NoticeCause(enum.StrEnum):
    """Why a warning is given. Each comment says what ``SpecNotice.about`` holds."""

    OTHER = "other"
    RESTART_LIMIT = "restart-limit"
    #: The label that has no effect.
    LABEL = "label"
    #: The route, port or service, and the label that has guarded it.
    GUARD_LOOSENED = "guard-loosened"
    IMAGE_FROM_STORE = "image-from-store"
    #: The program of a host that listens on a published port.
    PORT_IN_USE = "port-in-use"
    #: The service that becomes a sidecar, or ceases to be one.
    SIDECAR_CHANGED = "sidecar-changed"
    #: The service, the path, and the volume or host path that was there.
    VOLUME_CHANGED = "volume-changed"
    VOLUME_UNMANAGED = "volume-unmanaged"


class SpecNotice(NamedTuple):
    """A warning about a spec.

    ``cause`` is a :class:`NoticeCause`, or one that only a newer daemon knows.
    """

    text: str
    cause: str = NoticeCause.OTHER
    about: tuple[str, ...] = ()

    def repeats(self, other: "SpecNotice") -> bool:
        """Whether both warn of the same thing, in whatever words."""
        if self.cause == NoticeCause.OTHER:
            return False
        return self.cause == other.cause and self.about == other.about


def texts_of(notices: Iterable[SpecNotice]) -> list[str]:
    return [notice.text for notice in notices]


class WarningCause(Part, frozen=True):
    cause: str
    about: tuple[str, ...]


class WriteReply(Part, frozen=True):
    """The reply to a request that creates or updates an object, or to a check of one.

    ``id`` is set only if an object was created.
    """

    id: str = ""
    #: Without any, Docker leaves the field out for a creation, and sends null for an update.
    warnings: list[str] | UnsetType | None = UNSET
    #: One for each warning; an extension of Docker's API. Releases up to 0.4 send none.
    warning_causes: tuple[WarningCause, ...] = ()

    def with_notices(self, notices: Sequence[SpecNotice]) -> "WriteReply":
        if not notices:
            return self
        causes = tuple(WarningCause(notice.cause, notice.about) for notice in notices)
        return WriteReply(self.id, texts_of(notices), causes)

    @property
    def texts(self) -> list[str]:
        return self.warnings or []

    @property
    def notices(self) -> list[SpecNotice] | None:
        """The warnings with their causes; None if the answer has no causes."""
        if not self.warning_causes:
            return None
        pairs = zip(self.texts, self.warning_causes, strict=True)
        return [SpecNotice(text, each.cause, each.about) for text, each in pairs]
