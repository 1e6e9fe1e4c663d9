"""``/events``: the events of the cluster and of the engine, in one stream."""

import math
from collections.abc import Callable
from urllib.parse import parse_qsl, quote

import h11
import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.server import Api
from swarmlet.manager.event_log import EVENTS_KEPT
from swarmlet.model.json_types import Json
from swarmlet.model.specs import Role
from swarmlet.runtime.clock import SECOND

from tests.fakes.backend import START
from tests.fakes.engine import Visit
from tests.unit.api.http_client import Client, ask, connected

Play = Callable[..., None]


def engine_event(action: str, at: int) -> bytes:
    """An event of the engine."""
    actor = {"ID": "c" * 64, "Attributes": {"name": "box"}}
    event = {"Type": "container", "Action": action, "Actor": actor, "scope": "local"}
    return msgspec.json.encode({**event, "time": at // SECOND, "timeNano": at}) + b"\n"


class Events:
    """A scripted engine event source: past events at once, and live ones on demand."""

    def __init__(self) -> None:
        self.past = b""
        self.queries: list[dict[str, str]] = []
        self._begun, self._streams = trio.open_memory_channel[trio.MemorySendChannel[bytes]](9)

    async def live(self) -> trio.MemorySendChannel[bytes]:
        """The channel that feeds the engine's next live stream."""
        return await self._streams.receive()

    async def answer(self, visit: Visit) -> None:
        query = dict(parse_qsl(visit.target.partition("?")[2]))
        self.queries.append(query)
        if "until" in query:
            await visit.answer(200, self.past)
            return
        await visit.send(h11.Response(status_code=200, headers=[]))
        send, receive = trio.open_memory_channel[bytes](math.inf)
        self._begun.send_nowait(send)
        async for line in receive:
            await visit.send(h11.Data(data=line))


@pytest.fixture
def source(engine):
    events = Events()
    engine.scripts["/v1.41/events"] = events.answer
    return events


@pytest.fixture
async def client(api, source):
    """A client that streams events from now on."""
    async with connected(api.http) as client:
        await client.send(
            h11.Request(method="GET", target="/v1.43/events", headers=[("Host", "x")]),
            h11.EndOfMessage(),
        )
        head = await client.event()
        assert isinstance(head, h11.Response)
        assert head.status_code == 200
        yield client


async def is_cut(client: Client) -> bool:
    """Whether a client's stream ends without its final chunk."""
    try:
        while isinstance(await client.event(), h11.Data):
            pass
    except h11.RemoteProtocolError:
        return True
    return False


async def next_event(client: Client) -> Json:
    event = await client.event()
    assert isinstance(event, h11.Data), event
    return msgspec.json.decode(bytes(event.data))


async def past(api: Api, filters: Json = None, since: str = "1", until: str = "") -> list[Json]:
    """The past events, until now or until ``until``."""
    until = until or f"{START // SECOND}.500000001"
    named = f"&filters={quote(msgspec.json.encode(filters).decode())}" if filters else ""
    reply = await ask(api, "GET", f"/v1.43/events?since={since}&until={until}{named}")
    assert reply.status == 200, reply.body
    return [msgspec.json.decode(line) for line in reply.body.splitlines()]


async def test_past_events_of_cluster_and_engine_are_merged_by_time(api, backend, source):
    network = backend.add_network("net")
    first = network.updated_at
    source.past = engine_event("create", first - 1) + engine_event("start", first + 1)
    backend.add_network("later")
    events = await past(api, {"event": ["create", "start"], "type": ["container", "network"]})
    names = [event["Actor"]["Attributes"]["name"] for event in events]
    assert names == ["ingress", "box", "net", "box", "later"]
    assert events[2] == {
        "Type": "network",
        "Action": "create",
        "Actor": {"ID": network.id, "Attributes": {"name": "net"}},
        "scope": "swarm",
        "time": first // SECOND,
        "timeNano": first,
    }


async def test_the_engine_receives_the_clients_time_range_and_filters(api, source):
    await past(api, {"container": ["box"]}, since="5.25", until="7")
    assert source.queries == [
        {"since": "5.250000000", "until": "7.000000000", "filters": '{"container":["box"]}'}
    ]


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ({"type": {"node": True}}, ["n1"]),
        ({"type": ["network"]}, ["ingress", "net", "net"]),
        ({"network": ["ne"]}, ["net", "net"]),
        ({"network": ["net"], "event": ["remove"]}, ["net"]),
        ({"scope": ["swarm"], "type": ["node"]}, ["n1"]),
        ({"scope": ["local"]}, []),
        ({"container": ["box"]}, []),
        ({"image": ["box"]}, []),
        ({"label": ["name=n1"]}, ["n1"]),
        ({"label": ["stack"]}, []),
        ({"of-a-later-version": ["x"], "type": ["node"]}, ["n1"]),
    ],
)
async def test_filters_select_cluster_events(api, backend, source, filters, expected):
    network = backend.add_network("net")
    assert (await ask(api, "DELETE", f"/networks/{network.id}")).status == 204
    events = await past(api, filters)
    assert [event["Actor"]["Attributes"]["name"] for event in events] == expected


async def test_the_event_stream_ends_at_until(api, backend, source, autojump_clock):
    backend.add_network("net")
    events = await past(api, {"type": ["network"]}, until=str(START // SECOND + 3600))
    assert [event["Actor"]["Attributes"]["name"] for event in events] == ["ingress", "net"]


async def test_new_events_are_streamed_at_once(client, backend, source):
    backend.add_network("net")
    assert (await next_event(client))["Actor"]["Attributes"] == {"name": "net"}
    (await source.live()).send_nowait(engine_event("die", START))
    assert (await next_event(client))["Action"] == "die"


async def test_an_engine_restart_does_not_end_a_managers_event_stream(client, backend, source):
    """The stream resumes after the last event received."""
    engine = await source.live()
    engine.send_nowait(engine_event("die", START))
    await next_event(client)
    engine.close()
    backend.add_network("net")
    assert (await next_event(client))["Type"] == "network"
    engine = await source.live()
    seconds, nanos = divmod(START + 1, SECOND)
    assert source.queries[-1] == {"since": f"{seconds}.{nanos:09}"}
    engine.send_nowait(engine_event("start", START))
    assert (await next_event(client))["Action"] == "start"


async def test_only_a_manager_serves_events_while_its_engine_is_down(api, backend, engine):
    engine.path.unlink()
    assert [event["Type"] for event in await past(api)] == ["node", "network"]
    backend.become(replace(backend.local_state(), role=Role.WORKER))
    assert (await ask(api, "GET", "/events?since=1&until=2")).status == 503


async def test_a_worker_serves_only_engine_events(api, backend, source):
    backend.become(replace(backend.local_state(), role=Role.WORKER))
    source.past = engine_event("create", START)
    assert [event["Action"] for event in await past(api)] == ["create"]


@pytest.fixture
def worker(backend):
    backend.become(replace(backend.local_state(), role=Role.WORKER))


@pytest.mark.usefixtures("worker")
async def test_a_workers_event_stream_ends_with_its_engine(client, source):
    (await source.live()).close()
    assert await is_cut(client)


async def test_a_client_that_falls_behind_the_event_log_is_disconnected(client, backend):
    """Nothing is buffered for a slow client; it has to reconnect."""
    for _ in range(EVENTS_KEPT + 1):
        backend.cluster_events.publish(backend.cluster_events.page().events[-1])
    assert await is_cut(client)


async def test_the_event_stream_ends_when_the_manager_is_demoted(client, backend):
    backend.become(replace(backend.local_state(), role=Role.WORKER))
    backend.cluster_events.wake()
    assert await is_cut(client)


@pytest.mark.parametrize(
    "query", ["since=yesterday", "until=-1", "since=7&until=5", "filters=x", "since=1.0000000001"]
)
async def test_a_bad_query_is_refused(api, source, query):
    assert (await ask(api, "GET", f"/events?{query}")).status == 400
    assert source.queries == []
