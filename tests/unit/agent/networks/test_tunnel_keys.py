"""Tunnel keys: when they are rotated, how they are stored, and what is announced."""

from collections.abc import Mapping
from pathlib import Path
from unittest import mock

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
from swarmlet.agent.networks.tunnel_keys import (
    FILE,
    IDLE_POLL,
    TunnelKeyManager,
    new_tunnel_key,
    public_tunnel_key,
)
from swarmlet.errors import DiskFailed
from swarmlet.model.forwarding import ForwardingTables, PeerRecord, Reachability
from swarmlet.model.tunnels import TunnelKeys, is_key
from swarmlet.net.plan.facts import LocalTunnel
from swarmlet.runtime import durable
from swarmlet.runtime.clock import SECOND, Instant, Nanos

from tests.waiting import eventually

SCHEDULE = RotationSchedule()
HOUR = Nanos(3600 * SECOND)
START = Instant(1_000_000 * SECOND)
OLD, NEW = new_tunnel_key()[0], new_tunnel_key()[0]
RING = TunnelKeyring(lanes=(OLD, ""), since=START)


def after(seconds: float) -> Instant:
    return Instant(START + int(seconds * SECOND))


def at(seconds: float) -> int:
    return after(seconds) // SECOND


def ring_with_new_key() -> TunnelKeyring:
    return with_new_key(RING, NEW, START)


def apply_step(ring: TunnelKeyring, step: RotationStep, key: str, now: Instant) -> TunnelKeyring:
    """The keyring after a rotation step."""
    match step:
        case RotationStep.WAIT | RotationStep.BLOCKED:
            return ring
        case RotationStep.MAKE:
            return with_new_key(ring, key, now)
        case RotationStep.SWITCH:
            return with_lane_switched(ring, now)
        case RotationStep.FORGET:
            return without_old_key(ring)


def test_a_new_tunnel_key_is_created_after_the_rotation_period():
    assert next_rotation_step(RING, ({}, {}), after(12 * 3600 - 1), SCHEDULE) is RotationStep.WAIT
    assert next_rotation_step(RING, ({}, {}), after(12 * 3600), SCHEDULE) is RotationStep.MAKE


def test_a_new_key_is_used_when_all_active_peers_have_it():
    """A peer without a handshake for longer than a session lasts is not waited for."""
    talking, silent = {2: at(20), 3: at(35)}, {4: at(20 - 181)}
    for known, step in (
        ({}, RotationStep.WAIT),
        ({2: at(39)}, RotationStep.WAIT),
        ({2: at(39), 3: at(39)}, RotationStep.SWITCH),
    ):
        assert (
            next_rotation_step(ring_with_new_key(), (talking | silent, known), after(40), SCHEDULE)
            is step
        )
    assert (
        next_rotation_step(ring_with_new_key(), ({}, {}), after(29), SCHEDULE) is RotationStep.WAIT
    )
    assert (
        next_rotation_step(ring_with_new_key(), ({}, {}), after(30), SCHEDULE)
        is RotationStep.SWITCH
    )


def test_a_handshake_from_before_a_new_key_was_created_does_not_confirm_that_key():
    assert (
        next_rotation_step(ring_with_new_key(), ({2: at(35)}, {2: at(-5)}), after(40), SCHEDULE)
        is RotationStep.WAIT
    )


def test_a_peer_that_is_not_ready_delays_a_key_rotation_only_for_a_while():
    assert (
        next_rotation_step(ring_with_new_key(), ({2: at(1799)}, {}), after(1799), SCHEDULE)
        is RotationStep.WAIT
    )
    assert (
        next_rotation_step(ring_with_new_key(), ({2: at(1799)}, {}), after(1800), SCHEDULE)
        is RotationStep.SWITCH
    )


def test_an_old_key_is_kept_while_it_is_used():
    ring = with_lane_switched(ring_with_new_key(), START)
    assert ring.lanes[ring.lane] == NEW
    assert next_rotation_step(ring, ({}, {}), after(599), SCHEDULE) is RotationStep.WAIT
    assert next_rotation_step(ring, ({2: at(500)}, {}), after(600), SCHEDULE) is RotationStep.WAIT
    assert next_rotation_step(ring, ({2: at(500)}, {}), after(681), SCHEDULE) is RotationStep.FORGET
    assert (
        next_rotation_step(ring, ({2: at(12 * 3600)}, {}), after(12 * 3600), SCHEDULE)
        is RotationStep.FORGET
    )
    assert without_old_key(ring).lanes == ("", NEW)


@pytest.mark.parametrize(
    "ring", [RING, ring_with_new_key(), with_lane_switched(ring_with_new_key(), START)]
)
def test_a_clock_that_was_set_back_does_not_block_key_rotation(ring):
    assert (
        next_rotation_step(ring, ({2: at(0)}, {2: at(0)}), after(-1), SCHEDULE)
        is not RotationStep.WAIT
    )


@given(
    st.lists(
        st.tuples(st.integers(0, 20_000), st.sets(st.integers(0, 5)), st.sets(st.integers(0, 5)))
    )
)
def test_key_rotation_never_replaces_a_key_that_is_still_in_use(moments):
    """The sending lane's key always stays, and the idle lane's key stays while it is used."""
    ring, now = RING, START
    for number, (pause, first, second) in enumerate(moments):
        now = Instant(now + pause * SECOND)
        seen = [dict.fromkeys(nodes, now // SECOND) for nodes in (first, second)]
        step = next_rotation_step(ring, seen, now, SCHEDULE)
        new = apply_step(ring, step, f"key{number}", now)
        assert new.lanes[ring.lane] == ring.lanes[ring.lane]
        if step is RotationStep.SWITCH:
            assert new.lanes[new.lane]
            assert (
                set(seen[ring.lane]) <= set(seen[ring.idle_lane])
                or now - ring.made >= SCHEDULE.most
            )
        if step is RotationStep.FORGET:
            assert not seen[ring.idle_lane] or now - ring.since >= SCHEDULE.period
        ring = new


class FakeForwarder:
    """A forwarder that records the keys that it gets."""

    def __init__(self) -> None:
        self.unsupported = ""
        self.given: list[tuple[LocalTunnel | None, dict[str, str], str]] = []
        self.seen: tuple[dict[int, int], dict[int, int]] = ({}, {})

    async def encryption_unsupported_reason(self) -> str:
        await trio.lowlevel.checkpoint()
        return self.unsupported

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
        self.forwarder = FakeForwarder()
        self.tables = ForwardingTables()
        self.announced: list[TunnelKeys | None] = []

    async def wait_announced(self, times: int) -> None:
        """Wait for this many announcements; the file is written in a thread, in real time."""
        while len(self.announced) < times:  # noqa: ASYNC110  # the clock moves by sleeping
            await trio.sleep(1)

    def key_manager(self) -> TunnelKeyManager:
        key_manager = TunnelKeyManager(
            self.directory,
            self.forwarder,
            lambda: self.announced.append(key_manager.public),
            clock=lambda: self.now,
            tables=lambda: self.tables,
        )
        return key_manager


@pytest.fixture
def rig(tmp_path):
    return Rig(tmp_path / "forwarding")


async def test_only_public_keys_are_announced(rig, nursery):
    """The private key goes to the tunnels, and into a file that only its owner may read."""
    key_manager = rig.key_manager()
    await nursery.start(key_manager.run)
    ((own, private, _),) = rig.forwarder.given
    assert own is not None
    assert rig.announced == [own.keys] == [key_manager.public]
    (secret,) = filter(None, private.values())
    assert public_tunnel_key(secret) == own.keys.lanes[0]
    assert is_key(own.keys.lanes[0])
    path = rig.directory / FILE
    assert secret in path.read_text()
    assert path.stat().st_mode & 0o777 == 0o600


async def test_tunnel_keys_survive_a_restart_and_a_damaged_file_gives_new_ones(rig, nursery):
    await nursery.start(rig.key_manager().run)
    again = rig.key_manager()
    await nursery.start(again.run)
    assert again.public == rig.announced[0]
    (rig.directory / FILE).write_text('{"lanes": ["nonsense", ""], "lane": 0, "since": 0}')
    anew = rig.key_manager()
    await nursery.start(anew.run)
    assert anew.public is not None
    assert anew.public != again.public


async def test_saved_keys_are_used_after_a_restart_on_a_full_disk(rig, nursery, monkeypatch):
    await nursery.start(rig.key_manager().run)
    monkeypatch.setattr(durable, "save_private_file", mock.Mock(side_effect=DiskFailed("full")))
    again = rig.key_manager()
    await nursery.start(again.run)
    assert again.public == rig.announced[0]


async def test_a_key_rotation_announces_the_new_key_then_uses_it_then_deletes_the_old_key(
    rig, nursery, autojump_clock
):
    key_manager = rig.key_manager()
    await nursery.start(key_manager.run)
    rig.now = Instant(START + 12 * HOUR)
    await rig.wait_announced(2)
    assert key_manager.public is not None
    assert all(key_manager.public.lanes)
    assert key_manager.public.lane == 0
    assert rig.forwarder.given[-1][0] == LocalTunnel(key_manager.public, warming=True)
    rig.now = Instant(rig.now + SCHEDULE.least)
    await rig.wait_announced(3)
    assert key_manager.public.lane == 1
    rig.now = Instant(rig.now + SCHEDULE.keep)
    await rig.wait_announced(4)
    assert key_manager.public.lanes[0] == ""
    assert [keys.lane for keys in rig.announced if keys] == [0, 0, 1, 1]


async def test_a_full_disk_delays_a_key_rotation_and_is_reported(
    rig, nursery, autojump_clock, monkeypatch
):
    """After a boot, the node could not use a key that it has announced."""
    key_manager = rig.key_manager()
    await nursery.start(key_manager.run)
    with monkeypatch.context() as patch:
        patch.setattr(durable, "save_private_file", mock.Mock(side_effect=DiskFailed("full")))
        rig.now = Instant(START + 12 * HOUR)
        await trio.sleep(IDLE_POLL)
        await eventually(lambda: key_manager.problem, patience=3600)
    assert (key_manager.problem, len(rig.announced)) == ("the tunnel key is not replaced: full", 1)
    await rig.wait_announced(2)
    assert key_manager.problem == ""


async def test_a_node_that_cannot_encrypt_has_no_key_until_it_can(rig, nursery, autojump_clock):
    """The missing programs may be installed later."""
    rig.forwarder.unsupported = "wg is not installed"
    key_manager = rig.key_manager()
    await nursery.start(key_manager.run)
    assert key_manager.public is None
    assert rig.forwarder.given == [(None, {}, "wg is not installed")]
    assert not (rig.directory / FILE).exists()
    rig.forwarder.unsupported = ""
    await rig.wait_announced(1)
    assert rig.announced == [key_manager.public]
    assert key_manager.public is not None


async def test_a_leaving_node_deletes_its_keys_and_creates_no_new_ones(
    rig, nursery, autojump_clock
):
    key_manager = rig.key_manager()
    await nursery.start(key_manager.run)
    key_manager.discard_keys()
    await trio.sleep(IDLE_POLL + 1)
    assert key_manager.public is None
    assert not (rig.directory / FILE).exists()


async def test_a_removed_node_discards_its_keys_although_its_disk_is_read_only(rig):
    key_manager = rig.key_manager()
    await key_manager._try_start()
    with mock.patch.object(Path, "unlink", side_effect=OSError("Read-only file system")):
        key_manager.discard_keys()
    assert key_manager.public is None


async def test_keys_discarded_during_a_rotation_step_stay_discarded(rig):
    key_manager = rig.key_manager()
    await key_manager._try_start()
    rig.now = Instant(rig.now + SCHEDULE.period)
    announced = len(rig.announced)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(key_manager.rotate_if_due)
        await trio.testing.wait_all_tasks_blocked()
        key_manager.discard_keys()
    assert key_manager.public is None
    assert len(rig.announced) == announced
    assert not (rig.directory / FILE).exists()


def test_adding_or_deleting_a_key_keeps_the_time_of_the_last_switch():
    ring = replace(ring_with_new_key(), since=after(-5))
    assert ring.since == after(-5)
    assert with_new_key(ring, OLD, START).since == after(-5)
    assert without_old_key(ring).since == after(-5)


@pytest.mark.parametrize("is_opened", [True, False])
async def test_a_blocked_wireguard_port_stalls_the_key_rotation_and_is_reported(
    rig, nursery, is_opened
):
    """The rotation continues when the port is opened, or the peer is no longer ready."""
    peer = PeerRecord(id="n2", number=2, addr="192.0.2.2", hostname="w1")
    rig.tables = ForwardingTables(peers={"n2": peer})
    key_manager = rig.key_manager()
    await nursery.start(key_manager.run)
    for hours in (12, 13):
        rig.now, rig.forwarder.seen = after(hours * 3600), ({2: at(hours * 3600)}, {})
        await key_manager.rotate_if_due()
    assert key_manager.public.lane == 0
    assert "with w1 through 4794/udp" in key_manager.problem
    if is_opened:
        rig.forwarder.seen[1][2] = at(13 * 3600)
    else:
        rig.tables.peers["n2"] = replace(peer, reach=Reachability.LOST)
    await key_manager.rotate_if_due()
    assert (key_manager.public.lane, key_manager.problem) == (1, "")
