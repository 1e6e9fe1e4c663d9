"""Decides when a node rotates the key of its WireGuard tunnels. Pure.

A node has two WireGuard devices ("lanes") and sends on one. A new key is created for the idle lane
and announced. Once all active peers have the key, the node switches to that lane in both
directions, and later deletes the unused old key. A handshake with the new key proves that a peer
has it, so no packet is lost and no acknowledgements are needed.
"""

import enum
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

import msgspec

from swarmlet.runtime.clock import SECOND, Instant, Nanos

#: The longest lifetime of a WireGuard session after its handshake.
SESSION: Final = Nanos(180 * SECOND)


class RotationSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """The timing of the rotation of WireGuard keys.

    A key is used for ``period``. A new key is used ``least`` after its announcement, or later while
    a peer has no handshake with it. After ``most``, peers that are not ready no longer delay the
    switch: they receive no keys. The old key is kept for ``keep``, or longer while it is in use.
    """

    period: Nanos = Nanos(12 * 3600 * SECOND)
    least: Nanos = Nanos(30 * SECOND)
    most: Nanos = Nanos(1800 * SECOND)
    keep: Nanos = Nanos(600 * SECOND)


class TunnelKeyring(msgspec.Struct, frozen=True, kw_only=True):
    """The private keys of a node's two WireGuard devices (``lanes``; "" for no key).

    The node sends on ``lane``, since the time ``since``. ``coming`` is true if the other device has
    the next key, created at ``made``, and false if it has the previous key.
    """

    lanes: tuple[str, str]
    lane: int = 0
    coming: bool = False
    since: Instant
    made: Instant = Instant(0)

    @property
    def idle_lane(self) -> int:
        """The index (0 or 1) of the WireGuard device on which the node does not send."""
        return 1 - self.lane


class RotationStep(enum.Enum):
    WAIT = "wait"
    #: Wait, although the new key is overdue.
    BLOCKED = "blocked"
    MAKE = "make"
    SWITCH = "switch"
    FORGET = "forget"


#: For each lane, the time of the last handshake with each node, in seconds since the epoch.
HandshakeTimes = Sequence[Mapping[int, int]]


def next_rotation_step(
    ring: TunnelKeyring,
    handshakes: HandshakeTimes,
    now: Instant,
    schedule: RotationSchedule,
    ready: AbstractSet[int] = frozenset(),
) -> RotationStep:
    """Decide the next step of a key rotation. A clock that was set back counts as elapsed time.

    ``ready`` are the nodes that receive new keys. If one of them has no handshake with the new key,
    the rotation is blocked: switching to that key would cut the node off.
    """
    if not ring.lanes[ring.idle_lane]:
        return (
            RotationStep.MAKE
            if _has_elapsed(ring.since, now, schedule.period)
            else RotationStep.WAIT
        )
    if ring.coming:
        lacking = peers_without_key(ring, handshakes, now)
        if _has_elapsed(ring.made, now, schedule.most):
            return RotationStep.BLOCKED if lacking & ready else RotationStep.SWITCH
        is_due = _has_elapsed(ring.made, now, schedule.least) and not lacking
        return RotationStep.SWITCH if is_due else RotationStep.WAIT
    unused = _has_elapsed(ring.since, now, schedule.keep) and not _active_peers(
        handshakes[ring.idle_lane], now
    )
    return (
        RotationStep.FORGET
        if unused or _has_elapsed(ring.since, now, schedule.period)
        else RotationStep.WAIT
    )


def with_new_key(ring: TunnelKeyring, key: str, now: Instant) -> TunnelKeyring:
    """The keyring with a new key on the WireGuard device that is not used for sending."""
    return TunnelKeyring(
        lanes=_lanes(ring, key), lane=ring.lane, coming=True, since=ring.since, made=now
    )


def with_lane_switched(ring: TunnelKeyring, now: Instant) -> TunnelKeyring:
    """The keyring after the node has switched to the WireGuard device with the new key."""
    return TunnelKeyring(lanes=ring.lanes, lane=ring.idle_lane, since=now)


def without_old_key(ring: TunnelKeyring) -> TunnelKeyring:
    """The keyring after the key from before the last rotation is deleted."""
    return TunnelKeyring(lanes=_lanes(ring, ""), lane=ring.lane, since=ring.since)


def _lanes(ring: TunnelKeyring, key: str) -> tuple[str, str]:
    active_key = ring.lanes[ring.lane]
    return (active_key, key) if ring.lane == 0 else (key, active_key)


def _has_elapsed(since: Instant, now: Instant, span: Nanos) -> bool:
    return not 0 <= now - since < span


def peers_without_key(ring: TunnelKeyring, handshakes: HandshakeTimes, now: Instant) -> set[int]:
    """The active peers that have not completed a handshake with the new key."""
    busy = _active_peers(handshakes[ring.lane], now)
    return busy - {
        n
        for n, handshake_at in handshakes[ring.idle_lane].items()
        if (handshake_at + 1) * SECOND > ring.made
    }


def _active_peers(lane: Mapping[int, int], now: Instant) -> set[int]:
    """The peers with a recent handshake on one WireGuard device."""
    return {n for n, handshake_at in lane.items() if now - handshake_at * SECOND < SESSION}
