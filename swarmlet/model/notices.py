"""The warnings in the answer to a write of a service, with the causes that clients act on."""

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from swarmlet.model.json_types import JsonObject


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
    """A warning. ``cause`` is a :class:`NoticeCause`, or one that only a newer daemon knows."""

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


def notices_to_json(notices: Sequence[SpecNotice]) -> JsonObject:
    """Docker's ``Warnings``, and ``WarningCauses`` with an entry for each; {} without any."""
    if not notices:
        return {}
    causes = [{"Cause": notice.cause, "About": notice.about} for notice in notices]
    return {"Warnings": texts_of(notices), "WarningCauses": causes}


def notices_from_json(answer: JsonObject) -> list[SpecNotice] | None:
    """The warnings of an answer; None if it has no causes, as from releases up to 0.4."""
    if "WarningCauses" not in answer:
        return None
    pairs = zip(answer["Warnings"], answer["WarningCauses"], strict=True)
    return [SpecNotice(text, cause["Cause"], tuple(cause["About"])) for text, cause in pairs]
