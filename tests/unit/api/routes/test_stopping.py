"""The routes that stop and start a service, and how the API shows a stopped one."""

from swarmlet.model.sidecars import OF
from swarmlet.state.formats import V0_4

from tests.fakes.deployers import upgrade_nodes
from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, get, spec, template, update


async def post(api, verb, name="web"):
    return await ask(api, "POST", f"/swarmlet/services/{name}/{verb}")


async def test_stopping_a_service_shows_in_the_api_and_changes_neither_version_nor_history(api):
    await create(api)
    await update(api, "web", spec(TaskTemplate=template(Image="two")))
    (before,) = await get(api, "/services")
    history = await get(api, "/swarmlet/services/web/history")
    assert (await post(api, "stop")).status == 200
    (stopped,) = await get(api, "/services?status=true")
    assert (stopped["Stopped"], stopped["ServiceStatus"]["DesiredTasks"]) == (True, 0)
    assert (await get(api, "/services/web?health=true"))["Health"]["State"] == "stopped"
    assert (await post(api, "start")).status == 200
    (started,) = await get(api, "/services")
    assert "Stopped" not in started
    for field in ("Version", "Spec", "PreviousSpec"):
        assert before[field] == stopped[field] == started[field]
    assert await get(api, "/swarmlet/services/web/history") == history


async def test_updating_a_stopped_service_warns_and_shows_the_update_as_completed(api):
    await create(api)
    await post(api, "stop")
    reply = await update(api, "web", spec(TaskTemplate=template(Image="two")))
    assert reply.status == 200, reply.body
    assert reply.json["Warnings"] == ["service web stays stopped until: swarmlet service start web"]
    shown = await get(api, "/services/web")
    assert (shown["Stopped"], shown["UpdateStatus"]["State"]) == (True, "completed")


async def test_a_sidecar_is_stopped_only_with_its_main_service(api, backend):
    backend.works = False
    backend.apply(*upgrade_nodes(backend.store))
    await create(api)
    await create(api, spec(Name="log", Labels={OF.name: "web"}))
    assert "sidecar, which runs whenever web does" in (await post(api, "stop", "log")).message
    await post(api, "stop")
    assert (await post(api, "stop", "log")).status == 200
    assert (await get(api, "/services/log"))["Stopped"]
    assert "sidecar" in (await post(api, "start", "log")).message


async def test_stopping_a_service_is_refused_while_a_manager_is_older(api, backend):
    await create(api)
    backend.store.format = V0_4
    assert "older release" in (await post(api, "stop")).message
    assert (await post(api, "start")).status == 200
