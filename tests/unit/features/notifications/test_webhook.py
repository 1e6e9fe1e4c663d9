"""Requests to receivers on loopback that answer badly, and the URLs of receivers."""

import ssl
from contextlib import suppress
from functools import partial

import pytest
import trio
import trustme
from swarmlet.features import http_client
from swarmlet.features.notifications import sender
from swarmlet.features.notifications.forms import ReceiverRequest
from swarmlet.model.notifications.receiver_urls import parse_receiver_url

REQUEST = ReceiverRequest("POST", body=b"hello")


async def serve(nursery, response, *, then=b"", tls=None):
    """A receiver that sends ``response``, and ``then`` without end; its port and its requests."""
    requests = []

    async def handle(stream):
        stream = (
            trio.SSLStream(stream, tls, server_side=True, https_compatible=True) if tls else stream
        )
        with suppress(trio.BrokenResourceError):
            requests.append(await stream.receive_some())
            await stream.send_all(response)
            while then:
                await stream.send_all(then)
            if response.endswith(b"\r\n\r\n") or not response:
                await trio.sleep_forever()

    [listener] = await nursery.start(partial(trio.serve_tcp, handle, 0, host="127.0.0.1"))
    return listener.socket.getsockname()[1], requests


@pytest.mark.parametrize(
    ("response", "ok", "answer", "retry_after"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\nok", True, "HTTP 200: ok", 0),
        (b"HTTP/1.1 204 \r\n\r\n", True, "HTTP 204", 0),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\ncut", True, "HTTP 200: cut", 0),
        (b"HTTP/1.1 429 \r\nRetry-After: 30\r\n\r\nslow", False, "HTTP 429: slow", 30),
        (b"HTTP/1.1 503 \r\nRetry-After: Friday\r\n\r\n\x1bx", False, "HTTP 503: x", 0),
        (b"HTTP/1.1 404 \r\n\r\nno /s3cret?k=t0ken", False, "HTTP 404: no /[hidden]?k=[hidden]", 0),
        (b"HTTP/1.1 307 \r\nLocation: /other\r\n\r\n.", False, "HTTP 307: a redirect is not", 0),
        (b"SSH-2.0\r\n\r\n.", False, "the receiver sends no complete HTTP answer", 0),
    ],
)
async def test_the_status_decides_and_the_answer_has_no_secret(
    nursery, response, ok, answer, retry_after
):
    port, requests = await serve(nursery, response)
    result = await sender.send_request(f"http://127.0.0.1:{port}/s3cret?k=t0ken", REQUEST)
    assert (result.ok, result.answer[: len(answer)], result.retry_after) == (
        ok,
        answer,
        retry_after,
    )
    assert result.status == (int(response.split()[1]) if response.startswith(b"HTTP") else 0)
    [request] = requests
    assert request.startswith(b"POST /s3cret?k=t0ken HTTP/1.1\r\n")
    assert request.endswith(b"\r\n\r\nhello")


@pytest.mark.parametrize(("body", "ok"), [(b"OK", True), (b"OK (not found)", False)])
async def test_a_heartbeat_fails_if_its_monitor_knows_no_such_check(nursery, body, ok):
    port, _ = await serve(nursery, b"HTTP/1.1 200 OK\r\n\r\n" + body)
    result = await sender.send_request(f"http://127.0.0.1:{port}/", ReceiverRequest("GET"))
    assert result.ok is ok


@pytest.mark.parametrize("then", [b"x" * 1000, b""], ids=["endless", "silent"])
async def test_a_body_that_never_ends_does_not_undo_a_success(nursery, monkeypatch, then):
    monkeypatch.setattr(sender, "BODY_TIMEOUT", 0.05)
    port, _ = await serve(nursery, b"HTTP/1.1 200 OK\r\n\r\n", then=then)
    result = await sender.send_request(f"http://127.0.0.1:{port}/", REQUEST)
    assert result.ok
    assert len(result.answer) < 220


async def test_a_silent_receiver_times_out(nursery, autojump_clock):
    port, _ = await serve(nursery, b"")
    result = await sender.send_request(f"http://127.0.0.1:{port}/", REQUEST)
    assert (result.ok, result.answer) == (False, "the receiver did not answer within 20 s")


async def test_https_needs_a_certificate_of_a_trusted_ca(nursery, monkeypatch):
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1").configure_cert(tls)
    port, requests = await serve(nursery, b"HTTP/1.1 204 \r\n\r\n", tls=tls)
    url = f"https://:tk_1@127.0.0.1:{port}/topic"
    refused = await sender.send_request(url, REQUEST)
    assert (refused.ok, requests) == (False, [])
    assert "certificate verify failed" in refused.answer
    trusting = ssl.create_default_context(cadata=ca.cert_pem.bytes().decode())
    monkeypatch.setattr(http_client, "_tls_context", lambda: trusting)
    assert (await sender.send_request(url, REQUEST)).ok
    assert b"\r\nAuthorization: Bearer tk_1\r\n" in requests[0]


@pytest.mark.parametrize(
    ("text", "form", "shown", "target"),
    [
        ("https://hooks.slack.com/services/T/B/x", "slack", "hooks.slack.com", "/services/T/B/x"),
        (
            "https://discord.com/api/webhooks/1/x?a=1",
            "slack",
            "discord.com",
            "/api/webhooks/1/x/slack?a=1",
        ),
        (
            "https://discord.com/api/webhooks/1/x/slack",
            "slack",
            "discord.com",
            "/api/webhooks/1/x/slack",
        ),
        ("https://me:pw@ntfy.sh/topic", "ntfy", "ntfy.sh", "/topic"),
        ("https://ntfy.sh.example.com:8443/x", "", "ntfy.sh.example.com:8443", "/x"),
        ("https://s3cret.example.com", "", "….example.com", "/"),
    ],
)
def test_a_url_is_shown_without_its_secret_and_selects_a_known_form(text, form, shown, target):
    url = parse_receiver_url(text)
    assert (url.certain_form, url.shown, url.target) == (form, f"https://{shown}/…", target)


def test_a_login_in_the_url_is_basic_authentication():
    assert parse_receiver_url("https://me:p%40ss@a.test/").authorization == "Basic bWU6cEBzcw=="


@pytest.mark.parametrize(
    "text",
    [
        *("s3cret", "ftp://a/s3cret", "https:///s3cret", "https://a:s3cret/", "https://[s3cret/"),
        *("https://a/s3cret\r\nX: 1", "https://a/s3cret#1", "https://:s3cret%0d%0aX@a/", ""),
        *("https://a..b/s3cret", "https://a:0/s3cret", "https://a/s3cret" + "x" * 2048),
    ],
)
def test_a_malformed_url_is_refused_without_being_repeated(text):
    with pytest.raises(ValueError, match="URL") as error:
        parse_receiver_url(text)
    assert "s3cret" not in str(error.value)
