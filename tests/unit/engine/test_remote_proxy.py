"""The requests that managers on other nodes may send to a node's engine."""

from contextlib import nullcontext

import h11
import msgspec
import pytest
import trio
from swarmlet.engine.client import Engine
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.core.attachments import DETACHED_LABEL
from swarmlet.engine.core.convert import ATTACHED_LABEL, ONE_OFF_LABEL, TASK_LABEL
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.remote_proxy import HEAD_BYTES, LIST_COMPOSE_CONTAINERS, RemoteEngineProxy
from swarmlet.errors import EngineError, NotFound
from swarmlet.rpc.legacy import FramedDuplexStream
from trio.testing import memory_stream_pair

from tests.fakes.engine import Visit, fake_engine

OURS, THEIRS = "a" * 64, "b" * 64


async def inspected(visit: Visit) -> None:
    labels = {TASK_LABEL: "t1"} if OURS in visit.target else None
    await visit.answer(200, msgspec.json.encode({"Id": OURS, "Config": {"Labels": labels}}))


async def logs(visit: Visit) -> None:
    await visit.answer(200, b"what it said")


@pytest.fixture
async def engine(tmp_path):
    async with fake_engine(tmp_path / "engine.sock") as running:
        for container in (OURS, THEIRS):
            running.scripts[f"/v1.41/containers/{container}/json"] = inspected
            running.scripts[f"/v1.41/containers/{container}/logs"] = logs
        yield running


@pytest.fixture
def proxied(engine, nursery):
    """An HTTP client that reaches the fake engine through the proxy."""
    client = Engine(engine.path)
    proxy = RemoteEngineProxy(client, EngineHttpClient(unix_connector(engine.path)))

    async def connect() -> trio.abc.HalfCloseableStream:
        near, far = memory_stream_pair()
        nursery.start_soon(proxy.serve, FramedDuplexStream(far))
        return FramedDuplexStream(near)

    return EngineHttpClient(connect)


async def send_request(proxied: EngineHttpClient, target: str, method: str = "GET") -> bytes:
    return (await proxied.request(method, target, seconds=5)).body


async def test_log_request_for_a_task_container_is_proxied(proxied, engine):
    target = f"/v1.41/containers/{OURS}/logs?stdout=1"
    assert await send_request(proxied, target) == b"what it said"
    assert engine.visits[-1].target == target


async def test_volumes_of_stacks_can_be_removed_and_no_others(proxied, engine):
    async def described(visit: Visit) -> None:
        labels = {"com.docker.stack.namespace": "shop"} if "shop" in visit.target else None
        await visit.answer(200, msgspec.json.encode({"Name": "x", "Labels": labels}))

    for name in ("shop_data", "mine"):
        engine.scripts[f"/v1.41/volumes/{name}"] = described
        engine.scripts[f"/volumes/{name}"] = described
    await send_request(proxied, "/volumes/shop_data", "DELETE")
    assert (engine.visits[-1].method, engine.visits[-1].target) == ("DELETE", "/volumes/shop_data")
    with pytest.raises(EngineError, match="only volumes of stacks"):
        await send_request(proxied, "/volumes/mine", "DELETE")


async def test_the_containers_of_compose_can_be_listed(proxied, engine):
    engine.scripts["/containers/json"] = logs
    assert await send_request(proxied, LIST_COMPOSE_CONTAINERS) == b"what it said"


@pytest.mark.parametrize(("method", "action"), [("POST", "/kill"), ("DELETE", "")])
@pytest.mark.parametrize(
    ("labels", "is_allowed"),
    [
        ({ATTACHED_LABEL: "o1", ONE_OFF_LABEL: "true", DETACHED_LABEL: "o1"}, True),
        ({ATTACHED_LABEL: "o1", ONE_OFF_LABEL: "true", DETACHED_LABEL: "inherited"}, False),
        ({TASK_LABEL: "t1"}, False),
        (None, False),
    ],
)
async def test_only_a_detached_one_off_can_be_ended(
    proxied, engine, method, action, labels, is_allowed
):
    details = msgspec.json.encode({"Id": OURS, "Name": "/a.run.o1", "Config": {"Labels": labels}})
    target = f"/v1.41/containers/{OURS}{action}"
    engine.scripts[f"/v1.41/containers/{OURS}/json"] = lambda visit: visit.answer(200, details)
    engine.scripts[target] = logs
    with nullcontext() if is_allowed else pytest.raises(EngineError, match="may not ask this"):
        await send_request(proxied, target, method)
    assert (engine.visits[-1].target == target) == is_allowed


async def test_container_that_is_no_task_is_reported_as_not_found(proxied):
    with pytest.raises(EngineError, match="No such container") as refusal:
        await send_request(proxied, f"/v1.41/containers/{THEIRS}/logs")
    assert refusal.value.status == 404


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", "/v1.41/info"),
        ("GET", "/v1.41/containers/json?all=1"),
        ("POST", f"/v1.41/containers/{OURS}/update"),
        ("GET", f"/v1.41/containers/{OURS}/../{OURS}/logs"),
        ("GET", f"/v1.41/v1.41/containers/{OURS}/logs"),
        ("GET", "/v1.41/containers/web/logs"),
        ("POST", f"/v1.41/containers/{OURS}/logs"),
        ("POST", "/v1.41/containers/create"),
        ("GET", "/v1.41/images/../containers/web/json"),
    ],
)
async def test_requests_outside_the_allow_list_are_refused(proxied, engine, method, target):
    with pytest.raises(EngineError, match="managers may not ask this"):
        await send_request(proxied, target, method)
    assert engine.visits == []


@pytest.mark.parametrize(
    "target",
    [
        f"//h/containers/{OURS}/logs",
        f"/v1.41//h/containers/{OURS}/logs",
        f"/containers/{OURS}/logs#/x",
    ],
)
async def test_ambiguous_request_target_is_refused(proxied, engine, target):
    with pytest.raises(EngineError, match="invalid path"):
        await send_request(proxied, target)
    assert engine.visits == []


async def test_proxy_sends_connection_close_to_the_engine(proxied, engine):
    await send_request(proxied, f"/v1.41/containers/{OURS}/logs")
    assert engine.visits[-1].headers[b"connection"] == b"close"


async def test_a_large_body_may_arrive_in_one_read_with_its_head(engine, nursery):
    path = f"/containers/{OURS}/exec"
    engine.scripts[path] = logs
    body = b"x" * HEAD_BYTES
    head = f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    near, far = memory_stream_pair()
    await near.send_all(head.encode() + body)
    proxy = RemoteEngineProxy(Engine(engine.path), EngineHttpClient(unix_connector(engine.path)))
    nursery.start_soon(proxy.serve, far)
    assert (await near.receive_some()).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    "head",
    [
        b"\x16\x03\x01" * 10 + b"\r\n\r\n",
        b"x" * (HEAD_BYTES + 1),
        b"GET /volumes HTTP/1.1\r\nHost: " + b"x" * HEAD_BYTES + b"\r\n\r\n",
    ],
    ids=["not HTTP", "endless", "too long"],
)
async def test_malformed_request_gets_status_400(engine, head):
    client = Engine(engine.path)
    near, far = memory_stream_pair()
    await near.send_all(head)
    await RemoteEngineProxy(client, EngineHttpClient(unix_connector(engine.path))).serve(far)
    http = h11.Connection(h11.CLIENT)
    http.send(h11.Request(method="GET", target="/", headers=[("Host", "x")]))
    http.receive_data(bytes(await near.receive_some()))
    answer = http.next_event()
    assert isinstance(answer, h11.Response)
    assert answer.status_code == 400


async def test_unavailable_engine_gets_status_503(tmp_path):
    client = Engine(tmp_path / "none.sock")
    near, far = memory_stream_pair()
    await near.send_all(f"GET /containers/{OURS}/logs HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    await RemoteEngineProxy(client, EngineHttpClient(unix_connector(tmp_path / "none.sock"))).serve(
        far
    )
    assert b"503" in await near.receive_some()


async def test_refused_stream_keeps_the_engines_error_message(proxied, engine):
    async def gone(visit: Visit) -> None:
        await visit.answer(404, b'{"message":"No such container: a"}')

    engine.scripts[f"/v1.41/containers/{OURS}/logs"] = gone
    with pytest.raises(NotFound, match="No such container: a"):
        async with proxied.stream(f"/v1.41/containers/{OURS}/logs"):
            pass


async def test_prune_request_goes_to_the_nodes_own_api(engine, tmp_path, nursery):
    """The caller's API version is kept, and the connection carries one request."""

    async def pruned(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(200, b"spared what is used")

    async with fake_engine(tmp_path / "api.sock") as api:
        client = Engine(engine.path)
        api.scripts["/v1.47/containers/prune"] = pruned
        proxy = RemoteEngineProxy(client, client.http, api=unix_connector(api.path))

        async def connect() -> trio.abc.HalfCloseableStream:
            near, far = memory_stream_pair()
            nursery.start_soon(proxy.serve, FramedDuplexStream(far))
            return FramedDuplexStream(near)

        proxied = EngineHttpClient(connect)
        assert (
            await send_request(proxied, "/v1.47/containers/prune", "POST") == b"spared what is used"
        )
        assert api.visits[-1].headers[b"connection"] == b"close"
        with pytest.raises(EngineError, match="managers may not ask this"):
            await send_request(proxied, "/v1.47/swarm/leave", "POST")
    assert engine.visits == []
