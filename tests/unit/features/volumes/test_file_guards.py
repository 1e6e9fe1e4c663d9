"""Work on a volume's files stays inside the volume, and does not fill the disk."""

import os
from unittest import mock

import pytest
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import clones, files


@pytest.fixture
def volume(tmp_path):
    """An empty volume, with the file ``outside/file`` beside it."""
    for name in ("volume", "outside"):
        (tmp_path / name).mkdir()
    (tmp_path / "outside/file").write_text("not the volume's")
    return tmp_path / "volume"


async def clone(volume):
    cloner = clones.FolderCloner(volume, volume.with_name("scratch"))
    await files.in_own_thread(lambda: cloner.finish(volume.with_name("clone")))


@pytest.fixture
def reflinks(monkeypatch):
    """Replace reflinks with copies, which any file system can make."""
    fcntl = mock.Mock(ioctl=lambda target, _, source: os.write(target, os.read(source, 100)))
    monkeypatch.setattr(clones, "fcntl", fcntl)


async def test_a_scan_does_not_follow_a_link_out_of_the_volume(volume):
    (volume / "link").symlink_to("../outside")
    assert (await files.scan(volume)).changed == [b"./link"]


async def test_renewing_ctimes_creates_no_file_and_follows_no_link(volume):
    outside = volume.with_name("outside") / "file"
    os.utime(outside, ns=(1, 1))
    (volume / "link").symlink_to(outside)
    await files.renew_ctimes(volume, [b"./link", b"./deleted"])
    assert (outside.stat().st_atime_ns, (volume / "deleted").exists()) == (1, False)


async def test_only_plain_files_that_are_not_executable_are_made_sparse(volume, monkeypatch):
    (volume / "link").symlink_to("../outside/file")
    (volume / "table").touch(0o600)
    (volume / "program").touch(0o700)
    monkeypatch.setattr(files, "run", run := mock.AsyncMock())
    await files.dig_holes(volume, 0)
    assert [call.args[-1].name for call in run.call_args_list] == ["table"]


async def test_a_clone_reads_only_regular_files(volume, reflinks):
    (volume / "file").write_text("data")
    (volume / "link").symlink_to("../outside/file")
    os.mkfifo(volume / "fifo")
    await clone(volume)
    assert {p.name: p.read_text() for p in volume.with_name("clone").iterdir()} == {"file": "data"}


async def test_a_clone_fails_if_a_file_becomes_a_link_after_it_was_listed(
    volume, reflinks, monkeypatch
):
    def list_and_replace(root):
        entries = list(files.walk(root))
        (volume / "file").unlink()
        (volume / "file").symlink_to("../outside/file")
        return entries

    (volume / "file").touch()
    monkeypatch.setattr(clones, "walk", list_and_replace)
    with pytest.raises(OSError, match="symbolic links"):
        await clone(volume)


async def test_a_file_system_that_refuses_a_clone_has_no_reflinks(volume, monkeypatch):
    monkeypatch.setattr(clones, "fcntl", mock.Mock(**{"ioctl.side_effect": OSError}))
    assert not clones.has_reflinks(volume)


async def test_nothing_is_written_to_a_disk_that_is_already_below_its_reserve(volume, monkeypatch):
    monkeypatch.setattr(files, "RESERVE", 1 << 60)

    async def write():
        async with files.keeping_reserve(volume):
            (volume / "file").touch()
            await trio.sleep_forever()

    with pytest.raises(FailedPrecondition, match="it would leave less than"):
        await write()
    assert not (volume / "file").exists()


async def test_a_program_that_fails_raises_its_status_and_error_output():
    command = ("sh", "-c", "echo broken >&2; exit 3")
    await files.run(*command, allowed=[3])
    with pytest.raises(files.ProgramFailed, match="status 3: broken"):
        await files.run(*command, allowed=[1])


def test_a_missing_program_is_reported_by_name(volume, monkeypatch):
    monkeypatch.setenv("PATH", str(volume))
    with pytest.raises(FailedPrecondition, match="restic is not installed"):
        files.require_program("restic")
