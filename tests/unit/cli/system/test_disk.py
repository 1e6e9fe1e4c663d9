"""``system df`` and ``system prune`` on all nodes, through one manager."""

import pytest
from swarmlet.cli.system import disk as system_disk
from swarmlet.cli.system.disk import DiskAmount, DiskUsage, PruneOptions
from swarmlet.display.disks import how_to_free
from swarmlet.model.disks import DiskOwner, OwnerKind
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi
from tests.fakes.images import listed_image

M, W = swarm.node("mgr-1")["ID"], swarm.node("wrk-1")["ID"]
TASK = "com.docker.swarm.task.id"


def container(state: str, task: str = "", size: int = 10) -> Json:
    labels = {TASK: task} if task else {}
    return {"State": state, "SizeRw": size, "Labels": labels, "ImageID": "i0"}


def image(size: int, *names: str, users: int = 0, shared: int = 0) -> Json:
    tags = {"Id": "i1", "RepoTags": list(names)}
    return tags | {"Size": size, "SharedSize": shared, "Containers": users}


DISK: Json = {
    "LayersSize": 900,
    "Containers": [
        container("running", "t1"),
        container("exited", "t1"),
        container("exited", "t0"),
        container("created"),
    ],
    "Images": [
        image(500, "app:1", users=2),
        image(300, "old:1", shared=100),
        image(100, "<none>:<none>"),
    ],
    "Volumes": [
        {"Name": "data", "Labels": None, "UsageData": {"RefCount": 0, "Size": 40}},
        {"Name": "a" * 64, "Labels": None, "UsageData": {"RefCount": 0, "Size": 50}},
        {"Name": "b" * 64, "Labels": None, "UsageData": {"RefCount": 1, "Size": 60}},
    ],
    "BuildCache": [
        {"Size": 7, "InUse": True, "Shared": False},
        {"Size": 8, "InUse": False, "Shared": False},
        {"Size": 9, "InUse": False, "Shared": True},
    ],
}


def test_used_space_counts_shared_layers_and_cache_once():
    assert system_disk.used_space(DISK) == DiskUsage(
        DiskAmount(4, 40), DiskAmount(3, 900), DiskAmount(3, 150), DiskAmount(3, 15)
    )
    assert system_disk.used_space({"Images": None, "Volumes": None}) == DiskUsage()


@pytest.mark.parametrize(
    ("options", "images", "volumes"),
    [
        (
            PruneOptions(all_images=True, keep=frozenset({"old:1"})),
            DiskAmount(1, 100),
            DiskAmount(),
        ),
        (PruneOptions(), DiskAmount(1, 100), DiskAmount()),
        (PruneOptions(all_images=True, volumes=True), DiskAmount(2, 300), DiskAmount(1, 50)),
    ],
)
def test_reclaimable_space_counts_only_unused_objects(options, images, volumes):
    """The stopped container of a live task stays, because it is started again."""
    space = system_disk.reclaimable_space(DISK, {"t1"}, options)
    assert space == DiskUsage(DiskAmount(2, 20), images, volumes, DiskAmount(1, 8))


def test_images_and_volumes_of_stopped_containers_are_reclaimable():
    ended = container("exited") | {"ImageID": "i1", "Mounts": [{"Name": "a" * 64}]}
    disk: Json = {
        "Containers": [ended],
        "Images": [image(100, "app:1", users=1)],
        "Volumes": [{"Name": "a" * 64, "UsageData": {"RefCount": 1, "Size": 5}}],
    }
    options = PruneOptions(all_images=True, volumes=True)
    assert system_disk.reclaimable_space(disk, (), options) == DiskUsage(
        DiskAmount(1, 10), DiskAmount(1, 100), DiskAmount(1, 5)
    )
    disk["Images"][0]["Containers"] = disk["Volumes"][0]["UsageData"]["RefCount"] = 2
    assert system_disk.reclaimable_space(disk, (), options) == DiskUsage(DiskAmount(1, 10))


@pytest.fixture
def cluster(api):
    """Two nodes with the same disk contents."""
    api.on("GET /tasks", [{"ID": "t1", "Status": {"State": "running"}}])
    for prefix in (f"/swarmlet/nodes/{M}", f"/swarmlet/nodes/{W}", ""):
        api.on(f"GET {prefix}/system/df", DISK)
        api.on(
            f"POST {prefix}/containers/prune",
            {"ContainersDeleted": ["a", "b"], "SpaceReclaimed": 20},
        )
        api.on(f"POST {prefix}/networks/prune", {"NetworksDeleted": None})
        api.on(f"POST {prefix}/volumes/prune", {"VolumesDeleted": ["v"], "SpaceReclaimed": 50})
        gone = [{"Untagged": "x"}, {"Deleted": "sha256:x"}]
        api.on(f"POST {prefix}/images/prune", {"ImagesDeleted": gone, "SpaceReclaimed": 100})
        api.on(f"POST {prefix}/build/prune", {"CachesDeleted": [], "SpaceReclaimed": 0})
    return api


def pruned(api: FakeApi) -> list[str]:
    return [request.path for request in api.requests if request.method == "POST"]


def test_df_has_a_line_for_each_node_and_one_for_all(cluster, cli):
    done = cli("system", "df")
    assert (done.status, done.out.splitlines()) == (
        0,
        [
            "NODE    CONTAINERS   IMAGES       VOLUMES    BUILD CACHE   IN ALL   UNUSED",
            "mgr-1   4 (40B)      3 (900B)     3 (150B)   3 (15B)       1.1KiB   378B",
            "wrk-1   4 (40B)      3 (900B)     3 (150B)   3 (15B)       1.1KiB   378B",
            "all     8 (80B)      6 (1.8KiB)   6 (300B)   6 (30B)       2.2KiB   756B",
        ],
    )
    assert cli("system", "df", "--format", "{{.Node}}").out == "mgr-1\nwrk-1\n"


def test_df_on_a_worker_shows_only_that_node(cluster, cli):
    cluster.on("GET /info", swarm.info("wrk-1", manager=False))
    assert cli("system", "df").out.splitlines()[1].startswith("wrk-1   4 (40B)")
    assert not cluster.sent("GET /tasks")


def test_prune_on_a_pipe_shows_a_preview_and_removes_nothing(cluster, cli):
    done = cli("system", "prune")
    assert done.status == 7
    assert "wrk-1   2 (20B)      1 (100B)   0         1 (8B)        128B" in done.err
    assert "This removes all of the above (256B), and unused networks." in done.err
    assert "add --yes" in done.err
    assert pruned(cluster) == []


def test_df_counts_the_image_store_on_the_nodes_that_hold_it(cluster, cli):
    cluster.on("GET /swarmlet/images", [listed_image(M), listed_image(M, Services=["web"])])
    cluster.on(f"GET /swarmlet/nodes/{M}/swarmlet/images/usage", {"Size": 6144})
    done = cli("system", "df", "--format", "{{.Node}}: {{.Store}}, {{.Unused}}")
    assert done.out.splitlines() == ["mgr-1: 2 (6KiB), 2.4KiB", "wrk-1: 0, 378B"]


def test_a_prune_is_done_by_every_node(cluster, cli):
    done = cli("system", "prune", "-f")
    assert done.status == 0
    assert done.out.splitlines() == [
        "NODE    CONTAINERS   NETWORKS   VOLUMES   IMAGES   FREED",
        "mgr-1   2            0          0         1        120B",
        "wrk-1   2            0          0         1        120B",
    ]
    prefix = f"/swarmlet/nodes/{W}"
    kinds = ("containers", "networks", "images", "build")
    assert [path for path in pruned(cluster) if path.startswith(prefix)] == [
        *(f"{prefix}/{kind}/prune" for kind in kinds),
        f"{prefix}/swarmlet/images/sweep",
    ]
    assert cluster.sent(f"POST {prefix}/images/prune")[0].filters == {"dangling": ["true"]}
    cli("system", "prune", "--yes", "--all", "--volumes")
    assert cluster.sent(f"POST {prefix}/images/prune")[1].filters == {"dangling": ["false"]}
    assert cluster.sent(f"POST {prefix}/volumes/prune")


def test_images_of_services_stay_on_nodes_that_do_not_run_them(cluster, cli):
    """An image may be in no registry, and any node may get a task at any time."""
    service = swarm.service("web")
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = "docker.io/library/old:1@sha256:ab"
    cluster.on("GET /services", [service])
    cli("system", "prune", "--yes", "--all")
    [sent] = cluster.sent(f"POST /swarmlet/nodes/{W}/images/prune")
    assert sent.body == {"Keep": ["old:1", "old@sha256:ab"]}
    assert "1 (100B)" in cli("system", "prune", "--all").err


def test_a_prune_spares_the_containers_and_networks_of_compose(cluster, cli):
    cli("system", "prune", "--yes")
    [containers] = cluster.sent(f"POST /swarmlet/nodes/{W}/containers/prune")
    [networks] = cluster.sent(f"POST /swarmlet/nodes/{W}/networks/prune")
    assert containers.filters == {"label!": ["com.docker.compose.config-hash"]}
    assert networks.filters == {"label!": ["com.docker.compose.project"]}
    stopped = container("exited") | {"Labels": {"com.docker.compose.config-hash": "1"}}
    space = system_disk.reclaimable_space({"Containers": [stopped]}, (), PruneOptions())
    assert space == DiskUsage()


def test_prune_names_unresponsive_nodes_and_prunes_the_others(cluster, cli):
    nodes = [swarm.node("mgr-1"), swarm.node("wrk-1"), swarm.node("wrk-2", state="down")]
    cluster.on("GET /nodes", nodes)
    cluster.refuse(f"POST /swarmlet/nodes/{W}/containers/prune", 503, "it hangs")
    done = cli("system", "prune", "--yes")
    assert done.status == 1
    assert done.out.splitlines()[1:] == ["mgr-1   2            0          0         1        120B"]
    assert "warning: wrk-1 is not included: it hangs" in done.err
    assert "warning: wrk-2 is not included: it is down" in done.err
    assert "error: wrk-1, wrk-2 did not answer" in done.err


@pytest.mark.parametrize("command", ["system df", "network doctor", "doctor --cluster"])
def test_a_command_for_all_nodes_fails_with_the_permission_error_of_a_viewer(cluster, cli, command):
    refusal = "client ann is a viewer, and this request needs an admin"
    cluster.refuse("GET /swarmlet/network/check", 403, refusal)
    for node in (M, W):
        for path in ("system/df", "swarmlet/host"):
            cluster.refuse(f"GET /swarmlet/nodes/{node}/{path}", 403, refusal)
    done = cli(*command.split())
    assert (done.status, done.out) == (7, "")
    assert done.err.startswith(f"error: {refusal}")


def test_reclaimable_image_space_never_exceeds_the_size_of_all_layers():
    """The containerd store counts compressed layers in the size of an image only."""
    disk = {"LayersSize": 900, "Images": [image(1300)]}
    assert system_disk.reclaimable_space(disk, (), PruneOptions()).images == DiskAmount(1, 900)


# --- what fills the disks ---

MIB = 1 << 20

OWNERS: Json = [
    {"kind": "other", "size": 900 * MIB},
    {"kind": "container-log", "services": ["chatty"], "size": 30 * MIB},
    {"kind": "copy", "name": "data", "services": ["db"], "size": 20 * MIB},
    {"kind": "set-aside", "name": "data-aside-1", "size": 9 * MIB},
    {"kind": "of-a-later-release", "size": 8 * MIB},
    {"kind": "volume", "name": "a" * 64, "size": 7 * MIB},
    {"kind": "state", "size": 5},
]


def disk_report(owners: Json = OWNERS, missing: Json = (), **space: int) -> Json:
    disk = {"space": {"path": "/", "size": 1024 * MIB, "free": 50 * MIB} | space, "owners": owners}
    return {"nodes": [{"name": "wrk-1", "disks": [disk]}], "missing": missing}


def test_df_adds_the_free_space_and_the_largest_owners_beside_its_table(cluster, cli):
    cluster.refuse("GET /swarmlet/disks/owners", 404, "page not found")
    as_released = cli("system", "df")
    assert "the daemon runs an older release" in as_released.err
    older = {"id": M, "name": "mgr-1", "reason": "runs an older version"}
    cluster.on("GET /swarmlet/disks/owners", disk_report(missing=[older]))
    done = cli("system", "df")
    assert (done.status, done.out) == (0, as_released.out)
    assert done.err.splitlines()[3:] == [
        "NODE    DISK   FREE            SIZE     USED BY",
        "wrk-1   /      50MiB of 1GiB   900MiB   everything else",
        "                               30MiB    log of chatty",
        "                               20MiB    copy of volume data of db",
        "                               9MiB     data set aside in data-aside-1",
        "                               8MiB     of-a-later-release",
        "",
        "swarmlet system df -v lists all, and says how to free it",
        "warning: mgr-1 is not included: runs an older version",
    ]


def test_verbose_df_says_how_to_free_each_kind_and_does_not_wait_for_engines(cluster, cli):
    cluster.on("GET /swarmlet/disks/owners", disk_report())
    done = cli("system", "df", "-v", "wrk-1")
    assert (done.status, done.out.splitlines()[-1].split()) == (0, ["7MiB", "volume", "a" * 12])
    assert "log of chatty: swarmlet service update --force chatty, then" in done.err
    assert "swarmlet volume rm --node wrk-1 data-aside-1; it may have writes" in done.err
    assert [
        (r.path, r.query) for r in cluster.requests if "/disks" in r.path or "/df" in r.path
    ] == [("/swarmlet/disks/owners", {"others": "1", "node": "wrk-1"})]
    rows = cli("system", "df", "-v", "--format", "{{.Node}} {{.Kind}} {{.Bytes}}").out.splitlines()
    assert rows[-1] == "wrk-1 state 5"


def test_verbose_df_says_what_it_does_not_know(cluster, cli):
    unfinished = [{"kind": "volume", "name": "mail", "size": 4096, "is_partial": True}]
    silent = [{"id": M, "name": "mgr-1", "reason": "does not answer"}]
    report = disk_report(unfinished, silent, inodes=1000, free_inodes=3)
    cluster.on("GET /swarmlet/disks/owners", report)
    done = cli("system", "df", "-v")
    assert done.status == 1
    assert "4KiB+   volume mail" in done.out
    for text in ("could be counted in time", "room for 3 more files", "mgr-1 did not answer"):
        assert text in done.err


@pytest.mark.parametrize("kind", OwnerKind)
def test_each_kind_of_owner_has_advice_that_never_removes_a_services_volume(kind):
    owner = DiskOwner(kind=kind, name="data", services=("db",))
    advice = how_to_free(owner, "w1")
    assert bool(advice) == (kind not in {OwnerKind.STATE, OwnerKind.OTHER})
    assert ("volume rm" in advice) == (kind is OwnerKind.SET_ASIDE)


def test_the_advice_for_a_copy_without_a_service_warns_that_the_volume_goes_too():
    advice = how_to_free(DiskOwner(kind=OwnerKind.COPY, name="data"), "w1")
    assert advice == "swarmlet volume rm data, which also removes the volume itself"
