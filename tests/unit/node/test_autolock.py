"""A manager's files under the lock of its cluster, and a power cut after each write."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from swarmlet.consensus.core.snapshot import RaftSnapshot, SnapshotStore, encode_snapshot
from swarmlet.consensus.core.storage import reseal
from swarmlet.consensus.core.wal import LogPosition, RaftConfiguration, Wal
from swarmlet.consensus.disk import FileDisk
from swarmlet.errors import Damaged, NoQuorum
from swarmlet.manager.manager import Manager
from swarmlet.model.specs import ClusterSpec, EncryptionConfig, Role
from swarmlet.node.autolock import AutolockManager
from swarmlet.node.state_dir import StateDir
from swarmlet.runtime import durable
from swarmlet.security import ca
from swarmlet.security.identity import Identity
from swarmlet.security.keyring import WrongUnlockKey, unlock_key_for

from tests.fakes import identity

LOCKING = ClusterSpec(encryption_config=EncryptionConfig(auto_lock_managers=True))
OLD, NEW = unlock_key_for(LOCKING), unlock_key_for(LOCKING)
SUBJECT = ca.CertificateSubject("m1", Role.WORKER, "c1")
SNAPSHOT = RaftSnapshot(LogPosition(7, 2), RaftConfiguration(5, ("m1",)), [], b"the state")


class PowerCut(Exception):
    """Everything stops here."""


@contextmanager
def power_cut(*, after: int) -> Iterator[None]:
    """Let so many files be written, and no more."""
    write, left = durable.replace_file, iter(range(after))

    def replace_file(path: Path, data: bytes, **mode: int) -> None:
        if next(left, None) is None:
            raise PowerCut
        write(path, data, **mode)

    with mock.patch.object(durable, "replace_file", replace_file):
        yield


class Member:
    """A manager's files, opened with whichever of some unlock keys fits."""

    def __init__(self, root: Path, *unlock_keys: str) -> None:
        self.state = StateDir(root)
        keyring = self.state.keyring
        if self.state.locked_identity() is not None:
            self.opened_by = [key for key in unlock_keys if key and self._opens(root, key)]
            keyring.unlock(self.opened_by[0])
        else:
            self.opened_by = [""]
        found = self.state.load_identity()
        assert found is not None
        self.identity = found
        if keyring.previous_keys is not None:
            reseal(FileDisk(root / "raft"), old=keyring.previous_keys.raft, new=keyring.keys.raft)
        self.read()

    @staticmethod
    def _opens(root: Path, unlock_key: str) -> bool:
        try:
            StateDir(root).keyring.unlock(unlock_key)
        except WrongUnlockKey:
            return False
        return True

    def read(self) -> None:
        """Demand that log and snapshot are what they were."""
        disk, key = FileDisk(self.state.raft), self.state.keyring.keys.raft
        snapshot = SnapshotStore(disk, key).load()
        assert snapshot is not None
        assert snapshot.state == b"the state"
        assert Wal(disk, key).term == 3

    async def follow(self, unlock_key: str) -> None:
        """Take over the lock that the cluster has."""
        manager = mock.Mock(proposer=mock.Mock(barrier=mock.AsyncMock()))
        manager.replica.view.cluster.unlock_key = unlock_key
        await self.keeper(manager)._follow()

    def keeper(self, manager: Manager) -> AutolockManager:
        return AutolockManager(
            self.state.keyring,
            manager,
            seal=lambda: self.state.identity.save(self.identity),
            reseal=self._reseal,
            renew=self._renew,
        )

    async def _reseal(self, key: bytes) -> None:
        former = self.state.keyring.previous_keys
        assert former is not None
        reseal(FileDisk(self.state.raft), old=former.raft, new=key)

    async def _renew(self) -> None:
        self.state.identity.save(self.identity)


@pytest.fixture
def found(tmp_path):
    """Make the files of a manager, under a lock or not."""

    def make(name: str) -> Identity:
        root = tmp_path / name
        state = StateDir(root)
        state.prepare()
        loaded = identity.manager(root / "identity")[0].load()
        assert loaded is not None
        disk, key = FileDisk(state.raft), state.keyring.keys.raft
        SnapshotStore(disk, key).save(SNAPSHOT.mark, encode_snapshot(SNAPSHOT))
        wal = Wal(disk, key)
        wal.setCurrentTerm(3, "m1")
        job = wal.pending_write()
        assert job is not None
        job()
        return loaded

    return make


@pytest.mark.parametrize(
    ("before", "after"), [("", OLD), (OLD, NEW), (OLD, "")], ids=["locked", "rotated", "unlocked"]
)
async def test_a_power_cut_after_any_write_leaves_the_old_key_or_the_new_one(
    tmp_path, found, before, after
):
    """Everything opens with just one of them, and the change goes on from there."""
    opened_by = []
    for writes in range(99):
        root = tmp_path / str(writes)
        was = found(str(writes))
        await Member(root).follow(before)
        cut = False
        with power_cut(after=writes):
            try:
                await Member(root, before).follow(after)
            except PowerCut:
                cut = True

        again = Member(root, before, after)
        assert again.identity == was
        assert len(again.opened_by) == 1
        opened_by += again.opened_by
        await again.follow(after)
        assert again.state.keyring.previous_keys is None
        assert Member(root, after).opened_by == [after]
        if not cut:
            break
    assert opened_by == [before] + [after] * (len(opened_by) - 1)
    assert len(opened_by) > 6


async def test_nothing_that_lay_open_opens_a_locked_manager(tmp_path, found):
    """A copy of the keys from before autolock is worth nothing, nor is what is on the disk now."""
    was = found("m")
    root = tmp_path / "m"
    lay_open = StateDir(root).keyring.keys
    await Member(root).follow(OLD)
    for path in (path for path in root.rglob("*") if path.is_file()):
        raw = path.read_bytes()
        assert was.key.encode()[40:100] not in raw
        assert lay_open.raft not in raw
    with pytest.raises(Damaged):
        SnapshotStore(FileDisk(root / "raft"), lay_open.raft).load()
    with pytest.raises(Damaged):
        Wal(FileDisk(root / "raft"), lay_open.raft)
    with pytest.raises(Damaged, match="encrypted"):
        StateDir(root).load_identity()
    locked = StateDir(root).locked_identity()
    assert locked is not None
    assert (locked.node_id, locked.key) == ("m1", "")


async def test_a_worker_is_never_locked(tmp_path, found):
    """Nor is one whose demotion was cut off before the manager's keyring was removed."""
    found("m")
    member = Member(tmp_path / "m")
    await member.follow(NEW)
    pem = member.state.identity.node
    assert "ENCRYPTED" in pem.read_text()
    member.state.identity.save(msgspec.structs.replace(member.identity, role=Role.WORKER))
    assert "ENCRYPTED" not in pem.read_text()
    again = StateDir(tmp_path / "m")
    with mock.patch.object(ca, "subject_of_pem", return_value=SUBJECT):
        assert again.locked_identity() is None
        assert again.load_identity() is not None


async def test_a_replica_that_catches_up_does_not_bring_old_locks_back(tmp_path, found):
    """What it shows of the past is followed only if a quorum says that it is the present."""
    found("m")
    member = Member(tmp_path / "m")
    await member.follow(NEW)
    manager = mock.MagicMock()
    cluster = manager.replica.view.cluster
    cluster.unlock_key = OLD

    async def catch_up() -> None:
        cluster.unlock_key = NEW

    manager.proposer.barrier = catch_up
    await member.keeper(manager)._follow()
    assert member.state.keyring.unlock_key == NEW

    cluster.unlock_key = ""
    manager.proposer.barrier = mock.AsyncMock(side_effect=NoQuorum(reachable=1, needed=2))
    with pytest.raises(NoQuorum):
        await member.keeper(manager)._follow()
    assert Member(tmp_path / "m", NEW).opened_by == [NEW]
