"""What fills the disks of a node, measured in real folders."""

import os
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
import trio
from swarmlet.cli.system import disk_owners
from swarmlet.engine.core.convert import SERVICE_NAME_LABEL
from swarmlet.errors import EngineUnavailable
from swarmlet.features.dashboard import disk_meter
from swarmlet.features.dashboard.disk_meter import DISK_OWNERS, DiskMeter, OwnersQuery
from swarmlet.features.problems.survey import DISK_SPACE
from swarmlet.model.disks import DiskOwner, DiskReport, DiskSpace, NodeDisk, NodeDisks, OwnerKind
from swarmlet.model.volumes.requests import ASIDE_LABEL
from swarmlet.runtime.folder_sizes import FolderCounter
from swarmlet.runtime.mount_table import parse_mounts

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.unit.api.access.stacks import VIEWER, VIEWER_OF_ALL
from tests.unit.api.http_client import ask, ask_as

#: The unit of the sizes in these tests, in which folders do not count.
UNIT = 128 << 10


def fill(path: Path, units: int) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.urandom(units * UNIT))
    return path


class Machine:
    """A node whose only disk is mounted at ``root``, and its engine."""

    def __init__(self, network, root, monkeypatch):
        self.root = root
        self.docker = root / "docker"
        self.docker.mkdir(parents=True)
        self.listed, self.listed_volumes, self.sizes, self.kept = [], [], {}, {}
        self._mountinfo = root.parent / "mountinfo"
        self._mountinfo.write_text("1 0 0:1 / / rw - overlay overlay rw\n")
        self.mount(root, "8:1", "ext4 /dev/sda1")
        monkeypatch.setattr(disk_meter, "MOUNTINFO", self._mountinfo)
        monkeypatch.setattr(disk_meter, "JOURNAL", root / "journal")
        monkeypatch.setattr(disk_meter, "_MIXED_FOLDERS", ())
        entries = disk_meter._entries
        monkeypatch.setattr(disk_meter, "_entries", lambda f: [] if f == Path("/") else entries(f))
        archive = SimpleNamespace(logs=self.kept, path=lambda task: root / "state/logs" / task)
        agent = mock.Mock(log_keeper=SimpleNamespace(archive=archive))
        nodes = network.add("w1")
        DiskMeter(feature_context(nodes=nodes, directory=root / "state", engine=self, agent=agent))
        self._manager = network.add("m1")

    def mount(self, path, device, kind_and_source):
        with self._mountinfo.open("a") as file:
            file.write(f"2 1 {device} / {path} rw shared:1 - {kind_and_source} rw\n")

    def container(self, ident, service="", mounts=()):
        labels = {SERVICE_NAME_LABEL: service} if service else None
        self.listed.append(
            {"Id": ident, "Names": [f"/{ident}"], "Labels": labels, "Mounts": mounts}
        )

    def volume(self, name, units, **labels):
        folder = fill(self.docker / "volumes" / name / "_data/file", units).parent
        self.listed_volumes.append({"Name": name, "Mountpoint": str(folder), "Labels": labels})
        return folder

    async def info(self):
        return {"DockerRootDir": str(self.docker), "Driver": "overlay"}

    async def containers(self):
        return self.listed

    async def volumes(self):
        return self.listed_volumes

    async def container_sizes(self):
        return self.sizes

    async def measure(self, *, others=False):
        self.report = await self._manager.call("w1", DISK_OWNERS, OwnersQuery(others=others))
        return self.owners(self.root)

    def owners(self, mount_point):
        """The units of a disk's named owners, by kind, name and services."""
        [disk] = [disk for disk in self.report.disks if disk.space.path == str(mount_point)]
        return {
            (owner.kind, owner.name.removeprefix(f"{self.root}/"), *owner.services): units
            for owner in disk.owners
            if (units := owner.size // UNIT) and (owner.name or owner.kind != "other")
        }


@pytest.fixture
async def machine(nursery, tmp_path, monkeypatch):
    return Machine(NodeNetwork(nursery, "m1", "w1"), tmp_path / "disk", monkeypatch)


def bind(source, *, writes=True):
    return {"Type": "bind", "Source": str(source), "RW": writes}


async def test_on_a_disk_without_inodes_the_container_with_the_files_is_shown(machine, monkeypatch):
    layer = machine.docker / "overlay/c1/diff"
    for number in range(30):
        fill(layer / str(number), 0)
    machine.container("c1", "web")
    machine.inspect = mock.AsyncMock(return_value={"GraphDriver": {"Data": {"UpperDir": layer}}})
    space = DiskSpace(path="", size=1 << 30, free=1 << 29, inodes=100, free_inodes=0)
    monkeypatch.setattr(disk_meter.probe, "disk_space", lambda _: [space])
    await machine.measure()
    shown = [
        row.get("Owner") for row in disk_owners._table_rows(DiskReport(nodes=(machine.report,)))
    ]
    assert "files in containers of web (31 files)" in shown


async def test_each_kind_of_disk_usage_is_counted_once_and_attributed_to_its_source(machine):
    root, docker = machine.root, machine.docker
    machine.container("c1", "web", [bind(root / "uploads"), bind(root / "home", writes=False)])
    machine.container("c2", "web", [bind("/"), bind(docker)])
    machine.container("c3", "db", [{"Type": "volume", "Name": "data"}])
    machine.container("plain")
    fill(docker / "containers/c1/c1-json.log", 1)
    fill(docker / "containers/c1/c1-json.log.1", 2)
    fill(docker / "containers/c2/local-logs/container.log", 1)
    fill(docker / "overlay-containers/plain/userdata/ctr.log", 1)
    fill(docker / "overlay/layer/file", 7)
    machine.sizes["c3"] = 2 * UNIT
    machine.volume("data", 3)
    machine.volume("data-aside-1", 2, **{ASIDE_LABEL: "data"})
    copy = fill(docker / "swarmlet-snapshots/other/1/data/file", 4)
    os.link(copy, copy.parents[2] / "in-the-next-snapshot")
    fill(docker / "swarmlet-snapshots/.restic-cache/index", 1)
    fill(docker / "swarmlet-snapshots/.work/0/file", 1)
    fill(root / "state/raft/log", 1)
    fill(root / "state/images/blob", 2)
    fill(root / "state/logs/t1", 3)
    machine.kept["t1"] = SimpleNamespace(origin=SimpleNamespace(service_name="job"))
    fill(root / "journal/system", 1)
    fill(root / "uploads/picture", 2)
    fill(root / "home/ann/film", 6)
    ours = {
        ("container-log", "", "web"): 4,
        ("container-log", "plain"): 1,
        ("images", ""): 5,
        ("container-files", "", "db"): 2,
        ("volume", "data", "db"): 3,
        ("set-aside", "data-aside-1"): 2,
        ("copy", "other"): 4,
        ("backup-cache", "docker/swarmlet-snapshots/.restic-cache"): 1,
        ("volume-work", ""): 1,
        ("state", ""): 1,
        ("image-store", ""): 2,
        ("kept-log", "", "job"): 3,
        ("journal", ""): 1,
        ("host-folder", "uploads", "web"): 2,
    }
    assert await machine.measure() == ours
    assert await machine.measure(others=True) == ours | {("other", "home"): 6}
    disk = machine.report.disks[-1]
    sizes = [owner.size for owner in disk.owners]
    assert (sizes, machine.report.warnings) == (sorted(sizes, reverse=True), ())
    assert sum(sizes) == disk.space.size - disk.space.free


async def test_data_is_counted_on_the_disk_that_holds_it_and_no_file_server_is_read(machine):
    database = fill(machine.root / "mnt/db/table", 3).parent
    machine.mount(database, "8:16", "xfs /dev/sdb")
    (machine.root / "link").symlink_to(database)
    shared = machine.volume("shared", 2)
    machine.mount(shared, "0:50", "nfs4 :/export")
    machine.container("c1", "db", [bind(machine.root / "link")])
    assert await machine.measure(others=True) == {}
    assert machine.owners(database) == {("host-folder", "link", "db"): 3}
    paths = [disk.space.path for disk in machine.report.disks]
    assert paths == ["/", str(machine.root), str(database)]


async def test_a_disk_that_only_the_engine_uses_is_not_counted_a_second_time_as_other_files(
    machine,
):
    machine.mount(machine.docker, "8:16", "xfs /dev/sdb")
    fill(machine.docker / "buildkit/cache", 2)
    await machine.measure(others=True)
    assert machine.owners(machine.docker) == {("images", ""): 2}


async def test_a_file_name_that_is_not_utf8_is_reported_with_a_replacement_character(machine):
    fill(machine.root / os.fsdecode(b"caf\xe9"), 1)
    assert await machine.measure(others=True) == {("other", "caf\ufffd"): 1}


async def test_a_node_whose_engine_is_away_still_shows_its_disk(machine):
    machine.volume("data", 3)
    fill(machine.root / "state/images/blob", 2)
    machine.containers = mock.AsyncMock(side_effect=EngineUnavailable("it is away"))
    assert await machine.measure(others=True) == {("other", "docker"): 3, ("image-store", ""): 2}
    assert machine.report.warnings == ("its engine does not answer, so its data has no names",)


async def test_an_engine_that_is_slow_to_measure_containers_is_not_awaited(machine, monkeypatch):
    monkeypatch.setattr(disk_meter, "SIZES_TIMEOUT", 0)
    machine.container_sizes = trio.sleep_forever
    fill(machine.docker / "overlay/layer/file", 2)
    assert await machine.measure() == {("images", ""): 2}
    assert "they count as images" in machine.report.warnings[0]


def test_at_the_deadline_small_folders_are_fully_counted_and_a_huge_one_is_marked_partial(
    tmp_path, monkeypatch
):
    for number in range(50):
        (tmp_path / "huge" / str(number)).mkdir(parents=True)
    fill(tmp_path / "small/deep/file", 1)
    ticks = iter(range(100))
    monkeypatch.setattr(time, "monotonic", lambda: next(ticks))
    counter = FolderCounter((), deadline=10)
    huge, small = (counter.add(str(tmp_path / name)) for name in ("huge", "small"))
    counter.count([huge, small])
    monkeypatch.undo()
    assert (huge.is_partial, small.is_partial, small.size // UNIT) == (True, False, 1)


def test_mounts_are_parsed_with_their_escapes():
    mounts = parse_mounts(
        "1 0 8:1 / /my\\040disk rw shared:1 master:2 - ext4 /dev/sda1 rw\n"
        "2 1 0:9 / /tank rw - zfs tank/data rw\n"
        "3 1 0:8 / /bucket rw - fuse.s3fs /dev/fuse rw\n"
        "4 1 0:7 / /run rw - tmpfs  rw\n"
    )
    on_disks = {str(path): mount.is_disk for path, mount in mounts.items()}
    assert on_disks == {"/my disk": True, "/tank": True, "/bucket": False, "/run": False}


# --- routes ---

SPACE = DiskSpace(path="/", size=100, free=40)


async def test_a_viewer_sees_the_free_disk_space_and_the_nodes_that_did_not_answer(api, backend):
    backend.node_calls.replies[DISK_SPACE] = lambda _: [SPACE]
    backend.silent.add(backend.add_node("w1").id)
    reply = await ask_as(api, VIEWER, "GET", "/swarmlet/disks")
    report = msgspec.json.decode(reply.body, type=DiskReport)
    assert [(node.name, node.disks) for node in report.nodes] == [("n1", (NodeDisk(space=SPACE),))]
    assert [node.name for node in report.missing] == ["w1"]


async def test_the_disk_usage_of_a_volumes_copy_is_attributed_to_the_volumes_service(api, backend):
    backend.works = True
    container = {"Image": "app", "Mounts": [{"Type": "volume", "Source": "data", "Target": "/d"}]}
    spec = {"Name": "db", "TaskTemplate": {"ContainerSpec": container}}
    assert (await ask(api, "POST", "/services/create", spec)).status == 201
    disk = NodeDisk(space=SPACE, owners=(DiskOwner(kind=OwnerKind.COPY, name="data", size=5),))
    backend.node_calls.replies[DISK_OWNERS] = lambda _: NodeDisks(disks=(disk,))
    backend.add_node("w1")
    reply = await ask(api, "GET", "/swarmlet/disks/owners?node=w1")
    [node] = msgspec.json.decode(reply.body, type=DiskReport).nodes
    assert (node.name, node.disks[0].owners[0].services) == ("w1", ("db",))
    assert (await ask_as(api, VIEWER_OF_ALL, "GET", "/swarmlet/disks/owners")).status == 403
