"""Merged logs through the API, from two nodes with real workers, archives and streams."""

import json
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import h11
import pytest
import trio
import trio.testing
from swarmlet.api.core.log_lines import LogDecoder
from swarmlet.api.http.exchange import Exchange
from swarmlet.api.http.http1 import HttpServer
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.logs import cluster_log, task_log
from swarmlet.model.access.roles import LOCAL_ADMIN
from swarmlet.model.objects import NodeState, NodeStatus
from swarmlet.model.specs import Driver
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import ChangeNodes, DeleteNode, NodeChange

from tests.fakes.logging_node import START, at, logging_node
from tests.fakes.nodes import NodeNetwork, PlainStream
from tests.unit.api.access.stacks import DEPLOYER, VIEWER, VIEWER_OF_ALL, service_body
from tests.unit.api.http_client import ask, ask_as, connected
from tests.waiting import eventually


class TwoNodes(NodeNetwork):
    """The manager ``m`` calls the nodes ``n1`` and ``n2``, which are ``one`` and ``two``."""

    def start_daemon(self, node):
        return self._nursery.start(self._daemon, node)

    async def _daemon(self, node, *, task_status):
        async with trio.open_nursery() as node.connections, node.daemon(self.add(node.id)):
            task_status.started()
            await trio.sleep_forever()

    def stop_daemon(self, node):
        del self.nodes[node.id]
        node.connections.cancel_scope.cancel()

    async def dial(self, caller_id, peer, protocol):
        node = self.one if peer.id == self.one.id else self.two
        network = NodeNetwork(node.connections)
        network.nodes = self.nodes
        return await network.dial(caller_id, peer, protocol)


@pytest.fixture
async def nodes(backend, nursery, tmp_path, monkeypatch):
    for module in (cluster_log, task_log):
        monkeypatch.setattr(module, "RETRY", 0.01)
    ids = [next(iter(backend.store.nodes())).id, backend.add_node("n2", node_id="n2").id]
    network = TwoNodes(nursery, "m", *ids)
    network.manager_ids = ["m"]
    backend.node_calls = network.add("m")
    async with logging_node(tmp_path / "1") as one, logging_node(tmp_path / "2") as two:
        network.one, network.two = one, two
        for node, node_id in zip((one, two), ids, strict=True):
            node.id = node_id
            await network.start_daemon(node)
        yield network
        nursery.cancel_scope.cancel()


class Log:
    """The updates of a response."""

    def __init__(self, data=b""):
        self.data = data

    def of(self, key):
        updates = map(json.loads, self.data.split(b"\n")[:-1])
        return [item for update in updates for item in update.get(key, ())]

    @property
    def texts(self):
        return [line["Text"].removesuffix("\n") for line in self.of("Lines")]

    @property
    def notices(self):
        return [notice["Message"] for notice in self.of("Missing")]


async def read(api, query, caller=LOCAL_ADMIN):
    reply = await ask_as(api, caller, "GET", f"/swarmlet/logs?{query}")
    assert reply.status == 200, reply.body
    return Log(reply.body)


@asynccontextmanager
async def following(api, query, caller=LOCAL_ADMIN, path="/swarmlet/logs"):
    log = Log()

    async def receive(client):
        while not isinstance(event := await client.event(), h11.EndOfMessage):
            log.data += getattr(event, "data", b"")
        log.has_ended = True

    log.has_ended = False
    server = HttpServer(partial(api.handle, caller=caller))
    async with connected(server) as client, trio.open_nursery() as nursery:
        target = f"{path}?follow=1&{query}"
        await client.send(
            h11.Request(method="GET", target=target, headers=[("Host", "x")]), h11.EndOfMessage()
        )
        nursery.start_soon(receive, client)
        yield log
        nursery.cancel_scope.cancel()


async def create(api, stack="shop"):
    body = service_body(stack) | {"Mode": {"Replicated": {"Replicas": 0}}}
    return (await ask(api, "POST", "/services/create", body)).json["ID"]


@pytest.fixture
async def web(nodes):
    """Lines 1 to 8 of ``web``, from two removed tasks and a running one, on two nodes."""
    await nodes.one.run_and_remove("web", (1, "1"), (4, "4 Error"), (5, "5"))
    await nodes.two.run_and_remove("web", (2, "2 error"), (6, "6"), slot=2)
    await nodes.two.run_and_remove("db", (3, "other service"))
    task = await nodes.one.start("web")
    for line in ((3, "3"), (7, "7 error", 2), (8, "8")):
        nodes.one.write(task, *line)
    return task


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", "12345678"),
        (f"since={START + 4}&until={START + 6}", "456"),
        ("grep=error", "27"),
        ("grep=ERROR&ignore-case=1", "247"),
        ("grep=e.ror", ""),
        ("tail=1", "568"),
        ("tail=0", ""),
        (f"tail=1&until={START + 4}", "234"),
        ("tail=1&grep=rror", "247"),
        ("last=3", "678"),
        ("last=2&grep=rror", "47"),
    ],
)
async def test_the_selected_lines_of_all_tasks_come_in_the_order_of_time(api, web, query, expected):
    log = await read(api, f"service=web&{query}")
    assert ("".join(text[0] for text in log.texts), log.notices) == (expected, [])


async def test_a_removed_task_is_found_by_its_id_its_name_or_its_slot(api, nodes):
    task = await nodes.two.run_and_remove("web", (1, "mine"), slot=3)
    await nodes.two.run_and_remove("web", (2, "other"), slot=4)
    for reference in (task.task_id, task.task_id[:7], f"web.3.{task.task_id[:7]}", "web.3"):
        log = await read(api, f"task={reference}")
        assert log.texts == ["mine"]
    assert log.of("Tasks") == [
        {"ID": task.task_id, "Name": "web.3", "Service": "web", "Node": "n2", "Ended": True}
    ]


async def test_a_filtered_tail_is_complete_even_if_it_exceeds_the_buffer(api, nodes, monkeypatch):
    monkeypatch.setattr(task_log, "TAIL_BUFFER", 200)
    await nodes.one.run_and_remove("web", *((n, f"hit {n}") for n in range(1, 20)), (20, "miss"))
    log = await read(api, "service=web&grep=hit&tail=10")
    assert log.texts == [f"hit {n}" for n in range(10, 20)]


async def test_a_search_finds_text_across_the_pieces_of_a_long_line(api, nodes):
    await nodes.one.run_and_remove("web", (1, b"x" * 16_380 + b"NEE"), (1, b"DLE\xff\x1b\n"))
    (line,) = (await read(api, "service=web&grep=NEEDLE")).of("Lines")
    assert line["Text"] == "x" * 16_380 + "NEEDLE\ufffd\x1b\n"
    assert line["Data"]


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("", 400),
        ("service=web&tail=-1", 400),
        ("service=web&last=10001", 400),
        ("service=web&since=5&until=4", 400),
        ("service=web&grep=" + "x" * 1001, 400),
        ("service=web,nope", 404),
        ("stack=nope", 404),
        ("task=nope", 404),
    ],
)
async def test_a_bad_request_is_refused(api, web, query, status):
    assert (await ask(api, "GET", f"/swarmlet/logs?{query}")).status == status


async def test_expired_lines_get_a_notice_only_if_the_query_covers_their_time(api, nodes):
    await nodes.one.run_and_remove("web", (1, "old"), (2, "old"))
    nodes.one.configure(retention=1)
    await eventually(lambda: nodes.one.archive.gaps)
    nodes.one.configure(retention=3600 * SECOND)
    await nodes.one.run_and_remove("web", (100, "new"))
    (notice,) = (await read(api, "service=web")).notices
    assert "web from 2026-01-01T00:00:01Z to 2026-01-01T00:00:02Z are missing" in notice
    for query in (f"since={START + 3}", f"until={START}", "last=1", "tail=0"):
        assert (await read(api, f"service=web&{query}")).notices == []


async def test_a_listed_task_whose_log_is_lost_gets_a_notice(api, backend, nodes):
    service = backend.store.service(await create(api))
    listed = backend.start(service, node_id="n2")
    nodes.two.configure(retention=0)
    await nodes.two.run_and_remove("web", (1, "lost"), task_id=listed.id, service_id=service.id)
    (notice,) = (await read(api, f"task={listed.id}")).notices
    assert "--log-retention 0" in notice


async def test_rotated_lines_get_a_notice_only_if_the_query_covers_their_time(api, nodes):
    task = await nodes.one.start()
    nodes.one.write(task, 50, "oldest that is left")
    assert (await read(api, "service=web")).notices == []
    await trio.Path(nodes.one.engine.of(task.task_id)["LogPath"] + ".4").touch()
    for _ in ("in the engine", "in the archive"):
        (notice,) = (await read(api, "service=web")).notices
        assert "before 2026-01-01T00:00:50Z may be missing" in notice
        for query in (f"since={START + 51}", "tail=1"):
            assert (await read(api, f"service=web&{query}")).notices == []
        if nodes.one.has_container(task):
            await nodes.one.remove(task)


async def test_an_unreadable_log_driver_counts_as_a_failure_only_while_the_container_exists(
    api, nodes
):
    task = await nodes.one.start(log_driver=Driver(name="none"))
    assert [n["Failed"] for n in (await read(api, "service=web")).of("Missing")] == [True]
    await nodes.one.remove(task)
    (notice,) = (await read(api, "service=web")).of("Missing")
    assert (notice["Failed"], "does not support reading" in notice["Message"]) == (False, True)


async def test_a_silent_node_fails_the_request_only_if_it_has_listed_tasks(api, backend, nodes):
    service = backend.store.service(await create(api))
    nodes.stop_daemon(nodes.two)
    (notice,) = (await read(api, "service=shop_web")).of("Missing")
    assert (notice["Failed"], "node n2 does not answer" in notice["Message"]) == (False, True)
    backend.start(service, node_id="n2")
    assert [n["Failed"] for n in (await read(api, "service=shop_web")).of("Missing")] == [True]
    assert (await read(api, "service=shop_web&until=5")).notices == []


@pytest.mark.parametrize(("days", "notices"), [(6, 1), (8, 0)])
async def test_a_down_node_gets_a_notice_only_until_its_logs_have_expired(
    api, backend, nodes, days, notices
):
    await create(api)
    nodes.stop_daemon(nodes.two)
    status = NodeStatus(state=NodeState.DOWN, since=backend.now())
    backend.apply(ChangeNodes(changes=(NodeChange(id="n2", status=status),)))
    backend._time += days * 86_400 * SECOND
    assert len((await read(api, "service=shop_web")).notices) == notices


async def test_the_notice_of_a_removed_node_does_not_call_it_down(api, backend, nodes):
    backend.start(backend.store.service(await create(api)), node_id="n2")
    nodes.stop_daemon(nodes.two)
    backend.apply(DeleteNode(id="n2", expect=backend.store.node("n2").version))
    assert (await read(api, "service=shop_web")).notices == ["node n2 is no longer in the cluster"]


async def test_a_service_name_also_selects_logs_of_earlier_services_but_an_id_does_not(api, nodes):
    await nodes.one.run_and_remove("shop_web", (1, "former"), stack="shop")
    ident = await create(api)
    await nodes.two.run_and_remove("shop_web", (2, "present"), stack="shop", service_id=ident)
    for query in ("service=shop_web", "stack=shop"):
        assert (await read(api, query)).texts == ["former", "present"]
    assert (await read(api, f"service={ident}")).texts == ["present"]


@pytest.mark.parametrize("caller", [VIEWER, DEPLOYER])
async def test_limited_clients_get_only_the_logs_of_their_stacks(api, nodes, caller):
    """Another stack, and a service outside of stacks, have used the same name before."""
    run = partial(nodes.one.run_and_remove, "shop_web")
    foreign = await run((1, "bank's"), stack="bank", service_id="bank-id")
    await run((2, "nobody's"), service_id="plain-id")
    await run((3, "bank's"), stack="bank", service_id="b2", log_driver=Driver(name="none"))
    for query in ("service=shop_web", "service=bank-id", "stack=bank", f"task={foreign.task_id}"):
        assert (await ask_as(api, caller, "GET", f"/swarmlet/logs?{query}")).status == 404
    await run((4, "own"), stack="shop")
    for query in ("service=shop_web", "stack=shop", "task=shop_web.1", "stack=shop&last=1"):
        log = await read(api, query, caller)
        assert (log.texts, log.notices) == (["own"], [])
    assert len((await read(api, "service=shop_web", VIEWER_OF_ALL)).texts) == 3


async def test_the_logs_of_a_service_that_moved_to_another_stack_move_with_it(api, nodes):
    await create(api)
    moved = await create(api, "bank")
    await nodes.one.run_and_remove("bank_web", (1, "moved"), stack="shop", service_id=moved)
    assert (await read(api, "stack=shop", VIEWER)).texts == []
    assert (await ask_as(api, VIEWER, "GET", "/swarmlet/logs?service=bank_web")).status == 404


async def test_a_followed_log_omits_a_service_after_it_moved_to_another_stack(api, nodes):
    node, body = nodes.one, service_body("shop") | {"Mode": {"Replicated": {"Replicas": 0}}}
    moving = await node.start("shop_web", stack="shop", service_id=await create(api))
    staying = (await ask(api, "POST", "/services/create", body | {"Name": "shop_db"})).json["ID"]
    await node.run_and_remove("shop_db", (1, "first"), stack="shop", service_id=staying)
    node.write(moving, 2, "before")
    async with following(api, "stack=shop", VIEWER) as log, following(api, "stack=shop") as whole:
        await eventually(lambda: "before" in log.texts and "before" in whole.texts)
        version = (await ask(api, "GET", "/services/shop_web")).json["Version"]["Index"]
        body["Labels"] = service_body("bank")["Labels"]
        await ask(api, "POST", f"/services/shop_web/update?version={version}", body)
        node.write(moving, 3, "after")
        await eventually(lambda: "after" in whole.texts)
        node.write(await node.start("shop_db", stack="shop", service_id=staying), 4, "last")
        await eventually(lambda: "last" in log.texts)
    assert log.texts == ["first", "before", "last"]


async def test_the_engines_details_in_an_archive_are_hidden_from_viewers(api, nodes):
    await nodes.one.run_and_remove("shop_web", (1, "line"), stack="shop")
    target = "/services/shop_web/logs?stdout=1&details=1"
    assert b"hunter2" in (await ask_as(api, DEPLOYER, "GET", target)).body
    assert b"hunter2" not in (await ask_as(api, VIEWER, "GET", target)).body


async def test_dockers_client_can_inspect_a_removed_task_once_after_its_log(api, nodes):
    task = await nodes.one.run_and_remove("web", (1, "line"), slot=2)
    target = f"/tasks/{task.task_id}"
    assert (await ask(api, "GET", target)).status == 404
    reply = await ask(api, "GET", "/services/web/logs?stdout=1&details=1")
    assert task.task_id.encode() in LogDecoder().feed(reply.body)[0].text
    assert (await ask_as(api, VIEWER, "GET", target)).status == 404
    assert (await ask(api, "GET", target)).json["Slot"] == 2
    assert (await ask(api, "GET", target)).status == 404


@pytest.mark.parametrize("tail", [0, 1, 9])
async def test_a_followed_log_has_each_line_once_across_removals_and_restarts(api, nodes, tail):
    """All lines of a task have the same time, so that times alone cannot tell them apart."""
    ident, node = await create(api), nodes.two
    task = await node.start("shop_web", service_id=ident)
    expected = ["a", "b"]
    for text in expected:
        node.write(task, 5, text)
    expected = expected[max(2 - tail, 0) :]

    async def write(task, seconds, text):
        node.write(task, seconds, text)
        expected.append(text)
        await eventually(lambda: text in log.texts)

    async with following(api, f"service=shop_web&tail={tail}") as log:
        await eventually(lambda: node.engine.count("GET .*/logs") > 2)
        await write(task, 5, "c")
        node.write(task, 6, "last words")
        await node.remove(task)
        await eventually(lambda: "last words" in log.texts)
        expected.append("last words")
        task = await node.start("shop_web", service_id=ident)
        await write(task, 7, "successor")
        nodes.stop_daemon(node)
        node.write(task, 7, "while away")
        expected.append("while away")
        await eventually(lambda: log.notices)
        await nodes.start_daemon(node)
        await write(task, 8, "back")
        await node.remove(task)
        await ask(api, "DELETE", "/services/shop_web")
        await eventually(lambda: log.has_ended)
    assert log.texts == expected


@pytest.fixture
def running_clock():
    return trio.testing.MockClock(rate=1)


async def test_a_slow_client_gets_the_last_lines_after_until_has_passed(
    api, backend, nodes, monkeypatch, running_clock
):
    monkeypatch.setattr(cluster_log, "_UNTIL_GRACE", 0)
    task = await nodes.two.start("shop_web", service_id=await create(api))
    nodes.two.write(task, 1, "earlier")
    backend._time = START * SECOND
    send = Exchange.send

    async def send_slowly(exchange, data):
        if Log(data).texts == ["earlier"]:
            nodes.two.write(task, 2, "new")
        elif Log(data).texts == ["new"]:
            backend._time += 30 * SECOND
            running_clock.jump(30)
        await send(exchange, data)

    monkeypatch.setattr(Exchange, "send", send_slowly)
    log = await read(api, f"service=shop_web&follow=1&until={START + 29}")
    assert log.texts == ["earlier", "new"]


async def test_each_node_allows_its_log_stream_to_stall_for_a_slow_reader(api, web):
    with mock.patch.object(PlainStream, "allow_stalls") as allow_stalls:
        await read(api, "service=web")
    assert allow_stalls.call_count == 2


@pytest.mark.parametrize(
    ("text", "count"),
    [("ERROR:%20no", 1), ("31m", 0), ("%1B%5B31m", 1), ("a%20b", 1), ("10%25", 0), ("done", 1)],
)
async def test_a_search_matches_the_text_that_is_shown(api, nodes, text, count):
    await nodes.one.run_and_remove("web", (1, "\x1b[31mERROR\x1b[0m: no"), (2, "10%\rdone"))
    await nodes.one.run_and_remove("web", (3, "a\x07b"))
    assert len((await read(api, f"service=web&grep={text}")).texts) == count


async def test_a_search_finds_a_tab_as_the_spaces_that_it_looks_like(api, nodes):
    await nodes.one.run_and_remove("web", (1, "INFO\tstarted"), (2, "INFO started"))
    assert (await read(api, "service=web&grep=INFO%20%20%20started")).texts == ["INFO\tstarted"]


@pytest.mark.parametrize("buffer", [200, 1_000_000])
async def test_a_tail_counts_whole_lines_and_marks_one_that_is_cut(api, nodes, monkeypatch, buffer):
    monkeypatch.setattr(task_log, "TAIL_BUFFER", buffer)
    task, piece = await nodes.one.start(), b"x" * 16_384
    for line in ((1, "first"), *[(2, piece)] * 9, (2, "end"), *[(3, piece)] * 3, (3, "end")):
        nodes.one.write(task, *line)
    whole, rest = "x" * 3 * 16_384 + "end", "[cut] … " + "x" * 16_384 + "end"
    for _ in ("in the engine", "in the archive"):
        assert (await read(api, "service=web&tail=1")).texts == [whole]
        assert (await read(api, "service=web&tail=2")).texts == [rest, whole]
        assert (await read(api, "service=web&tail=9")).texts[0] == "first"
        if nodes.one.has_container(task):
            await nodes.one.remove(task)


@pytest.mark.parametrize("damage", ["\0" * 300, '{"log":"half a li'])
async def test_a_damaged_log_says_that_lines_are_missing(api, nodes, damage):
    task = await nodes.one.start()
    nodes.one.write(task, 5, "before")
    file = trio.Path(nodes.one.engine.of(task.task_id)["LogPath"])
    line = '{"log":"before\\n","stream":"stdout","time":"2026-01-01T00:00:05.5Z"}\n'
    await file.write_text(line + damage)
    assert (await read(api, "service=web")).notices == []
    await file.write_text(line + damage + line)
    for _ in ("in the engine", "in the archive"):
        (notice,) = (await read(api, "service=web")).notices
        assert "from 2026-01-01T00:00:05Z on are missing" in notice
        if nodes.one.has_container(task):
            await nodes.one.remove(task)


@pytest.mark.parametrize("sent", ["abbbb", "ad"], ids=["repeats", "skips"])
async def test_a_followed_log_has_each_line_once_across_a_rotation(api, nodes, sent):
    engine, task = nodes.one.engine, await nodes.one.start(service_id=await create(api))
    container = engine.of(task.task_id)
    file, lines = Path(container["LogPath"]), engine.lines
    await trio.Path(file).write_text('{"time":"2026-01-01T00:00:05Z"}\n')
    nodes.one.write(task, 5, "a")
    handle = engine._handle

    def rotate_while_followed(method, path, query, body):
        if query.get("follow") != "1" or len(lines[container["Id"]]) > 1:
            return handle(method, path, query, body)
        file.write_text('{"time":"2026-01-01T00:00:06Z"}\n')
        lines[container["Id"]] = [(at(5), 1, f"{text}\n".encode()) for text in sent]
        response = handle(method, path, query, body)
        lines[container["Id"]] = [(at(5), 1, f"{text}\n".encode()) for text in "abbcd"]
        return response

    with mock.patch.object(engine, "_handle", rotate_while_followed):
        async with following(api, "service=shop_web") as log:
            await eventually(lambda: len(log.texts) > 1)
    assert (log.texts, log.notices) == (list("abbcd"), [])


@pytest.mark.parametrize(("driver", "since"), [("local", 0), ("json-file", START + 6)])
async def test_docker_20_is_not_asked_to_seek_in_compressed_files(api, nodes, driver, since):
    engine, task = nodes.one.engine, await nodes.one.start(log_driver=Driver(name=driver))
    for line in ((5, "old"), (7, "new")):
        nodes.one.write(task, *line)
    with (
        mock.patch.object(EngineHttpClient, "api_version", "1.41"),
        mock.patch.object(engine, "_handle", wraps=engine._handle) as handle,
    ):
        assert (await read(api, f"service=web&since={START + 6}")).texts == ["new"]
    queries = [call.args[2] for call in handle.call_args_list if call.args[1].endswith("/logs")]
    assert queries[0]["since"] == str(since)
