"""Prunes and volumes: requests that the engine alone would handle wrongly."""

from types import SimpleNamespace

import msgspec
import pytest
from swarmlet.agent.volumes import stamps
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.api.backend import LocalState
from swarmlet.engine.core.convert import TASK_LABEL
from swarmlet.features.volumes.node.server import VolumeServer
from swarmlet.model.json_types import Json
from swarmlet.model.objects import TaskState
from swarmlet.runtime.clock import SECOND

from tests.fakes.backend import START
from tests.fakes.engine import FakeEngine, Script, Visit
from tests.unit.api.http_client import ask


def answering(body: Json, status: int = 200) -> Script:
    async def answer(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(status, msgspec.json.encode(body))

    return answer


def removed(engine: FakeEngine) -> list[str]:
    """Last parts of the paths that were deleted."""
    return [v.target.rpartition("/")[2] for v in engine.visits if v.method == "DELETE"]


def has_containers(engine: FakeEngine, **labels: dict[str, str]) -> None:
    """Give the engine stopped containers; the one named ``busy`` cannot be removed."""
    created = START // SECOND - 1
    result = [
        {"Id": name, "Labels": own, "Created": created, "SizeRw": 10}
        for name, own in labels.items()
    ]
    engine.scripts["/v1.41/containers/json"] = answering(result)
    for name in labels:
        gone = answering({"message": "running"}, 409) if name == "busy" else answering(None)
        engine.scripts[f"/v1.41/containers/{name}"] = gone


async def test_container_prune_spares_the_containers_of_live_tasks(api, engine, backend):
    """Containers of ended tasks are removed, as in Docker."""
    body = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}}
    body["Mode"] = {"Replicated": {"Replicas": 2}}
    await ask(api, "POST", "/services/create", body)
    live, ended = backend.store.tasks()
    backend.end(ended, TaskState.SHUTDOWN)
    has_containers(
        engine,
        mine={},
        busy={},
        kept={"keep": ""},
        live={TASK_LABEL: live.id},
        ended={TASK_LABEL: ended.id},
    )
    reply = await ask(api, "POST", '/containers/prune?filters={"label!":["keep"]}')
    assert reply.json == {"ContainersDeleted": ["mine", "ended"], "SpaceReclaimed": 20}
    assert removed(engine) == ["mine", "busy", "ended"]
    late = '{"until":["1h"]}'
    assert (await ask(api, "POST", f"/containers/prune?filters={late}")).json == {
        "ContainersDeleted": None,
        "SpaceReclaimed": 0,
    }


async def test_image_prune_keeps_the_tags_that_containers_use(api, engine):
    """The engine keeps only one tag, but a restarted task needs its own."""
    images = [
        {"Id": "sha256:a", "RepoTags": ["app:1", "app:latest", "old/app:1"]},
        {"Id": "sha256:b", "RepoTags": ["db:1"]},
    ]
    gone = [{"Untagged": "app:1"}, {"Untagged": "old/app:1"}, {"Deleted": "sha256:c"}]
    containers = [{"Image": "app:1"}, {"Image": "db:1"}]
    engine.scripts["/v1.41/containers/json"] = answering(containers)
    engine.scripts["/v1.41/images/json"] = answering(images)
    engine.scripts["/v1.41/images/sha256:a/tag"] = answering(None, 201)
    engine.scripts["/v1.41/images/prune"] = answering({"ImagesDeleted": gone, "SpaceReclaimed": 7})
    reply = await ask(api, "POST", '/images/prune?filters={"dangling":["false"]}')
    assert reply.json == {"ImagesDeleted": gone[1:], "SpaceReclaimed": 7}
    assert engine.visits[-1].target == "/v1.41/images/sha256:a/tag?repo=app&tag=1"
    images[0]["RepoTags"] = ["app:1"]
    engine.scripts["/v1.41/images/json"] = answering(images)
    assert (await ask(api, "POST", "/images/prune")).json == {
        "ImagesDeleted": gone,
        "SpaceReclaimed": 7,
    }


async def test_image_prune_spares_the_images_named_in_keep(api, engine):
    """The command line sends their names: a node does not have other nodes' tasks."""

    def image(name: str, *tags: str, users: int = 0, digest: str = "") -> Json:
        result = {"Id": name, "RepoTags": list(tags), "RepoDigests": [digest] if digest else []}
        return result | {"Containers": users, "Size": 9, "SharedSize": 2, "Created": 1}

    images = [
        image("used", "app:1", users=1),
        image("kept", "web:1", "web:2"),
        image("pinned", digest="db@sha256:ab"),
        image("old", "old:1", "hub:5000/old:2"),
        image("bare", "<none>:<none>"),
    ]
    as_podman = [entry | {"RepoTags": ["latest"], "RepoDigests": None} for entry in images]
    engine.scripts["/v1.41/system/df"] = answering({"Images": as_podman})
    engine.scripts["/v1.41/images/json"] = answering(images)
    engine.scripts["/v1.41/containers/json"] = answering([{"ImageID": "sha256:used"}])
    for name in ("old:1", "hub:5000/old:2", "bare"):
        engine.scripts[f"/v1.41/images/{name}"] = answering([])
    keep = {"Keep": ["web:2", "db@sha256:ab"]}
    reply = await ask(api, "POST", '/images/prune?filters={"dangling":["false"]}', keep)
    gone = [{"Deleted": "old"}, {"Deleted": "bare"}]
    assert reply.json == {"ImagesDeleted": gone, "SpaceReclaimed": 14}
    assert removed(engine) == ["old:1", "old:2", "bare"]


def volume(name: str, users: int = 0, **labels: str) -> Json:
    return {"Name": name, "Labels": labels or None, "UsageData": {"Size": 5, "RefCount": users}}


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ("{}", ["a" * 64]),
        ('{"all":["true"]}', ["a" * 64, "data", "kept"]),
        ('{"all":{"1":true},"label!":{"keep":true}}', ["a" * 64, "data"]),
        ('{"all":["false"]}', ["a" * 64]),
    ],
)
async def test_volume_prune_on_an_old_engine_spares_named_volumes_unless_all_is_set(
    api, engine, filters, expected
):
    """An old engine would remove them, which only old clients expect."""
    volumes = [volume("a" * 64), volume("b" * 64, 1), volume("data"), volume("kept", keep="yes")]
    engine.scripts["/v1.41/system/df"] = answering({"Volumes": volumes})
    for entry in volumes:
        engine.scripts[f"/v1.41/volumes/{entry['Name']}"] = answering(None)
    reply = await ask(api, "POST", f"/v1.47/volumes/prune?filters={filters}")
    assert reply.json == {"VolumesDeleted": expected, "SpaceReclaimed": 5 * len(expected)}
    assert removed(engine) == expected


async def test_an_old_clients_volume_prune_goes_to_the_engine(api, engine):
    engine.scripts["/v1.41/volumes/prune"] = answering({"VolumesDeleted": ["data"]})
    reply = await ask(api, "POST", "/v1.41/volumes/prune")
    assert reply.json == {"VolumesDeleted": ["data"]}


@pytest.mark.parametrize("trouble", ["locked", "damaged record"])
async def test_a_node_without_its_list_of_managed_volumes_does_not_prune_stamped_volumes(
    api, engine, backend, tmp_path, trouble
):
    if trouble == "locked":
        backend.become(LocalState(state="locked", node_id="n1"))
    else:
        path = tmp_path / "volumes.json"
        path.write_text('{"protected": ["da')
        await VolumeLedger(path).save()  # the doubt must outlast a restart
        backend.parts[VolumeServer] = SimpleNamespace(protected=VolumeLedger(path).protected)
    for name in ("data", "junk"):
        (tmp_path / name).mkdir()
        script = answering({"Name": name, "Mountpoint": str(tmp_path / name / "_data")})
        engine.scripts[f"/v1.41/volumes/{name}"] = engine.scripts[f"/volumes/{name}"] = script
    (tmp_path / "data" / stamps.FILE).write_text("7\n")
    engine.scripts["/v1.41/system/df"] = answering({"Volumes": [volume("data"), volume("junk")]})
    engine.scripts["/v1.41/volumes/prune"] = answering({"VolumesDeleted": ["data", "junk"]})

    assert (await ask(api, "POST", "/v1.41/volumes/prune")).json["VolumesDeleted"] == ["junk"]
    assert "belongs to the cluster" in (await ask(api, "DELETE", "/v1.41/volumes/data")).message
    assert (await ask(api, "DELETE", "/v1.41/volumes/junk")).status == 200
    assert removed(engine) == ["junk", "junk"]


async def test_csi_cluster_volumes_are_refused_and_other_volumes_go_to_the_engine(api, engine):
    """An old engine would create an ordinary volume instead."""
    engine.scripts["/v1.41/volumes/create"] = answering({"Name": "data"}, 201)
    body: Json = {"Name": "data", "Driver": "csi", "ClusterVolumeSpec": {"Group": ""}}
    refused = await ask(api, "POST", "/v1.47/volumes/create", body)
    assert (refused.status, "cluster volumes" in refused.message) == (501, True)
    assert (await ask(api, "PUT", "/v1.47/volumes/data?version=3", {"Spec": {}})).status == 501
    assert all("volumes" not in visit.target for visit in engine.visits)
    del body["ClusterVolumeSpec"]
    assert (await ask(api, "POST", "/v1.47/volumes/create", body)).status == 201
    assert engine.visits[-1].body == msgspec.json.encode(body)
