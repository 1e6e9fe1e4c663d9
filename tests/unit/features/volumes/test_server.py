"""A node's volume operations, with real files, rsync and tar."""

import mmap
import os
import shutil
import signal
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
import trio.testing
from swarmlet.agent.core.healthcheck import is_unhealthy_from_pause
from swarmlet.agent.volumes import pause
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import parse_container
from swarmlet.engine.core.volumes import mask_passwords
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.features.volumes.node import files, restic, server, storage
from swarmlet.model.volumes import postgres_settings
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.runtime.clock import SECOND, wall_clock

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.needs import needs

NAMES = ("data",)


class FolderEngine:
    """A fake engine whose volumes are folders, with at most one container."""

    def __init__(self, root):
        self.root = root
        self.labels, self.users = {}, []
        (root / "volumes").mkdir(parents=True)

    def folder(self, name="data"):
        return self.root / "volumes" / name / "_data"

    async def info(self):
        return {"DockerRootDir": str(self.root)}

    async def volume(self, name):
        if name not in self.labels:
            raise NotFound(name)
        return {"Name": name, "Mountpoint": str(self.folder(name)), "Labels": self.labels[name]}

    async def volumes(self):
        return [await self.volume(name) for name in self.labels]

    async def create_volume(self, name, labels):
        self.folder(name).mkdir(parents=True)
        self.labels[name] = labels

    async def remove_volume(self, name):
        shutil.rmtree(self.folder(name).parent)
        del self.labels[name]

    async def containers(self, **_filters):
        return []

    async def volume_users(self, _names):
        return self.users

    async def inspect(self, _container):
        return {"State": {"Pid": 7}}


def pauser_of(engine, ledger=None):
    return pause.ContainerPauser(engine, ledger or VolumeLedger(engine.root / "volumes.json"))


def server_of(engine, nodes=None, try_service=None):
    ledger = VolumeLedger(engine.root / "volumes.json")
    agent = mock.AsyncMock(volume_ledger=ledger, pauser=pauser_of(engine, ledger))
    context = feature_context(
        engine=engine, agent=agent, nodes=nodes or mock.Mock(), directory=engine.root
    )
    with mock.patch.object(server, "VerificationRunner", return_value=mock.Mock(run=try_service)):
        return server.VolumeServer(context)


class Pair:
    def __init__(self, root, nursery):
        self.source, self.target = FolderEngine(root / "a"), FolderEngine(root / "b")
        self.network = NodeNetwork(nursery, "a", "b")
        self.sender = server_of(self.source, self.network.add("a"))
        self.receiver = server_of(self.target, self.network.add("b"))
        self.data = self.source.folder()

    async def send(self, attempt, *, final, keep=()):
        common = {"names": NAMES, "attempt": attempt}
        await self.receiver.handle(
            rpc.ReceiveVolumes(**common, source="a", keep=keep, installs=False)
        )
        await self.sender.handle(
            rpc.SendVolumes(**common, target="b", addr="b", final=final, max_pause=0)
        )

    def snapshot(self, attempt):
        return self.target.root / rpc.SNAPSHOTS / "data" / str(attempt) / "data"


async def test_a_copy_of_a_database_is_listed_with_the_time_of_the_log_that_it_has_received(pair):
    await pair.send(1, final=True)
    log = pair.target.root / rpc.SNAPSHOTS / ".logs/data/log"
    later = wall_clock() + 600 * SECOND
    log.mkdir(parents=True)
    put(log / "segment", "commits")
    os.utime(log / "segment", ns=(later, later))
    (listed,) = (await pair.receiver.handle(rpc.ListVolumes())).volumes
    assert (listed.snapshots, listed.has_log) == ({1: later}, True)


async def test_an_exported_database_lacks_swarmlets_settings_for_synchronous_copies(pair):
    settings = postgres_settings.with_settings("work_mem = '8MB'\n", [3], keeps_log=True)
    put(pair.data / postgres_settings.FILE, settings)
    database = DatabaseAccess(path="data", is_live=False)
    async with pair.sender._capture.at_one_instant(NAMES, 5, database) as folders:
        assert (folders["data"] / postgres_settings.FILE).read_text() == "work_mem = '8MB'\n"
    assert (pair.data / postgres_settings.FILE).read_text() == settings


@pytest.fixture
async def pair(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(files, "SETTLE_TIME", 0)
    monkeypatch.setattr(files, "flush", mock.AsyncMock())  # it would flush the whole machine
    monkeypatch.setattr("swarmlet.rpc.bulk.detach", lambda s: s.detach())
    pair = Pair(tmp_path, nursery)
    await pair.source.create_volume("data", {"team": "shop"})
    put(pair.data / "file", "one")
    return pair


def put(path, text):
    """Write in place, always with the same mtime."""
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    os.utime(path, ns=(1, 1))


def contents(root):
    entries, first_names = {}, {}
    for path in [root, *sorted(root.rglob("*"))]:
        status, name = path.lstat(), str(path.relative_to(root))
        data = path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes()
        xattrs = os.listxattr(path, follow_symlinks=False)
        linked = first_names.setdefault(status.st_ino, name)
        entries[name] = (data, status.st_mode, status.st_uid, status.st_gid, xattrs, linked)
    return entries


def fill(root):
    for name in ("x/same", "y/same", "#odd\n\udcff", "gone", "dir/inner", "mode", "idle"):
        put(root / name, name[0])
    (root / "hard").hardlink_to(root / "file")
    (root / "split").hardlink_to(root / "file")
    (root / "link").symlink_to("/nowhere")
    os.mkfifo(root / "fifo")
    put(root / "sparse", "")
    os.truncate(root / "sparse", 4 << 20)
    os.setxattr(root / "file", "user.note", b"x")
    for path in (root, root / "file"):
        os.chown(path, 70, 71)
        path.chmod(0o2750)


def change(root):
    put(root / "file", "two")
    put(root / "#odd\n\udcff", "!")
    for old, new in ("xz", "yx", "zy"):
        (root / old).rename(root / new)
    for name in ("gone", "split"):
        (root / name).unlink()
    put(root / "split", "two")
    shutil.rmtree(root / "dir")
    put(root / "dir", "a file now")
    (root / "mode").chmod(0o600)


@needs("root", "rsync")
async def test_a_snapshot_is_exact_and_leaves_the_previous_one_unchanged(pair):
    fill(pair.data)
    first = contents(pair.data)
    await pair.send(1, final=False)
    await pair.send(2, final=True)
    change(pair.data)
    await pair.send(3, final=True, keep=(2,))
    assert contents(pair.snapshot(2)) == first
    assert contents(pair.snapshot(3)) == contents(pair.data) != first
    assert (pair.snapshot(3) / "sparse").stat().st_blocks < 100
    assert (pair.snapshot(3) / "idle").samefile(pair.snapshot(2) / "idle")


@needs("root", "rsync")
async def test_mmap_writes_reach_the_next_snapshot(pair):
    with (pair.data / "file").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:] = b"two"
        await pair.send(1, final=True)
        mapped[:] = b"six"
        await pair.send(2, final=True, keep=(1,))
    assert (pair.snapshot(2) / "file").read_text() == "six"


@needs("root", "rsync")
@pytest.mark.parametrize("written_since", [False, True])
async def test_the_source_of_a_move_is_deleted_only_if_unchanged_since(pair, written_since):
    await pair.send(1, final=True)
    if written_since:
        put(pair.data / "file", "two")
    request = rpc.CleanVolumes(names=NAMES, attempt=2, volumes=NAMES, moved_as=1, keep=())
    reply = await pair.sender.handle(request)
    kept = [(pair.source.folder(name) / "file").read_text() for name in pair.source.labels]
    assert kept == ["two"] * written_since
    assert ("set aside as volume data-aside-" in reply.message) is written_since


@needs("rsync")
async def test_a_transfer_is_refused_for_a_full_disk_a_wrong_sender_or_an_old_attempt(
    pair, monkeypatch
):
    monkeypatch.setattr(files, "RESERVE", 1 << 60)
    with pytest.raises(FailedPrecondition, match="free and needs"):
        await pair.send(1, final=False)
    assert not pair.snapshot("incoming").exists()
    pair.sender = server_of(pair.source, pair.network.add("c"))
    with pytest.raises(FailedPrecondition, match="does not expect"):
        await pair.send(2, final=False)
    pair.receiver = server_of(pair.target, pair.network.add("b"))
    with pytest.raises(FailedPrecondition, match="a later attempt"):
        await pair.send(1, final=False)


@pytest.mark.parametrize("crash_at", range(4))
async def test_a_crashed_install_can_be_repeated_and_keeps_the_earlier_data(pair, crash_at):
    spec = {"backup": BackupSpec(repository=f"{pair.target.root}/b.tar"), "secret": b""}
    node, rename, points = pair.sender, storage._rename, iter(range(4))
    await node.handle(rpc.BackUpVolumes(names=NAMES, attempt=1, container="", max_pause=9, **spec))
    put(pair.data / "file", "two")
    await node.handle(rpc.FetchVolumes(names=NAMES, attempt=2, **spec))

    async def crashing(source, target):
        if next(points) != crash_at:
            await rename(source, target)
            if next(points) != crash_at:
                return
        raise OSError("power cut")

    install = rpc.InstallVolumes(names=NAMES, attempt=3, snapshot=2, labels={})
    with mock.patch.object(storage, "_rename", crashing), pytest.raises(OSError, match="power"):
        await node.handle(install)
    await server_of(pair.source).handle(install)
    texts = [path.read_text() for path in sorted(pair.source.root.glob("volumes/*/_data/file"))]
    assert texts == ["one", "two"]
    assert VolumeLedger(pair.source.root / "volumes.json").protected == set(pair.source.labels)


@needs("restic")
async def test_the_last_backup_is_restored_though_an_earlier_one_is_dated_in_the_future(pair):
    backup = BackupSpec(repository=f"{pair.target.root}/restic", pause=False)
    common = {"names": NAMES, "backup": backup, "secret": b"RESTIC_PASSWORD=x"}
    with mock.patch.object(restic, "time_options", return_value=["--time=2099-01-01 00:00:00"]):
        await pair.sender.handle(rpc.BackUpVolumes(attempt=1, container="", max_pause=9, **common))
    put(pair.data / "file", "two")
    began_at = wall_clock()
    await pair.sender.handle(rpc.BackUpVolumes(attempt=2, container="", max_pause=9, **common))
    reply = await pair.sender.handle(rpc.FetchVolumes(attempt=3, **common))
    assert (pair.source.root / rpc.SNAPSHOTS / "data/3/data/file").read_text() == "two"
    assert began_at <= reply.data_at <= wall_clock() < reply.postdated_to


async def test_a_node_runs_few_restores_at_once_and_none_waits_for_other_work(pair, nursery):
    node, begun, may_end = pair.sender, [], trio.Semaphore(0)

    async def work(request):
        begun.append(request.names[0].rstrip("0123456789"))
        if begun[-1] != "restore":
            await trio.sleep_forever()
        await may_end.acquire()
        return rpc.VolumeReply()

    async def ask(title, kind, repository="/repo", **fields):
        """Send ten requests, and return how many have begun."""
        for number in range(10):
            common = {"attempt": 0, "backup": BackupSpec(repository=repository), "secret": b""}
            nursery.start_soon(node.handle, kind(names=(f"{title}{number}",), **common, **fields))
        await trio.testing.wait_all_tasks_blocked()
        return begun.count(title)

    node._restores.fetch = node._backups.back_up = work
    node._storage = mock.AsyncMock()
    assert await ask("backup", rpc.BackUpVolumes, container="", max_pause=9) == server.PARALLEL
    assert await ask("verify", rpc.FetchVolumes, installs=False) == server.PARALLEL_FETCHES
    assert await ask("restore", rpc.FetchVolumes) == server.PARALLEL_FETCHES
    assert await ask("local", rpc.FetchVolumes, repository="") == 10
    may_end.release()
    await trio.testing.wait_all_tasks_blocked()
    assert begun.count("restore") == server.PARALLEL_FETCHES + 1


async def test_a_program_is_ended_before_it_fills_the_disk(tmp_path, monkeypatch):
    free = mock.AsyncMock(side_effect=[files.RESERVE, files.RESERVE, files.RESERVE - 1])
    monkeypatch.setattr(files, "free_space", free)
    with pytest.raises(FailedPrecondition, match="less than 256MiB free"):
        async with files.keeping_reserve(tmp_path):
            await files.run("sleep", "30")


async def test_no_engine_is_asked_to_remove_a_missing_volume():
    """Podman would remove ``data-aside-1`` in its place."""
    engine = mock.AsyncMock(**{"volume.side_effect": NotFound("data")})
    await Engine.remove_volume(engine, "data")
    engine.http.call.assert_not_called()


FREEZERS = {
    "v1": (
        "6:freezer:/docker/abc\n0::/docker/abc",
        "freezer/docker/abc/freezer.state",
        "FROZEN",
        "THAWED",
    ),
    "v2": ("0::/libpod-abc.scope/container", "libpod-abc.scope/cgroup.freeze", "1", "0"),
}


@pytest.fixture
def cgroup(request, tmp_path, monkeypatch):
    """A fake cgroup, with plain files in place of the kernel's."""
    listing, name, frozen, thawed = FREEZERS[getattr(request, "param", "v2")]
    engine, file = FolderEngine(tmp_path), tmp_path / name
    engine.users = [{"Id": "abc", "State": "running", "Mounts": [{"Name": "data", "RW": True}]}]
    monkeypatch.setattr(pause, "PROC", tmp_path)
    monkeypatch.setattr(pause, "CGROUPS", tmp_path)
    file.parent.mkdir(parents=True)
    put(tmp_path / "7/cgroup", listing)
    put(file.with_name("cgroup.events"), "populated 1\nfrozen 1\n")
    return SimpleNamespace(
        engine=engine,
        folder=file.parent,
        pauser=pauser_of(engine),
        is_frozen=lambda: {frozen: True, thawed: False}[file.read_text()],
    )


async def test_an_exec_waits_for_the_end_of_its_own_containers_pause(cgroup):
    cgroup.engine.inspect_exec = mock.AsyncMock(side_effect=lambda name: {"ContainerID": name})
    frozen_at_start = {}

    async def start_exec(container):
        await cgroup.pauser.wait_thawed(container)
        frozen_at_start[container] = cgroup.is_frozen()

    async with trio.open_nursery() as nursery, cgroup.pauser.paused(NAMES, 60):
        for container in ("abc", "other"):
            nursery.start_soon(start_exec, container)
        await trio.testing.wait_all_tasks_blocked()
    assert frozen_at_start == {"abc": False, "other": True}


@pytest.mark.parametrize("cgroup", FREEZERS, indirect=True)
async def test_a_restarted_daemon_unpauses_a_container_and_knows_when_it_was_paused(cgroup):
    before = wall_clock()
    async with cgroup.pauser.paused(NAMES, 60):
        assert cgroup.is_frozen()
        during, successor = wall_clock(), pauser_of(cgroup.engine)
        await successor.recover()
        assert not cgroup.is_frozen()
    times = (before, during, wall_clock())
    assert [successor.was_paused("abc", at, at) for at in times] == [False, True, False]


@pytest.mark.parametrize("frozen", [0, 1])
async def test_paused_containers_are_resumed_at_the_time_limit(cgroup, frozen):
    put(cgroup.folder / "cgroup.events", f"frozen {frozen}")

    async def copy():
        assert frozen
        await trio.sleep_forever()

    with pytest.raises(FailedPrecondition, match="max-pause"):
        async with cgroup.pauser.paused(NAMES, 0.1):
            await copy()
    assert not cgroup.is_frozen()


async def test_containers_are_unpaused_with_an_error_if_the_watchdog_process_is_killed(cgroup):
    with pytest.raises(FailedPrecondition, match="guard process was stopped"):
        async with cgroup.pauser.paused(NAMES, 60) as guard:
            os.kill(guard, signal.SIGKILL)
    assert not cgroup.is_frozen()


async def test_pausing_fails_for_a_task_that_is_being_stopped(cgroup):
    async def stop():
        with cgroup.pauser.stopping("abc"):
            await trio.sleep_forever()

    with pytest.raises(FailedPrecondition, match="is stopping"):
        async with cgroup.pauser.paused(NAMES, 60):
            await stop()
    assert not cgroup.is_frozen()
    with cgroup.pauser.stopping("abc"), pytest.raises(FailedPrecondition, match="is stopping"):
        async with cgroup.pauser.paused(NAMES, 60):
            pass


@pytest.mark.parametrize(("streak", "health"), [(0, "starting"), (3, "unhealthy")])
def test_the_engines_pause_does_not_make_a_container_unhealthy(streak, health):
    state = {"Running": True, "Health": {"Status": "unhealthy", "FailingStreak": streak}}
    config = {"Healthcheck": {"Test": ["CMD", "true"]}}
    assert parse_container({"Id": "c", "State": state, "Config": config}).health == health


def test_a_failed_mount_does_not_show_its_password():
    message = "mount //127.0.0.1/x, data: user=a,password={}: no such device"
    assert mask_passwords(message.format("a b,,c:d")) == message.format("***")


@pytest.mark.parametrize(
    ("checks", "excused"),
    [("++ppp", True), ("++p--", True), ("pp---", False), ("-p-p-", False), ("-+--p", True)],
)
def test_health_checks_that_fail_during_a_pause_do_not_count(checks, excused):
    """One check in each second: + passed, - failed, p failed in a pause."""
    log = [dict.fromkeys(("Start", "End"), f"2026-01-01T00:00:0{n}Z") for n in range(5)]
    health = {"Status": "unhealthy", "FailingStreak": len(checks.split("+")[-1]), "Log": log}
    config = {"Healthcheck": {"Test": ["CMD", "true"]}}
    container = parse_container({"Id": "c", "State": {"Health": health}, "Config": config})

    def was_paused(_container, start, _end):
        return checks[start // SECOND % 60] == "p"

    assert is_unhealthy_from_pause(container, was_paused) is excused
