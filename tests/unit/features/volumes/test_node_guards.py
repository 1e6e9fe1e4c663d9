"""A node refuses work on volumes that would destroy data or save the wrong data."""

import json
import os
import shutil
import tarfile
from functools import partial
from itertools import count
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.agent.volumes.pause import ContainerPauser, PauseExpired
from swarmlet.agent.volumes.stamps import read_stamp, write_stamp
from swarmlet.engine.core.convert import TASK_LABEL
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.features.volumes import messages
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.features.volumes.messages import TRANSFER, TransferStep
from swarmlet.features.volumes.node import expiry, files, quiesce, restic, trial_replays
from swarmlet.features.volumes.node.postgres.shipper import LogShipper
from swarmlet.features.volumes.node.stage import Stage
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.naming import REHEARSAL_LABEL
from swarmlet.model.volumes import postgres_settings
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.databases import DatabaseAccess, DatabaseOrder, LogPlace
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.retention import Retention
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer

from tests.fakes.nodes import NodeNetwork
from tests.needs import needs
from tests.small_disk import small_disk
from tests.unit.features.volumes.test_server import FolderEngine, pair, put, server_of

__all__ = ["pair"]


NAMES = ("data",)


class ContainerEngine(FolderEngine):
    """A fake engine that also removes containers, and whose commands exit with ``exit_code``."""

    def __init__(self, root):
        super().__init__(root)
        self.exit_code, self.options = 0, None
        self.has_lost_anonymous_volumes = False

    async def volume(self, name):
        return await super().volume(name) | {"Options": self.options}

    async def remove(self, container_id, *, keep_volumes=False):
        self.has_lost_anonymous_volumes |= not keep_volumes
        self.users = [user for user in self.users if user["Id"] != container_id]

    async def execute(self, _container, _argv):
        return "command"

    async def wait_exit_code(self, _command, _timeout):
        return self.exit_code

    def mount(self, state, *, is_task, writable=True):
        labels = {TASK_LABEL: "t1"} if is_task else {}
        user = {"Id": "c", "Names": ["/user"], "State": state, "Labels": labels}
        self.users = [user | {"Mounts": [{"Name": "data", "RW": writable}]}]


class Node:
    """A node with the volume ``data``. Each request gets the next attempt."""

    def __init__(self, root, nodes):
        self.engine = ContainerEngine(root / "node")
        self.server = server_of(self.engine, nodes)
        self.call = partial(nodes.call, nodes.node_id)
        self.file, self.archive = self.engine.folder() / "file", root / "backup.tar"
        self.snapshots = self.engine.root / rpc.SNAPSHOTS / "data"
        self.attempts = count(10)

    async def handle(self, kind, names=NAMES, **fields):
        return await self.server.handle(kind(names=names, attempt=next(self.attempts), **fields))

    async def back_up(self, container="", **spec):
        backup = BackupSpec(**{"repository": str(self.archive), "pause": False, **spec})
        fields = {"secret": b"", "container": container, "max_pause": 60}
        return await self.handle(rpc.BackUpVolumes, backup=backup, **fields)

    async def fetch(self, **spec):
        backup = BackupSpec(**{"repository": str(self.archive), **spec})
        return await self.handle(rpc.FetchVolumes, backup=backup, secret=b"")

    async def install(self, snapshot, names=NAMES):
        return await self.handle(rpc.InstallVolumes, names, snapshot=snapshot, labels={})

    async def clean(self, volumes=NAMES, keep=()):
        return await self.handle(rpc.CleanVolumes, volumes=volumes, moved_as=0, keep=keep)

    async def remove(self, *, snapshots_only=False):
        return await self.handle(rpc.RemoveVolumes, snapshots_only=snapshots_only)

    def add_snapshots(self, *numbers):
        for number in numbers:
            folder = self.snapshots / str(number)
            (folder / "data").mkdir(parents=True)
            (folder / "data/file").write_text("snapshot")
            (folder / "labels.json").write_text("{}")

    def snapshot_names(self):
        return {path.name for path in self.snapshots.glob("*")}


@pytest.fixture
async def node(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(files, "flush", mock.AsyncMock())  # it would flush the whole machine
    monkeypatch.setattr(quiesce, "has_reflinks", lambda _: False)
    node = Node(tmp_path, NodeNetwork(nursery, "m1").add("m1"))
    await node.engine.create_volume("data", {})
    node.file.write_text("precious")
    return node


# --- containers -----------------------------------------------------------------------------------


@pytest.mark.parametrize("change", [Node.clean, Node.remove])
@pytest.mark.parametrize(("state", "is_task"), [("running", True), ("exited", False)])
async def test_a_volume_of_a_running_task_or_a_plain_container_is_not_removed(
    node, change, state, is_task
):
    node.engine.mount(state, is_task=is_task)
    with pytest.raises(FailedPrecondition, match="container user uses the volume"):
        await change(node)
    assert (node.file.read_text(), len(node.engine.users)) == ("precious", 1)


@pytest.mark.parametrize("ended", ["exited", "removing"])
async def test_a_snapshot_is_installed_only_when_no_container_runs_on_the_volume(node, ended):
    node.add_snapshots(5)
    node.engine.mount("running", is_task=True)
    with pytest.raises(FailedPrecondition, match="uses the volume"):
        await node.install(5)
    assert node.file.read_text() == "precious"
    node.engine.mount(ended, is_task=True)
    await node.install(5)
    assert node.file.read_text() == "snapshot"


async def test_a_restore_removes_a_stopped_writer_but_not_its_anonymous_volumes(node):
    node.add_snapshots(5)
    node.engine.mount("exited", is_task=True)
    await node.install(5)
    assert node.engine.users == []
    assert not node.engine.has_lost_anonymous_volumes


@pytest.mark.parametrize("is_task", [True, False])
async def test_a_snapshot_is_installed_under_a_reader_and_the_old_data_is_set_aside(node, is_task):
    node.add_snapshots(5)
    node.engine.mount("running", is_task=is_task, writable=False)
    reply = await node.install(5)
    aside = node.engine.folder(reply.message.split()[-1])
    assert (node.file.read_text(), (aside / "file").read_text()) == ("snapshot", "precious")
    assert ("until it is restarted" in "".join(reply.warnings)) != is_task


@pytest.mark.parametrize("state", ["running", "exited"])
async def test_a_cleanup_leaves_a_reader_an_empty_volume_without_a_stamp(node, state):
    await node.handle(rpc.ProtectVolumes)
    node.engine.mount(state, is_task=False, writable=False)
    aside = node.engine.folder((await node.clean()).message.split()[-1])
    (listed,) = (await node.server.handle(rpc.ListVolumes("data"))).volumes
    assert (node.file.exists(), listed.stamp, len(node.engine.users)) == (False, 0, 1)
    assert (aside / "file").read_text() == "precious"
    with pytest.raises(FailedPrecondition, match="container user uses the volume"):
        await node.remove()


@needs("root")
async def test_a_volume_on_a_full_disk_can_be_emptied(tmp_path):
    with small_disk(tmp_path / "disk") as disk:
        put(file := disk.path / "_data/file", "moved")
        await write_stamp(file.parent, 7)
        disk.fail("full")
        storage = mock.Mock(folder=mock.AsyncMock(return_value=file.parent))
        await VolumeStorage.empty(storage, "data")
        assert (file.exists(), await read_stamp(file.parent)) == (False, 0)


@needs("rsync")
async def test_a_move_is_refused_while_a_container_uses_a_same_named_volume_on_the_target(node):
    node.engine.mount("running", is_task=False)
    await node.handle(rpc.ReceiveVolumes, source="b", keep=(), installs=False)
    with pytest.raises(FailedPrecondition, match="uses the volume"):
        await node.handle(rpc.ReceiveVolumes, source="b", keep=(), installs=True)


@needs("rsync")
@pytest.mark.parametrize(("final", "is_task"), [(False, False), (True, True)])
async def test_a_volume_move_is_refused_while_a_running_container_uses_the_source(
    node, tmp_path, nursery, final, is_task
):
    network = NodeNetwork(nursery, "a", "b")
    sender = server_of(node.engine, network.add("a"))
    receiver = server_of(FolderEngine(tmp_path / "b"), network.add("b"))
    common = {"names": NAMES, "attempt": 1}
    await receiver.handle(rpc.ReceiveVolumes(**common, source="a", keep=(), installs=True))
    node.engine.mount("running", is_task=is_task)
    with pytest.raises(FailedPrecondition, match="uses the volume"):
        await sender.handle(
            rpc.SendVolumes(**common, target="b", addr="b", final=final, max_pause=0)
        )


async def test_a_volume_that_a_container_writes_is_no_source_for_a_restore(node):
    await node.engine.create_volume("old", {})
    node.engine.mount("running", is_task=True)
    with pytest.raises(FailedPrecondition, match="uses the volume"):
        await node.fetch(repository="", sources={"data": "old"})


# --- snapshots ------------------------------------------------------------------------------------


async def test_a_moved_volume_gets_a_higher_version_stamp_than_it_had_on_the_old_node(node):
    node.add_snapshots(2)
    reply = await node.handle(rpc.InstallVolumes, snapshot=2, labels={}, stamp=500)
    assert reply.stamp > 500


async def test_nothing_is_installed_if_the_snapshot_lacks_one_volume(node):
    node.add_snapshots(5)
    with pytest.raises(NotFound, match="snapshot of volume wal is missing"):
        await node.install(5, ("data", "wal"))
    assert node.file.read_text() == "precious"


async def test_an_install_syncs_the_volumes_folder_after_the_data_has_arrived(node, monkeypatch):
    node.add_snapshots(5)
    volumes, fsync, contents_at_sync = node.engine.root / "volumes", os.fsync, []

    def record(descriptor):
        if os.path.samestat(os.fstat(descriptor), volumes.stat()):
            contents_at_sync.append(node.file.exists() and node.file.read_text())
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", record)
    await node.install(5)
    assert "snapshot" in contents_at_sync


async def test_a_cleanup_keeps_the_listed_snapshot_and_those_newer_than_the_request(node):
    node.add_snapshots(4, 5, 99)
    await node.clean(volumes=(), keep=(5,))
    assert (node.snapshot_names(), node.file.read_text()) == ({"5", "99"}, "precious")


async def test_removing_a_copy_spares_the_volume_of_the_same_name(node):
    node.add_snapshots(5)
    await node.remove(snapshots_only=True)
    assert (node.snapshot_names(), node.file.read_text()) == (set(), "precious")


async def test_a_volume_with_mount_options_is_never_set_aside(node):
    node.engine.options = {"type": "nfs", "device": ":/export"}
    with pytest.raises(FailedPrecondition, match="no plain local volume"):
        await node.clean()
    assert node.file.read_text() == "precious"


async def test_data_that_is_set_aside_does_not_replace_data_set_aside_before(node, monkeypatch):
    monkeypatch.setattr("swarmlet.runtime.clock.wall_clock", lambda: 0)
    await node.clean()
    await node.engine.create_volume("data", {})
    node.file.write_text("later")
    await node.clean()
    texts = [path.read_text() for path in node.engine.root.glob("volumes/*/_data/file")]
    assert sorted(texts) == ["later", "precious"]


async def test_a_daemon_start_removes_only_verification_volumes(node):
    await node.engine.create_volume("trial", {rpc.VERIFY_LABEL: "data"})
    await node.handle(rpc.ProtectVolumes)
    await server_of(node.engine).sweep()
    assert list(node.engine.labels) == ["data"]


async def test_a_listing_without_sizes_tells_which_volumes_are_empty(node):
    await node.engine.create_volume("new", {})
    listed = (await node.server.handle(rpc.ListVolumes())).volumes
    assert {volume.name: volume.size for volume in listed} == {"data": None, "new": 0}


async def test_a_snapshot_that_is_still_being_written_is_not_listed_as_complete(node):
    node.add_snapshots(5, "incoming")
    listed = (await node.server.handle(rpc.ListVolumes("data"))).volumes
    assert [list(volume.snapshots) for volume in listed if volume.is_snapshot] == [[5]]


# --- transfers ------------------------------------------------------------------------------------


@needs("root", "rsync")
async def test_a_cleanup_keeps_the_data_of_a_volume_that_was_copied_but_not_moved(pair):
    await pair.send(1, final=True)
    clean = rpc.CleanVolumes(names=NAMES, attempt=2, volumes=NAMES, moved_as=0, keep=())
    await pair.sender.handle(clean)
    assert [path.read_text() for path in pair.source.root.glob("volumes/*/_data/file")] == ["one"]


@needs("root", "rsync")
async def test_all_files_are_sent_again_after_a_restart_of_the_target(pair):
    await pair.send(1, final=False)
    put(pair.snapshot("incoming") / "file", "\0\0\0")  # a power cut: same size and time
    pair.receiver = server_of(pair.target, pair.network.add("b"))
    await pair.send(2, final=True)
    assert (pair.snapshot(2) / "file").read_text() == "one"


@needs("root", "rsync")
async def test_a_snapshot_is_not_completed_if_rsync_fails(pair, monkeypatch):
    run = files.run

    async def failing_client(*argv, **options):
        if "target::volume" in argv:
            raise files.ProgramFailed("rsync ended with status 11", 11)
        return await run(*argv, **options)

    monkeypatch.setattr(files, "run", failing_client)
    with pytest.raises(FailedPrecondition, match="status 11"):
        await pair.send(1, final=True)
    assert not pair.snapshot(1).exists()


@needs("root", "rsync")
async def test_a_copy_is_refused_before_its_pause_if_the_changes_take_longer_to_send(
    pair, monkeypatch
):
    monkeypatch.setattr(quiesce, "has_reflinks", lambda _: False)
    common = {"names": NAMES, "attempt": 1}
    await pair.receiver.handle(rpc.ReceiveVolumes(**common, source="a", keep=(), installs=False))
    with pytest.raises(FailedPrecondition, match="so the tasks were not paused"):
        await pair.sender.handle(
            rpc.SendVolumes(**common, target="b", addr="b", final=False, max_pause=1e-9)
        )


async def test_a_transfer_that_no_manager_announced_does_not_raise_the_fencing_token(pair):
    step = TransferStep("token", "data", 99)
    reply = await pair.network.add("c").call(Peer("b", "b"), TRANSFER, step)
    assert "does not expect" in reply.error
    assert VolumeLedger(pair.target.root / "volumes.json").attempts == {}


@needs("rsync")
async def test_a_transfer_step_that_waited_while_its_snapshot_was_completed_is_refused(
    pair, monkeypatch
):
    receive = rpc.ReceiveVolumes(names=NAMES, attempt=1, source="a", keep=(), installs=False)
    await pair.receiver.handle(receive)
    is_flushing, may_finish, errors = trio.Event(), trio.Event(), {}

    async def slow_flush(_folder):
        is_flushing.set()
        await may_finish.wait()

    async def send(action):
        step = TransferStep(action, "data", 1)
        errors[action] = (await pair.network.nodes["a"].call(Peer("b", "b"), TRANSFER, step)).error

    monkeypatch.setattr(files, "flush", slow_flush)
    async with trio.open_nursery() as steps:
        steps.start_soon(send, "flush")
        await is_flushing.wait()
        for action in ("seal", "token"):
            steps.start_soon(send, action)
            await trio.testing.wait_all_tasks_blocked(0.02)
        may_finish.set()
    assert errors == {"flush": "", "seal": "", "token": "the target does not expect volume data"}


# --- databases ------------------------------------------------------------------------------------


async def test_a_failover_that_must_have_all_commits_installs_no_snapshot_without_a_log(node):
    node.add_snapshots(5)
    database = DatabaseAccess(path="data", must_be_complete=True)
    with pytest.raises(FailedPrecondition, match="the copy of the database is missing"):
        await node.handle(rpc.InstallVolumes, snapshot=5, labels={}, database=database)
    assert node.file.read_text() == "precious"


async def test_a_database_is_released_only_once_its_last_commits_are_saved(
    node, nursery, monkeypatch
):
    is_saved = trio.Event()
    monkeypatch.setattr(LogShipper, "run", mock.AsyncMock(side_effect=trio.sleep_forever))
    monkeypatch.setattr(LogShipper, "ship_now", lambda _: is_saved.wait())
    settings = node.file.with_name(postgres_settings.FILE)
    settings.write_text(postgres_settings.with_settings("a = 1\n", (), keeps_log=True))
    nursery.start_soon(node.server.run)
    place = LogPlace(repository=str(node.archive), repository_id="", secret=b"", backup_id="a")
    order = DatabaseOrder(
        names=NAMES, attempt=1, service_id="db", path="data", saves_log=True, log_place=place
    )
    await node.call(messages.GUARD_DATABASE, messages.GuardDatabase(order))
    release = messages.GuardDatabase(replace(order, attempt=2, is_over=True))
    with pytest.raises(FailedPrecondition, match="last commits are still being saved"):
        await node.call(messages.GUARD_DATABASE, release)
    assert postgres_settings.has_kept_log(settings.read_text())
    is_saved.set()
    await node.call(messages.GUARD_DATABASE, release)
    assert settings.read_text() == "a = 1\n"


async def try_latest_backup(node):
    backup = BackupSpec(repository=str(node.archive))
    trial = rpc.FetchVolumes(
        names=NAMES, attempt=99, backup=backup, secret=b"", installs=False, is_trial=True
    )
    await node.server.handle(messages.TryDatabase(trial, "data", task=None, payloads=None))


async def test_a_trial_replay_of_a_backup_without_later_log_proves_nothing(node, monkeypatch):
    monkeypatch.setattr(trial_replays, "RESERVE", 0)
    await node.back_up()
    with pytest.raises(messages.RequestRefused, match="no log is saved after the latest backup"):
        await try_latest_backup(node)


async def test_a_trial_replay_does_not_begin_without_room_for_a_second_database(node, monkeypatch):
    await node.back_up()
    node.file.write_bytes(os.urandom(100_000))
    free = trial_replays.RESERVE + 50_000
    monkeypatch.setattr(files, "free_space", mock.AsyncMock(return_value=free))
    with pytest.raises(messages.RequestRefused, match="free, and it needs"):
        await try_latest_backup(node)


# --- copies for rehearsals ------------------------------------------------------------------------

COPY = messages.CopyVolumes(
    stamps={"data": 0}, max_pause=60, database=None, prefix="try-", labels={REHEARSAL_LABEL: "r1"}
)


async def test_a_rehearsal_without_room_for_a_copy_does_not_take_the_volume_itself(
    node, monkeypatch
):
    monkeypatch.setattr(files, "RESERVE", 1 << 60)
    reply = await node.call(messages.COPY_VOLUMES, COPY)
    assert (node.file.read_text(), list(node.engine.labels)) == ("precious", ["data"])
    assert "free and needs" in reply.error


@pytest.mark.parametrize("labels", [{}, {REHEARSAL_LABEL: "another"}])
async def test_a_rehearsal_does_not_replace_a_volume_that_has_the_name_of_its_copy(node, labels):
    await node.engine.create_volume("try-data", labels)
    put(other := node.engine.folder("try-data") / "file", "somebody's")
    reply = await node.call(messages.COPY_VOLUMES, COPY)
    assert (reply.error, other.read_text()) == (
        "another volume has the name try-data",
        "somebody's",
    )


async def test_a_copy_for_a_rehearsal_fails_if_its_volume_is_restored_meanwhile(
    node, nursery, monkeypatch
):
    node.add_snapshots(5)

    async def scan_during_restore(*_, **__):
        nursery.start_soon(restore)
        await trio.sleep_forever()

    async def restore():
        await node.install(5)
        is_restored.set()

    is_restored = trio.Event()
    monkeypatch.setattr(files, "scan", scan_during_restore)
    reply = await node.call(messages.COPY_VOLUMES, COPY)
    await is_restored.wait()
    assert "restored or removed while it was read" in reply.error
    assert "try-data" not in node.engine.labels


async def test_the_copies_of_a_rehearsal_stay_while_one_of_its_containers_runs(node):
    await node.engine.create_volume("try-data", COPY.labels)
    container = {"Id": "c", "State": "running"}
    node.engine.containers = mock.AsyncMock(return_value=[container])
    removal = messages.RemoveCopies("r1", COPY.prefix)
    with pytest.raises(FailedPrecondition, match="a container of the rehearsal still runs"):
        await node.call(messages.REMOVE_COPIES, removal)
    assert list(node.engine.labels) == ["data", "try-data"]
    container["State"] = "exited"
    await node.call(messages.REMOVE_COPIES, removal)
    assert list(node.engine.labels) == ["data"]


# --- fencing tokens -------------------------------------------------------------------------------


async def test_a_fencing_token_is_on_disk_before_its_work_can_fail(node):
    with pytest.raises(NotFound):
        await node.install(5)
    assert VolumeLedger(node.engine.root / "volumes.json").attempts == {"data": 10}


@pytest.mark.parametrize("is_background", [False, True])
async def test_removing_a_volume_cancels_its_running_backup(node, is_background):
    has_started = trio.Event()

    async def never_ends(_command, _timeout):
        has_started.set()
        await trio.sleep_forever()

    async def back_up():
        backup = BackupSpec(repository=str(node.archive), command="dump")
        fields = {"secret": b"", "container": "c", "max_pause": 60, "is_background": is_background}
        with pytest.raises(FailedPrecondition, match="a later attempt"):
            await node.handle(rpc.BackUpVolumes, backup=backup, **fields)

    node.engine.wait_exit_code = never_ends
    async with trio.open_nursery() as nursery:
        nursery.start_soon(back_up)
        await has_started.wait()
        await node.remove()


# --- backups --------------------------------------------------------------------------------------


async def test_a_backup_does_not_overwrite_an_archive(node):
    node.archive.write_text("an earlier backup")
    with pytest.raises(FailedPrecondition, match="exists already"):
        await node.back_up()
    assert node.archive.read_text() == "an earlier backup"


@pytest.mark.parametrize(
    ("saved", "since", "expired"),
    [
        (["a", "a", "a", "a"], 1, {"1"}),
        (["other", "other", "other", "a"], 0, set()),
        (["a", "a", "b", "b", "b"], 0, {"2"}),
    ],
    ids=["earlier-volume-of-that-name", "other-volume", "counted-for-each-volume"],
)
def test_retention_counts_and_deletes_only_the_backups_of_its_own_volume(saved, since, expired):
    listed = [restic.Backup(str(n), n, (name,), None) for n, name in enumerate(saved)]
    assert expiry.expired(listed, ["a", "b"], Retention(last=2), since) == expired


@needs("restic")
async def test_retention_deletes_an_expired_backup_but_no_snapshot_of_another_program(
    node, tmp_path
):
    backup = BackupSpec(repository=str(tmp_path / "restic"), pause=False, keep=1)
    fields = {"secret": b"RESTIC_PASSWORD=x", "container": "", "max_pause": 60}
    command = ("restic", "--no-cache", f"--repo={backup.repository}")
    env = {**os.environ, "RESTIC_PASSWORD": "x"}
    await node.handle(rpc.BackUpVolumes, backup=backup, **fields)
    await files.run(*command, "backup", "--tag=foreign", node.file, env=env)
    await node.handle(rpc.BackUpVolumes, backup=backup, **fields)
    snapshots = json.loads(await files.run(*command, "snapshots", "--json", env=env))
    assert ["foreign" in snapshot["tags"] for snapshot in snapshots] == [True, False]


async def test_no_backup_is_made_if_its_command_fails(node):
    node.engine.exit_code = 1
    with pytest.raises(FailedPrecondition, match="ended with status 1"):
        await node.back_up("c", command="dump")
    assert not node.archive.exists()


async def test_a_backup_commands_background_process_can_print_after_the_exec_output_is_closed(node):
    async def execute(_container, argv):
        reading, writing = os.pipe()
        os.close(reading)
        with os.fdopen(writing, "wb") as closed:
            await trio.run_process(argv, stdout=closed, stderr=closed, cwd=node.archive.parent)

    node.engine.execute = execute
    await node.back_up("c", command="(echo out && echo error >&2 && : >printed) & wait")
    assert node.archive.with_name("printed").exists()


async def test_no_backup_is_made_if_its_command_times_out(node):
    node.engine.exit_code = None
    with pytest.raises(FailedPrecondition, match="did not end within an hour"):
        await node.back_up("c", command="dump")
    assert not node.archive.exists()


@pytest.mark.parametrize(("container", "command"), [("", "dump"), ("c", "")])
async def test_a_backup_runs_no_command_unless_it_has_one_and_a_task_runs(node, container, command):
    node.engine.exit_code = 1
    await node.back_up(container, command=command)
    assert node.archive.exists()


async def test_a_volume_whose_folder_is_gone_is_not_backed_up(node):
    shutil.rmtree(node.engine.folder())
    with pytest.raises(NotFound, match="is missing on its node"):
        await node.back_up()


async def test_an_archive_is_not_unpacked_on_a_nearly_full_disk(node, monkeypatch):
    await node.back_up()
    monkeypatch.setattr(files, "RESERVE", 1 << 60)
    with pytest.raises(FailedPrecondition, match="it would leave less than"):
        await node.fetch()


async def test_a_volume_is_not_cloned_on_a_nearly_full_disk(node, monkeypatch):
    monkeypatch.setattr(quiesce, "has_reflinks", lambda _: True)
    storage = mock.AsyncMock(**{"folder.return_value": node.engine.folder()})
    quiescer = quiesce.VolumeQuiescer(storage, mock.Mock())
    for free, can_clone in ((2 * files.RESERVE, True), (files.RESERVE, False)):
        monkeypatch.setattr(files, "free_space", mock.AsyncMock(return_value=free))
        assert await quiescer.can_clone(NAMES) is can_clone


async def test_an_archive_is_synced_before_it_gets_its_name_and_its_folder_afterwards(
    node, monkeypatch
):
    syncs = []

    async def record(path):
        syncs.append((str(path), node.archive.exists()))

    monkeypatch.setattr(files, "sync_one", record)
    await node.back_up()
    assert syncs == [(f"{node.archive}.tmp", False), (str(node.archive.parent), True)]


async def test_a_write_error_at_the_sync_of_a_file_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", mock.Mock(side_effect=OSError(5, "Input/output error")))
    with pytest.raises(FailedPrecondition, match="Input/output error"):
        await files.sync_one(tmp_path)


async def test_only_its_owner_can_read_an_archive(node):
    node.archive.with_name("backup.tar.tmp").touch(0o644)  # left by a crash
    await node.back_up()
    assert node.archive.stat().st_mode & 0o077 == 0


async def test_an_archive_that_would_fill_the_disk_is_refused_and_leaves_no_file(node, monkeypatch):
    monkeypatch.setattr(files, "RESERVE", 1 << 60)
    with pytest.raises(FailedPrecondition, match="it would leave less than"):
        await node.back_up()
    assert not list(node.archive.parent.glob("backup.tar*"))


@pytest.mark.parametrize(("pause", "status"), [(False, 2), (True, 1)], ids=["unread", "changed"])
async def test_an_archive_with_unread_files_or_with_changes_during_a_pause_is_no_backup(
    node, monkeypatch, pause, status
):
    run = files.run

    async def failing_tar(*argv, **options):
        return await run(*(("sh", "-c", f"exit {status}") if argv[0] == "tar" else argv), **options)

    monkeypatch.setattr(files, "run", failing_tar)
    with pytest.raises(FailedPrecondition, match=f"status {status}"):
        await node.back_up(pause=pause)
    assert not node.archive.exists()


async def test_after_repeated_pause_timeouts_all_backups_with_a_pause_are_refused(node):
    backup = BackupSpec(repository=str(node.archive), pause=True)
    fields = {"backup": backup, "secret": b"", "container": "", "max_pause": 60}
    node.engine.users = [{"Id": "c", "State": "running", "Mounts": []}]
    with mock.patch.object(ContainerPauser, "paused", side_effect=PauseExpired("too long")):
        for _ in range(2):
            with pytest.raises(PauseExpired):
                await node.handle(rpc.BackUpVolumes, is_scheduled=True, **fields)
    for is_scheduled in (True, False):
        with pytest.raises(FailedPrecondition, match="not paused for a while"):
            await node.handle(rpc.BackUpVolumes, is_scheduled=is_scheduled, **fields)
    await node.handle(rpc.BackUpVolumes, **fields | {"max_pause": 120})


async def test_a_restore_is_refused_if_a_plain_container_starts_while_it_unpacks(node, monkeypatch):
    await node.back_up()
    run = files.run

    async def run_and_start_container(*argv, **options):
        node.engine.mount("running", is_task=False)
        return await run(*argv, **options)

    monkeypatch.setattr(files, "run", run_and_start_container)
    with pytest.raises(FailedPrecondition, match="container user uses the volume"):
        await node.fetch()
    assert not node.snapshot_names()


async def test_a_backup_fails_if_the_host_writes_during_its_pause(node, monkeypatch):
    finish = Stage.finish

    def finish_and_write(stage):
        finish(stage)
        node.file.write_text("written by the host")

    monkeypatch.setattr(Stage, "finish", finish_and_write)
    with pytest.raises(FailedPrecondition, match="files changed"):
        await node.back_up(pause=True)
    assert not node.archive.exists()


@needs("restic")
async def test_a_restore_takes_the_named_backup_and_no_other(node, tmp_path):
    backup = BackupSpec(repository=str(tmp_path / "restic"), pause=False)
    fields = {"secret": b"RESTIC_PASSWORD=x", "container": "", "max_pause": 60}
    first = (await node.handle(rpc.BackUpVolumes, backup=backup, **fields)).record.backup_id
    node.file.write_text("damaged")
    await node.handle(rpc.BackUpVolumes, backup=backup, **fields)
    fetch = partial(node.handle, rpc.FetchVolumes, secret=fields["secret"])
    with pytest.raises(NotFound, match="no such backup"):
        await fetch(backup=replace(backup, backup_id="0" * 64))
    await fetch(backup=replace(backup, backup_id=first))
    assert [path.read_text() for path in node.snapshots.glob("*/data/file")] == ["precious"]


@pytest.mark.parametrize("linked", ["data", "data/_data"])
async def test_a_link_in_an_archive_is_not_taken_for_a_volume(node, linked):
    link = tarfile.TarInfo(linked)
    link.type, link.linkname = tarfile.SYMTYPE, str(node.engine.root / "volumes" / linked)
    with tarfile.open(node.archive, "w") as tar:
        tar.addfile(link)
    with pytest.raises(NotFound, match="does not hold volume data"):
        await node.fetch()
    assert node.file.read_text() == "precious"


async def test_an_archive_of_another_volume_is_not_restored(node):
    with tarfile.open(node.archive, "w") as tar:
        tar.add(node.engine.folder(), "other/_data")
    with pytest.raises(NotFound, match="does not hold volume data"):
        await node.fetch()


async def test_a_manager_refuses_its_own_request_with_a_name_that_is_a_path(tmp_path, nursery):
    nodes = NodeNetwork(nursery, "m1").add("m1")
    server_of(FolderEngine(tmp_path), nodes)
    request = rpc.ProtectVolumes(names=("../data",), attempt=1)
    with pytest.raises(ConnectionLost):
        await VolumeClient(nodes).call("m1", request)
    assert not VolumeLedger(tmp_path / "volumes.json").attempts


async def test_a_former_leader_does_not_wait_for_the_cleanup_of_its_own_request(tmp_path, nursery):
    nodes, engine = NodeNetwork(nursery, "m1").add("m1"), FolderEngine(tmp_path)
    server_of(engine, nodes)
    leadership, cleanup = trio.CancelScope(), trio.CancelScope(shield=True)

    async def slow_listing():
        leadership.cancel()
        with cleanup:
            await trio.sleep(60)
        return []

    engine.volumes = slow_listing
    with leadership:
        await VolumeClient(nodes).call("m1", rpc.ListVolumes())
    cleanup.cancel()
    await trio.testing.wait_all_tasks_blocked()
    assert cleanup.cancelled_caught


async def test_a_program_that_works_on_volumes_is_the_first_choice_of_the_oom_killer():
    assert await files.run("cat", "/proc/self/oom_score_adj") == b"1000\n"


async def test_the_error_of_a_killed_program_names_the_lack_of_memory():
    with pytest.raises(FailedPrecondition, match=r"sh was killed, probably .* out of memory"):
        await files.run("sh", "-c", "kill -KILL $$")
