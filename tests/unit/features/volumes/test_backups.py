"""A node's backups and restores, with real files and restic."""

import mmap
import os
import shutil
import socket
import time
from itertools import count
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.volumes import stamps
from swarmlet.engine.core.volumes import hidden_data_warnings
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import VerifyBackup, VolumeOutdated
from swarmlet.features.volumes.node import expiry, files, quiesce, restic, storage
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.retention import Retention
from swarmlet.runtime.clock import SECOND, wall_clock

from tests.needs import needs
from tests.unit.features.volumes.test_server import FolderEngine, put, server_of


class Node:
    """A node with the volume ``data``, and the backup record that the cluster would store."""

    def __init__(self, root):
        self.engine, self.repository = FolderEngine(root / "node"), root / "repository"
        self.server = server_of(self.engine, try_service=self._try_service)
        self.file = self.engine.folder() / "file"
        self.last = None
        self.new_since = {}
        self._attempts = count(1)

    async def _try_service(self, _request, volumes):
        return (self.engine.folder(volumes["data"]) / "file").read_text()

    def _common(self, names=("data",), secret=b"RESTIC_PASSWORD=x", **spec):
        backup = BackupSpec(**{"repository": str(self.repository), **spec})
        return {"names": names, "attempt": next(self._attempts), "backup": backup, "secret": secret}

    async def back_up(self, *, stamp=0, verified_id="", is_scheduled=False, **spec):
        stored = {"last": self.last, "inherits": False, "stamp": stamp, "verified_id": verified_id}
        stored |= {"is_scheduled": is_scheduled, "new_since": self.new_since}
        stored |= {"is_first": self.last is None}
        request = rpc.BackUpVolumes(container="", max_pause=60, **stored, **self._common(**spec))
        reply = await self.server.handle(request)
        self.last = reply.record
        return reply

    async def fetch(self, **spec):
        """Returns the folder of each volume's snapshot, and the reply."""
        request = rpc.FetchVolumes(**self._common(**spec))
        reply = await self.server.handle(request)
        root = self.engine.root / rpc.SNAPSHOTS
        return {name: root / name / str(request.attempt) / "data" for name in reply.names}, reply

    async def restored(self):
        return ((await self.fetch())[0]["data"] / "file").read_text()

    async def listed(self):
        common = self._common()
        reply = await self.server.handle(
            rpc.ListBackups("data", common["backup"], common["secret"])
        )
        return [backup.id for backup in reply.backups]


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "SETTLE_TIME", 20_000_000)
    monkeypatch.setattr(files, "flush", mock.AsyncMock())  # it would flush the whole machine
    monkeypatch.setattr(quiesce, "has_reflinks", lambda _: False)
    node = Node(tmp_path)
    await node.engine.create_volume("data", {})
    put(node.file, "one")
    return node


def with_restic(change):
    """Route each restic run through ``change``, which gets its arguments and the real call."""
    run = restic.Repository.run

    async def changed(repository, *argv, **options):
        return await change(argv, lambda: run(repository, *argv, **options))

    return mock.patch.object(restic.Repository, "run", changed)


@needs("restic")
@pytest.mark.parametrize("pause", [True, False])
async def test_a_snapshot_that_restic_saved_with_errors_is_no_backup(node, pause):
    async def read_error(argv, run):
        output = await run()
        if "--tag=unchecked:data" in argv:
            raise files.ProgramFailed("restic ended with status 3", restic.INCOMPLETE)
        return output

    good = (await node.back_up(pause=pause)).record.backup_id
    put(node.file, "damaged")
    with with_restic(read_error), pytest.raises(FailedPrecondition, match="status 3"):
        await node.back_up(pause=pause, keep=1)
    assert (await node.listed(), await node.restored()) == ([good], "one")


@needs("restic")
async def test_a_node_never_creates_the_repository_of_the_clusters_backups(node):
    """The admin's password would not open it."""
    common = node._common(is_new=True)
    request = rpc.BackUpVolumes(container="", max_pause=60, repository_id="known", **common)
    with pytest.raises(FailedPrecondition, match="backup enable"):
        await node.server.handle(request)
    assert not node.repository.exists()


@needs("restic")
async def test_a_backup_is_confirmed_despite_the_stale_lock_of_a_lost_node(node):
    async def locked(argv, run):
        if argv[0] in {"tag", "forget"}:
            raise files.ProgramFailed("repository is already locked", 1)
        return await run()

    with with_restic(locked):
        reply = await node.back_up(pause=False)
    assert (await node.listed(), await node.restored()) == ([reply.record.backup_id], "one")
    await node.back_up(pause=False, keep=1)
    assert len(list((node.repository / "snapshots").iterdir())) == 1


@needs("restic")
@pytest.mark.parametrize("pause", [True, False])
async def test_mmap_writes_reach_the_next_backup(node, pause):
    with node.file.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:

        async def dirty_page(argv, run):
            if f"--tag={'warm-up' if pause else 'unchecked'}:data" in argv:
                mapped[:] = mapped[:]
            return await run()

        with with_restic(dirty_page):
            await node.back_up(pause=pause)
        mapped[:] = b"two"
        await node.back_up(pause=pause)
    assert await node.restored() == "two"


@needs("restic")
async def test_a_repository_that_vanished_or_was_replaced_is_an_error(node):
    await node.back_up(pause=False)
    first = node.last
    shutil.rmtree(node.repository)
    with pytest.raises(FailedPrecondition, match=r"is not there.*--new-repository data"):
        await node.back_up()
    assert not node.repository.exists()
    await node.back_up(pause=False, is_new=True)
    node.last = first
    with pytest.raises(FailedPrecondition, match="another repository has replaced"):
        await node.back_up()


@needs("restic")
async def test_retention_spares_the_verified_backup_and_those_of_an_earlier_volume(node):
    earlier = (await node.back_up(pause=False)).record.backup_id
    node.last = None
    reply = await node.back_up(pause=False, keep=1)
    assert "1 earlier backups of another volume" in reply.warnings[0]
    verified = reply.record.backup_id
    latest = (await node.back_up(pause=False, keep=1, verified_id=verified)).record.backup_id
    assert await node.listed() == [earlier, verified, latest]


@needs("restic")
async def test_a_first_backup_that_was_saved_but_not_recorded_is_the_volumes_own(node):
    node.new_since = {"data": wall_clock() - SECOND}
    await node.back_up(pause=False)
    node.last = None
    reply = await node.back_up(pause=False, keep=1)
    assert "another volume" not in " ".join(reply.warnings)
    assert await node.listed() == [reply.record.backup_id]


async def start_empty(node):
    """Back the volume up, and replace it as a new cluster would. Returns that backup's ID."""
    earlier = (await node.back_up(pause=False)).record.backup_id
    node.last, node.new_since = None, {"data": wall_clock()}
    put(node.file, "")
    return earlier


@needs("restic")
async def test_a_restore_needs_a_backup_id_until_the_user_accepts_the_new_volume_over_the_old_one(
    node,
):
    earlier = await start_empty(node)
    for _ in range(2):
        reply = await node.back_up(pause=False, keep=1)
        node.last = replace(node.last, data_at=wall_clock())
        assert (reply.earlier.id, reply.earlier.size) == (earlier, 3)
        assert earlier[:8] in reply.warnings[0]
    with pytest.raises(FailedPrecondition, match=f"--backup {earlier[:8]} for the earlier one"):
        await node.fetch()
    assert ((await node.fetch(backup_id=earlier))[0]["data"] / "file").read_text() == "one"
    accepted = await node.back_up(pause=False, keep=1, is_new=True)
    assert (accepted.earlier, await node.restored()) == (None, "")
    assert await node.listed() == [earlier, accepted.record.backup_id]


@needs("restic")
async def test_a_backup_is_tagged_as_that_of_a_new_volume_even_while_the_repository_is_locked(node):
    async def locked(argv, run):
        if argv[0] in {"tag", "forget"}:
            raise files.ProgramFailed("repository is already locked", 1)
        return await run()

    await start_empty(node)
    with with_restic(locked):
        await node.back_up(pause=False)
    with pytest.raises(FailedPrecondition, match="is of a new volume"):
        await node.fetch()


@needs("restic")
async def test_a_recreated_volumes_backup_does_not_expire_those_of_the_old_volume(node):
    earlier = (await node.back_up(pause=False)).record.backup_id
    node.new_since = {"data": wall_clock()}
    latest = (await node.back_up(pause=False, keep=1)).record.backup_id
    assert await node.listed() == [earlier, latest]


def test_backups_of_a_discarded_new_volume_do_not_expire_those_of_the_old_one():
    marks = [False, True, True, False]
    listed = [restic.Backup(str(n), n, ("a",), None, 0, mark) for n, mark in enumerate(marks)]
    assert expiry.expired(listed, ["a"], Retention(last=2), 0) == set()


@needs("restic")
async def test_a_manual_backup_names_the_backups_that_it_removes(node):
    first = await node.back_up(pause=False, keep=1)
    second = await node.back_up(pause=False, keep=1)
    assert first.warnings == ()
    assert f"removes 1 of the backups: {first.record.backup_id[:8]} of " in second.warnings[0]
    assert (await node.back_up(pause=False, keep=1, is_scheduled=True)).warnings == ()
    assert len(await node.listed()) == 1


def test_backups_after_one_that_is_dated_in_the_future_are_kept_by_their_true_days():
    day = 86_400 * SECOND
    earlier_volume = restic.Backup("0", 365 * day, ("a",), None)
    since = earlier_volume.rank + 1
    own = [restic.Backup(str(n), n * day, ("a",), None, since + n) for n in range(1, 5)]
    assert expiry.expired([earlier_volume, *own], ["a"], Retention(days=3), since) == {"1"}


def test_a_clock_that_is_behind_does_not_displace_the_backup_of_an_earlier_month():
    day = 86_400 * SECOND
    january, february = (restic.Backup(str(n), n * day, ("a",), None) for n in (30, 58))
    misdated = restic.Backup("misdated", 18 * day, ("a",), None, february.rank + SECOND)
    assert expiry.expired([january, february, misdated], ["a"], Retention(months=2), 0) == set()


def test_the_time_for_restic_does_not_depend_on_the_time_zone(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "EST5EDT")
        time.tzset()
        options = restic.time_options(latest=86_400 * SECOND, now=0)
    time.tzset()
    assert options == ("--time=1970-01-02 00:00:01",)


def test_a_backup_that_is_the_last_one_of_another_volume_does_not_expire():
    saved = [("a", "logs"), ("a", "logs"), ("a",), ("b",), ("a",)]
    listed = [restic.Backup(str(n), n, names, None) for n, names in enumerate(saved)]
    assert expiry.expired(listed, ["a"], Retention(last=1), 0) == {"0", "2"}


@needs("restic")
async def test_a_restore_can_rename_volumes_and_warns_of_those_left_out(node):
    await node.engine.create_volume("wal", {})
    await node.back_up(names=("data", "wal"), pause=False)
    folders, reply = await node.fetch(names=("x",), sources={"x": "data"})
    assert (folders["x"] / "file").read_text() == "one"
    assert "volume wal was saved with it" in reply.warnings[0]


@needs("restic")
@pytest.mark.parametrize("free", [1 << 40, 2 * files.RESERVE + (1 << 20)], ids=["room", "no room"])
async def test_sparse_files_stay_sparse_after_a_restore(node, free, monkeypatch):
    name = "odd [name]*"
    put(sparse := node.file.with_name(name), "head")
    os.truncate(sparse, 32 << 20)
    os.utime(sparse, ns=(1, 1))
    await node.back_up(pause=False)
    monkeypatch.setattr(files, "free_space", mock.AsyncMock(return_value=free))
    restored = (await node.fetch())[0]["data"] / name
    assert restored.read_bytes() == sparse.read_bytes()
    assert (restored.stat().st_blocks < 4096, restored.stat().st_mtime_ns) == (True, 1)


#: Like the real one, it closes its output first. It then writes only after restic has ended.
SLOW_DD = """#!/bin/sh
exec >/dev/null
cat >"$0.input"
sleep 0.3
exec {dd} "$@" <"$0.input"
"""


@needs("restic")
async def test_a_restore_waits_until_a_sparse_file_is_written(node, tmp_path, monkeypatch):
    os.truncate(node.file, 32 << 20)
    await node.back_up(pause=False)
    put(dd := tmp_path / "bin" / "dd", SLOW_DD.format(dd=shutil.which("dd")))
    dd.chmod(0o755)
    monkeypatch.setenv("PATH", str(dd.parent), prepend=os.pathsep)
    monkeypatch.setattr(restic.Repository, "supports", mock.AsyncMock(return_value=False))
    monkeypatch.setattr(files, "free_space", mock.AsyncMock(return_value=2 * files.RESERVE))
    restored = (await node.fetch())[0]["data"] / "file"
    assert dd.with_suffix(".input").exists()
    assert restored.read_bytes() == node.file.read_bytes()


@needs("restic")
async def test_a_backup_to_a_store_that_never_answers_times_out(node, monkeypatch):
    monkeypatch.setattr(restic, "FIRST_TIMEOUT", 0.5)
    secret = b"RESTIC_PASSWORD=x\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = f"s3:http://127.0.0.1:{silent.getsockname()[1]}/bucket"
        with pytest.raises(FailedPrecondition, match="restic made no progress"):
            await node.back_up(repository=store, secret=secret)


@pytest.mark.parametrize("fate", ["made anew", "older disk", "removed"])
async def test_a_removed_recreated_or_outdated_volume_is_not_backed_up(node, fate, tmp_path):
    first = (await node.back_up(repository=f"{tmp_path}/1.tar")).stamp
    shutil.copytree(node.file.parents[1], tmp_path / "older")
    stamp = (await node.back_up(repository=f"{tmp_path}/2.tar", stamp=first)).stamp
    await node.engine.remove_volume("data")
    if fate != "removed":
        await node.engine.create_volume("data", {})
    if fate == "older disk":
        shutil.copytree(tmp_path / "older", node.file.parents[1], dirs_exist_ok=True)
    with pytest.raises(VolumeOutdated):
        await node.back_up(repository=f"{tmp_path}/3.tar", stamp=stamp)


async def test_a_backup_raises_a_volume_stamp_even_if_it_is_ahead_of_the_raft_index(node, tmp_path):
    await stamps.write_stamp(node.file.parent, 9000)
    assert (await node.back_up(repository=f"{tmp_path}/1.tar")).stamp == 9001


async def test_a_stamp_that_cannot_be_written_fails_the_request(node, monkeypatch):
    await stamps.write_stamp(node.file.parent, 5)
    monkeypatch.setattr(storage, "write_stamp", mock.AsyncMock(side_effect=OSError))
    with pytest.raises(FailedPrecondition, match="is it full"):
        await node.server.handle(rpc.ProtectVolumes(names=("data",), attempt=9, stamp=5))


async def test_a_restore_is_refused_before_tasks_stop_if_a_plain_container_runs(node, tmp_path):
    await node.back_up(repository=f"{tmp_path}/1.tar")
    node.engine.users = [{"Id": "c", "Names": ["/look"], "State": "running", "Mounts": []}]
    with pytest.raises(FailedPrecondition, match="container look uses the volume"):
        await node.fetch(repository=f"{tmp_path}/1.tar")


@pytest.mark.parametrize("has_files", [True, False])
async def test_a_verification_uses_temporary_volumes_and_removes_them(node, has_files, tmp_path):
    if not has_files:
        node.file.unlink()
    await node.back_up(repository=f"{tmp_path}/1.tar")
    put(node.file, "two")
    folders, _ = await node.fetch(repository=f"{tmp_path}/1.tar")
    snapshot = int(folders["data"].parent.name)
    trial = rpc.TryVolumes(names=("data",), attempt=9, snapshot=snapshot, command="")
    if has_files:
        assert (await node.server.handle(VerifyBackup(trial, None, None))).message == "one"
    else:
        with pytest.raises(FailedPrecondition, match="holds no file"):
            await node.server.handle(VerifyBackup(trial, None, None))
    assert (list(node.engine.labels), node.file.read_text()) == (["data"], "two")


async def test_a_daemon_start_removes_leftover_verification_volumes_and_clones(node, tmp_path):
    await node.back_up(repository=f"{tmp_path}/1.tar")
    await node.engine.create_volume("swarmlet-verify-3-data", {rpc.VERIFY_LABEL: "data"})
    (clone := node.engine.root / rpc.SNAPSHOTS / ".work/0/data").mkdir(parents=True)
    await server_of(node.engine).sweep()
    assert (list(node.engine.labels), clone.exists()) == (["data"], False)


async def test_pauses_are_suspended_after_repeated_timeouts_with_the_same_limit(
    node, autojump_clock
):
    storage = mock.AsyncMock(**{"folder.return_value": node.file.parent})
    pauser = mock.Mock(**{"paused.side_effect": quiesce.PauseExpired("too long")})
    volumes = quiesce.VolumeQuiescer(storage, pauser)
    for _ in range(2):
        await volumes.refuse_futile_pause(["data"], 1, "copy")
        with pytest.raises(quiesce.PauseExpired):
            async with volumes.quiesce(["data"], 1, purpose="copy", clone=False):
                pass
    with pytest.raises(FailedPrecondition, match="not paused for a while"):
        await volumes.refuse_futile_pause(["data"], 1, "copy")
    await volumes.refuse_futile_pause(["data"], 2, "copy")
    await trio.sleep(3601)
    await volumes.refuse_futile_pause(["data"], 1, "copy")


@pytest.mark.parametrize(
    ("path", "mounted", "is_hidden"),
    [("/db/data", [], True), ("/db/data", ["/db/data/"], False), ("/db2", [], False)],
)
def test_an_anonymous_image_volume_below_a_managed_volume_causes_a_warning(
    path, mounted, is_hidden
):
    container = {
        "Mounts": [{"Name": "data", "Destination": "/db"}, {"Name": "a" * 64, "Destination": path}],
        "HostConfig": {"Mounts": [{"Target": target} for target in ("/db", *mounted)]},
    }
    assert any(path in text for text in hidden_data_warnings(container, ["data"])) is is_hidden


@needs("root")  # it sets file owners
@pytest.mark.parametrize("place", ["repository", "1.tar"])
async def test_an_empty_volume_is_restored_with_its_owner_and_mode(node, place, tmp_path):
    """PostgreSQL does not start in a folder that is another user's, or open to all."""
    node.file.unlink()
    os.chown(node.file.parent, 999, 998)
    node.file.parent.chmod(0o700)
    await node.back_up(repository=f"{tmp_path}/{place}")
    status = (await node.fetch(repository=f"{tmp_path}/{place}"))[0]["data"].stat()
    assert (status.st_uid, status.st_gid, status.st_mode & 0o7777) == (999, 998, 0o700)


@needs("restic")
async def test_a_cancelled_restic_removes_its_lock(node, tmp_path):
    await node.back_up()
    repository = restic.Repository(str(node.repository), b"RESTIC_PASSWORD=x", tmp_path / "cache")
    locks, holes = node.repository / "locks", tmp_path / "holes"
    holes.touch()
    os.truncate(holes, 16 << 30)
    with holes.open("rb", buffering=0) as source:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: repository.run("backup", "--stdin", stdin=source))
            while not source.tell():  # noqa: ASYNC110 - restic shares the offset
                await trio.sleep(0.01)
            assert list(locks.iterdir())
            nursery.cancel_scope.cancel()
    assert not list(locks.iterdir())
