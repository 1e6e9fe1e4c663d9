"""Clones of volumes, on file systems that have reflinks."""

import os
import subprocess
from contextlib import nullcontext
from random import Random
from unittest import mock

import pytest
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.features.volumes.node import clones, files, quiesce
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import requests as rpc
from swarmlet.runtime.system_calls import memfd_create

from tests.needs import needs
from tests.unit.features.volumes.test_backups import Node
from tests.unit.features.volumes.test_server import FolderEngine, change, contents, fill, put

BLOCK = 4096


@pytest.fixture(
    params=[pytest.param(name, marks=needs("root", f"mkfs.{name}")) for name in ("xfs", "btrfs")]
)
def disk(request, tmp_path):
    mkfs = f"mkfs.{request.param}"
    image, disk = tmp_path / "image", tmp_path / "disk"
    disk.mkdir()
    image.touch()
    os.truncate(image, 1 << 30)
    subprocess.run([mkfs, "-q", image], check=True, capture_output=True)
    if subprocess.run(["mount", "-o", "loop", image, disk], check=False).returncode:
        pytest.skip(f"needs a kernel that mounts {request.param}")
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


async def test_with_reflinks_tasks_resume_before_the_backup_reads_the_files(disk):
    node, run = Node(disk), files.run
    await node.engine.create_volume("data", {})
    put(node.file, "one")

    async def write_meanwhile(*argv, **options):
        if "--create" in argv:
            assert not node.server._agent.pauser.between_pauses().locked()
            put(node.file, "two")
        return await run(*argv, **options)

    with mock.patch.object(files, "run", write_meanwhile):
        await node.back_up(repository=f"{disk}/1.tar")
    folders, _ = await node.fetch(repository=f"{disk}/1.tar")
    assert ((folders["data"] / "file").read_text(), node.file.read_text()) == ("one", "two")
    assert not list((node.engine.root / rpc.SNAPSHOTS / ".work").iterdir())


def scribble(path, rng, count):
    """Write, punch holes, and change the size, as a database may."""
    with path.open("r+b") as file:
        for _ in range(count):
            os.pwrite(
                file.fileno(), rng.randbytes(rng.choice((9, BLOCK, 9000))), rng.randrange(4 << 20)
            )
        file.truncate(rng.randrange(3 << 20, 5 << 20))
    hole = ("--offset", str(rng.randrange(3 << 20)), "--length", "70000")
    subprocess.run(
        ["fallocate", rng.choice(("--punch-hole", "--zero-range")), *hole, path], check=True
    )


@pytest.mark.parametrize("seed", range(3))
async def test_a_clone_includes_the_writes_made_between_its_first_pass_and_the_pause(
    disk, seed, monkeypatch
):
    monkeypatch.setattr(clones, "MANY_EXTENTS", 4)
    monkeypatch.setattr(clones, "_BATCH", 16)
    engine, rng = FolderEngine(disk), Random(seed)
    await engine.create_volume("data", {})
    put((root := engine.folder()) / "file", "one")
    fill(root)
    for name in ("db", "renamed", "removed"):
        (root / name).touch()
        scribble(root / name, rng, 300)
    (root / "db link").hardlink_to(root / "db")

    def last_writes(*_):
        assert len(list(disk.glob(f"{rpc.SNAPSHOTS}/.work/*/.data/*"))) == 3
        change(root)
        (root / "renamed").rename(root / "x/other")
        (root / "removed").unlink()
        scribble(root / "db", rng, 30)
        return nullcontext()

    storage = VolumeStorage(engine, VolumeLedger(disk / "volumes.json"))
    volumes = quiesce.VolumeQuiescer(storage, mock.Mock(paused=last_writes))
    async with volumes.quiesce(["data"], 9, purpose="copy", clone=True) as quiesced:
        clone = quiesced.folders["data"]
        assert clone != root
        assert contents(clone) == contents(root)
        assert (clone / "db").stat().st_mtime_ns == (root / "db").stat().st_mtime_ns


async def test_hard_links_are_cloned_as_separate_files_so_that_an_old_cp_keeps_their_data(disk):
    (source := disk / "source").mkdir()
    (source / "a").write_text("data")
    (source / "b").hardlink_to(source / "a")
    await files.in_own_thread(lambda: clones.FolderCloner(source, disk / "x").finish(disk / "c"))
    assert [(p.read_text(), p.stat().st_nlink) for p in (disk / "c").iterdir()] == [("data", 1)] * 2


def test_only_ranges_whose_blocks_differ_are_cloned_again():
    source = [(0, 10, 100), (10, 12, 900), (12, 30, 112), (40, 50, 300)]
    clone = [(0, 20, 100), (20, 25, 120), (25, 45, 700)]
    assert list(clones.differences(iter(source), iter(clone), 48)) == [(10, 12), (25, 48)]


def test_a_file_whose_extents_cannot_be_read_does_not_pass_for_one_without_data():
    with os.fdopen(memfd_create("without extents"), "wb", buffering=0) as file:
        file.write(b"data")
        with pytest.raises(OSError, match="the extents of a file cannot be read"):
            list(clones._extents(file.fileno()))
