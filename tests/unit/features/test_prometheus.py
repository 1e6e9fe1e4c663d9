"""A Prometheus query returns one finite number, or fails with a reason."""

import json
from contextlib import suppress
from functools import partial

import pytest
import trio
from swarmlet.features import prometheus
from swarmlet.model.prometheus import PrometheusServer, QueryFailed, parse_server

HEAD = b"HTTP/1.1 200 OK\r\n\r\n"


def answer(kind, result):
    return HEAD + json.dumps({"data": {"resultType": kind, "result": result}}).encode()


def vector(*values):
    return answer("vector", [{"metric": {}, "value": [1.5, value]} for value in values])


async def serve(nursery, response):
    async def handle(stream):
        with suppress(trio.BrokenResourceError):
            await stream.receive_some()
            if response is None:
                await trio.sleep_forever()
            await stream.send_all(response)

    [listener] = await nursery.start(partial(trio.serve_tcp, handle, 0, host="127.0.0.1"))
    return PrometheusServer(*listener.socket.getsockname())


@pytest.mark.parametrize("response", [vector("2.5"), answer("scalar", [1, "25e-01"])])
async def test_a_scalar_or_one_series_is_a_number(nursery, response):
    assert await prometheus.query(await serve(nursery, response), "up") == 2.5


WRONG = {
    "no series": vector(),
    "2 series": vector("1", "2"),
    "NaN": vector("NaN"),
    "infinity": vector("+Inf"),
    "cannot be read": vector("many"),
    "single number": answer("matrix", []),
    "refuses the query: parse  error": HEAD + b'{"error": "parse\\u001b error"}',
    "incomplete; Prometheus warns: store down": HEAD
    + b'{"warnings": ["PromQL info: a hint", "store down"]}',
    "HTTP 404": b"HTTP/1.1 404 Not Found\r\n\r\n<html>",
    "no complete HTTP answer": b"",
    "larger than": HEAD + b" " * (prometheus.MAX_ANSWER + 1),
}


@pytest.mark.parametrize("reason", WRONG)
async def test_an_unusable_prometheus_response_fails_with_its_reason(nursery, reason):
    with pytest.raises(QueryFailed, match=reason):
        await prometheus.query(await serve(nursery, WRONG[reason]), "up")


async def test_a_query_to_a_hanging_server_times_out(nursery, autojump_clock):
    with pytest.raises(QueryFailed, match="did not answer within 5 s"):
        await prometheus.query(await serve(nursery, None), "up")


async def test_a_range_query_drops_values_that_are_not_finite(nursery):
    values = [[10, "1"], [20, "NaN"], [30, "+Inf"]]
    server = await serve(nursery, answer("matrix", [{"values": values}]))
    assert await prometheus.query_range(server, "up", start=10, end=30, step=10) == {10: 1}


def test_a_url_has_a_default_port_and_a_prefix():
    assert parse_server("https://[::1]/prom/") == ("::1", 443, "/prom", True)


@pytest.mark.parametrize(
    "url", ["", "p:9090", "ftp://p", "http://", "http://p:x", "http://p/a b", "http://a:b@p"]
)
def test_malformed_prometheus_urls_are_refused(url):
    with pytest.raises(ValueError, match="URL"):
        parse_server(url)
