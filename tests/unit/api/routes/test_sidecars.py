"""What the API refuses and reports when a sidecar or its main service is written."""

import pytest
from msgspec.structs import replace
from swarmlet.model.paths import NETWORK_VERSION
from swarmlet.model.sidecars import KIND, OF
from swarmlet.state import formats
from swarmlet.state.commands import ChangeNodes, NodeChange

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_port_conflicts import create, port, spec, update
from tests.unit.api.routes.test_service_routes import refusal_of
from tests.unit.api.routes.test_swarm import get


def sidecar(main="vpn", name="git", **fields):
    return spec(**{OF.name: main}) | {"Name": name} | fields


@pytest.fixture(autouse=True)
def upgraded(backend):
    backend.works = False
    for node in list(backend.store.nodes()):
        description = replace(node.description, network_version=NETWORK_VERSION)
        backend.apply(ChangeNodes(changes=(NodeChange(id=node.id, description=description),)))


async def create_vpn(api):
    await create(api, spec() | {"Name": "vpn", "Mode": {"Replicated": {"Replicas": 2}}})


async def test_sidecar_may_be_created_before_its_main_service(api):
    assert "no task until there is a service vpn" in (await create(api, sidecar()))[0]


async def test_a_sidecar_cannot_publish_ports_or_have_sidecars(api):
    await create_vpn(api)
    assert "shares the ports" in await refusal_of(api, sidecar(EndpointSpec={"Ports": [port()]}))
    await create(api, sidecar())
    assert "name vpn instead" in await refusal_of(api, sidecar("git", "third"))
    await create(api, sidecar("later", "early"))
    assert "later has sidecars (early)" in await refusal_of(api, sidecar("vpn", "later"))


async def test_scaling_a_sidecar_is_refused_but_a_spec_without_replicas_is_not(api):
    await create_vpn(api)
    await create(api, sidecar())
    assert not await update(api, sidecar(Mode={"Replicated": {}}))
    service = await get(api, "/services/git")
    assert service["Spec"]["Mode"] == {"Replicated": {"Replicas": 2}}
    scaled = service["Spec"] | {"Mode": {"Replicated": {"Replicas": 5}}}
    path = f"/services/git/update?version={service['Version']['Index']}"
    assert "scale vpn instead" in (await ask(api, "POST", path, scaled)).message


async def test_an_update_warns_when_a_service_becomes_or_stops_being_a_sidecar(api):
    await create_vpn(api)
    await create(api, spec())
    assert "it becomes a sidecar of vpn" in (await update(api, sidecar()))[0]
    version = (await get(api, "/services/git"))["Version"]["Index"]
    path = f"/services/git/update?version={version}"
    older = await ask(api, "POST", path, spec(), user_agent="swarmlet/0.2.0")
    assert b"stays a sidecar of vpn" in older.body
    path = f"/services/git/update?version={(await get(api, '/services/git'))['Version']['Index']}"
    answer = await ask(api, "POST", path, spec(), user_agent="swarmlet/0.3.0")
    assert b"no longer a sidecar of vpn" in answer.body


async def test_a_sidecar_stays_one_when_a_docker_client_updates_it_without_the_labels(api, backend):
    await create_vpn(api)
    labels = {OF.name: "vpn", KIND.name: "companion"}
    await create(api, sidecar(Labels=labels))
    (warning,) = await update(api, spec(team="a"))
    assert "stays a sidecar of vpn" in warning
    assert backend.store.service_by_name("git").spec.labels == labels | {"team": "a"}


async def test_sidecar_is_refused_while_a_node_is_older(api, backend):
    backend.store.format = formats.V0_2
    assert "older release" in await refusal_of(api, sidecar())
    backend.store.format = formats.V0_3
    backend.add_node("old")
    assert "older release of swarmlet (old)" in await refusal_of(api, sidecar())


async def test_default_network_of_dockers_stack_deploy_is_dropped(api, backend):
    body = sidecar()
    body["Labels"]["com.docker.stack.namespace"] = "shop"
    body["TaskTemplate"]["Networks"] = [{"Target": "shop_default", "Aliases": ["git"]}]
    await create(api, body)
    await update(api, body)
    assert not backend.store.service_by_name("git").spec.effective_networks
