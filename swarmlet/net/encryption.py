"""The state of this node's tunnels: its keys, and whether the tunnels could be created.

:mod:`.plan.tunnels` plans the tunnels, and :mod:`.kernel.wireguard` creates them.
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

#: Seconds before failed tunnels are retried. Each attempt delays the other networks.
TUNNEL_RETRY: Final = 15.0


class OverlayEncryption:
    """This node's tunnel keys, and the last error in creating its tunnels."""

    def __init__(self) -> None:
        self._tunnel: LocalTunnel | None = None
        #: Private keys by public key.
        self._private: dict[str, str] = {}
        #: Why there are no keys.
        self._unavailable_reason = ""
        #: The last error in creating tunnels, and the time of the retry.
        self._last_error = ""
        self.retry_at = math.inf

    def set_keys(self, tunnel: LocalTunnel | None, private: Mapping[str, str], reason: str) -> None:
        """Set the WireGuard keys, or the ``reason`` for none. ``private`` is by public key."""
        self._tunnel, self._private, self._unavailable_reason = tunnel, dict(private), reason
        self._last_error, self.retry_at = "", math.inf

    def extend_facts(self, facts: HostNetworkFacts) -> HostNetworkFacts:
        """Add the tunnel keys to the host facts, or the reason why tunnels are unavailable."""
        if self._last_error and trio.current_time() < self.retry_at:
            return replace(facts, tunnel=None, no_tunnel=self._last_error)
        return replace(facts, tunnel=self._tunnel, no_tunnel=self._unavailable_reason)

    def unsupported_reason(self) -> str:
        return "" if self._tunnel else self._unavailable_reason

    def problem(self) -> str:
        facts = self.extend_facts(HostNetworkFacts())
        return "" if facts.tunnel else facts.no_tunnel

    async def ensure_tunnels(
        self, kernel: Kernel, changes: LinkChanges, *, planned: HostNetworkFacts
    ) -> None:
        """Create or change tunnels. ``planned`` are the facts that the plan was built from.

        Raises TunnelFailed. The next plan then has no tunnels, and refuses encrypted traffic.
        """
        try:
            await kernel.ensure_tunnels(changes, self._private)
        except TunnelFailed as exc:
            self._last_error, self.retry_at = exc.message, trio.current_time() + TUNNEL_RETRY
            raise
        if planned.tunnel is not None:
            self._last_error, self.retry_at = "", math.inf


async def handshakes(
    kernel: Kernel, peers: Iterable[PeerRecord], devices: Iterable[str]
) -> tuple[dict[int, int], dict[int, int]]:
    """Per WireGuard interface (there are two), the Unix time of each node's last handshake."""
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
