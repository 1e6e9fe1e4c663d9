"""A node's WireGuard keys and ports for encrypted networks.

A node has two lanes: WireGuard interfaces, each with its own key and UDP port. It sends through
one; both receive, so that a key can be replaced without losing a packet.
"""

import base64
import binascii
import functools
from typing import Final

import msgspec

#: The lanes' UDP ports, as offsets from the data port. Not 1 and 2: network cards may handle 4790
#: (VXLAN-GPE) and 4791 (RoCE) themselves, bypassing the kernel.
LANE_PORTS: Final = (4, 5)

LANES: Final = range(2)

#: Bytes of a key (Curve25519).
KEY_BYTES: Final = 32


class TunnelKeys(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The public keys of a node's two WireGuard interfaces, in base64; "" for a missing one.

    ``lane`` is the interface through which the node sends and prefers to receive.
    """

    lanes: tuple[str, str] = ("", "")
    lane: int = 0

    @property
    def usable(self) -> bool:
        """Whether the sending interface has a valid key; keys come unchecked from other nodes."""
        return self.lane in LANES and is_key(self.lanes[self.lane])


def lane_ports(data_port: int) -> tuple[int, int]:
    """The UDP ports of a node's two WireGuard interfaces."""
    first, second = (data_port + distance for distance in LANE_PORTS)
    return first, second


@functools.lru_cache(maxsize=16_384)
def is_key(text: str) -> bool:
    """Whether a text is a key in canonical base64, and so is safe to put into a command."""
    try:
        raw = base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        return False
    return len(raw) == KEY_BYTES and base64.b64encode(raw).decode() == text
