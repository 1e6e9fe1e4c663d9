"""Long responses are sent in chunks, and built only as fast as their client reads."""

from typing import Any

import h11
import msgspec
import pytest
import trio
from swarmlet.api import streaming
from swarmlet.api.core import json_stream, shapes
from swarmlet.api.http.http1 import HttpLimits
from swarmlet.api.server import Api
from swarmlet.state.commands import PutNetwork, PutService
from trio.testing import lockstep_stream_pair

from tests.fakes.backend import FakeBackend
from tests.fakes.wire import wire
from tests.fakes.world import a_network, a_service
from tests.unit.api.http_client import Client, ask

TASKS = 20


@pytest.fixture
def backend():
    backend = FakeBackend()
    backend.apply(PutNetwork(network=a_network()))
    for name in ("web", "db"):
        backend.apply(PutService(service=a_service(name, image=name, networks=("net",)), expect=0))
    for service in backend.store.services():
        for slot in range(TASKS // 2):
            backend.start(service, slot + 1)
    return backend


@pytest.mark.parametrize(
    "path",
    [
        "/tasks",
        "/nodes",
        "/services?status=true",
        "/services/web?health=why",
        "/networks/net?verbose=true",
    ],
)
async def test_chunks_add_up_to_the_whole_answer(api, path, monkeypatch):
    whole = await ask(api, "GET", path)
    monkeypatch.setattr(streaming, "CHUNK_BYTES", 1)
    monkeypatch.setattr(json_stream, "SORT_RUN", 3)
    chunked = await ask(api, "GET", path)
    assert whole.headers.pop("content-length") == str(len(whole.body))
    assert chunked.headers.pop("transfer-encoding") == "chunked"
    assert (chunked.status, chunked.headers, chunked.body) == (200, whole.headers, whole.body)


async def begin_list(api: Api, nursery: trio.Nursery) -> Client:
    """Request all tasks on an unbuffered stream, and read only the response's head."""
    near, far = lockstep_stream_pair()
    nursery.start_soon(api.http.serve_stream, far)
    client, headers = Client(near), [("Host", "test"), ("Connection", "close")]
    await client.send(h11.Request(method="GET", target="/tasks", headers=headers))
    assert isinstance(await client.event(), h11.Response)
    return client


async def test_a_streamed_task_list_is_not_affected_by_deletions_during_the_response(
    api, backend, monkeypatch
):
    monkeypatch.setattr(streaming, "CHUNK_BYTES", 100)
    store, body = backend.store, b""
    before = [
        wire(shapes.api_task(task, store)) for task in sorted(store.tasks(), key=lambda t: t.id)
    ]
    async with trio.open_nursery() as nursery:
        client = await begin_list(api, nursery)
        for task in before:
            store.delete_task(task["ID"])
        while isinstance(event := await client.event(), h11.Data):
            body += event.data
    assert body == msgspec.json.encode(before) + b"\n"


async def test_a_client_that_stops_reading_costs_one_chunk_and_is_dropped(
    api, autojump_clock, monkeypatch
):
    shaped: list[Any] = []

    def shape(_: object, task: object) -> str:
        shaped.append(task)
        return "x" * streaming.CHUNK_BYTES

    monkeypatch.setattr(shapes.TaskSerializer, "api_task", shape)
    with trio.fail_after(2 * HttpLimits().send_seconds):
        async with trio.open_nursery() as nursery:
            await begin_list(api, nursery)
    assert len(shaped) == 1
