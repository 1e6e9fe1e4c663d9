"""The local copy that a backup reads in place of a volume."""

import errno
import os
import shutil
from functools import partial
from random import Random
from unittest import mock

import pytest
from swarmlet.features.volumes.node import files, stage

from tests.needs import needs
from tests.unit.features.volumes.test_server import change, contents, fill, put

pytestmark = needs("root")  # it sets file owners


@pytest.fixture
def copy(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "SETTLE_TIME", -1)
    put(tmp_path / "volume/file", "one")
    return stage.Stage(tmp_path / "volume", tmp_path / "copy")


async def settle(copy):
    """The signatures of the source, which any later write changes."""
    settled = (await files.scan(copy.source)).settled
    newest = max(path.lstat().st_ctime_ns for path in copy.source.rglob("*"))
    probe = copy.source.with_name("probe")
    probe.touch()
    while probe.stat().st_ctime_ns <= newest:
        probe.touch()
    return settled


async def update(copy):
    await files.in_own_thread(partial(copy.update, await settle(copy)))


async def add_placeholders(copy):
    await files.in_own_thread(partial(copy.add_placeholders, await settle(copy)))


def mtimes(root):
    return {path.relative_to(root): path.lstat().st_mtime_ns for path in [root, *root.rglob("*")]}


async def test_a_staging_copy_has_the_links_owners_attributes_and_times_of_its_volume(copy):
    fill(copy.source)
    await update(copy)
    change(copy.source)
    os.removexattr(copy.source / "file", "user.note")
    await files.in_own_thread(copy.finish)
    assert contents(copy.target) == contents(copy.source)
    assert mtimes(copy.target) == mtimes(copy.source)
    assert (copy.target / "sparse").stat().st_blocks == 0


async def test_only_changed_files_take_disk_space_in_a_staging_copy(copy):
    (copy.source / "cold").write_bytes(b"x" * (1 << 20))
    await add_placeholders(copy)
    put(copy.source / "file", "two")
    await files.in_own_thread(copy.finish)
    cold = (copy.target / "cold").stat()
    assert (cold.st_size, cold.st_blocks) == (1 << 20, 0)
    assert (copy.target / "file").read_text() == "two"
    assert await files.in_own_thread(copy.count_placeholders) == 1


async def test_a_staging_copy_has_empty_stand_ins_for_saved_files_and_real_copies_of_new_ones(copy):
    put(copy.source / "new", "two")
    put(copy.source / "log/ignored", "three")
    saved = {b"./file": stage.SavedFile(5000, 7), b"./removed": stage.SavedFile(1, 1)}
    await files.in_own_thread(partial(copy.mirror_saved, saved, lambda p: p.startswith(b"./log/")))
    placeholder = (copy.target / "file").stat()
    assert (placeholder.st_size, placeholder.st_mtime_ns, placeholder.st_blocks) == (5000, 7, 0)
    assert sorted(path.name for path in copy.target.rglob("*")) == ["file", "log", "new"]
    assert (copy.target / "new").read_text() == "two"
    assert await files.in_own_thread(copy.count_placeholders) == 1


async def test_the_final_update_writes_only_the_changed_blocks_including_those_that_became_holes(
    copy,
):
    size = 16 * stage._BLOCK
    (large := copy.source / "large").write_bytes(b"x" * size)
    await update(copy)
    os.truncate(large, size - stage._BLOCK)
    os.truncate(large, size)
    with mock.patch.object(os, "pwrite", wraps=os.pwrite) as pwrite:
        await files.in_own_thread(copy.finish)
    assert (pwrite.call_count, (copy.target / "large").read_bytes()) == (1, large.read_bytes())


async def test_a_hard_linked_placeholder_gets_its_content_after_its_folder_is_renamed(copy):
    (copy.source / "a").mkdir()
    (copy.source / "a/link").hardlink_to(copy.source / "file")
    await add_placeholders(copy)
    (copy.source / "a").rename(copy.source / "b")
    await files.in_own_thread(copy.finish)
    assert contents(copy.target) == contents(copy.source)
    assert await files.in_own_thread(copy.count_placeholders) == 0


async def test_a_folder_replaced_by_a_symlink_causes_no_deletion_outside_the_staging_copy(
    copy, tmp_path
):
    put(tmp_path / "outside/inner", "kept")
    put(copy.source / "folder/inner", "x")
    await update(copy)
    shutil.rmtree(copy.source / "folder")
    (copy.source / "folder").symlink_to(tmp_path / "outside")
    await files.in_own_thread(copy.finish)
    assert (tmp_path / "outside/inner").read_text() == "kept"


async def test_a_file_that_cannot_be_copied_fails_only_the_final_pass_of_a_staging_copy(copy):
    with mock.patch.object(stage, "_copy_content", side_effect=FileNotFoundError(2, "gone")):
        await update(copy)
        with pytest.raises(FileNotFoundError):
            await files.in_own_thread(copy.finish)


@pytest.mark.parametrize("seed", range(10))
async def test_a_staging_copy_equals_its_volume_after_random_changes(copy, seed):
    rng = Random(seed)

    def any_path():
        return copy.source.joinpath(*rng.choices("abc", k=rng.randint(1, 2)))

    steps = (
        lambda: any_path().write_text(rng.choice("xyz") * rng.randint(0, 2)),
        lambda: any_path().mkdir(),
        lambda: any_path().rename(any_path()),
        lambda: any_path().hardlink_to(any_path()),
        lambda: any_path().symlink_to("/nowhere/at/all"),
        lambda: any_path().unlink(),
        lambda: shutil.rmtree(any_path()),
    )
    for _ in range(15):
        for step in rng.choices(steps, k=20):
            try:
                step()
            except OSError:
                continue
        await update(copy)
        assert contents(copy.target) == contents(copy.source)
        assert mtimes(copy.target) == mtimes(copy.source)


@pytest.mark.parametrize("call", ["lseek", "listxattr"])
async def test_a_read_error_is_not_taken_for_a_hole_or_for_a_lack_of_attributes(copy, call):
    with (
        mock.patch.object(os, call, side_effect=OSError(errno.EIO, "Input/output error")),
        pytest.raises(OSError, match="Input/output error"),
    ):
        await files.in_own_thread(copy.finish)


async def test_a_file_that_is_swapped_after_its_listing_is_not_copied_in_its_place(copy, tmp_path):
    put(tmp_path / "other", "two")
    mknod = os.mknod

    def swap_and_create(*arguments):
        (tmp_path / "other").replace(copy.source / "file")
        mknod(*arguments)

    with (
        mock.patch.object(os, "mknod", swap_and_create),
        pytest.raises(FileNotFoundError, match="it was replaced"),
    ):
        await files.in_own_thread(copy.finish)
    assert (copy.target / "file").read_text() == ""
