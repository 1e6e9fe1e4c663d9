"""A manager's log is set aside, never deleted, whatever step a power cut or a full disk hits."""

import errno
import itertools
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from random import Random
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.consensus.core.snapshot import SnapshotStore, encode_snapshot
from swarmlet.consensus.core.wal import Wal
from swarmlet.consensus.disk import FileDisk
from swarmlet.consensus.interface import MemberStatus
from swarmlet.errors import FailedPrecondition, RestartNeeded, RolledBack, Unavailable
from swarmlet.manager import manager as manager_module
from swarmlet.manager.replica import Replica
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import RootCa
from swarmlet.model.specs import Role
from swarmlet.node import manager_modules, manager_role  # noqa: F401 - no thread loads it then
from swarmlet.node.certificate import CertificateRenewer
from swarmlet.node.manager_role import RoleManager
from swarmlet.node.state_dir import FROM_SET_ASIDE, NodeFile, NodeFileStore, StateDir
from swarmlet.rpc.calls import JoinRaftRequest, LeaveRaftRequest, RenewRequest, RenewResponse
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime.clock import SECOND, Nanos, wall_clock
from swarmlet.security import ca

from tests.fakes import identity
from tests.unit.manager.rig import Rig
from tests.unit.node.test_autolock import OLD, SNAPSHOT, Member, PowerCut
from tests.unit.node.test_certificate import CLUSTER

#: Virtual seconds after which a node has finished a role change.
SETTLED = 15

SELF, OTHER = Peer("m1", "h:1"), Peer("m2", "h:2")
FILE = NodeFile(listen_addr="h:1", advertise_addr="h:1", managers=(SELF, OTHER), voted=True)

with_and_without_autolock = pytest.mark.parametrize("unlock_key", ["", OLD], ids=["open", "locked"])


def stub_manager(_node_id: str, **parts: object) -> mock.Mock:
    """A manager that runs until its ``failure`` is set. Its Raft member has opened its files."""
    manager = mock.Mock(differs=False, joined=False, failure=None, step_down=mock.AsyncMock())
    manager.replica, manager.member = parts["replica"], parts["member"]
    manager.has_committed_vote = parts.get("has_committed_vote", lambda: True)
    manager.lost_nodes.return_value = []
    manager.is_voter.side_effect = lambda: bool(manager.member.members())

    async def run(*, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()
        while manager.failure is None:  # noqa: ASYNC110 - in virtual time
            await trio.sleep(1)
        raise manager.failure

    manager.run = run
    return manager


@pytest.fixture(autouse=True)
def _stubbed(monkeypatch):
    monkeypatch.setattr(manager_module, "Manager", stub_manager)
    monkeypatch.setattr(Replica, "load", lambda *_: None)  # SNAPSHOT is no real state
    monkeypatch.setattr(manager_role, "SETTLE_CHECK", 1.0)


async def make_manager(root: Path, unlock_key: str = "") -> RootCa:
    """Write the files of a manager that has voted; returns its cluster's CA."""
    state = StateDir(root)
    state.prepare()
    _, authority = identity.manager(root / "identity")
    disk, key = FileDisk(state.raft), state.keyring.keys.raft
    SnapshotStore(disk, key).save(SNAPSHOT.mark, encode_snapshot(SNAPSHOT))
    wal = Wal(disk, key)
    wal.setCurrentTerm(3, "m1")
    wal.pending_write()()
    state.save_node(FILE)
    await Member(root).follow(unlock_key)
    return authority


@pytest.fixture(autouse=True)
def _no_reserve(monkeypatch):
    """Its thread would take some of the faults that are meant for the log's files."""
    monkeypatch.setattr(RoleManager, "_keep_reserve", mock.AsyncMock())


class Daemon:
    """The parts of a node that follow its role, started from a state directory."""

    def __init__(self, root: Path, authority: RootCa, unlock_key: str = "") -> None:
        self.state = StateDir(root)
        self.state.prepare()
        if self.state.locked_identity() is not None:
            self.state.keyring.unlock(unlock_key)
        loaded = self.state.load_identity()
        self.node_file = NodeFileStore(self.state, "m1")
        self.requests: list[type] = []
        self.has_leader = True
        self._authority = authority
        transport = mock.Mock(call_any=self._answer)
        self.renewer = CertificateRenewer(
            loaded,
            self.state.identity,
            node_file=self.node_file,
            transport=transport,
            renewed=lambda: self.roles.wake(),  # noqa: PLW0108 - it is made below
            now=wall_clock,
            rng=Random(1),
        )
        self.roles = RoleManager(
            self.state,
            self.node_file,
            self.renewer,
            transport,
            features=mock.MagicMock,
            now=wall_clock,
            rng=Random(1),
        )

    async def _answer(self, _addrs: object, request: object, **_: object) -> RenewResponse | None:
        await trio.lowlevel.checkpoint()
        if not self.has_leader:
            raise Unavailable("no leader")
        self.requests.append(type(request))
        if not isinstance(request, RenewRequest):
            return None
        role, day = self.renewer.desired_role, Nanos(24 * 3600 * SECOND)
        subject = ca.CertificateSubject("m1", role, "c1")
        cert = ca.issue(self._authority, request.csr, subject, now=wall_clock(), lifetime=day)
        return RenewResponse(cert=cert, role=role, ca=self._authority.cert, compared=True)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            await nursery.start(self.roles.run)
            yield
            nursery.cancel_scope.cancel()

    async def become(self, role: Role) -> None:
        """Receive a role from the leader, and wait until the change is finished."""
        self.renewer.set_desired(role, None, 2)
        self.roles.wake()
        await trio.sleep(SETTLED)


@contextmanager
def failing_from(step: int, error: Exception, *calls: str) -> Iterator[list[str]]:
    """Make the given ``os`` calls fail after ``step`` successes; yield the failed calls' names."""
    left, failed = iter(range(step)), list[str]()

    def guarded(name: str) -> Callable[..., object]:
        call = getattr(os, name)

        def guard(*args: object, **named: object) -> object:
            if next(left, None) is None:
                failed.append(name)
                raise error
            return call(*args, **named)

        return guard

    with ExitStack() as patches:
        for name in calls:
            patches.enter_context(mock.patch.object(os, name, guarded(name)))
        yield failed


@contextmanager
def power_cut_at(step: int) -> Iterator[list[str]]:
    with failing_from(step, PowerCut(), "rename", "mkdir", "unlink", "rmdir") as failed:
        try:
            yield failed
        except* PowerCut:
            pass


def assert_log_is_set_aside(root: Path, unlock_key: str = "") -> None:
    """Assert that exactly one folder has the old log, with manager files that unlock it."""
    [folder] = StateDir(root).logs_set_aside()
    kept = Member(folder, unlock_key)
    assert kept.opened_by == [unlock_key]
    assert kept.identity.role is Role.MANAGER
    assert ("ENCRYPTED" in kept.state.identity.node.read_text()) == bool(unlock_key)
    assert kept.state.load_node().halted == FROM_SET_ASIDE


def assert_is_worker(root: Path) -> None:
    state = StateDir(root)
    assert state.load_identity().role is Role.WORKER
    assert not state.load_node().voted
    assert not state.keyring.path.exists()
    assert not state.raft.exists()
    assert {path.name for path in state.identity.directory.iterdir()} == {"node.pem", "ca.pem"}


@with_and_without_autolock
async def test_a_demotion_that_a_power_cut_interrupts_is_finished_at_the_next_start(
    tmp_path, unlock_key, autojump_clock
):
    for step in itertools.count():
        root = tmp_path / str(step)
        authority = await make_manager(root, unlock_key)
        daemon = Daemon(root, authority, unlock_key)
        with power_cut_at(step) as failed:
            async with daemon.running():
                await daemon.become(Role.WORKER)
        daemon = Daemon(root, authority, unlock_key)
        async with daemon.running():
            if daemon.renewer.identity.role is Role.MANAGER:  # else it needs no leader
                await daemon.become(Role.WORKER)
        assert_is_worker(root)
        assert_log_is_set_aside(root, unlock_key)
        if not failed:
            break
    assert step > 10


@with_and_without_autolock
async def test_a_demotion_on_a_full_disk_is_finished_when_there_is_room(
    tmp_path, unlock_key, autojump_clock
):
    full = OSError(errno.ENOSPC, "No space left on device")
    for step in itertools.count():
        root = tmp_path / str(step)
        daemon = Daemon(root, await make_manager(root, unlock_key), unlock_key)
        async with daemon.running():
            with failing_from(step, full, "rename", "mkdir") as failed:
                await daemon.become(Role.WORKER)
            await trio.sleep(SETTLED)
        assert_is_worker(root)
        assert_log_is_set_aside(root, unlock_key)
        if not failed:
            break
    assert step > 10


@with_and_without_autolock
async def test_power_cut_during_a_raft_reset_loses_neither_log_nor_private_key(
    tmp_path, unlock_key, autojump_clock
):
    for step in itertools.count():
        root = tmp_path / str(step)
        authority = await make_manager(root, unlock_key)
        daemon = Daemon(root, authority, unlock_key)
        before = daemon.renewer.identity
        daemon.node_file.update(resetting=True)
        with power_cut_at(step) as failed:
            async with daemon.running():
                await trio.sleep(SETTLED)
        daemon = Daemon(root, authority, unlock_key)
        async with daemon.running():
            await trio.sleep(SETTLED)
            assert daemon.roles.manager.member.members() == []
        assert daemon.renewer.identity == before
        assert ("ENCRYPTED" in daemon.state.identity.node.read_text()) == bool(unlock_key)
        assert not daemon.state.load_node().resetting
        assert_log_is_set_aside(root, unlock_key)
        if not failed:
            break
    assert step > 10


async def test_a_manager_whose_state_differs_keeps_its_log_until_it_has_left_raft(
    tmp_path, autojump_clock
):
    """An empty disk must not vote in the manager's place. The intent survives a restart."""
    authority = await make_manager(tmp_path)
    daemon = Daemon(tmp_path, authority)
    daemon.has_leader = False
    async with daemon.running():
        daemon.roles.manager.differs = True
        await trio.sleep(SETTLED)
    assert daemon.state.logs_set_aside() == []
    daemon = Daemon(tmp_path, authority)
    async with daemon.running():
        await trio.sleep(SETTLED)
    assert daemon.requests == [LeaveRaftRequest, JoinRaftRequest]
    assert_log_is_set_aside(tmp_path)


async def test_a_manager_that_the_leader_no_longer_lists_joins_again(tmp_path, autojump_clock):
    """The manager was demoted and promoted again before it noticed."""
    daemon = Daemon(tmp_path, await make_manager(tmp_path))
    async with daemon.running():
        await trio.sleep(SETTLED)
        assert daemon.requests == []
        daemon.node_file.update(managers=(OTHER,))
        with trio.fail_after(SETTLED):
            await daemon.roles.manager_gone.wait()
        daemon.node_file.update(managers=(SELF, OTHER))
        await trio.sleep(SETTLED)
    assert daemon.requests == [LeaveRaftRequest, JoinRaftRequest]
    assert_log_is_set_aside(tmp_path)


async def test_manager_repeats_its_join_request_until_its_vote_is_committed(
    tmp_path, autojump_clock
):
    """The leader replicated the entry with the vote, and then lost it in a power cut."""
    daemon = Daemon(tmp_path, await make_manager(tmp_path))
    manager_is_confirmed = mock.Mock(return_value=False)
    with mock.patch.object(manager_module, "Manager") as create:
        create.side_effect = lambda *ident, **parts: stub_manager(
            *ident, has_committed_vote=manager_is_confirmed, **parts
        )
        async with daemon.running():
            await trio.sleep(SETTLED)
            assert set(daemon.requests) == {JoinRaftRequest}
            manager_is_confirmed.return_value = True
            await trio.sleep(0.5)  # a request of this very instant may be on its way
            daemon.requests.clear()
            await trio.sleep(SETTLED)
    assert daemon.requests == []


async def test_a_promoted_node_leaves_raft_first_in_case_it_was_a_voter_before(
    tmp_path, autojump_clock
):
    """The node's disk may be a copy from before an earlier promotion."""
    daemon = Daemon(tmp_path, await make_manager(tmp_path))
    daemon.node_file.last_leader.record(LeaderPosition(epoch="e1", index=9))
    async with daemon.running():
        await daemon.become(Role.WORKER)
        await daemon.become(Role.MANAGER)
        assert daemon.roles.manager.takes_part
    assert daemon.requests == [RenewRequest, RenewRequest, LeaveRaftRequest, JoinRaftRequest]


@pytest.mark.parametrize(("is_leader", "calls"), [(True, 3), (False, 1)])
async def test_only_a_leader_repeats_its_request_to_leave_until_a_successor_accepts_it(
    is_leader, calls, tmp_path, autojump_clock
):
    roles = Daemon(tmp_path, await make_manager(tmp_path)).roles
    roles.manager = mock.Mock(is_sole_voter=lambda: False, step_down=mock.AsyncMock())
    roles.manager.member.leadership.is_leader = is_leader
    call_any = mock.AsyncMock(side_effect=[Unavailable("no leader")] * 2 + [None])
    with mock.patch.object(roles._transport, "call_any", call_any), suppress(Unavailable):
        await roles.leave_raft()
    assert call_any.call_count == calls


@pytest.mark.parametrize(
    ("has_state", "reason"), [(True, "an older copy"), (False, manager_role._NO_STATE)]
)
async def test_a_manager_that_was_rolled_back_stays_stopped_with_its_log_after_a_restart(
    has_state, reason, tmp_path, autojump_clock
):
    authority = await make_manager(tmp_path)
    daemon = Daemon(tmp_path, authority)
    async with daemon.running():
        if has_state:
            view = mock.Mock(cluster=replace(CLUSTER, root_ca=authority), node=lambda _: None)
            daemon.roles.manager.replica = mock.Mock(view=view)
        daemon.roles.manager.failure = RolledBack("an older copy")
        await trio.sleep(SETTLED)
    daemon = Daemon(tmp_path, authority)
    async with daemon.running():
        await daemon.become(Role.MANAGER)
        assert (daemon.roles.manager, daemon.roles.halted) == (None, reason)
        assert StateDir(tmp_path).load_node().halted_without_state is not has_state
        Member(tmp_path).read()

        await daemon.become(Role.WORKER)
        await daemon.become(Role.MANAGER)
        assert daemon.roles.manager is not None
        assert daemon.roles.halted == ""
    assert_log_is_set_aside(tmp_path)


async def test_raft_log_on_a_separate_disk_is_copied_when_set_aside(tmp_path, autojump_clock):
    root, disk = tmp_path / "state", tmp_path / "disk"
    authority = await make_manager(root)
    (root / "raft").rename(disk)
    (root / "raft").symlink_to(disk)
    daemon = Daemon(root, authority)
    async with daemon.running():
        await daemon.become(Role.WORKER)
    shutil.rmtree(disk)
    assert_log_is_set_aside(root)


async def test_a_log_that_is_set_aside_replaces_no_earlier_one(tmp_path, autojump_clock):
    await make_manager(tmp_path)
    earlier = tmp_path / "set-aside" / "2" / "raft" / "log"  # an operator has deleted the first
    earlier.parent.mkdir(parents=True)
    earlier.write_bytes(b"precious")
    assert StateDir(tmp_path).set_raft_aside() == tmp_path / "set-aside" / "3"
    assert earlier.read_bytes() == b"precious"


async def test_a_promotion_is_reported_as_done_only_when_the_node_votes(tmp_path, autojump_clock):
    roles, rig = Daemon(tmp_path, await make_manager(tmp_path)).roles, Rig()
    roles.manager = rig
    await rig.init_cluster()
    await rig.node("w1")
    with pytest.raises(FailedPrecondition, match="another change came between"):
        await roles.wait_role("w1", Role.MANAGER)
    await rig.node("m2", role=Role.MANAGER)
    with pytest.raises(Unavailable, match="m2 has not become a manager"):
        await roles.wait_role("m2", Role.MANAGER)
    await rig.members.roles.add_voter("m2", "h:2")
    await roles.wait_role("m2", Role.MANAGER)


@pytest.mark.parametrize("viewer", ["m1", "m2"])
def test_a_manager_that_has_stopped_is_unreachable_though_its_agent_is_ready(viewer):
    manager = mock.Mock(node_id=viewer)
    manager.member.leadership.leader = "m1"
    manager.members.reachable.return_value = {"m1", "m2", "m3"}
    manager.member.members.return_value = [
        MemberStatus(id=name, voter=True, reachable=name != "m3", lag=0)
        for name in ("m1", "m2", "m3")
    ]
    manager.reachability.unreachable_address.return_value = ""
    health = manager_role.manager_health(manager)
    assert {name for name in health if health[name].reachable} == {"m1", "m2"}


async def test_promotion_waits_for_a_restart_after_an_upgrade(tmp_path, autojump_clock):
    authority = await make_manager(tmp_path)
    daemon = Daemon(tmp_path, authority)
    async with daemon.running():
        await daemon.become(Role.WORKER)
        with mock.patch.object(manager_role, "load_manager", side_effect=RestartNeeded("upgraded")):
            await daemon.become(Role.MANAGER)
        assert daemon.roles.manager is None
        assert not daemon.node_file.file.voted
    restarted = Daemon(tmp_path, authority)
    async with restarted.running():
        assert restarted.roles.manager is not None
