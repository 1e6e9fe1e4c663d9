"""Each route by which a deployer's spec comes to run, or a deployer acts on a service."""

import base64
import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from swarmlet.api.access import policy
from swarmlet.control.access.confinement import needs_workers
from swarmlet.control.network_policies.records import policy_record
from swarmlet.control.volumes import operations
from swarmlet.errors import NotAllowed
from swarmlet.features.volumes.client import VolumeClient, VolumeSurvey
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.model.access import viewer_socket
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, NodeStatus
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.model.volumes.requests import ListedBackup, NodeVolume, VolumeReply
from swarmlet.state import snapshot
from swarmlet.state.commands import PutNode, SetClusterBackups

from tests.fakes.cluster_backups import BACKUPS
from tests.fakes.deployers import (
    BLOG,
    DEPLOYER,
    SHOP,
    current_node,
    grant,
    limits,
    replicas,
    shop_json,
    two_stacks,
    upgrade_nodes,
    volume,
    withdraw_all,
)
from tests.unit.api.http_client import ask, ask_as

BIND = {"Mounts": [{"Type": "bind", "Source": "/", "Target": "/host"}]}
PORT = {"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}}
NIGHTLY = {"labels": {"swarmlet.schedule": "@daily"}, "Mode": {"ReplicatedJob": {}}}
WEB = "/services/shop_web"


OPERATIONS = "swarmlet.features.volumes.routes.operations"


async def vacant(_call, name):
    return VolumeGroup(names=(name,))


class Shop:
    """Sends requests as the deployer of the stack ``shop``, or as an admin."""

    def __init__(self, api, backend):
        self.api, self.backend, self.store = api, backend, backend.store
        backend.apply(*two_stacks(), *upgrade_nodes(backend.store))

    @property
    def web(self):
        return self.store.service_by_name("shop_web")

    def grant(self, options):
        self.backend.apply(grant(self.store, options))

    async def send(self, method, path, body=None, *, as_admin=False, **headers):
        path = path.replace("VERSION", str(self.web.written if self.web else 0))
        if as_admin:
            return await ask(self.api, method, path, body, **headers)
        return await ask_as(self.api, DEPLOYER, method, path, body, **headers)

    async def ok(self, *arguments, **how):
        reply = await self.send(*arguments, **how)
        assert reply.status < 300, reply.body
        return reply.json if reply.body else None

    async def write(self, spec, query="", **how):
        is_update = self.web is not None and spec["Name"] == "shop_web"
        path = f"{WEB}/update?version=VERSION{query}" if is_update else "/services/create"
        return await self.ok("POST", path, spec, **how)

    async def refused(self, *arguments, **how):
        """The message of a refusal that has changed nothing."""
        before = snapshot.snapshot_store(self.store)()
        reply = await self.send(*arguments, **how)
        assert reply.status == 403, reply.body
        assert snapshot.snapshot_store(self.store)() == before
        return reply.message


@pytest.fixture
def shop(api, backend):
    return Shop(api, backend)


# --- ways by which a spec comes to run ------------------------------------------------------------


async def test_a_refusal_lists_all_denials_before_ports_are_checked(shop):
    spec = shop_json(container=BIND, labels={"swarmlet.privileged": "true"}, **PORT)
    message = await shop.refused("POST", "/services/create", spec)
    assert message.count("only an admin can deploy this") == 2
    assert "(an admin can allow it: swarmlet grant add shop --port 8080)" in message
    assert shop.backend.asked_for_listeners == 0


@pytest.mark.parametrize("stack", ["blog", ""])
async def test_a_service_needs_the_label_of_one_of_the_deployers_stacks(shop, stack):
    spec = shop_json("blog_web", labels={STACK_LABEL: stack})
    assert "(write shop)" in await shop.refused("POST", "/services/create", spec)


async def test_an_update_is_checked_against_the_grants_like_a_new_service(shop):
    await shop.write(shop_json())
    path = f"{WEB}/update?version=VERSION"
    assert "Mounts[0].Type" in await shop.refused("POST", path, shop_json(container=BIND))
    assert "--port 8080" in await shop.refused("POST", path, shop_json(**PORT))
    assert shop.backend.asked_for_listeners == 0


async def test_a_service_written_by_a_deployer_runs_only_on_workers(shop):
    await shop.write(shop_json(), as_admin=True)
    shop.backend.add_node("w1")
    for spec, query in (
        (shop_json(container={"Image": "app:2"}), ""),
        (shop_json(), "&rollback=previous"),
        (shop_json("shop_api"), ""),
    ):
        await shop.write(spec, query)
        stored = shop.store.service_by_name(spec["Name"])
        assert needs_workers(shop.store, stored)
        assert (stored.spec.labels, stored.spec.template.effective_placement.constraints) == (
            SHOP,
            (),
        )


async def test_a_rollback_cannot_bring_back_an_admins_spec(shop):
    await shop.write(shop_json(container=BIND), as_admin=True)
    first = shop.web.written
    await shop.write(shop_json(), as_admin=True)
    for to in ("previous", first):
        path = f"{WEB}/update?version=VERSION&rollback={to}"
        assert "Mounts[0].Type" in await shop.refused("POST", path, shop_json())


async def test_a_stack_rollback_cannot_bring_back_an_admins_spec(shop):
    await shop.write(shop_json(container=BIND), as_admin=True)
    await shop.write(shop_json(), as_admin=True)
    path = "/swarmlet/stacks/shop/rollback"
    assert "shop_web: TaskTemplate" in await shop.refused("POST", path, {"To": 1})
    assert (await shop.ok("POST", path, {"To": 1, "DryRun": True}))["Obstacles"]


async def test_a_deployers_deployments_and_rollbacks_are_marked_as_such(shop):
    await shop.write(shop_json())
    await shop.write(shop_json(container={"Image": "app:2"}))
    for path, body in (("rollback", {"To": 1}), ("deployments", {})):
        await shop.ok("POST", f"/swarmlet/stacks/shop/{path}", body)
        assert shop.store.deployments["shop"][-1].by_deployer


async def test_a_deployer_cannot_fail_an_admins_atomic_deployment(shop):
    path = "/swarmlet/stacks/shop/deployments"
    ident = (await shop.ok("POST", path, {"Atomic": True}, as_admin=True))["ID"]
    await shop.refused("POST", f"{path}/{ident}", {"State": "failed"})


async def test_a_dry_run_of_the_autoscaler_cannot_name_a_server(shop):
    await shop.write(shop_json())
    trial = shop_json(labels={"swarmlet.prometheus": "http://127.0.0.1:9090"})
    path = "/swarmlet/services/shop_web/autoscale/dry-run"
    assert "--prometheus http://127.0.0.1:9090" in await shop.refused("POST", path, trial)
    await shop.ok("POST", path, shop_json())


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", f"{WEB}/update?version=VERSION", shop_json(**NIGHTLY)),
        ("POST", f"{WEB}/update?version=VERSION&rollback=previous", shop_json(**NIGHTLY)),
        ("DELETE", WEB, None),
        ("POST", "/swarmlet/services/shop_web/login", None),
        ("POST", "/swarmlet/services/shop_web/autoscale/dry-run", shop_json()),
        ("POST", "/swarmlet/jobs/shop_web/run", None),
        ("POST", "/swarmlet/jobs/shop_web/suspend", None),
        ("POST", "/swarmlet/stacks/shop/deployments", {"Obsolete": ["shop_web"]}),
    ],
)
async def test_a_service_beyond_the_grants_cannot_be_changed(shop, method, path, body):
    await shop.write(shop_json(container=BIND, **NIGHTLY), as_admin=True)
    message = await shop.refused(method, path, body, x_registry_auth="e30=")
    assert "exceeds the grants of its stack: TaskTemplate.ContainerSpec.Mounts[0]" in message


async def test_a_deployer_cannot_export_the_secrets_of_a_service_beyond_the_grants(shop):
    await shop.write(shop_json())
    await shop.ok("GET", "/swarmlet/stacks/shop/export")
    await shop.write(shop_json(container=BIND), as_admin=True)
    assert "exceeds the grants" in await shop.refused("GET", "/swarmlet/stacks/shop/export")


async def test_a_withdrawn_grant_leaves_the_service_running_but_refuses_a_task_restart(shop):
    shop.grant("--port 8080")
    await shop.write(shop_json(**PORT))
    body = {"Remove": {"port": ["8080"]}}
    reply = await shop.ok("POST", "/swarmlet/stacks/shop/grants", body, as_admin=True)
    assert reply["Warnings"][0].endswith("shop_web")
    (task,) = shop.store.active_tasks(shop.web.id)
    assert "--port 8080" in await shop.refused("POST", f"/swarmlet/tasks/{task.id}/restart")


# --- between the verdict and the write ------------------------------------------------------------


def before_next_write(shop, monkeypatch, action):
    """Run ``action`` once, after a request's verdict and before its command is applied."""
    propose, actions = shop.backend.propose, [action]

    async def delayed(*commands):
        while actions:
            await actions.pop()()
        await propose(*commands)

    monkeypatch.setattr(shop.backend, "propose", delayed)


async def test_two_requests_at_once_cannot_both_take_the_rest_of_a_quota(shop, monkeypatch):
    shop.grant("--cpus 1.5")
    before_next_write(
        shop, monkeypatch, lambda: shop.write(shop_json("shop_api", template=limits()))
    )
    reply = await shop.send("POST", "/services/create", shop_json(template=limits()))
    assert (reply.status, shop.web) == (403, None)
    assert "--cpus 2)" in reply.message


async def test_a_deployers_update_that_another_has_overtaken_is_reported_as_a_conflict(
    shop, monkeypatch
):
    await shop.write(shop_json(Mode=replicas(1)))
    before_next_write(shop, monkeypatch, lambda: shop.write(shop_json(Mode=replicas(2))))
    reply = await shop.send("POST", f"{WEB}/update?version=VERSION", shop_json(Mode=replicas(3)))
    assert "out of sequence" in reply.message
    assert shop.web.spec.replicas == 2


async def test_a_task_with_a_viewers_socket_is_told_of_its_label_and_not_of_a_client(shop):
    await shop.write(shop_json())
    task = Caller(role=ClientRole.VIEWER, name="shop_web.1", address=viewer_socket.ADDRESS)
    reply = await ask_as(shop.api, task, "DELETE", WEB)
    assert (reply.status, viewer_socket.LABEL.name in reply.message) == (403, True)
    assert shop.web is not None


async def test_a_grant_withdrawn_during_a_request_is_not_used(shop, monkeypatch):
    async def withdraw():
        shop.backend.apply(withdraw_all(shop.store))

    shop.grant("--port 8080")
    before_next_write(shop, monkeypatch, withdraw)
    reply = await shop.send("POST", "/services/create", shop_json(**PORT))
    assert (reply.status, shop.web) == (403, None)


async def test_an_update_is_refused_if_a_grant_of_the_old_spec_is_withdrawn_meanwhile(
    shop, monkeypatch
):
    async def listeners():
        shop.backend.apply(withdraw_all(shop.store))
        shop.grant("--port 8080")
        return {}

    shop.grant("--port 8080 --capability IPC_LOCK")
    await shop.write(shop_json(container={"CapabilityAdd": ["IPC_LOCK"]}, Mode=replicas(0)))
    monkeypatch.setattr(shop.backend, "listeners", listeners)
    spec = shop_json(Mode=replicas(0), **PORT)
    reply = await shop.send("POST", f"{WEB}/update?version=VERSION", spec)
    assert (reply.status, shop.web.ports) == (403, ())


async def test_scaling_counts_against_the_quota_that_grant_ls_shows(shop):
    shop.grant("--memory 128M")
    shop.backend.apply(grant(shop.store, "--port 1", "blog"))
    await shop.write(shop_json(template=limits(), Mode=replicas(2)))
    larger = shop_json(template=limits(), Mode=replicas(3))
    assert "--memory 192M" in await shop.refused("POST", f"{WEB}/update?version=VERSION", larger)
    assert await shop.ok("GET", "/swarmlet/grants") == [
        {"Stack": "shop", "Kind": "memory", "Value": "128M", "Used": "128M"}
    ]


async def test_a_deployer_cannot_change_grants(shop):
    await shop.refused("POST", "/swarmlet/stacks/shop/grants", {"Add": {"port": ["22"]}})


# --- registry logins ------------------------------------------------------------------------------

LOGIN = base64.urlsafe_b64encode(b'{"username":"a","serveraddress":"hub.test"}').decode()


def with_image(image):
    return shop_json(container={"Image": image})


async def test_a_stored_login_is_not_sent_to_another_registry(shop):
    await shop.write(with_image("hub.test/app:1"), as_admin=True, x_registry_auth=LOGIN)
    await shop.write(with_image("hub.test/app:2"))
    assert shop.web.registry_auth == LOGIN
    await shop.write(with_image("other.test/app:1"))
    foreign = shop.web.written
    assert shop.web.registry_auth == ""
    await shop.write(with_image("other.test/app:2"), "&registryAuthFrom=previous-spec")
    assert shop.web.registry_auth == ""
    await shop.write(with_image("hub.test/app:3"), as_admin=True, x_registry_auth=LOGIN)
    await shop.write(shop_json(), f"&rollback={foreign}")
    assert (shop.web.spec.template.container.image, shop.web.registry_auth) == (
        "other.test/app:1",
        "",
    )


async def test_a_deployer_cannot_borrow_the_login_of_a_service_beyond_the_grants(shop):
    await shop.write(shop_json(container=BIND), as_admin=True, x_registry_auth=LOGIN)
    path = f"/distribution/hub.test/app:2/json?service={shop.web.id}"
    assert "exceeds the grants of its stack" in await shop.refused("GET", path)


async def test_the_digest_of_another_stacks_image_is_not_shown(shop):
    await shop.ok("GET", "/distribution/shop_app:1/json")
    await shop.refused("GET", "/distribution/blog_app:1/json")


async def test_a_deployer_may_use_an_image_repository_of_any_of_its_stacks(shop):
    call = SimpleNamespace(
        caller=replace(DEPLOYER, stacks=("shop", "wiki")), unfiltered=shop.backend
    )
    policy.require_repository(call, "wiki_web")
    with pytest.raises(NotAllowed, match="grant add shop --image postgres"):
        policy.require_repository(call, "postgres")


# --- networks, secrets and configs ----------------------------------------------------------------

SUBNET = {"IPAM": {"Config": [{"Subnet": "192.0.2.0/24"}]}}


@pytest.mark.parametrize(
    ("path", "fields", "field"),
    [
        ("networks", {"Driver": "overlay", "Name": "blog_net2"}, "Name"),
        ("networks", {"Driver": "overlay"} | SUBNET, "IPAM.Config[0]"),
        ("networks", {"Driver": "bridge"}, "Driver"),
        ("secrets", {"Name": "blog_key2"}, "Name"),
        ("configs", {"Labels": BLOG}, f"Labels.{STACK_LABEL}"),
    ],
)
async def test_new_networks_secrets_and_configs_are_checked_against_the_policy(
    shop, path, fields, field
):
    body = {"Name": "shop_new", "Labels": SHOP, "Data": "eA==", "Driver": None}
    assert f": {field}: " in await shop.refused("POST", f"/{path}/create", body | fields)
    driver = "overlay" if path == "networks" else None
    await shop.ok("POST", f"/{path}/create", body | {"Driver": driver})


async def test_new_labels_of_a_secret_are_checked_against_the_policy(shop):
    path = f"/secrets/shop_key/update?version={shop.store.secrets.get('id-shop_key').version}"
    await shop.refused("POST", path, {"Name": "shop_key", "Labels": SHOP | {"tool.share": "all"}})


async def test_the_check_of_a_stack_reports_every_object_and_changes_nothing(shop):
    shop.grant("--cpus 1.5")
    await shop.write(shop_json("shop_old", container=BIND), as_admin=True)
    unlabelled = {"Name": "shop_admins", "Data": "eA=="}
    await shop.ok("POST", "/secrets/create", unlabelled, as_admin=True)
    secrets = {"Secrets": [{"SecretName": name} for name in ("shop_admins", "shop_new")]}
    body = {
        "Services": [
            shop_json(template=limits(), container=secrets),
            shop_json("shop_api", template=limits() | {"Networks": [{"Target": "shop_new"}]}),
            shop_json("blog_db", labels=BLOG),
        ],
        "Networks": [{"Name": "shop_new", "Labels": SHOP} | SUBNET],
        "Configs": [{"Name": "conf", "Labels": SHOP}],
        "Images": ["shop_web:1", "postgres:16"],
        "Obsolete": ["shop_old"],
    }
    index = shop.store.index
    reply = await shop.ok("POST", "/swarmlet/stacks/shop/check", body)
    assert [denial["Path"] for denial in reply["Denials"]] == [
        "shop_web: TaskTemplate.ContainerSpec.Secrets[0]",
        "blog_db",
        "TaskTemplate.Resources.Limits.NanoCPUs",
        "shop_old: TaskTemplate.ContainerSpec.Mounts[0].Type",
        "conf: Name",
        "shop_new: IPAM.Config[0]",
        "Image",
    ]
    assert shop.store.index == index


# --- volumes --------------------------------------------------------------------------------------


def add_group(shop, *names):
    node_id = shop.backend.local_state().node_id
    shop.backend.apply(operations.write(VolumeGroup(names=names, primary=node_id)))


@pytest.fixture
async def volumes(shop, monkeypatch):
    """The volume ``shop_data``. ``saved``: the backup's volumes; ``read``: repositories read."""
    state = SimpleNamespace(saved=("shop_data",), read=[])

    async def read_backups(_call, _node_id, _name, backup, _seconds, **_):
        state.read.append(backup.repository)
        return VolumeReply(backups=(ListedBackup("0" * 8, 0, state.saved),))

    monkeypatch.setattr("swarmlet.features.volumes.routes.operations._read_backups", read_backups)
    add_group(shop, "shop_data")
    shop.grant("--backup /srv/shop")
    return state


@pytest.mark.parametrize(
    ("action", "body", "reason"),
    [
        ("backup", {"Repository": "/etc/cron.d/a.tar"}, "--backup /etc/cron.d/a.tar"),
        ("backup", {"Repository": "/srv/shop", "Secret": "id-blog_key"}, "Secret: "),
        ("verify", {"Repository": "/srv/blog", "Secret": "shop_key"}, "--backup /srv/blog"),
        ("restore", {"Repository": "/srv/blog.tar"}, "--backup /srv/blog.tar"),
        ("restore", {"Repository": "blog_data"}, "blog_data does not belong"),
        ("restore", {"Repository": "/srv/shop/a.tar", "Name": "blog_new"}, "blog_new does not"),
        ("restore", {"Repository": "/b.tar", "Name": "shop_b", "Replace": True}, "--backup /b.tar"),
        ("backups?repository=/srv/blog.tar", None, "--backup /srv/blog.tar"),
        ("archive?repository=/srv/blog.tar", None, "--backup /srv/blog.tar"),
    ],
)
async def test_backup_and_restore_are_limited_to_granted_repositories_and_own_objects(
    shop, volumes, action, body, reason
):
    path = f"/swarmlet/volumes/shop_data/{action}"
    assert reason in await shop.refused("POST" if body else "GET", path, body)
    assert volumes.read == []


async def test_a_backup_cannot_bring_a_foreign_volume_into_a_restore(shop, volumes):
    volumes.saved = ("blog_data", "shop_data")
    path, body = "/swarmlet/volumes/shop_data/restore", {"Repository": "/srv/shop/a.tar"}
    assert "blog_data does not belong" in await shop.refused("POST", path, body)
    volumes.saved = ("shop_data",)
    assert (await shop.ok("POST", path, body))["ID"]


@pytest.mark.parametrize(
    ("source", "into", "saved"),
    [
        ("shop_data", "blog_data", ()),
        ("blog_data", "shop_b", ()),
        ("shop_data", "shop_b", ["blog_data"]),
    ],
    ids=["target", "source", "saved-with-it"],
)
async def test_a_deployers_restore_into_another_volume_cannot_involve_another_stacks_volume(
    shop, volumes, source, into, saved
):
    add_group(shop, "blog_data")
    volumes.saved = (source, *saved)
    index = shop.store.index
    body = {"Repository": "/srv/shop/a.tar", "Name": into, "Replace": True}
    reply = await shop.send("POST", f"/swarmlet/volumes/{source}/restore", body)
    assert reply.status in {403, 404}
    assert shop.store.index == index


async def test_a_deployer_exports_no_volume_of_a_service_beyond_its_grants(shop, volumes):
    mounts = [*BIND["Mounts"], {"Type": "volume", "Source": "shop_data", "Target": "/data"}]
    await shop.write(shop_json(container={"Mounts": mounts}), as_admin=True)
    group = replace(shop.store.volumes.get("shop_data"), owners=((shop.web.id, 1),))
    shop.backend.apply(operations.write(group))
    assert "Mounts[0]" in await shop.refused("GET", "/swarmlet/volumes/shop_data/export")


async def test_a_deployer_cannot_make_a_manager_unpack_the_files_of_a_backup(shop, volumes):
    shop.backend.apply(PutNode(node=current_node("w9"), expect=0))
    group = replace(shop.store.volumes.get("shop_data"), primary="w9")
    shop.backend.apply(operations.write(group))
    query = f"repository=/srv/shop/a.tar&node={shop.backend.local_state().node_id}"
    assert "is a manager" in await shop.refused(
        "GET", f"/swarmlet/volumes/shop_data/archive?{query}"
    )


async def test_a_restore_does_not_replace_a_volume_that_has_a_foreign_label(
    shop, volumes, monkeypatch
):
    async def survey(_client, name, **_):
        old = NodeVolume(name="shop_old", labels=BLOG)
        node_id = shop.backend.local_state().node_id
        return VolumeSurvey({node_id: [old] if name == old.name else []}, {})

    monkeypatch.setattr(VolumeClient, "survey", survey)
    add_group(shop, "shop_old")
    body = {"Repository": "/srv/shop/a.tar", "Replace": True}
    path = "/swarmlet/volumes/shop_data/restore"
    assert (await shop.send("POST", path, body | {"Name": "shop_old"})).status == 404
    assert (await shop.ok("POST", path, body | {"Name": "shop_new"}))["ID"]


@pytest.fixture
async def cluster_backups(shop, volumes):
    shop.backend.apply(SetClusterBackups(settings=BACKUPS))


@pytest.mark.parametrize(
    ("action", "body"), [("backup", {}), ("restore", {}), ("restore", {"Name": "shop_old"})]
)
async def test_a_deployer_needs_no_grant_for_its_volumes_in_the_clusters_backups(
    shop, cluster_backups, action, body, monkeypatch
):
    monkeypatch.setattr(f"{OPERATIONS}._locate", vacant)
    assert (await shop.ok("POST", f"/swarmlet/volumes/shop_data/{action}", body))["ID"]


@pytest.mark.parametrize("body", [{}, {"Name": "shop_old"}])
async def test_a_deployer_cannot_restore_a_foreign_volume_that_shares_a_backup_with_its_own(
    shop, cluster_backups, volumes, body, monkeypatch
):
    monkeypatch.setattr(f"{OPERATIONS}._locate", vacant)
    volumes.saved = ("blog_data", "shop_data")
    path = "/swarmlet/volumes/shop_data/restore"
    assert "blog_data does not belong" in await shop.refused("POST", path, body)


async def test_a_deployer_cannot_read_the_clusters_backups_of_another_stack(
    shop, cluster_backups, volumes
):
    path = "/swarmlet/volumes/blog_data"
    listing = await shop.send("GET", f"{path}/backups")
    restore = await shop.send("POST", f"{path}/restore", {"Name": "shop_old"})
    assert (listing.status, restore.status, volumes.read) == (404, 404, [])


@pytest.mark.parametrize("place", ["/place/cluster", "/place/volumes", "/place/cluster/keys"])
async def test_no_grant_lets_a_deployer_name_the_repositories_of_the_cluster(
    shop, cluster_backups, place
):
    shop.grant(f"--backup {place}")
    body = {"Repository": place, "Secret": "shop_key"}
    refusal = await shop.refused("POST", "/swarmlet/volumes/shop_data/backup", body)
    assert "backups of the whole cluster" in refusal
    labels = {"swarmlet.backup.to": place, "swarmlet.backup.secret": "shop_key"}
    spec = shop_json(labels=labels) | {"Name": "shop_db"}
    assert "backups of the whole cluster" in await shop.refused("POST", "/services/create", spec)


@pytest.fixture
async def asked(shop, monkeypatch):
    """The cluster's backups have ``shop_data``. Returns the nodes and requests that list them."""
    requests = []

    async def call(_client, node_id, request):
        requests.append((node_id, request))
        return VolumeReply(backups=(ListedBackup("0" * 8, 0, ("shop_data",)),))

    monkeypatch.setattr(VolumeClient, "call", call)
    monkeypatch.setattr(f"{OPERATIONS}._locate", vacant)
    shop.backend.apply(SetClusterBackups(settings=BACKUPS))
    return requests


@pytest.mark.parametrize("query", ["", "?repository=/place/volumes/"])
async def test_a_node_gets_the_clusters_key_for_a_deployer_who_never_sees_it(shop, asked, query):
    add_group(shop, "shop_data")
    reply = await shop.ok("GET", f"/swarmlet/volumes/shop_data/backups{query}")
    assert [request.secret for _, request in asked] == [BACKUPS.volumes_secret]
    assert "of the" not in str(reply)


@pytest.mark.parametrize("place", ["/place/x/../volumes", "/place/cluster", "/place"])
async def test_the_clusters_backup_password_is_not_used_for_a_repository_that_a_deployer_names(
    shop, asked, place
):
    add_group(shop, "shop_data")
    await shop.refused("GET", f"/swarmlet/volumes/shop_data/backups?repository={place}")
    assert asked == []


async def test_a_deployer_restores_a_removed_volume_from_the_clusters_backups(shop, asked):
    body = {"Node": shop.backend.local_state().node_id}
    assert (await shop.ok("POST", "/swarmlet/volumes/shop_data/restore", body))["ID"]


async def test_a_deployers_restore_into_a_new_volume_goes_to_a_worker(shop, asked):
    worker = replace(current_node("w9"), status=NodeStatus(state=NodeState.READY, since=0))
    shop.backend.store.put_node(worker)
    await shop.ok("POST", "/swarmlet/volumes/shop_data/restore", {"Name": "shop_old"})
    assert shop.store.volumes.get("shop_old").requested.target == "w9"


async def test_a_deployers_restore_leaves_out_a_volume_that_another_stack_has_now(
    shop, cluster_backups, volumes
):
    add_group(shop, "blog_data")
    volumes.saved = ("blog_data", "shop_data")
    await shop.ok("POST", "/swarmlet/volumes/shop_data/restore", {})
    assert shop.store.volumes.get("shop_data").requested.names == ("shop_data",)


async def test_a_deployer_opts_out_of_the_clusters_backups_without_a_grant(shop, cluster_backups):
    await shop.write(shop_json(labels={"swarmlet.backup.to": "none"}) | {"Name": "shop_db"})


async def test_a_place_that_is_withdrawn_during_a_restore_request_is_not_used(
    shop, volumes, monkeypatch
):
    async def read_backups(*_arguments):
        shop.backend.apply(withdraw_all(shop.store))
        return VolumeReply(backups=(ListedBackup("", 0, volumes.saved),))

    monkeypatch.setattr("swarmlet.features.volumes.routes.operations._read_backups", read_backups)
    body = {"Repository": "/srv/shop/a.tar"}
    reply = await shop.send("POST", "/swarmlet/volumes/shop_data/restore", body)
    assert (reply.status, shop.store.volumes.get("shop_data").requested) == (403, None)


@pytest.mark.parametrize("action", ["backup", "cancel"])
@pytest.mark.parametrize(
    "user",
    [
        shop_json("blog_web", labels=BLOG, container=volume("shop_data")),
        shop_json(container=volume("shop_data") | {"CapabilityAdd": ["SYS_ADMIN"]}),
    ],
    ids=["foreign", "beyond-grants"],
)
async def test_a_deployer_cannot_back_up_a_volume_that_an_admins_service_mounts(
    shop, volumes, user, action
):
    """A backup's command would run in that service."""
    await shop.write(shop_json("shop_db", container=volume("shop_data")))
    await shop.write(user, as_admin=True)
    body = {"Repository": "/srv/shop/a.tar", "Command": "id"}
    message = await shop.refused("POST", f"/swarmlet/volumes/shop_data/{action}", body)
    assert "outside of stack shop mounts" in message or "CapabilityAdd" in message
    assert volumes.read == []


async def test_a_volume_does_not_move_to_a_manager(shop):
    worker = shop.backend.add_node("w1")
    shop.backend.apply(operations.write(VolumeGroup(names=("shop_data",), primary=worker.id)))
    path = "/swarmlet/volumes/shop_data/move"
    assert "--managers" in await shop.refused("POST", path, {"Node": "n1"})


async def test_nodes_check_the_volumes_of_a_service_once_a_deployer_has_written_it(shop):
    def assignment():
        return build_assignment(shop.store, next(iter(shop.store.active_tasks(shop.web.id))))

    shop.grant("--volume shop_nfs")
    await shop.write(shop_json(container=volume("shop_data")), as_admin=True)
    assert assignment().confined_to == ""
    await shop.write(shop_json(container=volume("shop_more")))
    await shop.write(shop_json(container=volume("shop_more"), Mode=replicas(2)), as_admin=True)
    assert (assignment().confined_to, assignment().granted_volumes) == ("shop", ("shop_nfs",))


# --- exec and cp ----------------------------------------------------------------------------------


async def enter(shop, volume_details):
    async def request(_method, path, **_how):
        mounts = {"Mounts": [{"Name": "shop_data"}, {"Type": "tmpfs"}]}
        volumes = {"Volumes": [volume_details]}
        return SimpleNamespace(body=json.dumps(volumes if path == "/volumes" else mounts))

    engine = SimpleNamespace(request=request)
    call = SimpleNamespace(caller=DEPLOYER, unfiltered=shop.backend, engine=engine)
    await policy.require_enterable(call, next(iter(shop.store.active_tasks(shop.web.id))))


async def test_a_task_beyond_the_grants_cannot_be_entered(shop):
    await shop.write(shop_json(container=BIND), as_admin=True)
    with pytest.raises(NotAllowed, match="may not enter service shop_web"):
        await enter(shop, {})


async def test_a_task_of_a_removed_service_cannot_be_entered(shop):
    await shop.write(shop_json())
    (task,) = shop.store.active_tasks(shop.web.id)
    await shop.ok("DELETE", WEB)
    with pytest.raises(NotAllowed, match="was removed"):
        await policy.require_enterable(
            SimpleNamespace(caller=DEPLOYER, unfiltered=shop.backend), task
        )


async def test_an_admins_task_cannot_be_entered_if_its_volume_has_options(shop):
    await shop.write(shop_json(container=volume("shop_data")), as_admin=True)
    await enter(shop, {"Name": "shop_data"})
    bound = {"Name": "shop_data", "Options": {"o": "bind", "device": "/etc"}}
    with pytest.raises(NotAllowed, match="--volume shop_data"):
        await enter(shop, bound)
    shop.grant("--volume shop_data")
    await enter(shop, bound)


def closes_host(shop):
    record = policy_record(shop.store, shop.web.id)
    return bool(record and record.policy.closes_host)


@pytest.mark.parametrize(
    ("grants", "fields", "expected"),
    [
        ("", {}, True),
        ("--open-host true", {}, False),
        ("", {"labels": {"swarmlet.policy.host": "open"}}, False),
        ("", {"labels": {"swarmlet.policy.to": "nodes:22"}}, False),
    ],
)
async def test_an_admins_update_keeps_host_access_blocked_for_a_deployers_service(
    shop, grants, fields, expected
):
    await shop.write(shop_json())
    assert closes_host(shop)
    if grants:
        shop.grant(grants)
    await shop.write(shop_json(**fields), as_admin=True)
    assert closes_host(shop) is expected


@pytest.mark.parametrize("expected", [True, False])
async def test_an_admins_new_service_in_a_deployers_stack_has_host_access_blocked(
    shop, monkeypatch, expected
):
    monkeypatch.setattr("swarmlet.state.access.has_deployer", lambda *_: expected)
    await shop.write(shop_json(), as_admin=True)
    assert closes_host(shop) is expected


# --- what a deployer is told, and commands of several requests ------------------------------------


async def test_a_deployment_warns_that_its_alias_in_a_shared_network_is_dropped(shop):
    shop.grant("--network proxy")
    spec = shop_json(template={"Networks": [{"Target": "proxy", "Aliases": ["web"]}]})
    checked = await shop.ok("POST", "/swarmlet/stacks/shop/check", {"Services": [spec]})
    assert "--open-host" in checked["Limits"]
    for reply in (checked, await shop.write(spec), await shop.write(spec, as_admin=True)):
        assert "shop_web loses its short name web" in reply["Warnings"][0]


async def test_the_check_of_a_stack_refuses_a_backup_schedule_without_a_repository(shop):
    spec = shop_json()
    spec["Labels"] |= {"swarmlet.backup.schedule": "@daily"}
    reply = await shop.send("POST", "/swarmlet/stacks/shop/check", {"Services": [spec]})
    assert "needs swarmlet.backup.to" in reply.json["message"]


async def test_a_deployers_first_update_of_an_admins_service_warns_of_replaced_tasks(shop):
    await shop.write(shop_json(), as_admin=True)
    shop.backend.add_node("w1")
    shop.backend.apply(*upgrade_nodes(shop.store))
    warnings = " ".join((await shop.write(shop_json(Mode=replicas(3))))["Warnings"])
    assert "that run on managers are replaced" in warnings
    assert "to join a network of their stack" in warnings
    assert not (await shop.write(shop_json(Mode=replicas(4))))["Warnings"]


@pytest.mark.parametrize(
    ("changes", "status"),
    [
        ({"Services": ["shop_web"], "Secrets": ["shop_key"], "Volumes": ["shop_data"]}, 204),
        ({"Services": ["shop_web", "shop_root"]}, 403),
        ({"Services": ["shop_web", "blog_db"]}, 404),
        ({"Stacks": ["shop"]}, 403),
        ({"Stacks": ["blog"]}, 403),
        ({"Replicas": {"shop_web": 2}}, 204),
        ({"Replicas": {"shop_web": 3}}, 403),
        ({"Networks": ["shop_net"]}, 403),
        ({"Configs": ["shop_conf"]}, 403),
        ({"Volumes": ["shop_data", "blog_data"]}, 404),
    ],
)
async def test_the_check_of_several_changes_refuses_all_if_one_is_not_allowed(
    shop, changes, status
):
    await shop.write(shop_json(template=limits()))
    await shop.write(shop_json("shop_root", container=BIND), as_admin=True)
    shop.grant("--cpus 2")
    shop.backend.apply(grant(shop.store, "--network shop_net --config shop_conf", "blog"))
    index, reply = shop.store.index, await shop.send("POST", "/swarmlet/changes/check", changes)
    assert (reply.status, shop.store.index) == (status, index), reply.body


async def test_the_check_of_a_stack_finds_the_ports_and_routes_that_another_stack_holds(shop):
    route = {"swarmlet.http.hosts": "a.localhost", "swarmlet.http.port": "80"}
    await shop.write(shop_json("blog_web", labels=BLOG | route, **PORT), as_admin=True)
    shop.grant("--port 8080 --host a.localhost")
    body = {"Services": [shop_json(labels=route, **PORT)]}
    denials = (await shop.ok("POST", "/swarmlet/stacks/shop/check", body))["Denials"]
    assert [denial["Reason"].partition(" has ")[2] for denial in denials] == [
        "port 8080",
        "the route a.localhost",
    ]


async def test_a_grant_for_a_misspelt_stack_gets_a_hint(shop):
    body = {"Add": {"port": ["1"]}}
    reply = await shop.ok("POST", "/swarmlet/stacks/shpo/grants", body, as_admin=True)
    assert reply["Warnings"] == ["there is no stack shpo yet; did you mean shop?"]
