"""What managers on other nodes may ask of an engine."""

import h11
import msgspec
import pytest
import trio
from swarmlet.engine.client import Engine
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.core.convert import TASK_LABEL
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.remote_proxy import HEAD_BYTES, RemoteEngineProxy
from swarmlet.errors import EngineError, NotFound
from swarmlet.rpc.half_close import FramedDuplexStream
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
def gate(engine, nursery):
    """The engine, for a manager: through the door, over a connection of the other kind."""
    client = Engine(engine.path)
    door = RemoteEngineProxy(client, EngineHttpClient(unix_connector(engine.path)))

    async def connect() -> trio.abc.HalfCloseableStream:
        near, far = memory_stream_pair()
        nursery.start_soon(door.serve, FramedDuplexStream(far))
        return FramedDuplexStream(near)

    return EngineHttpClient(connect)


async def ask(gate: EngineHttpClient, target: str, method: str = "GET") -> bytes:
    return (await gate.request(method, target, seconds=5)).body


async def test_the_log_of_a_task_is_passed_on(gate, engine):
    target = f"/v1.41/containers/{OURS}/logs?stdout=1"
    assert await ask(gate, target) == b"what it said"
    assert engine.visits[-1].target == target


async def test_volumes_of_stacks_can_be_removed_and_no_others(gate, engine):
    async def described(visit: Visit) -> None:
        labels = {"com.docker.stack.namespace": "shop"} if "shop" in visit.target else None
        await visit.answer(200, msgspec.json.encode({"Name": "x", "Labels": labels}))

    for name in ("shop_data", "mine"):
        engine.scripts[f"/v1.41/volumes/{name}"] = described
        engine.scripts[f"/volumes/{name}"] = described
    await ask(gate, "/volumes/shop_data", "DELETE")
    assert (engine.visits[-1].method, engine.visits[-1].target) == ("DELETE", "/volumes/shop_data")
    with pytest.raises(EngineError, match="only volumes of stacks"):
        await ask(gate, "/volumes/mine", "DELETE")


async def test_a_container_of_nobodys_is_not_there(gate):
    with pytest.raises(EngineError, match="No such container") as refusal:
        await ask(gate, f"/v1.41/containers/{THEIRS}/logs")
    assert refusal.value.status == 404


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", "/v1.41/info"),
        ("POST", f"/v1.41/containers/{OURS}/kill"),
        ("DELETE", f"/v1.41/containers/{OURS}"),
        ("POST", f"/v1.41/containers/{OURS}/update"),
        ("GET", f"/v1.41/containers/{OURS}/../{OURS}/logs"),
        ("GET", f"/v1.41/v1.41/containers/{OURS}/logs"),
        ("GET", "/v1.41/containers/web/logs"),
        ("POST", f"/v1.41/containers/{OURS}/logs"),
        ("POST", "/v1.41/containers/create"),
    ],
)
async def test_nothing_else_is(gate, engine, method, target):
    with pytest.raises(EngineError, match="managers may not ask this"):
        await ask(gate, target, method)
    assert engine.visits == []


@pytest.mark.parametrize(
    "target",
    [
        f"//h/containers/{OURS}/logs",
        f"/v1.41//h/containers/{OURS}/logs",
        f"/containers/{OURS}/logs#/x",
    ],
)
async def test_a_target_that_others_may_read_otherwise_is_refused(gate, engine, target):
    with pytest.raises(EngineError, match="invalid path"):
        await ask(gate, target)
    assert engine.visits == []


async def test_a_connection_is_for_one_request(gate, engine):
    """The engine is told to end it after its answer, whatever the manager wants."""
    await ask(gate, f"/v1.41/containers/{OURS}/logs")
    assert engine.visits[-1].headers[b"connection"] == b"close"


@pytest.mark.parametrize("head", [b"\x16\x03\x01" * 10 + b"\r\n\r\n", b"x" * (HEAD_BYTES + 1)])
async def test_what_is_no_request_is_refused(engine, head):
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


async def test_an_engine_that_is_not_there_is_an_answer(tmp_path):
    client = Engine(tmp_path / "none.sock")
    near, far = memory_stream_pair()
    await near.send_all(f"GET /containers/{OURS}/logs HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    await RemoteEngineProxy(client, EngineHttpClient(unix_connector(tmp_path / "none.sock"))).serve(
        far
    )
    assert b"503" in await near.receive_some()


async def test_a_stream_that_is_refused_has_the_engines_words(gate, engine):
    async def gone(visit: Visit) -> None:
        await visit.answer(404, b'{"message":"No such container: a"}')

    engine.scripts[f"/v1.41/containers/{OURS}/logs"] = gone
    with pytest.raises(NotFound, match="No such container: a"):
        async with gate.stream(f"/v1.41/containers/{OURS}/logs"):
            pass


async def test_about_the_node_its_own_api_is_asked(engine, tmp_path, nursery):
    """In the version of the asker, which every daemon knows; and only once a connection."""

    async def pruned(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(200, b"spared what is used")

    async with fake_engine(tmp_path / "api.sock") as api:
        client = Engine(engine.path)
        api.scripts["/v1.47/containers/prune"] = pruned
        door = RemoteEngineProxy(client, client.http, api=unix_connector(api.path))

        async def connect() -> trio.abc.HalfCloseableStream:
            near, far = memory_stream_pair()
            nursery.start_soon(door.serve, FramedDuplexStream(far))
            return FramedDuplexStream(near)

        gate = EngineHttpClient(connect)
        assert await ask(gate, "/v1.47/containers/prune", "POST") == b"spared what is used"
        assert api.visits[-1].headers[b"connection"] == b"close"
        with pytest.raises(EngineError, match="managers may not ask this"):
            await ask(gate, "/v1.47/swarm/leave", "POST")
    assert engine.visits == []
