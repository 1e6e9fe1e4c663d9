"""The cluster's setting that encrypts all traffic between nodes."""

import enum
from collections.abc import Mapping
from typing import Final

from swarmlet.model.labels import Label, LabelGroup, Place, one_of


class Encryption(enum.IntEnum):
    """The stages of turning encryption on or off; nodes in adjacent stages can communicate."""

    OFF = 0
    #: Nodes have tunnels and receive through them, but send plain packets.
    RECEIVE = 1
    #: Nodes send through tunnels, and still accept plain packets.
    SEND = 2
    ON = 3

    @property
    def text(self) -> str:
        """The stage as a value of the cluster's label."""
        return _TEXTS[self]

    def towards(self, goal: "Encryption") -> "Encryption":
        """The stage that follows this one on the way to ``goal``."""
        return Encryption(self + 1 if goal > self else self - 1)


_TEXTS: Final = ("false", "receive", "send", "true")


LABEL: Final = Label(
    "swarmlet.network.encrypt",
    lambda text: Encryption(_TEXTS.index(one_of(*_TEXTS)(text))),
    "--encrypt",
    help="Encrypt all traffic between nodes, with WireGuard.",
    places=(Place.CLUSTER,),
    since="0.3",
)
GROUP: Final = LabelGroup((LABEL,))


def encryption_of(labels: Mapping[str, str]) -> Encryption:
    return LABEL.get(labels, Encryption.OFF)
