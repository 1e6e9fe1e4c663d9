"""Autolock of a manager's files, with a power cut after each write."""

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
    """Simulates a power cut."""


@contextmanager
def power_cut(*, after: int) -> Iterator[None]:
    """Raise PowerCut at the first file write after ``after`` successful ones."""
    write, left = durable.replace_file, iter(range(after))

    def replace_file(path: Path, data: bytes, **mode: int) -> None:
        if next(left, None) is None:
            raise PowerCut
        write(path, data, **mode)

    with mock.patch.object(durable, "replace_file", replace_file):
        yield


class Member:
    """A manager's files, opened with whichever of the given unlock keys fits."""

    def __init__(self, root: Path, *unlock_keys: str) -> None:
        self.state = StateDir(root)
        keyring = self.state.keyring
        if self.state.locked_identity() is not None:
            self.opened_by = [key for key in unlock_keys if key and self._opens(root, key)]
            keyring.unlock(self.opened_by[0])
        else:
            self.opened_by = [""]
        loaded = self.state.load_identity()
        assert loaded is not None
        self.identity = loaded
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
        """Assert that the Raft log and snapshot can be decrypted and are unchanged."""
        disk, key = FileDisk(self.state.raft), self.state.keyring.keys.raft
        snapshot = SnapshotStore(disk, key).load()
        assert snapshot is not None
        assert snapshot.state == b"the state"
        assert Wal(disk, key).term == 3

    async def follow(self, unlock_key: str) -> None:
        """Rotate the keyring to the cluster's unlock key."""
        manager = mock.Mock(proposer=mock.Mock(barrier=mock.AsyncMock()))
        manager.replica.view.cluster.unlock_key = unlock_key
        await self.autolock(manager)._follow()

    def autolock(self, manager: Manager) -> AutolockManager:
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
def make_manager(tmp_path):
    """A factory that writes the files of an unlocked manager."""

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
async def test_power_cut_during_key_rotation_leaves_exactly_one_working_unlock_key(
    tmp_path, make_manager, before, after
):
    """The rotation then finishes after the restart."""
    opened_by = []
    for writes in range(99):
        root = tmp_path / str(writes)
        original = make_manager(str(writes))
        await Member(root).follow(before)
        cut = False
        with power_cut(after=writes):
            try:
                await Member(root, before).follow(after)
            except PowerCut:
                cut = True

        again = Member(root, before, after)
        assert again.identity == original
        assert len(again.opened_by) == 1
        opened_by += again.opened_by
        await again.follow(after)
        assert again.state.keyring.previous_keys is None
        assert Member(root, after).opened_by == [after]
        if not cut:
            break
    assert opened_by == [before] + [after] * (len(opened_by) - 1)
    assert len(opened_by) > 6


async def test_keys_from_before_autolock_cannot_decrypt_a_locked_manager(tmp_path, make_manager):
    """No file on the disk contains the keys from before autolock."""
    original = make_manager("m")
    root = tmp_path / "m"
    plain_keys = StateDir(root).keyring.keys
    await Member(root).follow(OLD)
    for path in (path for path in root.rglob("*") if path.is_file()):
        raw = path.read_bytes()
        assert original.key.encode()[40:100] not in raw
        assert plain_keys.raft not in raw
    with pytest.raises(Damaged):
        SnapshotStore(FileDisk(root / "raft"), plain_keys.raft).load()
    with pytest.raises(Damaged):
        Wal(FileDisk(root / "raft"), plain_keys.raft)
    with pytest.raises(Damaged, match="encrypted"):
        StateDir(root).load_identity()
    locked = StateDir(root).locked_identity()
    assert locked is not None
    assert (locked.node_id, locked.key) == ("m1", "")


async def test_a_worker_is_never_locked(tmp_path, make_manager):
    """That includes a demoted manager whose keyring was not removed yet."""
    make_manager("m")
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


async def test_lagging_replica_does_not_restore_an_old_unlock_key(tmp_path, make_manager):
    """A different unlock key is applied only after a quorum confirms the replica."""
    make_manager("m")
    member = Member(tmp_path / "m")
    await member.follow(NEW)
    manager = mock.MagicMock()
    cluster = manager.replica.view.cluster
    cluster.unlock_key = OLD

    async def catch_up() -> None:
        cluster.unlock_key = NEW

    manager.proposer.barrier = catch_up
    await member.autolock(manager)._follow()
    assert member.state.keyring.unlock_key == NEW

    cluster.unlock_key = ""
    manager.proposer.barrier = mock.AsyncMock(side_effect=NoQuorum(reachable=1, needed=2))
    with pytest.raises(NoQuorum):
        await member.autolock(manager)._follow()
    assert Member(tmp_path / "m", NEW).opened_by == [NEW]
