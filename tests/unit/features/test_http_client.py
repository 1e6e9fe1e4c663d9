"""Redirects, proxies and timeouts of the client for outside servers, all on loopback."""

import os
import ssl
from functools import partial

import pytest
import trio
import trustme
from swarmlet.features import http_client
from swarmlet.rpc.channel import ConnectionLost

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@pytest.fixture(autouse=True)
def _no_proxy_variables(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


async def serve(nursery, *responses, tunnel=None):
    """A server's address and its requests. The last response repeats; None is silence."""
    requests = []

    async def handle(stream):
        if tunnel:
            requests.append(await stream.receive_some())
            await stream.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            stream = trio.SSLStream(stream, tunnel, server_side=True, https_compatible=True)
        requests.append(await stream.receive_some())
        if (response := responses[min(len(requests), len(responses)) - 1]) is None:
            await trio.sleep_forever()
        await stream.send_all(response)

    [listener] = await nursery.start(partial(trio.serve_tcp, handle, 0, host="127.0.0.1"))
    return f"127.0.0.1:{listener.socket.getsockname()[1]}", requests


async def get(url, *, public=True):
    login = {"Authorization": "Bearer t"}
    async with http_client.request("GET", url, peer="it", headers=login, public=public) as response:
        await response.read_body(100)
    return response.status, response.body


def redirect(location):
    return f"HTTP/1.1 307 \r\nLocation: {location}\r\n\r\n".encode()


async def test_a_redirect_is_followed_without_the_token(nursery):
    server, requests = await serve(nursery, redirect("/a b?c=%2F"), OK)
    assert await get(f"http://{server}/") == (200, b"ok")
    assert requests[1].startswith(b"GET /a%20b?c=%2F ")
    assert [b"Bearer t" in request for request in requests] == [True, False]


@pytest.mark.parametrize(
    ("location", "error"),
    [("/", "more than 10 times"), ("file:///x", "not HTTP"), ("http://[", "no valid host")],
)
async def test_a_bad_redirect_is_an_error(nursery, location, error):
    server, _ = await serve(nursery, redirect(location))
    with pytest.raises(ConnectionLost, match=error):
        await get(f"http://{server}/")


async def test_only_public_requests_use_the_proxy_and_only_outside_no_proxy(nursery, monkeypatch):
    (server, direct), (proxy, proxied) = await serve(nursery, OK), await serve(nursery, OK)
    monkeypatch.setenv("HTTP_PROXY", proxy)
    await get(f"http://{server}/1")
    await get(f"http://{server}/2", public=False)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    await get(f"http://{server}/3")
    assert [request.split()[1] for request in proxied] == [f"http://{server}/1".encode()]
    assert [request.split()[1] for request in direct] == [b"/2", b"/3"]


async def test_https_goes_through_a_tunnel_and_only_the_proxy_gets_its_login(nursery, monkeypatch):
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("localhost").configure_cert(tls)
    trusting = ssl.create_default_context(cadata=ca.cert_pem.bytes().decode())
    monkeypatch.setattr(http_client, "_tls_context", lambda: trusting)
    proxy, requests = await serve(nursery, OK, tunnel=tls)
    monkeypatch.setenv("HTTPS_PROXY", f"http://me:p%40ss@{proxy}")
    assert await get("https://localhost/v2/") == (200, b"ok")
    assert [request.split()[1] for request in requests] == [b"localhost:443", b"/v2/"]
    assert [b"Basic bWU6cEBzcw==" in request for request in requests] == [True, False]


async def test_a_proxy_that_refuses_is_named_with_its_status(nursery, monkeypatch):
    proxy, _ = await serve(nursery, b"HTTP/1.1 407 \r\n\r\n")
    monkeypatch.setenv("HTTPS_PROXY", f"http://{proxy}")
    with pytest.raises(ConnectionLost, match=r"the proxy refuses .* HTTP 407"):
        await get("https://localhost/")


async def test_a_silent_server_times_out(nursery, autojump_clock):
    server, _ = await serve(nursery, None)
    with pytest.raises(ConnectionLost, match="timed out"):
        await get(f"http://{server}/")
