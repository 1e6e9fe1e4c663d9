"""Published ports that conflict with programs listening on the nodes' hosts."""

import pytest
from swarmlet.api.server import Api
from swarmlet.model.json_types import Json
from swarmlet.model.listeners import Listener
from swarmlet.model.publish_addresses import ADDRESS, OVERRIDE

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import get

SSH, WEB = Listener("tcp", 22, "sshd"), Listener("tcp", 80, "nginx")


@pytest.fixture
def listening(backend):
    """A cluster with a second node, where some programs listen."""
    chosen = Listener("tcp", 30_000, "java")
    backend.listening = {backend.add_node("h2").id: (SSH, WEB, chosen)}
    return backend


def spec(*ports: Json, **labels: str) -> Json:
    return {
        "Name": "git",
        "Labels": labels,
        "TaskTemplate": {"ContainerSpec": {"Image": "git:1"}},
        "EndpointSpec": {"Ports": list(ports)},
    }


def port(published: int = 0, target: int = 22, mode: str = "ingress") -> Json:
    return {"TargetPort": target, "PublishedPort": published, "PublishMode": mode}


async def create(api: Api, body: Json) -> list[str]:
    """Create a service and return the warnings."""
    reply = await ask(api, "POST", "/services/create", body)
    assert reply.status == 201, reply.message
    assert isinstance(reply.json, dict)
    return reply.json.get("Warnings") or []


async def update(api: Api, body: Json) -> list[str]:
    version = (await get(api, "/services/git"))["Version"]["Index"]
    reply = await ask(api, "POST", f"/services/git/update?version={version}", body)
    assert reply.status == 200, reply.message
    assert isinstance(reply.json, dict)
    return reply.json["Warnings"] or []


async def published(api: Api) -> list[int]:
    result = await get(api, "/services/git")
    return [entry["PublishedPort"] for entry in result["Endpoint"]["Ports"]]


async def test_publishing_the_ssh_port_is_refused_without_the_override_label(api, listening):
    reply = await ask(api, "POST", "/services/create", spec(port(22)))
    assert reply.status == 400
    assert "22/tcp is the ssh port of node h2 (sshd listens there)" in reply.message
    assert await get(api, "/services") == []
    assert await create(api, spec(port(22, mode="host"))) == []
    assert await update(api, spec(port(22), **{OVERRIDE.name: "true"})) == []
    assert await published(api) == [22]


async def test_a_port_that_another_program_uses_is_warned_of_once(api, listening):
    """Later updates do not repeat the warning; the list of conflicts still shows it."""
    (warning,) = await create(api, spec(port(80)))
    assert warning.startswith("port 80/tcp is in use by nginx on node h2")
    count = listening.asked_for_listeners
    assert await update(api, spec(port(80), team="a")) == []
    assert listening.asked_for_listeners == count
    (result,) = await get(api, "/swarmlet/port-conflicts")
    assert (result["Service"], result["Conflict"]) == ("git", warning)


async def test_a_service_that_already_publishes_the_ssh_port_can_be_updated(api, listening):
    """The service predates the check, or sshd started later."""
    listening.listening, listeners = {}, listening.listening
    assert await create(api, spec(port(22))) == []
    listening.listening = listeners
    assert await update(api, spec(port(22), team="a")) == []
    assert "sshd" in (await get(api, "/swarmlet/port-conflicts"))[0]["Conflict"]


async def send_update(api: Api, body: Json, query: str = "") -> Json:
    version = (await get(api, "/services/git"))["Version"]["Index"]
    return await ask(api, "POST", f"/services/git/update?version={version}{query}", body)


async def test_a_port_is_checked_again_when_it_is_published_on_more_addresses(api, listening):
    local = {ADDRESS.name: "127.0.0.1"}
    await create(api, spec(port(22), port(80, 80), **local))
    reply = await send_update(api, spec(port(22), port(80, 80)))
    assert (reply.status, "ssh port of node h2" in reply.message) == (400, True)
    opened, conflict = sorted(await update(api, spec(port(80, 80))), key=lambda w: "nginx" in w)
    assert "is published at every address" in opened
    assert "in use by nginx" in conflict
    assert await update(api, spec(port(80, 80), **local)) == []


async def test_a_rollback_is_checked_like_an_update(api, listening):
    """The programs started after the service had released their ports."""
    listening.listening, listeners = {}, listening.listening
    await create(api, spec(port(22)))
    await update(api, spec(port(2222)))
    listening.listening = listeners
    reply = await send_update(api, spec(), "&rollback=previous")
    assert (reply.status, await published(api)) == (400, [2222])
    await update(api, spec(port(80)))
    await update(api, spec(port(8080)))
    reply = await send_update(api, spec(), "&rollback=previous")
    assert "in use by nginx" in reply.json["Warnings"][0]
    assert reply.json["WarningCauses"] == [{"Cause": "port-in-use", "About": ["nginx"]}]


async def test_automatic_ports_avoid_ports_in_use_on_the_hosts(api, listening):
    """The choice is stable, and is written into the spec only where necessary."""
    assert await create(api, spec(port(), port(target=80))) == []
    assert await published(api) == [30_001, 30_002]
    assert await update(api, spec(port(), port(target=80), team="a")) == []
    assert await published(api) == [30_001, 30_002]
    listening.listening = {}
    assert await update(api, spec(port(), port(target=80), port(target=81))) == []
    assert await published(api) == [30_001, 30_002, 30_000]
    ports = (await get(api, "/services/git"))["Spec"]["EndpointSpec"]["Ports"]
    assert "PublishedPort" not in ports[2]


async def test_an_ipv6_address_is_refused_while_a_manager_is_older(api, backend):
    backend.store.format = 6
    body = spec(port(8080), **{ADDRESS.name: "127.0.0.1,::1"})
    reply = await ask(api, "POST", "/services/create", body)
    assert "an IPv6 address in swarmlet.publish.address: a manager with an older" in reply.message
    assert not list(backend.store.services())


async def test_a_publish_address_for_a_single_port_is_refused_while_a_manager_is_older(
    api, backend
):
    backend.store.format = 8
    body = spec(port(8080), **{ADDRESS.name: "8080=127.0.0.1"})
    reply = await ask(api, "POST", "/services/create", body)
    assert "the address of a single port in swarmlet.publish.address: a manager" in reply.message
    assert not list(backend.store.services())


async def test_an_address_label_for_a_port_that_the_service_does_not_publish_is_refused(api):
    body = spec(port(8081), **{ADDRESS.name: "8080=127.0.0.1"})
    reply = await ask(api, "POST", "/services/create", body)
    assert "the service does not publish port 8080" in reply.message
