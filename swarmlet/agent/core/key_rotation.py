"""When a node replaces the key of its tunnels: a pure decision.

Two lanes take turns. A new key is made for the idle one and announced; once the nodes that packets
are exchanged with have it, the node sends by it and asks to be sent to by it; the old key is thrown
away when nobody uses it any more. Whether they have it shows in the tunnels themselves: they have
shaken hands by the new key. So nothing is lost, and nobody has to keep count.
"""

import enum
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

import msgspec

from swarmlet.runtime.clock import SECOND, Instant, Nanos

#: How long WireGuard uses what a handshake agreed on, at most.
SESSION: Final = Nanos(180 * SECOND)


class RotationSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """How fast keys are replaced.

    A key serves for ``period``. A new one is announced for ``least`` before it is used, or longer
    while a node has not shown that it has it. After ``most``, only ready nodes are waited for: one
    that is cut off from the managers hears of no key, and must not keep all others from theirs. The
    old one is kept for ``keep``, or longer while it is used.
    """

    period: Nanos = Nanos(12 * 3600 * SECOND)
    least: Nanos = Nanos(30 * SECOND)
    most: Nanos = Nanos(1800 * SECOND)
    keep: Nanos = Nanos(600 * SECOND)


class TunnelKeyring(msgspec.Struct, frozen=True, kw_only=True):
    """The private keys of both lanes ("" for none), and which of them the node sends by.

    ``coming``: the other lane's key is newer and about to be used; else it is older. ``since`` is
    when the node began to send by its lane, ``made`` when the other lane's newer key was made.
    """

    lanes: tuple[str, str]
    lane: int = 0
    coming: bool = False
    since: Instant
    made: Instant = Instant(0)

    @property
    def idle_lane(self) -> int:
        """The other lane."""
        return 1 - self.lane


class RotationStep(enum.Enum):
    """What to do next."""

    WAIT = "wait"
    #: Wait, although the new key is overdue.
    BLOCKED = "blocked"
    MAKE = "make"
    SWITCH = "switch"
    FORGET = "forget"


#: For each lane, when each node last shook hands, in seconds since the epoch.
HandshakeTimes = Sequence[Mapping[int, int]]


def next_rotation_step(
    ring: TunnelKeyring,
    handshakes: HandshakeTimes,
    now: Instant,
    schedule: RotationSchedule,
    ready: AbstractSet[int] = frozenset(),
) -> RotationStep:
    """The next step. A clock that was set back counts as time that has passed.

    ``ready`` are the nodes that hear of new keys. If one does not shake hands, its way to the new
    lane is closed, and a switch would cut it off.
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
    """After :attr:`RotationStep.MAKE`."""
    return TunnelKeyring(
        lanes=_lanes(ring, key), lane=ring.lane, coming=True, since=ring.since, made=now
    )


def with_lane_switched(ring: TunnelKeyring, now: Instant) -> TunnelKeyring:
    """After :attr:`RotationStep.SWITCH`."""
    return TunnelKeyring(lanes=ring.lanes, lane=ring.idle_lane, since=now)


def without_old_key(ring: TunnelKeyring) -> TunnelKeyring:
    """After :attr:`RotationStep.FORGET`."""
    return TunnelKeyring(lanes=_lanes(ring, ""), lane=ring.lane, since=ring.since)


def _lanes(ring: TunnelKeyring, key: str) -> tuple[str, str]:
    active_key = ring.lanes[ring.lane]
    return (active_key, key) if ring.lane == 0 else (key, active_key)


def _has_elapsed(since: Instant, now: Instant, span: Nanos) -> bool:
    return not 0 <= now - since < span


def peers_without_key(ring: TunnelKeyring, handshakes: HandshakeTimes, now: Instant) -> set[int]:
    """The nodes that packets are exchanged with, and that have not shaken hands by the new key."""
    busy = _active_peers(handshakes[ring.lane], now)
    return busy - {
        n
        for n, handshake_at in handshakes[ring.idle_lane].items()
        if (handshake_at + 1) * SECOND > ring.made
    }


def _active_peers(lane: Mapping[int, int], now: Instant) -> set[int]:
    """The nodes that still use a lane."""
    return {n for n, handshake_at in lane.items() if now - handshake_at * SECOND < SESSION}
