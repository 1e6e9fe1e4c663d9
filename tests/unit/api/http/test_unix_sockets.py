"""Requests on real unix sockets."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from swarmlet.api.http.exchange import RequestTooLarge
from swarmlet.api.http.http1 import HttpServer
from swarmlet.api.http.transports import listening

from tests.unit.api.http.test_http1 import POST, echo, replies
from tests.waiting import eventually

GET = b"GET /b HTTP/1.1\r\nHost: x\r\n\r\n"
CHUNKED = b"POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n"


@asynccontextmanager
async def client_of(server, directory):
    with listening(directory / "s") as listener:
        async with trio.open_nursery() as nursery:
            await nursery.start(server.serve, listener)
            async with await trio.open_unix_socket(directory / "s") as client:
                yield client
            nursery.cancel_scope.cancel()


async def talk(handler, directory, *pieces):
    """Send the pieces one by one, half-close, and return all bytes of the responses."""
    async with client_of(HttpServer(handler), directory) as client:
        for piece in pieces:
            await client.send_all(piece)
            await trio.testing.wait_all_tasks_blocked()
        await client.send_eof()
        return b"".join([data async for data in client])


@pytest.mark.parametrize("cuts", [(), (10,), (-5,), (-5, -2)])
async def test_requests_with_and_without_chunks_share_a_connection(tmp_path, cuts):
    pieces = [POST[a:b] for a, b in zip((0, *cuts), (*cuts, None), strict=True)]
    pieces[-1] += CHUNKED + GET + POST
    data = await talk(echo, tmp_path, *pieces)
    bodies = [body for _, body in replies(data, [b"POST", b"POST", b"GET", b"POST"])]
    assert bodies == [b"POST /a hello", b"POST /c x", b"GET /b ", b"POST /a hello"]


@pytest.mark.parametrize("arrives_late", [False, True])
async def test_an_unread_body_is_not_taken_for_a_request(tmp_path, arrives_late):
    async def ignore_body(exchange):
        await exchange.respond(200, [], exchange.request.target)

    head = b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(GET)
    pieces = [head, GET + POST] if arrives_late else [head + GET + POST]
    data = await talk(ignore_body, tmp_path, *pieces)
    assert replies(data, [b"POST", b"POST"]) == [(200, b"/a"), (200, b"/a")]


async def test_a_body_that_was_read_is_not_delivered_again(tmp_path):
    async def stream(exchange):
        body = await exchange.read_body(limit=10, seconds=5)
        await exchange.start(200, [])
        await exchange.send(body + await exchange.receive_body())
        await exchange.end()

    data = await talk(stream, tmp_path, POST + POST)
    assert replies(data, [b"POST", b"POST"]) == [(200, b"hello")] * 2


async def test_a_buffered_body_over_the_limit_is_refused(tmp_path):
    async def limited(exchange):
        with pytest.raises(RequestTooLarge):
            await exchange.read_body(limit=4, seconds=5)
        await exchange.respond(413, [])

    assert replies(await talk(limited, tmp_path, POST), [b"POST"]) == [(413, b"")]


async def test_a_response_larger_than_the_socket_buffer_arrives_whole(tmp_path):
    body = bytes(range(256)) * 8192

    async def large(exchange):
        await exchange.respond(200, [], body)

    assert replies(await talk(large, tmp_path, GET), [b"GET"]) == [(200, body)]


async def test_a_second_response_to_one_request_is_not_sent(tmp_path):
    async def twice(exchange):
        await exchange.respond(200, [])
        await exchange.respond(201, [])

    assert replies(await talk(twice, tmp_path, GET), [b"GET"]) == [(200, b"")]


async def test_a_client_that_leaves_before_the_response_counts_as_gone(tmp_path):
    has_left = trio.Event()

    async def late(exchange):
        await has_left.wait()
        await exchange.respond(200, [])

    server = HttpServer(late)
    async with client_of(server, tmp_path) as client:
        await client.send_all(GET)
        await client.aclose()
        has_left.set()
        await eventually(lambda: server.statistics.clients_gone == 1)
