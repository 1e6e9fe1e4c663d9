"""The repository of states and images, with real restic."""

import tempfile
from pathlib import Path

import pytest
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.features.cluster_backups.repository import ClusterRepository
from swarmlet.features.volumes.node import files
from swarmlet.model.cluster_backups import layout
from swarmlet.runtime import clock
from swarmlet.runtime.polling import poll_until

from tests.fakes.restic import create_repository
from tests.needs import needs

pytestmark = needs("restic")

MANIFEST = layout.BackupManifest(cluster_id="c1", version="0.5.0", taken="2026-03-01T03:00:00Z")


@pytest.fixture
def repository(tmp_path):
    create_repository(tmp_path / "place/cluster", "words")
    (tmp_path / "blobs").mkdir()
    for name in ("sha256:a", "sha256:b"):
        (tmp_path / "blobs" / name).write_text(name)
    return ClusterRepository(str(tmp_path / "place"), b"RESTIC_PASSWORD=words", tmp_path / "cache")


async def save(repository, state, images=None, after=0):
    with tempfile.TemporaryDirectory() as work:
        return await repository.save_state(
            state, MANIFEST, images or {}, work=Path(work), after=after
        )


async def test_a_saved_cluster_state_is_read_back_with_its_manifest_and_its_image(
    repository, tmp_path
):
    image = await repository.save_image("app@x", tmp_path / "blobs", ["sha256:a", "sha256:b"])
    ident = await save(repository, b"state", {"key": image})
    (saved,) = await repository.states()
    assert (saved.id, saved.cluster_id, saved.images) == (ident, "c1", {"key": image})
    assert await repository._read(ident, layout.MANIFEST_FILE) == layout.encode_manifest(MANIFEST)
    assert await repository.read_state(ident) == b"state"
    (tmp_path / "out").mkdir()
    await repository.restore_image(image, tmp_path / "out", skip=["sha256:a"])
    assert {p.name: p.read_text() for p in (tmp_path / "out").iterdir()} == {"sha256:b": "sha256:b"}


async def test_a_state_that_is_not_read_back_as_it_was_saved_does_not_become_the_latest(
    repository, monkeypatch
):
    run = files.run

    async def cut_short(*argv, **options):
        output = await run(*argv, **options)
        return output[:-1] if argv[1] == "dump" else output

    monkeypatch.setattr(files, "run", cut_short)
    with pytest.raises(FailedPrecondition, match="returns another state"):
        await save(repository, b"state")
    assert not await repository.states()


async def test_an_image_that_lacks_a_blob_is_not_saved(repository, tmp_path):
    with pytest.raises(FailedPrecondition, match="could not read all files"):
        await repository.save_image("app@x", tmp_path / "blobs", ["sha256:a", "sha256:gone"])


async def test_an_images_backup_is_removed_with_the_last_state_backup_that_needs_it(
    repository, tmp_path
):
    old = await repository.save_image("app@1", tmp_path / "blobs", ["sha256:a"])
    both = await repository.save_image("app@2", tmp_path / "blobs", ["sha256:b"])
    first = await save(repository, b"1", {"old": old, "both": both})
    # A clock that was wrong must not make an earlier state the latest.
    second = await save(repository, b"2", {"both": both}, after=clock.wall_clock() + 10**14)
    third = await save(repository, b"3", after=(await repository.states())[-1].taken_at)
    await repository.forget_states([first])
    assert [state.id for state in await repository.states()] == [second, third]
    assert {s.id for s in await repository.snapshots()} == {both, second, third}


async def test_a_cancelled_removal_of_backups_leaves_no_lock_in_the_repository(
    repository, tmp_path
):
    first = await save(repository, b"1")
    locks = tmp_path / "place/cluster/locks"

    async def forget():
        await repository.forget_states([first])
        nursery.cancel_scope.cancel()  # a stalled machine has missed the lock

    async with trio.open_nursery() as nursery:
        nursery.start_soon(forget)
        await poll_until(lambda: any(len(p.name) == 64 for p in locks.iterdir()), period=0.01)
        nursery.cancel_scope.cancel()
    assert not list(locks.iterdir())
