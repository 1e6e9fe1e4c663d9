"""How ``system df`` and ``system prune`` count space, and what they advise."""

import pytest
from swarmlet.cli.system import disk as system_disk
from swarmlet.cli.system.disk import DiskAmount, DiskUsage, MeasuredNode, PruneOptions
from swarmlet.display.disks import how_to_free
from swarmlet.model.disks import DiskOwner, OwnerKind
from swarmlet.model.json_types import Json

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
    assert system_disk.used_space(MeasuredNode(DISK)) == DiskUsage(
        DiskAmount(4, 40), DiskAmount(3, 900), DiskAmount(3, 150), DiskAmount(3, 15)
    )
    assert system_disk.used_space(MeasuredNode({"Images": None, "Volumes": None})) == DiskUsage()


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
    space = system_disk.reclaimable_space(MeasuredNode(DISK), {"t1"}, options)
    assert space == DiskUsage(DiskAmount(2, 20), images, volumes, DiskAmount(1, 8))


def test_images_and_volumes_of_stopped_containers_are_reclaimable():
    ended = container("exited") | {"ImageID": "i1", "Mounts": [{"Name": "a" * 64}]}
    disk: Json = {
        "Containers": [ended],
        "Images": [image(100, "app:1", users=1)],
        "Volumes": [{"Name": "a" * 64, "UsageData": {"RefCount": 1, "Size": 5}}],
    }
    options = PruneOptions(all_images=True, volumes=True)
    assert system_disk.reclaimable_space(MeasuredNode(disk), (), options) == DiskUsage(
        DiskAmount(1, 10), DiskAmount(1, 100), DiskAmount(1, 5)
    )
    disk["Images"][0]["Containers"] = disk["Volumes"][0]["UsageData"]["RefCount"] = 2
    assert system_disk.reclaimable_space(MeasuredNode(disk), (), options) == DiskUsage(
        DiskAmount(1, 10)
    )


def test_reclaimable_image_space_never_exceeds_the_size_of_all_layers():
    """The containerd store counts compressed layers in the size of an image only."""
    disk = {"LayersSize": 900, "Images": [image(1300)]}
    assert system_disk.reclaimable_space(
        MeasuredNode(disk), (), PruneOptions()
    ).images == DiskAmount(1, 900)


@pytest.mark.parametrize("kind", OwnerKind)
def test_the_advice_for_freeing_disk_space_never_removes_a_services_volume(kind):
    owner = DiskOwner(kind=kind, name="data", services=("db",))
    advice = how_to_free(owner, "w1", {})
    assert bool(advice) == (kind not in {OwnerKind.STATE, OwnerKind.OTHER})
    assert ("volume rm" in advice) == (kind is OwnerKind.SET_ASIDE)


def test_the_advice_to_remove_an_unused_copy_warns_that_it_removes_the_volume_too():
    advice = how_to_free(DiskOwner(kind=OwnerKind.COPY, name="data"), "w1", {})
    assert advice == "swarmlet volume rm data, which also removes the volume itself"


def test_a_full_volume_has_advice_for_one_node_that_deletes_no_database_files():
    advice = how_to_free(DiskOwner(kind=OwnerKind.VOLUME, name="data", services=("up",)), "w1", {})
    assert "volume move data NODE" in advice
    assert "if it holds no database, delete files with swarmlet run up COMMAND" in advice
