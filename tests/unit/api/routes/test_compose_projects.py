"""A stack beside a Compose project gets neither its data nor its ports."""

import msgspec
import pytest
from swarmlet.model.compose_projects import CREATED_LABEL, PROJECT_LABEL, SERVICE_LABEL
from swarmlet.model.naming import AS_COMPOSE_LABEL, STACK_LABEL
from swarmlet.model.publish_addresses import ADDRESS, OVERRIDE

from tests.unit.api.http_client import ask

SOCKET = "/var/run/docker.sock"


def container(state="running", name="shop-db-1", **labels):
    mounts = [
        {"Name": "shop_data", "Source": "/engine/shop_data", "Destination": "/db", "RW": True},
        {"Source": "/srv/files", "Destination": "/files", "RW": True},
        {"Source": SOCKET, "Destination": SOCKET, "RW": True},
    ]
    port = {"IP": "127.0.0.1", "PublicPort": 5432, "Type": "tcp"}
    return {
        "Names": [f"/{name}"],
        "Image": "postgres:16",
        "State": state,
        "Labels": {PROJECT_LABEL: "shop", CREATED_LABEL: "1", SERVICE_LABEL: "db"} | labels,
        "Mounts": mounts,
        "Ports": [port] if state == "running" else [],
    }


@pytest.fixture
def node(engine):
    """What the engine lists."""
    listed = {"containers": [container()], "volumes": []}

    async def containers(visit):
        await visit.answer(200, msgspec.json.encode(listed["containers"]))

    async def volumes(visit):
        await visit.answer(200, msgspec.json.encode({"Volumes": listed["volumes"]}))

    engine.scripts |= {"/containers/json": containers, "/volumes": volumes}
    return listed


def volume(stack, target="/db", **more):
    options = {"VolumeOptions": {"Labels": {STACK_LABEL: stack}}} if stack else {}
    return {"Type": "volume", "Source": "shop_data", "Target": target} | options | more


def bind(source, target):
    return {"Type": "bind", "Source": source, "Target": target}


def service(stack, *mounts, image="postgres:17", port=0, labels=()):
    return {
        "Name": f"{stack}_db",
        "Labels": {STACK_LABEL: stack} | dict(labels),
        "TaskTemplate": {"ContainerSpec": {"Image": image, "Mounts": list(mounts)}},
        "EndpointSpec": {"Ports": [{"TargetPort": 1, "PublishedPort": port}] if port else []},
    }


async def refusal(api, spec, imported=""):
    body = {"Services": [spec], "Imported": imported}
    reply = await ask(api, "POST", "/swarmlet/services/check-compose", body)
    return "" if reply.status == 204 else reply.message


@pytest.mark.parametrize("state", ["running", "exited"])
@pytest.mark.parametrize(
    ("spec", "is_refused"),
    [
        (service("shop", volume("shop", "/other"), image="app"), True),
        (service("shop", bind("/srv/files/", "/other"), image="app"), True),
        (service("shop", volume("shop", ReadOnly=True)), False),
        (service("shop", bind(SOCKET, SOCKET)), False),
        (service("trial", volume("trial"), image="other"), True),
        (service("trial", bind("/srv/files", "/files")), True),
        (service("trial", volume("")), False),
        (service("trial", bind("/srv/files", "/files")) | {"Name": "trial_backup"}, False),
        (service("trial", bind("/srv/files", "/other")), False),
    ],
)
async def test_a_stack_may_not_take_the_data_of_a_running_or_stopped_compose_project(
    api, node, state, spec, is_refused
):
    node["containers"] = [container(state)]
    assert ("which the Compose project shop uses" in await refusal(api, spec)) == is_refused
    assert not await refusal(api, spec, imported="shop")


async def test_creating_a_service_on_a_compose_projects_volume_is_refused_in_dockers_api_too(
    api, node
):
    reply = await ask(api, "POST", "/services/create", service("shop", volume("shop")))
    assert "which the Compose project shop uses" in reply.message
    assert (await ask(api, "GET", "/services")).json == []


@pytest.mark.parametrize(
    ("other", "is_refused"),
    [
        (container("exited", "shop-db-1.imported"), False),
        (container("running", "shop-db-1.imported"), True),
        (container("exited", **{"com.docker.compose.oneoff": "True"}), False),
        (container() | {"Labels": {PROJECT_LABEL: "shop"}}, False),
    ],
)
async def test_only_containers_that_the_compose_project_still_uses_block_a_service(
    api, node, other, is_refused
):
    node["containers"] = [other]
    assert bool(await refusal(api, service("shop", volume("shop")))) == is_refused


async def test_a_service_that_has_the_volume_already_can_be_updated(api, node):
    node["containers"] = []
    spec = service("shop", volume("shop"), port=5432)
    assert (await ask(api, "POST", "/services/create", spec)).status == 201
    node["containers"] = [container()]
    assert not await refusal(api, spec)


async def test_no_stack_may_publish_a_port_that_a_running_compose_project_uses(api, node):
    assert "shop, which has port 5432/tcp" in await refusal(api, service("trial", port=5432))
    assert not await refusal(api, service("trial", port=5433))
    for labels in ({OVERRIDE.name: "true"}, {ADDRESS.name: "192.0.2.7"}):
        assert not await refusal(api, service("trial", port=5432, labels=labels))


async def test_volumes_left_by_compose_down_are_refused_to_a_stack_deployed_as_compose(api, node):
    node["containers"] = []
    node["volumes"] = [{"Name": "shop_data", "Labels": {PROJECT_LABEL: "shop"}}]
    as_compose = service("shop", volume("shop"), labels={AS_COMPOSE_LABEL: "true"})
    assert "the Compose project shop has left on node" in await refusal(api, as_compose)
    assert not await refusal(api, service("shop", volume("shop")))
