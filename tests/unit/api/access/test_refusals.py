"""Each refused request is in the audit log, and what a deploy-only client may not do."""

import json
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock
from urllib.parse import quote

import h11
import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.http.http1 import HttpServer
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import NotAllowed
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.features.images import feature as images
from swarmlet.features.images.messages import READ
from swarmlet.features.web.actions import ActionRequest, plan_action
from swarmlet.features.web.local_api import ApiRefusal, LocalApi
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import ApiClient, StoredImage
from swarmlet.model.volumes.records import BackupRecord
from swarmlet.model.web import WebSession
from swarmlet.obs.audit_log import AuditLog
from swarmlet.state.commands import PutGrants, PutImage, ReplaceVolumeGroups, SetClusterBackups

from tests.fakes.cluster_backups import BACKUPS
from tests.unit.api.access.stacks import CONTAINERS, DEPLOYER, EXEC, VIEWER, script, service_body
from tests.unit.api.access.test_routes import (
    ALL_ROUTES,
    CALLERS,
    finite_routes,
    references,
    request,
    title,
)
from tests.unit.api.http_client import ask, ask_as, connected

DEPLOY_ONLY = replace(DEPLOYER, deploy_only=True)
PLAN = "/swarmlet/stacks/shop/plans/p1"
CHANGES = "/swarmlet/changes/check"


@pytest.fixture
def log(tmp_path):
    return AuditLog(tmp_path / "audit")


@pytest.fixture
def api(engine, backend, log):
    engine_client = EngineHttpClient(unix_connector(engine.path))
    return Api(backend, engine_client, FEATURE_ROUTES, audit_log=log)


@pytest.fixture
def ended(ids, log, monkeypatch):
    """The audit entries recorded after the setup, which deploys both stacks."""
    kept, end = [], log.end

    def note(entry, series):
        kept.extend([entry] if series else [])
        end(entry, series)

    monkeypatch.setattr(log, "end", note)
    return kept


def results(ended):
    found = {entry.result for entry in ended}
    ended.clear()
    return found


def filtered(path, key, value):
    return f"{path}?filters={quote(json.dumps({key: [value]}))}"


@CALLERS
async def test_each_request_that_the_role_forbids_is_audited_as_refused(api, ended, caller):
    for route in (route for route in ALL_ROUTES if not caller.has(route.permission)):
        await request(api, caller, route, "shop_web")
        assert results(ended) == {"refused"}, title(route)


@pytest.mark.parametrize("caller", [DEPLOYER, VIEWER], ids=["deployer", "viewer"])
async def test_each_request_for_another_stacks_object_is_audited_as_refused(
    api, ids, ended, caller
):
    for route in (route for route in finite_routes(caller) if "{" in title(route)):
        for reference in references(ids, "bank"):
            reply = await request(api, caller, route, reference)
            is_refused = results(ended) == {"refused"}
            if reply.status in {403, 404} and route.resource != "distribution":
                assert is_refused, f"{title(route)}: {reference}"


async def test_reads_of_own_or_missing_objects_are_not_audited(api, ids, ended):
    for route in (route for route in finite_routes(DEPLOYER) if route.method == "GET"):
        if title(route).endswith(("/volumes/{name}/archive", "/volumes/{name}/export")):
            continue  # whoever copies data out is audited
        if title(route).endswith("/stacks/{name}/export"):
            continue  # and whoever gets secrets
        if title(route) == "GET /volumes/{name}":
            continue  # no volume of an engine is a deployer's own
        own = ["shop"] if route.resource == "stacks" else ["shop_web", "shop_gone"]
        for reference in own:
            await request(api, DEPLOYER, route, reference)
            assert not results(ended), f"{title(route)}: {reference}"
    for target in (
        f"/volumes/{ids['shop_web']}",  # docker inspect tries each kind
        "/containers/ingress/json",
        "/tasks/" + "x" * 25,
        filtered("/services", "label", f"{STACK_LABEL}=shop"),
        filtered("/services", "name", ids["bank_web"][:1]),
    ):
        await ask_as(api, DEPLOYER, "GET", target)
        assert not results(ended), target


@pytest.mark.parametrize(
    ("method", "target", "body", "name"),
    [
        ("GET", "/swarmlet/logs?stack=bank", None, "bank"),
        ("GET", "/swarmlet/logs?service=shop_web,bank_web", None, "bank_web"),
        ("GET", filtered("/services", "label", f"{STACK_LABEL}=bank"), None, "bank"),
        ("GET", filtered("/secrets", "name", "bank_secret"), None, "bank_secret"),
        ("GET", "/images/nginx/json", None, "nginx"),
        ("GET", f"/containers/{CONTAINERS['plain']}/logs", None, CONTAINERS["plain"]),
        ("POST", "/containers/bank_web/exec", {}, "bank_web"),
        ("DELETE", "/swarmlet/volumes/of-the-admin", None, "of-the-admin"),
        ("POST", CHANGES, {"Services": ["shop_web", "bank_web"]}, "bank_web"),
    ],
)
async def test_the_audit_log_names_a_foreign_object_that_was_hidden_from_the_client(
    api, ended, method, target, body, name
):
    await ask_as(api, DEPLOYER, method, target, body)
    assert [(entry.object, entry.result) for entry in ended] == [(name, "refused")]


async def test_a_refused_stack_check_is_audited_with_the_denied_fields(api, ended):
    mount = {"Type": "bind", "Source": "/srv", "Target": "/h"}
    for spec in (service_body("shop", "x"), service_body("shop", "x", Mounts=[mount])):
        await ask_as(api, DEPLOYER, "POST", "/swarmlet/stacks/shop/check", {"Services": [spec]})
    [entry] = ended
    assert (entry.action, entry.stack, entry.result) == ("stack.deploy", "shop", "refused")
    assert entry.details[0].startswith("shop_x: TaskTemplate.ContainerSpec.Mounts")


@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("POST", f"/containers/{CONTAINERS['shop']}/exec", {}),
        ("POST", f"/exec/{EXEC}/start", {}),
        ("GET", f"/containers/{CONTAINERS['shop']}/archive?path=/", None),
        ("PUT", f"/containers/{CONTAINERS['shop']}/archive?path=/", b""),
        ("DELETE", "/swarmlet/volumes/shop_data", None),
        ("DELETE", "/swarmlet/stacks/shop/volumes", None),
        ("POST", CHANGES, {"Stacks": ["shop"], "StackVolumes": ["shop"]}),
        ("POST", PLAN, {"Kind": "removal", "Steps": [], "Cleanup": {"Volumes": ["shop_data"]}}),
        ("POST", "/swarmlet/volumes/shop_data/restore", {}),
        ("POST", "/swarmlet/volumes/shop_data/restore", {"Repository": "shop_other"}),
        ("POST", "/swarmlet/volumes/shop_data/restore", {"Name": "shop_other", "Replace": True}),
        ("GET", "/swarmlet/volumes/shop_data/archive", None),
        ("GET", "/swarmlet/volumes/shop_data/export", None),
        ("POST", "/swarmlet/volumes/shop_data/move", {"Node": "a", "Source": "b"}),
        ("POST", "/swarmlet/volumes/shop_data/backup", {"Command": "sh"}),
        ("POST", "/swarmlet/volumes/shop_data/verify", {"Command": "sh"}),
    ],
)
async def test_a_deploy_only_client_can_neither_enter_containers_nor_destroy_data(
    api, backend, ended, method, target, body
):
    index = backend.store.index
    reply = await ask_as(api, DEPLOY_ONLY, method, target, body)
    assert (reply.status, "may only deploy" in reply.message) == (403, True)
    assert (results(ended), backend.store.index) == ({"refused"}, index)


def backed_up(backend):
    """Give ``shop_data`` a backup, and return the spec of a service that keeps nine."""
    for node in list(backend.store.nodes()):  # an older node takes no volume of a deployer
        backend.store.put_node(
            replace(node, description=replace(node.description, network_version=1))
        )
    group = backend.store.volumes.get("shop_data")
    saved = replace(group, backed_up_at=backend.now(), backups=(BackupRecord(repository="/srv/b"),))
    backend.apply(ReplaceVolumeGroups(expect={"shop_data": group.version}, groups=(saved,)))
    backend.apply(PutGrants(stack="shop", values={"backup": ("/srv/b",)}, expect=0))
    mount = {"Type": "volume", "Source": "shop_data", "Target": "/d"}
    spec = service_body("shop", "db", Mounts=[mount])
    spec["Labels"] |= {"swarmlet.backup.to": "/srv/b", "swarmlet.backup.secret": "shop_secret"}
    spec["Labels"] |= {"swarmlet.backup.keep": "9"}
    return spec


def manage(backend, *service_ids):
    """Record the services that mount ``shop_data``, as the leader does."""
    group = backend.store.volumes.get("shop_data")
    owned = replace(group, owners=tuple((ident, 1) for ident in service_ids))
    backend.apply(ReplaceVolumeGroups(expect={"shop_data": group.version}, groups=(owned,)))


async def test_a_deploy_only_client_cannot_roll_back_to_keeping_fewer_backups(api, backend, ids):
    spec = backed_up(backend)
    fewer = spec | {"Labels": spec["Labels"] | {"swarmlet.backup.keep": "1"}}
    ident = (await ask(api, "POST", "/services/create", fewer)).json["ID"]
    version = backend.store.deployments["shop"][-1].number
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = ["VERSION=2"]
    target = f"/services/{ident}/update?version={backend.store.service(ident).written}"
    assert (await ask_as(api, DEPLOYER, "POST", target, spec)).status == 200
    manage(backend, ident)
    path, body = "/swarmlet/stacks/shop/rollback", {"To": version}
    assert "delete backups" in (await ask_as(api, DEPLOY_ONLY, "POST", path, body)).message
    assert (await ask_as(api, DEPLOYER, "POST", path, body)).status == 200


async def test_a_deploy_only_client_cannot_shorten_the_backup_retention_through_a_plan(
    api, backend, ids
):
    spec = backed_up(backend)
    manage(backend, (await ask(api, "POST", "/services/create", spec)).json["ID"])
    spec["Labels"]["swarmlet.backup.keep"] = "1"
    plan = {"Kind": "deployment", "Steps": [{"Service": "shop_db", "Spec": spec}], "Replaces": True}
    assert "delete backups" in (await ask_as(api, DEPLOY_ONLY, "POST", PLAN, plan)).message
    assert (await ask_as(api, DEPLOYER, "POST", PLAN, plan)).status == 200


@pytest.mark.parametrize(
    "beyond",
    [
        {"Steps": [{"Service": "bank_web", "Action": "stop"}]},
        {"Steps": [{"Service": "bank_web", "Action": "remove"}]},
        {"Steps": [{"Service": "bank_web", "Restarts": True}]},
        {"Steps": [{"Service": "bank_new", "Spec": service_body("bank", "new")}]},
        {"Steps": [{"Service": "shop_new", "Spec": service_body("bank", "new")}]},
        {"Steps": [], "Obsolete": ["bank_web"]},
    ],
)
async def test_a_deployers_plan_cannot_reach_into_another_stack(api, backend, ids, beyond):
    plan = {"Kind": "deployment", "Replaces": True}
    index = backend.store.index
    assert 400 <= (await ask_as(api, DEPLOYER, "POST", PLAN, plan | beyond)).status < 500
    assert backend.store.index == index
    own = {"Steps": [{"Service": "shop_web", "Action": "stop"}]}
    assert (await ask_as(api, DEPLOYER, "POST", PLAN, plan | own)).status == 200


async def test_a_templated_volume_name_does_not_let_a_deploy_only_client_delete_backups(
    api, backend, ids
):
    spec = backed_up(backend) | {"Name": "shop_data"}
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] = "{{.Service.Name}}"
    reply = await ask_as(api, DEPLOY_ONLY, "POST", "/services/create", spec)
    assert "delete backups" in reply.message


async def test_a_deploy_only_client_cannot_fall_back_to_the_clusters_shorter_retention(
    api, backend, ids
):
    backend.apply(SetClusterBackups(settings=BACKUPS))
    spec = backed_up(backend)
    del spec["Labels"]["swarmlet.backup.to"], spec["Labels"]["swarmlet.backup.secret"]
    ident = (await ask(api, "POST", "/services/create", spec)).json["ID"]
    manage(backend, ident)
    del spec["Labels"]["swarmlet.backup.keep"]
    target = f"/services/{ident}/update?version={backend.store.service(ident).written}"
    assert "delete backups" in (await ask_as(api, DEPLOY_ONLY, "POST", target, spec)).message


async def test_a_deploy_only_client_cannot_remove_the_backup_secret_of_a_removed_service(
    api, backend, ids
):
    ident = (await ask(api, "POST", "/services/create", backed_up(backend))).json["ID"]
    assert (await ask_as(api, DEPLOY_ONLY, "DELETE", f"/services/{ident}")).status == 200
    manage(backend)
    assert (
        "backups need" in (await ask_as(api, DEPLOY_ONLY, "DELETE", "/secrets/shop_secret")).message
    )


async def test_a_deploy_only_client_can_neither_keep_fewer_backups_nor_remove_their_secret(
    api, backend, ids
):
    spec = backed_up(backend)
    assert (
        "delete backups"
        in (await ask_as(api, DEPLOY_ONLY, "POST", "/services/create", spec)).message
    )
    ident = (await ask(api, "POST", "/services/create", spec)).json["ID"]
    manage(backend, ident)
    for keep, status in (("1", 403), ("9", 200)):
        spec["Labels"]["swarmlet.backup.keep"] = keep
        target = f"/services/{ident}/update?version={backend.store.service(ident).written}"
        assert (await ask_as(api, DEPLOY_ONLY, "POST", target, spec)).status == status
    for caller, status in ((DEPLOY_ONLY, 403), (DEPLOYER, 204)):
        assert (await ask_as(api, caller, "DELETE", "/secrets/shop_secret")).status == status


@pytest.mark.parametrize(
    ("caller", "action", "service"), [(VIEWER, "scale", "shop_web"), (DEPLOYER, "back", "bank_web")]
)
async def test_a_refused_action_of_the_web_page_is_audited(
    api, ids, ended, caller, action, service
):
    with pytest.raises(ApiRefusal):
        await plan_action(LocalApi(api.handle, caller), None, ActionRequest(action, ids[service]))
    assert results(ended) == {"refused"}


async def test_each_push_and_removal_of_an_image_is_audited_with_its_client(
    api, ended, monkeypatch
):
    steps = [("image.store", "shop_web"), ("image.store", "bank_web"), ("image.remove", "shop_web")]
    served = trio.Event()

    async def serve_client(sock, require, record):
        with sock:
            for step in steps:
                with suppress(NotAllowed):
                    require(*step)
                    record(*step)
        served.set()

    async def store(_call):
        return SimpleNamespace(serve_client=serve_client)

    monkeypatch.setattr(images, "_store", store)
    headers = [("Host", "x"), ("Connection", "Upgrade"), ("Upgrade", "tcp")]
    async with connected(HttpServer(lambda exchange: api.handle(exchange, DEPLOY_ONLY))) as client:
        head = h11.Request(method="POST", target="/swarmlet/images/connect", headers=headers)
        await client.send(head, h11.EndOfMessage())
        await served.wait()
    assert [(entry.client, entry.action, entry.object, entry.result) for entry in ended] == [
        ("ci", *step, result)
        for step, result in zip(steps, ("ok", "refused", "refused"), strict=True)
    ]


async def test_the_removal_of_a_stacks_volumes_is_audited_as_refused_if_one_is_foreign(
    api, engine, ended
):
    labels = {STACK_LABEL: "shop"}
    script(engine, "/volumes", {"Volumes": [{"Name": "bank_data", "Labels": labels}]})
    engine.scripts["/volumes"] = engine.scripts["/v1.41/volumes"]
    assert (await ask_as(api, DEPLOYER, "DELETE", "/swarmlet/stacks/shop/volumes")).status == 200
    assert {(entry.object, entry.result) for entry in ended} == {
        ("bank_data", "refused"),
        ("shop", "refused"),
    }


def test_a_web_session_of_a_deploy_only_client_is_deploy_only():
    times = {"created_at": 0, "expires_at": 1}
    client = ApiClient(name="ci", serial="1", roots=(), deploy_only=True, **times)
    assert (
        WebSession(name="ci", role=DEPLOY_ONLY.role, client=client, **times).caller("").deploy_only
    )


async def test_docker_inspect_is_audited_once_although_it_tries_each_kind_of_object(api, ended):
    kinds = ("/containers/{}/json", "/images/{}/json", "/volumes/{}", "/services/{}", "/tasks/{}")
    targets = [kind.format(name) for name in ("bank_web", "bank_web", "bank_x") for kind in kinds]
    async with connected(HttpServer(lambda exchange: api.handle(exchange, DEPLOYER))) as client:
        for target in (*targets, "/services/bank_x/logs?stdout=1", "/secrets/bank_x"):
            assert (await client.ask("GET", target)).status == 404
    await ask_as(api, DEPLOYER, "GET", "/configs/bank_x")  # another command
    assert [(entry.action, entry.object, entry.stack) for entry in ended] == [
        *[("container.read", "bank_web", "bank")] * 2,
        ("container.read", "bank_x", "bank"),
        *((action, "bank_x", "bank") for action in ("service.logs", "secret.read", "config.read")),
    ]


async def test_listing_another_stacks_grants_is_audited_as_refused(api, ended):
    for stack, expected in (("shop", set()), ("bank", {"refused"})):
        target = filtered("/swarmlet/grants", "label", f"{STACK_LABEL}={stack}")
        await ask_as(api, DEPLOYER, "GET", target)
        assert results(ended) == expected


@pytest.mark.parametrize(
    ("open_to", "is_refused"), [(("bank",), True), (("shop",), False), ((), False)]
)
async def test_a_deployer_cannot_read_the_manifest_of_another_stacks_private_image(
    api, backend, monkeypatch, open_to, is_refused
):
    digest = f"sha256:{'a' * 64}"
    copy = StoredImage(id=f"reg.example/app@{digest}", blobs={digest: 1}, cached=True)
    await backend.propose(PutImage(image=replace(copy, open_to=open_to)))
    refusals, served = [], trio.Event()

    async def serve_client(sock, require, _record):
        with sock:
            try:
                require(READ, digest)
            except NotAllowed as error:
                refusals.append(error)
        served.set()

    monkeypatch.setattr(
        images, "_store", AsyncMock(return_value=SimpleNamespace(serve_client=serve_client))
    )
    headers = [("Host", "x"), ("Connection", "Upgrade"), ("Upgrade", "tcp")]
    async with connected(HttpServer(lambda exchange: api.handle(exchange, DEPLOY_ONLY))) as client:
        head = h11.Request(method="POST", target="/swarmlet/images/connect", headers=headers)
        await client.send(head, h11.EndOfMessage())
        await served.wait()
    assert bool(refusals) == is_refused
