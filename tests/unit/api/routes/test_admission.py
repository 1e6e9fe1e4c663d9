"""An update, a service's rollback and a stack's rollback accept and refuse the same specs."""

import pytest
from msgspec.structs import replace
from swarmlet.model.listeners import Listener
from swarmlet.model.objects import StoredImage, TaskState
from swarmlet.model.releases import STEPS
from swarmlet.model.sidecars import OF
from swarmlet.state.commands import PutImage

from tests.fakes.deployers import shop_json, volume
from tests.fakes.routes import route_labels
from tests.unit.api.access.test_policy import WEB, Shop
from tests.unit.features.https.certificates.test_routes import HOST, create_secret

STACK = "/swarmlet/stacks/shop"
DIGEST = "sha256:" + "a" * 64
ON_HOST = {"Networks": [{"Target": "host"}]}
IN_STEPS = {STEPS.name: "50%:manual,100%"}


@pytest.fixture
def shop(api, backend):
    return Shop(api, backend)


@pytest.fixture(params=["update", "rollback", "stack", "dry-run"])
def restore(request, shop):
    """Restore ``shop_web``'s first spec by update or each rollback. Returns the refusal, or ""."""

    async def restore(first):
        if request.param in {"update", "rollback"}:
            query = "&rollback=previous" * (request.param == "rollback")
            path, body = f"{WEB}/update?version=VERSION{query}", first
        else:
            path, body = f"{STACK}/rollback", {"To": 1, "DryRun": request.param == "dry-run"}
        reply = await shop.send("POST", path, body, as_admin=True)
        return "".join(reply.json.get("Obstacles", ())) if reply.status == 200 else reply.message

    return restore


async def deploy(shop, *specs):
    ident = (await shop.ok("POST", f"{STACK}/deployments", {}, as_admin=True))["ID"]
    for spec in specs:
        path = "/services/create?"
        if old := shop.store.service_by_name(spec["Name"]):
            path = f"/services/{old.id}/update?version={old.written}&"
        await shop.ok("POST", f"{path}deployment={ident}", spec, as_admin=True)
    await shop.ok("POST", f"{STACK}/deployments/{ident}", {"State": "succeeded"}, as_admin=True)


def sidecar(**fields):
    return shop_json("shop_app", labels={OF.name: "web"}, **fields)


async def test_an_unusable_certificate_fails_an_update_but_only_warns_on_rollback(shop):
    await create_secret(shop.api, shop.backend)
    await deploy(shop, first := shop_json(labels=route_labels(HOST, tls="secret:site")))
    await deploy(shop, shop_json())
    await shop.ok("DELETE", "/secrets/site", as_admin=True)
    await create_secret(shop.api, shop.backend, host="other.test")
    path, reason = f"{WEB}/update?version=VERSION", f"is for other.test, not for {HOST}"
    assert reason in (await shop.send("POST", path, first, as_admin=True)).message
    plan = await shop.ok("POST", f"{STACK}/rollback", {"To": 1, "DryRun": True}, as_admin=True)
    reply = await shop.write(first, "&rollback=previous", as_admin=True)
    assert not plan["Obstacles"]
    assert all(reason in "".join(answer["Warnings"]) for answer in (plan, reply))


@pytest.mark.parametrize("is_running", [True, False])
async def test_an_image_that_no_node_stores_is_refused_if_running_tasks_would_stop(
    shop, restore, is_running
):
    await deploy(shop, first := shop_json(container={"Image": f"app:1@{DIGEST}"}))
    await deploy(shop, shop_json(container={"Image": "other:1"}))
    shop.backend.apply(PutImage(image=StoredImage(id=f"app@{DIGEST}", blobs={}, holders=("gone",))))
    for task in () if is_running else list(shop.store.active_tasks(shop.web.id)):
        shop.store.put_task(replace(task, status=replace(task.status, state=TaskState.STARTING)))
    assert ("has no copy on any node" in await restore(first)) is is_running


async def test_the_ssh_port_is_refused(shop, restore):
    ports = {"Ports": [{"TargetPort": 22, "PublishedPort": 22}]}
    await deploy(shop, first := shop_json(EndpointSpec=ports))
    await deploy(shop, shop_json())
    shop.backend.listening = {shop.backend.add_node("h2").id: (Listener("tcp", 22, "sshd"),)}
    assert "22/tcp is the ssh port" in await restore(first)


async def test_the_host_network_is_refused_for_a_service_with_a_deployers_sidecar(shop, restore):
    shop.backend.works = False
    await deploy(shop, first := shop_json(template=ON_HOST))
    await deploy(shop, shop_json())
    await shop.write(sidecar())
    assert "remove the sidecar first" in await restore(first)


async def test_a_policy_that_an_older_node_cannot_enforce_blocks_no_rollback(shop):
    await deploy(shop, first := shop_json(labels={"swarmlet.policy.to": "none"}))
    await deploy(shop, shop_json())
    shop.backend.add_node("old")
    path = f"{WEB}/update?version=VERSION"
    assert "cannot enforce" in (await shop.send("POST", path, first, as_admin=True)).message
    plan = await shop.ok("POST", f"{STACK}/rollback", {"To": 1, "DryRun": True}, as_admin=True)
    assert not plan["Obstacles"]
    await shop.write(first, "&rollback=previous", as_admin=True)


@pytest.mark.parametrize("before", [[], [sidecar()]])
async def test_a_stacks_rollback_judges_a_service_with_the_sidecars_that_it_will_have(shop, before):
    shop.backend.works = False
    await deploy(shop, first := shop_json(labels=IN_STEPS), *before)
    await deploy(shop, shop_json(), sidecar(container=volume("shop_data")))
    path = f"{WEB}/update?version=VERSION&rollback=previous"
    assert "would write volume" in (await shop.send("POST", path, first, as_admin=True)).message
    assert (await shop.ok("POST", f"{STACK}/rollback", {"To": 1}, as_admin=True))["ID"]


async def test_an_admins_stack_rollback_keeps_host_access_blocked(shop):
    await deploy(shop, shop_json())
    await shop.write(shop_json(container={"Image": "app:2"}))
    plan = await shop.ok("POST", f"{STACK}/rollback", {"To": 1, "DryRun": True}, as_admin=True)
    differences = str(plan["Steps"][0]["Differences"])
    assert "app:2" in differences
    assert "swarmlet.policy.host" not in differences
    await shop.write(shop_json(), as_admin=True)
    assert shop.web.id in shop.store.confined


async def test_a_deployers_rollback_skips_the_proxy_port_check_if_another_stack_has_a_route(shop):
    shop.grant("--host a.test")
    await shop.write(first := shop_json(labels=route_labels("a.test")))
    await shop.write(shop_json())
    await shop.write(first | {"Name": "other", "Labels": route_labels("b.test")}, as_admin=True)
    shop.backend.listening = {shop.backend.add_node("h2").id: (Listener("tcp", 80, "nginx"),)}
    await shop.write(first, "&rollback=previous")
    assert shop.store.routes.of(shop.web.id)


async def test_a_rollback_to_a_removed_network_fails_with_advice(shop):
    await shop.ok("POST", "/networks/create", {"Name": "old", "Driver": "overlay"}, as_admin=True)
    await deploy(shop, first := shop_json(template={"Networks": [{"Target": "old"}]}))
    await deploy(shop, shop_json())
    await shop.ok("DELETE", "/networks/old", as_admin=True)
    path = f"{WEB}/update?version=VERSION&rollback=previous"
    reply = await shop.send("POST", path, first, as_admin=True)
    assert reply.status == 404
    assert "the earlier version of shop_web has a network that was removed" in reply.message
    assert b"swarmlet service history shop_web" in reply.body


@pytest.mark.parametrize(("image", "can_change"), [("shop:1", True), (DIGEST, False)])
async def test_a_rollback_warns_of_a_tag_but_not_of_an_images_id(shop, image, can_change):
    first = shop_json()
    first["TaskTemplate"]["ContainerSpec"]["Image"] = image
    await deploy(shop, first)
    await deploy(shop, shop_json())
    plan = await shop.ok("POST", f"{STACK}/rollback", {"To": 1, "DryRun": True}, as_admin=True)
    assert any("without a digest" in warning for warning in plan["Warnings"]) == can_change
