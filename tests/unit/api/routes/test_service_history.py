"""The history of a service: its changes and their authors."""

import getpass

import trio
from swarmlet import __version__
from swarmlet.api import local_user
from swarmlet.api.http.transports import listening
from swarmlet.api.server import Api
from swarmlet.client.api import Client
from swarmlet.model.json_types import Json
from swarmlet.model.update_states import UpdateState

from tests.unit.api.routes.test_swarm import SPEC, create, get, service, spec, template, update


async def history(api: Api) -> Json:
    return await get(api, "/swarmlet/services/web/history")


async def test_history_lists_each_change_with_its_changed_fields(api):
    await create(api, User_Agent="Docker-Client/28.3.0 (linux)")
    env = template(Env=["A=1", "B=2"])
    await update(api, "web", spec(TaskTemplate=env))
    changed = spec(TaskTemplate=template(Env=["A=1", "B=3"]), Mode={"Replicated": {"Replicas": 5}})
    await update(api, "web", changed)
    newest, _, first = await history(api)
    assert newest["Version"] == (await get(api, "/services/web"))["Version"]
    assert newest["Differences"] == [
        {"Path": "Mode.Replicated.Replicas", "Before": 2, "After": 5},
        {"Path": "TaskTemplate.ContainerSpec.Env", "Before": ["B=2"], "After": ["B=3"]},
    ]
    assert (first["Action"], newest["Action"]) == ("create", "update")
    assert first["Author"]["Program"] == "Docker-Client/28.3.0 (linux)"
    assert first["Author"]["Node"]
    image = {"Path": "TaskTemplate.ContainerSpec.Image", "Before": None, "After": "busybox:latest"}
    assert image in first["Differences"]


async def test_sending_back_an_unchanged_spec_adds_no_history_entry(api):
    await create(api)
    await update(api, "web", (await get(api, "/services/web"))["Spec"])
    assert len(await history(api)) == 1


async def test_a_rollback_to_any_version_is_recorded_with_its_reason(api, backend):
    await create(api)
    first = service(backend).written
    for image in ("two", "three"):
        await update(api, "web", spec(TaskTemplate=template(Image=image)))
    assert (await update(api, "web", SPEC, "&rollback=previous")).status == 200
    assert service(backend).spec.task_template.container.image == "two"
    assert (await update(api, "web", SPEC, f"&rollback={first}")).status == 200
    now = service(backend)
    assert now.spec.task_template.container.image == "busybox:latest"
    assert now.previous_spec is not None
    assert now.previous_spec.task_template.container.image == "two"
    assert now.update_status is not None
    assert now.update_status.state is UpdateState.ROLLBACK_COMPLETED
    actions = [(entry["Action"], entry["Reason"]) for entry in (await history(api))[:3]]
    assert actions == [
        ("rollback", f"manually requested rollback to version {first}"),
        ("rollback", "manually requested rollback"),
        ("update", ""),
    ]


async def test_a_rollback_to_an_unknown_version_is_refused(api):
    await create(api)
    refused = await update(api, "web", SPEC, "&rollback=7777")
    assert (refused.status, refused.message) == (404, "version 7777 of service web is not known")
    refused = await update(api, "web", SPEC, "&rollback=-1")
    assert (refused.status, refused.message) == (400, "unrecognized rollback option -1")


async def test_the_author_of_a_change_is_the_user_of_the_unix_socket(
    backend, api, tmp_path, monkeypatch
):
    monkeypatch.setattr(local_user, "_login_uid", lambda _: 4_000_000)  # as behind sudo
    path = tmp_path / "api.sock"
    with listening(path) as listener:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(api.http.serve, listener)
            await trio.to_thread.run_sync(Client(path).post, "/services/create", SPEC)
            nursery.cancel_scope.cancel()
    [change] = backend.store.history(service(backend).id)
    assert (change.author.user, change.author.login) == (getpass.getuser(), "uid 4000000")
    assert change.author.program == f"swarmlet/{__version__}"
    assert change.author.node_id == backend.local_state().node_id


async def test_the_user_agent_in_the_history_is_truncated(api):
    await create(api, User_Agent="x" * 100_000)
    [change] = await history(api)
    assert len(change["Author"]["Program"]) == 120
