"""Requests to the API that must not remove or replace the data of a volume."""

import tarfile
from types import SimpleNamespace

import msgspec
import pytest
import trio
from swarmlet.agent.volumes.stamps import write_stamp
from swarmlet.api.backend import LocalState
from swarmlet.cli.system.doctor import ALIVE_WITHIN
from swarmlet.control.volumes import operations
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import FailedPrecondition, Unavailable
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.features.volumes.locator import LOCATE, VolumeLocator
from swarmlet.features.volumes.node.server import VolumeServer
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.api.scripts import BEGIN_SCRIPT
from swarmlet.model.api.volume_operations import EXPORT
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Availability, Role
from swarmlet.model.volumes.records import NO_DATA, OperationKind, StaleData, VolumeGroup
from swarmlet.model.volumes.requests import ASIDE_LABEL, RESTORED_LABEL, ListVolumes
from swarmlet.rpc.channel import ConnectionLost

from tests.fakes.engine import VERSION
from tests.fakes.nodes import NodeNetwork, feature_context
from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_secret
from tests.unit.api.http_client import ask, connected
from tests.unit.control.volumes.cluster import change_group, deployed
from tests.unit.features.volumes.test_server import FolderEngine, server_of

COPIES = {"volumes_copies": "2"}


class Cluster:
    """Volume ``data`` of a running service is on n1, with a copy on n2; n3 has no volume."""

    def __init__(self, api, backend, root, nursery):
        self.api, self.world = api, deployed(**COPIES)
        self.network = NodeNetwork(nursery, "n1", "n2", "n3")
        self.network.manager_ids = ["m1"]
        self.engines = {name: FolderEngine(root / name) for name in self.network.members}
        for name, engine in self.engines.items():
            server_of(engine, self.network.add(name))
        backend.store, backend.node_calls = self.world.store, self.network.add("m1")
        backend.become(LocalState(state="active", node_id="n1", role=Role.MANAGER))

    async def create(self, name, *node_ids):
        for node_id in node_ids:
            await self.engines[node_id].create_volume(name, {})

    def holders(self, name):
        return [node_id for node_id, engine in self.engines.items() if name in engine.labels]

    def stop_service(self):
        self.world.service(with_volumes("web", "data", replicas=0, **COPIES))
        self.world.rest()

    def lose(self, node_id):
        self.world.node_state(node_id, NodeState.DOWN)
        self.network.members.remove(node_id)

    async def remove(self, target):
        return await ask(self.api, "DELETE", f"/swarmlet/volumes/{target}")

    async def post(self, target, **body):
        return await ask(self.api, "POST", f"/swarmlet/volumes/{target}", body)


@pytest.fixture
async def cluster(api, backend, tmp_path, nursery):
    cluster = Cluster(api, backend, tmp_path, nursery)
    await cluster.create("data", "n1")
    return cluster


@pytest.mark.parametrize(
    ("node_id", "state", "writable", "said"),
    [
        ("n1", "running", True, "blocks a failover, restore or move on host-n1"),
        ("n2", "running", True, "blocks a failover, restore or move on host-n2"),
        ("n1", "exited", True, "stopped container look on host-n1 blocks a move"),
        ("n2", "exited", True, ""),
        ("n3", "running", True, ""),
        ("n1", "running", False, ""),
    ],
)
async def test_a_volumes_status_names_the_plain_containers_that_would_block_it(
    cluster, node_id, state, writable, said
):
    await cluster.create("data", "n2", "n3")
    mounts = [{"Name": "data", "RW": writable}]
    cluster.engines[node_id].users = [{"Names": ["/look"], "State": state, "Mounts": mounts}]
    answer = (await ask(cluster.api, "GET", "/swarmlet/volumes/data")).json
    (problems,) = (at["Protection"]["Problems"] for at in answer["Locations"] if at["Protection"])
    (for_doctor,) = (await ask(cluster.api, "GET", "/swarmlet/volume-protection")).json
    for texts in (answer["Status"], map(str, problems), map(str, for_doctor["Problems"])):
        assert [said in text for text in texts if "look" in text] == [True] * bool(said)


@pytest.mark.parametrize(
    ("drained", "move_is", "lacks_target"),
    [
        (("n2", "n3", "n1"), "hanging", True),
        (("n1",), "hanging", False),
        (("n1",), "failing", False),
    ],
)
async def test_the_list_of_moving_volumes_has_a_field_for_those_that_no_node_can_take(
    cluster, drained, move_is, lacks_target
):
    world, path = cluster.world, "/swarmlet/nodes/n1/moving-volumes"
    world.service(with_volumes("web", "data", volumes_policy="move"))
    setattr(world, move_is, {OperationKind.MOVE})
    for node_id in drained:
        world.availability(node_id, Availability.DRAIN)
    world.rest()
    (line,) = (await ask(cluster.api, "GET", path)).json
    details = (await ask(cluster.api, "GET", f"{path}?details=true")).json
    assert details == [{"Message": line, "LacksTarget": lacks_target}]


async def test_an_empty_volume_of_the_same_name_is_not_offered_for_a_restore(cluster):
    await cluster.create("data", "n2", "n3")
    folder = (await cluster.engines["n2"].volume("data"))["Mountpoint"]
    await trio.Path(folder, "rows").write_text("one")
    locations = (await ask(cluster.api, "GET", "/swarmlet/volumes/data")).json["Locations"]
    statuses = {at["Node"]: at["Status"] for at in locations if at["Role"] == "local"}
    assert statuses["host-n2"].startswith("to use it")
    assert statuses["host-n3"] == "empty"


async def test_data_that_a_move_has_left_behind_is_not_offered_for_a_restore(cluster):
    await cluster.create("data", "n3")
    change_group(cluster.world, stale=(StaleData("n3", ("data",), moved_as=1),))
    locations = (await ask(cluster.api, "GET", "/swarmlet/volumes/data")).json["Locations"]
    (status,) = (at["Status"] for at in locations if at["Role"] == "local")
    assert "being cleaned up" in status


@pytest.mark.parametrize("node_says", ["no stamp", "an error", "only its engine's list"])
async def test_volume_ls_reports_no_data_loss_for_a_silent_node(cluster, monkeypatch, node_says):
    async def call(*_):
        raise FailedPrecondition("busy") if node_says == "an error" else ConnectionLost("closed")

    async def list_in_engine(*_, **__):
        return SimpleNamespace(body=b'{"Volumes": [{"Name": "data"}]}')

    change_group(cluster.world, stamp=7)
    if node_says != "no stamp":
        monkeypatch.setattr(VolumeClient, "call", call)
        monkeypatch.setattr(EngineHttpClient, "request", list_in_engine)
    listing = (await ask(cluster.api, "GET", "/swarmlet/volumes")).json["Volumes"]
    (primary,) = (entry for entry in listing if entry["Role"] == "primary")
    is_lost = node_says == "no stamp"
    assert ("has lost the data" in str(primary["Protection"])) is is_lost
    assert (primary["Status"] == "not the cluster's data") is is_lost


async def test_a_backup_without_its_secret_says_how_to_create_it(cluster):
    answer = await cluster.post("data/backup", Repository="/b", Secret="key")
    assert "swarmlet secret create key" in answer.json["advice"]


async def test_the_protection_of_volumes_is_listed_although_an_engine_hangs(
    cluster, autojump_clock
):
    async def hang(_names):
        await trio.sleep_forever()

    cluster.engines["n1"].volume_users = hang
    with trio.fail_after(ALIVE_WITHIN):
        assert (await ask(cluster.api, "GET", "/swarmlet/volume-protection")).json


# --- removal --------------------------------------------------------------------------------------


async def test_a_volume_that_a_task_mounts_is_not_removed_even_by_force(cluster):
    assert "in use by service" in (await cluster.remove("data?force=1")).message
    assert cluster.holders("data") == ["n1"]


async def test_a_volume_with_a_copy_on_a_down_node_is_removed_only_by_force(cluster):
    cluster.stop_service()
    cluster.world.service(with_volumes("web", "other", replicas=0))
    cluster.lose("n2")
    assert "has data of volume data and is away" in (await cluster.remove("data")).message
    assert cluster.holders("data") == ["n1"]
    assert (await cluster.remove("data?force=1")).status == 204
    assert cluster.holders("data") == []


@pytest.mark.parametrize(
    ("node_id", "message"), [("n1", "would be removed too"), ("n2", "holds a copy")]
)
async def test_volume_rm_with_a_node_removes_neither_a_managed_volume_nor_its_copy(
    cluster, node_id, message
):
    cluster.stop_service()
    await cluster.create("data", "n2")
    assert message in (await cluster.remove(f"data?force=1&node={node_id}")).message
    assert cluster.holders("data") == ["n1", "n2"]


async def test_removing_a_same_named_volume_on_another_node_spares_the_managed_one(cluster):
    await cluster.create("data", "n3")
    assert (await cluster.remove("data?node=n3")).status == 204
    assert (cluster.holders("data"), cluster.world.group().primary) == (["n1"], "n1")


async def test_an_untracked_copy_is_listed_as_left_over_and_volume_rm_deletes_it(cluster):
    cluster.stop_service()
    snapshot = await VolumeStorage(cluster.engines["n3"], None).data("data", 7)
    snapshot.mkdir(parents=True)
    locations = (await ask(cluster.api, "GET", "/swarmlet/volumes/data")).json["Locations"]
    assert [at["Role"] for at in locations if at["NodeID"] == "n3"] == ["left over"]
    assert (await cluster.remove("data?force=1")).status == 204
    assert not snapshot.exists()


async def test_a_volume_found_after_a_node_loss_is_forgotten_once_it_is_deleted(cluster):
    await cluster.create("data", "n3")
    cluster.lose("n1")
    change_group(cluster.world, found_on="n3")
    assert (await cluster.remove("data?node=n3")).status == 204
    assert not cluster.world.group().found_on


async def test_a_volume_that_several_nodes_have_is_removed_only_on_a_named_node(cluster):
    await cluster.create("logs", "n2", "n3")
    assert "several nodes have" in (await cluster.remove("logs")).message
    assert (await cluster.remove("logs?node=n1")).status == 404
    assert (await cluster.remove("logs?node=n3")).status == 204
    assert cluster.holders("logs") == ["n2"]


async def test_a_volume_name_that_is_no_folder_name_is_refused(cluster):
    assert "is no name of a volume" in (await cluster.remove(".work")).message


@pytest.mark.parametrize("key", ["key", "id-key"])
async def test_the_secret_of_backups_is_never_pruned_and_its_removal_warns(cluster, key):
    cluster.world.secrets(a_secret("key"), a_secret("other"))
    cluster.world.service(with_volumes("web", "data", backup_to="/b", backup_secret=key))
    assert (await ask(cluster.api, "GET", "/swarmlet/stacks/shop/files")).json == ["id-key"]
    assert "warning" not in (await ask(cluster.api, "DELETE", "/secrets/other")).headers
    removal = await ask(cluster.api, "DELETE", "/secrets/key")
    assert (removal.status, cluster.world.store.secrets.get("id-key")) == (204, None)
    assert removal.headers["swarmlet-error"].startswith("the backups of name-web fail until")
    assert removal.headers["swarmlet-error"] in removal.headers["warning"]


async def test_a_volume_removal_is_not_retried_on_the_node_that_the_volume_just_moved_to(cluster):
    async def move_and_refuse(_name):
        change_group(cluster.world, primary="n3")
        raise FailedPrecondition("a later attempt has taken over")

    cluster.stop_service()
    await cluster.create("data", "n3")
    cluster.engines["n1"].remove_volume = move_and_refuse
    assert "stays on node" in (await cluster.remove("data?force=1")).message
    assert cluster.holders("data") == ["n1", "n3"]


# --- the engine's own routes ----------------------------------------------------------------------


def reply_with(engine, path, body):
    async def reply(visit):
        await visit.read_body()
        await visit.answer(200, msgspec.json.encode(body))

    engine.scripts[path] = reply


async def test_docker_volume_rm_is_refused_for_a_volume_of_the_cluster(api, backend, engine):
    backend.parts[VolumeServer] = SimpleNamespace(protected={"data"})
    assert "belongs to the cluster" in (await ask(api, "DELETE", "/volumes/data")).message
    assert not any(visit.method == "DELETE" for visit in engine.visits)


async def test_a_script_that_removes_a_volume_of_the_cluster_is_told_how_to_restore_it(
    api, backend, engine
):
    backend.parts[VolumeServer] = SimpleNamespace(protected={"data"})
    async with connected(api.http) as client:
        assert (await client.ask("GET", BEGIN_SCRIPT.target())).status == 200
        reply = await client.ask("DELETE", "/volumes/data")
    assert "swarmlet volume restore --upload BACKUP data" in reply.message
    assert not any(visit.method == "DELETE" for visit in engine.visits)


@pytest.mark.parametrize(
    ("version", "engine_version"), [("1.41", "1.41"), ("1.47", "1.41"), ("1.47", "1.47")]
)
async def test_a_prune_removes_only_plain_local_volumes_that_the_cluster_does_not_need(
    api, backend, engine, version, engine_version
):
    reply_with(engine, "/version", VERSION | {"ApiVersion": engine_version})
    backend.parts[VolumeServer] = SimpleNamespace(protected={"data"})
    volumes = [
        {"Name": "data"},
        {"Name": "aside", "Labels": {ASIDE_LABEL: "data"}},
        {"Name": "plugin", "Driver": "ceph"},
        {"Name": "nfs", "Options": {"type": "nfs"}},
        {"Name": "unused"},
    ]
    listing = {"Volumes": [volume | {"UsageData": {}} for volume in volumes]}
    reply_with(engine, f"/v{engine_version}/system/df", listing)
    for volume in volumes:
        reply_with(engine, f"/v{engine_version}/volumes/{volume['Name']}", None)
    reply = await ask(api, "POST", f'/v{version}/volumes/prune?filters={{"all":["1"]}}')
    assert reply.json["VolumesDeleted"] == ["unused"]


async def test_removing_the_volumes_of_a_stack_spares_one_that_a_service_uses(cluster, engine):
    reply_with(engine, "/volumes", {"Volumes": [{"Name": "data"}]})
    outcomes = (await ask(cluster.api, "DELETE", "/swarmlet/stacks/shop/volumes")).json
    assert "in use by service" in outcomes[0]["Error"]
    assert not any(visit.method == "DELETE" for visit in engine.visits)


async def test_removing_one_volume_of_a_stack_spares_the_others(cluster, engine):
    reply_with(engine, "/volumes", {"Volumes": [{"Name": "cache"}, {"Name": "cache2"}]})
    reply_with(engine, "/volumes/cache", None)
    await ask(cluster.api, "DELETE", "/swarmlet/stacks/shop/volumes/cache")
    removed = {visit.target for visit in engine.visits if visit.method == "DELETE"}
    assert {target.rpartition("/")[2] for target in removed} == {"cache"}


@pytest.mark.parametrize(
    ("target", "removed"),
    [
        ("", set()),
        ("?restored=shop_data,shop_by_hand,bank_data", {"shop_data"}),
        ("/shop_data", {"shop_data"}),
        ("/shop_by_hand", set()),
    ],
)
async def test_a_volume_without_the_stacks_label_is_removed_only_if_it_is_named_and_was_restored(
    cluster, engine, target, removed
):
    async def listed(visit):
        restored = {RESTORED_LABEL: "prod_data"}
        names = {"shop_data": restored, "shop_old": restored, "bank_data": restored}
        volumes = [{"Name": n, "Labels": own} for n, own in (names | {"shop_by_hand": {}}).items()]
        is_by_label = "label" in visit.target
        await visit.answer(200, msgspec.json.encode({"Volumes": [] if is_by_label else volumes}))

    engine.scripts["/volumes"] = listed
    reply_with(engine, "/volumes/shop_data", None)
    await ask(cluster.api, "DELETE", f"/swarmlet/stacks/shop/volumes{target}")
    targets = {visit.target for visit in engine.visits if visit.method == "DELETE"}
    assert {target.rpartition("/")[2] for target in targets} == removed


async def test_inspecting_a_lost_volume_asks_the_nodes_for_data_that_could_replace_it(cluster):
    await cluster.create("data", "n3")
    await write_stamp(cluster.engines["n3"].folder(), cluster.world.group().stamp)
    assert (await ask(cluster.api, "GET", "/swarmlet/volumes/data")).json["Sources"] == []
    cluster.lose("n1")
    sources = (await ask(cluster.api, "GET", "/swarmlet/volumes/data")).json["Sources"]
    assert [(s["Kind"], s["Node"]) for s in sources] == [("volume", "host-n3"), ("copy", "host-n2")]


async def test_removing_a_stacks_leftover_volume_spares_the_managed_one_on_another_node(
    cluster, backend, engine
):
    cluster.world.service(with_volumes("web", "other", replicas=0))
    cluster.world.rest()
    backend.become(LocalState(state="active", node_id="n3", role=Role.MANAGER))
    for node_id in ("n1", "n2"):
        cluster.world.node_state(node_id, NodeState.UNKNOWN)
    reply_with(engine, "/volumes", {"Volumes": [{"Name": "data"}]})
    reply_with(engine, "/volumes/data", None)
    outcomes = (await ask(cluster.api, "DELETE", "/swarmlet/stacks/shop/volumes")).json
    assert [outcome["Error"] for outcome in outcomes] == ["the node is unknown"] * 2 + [""]
    assert (cluster.holders("data"), cluster.world.group().primary) == (["n1"], "n1")


# --- operations -----------------------------------------------------------------------------------


async def test_a_move_of_an_unknown_volume_creates_no_group(cluster):
    assert (await cluster.post("typo/move", Node="n2")).status == 404
    assert cluster.world.group("typo") is None


async def test_moving_an_unmanaged_volume_is_refused_while_a_node_cannot_list_its_volumes(cluster):
    await cluster.create("logs", "n2")
    (cluster.engines["n3"].root / "swarmlet-snapshots").symlink_to("swarmlet-snapshots")
    assert "did not list its volumes" in (await cluster.post("logs/move", Node="n1")).message
    assert cluster.world.group("logs") is None


@pytest.mark.parametrize(
    ("log_format", "target", "body"),
    [
        (5, "data/move", {"Node": "n3"}),
        (6, "data/verify", {}),
        (6, "data/restore", {"Name": "beside"}),
        (6, "data/restore", {"Repository": "other"}),
    ],
)
async def test_volume_operations_are_refused_until_all_managers_are_upgraded(
    cluster, log_format, target, body
):
    cluster.world.store.format = log_format
    assert b'"advice":"upgrade ' in (await cluster.post(target, **body)).body


@pytest.mark.parametrize(
    ("body", "message"),
    [({"Backup": "latest"}, "no identifier of a backup"), ({"Command": "x" * 10_001}, "at most")],
)
async def test_a_restore_with_a_malformed_field_is_refused(cluster, body, message):
    assert message in (await cluster.post("data/restore", Repository="/b.tar", **body)).message


async def test_a_restore_under_another_name_never_replaces_the_volume_itself(cluster):
    await cluster.create("old", "n3")
    assert (await cluster.post("data/restore", Repository="old", Name="beside")).status == 400
    assert cluster.world.group().requested is None


async def test_a_restore_from_a_volume_needs_exactly_one_source(cluster):
    await cluster.create("old", "n2", "n3")
    for source, message in [
        ("old", "several nodes have"),
        ("data", "no node has another volume"),
        ("typo", "no node has another volume"),
    ]:
        assert message in (await cluster.post("data/restore", Repository=source)).message
    assert cluster.world.group().requested is None
    await cluster.post("data/restore", Repository="old", Node="n3")
    requested = cluster.world.group().requested
    assert (requested.target, requested.backup.sources) == ("n3", {"data": "old"})


@pytest.mark.parametrize(
    ("holder", "labels", "is_primary_lost", "is_refused"),
    [
        ("n3", {}, False, True),
        ("n1", {}, False, False),
        ("n3", {}, True, False),
        ("n3", {ASIDE_LABEL: "data"}, False, False),
    ],
)
async def test_a_restore_of_one_volume_is_refused_if_it_would_leave_the_groups_others_behind(
    cluster, holder, labels, is_primary_lost, is_refused
):
    change_group(cluster.world, names=("data", "rows"))
    await cluster.engines[holder].create_volume("upload", labels)
    if is_primary_lost:
        cluster.lose("n1")
    answer = await cluster.post("data/restore", Repository="upload")
    assert (cluster.world.group().requested is None) is is_refused
    assert ("volume move upload host-n1" in answer.json.get("advice", "")) is is_refused


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("logs", "exists already"),
        ("planned", "exists already"),
        ("a/b", "is no name of a volume"),
        ("x", "is no name of a volume"),
    ],
)
async def test_a_restore_under_another_name_needs_a_valid_unused_name(
    cluster, tmp_path, name, message
):
    await cluster.create("logs", "n3")
    cluster.world.ok(operations.write(VolumeGroup(names=("planned",), primary="n2")))
    archive = tmp_path / "backup.tar"
    with tarfile.open(archive, "w") as tar:
        tar.add(cluster.engines["n1"].folder(), "data/_data")
    reply = await cluster.post("data/restore", Repository=str(archive), Name=name)
    assert message in reply.message


async def test_volume_rm_needs_a_node_while_a_silent_node_may_have_a_volume_of_that_name(
    cluster, monkeypatch
):
    await cluster.create("logs", "n2", "n3")
    list_volumes = VolumeClient._list

    async def without_n3(client, peer, request):
        if peer.id == "n3":
            raise ConnectionLost("no answer")
        return await list_volumes(client, peer, request)

    monkeypatch.setattr(VolumeClient, "_list", without_n3)
    assert "host-n3 may have another" in (await cluster.remove("logs")).message
    assert cluster.holders("logs") == ["n2", "n3"]
    assert (await cluster.remove("logs?node=n2")).status == 204


async def test_the_list_names_a_silent_node_and_keeps_its_unused_volume(cluster, monkeypatch):
    async def fail(*_):
        raise ConnectionLost("no answer")

    monkeypatch.setattr(VolumeClient, "_list", fail)
    cluster.world.ok(operations.write(VolumeGroup(names=("logs",), primary="n3", by_default=True)))
    listing = (await ask(cluster.api, "GET", "/swarmlet/volumes")).json
    assert "host-n3" in listing["SilentNodes"]
    assert [v["Status"] for v in listing["Volumes"] if v["Name"] == "logs"] == ["node is away"]


@pytest.mark.parametrize("verb", ["backup", "verify", "restore"])
@pytest.mark.parametrize(
    ("place", "right"), [("s3:https://s3.test", "s3:https://s3.test/BUCKET"), ("/b ", "write /b")]
)
async def test_a_request_with_a_mistyped_backup_location_is_refused_with_the_right_form(
    cluster, verb, place, right
):
    cluster.world.secrets(a_secret(data=b"RESTIC_PASSWORD=x"))
    reply = await cluster.post(f"data/{verb}", Repository=place, Secret="key")
    assert (reply.status, right in reply.json["message"]) == (400, True)
    assert cluster.world.store.volumes.get("data").requested is None


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"Repository": "old", "Until": 1}, "has no earlier moments"),
        ({"Repository": "old", "Backup": "abcdef12"}, "has no backup abcdef12"),
        ({"Repository": NO_DATA, "Name": "beside"}, "only empties the volume"),
        ({"Repository": NO_DATA, "Backup": "abcdef12"}, "only empties the volume"),
        ({"Repository": NO_DATA, "Until": 1}, "only empties the volume"),
        ({"Repository": "/b.tar", "Until": 1}, "needs a repository"),
        ({"Repository": "/b", "Secret": "key", "Backup": "abcdef12", "Until": 1}, "picks its"),
    ],
)
async def test_a_restore_does_not_ignore_an_option_that_its_source_cannot_follow(
    cluster, body, message
):
    cluster.world.secrets(a_secret(data=b"RESTIC_PASSWORD=x"))
    await cluster.create("old", "n1")
    assert message in (await cluster.post("data/restore", **body)).message
    assert cluster.world.group().requested is None


async def test_a_backup_is_not_verified_without_a_service_that_could_run_on_it(cluster):
    await cluster.create("logs", "n2")
    reply = await cluster.post("logs/verify", Repository="/b.tar")
    assert "no service with settings for volumes mounts" in reply.message
    assert cluster.world.group("logs") is None


async def export(cluster, name, query=""):
    return await ask(cluster.api, "GET", EXPORT.target(name=name) + query)


async def test_a_volume_that_several_nodes_have_is_not_reported_as_missing_by_an_export(cluster):
    cluster.world.ok(operations.write(VolumeGroup(names=("logs",), candidates=("n2", "n3"))))
    assert "is not on one node" in (await export(cluster, "logs")).message


@pytest.mark.parametrize(
    ("together", "message"),
    [
        ("logs", "with the one in the path"),
        ("data,", "with the one in the path"),
        ("data,logs", "logs is not kept together with data"),
    ],
)
async def test_an_export_of_several_volumes_needs_them_all_on_the_node_of_the_first(
    cluster, together, message
):
    await cluster.create("logs", "n2")
    assert message in (await export(cluster, "data", f"?together={together}")).message


async def test_a_node_that_is_down_is_reported_as_such_and_not_as_an_older_release(cluster):
    client = VolumeClient(cluster.network.nodes["m1"])
    cluster.lose("n1")
    with pytest.raises(Unavailable, match=r"^the node is down$"):
        await client.call("n1", ListVolumes())
    with pytest.raises(Unavailable, match=r"^the node is down$"):
        await client.list_on("n1")


async def test_a_node_that_is_no_manager_does_not_say_where_a_volume_is(cluster):
    nodes = cluster.network.nodes
    VolumeLocator(feature_context(nodes=nodes["n2"], manager=lambda: None))
    with pytest.raises(Unavailable, match="not a manager"):
        await nodes["n1"].call("n2", LOCATE, "data")
