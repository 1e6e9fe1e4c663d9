"""The routing of container requests to the engine of the right node."""

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.api.backend import LocalState
from swarmlet.model.forwarding import Attachment
from swarmlet.model.specs import Role

from tests.fakes.engine import Visit
from tests.unit.api.http_client import ask

CONTAINER = "c" * 64
COMMAND = "e" * 64


@pytest.fixture
async def task(api, engine, backend):
    """A task on another node, whose engine is also the fake one."""
    backend.engine_socket = engine.path
    away = backend.add_node("w1")
    body = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}}
    await ask(api, "POST", "/services/create", body)
    service = backend.store.service_by_name("web")
    assert service is not None
    for other in list(backend.store.tasks_of_service(service.id)):
        backend.store.delete_task(other.id)
    return backend.start(service, node_id=away.id)


async def shown(visit: Visit) -> None:
    await visit.answer(200, b'{"Id": "shown"}')


async def created(visit: Visit) -> None:
    await visit.read_body()
    await visit.answer(201, msgspec.json.encode({"Id": COMMAND}))


async def test_a_remote_container_is_found_by_task_name_or_container_id(api, engine, task):
    """The request keeps the client's API version; the other node adapts it."""
    engine.scripts[f"/v1.44/containers/{CONTAINER}/json"] = shown
    for ref in (task.name, CONTAINER, CONTAINER[:12]):
        reply = await ask(api, "GET", f"/v1.44/containers/{ref}/json?size=1")
        assert (reply.status, reply.json) == (200, {"Id": "shown"})
        assert engine.visits[-1].target == f"/v1.44/containers/{CONTAINER}/json?size=1"


async def test_inspecting_a_task_id_returns_the_task_and_its_container(api, engine, backend, task):
    """`docker inspect TASK` shows what it does in Swarm, `docker exec TASK` a container."""
    engine.scripts[f"/v1.44/containers/{CONTAINER}/json"] = shown
    both = (await ask(api, "GET", f"/v1.44/containers/{task.id}/json")).json
    alone = (await ask(api, "GET", f"/v1.44/tasks/{task.id}")).json
    assert isinstance(alone, dict)
    assert both == alone | {"Id": "shown"}
    # No other request is made: a node's engine proxy refuses pings.
    assert [v.target for v in engine.visits] == [f"/v1.44/containers/{CONTAINER}/json"]
    backend.silent.add(task.node_id)
    lost = await ask(api, "GET", f"/v1.44/containers/{task.id}/json")
    assert (lost.status, lost.message) == (
        404,
        f"No such container: {task.id}: node {task.node_id} is down",
    )


async def test_a_remote_container_shows_the_clusters_network_ids(api, engine, backend, task):
    """Its engine has a local copy of each network, with a different ID."""
    network = backend.add_network("front")
    joined = replace(task, attachments=(Attachment(network.id, "10.0.1.9"),))
    backend.store.put_task(joined)

    async def inspected(visit: Visit) -> None:
        networks = {"front": {"NetworkID": "copy"}, "bridge": {"NetworkID": "own"}}
        await visit.answer(200, msgspec.json.encode({"NetworkSettings": {"Networks": networks}}))

    engine.scripts[f"/v1.44/containers/{CONTAINER}/json"] = inspected
    reply = await ask(api, "GET", f"/v1.44/containers/{task.name}/json")
    networks = {"front": {"NetworkID": network.id}, "bridge": {"NetworkID": "own"}}
    assert reply.json == {"NetworkSettings": {"Networks": networks}}


async def test_an_exec_is_routed_to_the_node_where_it_was_created(api, engine, task):
    engine.scripts[f"/v1.44/containers/{CONTAINER}/exec"] = created
    engine.scripts[f"/v1.44/exec/{COMMAND}/json"] = shown
    body = {"Cmd": ["true"]}
    reply = await ask(api, "POST", f"/v1.44/containers/{task.id}/exec", body)
    assert (reply.status, reply.json) == (201, {"Id": COMMAND})
    assert msgspec.json.decode(engine.visits[-1].body) == body
    assert (await ask(api, "GET", f"/v1.44/exec/{COMMAND}/json")).json == {"Id": "shown"}


async def test_a_refused_remote_exec_keeps_the_engines_error(api, engine, task):
    async def paused(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(409, b'{"message": "Container is paused"}')

    engine.scripts[f"/v1.44/containers/{CONTAINER}/exec"] = paused
    reply = await ask(api, "POST", f"/v1.44/containers/{task.id}/exec", {"Cmd": ["true"]})
    assert (reply.status, reply.message) == (409, "Container is paused")


@pytest.mark.parametrize("ref", ["nobody", "c" * 11, "e" * 64])
async def test_an_unknown_container_reference_goes_to_the_local_engine(api, engine, task, ref):
    await ask(api, "GET", f"/v1.44/containers/{ref}/json")
    assert engine.visits[-1].target == f"/v1.41/containers/{ref}/json"


@pytest.mark.parametrize(
    ("method", "what"), [("POST", "stop"), ("POST", "kill"), ("POST", "rename")]
)
async def test_stop_kill_and_rename_are_not_routed_to_a_tasks_container(
    api, engine, task, method, what
):
    await ask(api, method, f"/v1.44/containers/{task.id}/{what}")
    assert engine.visits[-1].target == f"/v1.41/containers/{task.id}/{what}"


async def test_a_local_tasks_container_is_inspected_in_the_local_engine(api, engine, backend, task):
    backend.become(
        LocalState(state="active", node_id=task.node_id, node_addr="10.0.0.9", role=Role.MANAGER)
    )
    engine.scripts[f"/v1.41/containers/{CONTAINER}/json"] = shown
    for ref in (task.id, task.name):
        reply = await ask(api, "GET", f"/v1.44/containers/{ref}/json")
        assert isinstance(reply.json, dict)
        assert reply.json["Id"] == "shown"


async def test_a_worker_does_not_route_container_requests(api, engine, backend, task):
    backend.become(LocalState(state="active", node_id="w9", node_addr="10.0.0.9", role=Role.WORKER))
    await ask(api, "GET", f"/v1.44/containers/{task.id}/json")
    assert engine.visits[-1].target == f"/v1.41/containers/{task.id}/json"


async def test_the_error_for_a_container_on_a_down_node_names_the_node(api, backend, task):
    backend.silent.add(task.node_id)
    reply = await ask(api, "GET", f"/v1.44/containers/{task.name}/json")
    assert (reply.status, reply.message) == (503, f"node {task.node_id} is down")


async def test_a_request_below_swarmlet_nodes_id_is_forwarded_to_that_node(
    api, engine, backend, task
):
    """The node is named by host name or ID; requests for this node are answered locally."""
    engine.scripts["/v1.44/system/df"] = engine.scripts["/v1.41/system/df"] = shown
    query = "verbose=1"
    for ref in ("w1", task.node_id):
        reply = await ask(api, "GET", f"/v1.44/swarmlet/nodes/{ref}/system/df?{query}")
        assert (reply.status, reply.json) == (200, {"Id": "shown"})
        assert engine.visits[-1].target == f"/v1.44/system/df?{query}"
    # Nodes of older versions refuse newer API versions.
    engine.scripts["/v1.47/system/df"] = shown
    assert (await ask(api, "GET", "/swarmlet/nodes/w1/system/df")).status == 200
    assert engine.visits[-1].target == "/v1.47/system/df"
    own = backend.local_state().node_id
    here = (await ask(api, "GET", f"/swarmlet/nodes/{own}/swarmlet/host")).json
    assert here == (await ask(api, "GET", "/swarmlet/host")).json
    assert (await ask(api, "GET", f"/v1.44/swarmlet/nodes/{own}/system/df")).status == 200
    assert engine.visits[-1].target == "/v1.41/system/df"  # what this engine speaks


async def test_an_unsupported_request_below_swarmlet_nodes_id_gets_404(api, task):
    for method, path in (("GET", "info"), ("POST", "system/df"), ("POST", "swarm/leave")):
        reply = await ask(api, method, f"/swarmlet/nodes/{task.node_id}/{path}")
        assert (reply.status, reply.message) == (404, "page not found")
    assert (await ask(api, "GET", "/swarmlet/nodes/nobody/system/df")).status == 404
