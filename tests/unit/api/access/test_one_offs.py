"""A deployer's one-offs stay within its stack's grants, and a refused one reaches no node."""

from functools import partial
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.http.http1 import HttpServer
from swarmlet.errors import InvalidInput, Unavailable
from swarmlet.model.access.roles import LOCAL_ADMIN
from swarmlet.model.specs import Mount
from swarmlet.rpc import one_offs as streams
from swarmlet.rpc.multiplex import Multiplexer
from swarmlet.state import formats

from tests.unit.api.access.stacks import DEPLOYER, service_body
from tests.unit.api.http_client import ask, ask_as, connected

UPGRADE = {"Connection": "Upgrade", "Upgrade": "tcp"}
RUN = "/swarmlet/services/shop_web/run"


async def post(api, path, body, caller=DEPLOYER):
    return await ask_as(api, caller, "POST", path, body, **UPGRADE)


def tools(ids):
    [ident] = (ident for name, ident in ids.items() if name.startswith("shop_web.1"))
    return f"/swarmlet/tasks/{ident}/exec"


@pytest.fixture
def offered(monkeypatch):
    """The requests that reach a node. Each node accepts, and is then lost."""
    offer = mock.AsyncMock()
    offer.return_value.__aexit__.return_value = False
    monkeypatch.setattr(streams, "offer", offer)
    monkeypatch.setattr(streams, "begin", mock.AsyncMock(side_effect=Unavailable("it is lost")))
    return lambda: [call.args[-1] for call in offer.call_args_list]


async def test_a_deployer_cannot_use_run_or_forward_on_a_service_that_exceeds_its_grants(
    api, ids, offered
):
    mounts = [{"Type": "bind", "Source": "/srv", "Target": "/srv"}]
    await ask(api, "POST", "/services/create", service_body("shop", "host", Mounts=mounts))
    for verb in ("run", "forward"):
        reply = await post(api, f"/swarmlet/services/shop_host/{verb}", {"Port": 80})
        assert (reply.status, "grants of its stack" in reply.message) == (403, True)
    assert offered() == []


@pytest.mark.parametrize("body", [{"Image": "bank_web:1"}, {"Image": "a", "Privileged": True}])
async def test_a_deployers_debug_container_gets_neither_a_foreign_image_nor_privileges(
    api, ids, offered, body
):
    assert (await post(api, tools(ids), body)).status == 403
    assert offered() == []


async def test_a_deployer_gets_no_debug_container_beside_a_task_that_exceeds_its_grants(
    api, backend, ids, offered
):
    task = backend.store.task(tools(ids).split("/")[-2])
    mounts = (Mount(type="bind", source="/srv", target="/srv"),)
    spec = replace(task.spec, container_spec=replace(task.spec.container, mounts=mounts))
    backend.store.put_task(replace(task, spec=spec))
    reply = await post(api, tools(ids), {"Image": "busybox"})
    assert (reply.status, offered()) == (403, [])
    assert "may not enter" in reply.message


async def end_of_new_connection(forward):
    with pytest.raises(trio.BrokenResourceError) as end:
        await forward.open().receive_some()
    return str(end.value)


async def test_forward_checks_the_deployers_access_to_the_task_for_each_new_connection(
    api, backend, ids, offered, nursery
):
    streams.begin.side_effect = InvalidInput("the node was reached")
    task = backend.store.task(tools(ids).split("/")[-2])
    mounts = (Mount(type="bind", source="/srv", target="/srv"),)
    spec = replace(task.spec, container_spec=replace(task.spec.container, mounts=mounts))
    async with connected(HttpServer(partial(api.handle, caller=DEPLOYER))) as client:
        await client.ask("POST", "/swarmlet/services/shop_web/forward", {"Port": 80}, **UPGRADE)
        forward = Multiplexer(client.stream, "the manager")
        nursery.start_soon(forward.run)
        before = await end_of_new_connection(forward)
        backend.store.put_task(replace(task, spec=spec))
        after = await end_of_new_connection(forward)
    assert "the node was reached" in before
    assert "may not enter" in after
    assert len(offered()) == 1


async def test_a_deployers_one_off_runs_on_a_manager_only_if_its_service_runs_there(
    api, backend, ids, offered
):
    [manager] = backend.store.nodes()
    worker = backend.add_node("wrk-1")
    on_manager = manager.display_name
    assert (await post(api, RUN, {"Slot": on_manager})).message == "it is lost"
    [task] = backend.store.active_tasks(ids["shop_web"])
    backend.store.put_task(replace(task, node_id=worker.id))
    reply = await post(api, RUN, {"Slot": on_manager})
    assert (reply.status, "it needs a manager" in reply.message) == (403, True)
    assert len(offered()) == 1
    assert (await post(api, RUN, {"Slot": on_manager}, LOCAL_ADMIN)).message == "it is lost"


async def test_a_prefix_of_a_services_id_is_not_accepted_for_a_one_off(api, ids):
    assert (await post(api, f"/swarmlet/services/{ids['shop_web'][:-1]}/run", {})).status == 404


async def test_a_deploy_only_client_cannot_run_one_offs(api, ids):
    reply = await post(api, RUN, {}, replace(DEPLOYER, deploy_only=True))
    assert (reply.status, "may only deploy" in reply.message) == (403, True)


async def test_a_deployers_one_off_is_confined_to_its_stack_and_gets_no_login_for_another_registry(
    api, backend, ids, offered
):
    service = backend.store.service(ids["shop_web"])
    backend.store.put_service(replace(service, registry_auth="login"))
    await post(api, RUN, {})
    await post(api, tools(ids), {"Image": "elsewhere.test/tools"})
    await post(api, tools(ids), {"Image": "busybox"}, LOCAL_ADMIN)
    run, foreign, of_admin = (start.task for start in offered())
    assert (run.confined_to, run.registry_auth) == ("shop", "login")
    assert (foreign.registry_auth, foreign.spec.container.capability_add) == ("", ())
    assert of_admin.spec.container.capability_add == ("CAP_SYS_PTRACE",)


async def test_a_one_off_with_another_template_changes_no_service(api, backend, ids, offered):
    service = backend.store.service(ids["shop_web"])
    backend.store.put_service(replace(service, registry_auth="login"))
    await post(api, RUN, {"TaskTemplate": {"ContainerSpec": {"Image": "elsewhere.test/web:2"}}})
    [start] = offered()
    assert (start.task.spec.container.image, start.task.registry_auth) == (
        "elsewhere.test/web:2",
        "",
    )
    assert backend.store.service(service.id).spec == service.spec


@pytest.mark.parametrize(
    ("caller", "container", "status"),
    [
        (DEPLOYER, {"Mounts": [{"Type": "bind", "Source": "/srv", "Target": "/srv"}]}, 403),
        (LOCAL_ADMIN, {"Labels": {"swarmlet.privileged": "true"}}, 403),
        (LOCAL_ADMIN, {"Dir": "relative"}, 400),
        (
            LOCAL_ADMIN,
            {"Secrets": [{"SecretID": "x", "SecretName": "x", "File": {"Name": "x"}}]},
            400,
        ),
    ],
)
async def test_the_task_template_of_a_one_off_is_refused_for_the_same_reasons_as_an_update(
    api, ids, offered, *, caller, container, status
):
    body = {"TaskTemplate": {"ContainerSpec": {"Image": "busybox"} | container}}
    assert (await post(api, RUN, body, caller)).status == status
    assert offered() == []


async def test_one_offs_count_against_the_quota_together(api, backend, engine, offered):
    body = service_body("shop")
    body["TaskTemplate"]["Resources"] = {"Limits": {"MemoryBytes": 1 << 30}}
    await ask(api, "POST", "/services/create", body)
    await ask(api, "POST", "/swarmlet/stacks/shop/grants", {"Add": {"memory": ["2G"]}})
    assert (await post(api, RUN, {})).message == "it is lost"
    reply = await post(api, RUN, {})
    assert (reply.status, "quota" in reply.message) == (403, True)


async def test_the_refusal_of_a_one_off_says_that_a_node_or_manager_is_too_old(api, backend, ids):
    reply = await post(api, RUN, {}, LOCAL_ADMIN)
    assert "runs an older release" in reply.message
    backend.store.format = formats.V0_4
    reply = await post(api, RUN, {}, LOCAL_ADMIN)
    assert "a manager with an older release" in reply.message
    assert backend.store.attached_containers() == []


async def test_only_a_one_off_with_local_files_uses_the_rpc_method_that_older_nodes_lack(
    api, ids, offered
):
    for body in ({}, {"LentPaths": [{"Target": "/backup"}]}):
        await post(api, RUN, body, LOCAL_ADMIN)
    methods = [call.args[2] for call in streams.offer.call_args_list]
    assert methods == [streams.ONE_OFF, streams.ONE_OFF_WITH_PATHS]


async def test_only_an_admin_detaches_a_one_off(api, ids, offered):
    reply = await post(api, RUN, {"Detach": {}})
    assert (reply.status, "only an admin" in reply.message, offered()) == (403, True, [])
    await post(api, RUN, {"Detach": {}}, LOCAL_ADMIN)
    assert offered()[0].request.detach is not None
