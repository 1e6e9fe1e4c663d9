"""The logs of requests through the API, from two nodes with real archives."""

import trio
from swarmlet.features.logs import request_log
from swarmlet.model.access.roles import LOCAL_ADMIN

from tests.fakes.logging_node import START
from tests.fakes.routes import route_labels
from tests.unit.api.access.stacks import VIEWER, service_body
from tests.unit.api.http_client import ask, ask_as
from tests.unit.features.logs.test_routes import Log, following, nodes, read  # noqa: F401
from tests.waiting import eventually

PATH = "/swarmlet/routes/logs"


async def routed(api, stack):
    body = service_body(stack) | {"Mode": {"Replicated": {"Replicas": 0}}}
    body["Labels"] |= route_labels(f"{stack}.test,*.{stack}.test")
    return (await ask(api, "POST", "/services/create", body)).json["ID"]


def add(node, service_id, number):
    node.server.requests.add(service_id, "web", START + number * 1000, f"request {number}")


async def texts(api, query="", caller=LOCAL_ADMIN):
    reply = await ask_as(api, caller, "GET", f"{PATH}?{query}")
    return (
        [int(t.split()[1]) for t in Log(reply.body).texts] if reply.status == 200 else reply.status
    )


async def test_requests_of_all_nodes_are_merged_searched_and_hidden_from_other_stacks(api, nodes):  # noqa: F811
    shop, bank = await routed(api, "shop"), await routed(api, "bank")
    for number, node in enumerate((nodes.one, nodes.two, nodes.one, nodes.two)):
        add(node, shop, number)
    add(nodes.one, bank, 9)
    assert await texts(api) == [0, 1, 2, 3, 9]
    assert await texts(api, "service=shop.test&last=2") == [2, 3]
    assert await texts(api, "service=Any.bank.test") == [9]
    assert await texts(api, "service=https://bank.test/api") == [9]
    assert await texts(api, "service=https://bank.test:8443") == [9]
    assert await texts(api, f"service={shop}&grep=t+1") == [1]
    assert await texts(api, caller=VIEWER) == [0, 1, 2, 3]
    assert await texts(api, "service=bank.test", VIEWER) == 404
    assert (await read(api, f"service={shop}&stack=shop")).texts == []


async def test_follower_gets_each_line_once_while_parts_are_archived(api, nodes, monkeypatch):  # noqa: F811
    monkeypatch.setattr(request_log, "MEMORY", 200)
    shop = await routed(api, "shop")
    add(nodes.one, shop, 0)
    async with following(api, "", path=PATH) as log:
        await eventually(lambda: log.texts)
        for number in range(1, 30):
            add(nodes.one, shop, number)
            await trio.lowlevel.checkpoint()
            if number % 10 == 5:
                await eventually(lambda: len(nodes.one.server.requests.parts) <= 1)
        await eventually(lambda: len(log.texts) >= 30)
    assert log.texts == [f"request {number}" for number in range(30)]
    assert nodes.one.archive.logs
    assert await texts(api) == list(range(30))


async def test_requests_outlast_the_daemon_and_an_absent_node_is_named(api, nodes):  # noqa: F811
    shop = await routed(api, "shop")
    add(nodes.two, shop, 1)
    earlier = nodes.two.server
    nodes.stop_daemon(nodes.two)
    await eventually(lambda: not earlier.requests.parts)
    assert "node n2 does not answer" in Log((await ask(api, "GET", PATH)).body).notices[0]
    await nodes.start_daemon(nodes.two)
    assert await texts(api) == [1]


async def test_requests_of_a_removed_service_need_access_to_all_stacks(api, nodes):  # noqa: F811
    first = await routed(api, "shop")
    name = (await ask(api, "GET", f"/services/{first}")).json["Spec"]["Name"]
    nodes.one.server.requests.add(first, name, START, "request 1")
    await ask(api, "DELETE", f"/services/{first}")
    assert await texts(api, f"service={name}") == [1]
    assert await texts(api, f"service={name}", VIEWER) == 404
    assert await texts(api) == []
    second = await routed(api, "shop")
    nodes.two.server.requests.add(second, name, START + 1000, "request 2")
    for query in (f"service={name}", "service=shop.test", ""):
        assert (await texts(api, query), await texts(api, query, VIEWER)) == ([1, 2], [2])
    assert await texts(api, f"service={second}") == [2]
    assert (await read(api, f"service={name}")).texts == []
