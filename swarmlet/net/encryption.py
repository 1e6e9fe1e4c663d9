"""This node's part in encrypted networks as it is now: its keys, and whether its tunnels work.

What tunnels there should be is :mod:`.plan.tunnels`; how they are made is :mod:`.kernel.wireguard`.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.errors import TunnelFailed
from swarmlet.model.forwarding import PeerRecord
from swarmlet.net.kernel.host import Kernel
from swarmlet.net.plan.constants import LANE_DEVICES
from swarmlet.net.plan.facts import HostNetworkFacts, LocalTunnel
from swarmlet.net.plan.links import LinkChanges

#: Seconds before tunnels that could not be made are tried again: other networks wait for the try.
TUNNEL_RETRY: Final = 15.0


class OverlayEncryption:
    """The keys that were given, and what came of them."""

    def __init__(self) -> None:
        self._tunnel: LocalTunnel | None = None
        #: Private keys by public ones.
        self._private: dict[str, str] = {}
        #: Why there are no keys.
        self._unavailable_reason = ""
        #: Why tunnels could not be made, and when that is tried again.
        self._last_error = ""
        self.retry_at = math.inf

    def set_keys(self, tunnel: LocalTunnel | None, private: Mapping[str, str], reason: str) -> None:
        """Encrypt with these keys from now on, ``private`` ones by public ones; or say why not."""
        self._tunnel, self._private, self._unavailable_reason = tunnel, dict(private), reason
        self._last_error, self.retry_at = "", math.inf

    def extend_facts(self, facts: HostNetworkFacts) -> HostNetworkFacts:
        """The host's facts, with this node's part in encrypted networks."""
        if self._last_error and trio.current_time() < self.retry_at:
            return replace(facts, tunnel=None, no_tunnel=self._last_error)
        return replace(facts, tunnel=self._tunnel, no_tunnel=self._unavailable_reason)

    def unsupported_reason(self) -> str:
        """Why this node will never exchange packets of encrypted networks as it is, or nothing."""
        return "" if self._tunnel else self._unavailable_reason

    def problem(self) -> str:
        """Why this node exchanges no packets of encrypted networks now, or nothing."""
        facts = self.extend_facts(HostNetworkFacts())
        return "" if facts.tunnel else facts.no_tunnel

    async def ensure_tunnels(
        self, kernel: Kernel, todo: LinkChanges, *, planned: HostNetworkFacts
    ) -> None:
        """Make tunnels, as they were planned by these facts.

        What cannot be made is planned without: then the rules refuse what would need it. Raises
        TunnelFailed, so that it is planned again.
        """
        try:
            await kernel.ensure_tunnels(todo, self._private)
        except TunnelFailed as exc:
            self._last_error, self.retry_at = exc.message, trio.current_time() + TUNNEL_RETRY
            raise
        if planned.tunnel is not None:
            self._last_error, self.retry_at = "", math.inf


async def handshakes(
    kernel: Kernel, peers: Iterable[PeerRecord], devices: Iterable[str]
) -> tuple[dict[int, int], dict[int, int]]:
    """When tunnels of each lane last agreed on session keys, by node, in seconds (epoch).

    Only ``devices`` are read.
    """
    numbers = {key: peer.number for peer in peers if peer.tunnel for key in peer.tunnel.lanes}
    by_lane: list[dict[int, int]] = []
    for name in LANE_DEVICES:
        by_key = await kernel.wireguard.handshakes(name) if name in devices else {}
        latest: dict[int, int] = {}
        for key, handshake_at in by_key.items():
            number = numbers.get(key, 0)
            latest[number] = max(handshake_at, latest.get(number, 0))
        by_lane.append(latest)
    return by_lane[0], by_lane[1]
