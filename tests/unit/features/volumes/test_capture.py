"""A backup's pause waits for no repository and no network, and is not begun in vain."""

import json
import os
from contextlib import asynccontextmanager
from unittest import mock

import pytest
import trio
from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.engine.core import convert
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import capture, clones, files, quiesce
from swarmlet.model.volumes import requests as rpc
from swarmlet.runtime.clock import SECOND

from tests.needs import needs
from tests.unit.features.volumes.test_backups import node
from tests.unit.features.volumes.test_server import change, contents, fill, put

__all__ = ["node"]

pytestmark = needs("restic")


class Task:
    """A running task. It writes after each program that saves files, and just before a pause."""

    def __init__(self, node):
        self.node = node
        self.write = lambda: put(node.file, "one")
        self.last_write = lambda: put(node.file, "two")
        self.is_paused = False
        self.pauses = 0
        self.programs_in_pause = []
        self.summaries = []
        self._run = files.run

    @asynccontextmanager
    async def paused(self, _names, _seconds):
        self.last_write()
        self.pauses += 1
        self.is_paused = True
        try:
            yield 1
        finally:
            self.is_paused = False

    async def run(self, *argv, **options):
        if self.is_paused:
            self.programs_in_pause.append(argv[0])
        output = await self._run(*argv, **options)
        if argv[:2] == ("restic", "backup"):
            self.summaries.append(json.loads(output.splitlines()[-1]))
        if not self.is_paused and (argv[:2] == ("restic", "backup") or "--create" in argv):
            self.write()
        return output

    def leftovers(self):
        return list(self.node.engine.root.glob(f"{rpc.SNAPSHOTS}/.work/*"))


async def settle():
    await trio.sleep(2 * files.SETTLE_TIME / SECOND)


@pytest.fixture
async def task(node, monkeypatch):
    task = Task(node)
    node.engine.users = [{"Id": "c", "State": "running", "Mounts": []}]
    monkeypatch.setattr(convert, "task_id_of", lambda _: "task")
    monkeypatch.setattr(ContainerPauser, "paused", task.paused)
    monkeypatch.setattr(files, "run", task.run)
    put(node.file.with_name("cold"), "cold" * (1 << 20))
    await settle()
    return task


def leave_room(monkeypatch, size):
    monkeypatch.setattr(files, "free_space", mock.AsyncMock(return_value=files.RESERVE + size))


@needs("root", "rsync")
@pytest.mark.parametrize("place", ["repository", "1.tar"])
async def test_a_backup_has_the_files_as_of_the_pause_and_runs_no_program_during_it(
    node, task, place, tmp_path
):
    root = node.engine.folder()
    fill(root)
    await settle()
    expected = {}

    def write():
        put(root / "mode", "m")
        if task.pauses:
            put(root / "cold", "late")

    def last_write():
        change(root)  # it keeps sizes and mtimes, and swaps folders
        (root / "fifo").unlink()
        expected.update(contents(root))

    task.write, task.last_write = write, last_write
    reply = await node.back_up(repository=f"{tmp_path}/{place}")
    assert (task.pauses, task.programs_in_pause, task.leftovers()) == (1, [], [])
    assert reply.pause > 0
    assert contents((await node.fetch(repository=f"{tmp_path}/{place}"))[0]["data"]) == expected


async def test_a_volume_that_is_larger_than_the_free_space_is_backed_up(node, task, monkeypatch):
    with monkeypatch.context() as patch:
        leave_room(patch, 1 << 20)
        await node.back_up()
    restored = (await node.fetch())[0]["data"]
    assert (restored / "file").read_text() == "two"
    assert (restored / "cold").read_text() == "cold" * (1 << 20)


async def test_the_backup_of_a_volume_that_nothing_writes_needs_no_pause_and_no_free_space(
    node, task, monkeypatch
):
    task.write = lambda: None
    leave_room(monkeypatch, -files.RESERVE)
    assert ((await node.back_up()).pause, task.pauses) == (0, 0)


async def test_a_write_during_the_second_pass_of_a_quiet_volume_leads_to_a_pause(node, task):
    def write():
        if len(task.summaries) == 2:
            node.file.with_name("cold").unlink()

    task.write = write
    await node.back_up()
    assert (task.pauses, await node.restored()) == (1, "two")


async def test_the_next_backup_does_not_read_the_files_that_have_not_changed(node, task):
    await node.back_up()
    task.summaries.clear()
    await node.back_up()
    assert [summary["files_unmodified"] for summary in task.summaries] == [1, 1, 1]
    assert len(list((node.repository / "snapshots").iterdir())) == 3  # with one first pass


async def test_a_backup_fails_if_restic_has_read_the_empty_stand_in_for_an_unchanged_file(
    node, task
):
    def touch_placeholder():
        (placeholder,) = node.engine.root.glob(f"{rpc.SNAPSHOTS}/.work/*/data/_data/cold")
        os.utime(placeholder, ns=(2, 2))

    task.last_write = touch_placeholder
    with pytest.raises(FailedPrecondition, match="0 files from its first pass instead of 1"):
        await node.back_up()
    assert (await node.listed(), task.leftovers()) == ([], [])


async def test_tasks_are_not_paused_while_restic_runs_even_if_cloning_the_volume_has_failed(
    node, task, monkeypatch
):
    monkeypatch.setattr(quiesce, "has_reflinks", lambda _: True)
    monkeypatch.setattr(clones.FolderCloner, "prepare", lambda _: None)
    monkeypatch.setattr(clones.FolderCloner, "finish", mock.Mock(side_effect=OSError))
    await node.back_up()
    assert (task.programs_in_pause, await node.restored()) == ([], "two")


@pytest.mark.parametrize("lack", ["bytes", "inodes"])
async def test_no_task_is_paused_without_room_for_the_changes(node, task, lack, monkeypatch):
    if lack == "bytes":
        task.write = node.file.with_name("cold").touch
        leave_room(monkeypatch, 1 << 20)
    else:
        monkeypatch.setattr(os, "statvfs", lambda _: mock.Mock(f_files=9, f_favail=1))
        leave_room(monkeypatch, 1 << 30)
    with pytest.raises(FailedPrecondition, match=r"free.* and needs.*were not paused"):
        await node.back_up()
    assert task.pauses == 0


@pytest.mark.parametrize(("place", "room"), [("repository", 30), ("1.tar", 30), ("1.tar", 20)])
async def test_no_task_is_paused_for_a_backup_that_would_exceed_the_limit(
    node, task, place, room, tmp_path, monkeypatch
):
    leave_room(monkeypatch, 1 << room)
    common = node._common(repository=f"{tmp_path}/{place}")
    with pytest.raises(FailedPrecondition, match="a pause would take about"):
        await node.server.handle(rpc.BackUpVolumes(container="", max_pause=1e-9, **common))
    assert (task.pauses, task.leftovers()) == (0, [])


async def test_without_room_for_a_copy_tar_runs_in_a_pause_only_for_a_local_disk(
    node, task, tmp_path, monkeypatch
):
    leave_room(monkeypatch, 1 << 20)
    await node.back_up(repository=f"{tmp_path}/1.tar")
    assert (task.pauses, task.programs_in_pause) == (1, ["tar"])
    monkeypatch.setattr(capture, "_LOCAL", frozenset())
    with pytest.raises(FailedPrecondition, match="must not wait for the network"):
        await node.back_up(repository=f"{tmp_path}/2.tar")
    assert (task.pauses, list(tmp_path.glob("2.tar*"))) == (1, [])


async def test_a_clone_is_not_backed_up_if_cp_has_left_out_a_link(node, task, monkeypatch):
    """The cp of the Rust coreutils does that, and reports success."""

    async def run_without_links(*argv, **options):
        output = await task.run(*argv, **options)
        if "--attributes-only" in argv:
            (argv[-1] / "link").unlink()
        return output

    def copy(clone, _request, source):
        os.sendfile(clone, source, 0, os.fstat(source).st_size)

    node.file.with_name("link").symlink_to("somewhere")
    monkeypatch.setattr(quiesce, "has_reflinks", lambda _: True)
    monkeypatch.setattr(clones.FolderCloner, "prepare", lambda _: None)
    monkeypatch.setattr(clones, "fcntl", mock.Mock(ioctl=copy))
    monkeypatch.setattr(files, "run", run_without_links)
    await node.back_up()
    assert ((await node.fetch())[0]["data"] / "link").is_symlink()
