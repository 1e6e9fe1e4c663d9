"""The chaos test's disk-full fault fills only the small disks that the test mounted."""

import pytest
from swarmlet.playground import machine

from tests.e2e.chaos import disks


@pytest.fixture
def disk(capable, tmp_path):
    disks.mount(tmp_path, size=1 << 20)
    yield tmp_path
    machine.run(["umount", "-l", str(tmp_path)])


def test_writes_to_a_filled_disk_fail(disk):
    disks.fill(disk)
    with pytest.raises(OSError, match="No space left"):
        (disk / "more").write_text("x")


def test_a_folder_that_is_no_mount_point_is_not_filled(disk):
    folder = disk / "folder"
    folder.mkdir()
    with pytest.raises(AssertionError, match="no disk of this run"):
        disks.fill(folder)
    assert not list(folder.iterdir())
