"""Redirects, proxies and timeouts of the client for outside servers, all on loopback."""

import base64
import os
import ssl
from functools import partial

import pytest
import trio
import trustme
from swarmlet.features import http_client
from swarmlet.features.images import remote
from swarmlet.model.images.store import ImageReference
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
    login = {"Authorization": "Bearer t", "x-amz-security-token": "Bearer t"}
    async with http_client.request("GET", url, peer="it", headers=login, public=public) as response:
        await response.read_body(100)
    return response.status, response.body


def redirect(location):
    return f"HTTP/1.1 307 \r\nLocation: {location}\r\n\r\n".encode()


async def test_credentials_follow_a_redirect_only_on_the_same_server(nursery):
    other, elsewhere = await serve(nursery, OK)
    server, requests = await serve(nursery, redirect("/a b?c=%2F"), redirect(f"http://{other}/"))
    assert await get(f"http://{server}/") == (200, b"ok")
    assert requests[1].startswith(b"GET /a%20b?c=%2F ")
    assert [b"Bearer t" in request for request in requests + elsewhere] == [True, True, False]


async def test_a_body_does_not_follow_a_redirect_to_another_server(nursery):
    other, elsewhere = await serve(nursery, OK)
    server, _ = await serve(nursery, redirect(f"http://{other}/"))
    with pytest.raises(ConnectionLost, match="another server"):
        async with http_client.request(
            "POST", f"http://{server}/", peer="it", body=b"refresh_token=t", public=True
        ):
            pass
    assert elsewhere == []


async def test_a_registry_behind_a_redirect_gets_its_own_token_and_never_the_login(nursery):
    tokens, at_tokens = await serve(nursery, b'HTTP/1.1 200 OK\r\n\r\n{"token": "anonymous"}')
    challenge = f'Bearer realm="http://{tokens}/",scope="repository:moved:pull"'
    refusal = f"HTTP/1.1 401 \r\nWWW-Authenticate: {challenge}\r\n\r\n".encode()
    target, at_target = await serve(nursery, refusal, OK)
    named, at_named = await serve(nursery, redirect(f"http://{target}/v2/moved/manifests/1"))
    login = base64.urlsafe_b64encode(b'{"username": "me", "password": "secret"}').decode()
    repository = remote.RemoteRepository(
        remote.RegistryAddress(f"http://{named}"), ImageReference.parse(f"{named}/db:1"), login
    )
    async with repository.open("manifests/1") as response:
        assert response.status == 200
    assert b"Authorization: Bearer anonymous" in at_target[1]
    assert b"scope=repository%3Amoved%3Apull" in at_tokens[0]
    assert not any(b"Authorization" in request for request in at_tokens + at_named)


async def test_a_token_is_fetched_if_any_challenge_asks_for_one_in_any_case(nursery):
    tokens, _ = await serve(nursery, b'HTTP/1.1 200 OK\r\n\r\n{"token": "anonymous"}')
    challenges = ('Basic realm="all"', f'bearer Realm="http://{tokens}/"')
    lines = "".join(f"WWW-Authenticate: {challenge}\r\n" for challenge in challenges)
    server, requests = await serve(nursery, f"HTTP/1.1 401 \r\n{lines}\r\n".encode(), OK)
    await open_manifest(remote.RegistryAddress(f"http://{server}"))
    assert b"Authorization: Bearer anonymous" in requests[1]


async def test_a_registry_that_only_the_engines_proxy_reaches_is_read_through_it(nursery):
    blocked, _ = await serve(nursery, b"no HTTP\r\n\r\n")
    proxy, proxied = await serve(nursery, OK)
    info = {"RegistryConfig": {"IndexConfigs": {blocked: {"Secure": False}}}, "HttpProxy": proxy}
    await remote.first_answer(await remote.find_endpoints(blocked, info), open_manifest)
    assert proxied[0].startswith(f"GET http://{blocked}/v2/".encode())
    for unusable in ({"NoProxy": "127.0.0.1"}, {"HttpProxy": f"http://xxxxx:xxxxx@{proxy}"}):
        endpoints = await remote.find_endpoints(blocked, info | unusable)
        assert not any(endpoint.proxies for endpoint in endpoints)


async def open_manifest(endpoint):
    repository = remote.RemoteRepository(endpoint, ImageReference.parse("registry.test/db:1"), "")
    async with repository.open("manifests/1") as response:
        assert response.status == 200


def test_a_private_ca_is_not_held_to_the_strict_rules_of_newer_pythons(monkeypatch, tmp_path):
    def as_in_python_3_13():
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    monkeypatch.setattr(remote, "CERTIFICATE_FOLDERS", (tmp_path,))
    (tmp_path / "registry").mkdir()
    trustme.CA().cert_pem.write_to_path(tmp_path / "registry" / "ca.crt")
    for context in (
        http_client._tls_context.__wrapped__(),
        remote._tls_context("registry", is_insecure=False),
    ):
        assert not context.verify_flags & ssl.VERIFY_X509_STRICT
        assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)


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
