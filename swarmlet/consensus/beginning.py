"""The files of a member that begins with a state of before: it is the only one, and has no past.

Whoever starts on them goes on at that state's index, so that versions of objects never go back.
"""

from contextlib import closing
from pathlib import Path

from swarmlet.consensus.disk import FileDisk
from swarmlet.consensus.snapshot import RaftSnapshot, SnapshotStore, encode_snapshot
from swarmlet.consensus.wal import LogPosition, RaftConfiguration, Wal


def bootstrap_from_state(
    state: bytes, index: int, *, member: str, directory: Path, key: bytes
) -> None:
    """Write a snapshot, and the log that stands on it. Blocks. Raises DiskFailed."""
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
