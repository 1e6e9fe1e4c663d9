"""A node between its state directory, its cluster and its clients."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from unittest import mock

import pytest
import trio
from structlog.testing import capture_logs
from swarmlet.api.backend import InitRequest, JoinRequest, RestoreRequest
from swarmlet.config import DaemonConfig
from swarmlet.consensus.interface import OutcomeUnknown
from swarmlet.engine.client import Engine
from swarmlet.errors import (
    AlreadyInSwarm,
    Damaged,
    DiskFailed,
    EngineUnavailable,
    FailedPrecondition,
    LeaderTimeout,
    NoQuorum,
    NotASwarmManager,
    SwarmletError,
    SwarmLocked,
)
from swarmlet.host import probe
from swarmlet.host.core.facts import EngineFacts, HostFacts
from swarmlet.manager.proposer import NO_QUORUM_AFTER
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.specs import Availability, NodeSpec, Role
from swarmlet.node import bootstrap, join, lifecycle, transport
from swarmlet.node.membership import REMOVAL_CHECK
from swarmlet.node.node import LocalNode
from swarmlet.node.state_dir import NodeFile
from swarmlet.rpc.channel import PeerUntrusted
from swarmlet.rpc.core.messages import GoodbyeReason, Peer
from swarmlet.runtime.clock import wall_clock
from swarmlet.security.identity import Identity
from swarmlet.security.keyring import Keyring, WrongUnlockKey
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import FORMAT, Batch
from swarmlet.state.store import Store

from tests.fakes.identity import manager
from tests.unit.manager.rig import Rig

INIT = InitRequest(advertise_addr="127.0.0.1:7946", listen_addr="127.0.0.1:7946")
UNLOCK_KEY = "SWMKEY-1-" + "k" * 42 + "A"
SPEC = NodeSpec(role=Role.WORKER, availability=Availability.ACTIVE)
JOIN = JoinRequest(remote_addrs=("127.0.0.1:9",), token="t", advertise_addr="127.0.0.1:7946")

#: What is left of a member when one file of it is lost, by the file's absence.
REMAINS = {
    "log": ("raft", "segment"),
    "key of the log": ("raft.key", None),
    "addresses": ("node.json", None),
    "tasks": ("tasks", "t1"),
    "CA": ("identity", "ca.pem"),
}


def lay(directory: Path, name: str, inner: str | None) -> Path:
    """Put a file into a state directory."""
    path = directory / name
    if inner is not None:
        path.mkdir()
        path = path / inner
    path.write_bytes(b"precious")
    return path


def saved() -> RestoreRequest:
    """A backup of a new cluster."""
    store = Store()
    founded = bootstrap.bootstrap_cluster(INIT, "127.0.0.1:7946", now=wall_clock, rng=Random(1))
    fsm.apply(store, Batch(FORMAT, wall_clock(), founded.commands), 1)
    state, addr = snapshot.snapshot_store(store)(), INIT.advertise_addr
    return RestoreRequest(state=state, advertise_addr=addr, listen_addr=addr, force=True)


def names_in(directory: Path) -> list[str]:
    return [path.name for path in directory.iterdir()]


def node_in(directory: Path) -> LocalNode:
    config = DaemonConfig(state_dir=str(directory))
    engine = Engine(directory / "none.sock")
    return LocalNode(config, engine=engine, now=wall_clock, rng=Random(1))


@pytest.mark.parametrize(("name", "inner"), REMAINS.values(), ids=REMAINS)
async def test_a_member_without_its_identity_does_not_start_as_if_it_had_never_been_one(
    tmp_path, name, inner
):
    """An `init` or `join` there would run on another member's log, or sweep the only copy away."""
    kept = lay(tmp_path, name, inner)
    with pytest.raises(Damaged, match=name) as caught:
        await node_in(tmp_path).run()
    assert "restore" in caught.value.advice
    assert kept.read_bytes() == b"precious"


@pytest.mark.parametrize(
    "enter", [lambda n: n.lifecycle.init(INIT), lambda n: n.lifecycle.join(JOIN)]
)
async def test_a_cluster_is_entered_from_an_empty_directory_only(tmp_path, enter):
    """What somebody put there meanwhile is neither used nor swept away."""
    node = node_in(tmp_path)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        kept = lay(tmp_path, "raft", "segment")
        with pytest.raises(Damaged, match="raft"):
            await enter(node)
        nursery.cancel_scope.cancel()
    assert kept.read_bytes() == b"precious"


@pytest.mark.parametrize(("part", "step"), [("lifecycle", "_save"), ("_membership_state", "start")])
async def test_an_init_or_join_that_fails_leaves_nothing(tmp_path, part, step, monkeypatch):
    """The next try begins where the first did."""

    def full(*_: object) -> None:
        raise DiskFailed("full")

    async def nothing(*_: object, **__: object) -> None:
        await trio.lowlevel.checkpoint()

    async def admitted(*_: object, **__: object) -> join.JoinResult:
        await trio.lowlevel.checkpoint()
        return join.JoinResult(
            Identity("n1", Role.WORKER, "c1", "key", "cert", "ca"), (Peer("m", "h:1"),)
        )

    monkeypatch.setattr(join, "join_cluster", admitted)
    monkeypatch.setattr(transport, "check_port_free", nothing)
    async with trio.open_nursery() as nursery:
        node = node_in(tmp_path)
        await nursery.start(node.run)
        monkeypatch.setattr(node.lifecycle, "_require_host_ready", nothing)
        monkeypatch.setattr(getattr(node, part), step, full)
        for enter in (
            lambda: node.lifecycle.init(INIT),
            lambda: node.lifecycle.join(JOIN),
            lambda: node.lifecycle.restore(saved()),
            lambda: node.lifecycle.init(INIT),
        ):
            with pytest.raises(DiskFailed):
                await enter()
            assert names_in(tmp_path) == []
        nursery.cancel_scope.cancel()


async def test_a_restored_cluster_needs_the_port_that_its_networks_had(tmp_path, monkeypatch):
    """A program that has it is named before anything changes, as by an init."""
    look = mock.AsyncMock(side_effect=DiskFailed("enough"))
    monkeypatch.setattr(probe, "gather_essential_facts", look)
    async with trio.open_nursery() as nursery:
        node = node_in(tmp_path)
        await nursery.start(node.run)
        with pytest.raises(DiskFailed):
            await node.lifecycle.restore(saved())
        nursery.cancel_scope.cancel()
    assert look.await_args is not None
    assert look.await_args.kwargs == {"data_port": DEFAULT_DATA_PORT}


@pytest.mark.parametrize(
    "failure", [OutcomeUnknown("this manager is stopping"), NoQuorum(reachable=0, needed=1)]
)
@pytest.mark.parametrize("role", Role)
async def test_a_manager_that_is_demoted_meanwhile_answers_as_the_worker_that_it_is(
    tmp_path, failure, role
):
    """`node demote m1 m2 m3` on m1 is a manager's command until m1 is none."""
    node = node_in(tmp_path)
    membership = node._membership_state.membership = mock.Mock()
    membership.identity.role, membership.role_manager.halted = role, ""
    manager = membership.role_manager.manager
    manager.proposer.barrier.side_effect = failure
    manager.proposer.propose.side_effect = failure
    manager.members.update_node.side_effect = failure
    asks: tuple[Callable[[], Awaitable[None]], ...] = (
        node.barrier,
        node.propose,
        lambda: node.update_node("m2", 1, SPEC),
    )
    for asked in asks:
        with pytest.raises(SwarmletError) as caught:
            await asked()
        assert type(caught.value) is (NotASwarmManager if role is Role.WORKER else type(failure))


async def test_who_writes_waits_for_a_slow_leader_as_long_as_the_proposer_does(
    tmp_path, autojump_clock
):
    """A bound of the node's own would hide the proposer's: what readers wait is their affair."""
    node, rig = node_in(tmp_path), Rig()

    async def slow() -> int:
        await trio.sleep(NO_QUORUM_AFTER + 1)
        return 0

    membership = node._membership_state.membership = mock.Mock()
    membership.role_manager.halted = ""
    membership.role_manager.manager.proposer = rig.proposer
    with mock.patch.object(rig.consensus, "read_index", slow):
        await node.barrier()
        with pytest.raises(LeaderTimeout):
            await node.barrier(within=0.5)


async def test_a_machine_with_an_address_that_a_node_may_have_is_refused(tmp_path, monkeypatch):
    """Its packets would go astray, whichever of the two they are for."""
    monkeypatch.setattr(probe, "addresses_in_vtep_range", lambda: ("100.64.0.7",))
    node = node_in(tmp_path)
    for enter in (lambda: node.lifecycle.init(INIT), lambda: node.lifecycle.join(JOIN)):
        with pytest.raises(FailedPrecondition, match=r"has the address 100\.64\.0\.7") as caught:
            await enter()
        assert "outside of 100.64.0.0/18" in caught.value.advice


@pytest.mark.parametrize(
    ("facts", "error", "said"),
    [
        (HostFacts(engine=EngineFacts(error="it is away")), EngineUnavailable, "it is away"),
        (
            HostFacts(missing=("nft",), engine=EngineFacts(version="28", swarm="active")),
            FailedPrecondition,
            r"not installed: nft; the Docker Engine is in a Docker Swarm \(active\)",
        ),
    ],
)
async def test_a_machine_that_cannot_be_a_node_is_told_all_that_it_lacks(
    tmp_path, monkeypatch, facts, error, said
):
    """In the doctor's words, and before anything is changed."""

    async def found(*_: object, **__: object) -> HostFacts:
        await trio.lowlevel.checkpoint()
        return facts

    monkeypatch.setattr(probe, "gather_essential_facts", found)
    node = node_in(tmp_path)
    for enter in (lambda: node.lifecycle.init(INIT), lambda: node.lifecycle.join(JOIN)):
        with pytest.raises(error, match=said):
            await enter()
    assert names_in(tmp_path) == []


async def test_a_locked_manager_starts_and_lets_nobody_guess_fast(tmp_path, autojump_clock):
    """A service manager sees a daemon that is well; wrong keys cost a second each, one by one."""
    manager(tmp_path / "identity")
    keyring = Keyring(tmp_path / "raft.key")
    keyring.open()
    keyring.rotate(UNLOCK_KEY)
    node = node_in(tmp_path)

    async def guess() -> None:
        with pytest.raises(WrongUnlockKey):
            await node.lifecycle.unlock(UNLOCK_KEY[:-4] + "AAAA")

    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        assert (node.local_state().state, node.local_state().node_id) == ("locked", "m1")
        began = trio.current_time()
        async with trio.open_nursery() as guesses:
            for _ in range(5):
                guesses.start_soon(guess)
        assert trio.current_time() - began >= 5 * lifecycle.WRONG_KEY_PAUSE
        with pytest.raises(SwarmLocked):
            await node.barrier()
        with pytest.raises(SwarmLocked):
            await node.lifecycle.leave(force=False)
        with pytest.raises(AlreadyInSwarm):
            await node.lifecycle.init(INIT)
        nursery.cancel_scope.cancel()


async def test_a_node_whose_certificate_is_worth_nothing_says_so_once_and_goes_on(
    tmp_path, monkeypatch, autojump_clock
):
    """It slept while the CA was replaced twice, so nobody can prove to it that it was removed."""
    files, _ = manager(tmp_path / "identity")
    identity, node = files.load(), node_in(tmp_path)
    assert identity is not None
    node._membership_state._state.save_node(
        NodeFile(listen_addr="127.0.0.1:1", advertise_addr="127.0.0.1:1")
    )
    membership = node._membership_state.membership = node._membership_state.build_membership(
        identity
    )
    asked = mock.AsyncMock(side_effect=PeerUntrusted("h:1 is of another CA"))
    monkeypatch.setattr(join, "is_removed", asked)
    with capture_logs() as logs, trio.move_on_after(5 * REMOVAL_CHECK):
        await membership._check_removed()
    assert asked.await_count > 1
    assert [line["event"] for line in logs] == ["certificate-no-longer-trusted"]
    assert node.local_state().state == "error"
    assert "swarmlet leave --force" in node.local_state().error
    monkeypatch.setattr(membership.agent.session, "disconnected_for", lambda: 0)
    with trio.move_on_after(2 * REMOVAL_CHECK):
        await membership._check_removed()
    assert (node.local_state().state, node.local_state().error) == ("active", "")


async def test_a_leader_that_stops_says_goodbye_to_the_next_one(
    tmp_path, monkeypatch, autojump_clock
):
    """Not to itself, in the session that it had as the leader, and that is about to end."""
    files, _ = manager(tmp_path / "identity")
    identity, node = files.load(), node_in(tmp_path)
    assert identity is not None
    node._membership_state._state.save_node(
        NodeFile(listen_addr="127.0.0.1:1", advertise_addr="127.0.0.1:1")
    )
    membership = node._membership_state.build_membership(identity)
    membership.role_manager.manager = mock.Mock(step_down=mock.AsyncMock(return_value=True))
    session = membership.agent.session
    session._disconnected, goodbye = trio.Event(), mock.AsyncMock()
    monkeypatch.setattr(session, "send_goodbye", goodbye)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(membership.send_goodbye, GoodbyeReason.RESTART)
        await trio.testing.wait_all_tasks_blocked()
        goodbye.assert_not_awaited()
        session._disconnected.set()
    goodbye.assert_awaited_once_with(GoodbyeReason.RESTART)


async def test_there_is_nothing_to_unlock_outside_of_a_swarm(tmp_path):
    with pytest.raises(NotASwarmManager):
        await node_in(tmp_path).lifecycle.unlock(UNLOCK_KEY)
