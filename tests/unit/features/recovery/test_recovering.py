"""Reading a place, beginning its recovery and loading its images, with real restic."""

import shutil
from base64 import b64encode
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.control.cluster_backups import timing
from swarmlet.control.volumes import operations
from swarmlet.errors import Unavailable
from swarmlet.features.cluster_backups.repository import ClusterRepository
from swarmlet.features.images.blobs import BlobStore
from swarmlet.features.images.node import NodeImages
from swarmlet.features.recovery import leader
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.manager.loops import feed_changes
from swarmlet.model.cluster_backups import layout
from swarmlet.model.cluster_backups.settings import ClusterBackups
from swarmlet.model.images.manifests import digest_of
from swarmlet.model.objects import NodeState, NodeStatus, StoredImage
from swarmlet.model.recovery import FoundBackup
from swarmlet.model.volumes.records import OperationKind, VolumeOperation
from swarmlet.runtime.polling import poll_until
from swarmlet.security import backups
from swarmlet.state import commands, snapshot
from swarmlet.state.stopping import held_services

from tests.fakes.backend import FakeBackend
from tests.fakes.nodes import feature_context, leader_context
from tests.fakes.restic import add_key, create_repository
from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_network, a_service
from tests.needs import needs
from tests.unit.api.http_client import ask
from tests.unit.control.recovery.lost_cluster import LostCluster
from tests.unit.control.recovery.test_recovery import changed
from tests.unit.manager.rig import Rig

pytestmark = needs("restic")

SECRET = b"RESTIC_PASSWORD=admin\n"
LAYER = b"the only layer"
DIGEST = digest_of(LAYER)
#: A copy that only one stack may use, and an image that was pushed.
PRIVATE = StoredImage(
    id=f"private@{DIGEST}", blobs={DIGEST: len(LAYER)}, cached=True, open_to=("shop",)
)
PUSHED = StoredImage(id=f"app@{DIGEST}", blobs=PRIVATE.blobs)


@pytest.fixture
def backend():
    return FakeBackend(active=False)


class Place:
    """The backups of a cluster that had them in /place, and has a volume and two images."""

    def __init__(self, root):
        self.root, self.folder = root, root / "copy"
        create_repository(self.folder / "cluster", "admin")
        add_key(
            self.folder / "volumes", create_repository(self.folder / "volumes", "admin"), "nodes"
        )
        self.repository = ClusterRepository(str(self.folder), SECRET, root / "cache")
        settings = ClusterBackups(
            place="/place", secret=SECRET, volumes_secret=b"RESTIC_PASSWORD=nodes"
        )
        self.world = world = LostCluster(place=settings)
        world.ok(*(commands.PutImage(image=replace(i, holders=("n1",))) for i in (PRIVATE, PUSHED)))
        services = (a_service("web", image=PUSHED.id), a_service("api", image=PRIVATE.id))
        world.deploy(with_volumes("db", "data"), *services)
        world.back_up()
        world.networks(a_network("shop", subnet="10.0.1.0/24"))

    async def save(self, layer=LAYER, cluster_id="c"):
        work = self.root / "work"
        shutil.rmtree(work, ignore_errors=True)
        work.mkdir()
        (self.root / DIGEST).write_bytes(layer)
        image = await self.repository.save_image(PUSHED.id, self.root, [DIGEST])
        manifest = layout.BackupManifest(cluster_id=cluster_id, version="0.5.0", taken="")
        state = snapshot.snapshot_store(self.world.store)()
        images = {layout.image_key([DIGEST]): image}
        return await self.repository.save_state(state, manifest, images, work=work, after=0)

    async def save_volume(self):
        folder = self.root / "volumes/data/_data"
        folder.mkdir(parents=True)
        (folder / "rows").write_text("rows")
        repository = Repository(f"{self.folder}/volumes", SECRET, self.root / "cache")
        ident = await repository.save("unchecked", [folder], parent="", after=0)
        await repository.confirm(ident, ["data"], None)

    def body(self, secret=SECRET, **fields):
        return {"Source": str(self.folder), "Secret": b64encode(secret).decode(), **fields}

    def files(self):
        return {path: path.stat().st_mtime_ns for path in self.folder.rglob("*")}


@pytest.fixture
def place(tmp_path, monkeypatch):
    monkeypatch.setattr(backups, "_COST", {"n": 2, "r": 1, "p": 1})
    return Place(tmp_path)


async def survey(api, body):
    reply = await ask(api, "POST", "/swarmlet/recovery/survey", body)
    assert reply.status == 200, reply.json
    return msgspec.convert(reply.json, FoundBackup)


async def begin(api, backend, body):
    """The state with which the machine founds its cluster."""
    reply = await ask(api, "POST", "/swarmlet/recovery/begin", body)
    assert reply.status == 200, reply.json
    return snapshot.read_backup(backend.restored.state)


async def test_the_preview_of_a_recovery_lists_the_backups_contents_and_writes_nothing(
    api, backend, place
):
    ident = await place.save()
    await place.save_volume()  # later than the state, which so knows nothing of it
    place.world.deploy(with_volumes("cache", "keys", replicas=2))
    latest = await place.save(cluster_id="next")
    before = place.files()
    found = await survey(api, place.body())
    assert (found.id, found.services, found.images, found.missing_images) == (latest, 4, 2, ())
    assert list(found.other_clusters) == [ident]
    data, keys = found.volumes
    assert (data.names, data.repository, data.problem) == (("data",), f"{place.folder}/volumes", "")
    assert data.taken
    assert (keys.names, keys.problem) == (("keys",), "it was not backed up")
    assert (await survey(api, place.body(Backup=ident[:8]))).services == 3
    assert (place.files(), backend.restored) == (before, None)
    await place.save()  # the replaced cluster has ended a backup that it had begun
    assert (await survey(api, place.body())).id == latest


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"secret": b"RESTIC_PASSWORD=nodes"}, "the password does not open the backups"),
        ({"secret": b""}, "RESTIC_PASSWORD"),
        ({"Source": "/nowhere"}, "no backups of a cluster were found in /nowhere"),
        ({"Source": "relative"}, "invalid place"),
        ({"Backup": "ffff"}, "has no backup ffff"),
        ({"Subnets": ["10.0.0.0/16"]}, "overlaps the subnet 10.0.1.0/24"),
        ({"Subnets": ["x"]}, "invalid Subnets"),
        ({"State": "AAAA", "Taken": "2026-03-01T03:00:00Z"}, "this backup cannot be restored"),
    ],
)
async def test_a_backup_that_cannot_be_used_makes_no_cluster(api, backend, place, fields, message):
    await place.save()
    reply = await ask(api, "POST", "/swarmlet/recovery/begin", place.body(**fields))
    assert 400 <= reply.status < 500
    assert message in reply.json["message"]
    assert backend.restored is None


async def test_the_password_that_release_0_5_took_from_the_file_is_tried_and_kept(
    api, backend, place
):
    await place.save()
    body = place.body(b"RESTIC_PASSWORD=other", EarlierSecret=b64encode(SECRET).decode())
    assert (await begin(api, backend, body)).cluster_backups.password == "admin"


async def test_naming_a_repository_as_the_source_gets_the_advice_to_name_its_parent(api, place):
    body = place.body(Source=f"{place.folder}/cluster")
    reply = await ask(api, "POST", "/swarmlet/recovery/survey", body)
    assert f"name the place: {place.folder}" in str(reply.json)


async def test_a_recovery_refuses_a_backup_location_that_lacks_the_repository_of_volumes(
    api, place
):
    await place.save()
    shutil.rmtree(place.folder / "volumes")
    reply = await ask(api, "POST", "/swarmlet/recovery/survey", place.body())
    assert f"{place.folder}/volumes cannot be read" in reply.json["message"]


async def test_a_recovery_begins_with_services_stopped_and_adopts_the_backup_location_it_read(
    api, backend, place
):
    await place.save()
    store = await begin(api, backend, place.body(Rehearsal=True, Encrypt=True))
    assert backend.restored.rehearsal
    assert [service.id for service in held_services(store)] == ["api", "db", "web"]
    assert store.cluster_backups.place == str(place.folder)
    assert store.cluster_labels["swarmlet.network.encrypt"] == "true"
    assert timing.is_paused(store)


async def test_a_stop_during_a_recovery_lasts_and_no_backup_is_made(api, backend, place):
    await place.save()
    store = await begin(api, backend, place.body())
    backend.store = store
    backend.now = lambda: store.recovery.began_at + 1
    assert (await ask(api, "POST", "/swarmlet/services/web/stop")).status == 200
    assert "web" in store.stopped
    assert [service.id for service in held_services(store)] == ["api", "db"]
    reply = await ask(api, "POST", "/swarmlet/cluster-backups/now")
    assert "saves no state" in reply.json["message"]


async def test_no_backup_is_checked_during_a_recovery(api, backend, place):
    await place.save()
    backend.store = store = await begin(api, backend, place.body())
    index = store.index
    reply = await ask(api, "POST", "/swarmlet/cluster-backups/check", {})
    assert ("is being restored" in reply.message, store.index) == (True, index)


async def test_a_rehearsal_neither_writes_to_nor_checks_the_real_clusters_backups(
    api, backend, place
):
    await place.save()
    backend.store = store = await begin(api, backend, place.body(Rehearsal=True))
    store.cluster = replace(store.cluster, is_rehearsal=backend.restored.rehearsal)
    index = store.index
    for verb, body, message in (
        ("now", None, "a rehearsal, which saves no backups"),
        ("enable", {"Place": str(place.folder)}, "a rehearsal, which saves no backups"),
        ("check", {}, "a rehearsal, which checks no backups"),
    ):
        reply = await ask(api, "POST", f"/swarmlet/cluster-backups/{verb}", body)
        assert (message in reply.message, store.index) == (True, index), reply.message


async def test_a_cluster_that_was_not_restored_loads_no_data(api, backend):
    assert (await ask(api, "POST", "/swarm/init", {})).status == 200
    reply = await ask(api, "POST", "/swarmlet/recovery/load")
    assert (reply.status, backend.store.recovery) == (404, None)
    assert "not made by setup --restore" in reply.message


class Recovering:
    """The leader of a cluster that was restored from a place, and whose machines have joined."""

    def __init__(self, store, root, nursery):
        self.rig = rig = Rig()
        self.blobs = BlobStore(root / "images")
        service = SimpleNamespace(store=SimpleNamespace(blobs=self.blobs))
        images = mock.Mock(NodeImages, service=mock.AsyncMock(return_value=service))
        node = feature_context(nodes=SimpleNamespace(node_id="m1"), parts=[images])
        store.index = 0  # the rig's log begins anew
        rig.replica.load(snapshot.snapshot_store(store)())
        task = leader.RecoveryLeader(
            leader_context(replica=rig.replica, proposer=rig.proposer), node
        )
        nursery.start_soon(task.run)
        nursery.start_soon(feed_changes, rig.replica, [task])

    @property
    def view(self):
        return self.rig.replica.view

    async def load(self):
        for node in [node for node in self.view.nodes() if node.id != "m1"]:
            await self.rig.proposer.propose(commands.DeleteNode(id=node.id, expect=node.version))
        if not self.view.node("m1"):
            await self.rig.node("m1")
            ready = NodeStatus(state=NodeState.READY)
            self.view.put_node(replace(self.view.node("m1"), status=ready))
        anew = replace(self.view.recovery, request_id=str(self.view.index), has_tried_images=False)
        await self.rig.proposer.propose(commands.PutRecovery(recovery=anew))
        with trio.fail_after(120):
            await poll_until(lambda: self.view.recovery.has_tried_images, period=0.02)


async def test_a_recovery_restores_stored_images_unchanged_and_starts_their_services(
    api, backend, place, nursery
):
    await place.save()
    cluster = Recovering(await begin(api, backend, place.body()), place.root, nursery)
    before = place.files()
    await cluster.load()
    with cluster.blobs.open(DIGEST) as file:
        assert file.read() == LAYER
    private = cluster.view.images.get(PRIVATE.id)
    assert ("m1" in private.holders, private.cached, private.open_to) == (True, True, ("shop",))
    assert not cluster.view.is_recovering
    assert place.files() == before
    with trio.fail_after(120):
        await poll_until(lambda: len(held_services(cluster.view)) == 1, period=0.02)


async def test_no_state_is_saved_while_an_image_fails_to_load(api, backend, place, nursery):
    await place.save(layer=b"a damaged layer")
    cluster = Recovering(await begin(api, backend, place.body()), place.root, nursery)
    await cluster.load()
    assert "have the digest" in cluster.view.recovery.image_error
    assert timing.is_paused(cluster.view)
    assert (cluster.blobs.open(DIGEST), cluster.view.images.get(PUSHED.id).holders) == (
        None,
        ("n1",),
    )
    await place.save()
    await cluster.load()
    assert not timing.is_paused(cluster.view)


async def test_a_damaged_latest_state_is_refused_with_the_id_of_the_newest_intact_one(
    api, backend, place
):
    whole = await place.save()
    before = set(place.folder.glob("cluster/data/*/*"))
    await place.save()
    new = set(place.folder.glob("cluster/data/*/*")) - before
    max(new, key=lambda path: path.stat().st_size).unlink()
    reply = await ask(api, "POST", "/swarmlet/recovery/survey", place.body())
    assert reply.status == 400
    assert f"--backup {whole[:8]}" in str(reply.json)
    assert (await survey(api, place.body(Backup=whole[:8]))).id == whole


async def test_a_recovery_advises_restic_rebuild_index_if_the_repositorys_index_is_lost(api, place):
    await place.save()
    for path in place.folder.glob("cluster/index/*"):
        path.unlink()
    reply = await ask(api, "POST", "/swarmlet/recovery/survey", place.body())
    assert f"restic -r {place.folder}/cluster rebuild-index" in str(reply.json)


async def test_a_silent_repository_holds_up_no_service_that_has_its_data(
    api, backend, place, nursery, monkeypatch
):
    place.world.deploy(changed(a_service("site", image=PUSHED.id), stack="site"))
    await place.save()
    cluster = Recovering(await begin(api, backend, place.body()), place.root, nursery)

    async def never_answer(*_):
        await trio.sleep_forever()

    monkeypatch.setattr(leader, "read_lists", never_answer)
    await cluster.load()
    with trio.fail_after(120):
        await poll_until(lambda: "site" not in cluster.view.stopped, period=0.02)
    assert "db" in cluster.view.stopped


async def test_a_node_pulls_the_images_of_services_while_their_volumes_load(
    api, backend, place, nursery, monkeypatch
):
    for name, image in (("files", PUSHED), ("mirrored", PRIVATE)):
        service = changed(with_volumes(name, name), stack="shop", image=image.id)
        place.world.deploy(service)
    await place.save()
    cluster = Recovering(await begin(api, backend, place.body()), place.root, nursery)
    call = mock.AsyncMock(side_effect=Unavailable("the pull has failed"))
    monkeypatch.setattr(leader.VolumeClient, "call", call)
    await cluster.load()
    for name in ("mirrored", "files"):
        op = VolumeOperation(kind=OperationKind.RESTORE, target="m1", names=(name,))
        loading = replace(cluster.view.volumes.get(name), background=op)
        await cluster.rig.proposer.propose(operations.write(loading))
    with trio.fail_after(120):
        await poll_until(lambda: call.called, period=0.02)
    [(node_id, request)] = [each.args for each in call.call_args_list]
    assert (node_id, [task.service_id for task in request.tasks]) == ("m1", ["files"])
