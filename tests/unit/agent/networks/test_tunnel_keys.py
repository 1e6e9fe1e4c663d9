"""Keys of tunnels: when they are replaced, where they are kept, and who hears of them."""

from collections.abc import Mapping
from pathlib import Path

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.agent.core.key_rotation import (
    RotationSchedule,
    RotationStep,
    TunnelKeyring,
    next_rotation_step,
    with_lane_switched,
    with_new_key,
    without_old_key,
)
from swarmlet.agent.networks import tunnel_keys
from swarmlet.agent.networks.tunnel_keys import FILE, IDLE_POLL, TunnelKeyManager
from swarmlet.model.forwarding import ForwardingTables, PeerRecord, Reachability
from swarmlet.model.tunnels import TunnelKeys, is_key
from swarmlet.net.plan.facts import LocalTunnel
from swarmlet.runtime.clock import SECOND, Instant, Nanos

PACE = RotationSchedule()
HOUR = Nanos(3600 * SECOND)
START = Instant(1_000_000 * SECOND)
OLD, NEW = tunnel_keys.new_key(), tunnel_keys.new_key()
RING = TunnelKeyring(lanes=(OLD, ""), since=START)


def after(seconds: float) -> Instant:
    return Instant(START + int(seconds * SECOND))


def at(seconds: float) -> int:
    return after(seconds) // SECOND


def coming() -> TunnelKeyring:
    return with_new_key(RING, NEW, START)


def taken(ring: TunnelKeyring, step: RotationStep, key: str, now: Instant) -> TunnelKeyring:
    """What comes of a step."""
    match step:
        case RotationStep.WAIT | RotationStep.BLOCKED:
            return ring
        case RotationStep.MAKE:
            return with_new_key(ring, key, now)
        case RotationStep.SWITCH:
            return with_lane_switched(ring, now)
        case RotationStep.FORGET:
            return without_old_key(ring)


def test_a_key_serves_for_its_period():
    assert next_rotation_step(RING, ({}, {}), after(12 * 3600 - 1), PACE) is RotationStep.WAIT
    assert next_rotation_step(RING, ({}, {}), after(12 * 3600), PACE) is RotationStep.MAKE


def test_a_new_key_is_used_when_all_who_exchange_packets_have_it():
    """Who is silent for longer than a session lasts loses nothing."""
    talking, silent = {2: at(20), 3: at(35)}, {4: at(20 - 181)}
    for known, step in (
        ({}, RotationStep.WAIT),
        ({2: at(39)}, RotationStep.WAIT),
        ({2: at(39), 3: at(39)}, RotationStep.SWITCH),
    ):
        assert next_rotation_step(coming(), (talking | silent, known), after(40), PACE) is step
    assert next_rotation_step(coming(), ({}, {}), after(29), PACE) is RotationStep.WAIT
    assert next_rotation_step(coming(), ({}, {}), after(30), PACE) is RotationStep.SWITCH


def test_a_handshake_by_an_earlier_key_of_the_lane_does_not_count():
    assert (
        next_rotation_step(coming(), ({2: at(35)}, {2: at(-5)}), after(40), PACE)
        is RotationStep.WAIT
    )


def test_one_that_hears_of_nothing_does_not_keep_the_others_from_new_keys():
    assert next_rotation_step(coming(), ({2: at(1799)}, {}), after(1799), PACE) is RotationStep.WAIT
    assert (
        next_rotation_step(coming(), ({2: at(1799)}, {}), after(1800), PACE) is RotationStep.SWITCH
    )


def test_an_old_key_is_kept_while_it_is_used():
    ring = with_lane_switched(coming(), START)
    assert ring.lanes[ring.lane] == NEW
    assert next_rotation_step(ring, ({}, {}), after(599), PACE) is RotationStep.WAIT
    assert next_rotation_step(ring, ({2: at(500)}, {}), after(600), PACE) is RotationStep.WAIT
    assert next_rotation_step(ring, ({2: at(500)}, {}), after(681), PACE) is RotationStep.FORGET
    assert (
        next_rotation_step(ring, ({2: at(12 * 3600)}, {}), after(12 * 3600), PACE)
        is RotationStep.FORGET
    )
    assert without_old_key(ring).lanes == ("", NEW)


@pytest.mark.parametrize("ring", [RING, coming(), with_lane_switched(coming(), START)])
def test_a_clock_that_was_set_back_keeps_no_key_for_ever(ring):
    assert (
        next_rotation_step(ring, ({2: at(0)}, {2: at(0)}), after(-1), PACE) is not RotationStep.WAIT
    )


@given(
    st.lists(
        st.tuples(st.integers(0, 20_000), st.sets(st.integers(0, 5)), st.sets(st.integers(0, 5)))
    )
)
def test_no_lane_that_is_in_use_is_changed_before_its_time(moments):
    """Whatever happens: the key by which the node sends stays, and an idle one that is used."""
    ring, now = RING, START
    for number, (pause, first, second) in enumerate(moments):
        now = Instant(now + pause * SECOND)
        seen = [dict.fromkeys(nodes, now // SECOND) for nodes in (first, second)]
        step = next_rotation_step(ring, seen, now, PACE)
        new = taken(ring, step, f"key{number}", now)
        assert new.lanes[ring.lane] == ring.lanes[ring.lane]
        if step is RotationStep.SWITCH:
            assert new.lanes[new.lane]
            assert set(seen[ring.lane]) <= set(seen[ring.idle_lane]) or now - ring.made >= PACE.most
        if step is RotationStep.FORGET:
            assert not seen[ring.idle_lane] or now - ring.since >= PACE.period
        ring = new


class FakeTunnels:
    """A forwarder that takes keys."""

    def __init__(self) -> None:
        self.unable = ""
        self.given: list[tuple[LocalTunnel | None, dict[str, str], str]] = []
        self.seen: tuple[dict[int, int], dict[int, int]] = ({}, {})

    async def encryption_unsupported_reason(self) -> str:
        await trio.lowlevel.checkpoint()
        return self.unable

    def set_tunnel(
        self, tunnel: LocalTunnel | None, private: Mapping[str, str], reason: str = ""
    ) -> None:
        self.given.append((tunnel, dict(private), reason))

    async def handshakes(self) -> tuple[dict[int, int], dict[int, int]]:
        await trio.lowlevel.checkpoint()
        return self.seen


class Rig:
    def __init__(self, directory: Path) -> None:
        self.now = START
        self.directory = directory
        self.tunnels = FakeTunnels()
        self.tables = ForwardingTables()
        self.heard: list[TunnelKeys | None] = []

    async def hear(self, times: int) -> None:
        """Until others were told so often; the file is written in a thread, in real time."""
        while len(self.heard) < times:  # noqa: ASYNC110  # the clock moves by sleeping
            await trio.sleep(1)

    def keeper(self) -> TunnelKeyManager:
        keeper = TunnelKeyManager(
            self.directory,
            self.tunnels,
            lambda: self.heard.append(keeper.public),
            clock=lambda: self.now,
            tables=lambda: self.tables,
        )
        return keeper


@pytest.fixture
def rig(tmp_path):
    return Rig(tmp_path / "forwarding")


async def test_only_public_keys_are_told(rig, nursery):
    """The private one is for the tunnels, and for a file that only its owner may read."""
    keeper = rig.keeper()
    await nursery.start(keeper.run)
    ((own, private, _),) = rig.tunnels.given
    assert own is not None
    assert rig.heard == [own.keys] == [keeper.public]
    (secret,) = filter(None, private.values())
    assert tunnel_keys.public_key(secret) == own.keys.lanes[0]
    assert is_key(own.keys.lanes[0])
    path = rig.directory / FILE
    assert secret in path.read_text()
    assert path.stat().st_mode & 0o777 == 0o600


async def test_a_restart_keeps_the_keys(rig, nursery):
    """And a damaged file costs new ones, no more."""
    await nursery.start(rig.keeper().run)
    again = rig.keeper()
    await nursery.start(again.run)
    assert again.public == rig.heard[0]
    (rig.directory / FILE).write_text('{"lanes": ["nonsense", ""], "lane": 0, "since": 0}')
    anew = rig.keeper()
    await nursery.start(anew.run)
    assert anew.public is not None
    assert anew.public != again.public


async def test_a_key_is_replaced_step_by_step(rig, nursery, autojump_clock):
    """Announced, used, and the old one forgotten; each is kept and told before it counts."""
    keeper = rig.keeper()
    await nursery.start(keeper.run)
    rig.now = Instant(START + 12 * HOUR)
    await rig.hear(2)
    assert keeper.public is not None
    assert all(keeper.public.lanes)
    assert keeper.public.lane == 0
    assert rig.tunnels.given[-1][0] == LocalTunnel(keeper.public, warming=True)
    rig.now = Instant(rig.now + PACE.least)
    await rig.hear(3)
    assert keeper.public.lane == 1
    rig.now = Instant(rig.now + PACE.keep)
    await rig.hear(4)
    assert keeper.public.lanes[0] == ""
    assert [keys.lane for keys in rig.heard if keys] == [0, 0, 1, 1]


async def test_a_node_that_cannot_encrypt_has_no_key_until_it_can(rig, nursery, autojump_clock):
    """Somebody may install what is missing."""
    rig.tunnels.unable = "wg is not installed"
    keeper = rig.keeper()
    await nursery.start(keeper.run)
    assert keeper.public is None
    assert rig.tunnels.given == [(None, {}, "wg is not installed")]
    assert not (rig.directory / FILE).exists()
    rig.tunnels.unable = ""
    await rig.hear(1)
    assert rig.heard == [keeper.public]
    assert keeper.public is not None


async def test_who_leaves_forgets_its_keys(rig, nursery, autojump_clock):
    """And makes no others, however long that takes."""
    keeper = rig.keeper()
    await nursery.start(keeper.run)
    keeper.discard_keys()
    await trio.sleep(IDLE_POLL + 1)
    assert keeper.public is None
    assert not (rig.directory / FILE).exists()


async def test_keys_that_are_forgotten_during_a_look_stay_forgotten(rig):
    keeper = rig.keeper()
    await keeper._try_start()
    rig.now = Instant(rig.now + PACE.period)
    heard = len(rig.heard)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keeper.rotate_if_due)
        await trio.testing.wait_all_tasks_blocked()
        keeper.discard_keys()
    assert keeper.public is None
    assert len(rig.heard) == heard
    assert not (rig.directory / FILE).exists()


def test_a_ring_keeps_its_other_fields():
    """Made, switched, forgot: what is not named stays."""
    ring = replace(coming(), since=after(-5))
    assert ring.since == after(-5)
    assert with_new_key(ring, OLD, START).since == after(-5)
    assert without_old_key(ring).since == after(-5)


@pytest.mark.parametrize("is_opened", [True, False])
async def test_a_closed_port_of_the_new_lane_keeps_the_old_key_and_is_named(
    rig, nursery, is_opened
):
    """Until the port is opened, or the peer is no longer ready."""
    peer = PeerRecord(id="n2", number=2, addr="192.0.2.2", hostname="w1")
    rig.tables = ForwardingTables(peers={"n2": peer})
    keeper = rig.keeper()
    await nursery.start(keeper.run)
    for hours in (12, 13):
        rig.now, rig.tunnels.seen = after(hours * 3600), ({2: at(hours * 3600)}, {})
        await keeper.rotate_if_due()
    assert keeper.public.lane == 0
    assert "with w1 through 4794/udp" in keeper.problem
    if is_opened:
        rig.tunnels.seen[1][2] = at(13 * 3600)
    else:
        rig.tables.peers["n2"] = replace(peer, reach=Reachability.LOST)
    await keeper.rotate_if_due()
    assert (keeper.public.lane, keeper.problem) == (1, "")
