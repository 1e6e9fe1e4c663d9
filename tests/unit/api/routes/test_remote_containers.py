"""Which engine is asked about a container, and what it is asked."""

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
    """A task on another node, whose engine is the fake one, too."""
    backend.engine_socket = engine.path
    away = backend.add_node("w1")
    body = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}}
    await ask(api, "POST", "/services/create", body)
    service = backend.store.service_by_name("web")
    assert service is not None
    for one in list(backend.store.tasks_of_service(service.id)):
        backend.store.delete_task(one.id)
    return backend.start(service, node_id=away.id)


async def shown(visit: Visit) -> None:
    await visit.answer(200, b'{"Id": "shown"}')


async def created(visit: Visit) -> None:
    await visit.read_body()
    await visit.answer(201, msgspec.json.encode({"Id": COMMAND}))


async def test_a_task_has_its_containers_names(api, engine, task):
    """In the client's version: the node's own door knows which one its engine speaks."""
    engine.scripts[f"/v1.44/containers/{CONTAINER}/json"] = shown
    for ref in (task.name, CONTAINER, CONTAINER[:12]):
        reply = await ask(api, "GET", f"/v1.44/containers/{ref}/json?size=1")
        assert (reply.status, reply.json) == (200, {"Id": "shown"})
        assert engine.visits[-1].target == f"/v1.44/containers/{CONTAINER}/json?size=1"


async def test_a_bare_identifier_is_the_tasks_and_its_containers(api, engine, backend, task):
    """`docker inspect TASK` shows what it does in Swarm, `docker exec TASK` a container."""
    engine.scripts[f"/v1.44/containers/{CONTAINER}/json"] = shown
    both = (await ask(api, "GET", f"/v1.44/containers/{task.id}/json")).json
    alone = (await ask(api, "GET", f"/v1.44/tasks/{task.id}")).json
    assert isinstance(alone, dict)
    assert both == alone | {"Id": "shown"}
    # Nothing else is asked: the door of a node's engine lets no ping in.
    assert [v.target for v in engine.visits] == [f"/v1.44/containers/{CONTAINER}/json"]
    backend.silent.add(task.node_id)
    lost = await ask(api, "GET", f"/v1.44/containers/{task.id}/json")
    assert (lost.status, lost.message) == (
        404,
        f"No such container: {task.id}: node {task.node_id} is down",
    )


async def test_a_container_elsewhere_is_in_the_networks_that_the_cluster_lists(
    api, engine, backend, task
):
    """Its engine has a copy of each, with an identifier of its own."""
    network = backend.add_network("front")
    joined = replace(task, attachments=(Attachment(network.id, "10.0.1.9"),))
    backend.store.put_task(joined)

    async def inspected(visit: Visit) -> None:
        places = {"front": {"NetworkID": "copy"}, "bridge": {"NetworkID": "own"}}
        await visit.answer(200, msgspec.json.encode({"NetworkSettings": {"Networks": places}}))

    engine.scripts[f"/v1.44/containers/{CONTAINER}/json"] = inspected
    reply = await ask(api, "GET", f"/v1.44/containers/{task.name}/json")
    places = {"front": {"NetworkID": network.id}, "bridge": {"NetworkID": "own"}}
    assert reply.json == {"NetworkSettings": {"Networks": places}}


async def test_a_command_is_found_again(api, engine, task):
    engine.scripts[f"/v1.44/containers/{CONTAINER}/exec"] = created
    engine.scripts[f"/v1.44/exec/{COMMAND}/json"] = shown
    wish = {"Cmd": ["true"]}
    reply = await ask(api, "POST", f"/v1.44/containers/{task.id}/exec", wish)
    assert (reply.status, reply.json) == (201, {"Id": COMMAND})
    assert msgspec.json.decode(engine.visits[-1].body) == wish
    assert (await ask(api, "GET", f"/v1.44/exec/{COMMAND}/json")).json == {"Id": "shown"}


async def test_a_refused_command_has_the_engines_words(api, engine, task):
    async def paused(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(409, b'{"message": "Container is paused"}')

    engine.scripts[f"/v1.44/containers/{CONTAINER}/exec"] = paused
    reply = await ask(api, "POST", f"/v1.44/containers/{task.id}/exec", {"Cmd": ["true"]})
    assert (reply.status, reply.message) == (409, "Container is paused")


@pytest.mark.parametrize("ref", ["nobody", "c" * 11, "e" * 64])
async def test_others_are_the_local_engines(api, engine, task, ref):
    await ask(api, "GET", f"/v1.44/containers/{ref}/json")
    assert engine.visits[-1].target == f"/v1.41/containers/{ref}/json"


@pytest.mark.parametrize(
    ("method", "what"), [("POST", "stop"), ("POST", "kill"), ("POST", "rename")]
)
async def test_what_ends_or_changes_it_is_not_passed_on(api, engine, task, method, what):
    await ask(api, method, f"/v1.44/containers/{task.id}/{what}")
    assert engine.visits[-1].target == f"/v1.41/containers/{task.id}/{what}"


async def test_a_task_of_this_node_is_asked_for_here(api, engine, backend, task):
    backend.become(
        LocalState(state="active", node_id=task.node_id, node_addr="10.0.0.9", role=Role.MANAGER)
    )
    engine.scripts[f"/v1.41/containers/{CONTAINER}/json"] = shown
    for ref in (task.id, task.name):
        reply = await ask(api, "GET", f"/v1.44/containers/{ref}/json")
        assert isinstance(reply.json, dict)
        assert reply.json["Id"] == "shown"


async def test_a_worker_asks_its_own_engine(api, engine, backend, task):
    backend.become(LocalState(state="active", node_id="w9", node_addr="10.0.0.9", role=Role.WORKER))
    await ask(api, "GET", f"/v1.44/containers/{task.id}/json")
    assert engine.visits[-1].target == f"/v1.41/containers/{task.id}/json"


async def test_a_node_that_is_down_is_named(api, backend, task):
    backend.silent.add(task.node_id)
    reply = await ask(api, "GET", f"/v1.44/containers/{task.name}/json")
    assert (reply.status, reply.message) == (503, f"node {task.node_id} is down")


async def test_a_node_is_asked_about_itself(api, engine, backend, task):
    """By its name, or its identifier; what is asked of this one is answered here."""
    engine.scripts["/v1.44/system/df"] = engine.scripts["/v1.41/system/df"] = shown
    query = "verbose=1"
    for ref in ("w1", task.node_id):
        reply = await ask(api, "GET", f"/v1.44/swarmlet/nodes/{ref}/system/df?{query}")
        assert (reply.status, reply.json) == (200, {"Id": "shown"})
        assert engine.visits[-1].target == f"/v1.44/system/df?{query}"
    # A node with an older release refuses what is newer.
    engine.scripts["/v1.47/system/df"] = shown
    assert (await ask(api, "GET", "/swarmlet/nodes/w1/system/df")).status == 200
    assert engine.visits[-1].target == "/v1.47/system/df"
    own = backend.local_state().node_id
    here = (await ask(api, "GET", f"/swarmlet/nodes/{own}/swarmlet/host")).json
    assert here == (await ask(api, "GET", "/swarmlet/host")).json
    assert (await ask(api, "GET", f"/v1.44/swarmlet/nodes/{own}/system/df")).status == 200
    assert engine.visits[-1].target == "/v1.41/system/df"  # what this engine speaks


async def test_nothing_else_is_asked_of_a_node(api, task):
    for method, path in (("GET", "info"), ("POST", "system/df"), ("POST", "swarm/leave")):
        reply = await ask(api, method, f"/swarmlet/nodes/{task.node_id}/{path}")
        assert (reply.status, reply.message) == (404, "page not found")
    assert (await ask(api, "GET", "/swarmlet/nodes/nobody/system/df")).status == 404
