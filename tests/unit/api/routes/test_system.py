"""Ping, version, info and version negotiation."""

import pytest
import trio
import trio.testing
from swarmlet.api.backend import LocalState
from swarmlet.api.http.exchange import ResponseTruncated
from swarmlet.api.server import Api, unwrap_errors
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import Unavailable
from swarmlet.model.specs import Role

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import Visit
from tests.unit.api.http_client import ask


@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_ping_returns_the_headers_for_api_version_negotiation(api, backend, method):
    reply = await ask(api, method, "/_ping")
    assert reply.status == 200
    assert reply.body == (b"OK" if method == "GET" else b"")
    headers = {k: v for k, v in reply.headers.items() if k != "server"}
    assert headers == {
        "api-version": "1.55",
        "docker-experimental": "false",
        "ostype": "linux",
        "content-type": "text/plain; charset=utf-8",
        "cache-control": "no-cache, no-store, must-revalidate",
        "pragma": "no-cache",
        "swarm": "active/manager",
        "swarmlet-node": backend.local_state().node_id,
        "builder-version": "2",
        "content-length": "2" if method == "GET" else "0",
    }


async def test_ping_says_whether_the_engine_has_experimental_features(api, engine):
    """Clients offer ``docker checkpoint`` only then."""

    async def pong(visit: Visit) -> None:
        await visit.answer(200, b"OK", headers=[("Docker-Experimental", "true")])

    engine.scripts["/_ping"] = pong
    assert (await ask(api, "GET", "/_ping")).headers["docker-experimental"] == "true"


@pytest.mark.parametrize(
    ("local", "word"),
    [
        (LocalState(state="inactive"), "inactive"),
        (LocalState(state="active", role=Role.WORKER), "active/worker"),
        (LocalState(state="locked"), "locked"),
    ],
)
async def test_ping_reports_the_nodes_swarm_state_and_role(api, backend, local, word):
    backend.become(local)
    assert (await ask(api, "GET", "/_ping")).headers["swarm"] == word


@pytest.mark.parametrize(
    ("version", "text"),
    [
        ("1.56", "client version 1.56 is too new. Maximum supported API version is 1.55"),
        ("2.0", "client version 2.0 is too new. Maximum supported API version is 1.55"),
        (
            "1.23",
            (
                "client version 1.23 is too old. Minimum supported API version is 1.24, "
                "please upgrade your client to a newer version"
            ),
        ),
    ],
)
async def test_versions_out_of_range_are_refused(api, version, text):
    for path in ("/nodes", "/images/json", "/_ping"):
        reply = await ask(api, "GET", f"/v{version}{path}")
        assert (reply.status, reply.message) == (400, text)


async def test_the_oldest_supported_api_version_works(api, engine):
    """Traefik's Swarm provider, up to 3.5, uses API 1.24."""
    for path in ("/services", "/version", "/tasks?filters={}"):
        assert (await ask(api, "GET", f"/v1.24{path}")).status == 200
    await ask(api, "GET", "/v1.24/images/json")
    assert engine.visits[-1].target == "/v1.24/images/json"


async def test_version_adds_swarmlets_api_range_and_component_to_the_engines(api):
    body = (await ask(api, "GET", "/v1.45/version")).json
    assert isinstance(body, dict)
    assert (body["ApiVersion"], body["MinAPIVersion"]) == ("1.55", "1.24")
    assert body["Version"] == "20.10.24"
    assert [c["Name"] for c in body["Components"]] == ["Engine", "swarmlet"]
    assert body["Components"][0]["Details"]["ApiVersion"] == "1.55"


async def test_info_adds_the_swarm_section_to_the_engines(api, backend):
    body = (await ask(api, "GET", "/info")).json
    assert isinstance(body, dict)
    assert (body["ID"], body["Containers"]) == ("ENGINE", 3)
    swarm = body["Swarm"]
    assert swarm["NodeID"] == backend.local_state().node_id
    assert swarm["ControlAvailable"] is True
    assert (swarm["Nodes"], swarm["Managers"]) == (1, 1)
    assert "JoinTokens" not in swarm["Cluster"]


async def test_info_shows_an_inactive_swarm_outside_a_cluster(api, backend):
    backend.become(LocalState(state="inactive"))
    body = (await ask(api, "GET", "/info")).json
    assert isinstance(body, dict)
    assert body["Swarm"] == {
        "NodeID": "",
        "NodeAddr": "",
        "LocalNodeState": "inactive",
        "ControlAvailable": False,
        "Error": "",
        "RemoteManagers": None,
    }


async def test_ping_version_and_info_work_without_an_engine(tmp_path):
    api = Api(FakeBackend(), EngineHttpClient(unix_connector(tmp_path / "none.sock")))
    assert (await ask(api, "GET", "/_ping")).status == 200
    assert (await ask(api, "GET", "/nodes")).status == 200
    version, info = await ask(api, "GET", "/version"), await ask(api, "GET", "/info")
    assert isinstance(version.json, dict)
    assert isinstance(info.json, dict)
    assert version.json["ApiVersion"] == "1.55"
    assert info.json["Swarm"]["LocalNodeState"] == "active"
    assert "Docker Engine" in info.json["Warnings"][0]


async def test_responses_carry_the_node_id_while_in_a_cluster(api, backend):
    for path in ("/nodes", "/nodes/nope", "/_ping"):
        headers = (await ask(api, "GET", path)).headers
        assert headers["swarmlet-node"] == backend.local_state().node_id
    backend.become(LocalState(state="inactive"))
    assert "swarmlet-node" not in (await ask(api, "GET", "/nodes")).headers


@pytest.mark.parametrize("path", ["/_ping", "/version", "/info"])
async def test_ping_version_and_info_do_not_wait_long_for_a_hung_engine(
    api, engine, path, autojump_clock
):
    """It accepts connections but never answers, not even pings; a merely slow engine does."""

    async def hang(_: Visit) -> None:
        await trio.sleep_forever()

    engine.scripts = dict.fromkeys(("/_ping", "/version", "/info"), hang)
    began = trio.current_time()
    assert (await ask(api, "GET", path)).status == 200
    assert trio.current_time() - began < 3


async def test_a_slow_engine_that_answers_pings_is_waited_for(api, engine, autojump_clock):
    async def slow(visit: Visit) -> None:
        await trio.sleep(8)
        await visit.answer(200, b'{"Containers": 5000}')

    engine.scripts["/v1.41/info"] = slow
    body = (await ask(api, "GET", "/info")).json
    assert isinstance(body, dict)
    assert body["Containers"] == 5000


async def test_an_engine_error_is_passed_on_with_its_status_and_message(api, engine):
    async def fail(visit: Visit) -> None:
        await visit.answer(500, b'{"message":"disk on fire"}')

    engine.scripts["/v1.41/info"] = fail
    reply = await ask(api, "GET", "/info")
    assert (reply.status, reply.message) == (500, "disk on fire")


@pytest.mark.parametrize(
    ("method", "path"),
    [("PUT", "/nodes"), ("GET", "/swarm/x"), ("POST", "/services"), ("DELETE", "/tasks/x")],
)
async def test_an_unknown_swarm_route_is_not_found(api, method, path):
    reply = await ask(api, method, path)
    assert (reply.status, reply.message) == (404, "page not found")


async def test_an_error_in_an_exception_group_becomes_an_error_response(api, backend, monkeypatch):
    async def barrier(**_: float) -> None:
        async with trio.open_nursery():
            raise Unavailable("not now")

    monkeypatch.setattr(backend, "barrier", barrier)
    reply = await ask(api, "GET", "/nodes/n1")
    assert (reply.status, reply.message) == (503, "not now")


async def test_cancellation_wins_over_the_error_of_a_truncated_response():
    """A draining server must not fail with the error of a cancelled response."""
    with trio.CancelScope() as scope, unwrap_errors():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            scope.cancel()
            raise ResponseTruncated("too slow")
    assert scope.cancelled_caught


async def test_info_names_labels_of_the_cluster_that_have_no_effect(api):
    swarm = (await ask(api, "GET", "/swarm")).json
    swarm["Spec"]["Labels"] = {"swarmlet.image.copies": "3", "swarmlet.images.keep": "1h"}
    await ask(api, "POST", f"/swarm/update?version={swarm['Version']['Index']}", swarm["Spec"])
    [warning] = (await ask(api, "GET", "/info")).json["Warnings"]
    assert warning.endswith("did you mean swarmlet.images.copies?")


async def test_info_names_settings_of_raft_that_have_no_effect(api):
    assert not (await ask(api, "GET", "/info")).json.get("Warnings")
    swarm = (await ask(api, "GET", "/swarm")).json
    swarm["Spec"]["Raft"]["SnapshotInterval"] = 5
    await ask(api, "POST", f"/swarm/update?version={swarm['Version']['Index']}", swarm["Spec"])
    [warning] = (await ask(api, "GET", "/info")).json["Warnings"]
    assert "Raft.SnapshotInterval has no effect" in warning
