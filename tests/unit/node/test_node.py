"""How a node starts, enters a cluster, and answers while its role changes."""

from pathlib import Path
from random import Random
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.backend import InitRequest, JoinRequest
from swarmlet.config import DaemonConfig
from swarmlet.consensus.driver import SyncObjConsensus
from swarmlet.control.liveness import RESTART_GRACE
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
    SwarmLocked,
)
from swarmlet.host import probe
from swarmlet.host.core import checks
from swarmlet.manager.proposer import NO_QUORUM_AFTER
from swarmlet.model.api.cluster_state import RestoreRequest
from swarmlet.model.api.host_facts import EngineFacts, HostFacts
from swarmlet.model.specs import Role
from swarmlet.node import bootstrap, join, lifecycle, transport
from swarmlet.node.agent import Agent
from swarmlet.node.membership import REMOVAL_CHECK, Membership
from swarmlet.node.node import LocalNode
from swarmlet.node.state_dir import NodeFile, StateDir
from swarmlet.runtime.clock import wall_clock
from swarmlet.security import ca
from swarmlet.security.identity import Identity, IdentityFiles
from swarmlet.security.keyring import Keyring, WrongUnlockKey
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import FORMAT, Batch
from swarmlet.state.store import Store

from tests.fakes.identity import manager
from tests.needs import needs
from tests.sim.cluster.users import service_spec
from tests.small_disk import small_disk
from tests.unit.node.scenario import SETTLED, local_state, scenario, start, update

INIT = InitRequest(advertise_addr="127.0.0.1:7946", listen_addr="127.0.0.1:7946")
UNLOCK_KEY = "SWMKEY-1-" + "k" * 42 + "A"
JOIN = JoinRequest(remote_addrs=("127.0.0.1:9",), token="t", advertise_addr="127.0.0.1:7946")

#: Files of a cluster member, each as a name in the state directory and a file below it.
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


def backup_of(request: InitRequest) -> RestoreRequest:
    """The request to restore a cluster that was just created."""
    store = Store()
    founded = bootstrap.bootstrap_cluster(request, "127.0.0.1:7946", now=wall_clock, rng=Random(1))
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
async def test_a_node_with_cluster_files_but_no_identity_refuses_to_start(tmp_path, name, inner):
    """An `init` or `join` would use another member's log, or delete its only copy."""
    kept = lay(tmp_path, name, inner)
    with pytest.raises(Damaged, match=name) as caught:
        await node_in(tmp_path).run()
    assert "restore" in caught.value.advice
    assert kept.read_bytes() == b"precious"


@pytest.mark.parametrize(
    "enter", [lambda n: n.lifecycle.init(INIT), lambda n: n.lifecycle.join(JOIN)]
)
async def test_init_and_join_need_an_empty_state_directory(tmp_path, enter):
    """Files that appeared after the start are neither used nor deleted."""
    node = node_in(tmp_path)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        kept = lay(tmp_path, "raft", "segment")
        with pytest.raises(Damaged, match="raft"):
            await enter(node)
        nursery.cancel_scope.cancel()
    assert kept.read_bytes() == b"precious"


@pytest.mark.parametrize("step", [(IdentityFiles, "save"), (Membership, "run")])
async def test_a_failed_init_join_or_restore_leaves_no_file(tmp_path, step, nursery, monkeypatch):
    identity = Identity("n1", Role.WORKER, "c1", "key", ca.create_root(wall_clock()).cert, "ca")
    admitted = join.JoinResult(identity, ())
    monkeypatch.setattr(join, "join_cluster", mock.AsyncMock(return_value=admitted))
    monkeypatch.setattr(transport, "check_port_free", mock.AsyncMock())
    monkeypatch.setattr(checks, "blocking_problems", lambda _: [])
    monkeypatch.setattr(*step, mock.Mock(side_effect=DiskFailed("full")))
    node = node_in(tmp_path)
    await nursery.start(node.run)
    for enter in (
        lambda: node.lifecycle.init(INIT),
        lambda: node.lifecycle.join(JOIN),
        lambda: node.lifecycle.restore(backup_of(INIT)),
        lambda: node.lifecycle.init(INIT),
    ):
        with pytest.raises(DiskFailed):
            await enter()
        assert names_in(tmp_path) == []


async def test_a_restore_checks_the_data_port_of_the_backup(tmp_path, monkeypatch):
    async def gather_facts(*_: object, data_port: int) -> HostFacts:
        return HostFacts(engine=EngineFacts(error=f"checked port {data_port}"))

    monkeypatch.setattr(probe, "gather_essential_facts", gather_facts)
    with pytest.raises(EngineUnavailable, match="checked port 7789"):
        await node_in(tmp_path).lifecycle.restore(backup_of(replace(INIT, data_port=7789)))
    assert names_in(tmp_path) == []


@scenario("Manager", "Manager")
async def test_a_manager_that_is_demoted_during_a_request_answers_as_a_worker(n1, n2):
    errors = set()

    async def write(number: int) -> None:
        await trio.sleep(number / 100)
        body = {"Name": f"config-{number}", "Data": "eA=="}
        if not (answer := await n2.call("POST", "/configs/create", body)).ok:
            errors.add(answer.body)

    async with trio.open_nursery() as nursery:
        for number in range(30):
            nursery.start_soon(write, number)
        await update(n1, f"/nodes/{n2.node_id}", Role="worker")
    assert errors
    assert all("not a swarm manager" in error for error in errors), errors


@scenario("Manager")
async def test_a_barrier_on_a_manager_without_a_quorum_raises_no_quorum(n1, n2):
    n2.power_off()
    await trio.sleep(SETTLED)
    with pytest.raises(NoQuorum):
        await n1.process.node.barrier()


@scenario()
async def test_a_barrier_waits_for_a_slow_leader_unless_it_has_a_timeout(n1):
    async def slow_read(*_: object) -> int:
        await trio.sleep(NO_QUORUM_AFTER + 1)
        return 0

    with mock.patch.object(SyncObjConsensus, "read_index", slow_read):
        await n1.process.node.barrier()
        with pytest.raises(LeaderTimeout):
            await n1.process.node.barrier(within=0.5)


async def test_a_machine_with_an_address_in_the_overlay_range_is_refused(tmp_path, monkeypatch):
    """A node could get the same address, and packets for both would be misrouted."""
    monkeypatch.setattr(probe, "addresses_in_vtep_range", lambda: ("100.64.0.7",))
    node = node_in(tmp_path)
    for enter in (lambda: node.lifecycle.init(INIT), lambda: node.lifecycle.join(JOIN)):
        with pytest.raises(FailedPrecondition, match=r"has the address 100\.64\.0\.7") as caught:
            await enter()
        assert "outside of 100.64.0.0/18" in caught.value.advice


@pytest.mark.parametrize(
    ("facts", "error", "message"),
    [
        (HostFacts(engine=EngineFacts(error="it is away")), EngineUnavailable, "it is away"),
        (
            HostFacts(missing=("nft",), engine=EngineFacts(version="19.03", api="1.40")),
            FailedPrecondition,
            r"not installed: nft; .*19\.03.*: too old",
        ),
    ],
)
async def test_init_and_join_report_all_missing_requirements_of_the_host(
    tmp_path, monkeypatch, facts, error, message
):
    """The messages are those of `doctor`, and no file is written."""

    async def gather_facts(*_: object, **__: object) -> HostFacts:
        await trio.lowlevel.checkpoint()
        return facts

    monkeypatch.setattr(probe, "gather_essential_facts", gather_facts)
    node = node_in(tmp_path)
    for enter in (lambda: node.lifecycle.init(INIT), lambda: node.lifecycle.join(JOIN)):
        with pytest.raises(error, match=message):
            await enter()
    assert names_in(tmp_path) == []


async def test_a_locked_manager_starts_and_delays_wrong_unlock_keys(tmp_path, autojump_clock):
    """Wrong keys are checked one at a time, and each costs a second."""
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


@needs("root")
async def test_a_node_with_a_read_only_disk_refuses_to_leave_before_it_stops_a_task(tmp_path):
    with small_disk(tmp_path) as disk, mock.patch.object(Agent, "abandon") as stop_tasks:
        manager(tmp_path / "identity")
        keyring = Keyring(tmp_path / "raft.key")
        keyring.open()
        keyring.rotate(UNLOCK_KEY)
        addr = "127.0.0.1:2377"
        StateDir(tmp_path).save_node(NodeFile(listen_addr=addr, advertise_addr=addr))
        node = node_in(tmp_path)
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run)
            disk.fail("read-only")
            with pytest.raises(DiskFailed, match="Read-only") as caught:
                await node.lifecycle.leave(force=True)
            assert "remount,rw" in caught.value.advice
            assert (stop_tasks.called, node.local_state().state) == (False, "locked")
            nursery.cancel_scope.cancel()


@scenario("Worker")
async def test_a_node_reports_a_manager_with_another_ca_once_and_keeps_its_tasks(n1, n2):
    await n1.call("POST", "/services/create", service_spec("web", "serves:1", replicas=2))
    await trio.sleep(SETTLED)
    await n1.stop_daemon()
    original_disk = n1.disk.image()
    n1.disk.restore({})
    await start(n1)
    await n1.call("POST", "/swarm/init", {})
    await trio.sleep(5 * REMOVAL_CHECK)
    assert n1.world.counts["certificate-no-longer-trusted"] == 1
    assert "swarmlet leave --force" in local_state(n2).error
    assert n2.engine.running("web")

    await n1.stop_daemon()
    n1.disk.restore(original_disk)
    await start(n1)
    await trio.sleep(2 * REMOVAL_CHECK)
    assert (local_state(n2).state, local_state(n2).error) == ("active", "")


@scenario("Manager", "Manager")
async def test_the_next_leader_gives_a_restarting_leader_its_grace_period(n1, n2):
    """Its goodbye must not go into the session with itself, whose end it notices late here."""
    node_id = n1.node_id
    await trio.sleep(SETTLED)
    n1.world.network.delay = lambda stream: 0.1 if stream.process is stream.peer.process else 0.001
    await n1.stop_daemon()
    await trio.sleep(RESTART_GRACE - 1)
    assert (await n2.call("GET", f"/nodes/{node_id}")).body["Status"]["State"] == "ready"


async def test_there_is_nothing_to_unlock_outside_of_a_swarm(tmp_path):
    with pytest.raises(NotASwarmManager):
        await node_in(tmp_path).lifecycle.unlock(UNLOCK_KEY)
