"""Published ports that programs of the nodes' hosts have."""

from typing import Any

import pytest
from swarmlet.api.server import Api
from swarmlet.model.listeners import Listener
from swarmlet.model.publish_addresses import ADDRESS, OVERRIDE

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import get

Json = Any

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


async def create(api: Api, wanted: Json) -> list[str]:
    """The warnings."""
    reply = await ask(api, "POST", "/services/create", wanted)
    assert reply.status == 201, reply.message
    assert isinstance(reply.json, dict)
    return reply.json.get("Warnings") or []


async def update(api: Api, wanted: Json) -> list[str]:
    version = (await get(api, "/services/git"))["Version"]["Index"]
    reply = await ask(api, "POST", f"/services/git/update?version={version}", wanted)
    assert reply.status == 200, reply.message
    assert isinstance(reply.json, dict)
    return reply.json["Warnings"] or []


async def published(api: Api) -> list[int]:
    found = await get(api, "/services/git")
    return [one["PublishedPort"] for one in found["Endpoint"]["Ports"]]


async def test_the_port_of_ssh_is_refused_unless_it_is_meant(api, listening):
    reply = await ask(api, "POST", "/services/create", spec(port(22)))
    assert reply.status == 400
    assert "22/tcp is the ssh port of node h2 (sshd listens there)" in reply.message
    assert await get(api, "/services") == []
    assert await create(api, spec(port(22, mode="host"))) == []
    assert await update(api, spec(port(22), **{OVERRIDE.name: "true"})) == []
    assert await published(api) == [22]


async def test_other_programs_are_named(api, listening):
    """Once: who changes the service later has heard of it; and as long as it is so, on request."""
    (said,) = await create(api, spec(port(80)))
    assert said.startswith("port 80/tcp is in use by nginx on node h2")
    asked = listening.asked_for_listeners
    assert await update(api, spec(port(80), team="a")) == []
    assert listening.asked_for_listeners == asked
    (found,) = await get(api, "/swarmlet/port-conflicts")
    assert (found["Service"], found["Conflict"]) == ("git", said)


async def test_a_service_that_has_the_port_of_ssh_can_be_changed(api, listening):
    """It is from before that was refused, or the program came later."""
    listening.listening, there = {}, listening.listening
    assert await create(api, spec(port(22))) == []
    listening.listening = there
    assert await update(api, spec(port(22), team="a")) == []
    assert "sshd" in (await get(api, "/swarmlet/port-conflicts"))[0]["Conflict"]


async def send_update(api: Api, wanted: Json, query: str = "") -> Json:
    version = (await get(api, "/services/git"))["Version"]["Index"]
    return await ask(api, "POST", f"/services/git/update?version={version}{query}", wanted)


async def test_a_port_that_leaves_its_one_address_is_checked_again(api, listening):
    local = {ADDRESS.name: "127.0.0.1"}
    await create(api, spec(port(22), port(80, 80), **local))
    reply = await send_update(api, spec(port(22), port(80, 80)))
    assert (reply.status, "ssh port of node h2" in reply.message) == (400, True)
    (said,) = await update(api, spec(port(80, 80)))
    assert "in use by nginx" in said
    assert await update(api, spec(port(80, 80), **local)) == []


async def test_a_rollback_is_checked_like_an_update(api, listening):
    """The programs came after the service had given up their ports."""
    listening.listening, there = {}, listening.listening
    await create(api, spec(port(22)))
    await update(api, spec(port(2222)))
    listening.listening = there
    reply = await send_update(api, spec(), "&rollback=previous")
    assert (reply.status, await published(api)) == (400, [2222])
    await update(api, spec(port(80)))
    await update(api, spec(port(8080)))
    reply = await send_update(api, spec(), "&rollback=previous")
    assert "in use by nginx" in reply.json["Warnings"][0]


async def test_the_cluster_chooses_no_port_that_a_program_has(api, listening):
    """And stays with its choice; the spec says as much as it was asked to, where that will do."""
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
    wanted = spec(port(8080), **{ADDRESS.name: "127.0.0.1,::1"})
    reply = await ask(api, "POST", "/services/create", wanted)
    assert "an IPv6 address in swarmlet.publish.address: a manager with an older" in reply.message
    assert not list(backend.store.services())
