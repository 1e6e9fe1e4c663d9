"""Operations on all files of a member: create them from a saved state, or seal them anew.

A member that is created from a saved state is the only one and has no log. It continues at that
state's index, so that versions of objects never go back.
"""

from contextlib import closing
from pathlib import Path

from swarmlet.consensus.core.segments import is_segment, reseal_segment
from swarmlet.consensus.core.snapshot import (
    RaftSnapshot,
    SnapshotStore,
    encode_snapshot,
    reseal_snapshot,
)
from swarmlet.consensus.core.wal import LogPosition, RaftConfiguration, Wal
from swarmlet.consensus.disk import Disk, FileDisk
from swarmlet.errors import Damaged

# --- bootstrap ----------------------------------------------------------------------------------


def bootstrap_from_state(
    state: bytes, index: int, *, member: str, directory: Path, key: bytes
) -> None:
    """Write a snapshot of ``state`` and an empty log after it. Blocks. Raises DiskFailed."""
    mark = LogPosition(index, 0)
    snapshot = RaftSnapshot(mark, RaftConfiguration(index, (member,)), [], state)
    with closing(FileDisk(directory)) as disk:
        SnapshotStore(disk, key).save(mark, encode_snapshot(snapshot))
        wal = Wal(disk, key)
        wal.anchor(mark)
        wal.committed = index
        job = wal.pending_write()
        assert job is not None, "a log begins with a segment"
        job()


# --- key rotation -------------------------------------------------------------------------------
# Each file is replaced atomically, so an interruption leaves some with the old key and some with
# the new one, and a second run finishes the work. A file that the old key does not open has the new
# key, or is damaged, which its reader will report.


def reseal(disk: Disk, *, old: bytes, new: bytes) -> None:
    """Re-encrypt all Raft files from key ``old`` to key ``new``. Blocks. Raises DiskFailed."""
    for name in disk.names():
        raw = disk.read(name)
        try:
            if is_segment(name):
                sealed = reseal_segment(name, raw, old=old, new=new)
            else:
                sealed = reseal_snapshot(raw, old=old, new=new)
        except Damaged:
            continue
        disk.replace(name, sealed)
