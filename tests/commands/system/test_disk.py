"""``system df`` and ``system prune`` on all nodes, through one manager."""

import re

import pytest
from msgspec.structs import replace
from swarmlet.features.dashboard import disk_meter
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.disks import DiskSpace
from swarmlet.model.naming import AS_COMPOSE_LABEL, STACK_LABEL
from swarmlet.model.volumes.requests import ASIDE_LABEL, SNAPSHOTS

from tests.commands.outages import refusing, silence, take_down
from tests.commands.service.helpers import run, writes
from tests.sim.cluster.host.storage import ANONYMOUS
from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.users import service_spec

MIB = 1 << 20
NAMELESS = "a" * 64


def leave_container(engine, name, labels=()):
    engine._create(name, {"Image": "serves:1", "Labels": dict(labels), "HostConfig": {}})


def litter(cluster):
    """Give each engine one task, and unused objects of each kind."""
    cluster.create(service_spec("web", "serves:1", len(cluster.machines)))
    for machine in cluster.machines.values():
        engine = machine.engine
        engine.images = {"serves:1", "old:1", "untagged"}
        leave_container(engine, "forgotten")
        engine.create_volume("named", {})
        engine.create_volume(NAMELESS, {ANONYMOUS: ""})
        machine.host.storage.build_cache.append(8)
    return cluster


@pytest.fixture
def cluster(make_cluster):
    return litter(make_cluster(workers=1))


def contents(cluster):
    """What n2 has besides its task."""
    engine = cluster.machines["n2"].engine
    stopped = (c["Name"] for c in engine.containers.values() if not c["State"]["Running"])
    return {*stopped, *engine.images, *engine.volumes} - {"serves:1"}


def test_df_has_a_line_for_each_node_and_one_for_all(cluster, cli):
    assert cluster.ok("system", "df").out.splitlines() == [
        "NODE   CONTAINERS   IMAGES     VOLUMES    BUILD CACHE   IN ALL   UNUSED",
        "n1     2 (20B)      3 (300B)   2 (100B)   1 (8B)        428B     268B",
        "n2     2 (20B)      3 (300B)   2 (100B)   1 (8B)        428B     268B",
        "all    4 (40B)      6 (600B)   4 (200B)   2 (16B)       856B     536B",
    ]
    assert cli("system", "df", "--format", "{{.Node}}").out == "n1\nn2\n"


def test_df_on_a_worker_shows_only_that_node(cluster):
    [row] = cluster.ok("system", "df", on="n2").out.splitlines()[1:]
    assert row.startswith("n2     2 (20B)")


def test_prune_on_a_pipe_shows_a_preview_and_removes_nothing(cluster):
    before = contents(cluster)
    done = run(cluster, "system prune")
    assert (done.status, writes(done)) == (7, [])
    assert "n2     1 (10B)      1 (100B)   0         1 (8B)        118B" in done.err
    assert "This removes all of the above (236B), and unused networks." in done.err
    assert "add --yes" in done.err
    assert contents(cluster) == before


def test_df_counts_the_image_store_on_the_nodes_that_hold_it(cluster, cli):
    cluster.ok("node", "update", "--availability=drain", "n2")
    manager = cluster.machines["n1"]
    cluster.sleep(5)
    wait(push_to_store, manager, "unused:1")
    cluster.create(service_spec("app", wait(push_to_store, manager, "app:1"), 0))
    (manager.disk.root / "images/blobs" / NAMELESS).write_bytes(bytes(6144))
    done = cli("system", "df", "--format", "{{.Node}}: {{.Store}}, {{.Unused}}")
    first, second = done.out.splitlines()
    assert first == "n1: 2 (6KiB), 4.3KiB"
    assert second.startswith("n2: 0, ")


def test_a_prune_is_done_by_every_node(cluster):
    command = cluster.start("system", "prune", "-f")
    assert cluster.finish(command).status == 0
    assert command.out.splitlines() == [
        "NODE   CONTAINERS   NETWORKS   VOLUMES   IMAGES   FREED",
        "n1     1            0          0         1        118B",
        "n2     1            0          0         1        118B",
    ]
    prefix = f"/swarmlet/nodes/{cluster.machines['n2'].node_id}"
    assert [r.path for r in command.requests if r.path.startswith(prefix)] == [
        *(f"{prefix}/{kind}/prune" for kind in ("containers", "networks", "images", "build")),
        f"{prefix}/swarmlet/images/sweep",
    ]
    assert contents(cluster) == {"old:1", "named", NAMELESS}
    cluster.ok("system", "prune", "--yes", "--all", "--volumes")
    assert contents(cluster) == {"named"}


def test_images_of_services_stay_on_nodes_that_do_not_run_them(cluster, cli):
    """An image may be in no registry, and any node may get a task at any time."""
    digest = f"sha256:{'ab' * 32}"
    cluster.create(service_spec("idle", f"docker.io/library/old:1@{digest}", 0))
    assert "1 (100B)" in cli("system", "prune", "--all").err
    cluster.ok("system", "prune", "--yes", "--all")
    assert contents(cluster) == {"old:1", "named", NAMELESS}
    [sent] = cluster.sent(f"POST /swarmlet/nodes/{cluster.machines['n2'].node_id}/images/prune")
    assert sent.body == {"Keep": ["old:1", f"old@{digest}", "serves:1"]}


def test_a_prune_spares_the_containers_and_networks_of_compose(cluster, cli):
    engine = cluster.machines["n2"].engine
    leave_container(engine, "shop-db-1", {"com.docker.compose.config-hash": "1"})
    for name, labels in (("shop_default", {"com.docker.compose.project": "shop"}), ("plain", {})):
        network = {"Id": name, "Name": name, "Labels": labels, "Created": "2020-01-01T00:00:00Z"}
        engine.networks[name] = network
    assert "n2     1 (10B)" in cli("system", "prune").err
    cluster.ok("system", "prune", "--yes")
    assert contents(cluster) & {"/shop-db-1", "/forgotten"} == {"/shop-db-1"}
    assert engine.networks.keys() & {"shop_default", "plain"} == {"shop_default"}


def test_prune_names_unresponsive_nodes_and_prunes_the_others(make_cluster):
    cluster = litter(make_cluster(workers=2))
    take_down(cluster, "n3")
    with refusing(cluster.machines["n2"].engine, "/containers/json", "it hangs"):
        done = cluster.run("system", "prune", "--yes")
    assert done.status == 1
    assert done.out.splitlines()[1:] == ["n1     1            0          0         1        118B"]
    assert "warning: n2 is not included: it hangs" in done.err
    assert "warning: n3 is not included: it is down" in done.err
    assert "error: n2, n3 did not answer" in done.err


def test_a_command_for_all_nodes_fails_with_the_permission_error_of_a_viewer(cli):
    for command in ("system df", "network doctor", "doctor --cluster"):
        done = cli(*command.split(), caller=Caller(role=ClientRole.VIEWER, name="ann"))
        assert done[:2] == (7, "")
        assert done.err.startswith("error: client ann is a viewer, and this request needs an admin")


# --- what fills the disks ---


@pytest.fixture
def filled(cluster):
    """The worker has little room, and six owners of different sizes."""
    machine = cluster.machines["n2"]
    engine = machine.engine
    machine.host.disk_space = DiskSpace(path="/", size=1024 * MIB, free=50 * MIB)
    engine.create_volume("data-aside-1", {ASIDE_LABEL: "data"})
    [container] = engine.running("web")
    folders = [
        engine.folder(NAMELESS),
        engine.folder("named"),
        engine.folder("data-aside-1"),
        engine.root / SNAPSHOTS / "data",
        engine.root / "containers" / container["Id"],
    ]
    for size, folder in enumerate(folders, 1):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "file").write_bytes(b"x" * size * MIB)
    return machine


def test_df_also_prints_the_free_space_and_the_largest_users_of_each_disk(cluster, filled):
    lines = [" ".join(line.split()) for line in cluster.ok("system", "df").err.splitlines()]
    assert lines[3] == "NODE DISK FREE SIZE USED BY"
    assert re.fullmatch(r"n2 \S+ 50MiB of 1GiB 95\d\S*MiB everything else", lines[5])
    assert lines[6:] == [
        "5MiB log of web",
        "4MiB copy of volume data",
        "3MiB data set aside in data-aside-1",
        "2MiB volume named",
        "",
        "swarmlet system df -v lists all, and says how to free it",
    ]


def test_df_prints_its_usual_table_although_other_nodes_run_other_releases(cluster):
    table = cluster.ok("system", "df").out
    cluster.script("GET /swarmlet/disks/owners", (404, {"message": "page not found"}))
    done = cluster.ok("system", "df")
    assert (done.out, "the daemon runs an older release" in done.err) == (table, True)
    report = cluster.get("/swarmlet/disks/owners?node=n2")
    report["nodes"][0]["disks"][0]["owners"] = [
        {"kind": "of-a-later-release", "size": 8 * MIB},
        {"kind": "copy", "name": "data", "services": ["db"], "size": 2 * MIB},
    ]
    report["missing"] = [{"id": "1", "name": "n1", "reason": "runs an older version"}]
    cluster.script("GET /swarmlet/disks/owners", (200, report))
    done = cluster.ok("system", "df")
    assert "8MiB   of-a-later-release\n" in done.err
    assert "2MiB   copy of volume data of db\n" in done.err
    assert done.err.endswith("warning: n1 is not included: runs an older version\n")


def test_verbose_df_says_how_to_free_space_and_does_not_call_the_engines_df(cluster, filled):
    (filled.root / "dump").write_bytes(b"x" * 2 * MIB)
    done = cluster.ok("system", "df", "-v", "n2")
    assert done.out.splitlines()[1].startswith("n2 ")
    assert done.out.splitlines()[-1].split() == ["1MiB", "volume", "a" * 12]
    assert "/n2/dump" in done.out
    assert "log of web: swarmlet service update --force web, then" in done.err
    assert "swarmlet volume rm --node n2 data-aside-1; it may have writes" in done.err
    assert not filled.engine.count("/system/df")
    rows = cluster.ok("system", "df", "-v", "--format", "{{.Node}} {{.Kind}} {{.Bytes}}").out
    assert 0 < int(re.search(r"n2 state (\d+)", rows)[1]) < MIB


def test_verbose_df_advises_a_compose_project_in_its_dialect(cluster, filled):
    labels = f"--label-add {AS_COMPOSE_LABEL}=true --label-add {STACK_LABEL}=shop"
    cluster.ok("service", "update", "-d", *labels.split(), "web")
    said = cluster.ok("system", "df", "-v", "n2").err
    assert "swarmlet compose -p shop up -d --force-recreate --no-deps web" in said


def test_verbose_df_marks_incomplete_sizes_and_names_silent_nodes(cluster, cli, monkeypatch):
    monkeypatch.setattr(disk_meter, "COUNT_TIMEOUT", 0)
    host = cluster.machines["n1"].host
    host.disk_space = replace(host.disk_space, inodes=1000, free_inodes=3)
    silence(cluster, "n2")
    done = cli("system", "df", "-v")
    assert done.status == 1
    assert re.search(r"B\+ +volume named", done.out)
    for text in ("could be counted in time", "room for 3 more files", "n2 did not answer"):
        assert text in done.err
