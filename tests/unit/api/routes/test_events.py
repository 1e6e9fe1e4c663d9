"""``/events``: the cluster's and the engine's, in one stream."""

import math
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, quote

import h11
import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.server import Api
from swarmlet.manager.replica import EVENTS_KEPT
from swarmlet.model.specs import Role
from swarmlet.runtime.clock import SECOND

from tests.fakes.backend import START
from tests.fakes.engine import Visit
from tests.unit.api.http_client import Client, ask, connected

Json = Any
Play = Callable[..., None]


def said(action: str, at: int) -> bytes:
    """An event of the engine."""
    actor = {"ID": "c" * 64, "Attributes": {"name": "box"}}
    event = {"Type": "container", "Action": action, "Actor": actor, "scope": "local"}
    return msgspec.json.encode({**event, "time": at // SECOND, "timeNano": at}) + b"\n"


class Events:
    """What the engine has to tell: the past at once, and what follows when it is told to."""

    def __init__(self) -> None:
        self.past = b""
        self.asked: list[dict[str, str]] = []
        self._begun, self._streams = trio.open_memory_channel[trio.MemorySendChannel[bytes]](9)

    async def live(self) -> trio.MemorySendChannel[bytes]:
        """Where the next stream that goes on takes its events from."""
        return await self._streams.receive()

    async def answer(self, visit: Visit) -> None:
        query = dict(parse_qsl(visit.target.partition("?")[2]))
        self.asked.append(query)
        if "until" in query:
            await visit.answer(200, self.past)
            return
        await visit.send(h11.Response(status_code=200, headers=[]))
        send, receive = trio.open_memory_channel[bytes](math.inf)
        self._begun.send_nowait(send)
        async for line in receive:
            await visit.send(h11.Data(data=line))


@pytest.fixture
def told(engine):
    events = Events()
    engine.scripts["/v1.41/events"] = events.answer
    return events


@pytest.fixture
async def client(api, told):
    """A client that listens from now on."""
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
    """Whether its stream ends without its last chunk."""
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
    """What has been until now, or until a moment before."""
    until = until or f"{START // SECOND}.500000001"
    named = f"&filters={quote(msgspec.json.encode(filters).decode())}" if filters else ""
    reply = await ask(api, "GET", f"/v1.43/events?since={since}&until={until}{named}")
    assert reply.status == 200, reply.body
    return [msgspec.json.decode(line) for line in reply.body.splitlines()]


async def test_the_past_of_both_is_in_the_order_of_time(api, backend, told):
    """A stream whose end has passed ends."""
    network = backend.add_network("net")
    first = network.updated_at
    told.past = said("create", first - 1) + said("start", first + 1)
    backend.add_network("later")
    found = await past(api, {"event": ["create", "start"], "type": ["container", "network"]})
    names = [event["Actor"]["Attributes"]["name"] for event in found]
    assert names == ["ingress", "box", "net", "box", "later"]
    assert found[2] == {
        "Type": "network",
        "Action": "create",
        "Actor": {"ID": network.id, "Attributes": {"name": "net"}},
        "scope": "swarm",
        "time": first // SECOND,
        "timeNano": first,
    }


async def test_the_engine_is_asked_for_what_the_client_wants(api, told):
    await past(api, {"container": ["box"]}, since="5.25", until="7")
    assert told.asked == [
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
async def test_filters_choose_among_the_clusters(api, backend, told, filters, expected):
    network = backend.add_network("net")
    assert (await ask(api, "DELETE", f"/networks/{network.id}")).status == 204
    found = await past(api, filters)
    assert [event["Actor"]["Attributes"]["name"] for event in found] == expected


async def test_it_ends_when_its_time_is_up(api, backend, told, autojump_clock):
    backend.add_network("net")
    found = await past(api, {"type": ["network"]}, until=str(START // SECOND + 3600))
    assert [event["Actor"]["Attributes"]["name"] for event in found] == ["ingress", "net"]


async def test_what_happens_is_told_at_once(client, backend, told):
    backend.add_network("net")
    assert (await next_event(client))["Actor"]["Attributes"] == {"name": "net"}
    (await told.live()).send_nowait(said("die", START))
    assert (await next_event(client))["Action"] == "die"


async def test_an_engine_that_restarts_does_not_end_it(client, backend, told):
    """What the new engine remembers of the time since is told too."""
    engine = await told.live()
    engine.send_nowait(said("die", START))
    await next_event(client)
    engine.close()
    backend.add_network("net")
    assert (await next_event(client))["Type"] == "network"
    engine = await told.live()
    seconds, nanos = divmod(START + 1, SECOND)
    assert told.asked[-1] == {"since": f"{seconds}.{nanos:09}"}
    engine.send_nowait(said("start", START))
    assert (await next_event(client))["Action"] == "start"


async def test_without_an_engine_managers_tell_what_they_know(api, backend, engine):
    engine.path.unlink()
    assert [event["Type"] for event in await past(api)] == ["node", "network"]
    backend.become(replace(backend.local_state(), role=Role.WORKER))
    assert (await ask(api, "GET", "/events?since=1&until=2")).status == 503


async def test_a_worker_tells_its_engines_only(api, backend, told):
    backend.become(replace(backend.local_state(), role=Role.WORKER))
    told.past = said("create", START)
    assert [event["Action"] for event in await past(api)] == ["create"]


@pytest.fixture
def worker(backend):
    backend.become(replace(backend.local_state(), role=Role.WORKER))


@pytest.mark.usefixtures("worker")
async def test_on_a_worker_it_ends_with_its_engine(client, told):
    (await told.live()).close()
    assert await is_cut(client)


async def test_a_client_that_loses_its_place_is_cut_off(client, backend):
    """Others and memory do not pay for it: it asks again, and looks what there is."""
    for _ in range(EVENTS_KEPT + 1):
        backend.told.publish(backend.told.page().events[-1])
    assert await is_cut(client)


async def test_a_manager_that_is_none_any_more_ends_it(client, backend):
    backend.become(replace(backend.local_state(), role=Role.WORKER))
    backend.told.wake()
    assert await is_cut(client)


@pytest.mark.parametrize(
    "query", ["since=yesterday", "until=-1", "since=7&until=5", "filters=x", "since=1.0000000001"]
)
async def test_a_bad_query_is_refused(api, told, query):
    assert (await ask(api, "GET", f"/events?{query}")).status == 400
    assert told.asked == []
