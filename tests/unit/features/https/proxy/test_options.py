"""What a real HAProxy does with the options of a route that change or limit requests."""

import gzip
import json
import ssl

import pytest
import trio
from swarmlet.features.https.proxy.core import config
from swarmlet.model.https.headers import header_label
from swarmlet.model.https.older_options import readable_by_all_nodes

from tests.needs import needs
from tests.unit.features.https.proxy.rig import CA
from tests.unit.features.https.proxy.test_requests import values

pytestmark = needs("root", "haproxy")

OTHER_CLIENT = "127.0.0.9"


async def test_headers_are_set_literally_also_in_the_proxys_own_answers(rig):
    text = "a, b=\"c\" 'd' #e $HOME \\ %[src] 100% if { x }"
    route = rig.route(
        "a.test",
        plain=False,
        hsts="true",
        allow="127.0.0.1",
        request_headers=f"X-In: {text},-Cookie",
        response_headers=f"-Server,X-Out: {text}",
    )
    await rig.add_service("web", route)
    await rig.certify("a.test")
    await rig.settle()
    headers = [("x-in", "own"), ("cookie", "a=1"), ("answer-server", "nginx")]
    reply = await rig.get("a.test", tls=True, headers=headers)
    assert (values(reply, "x-in"), values(reply, "cookie")) == ([text], [])
    assert "server" not in reply.headers
    for answer in (reply, await rig.get("a.test", tls=True, source=OTHER_CLIENT)):
        assert answer.headers["x-out"] == text
        assert answer.headers["strict-transport-security"] == "max-age=31536000"


async def test_text_is_compressed_but_not_a_stream_of_events(rig):
    await rig.add_service("web", rig.route("a.test", compress="true"))
    await rig.settle()
    for kind, unpack in (
        ("text/html; charset=utf-8", gzip.decompress),
        ("text/event-stream", bytes),
    ):
        headers = [("accept-encoding", "gzip"), ("answer-content-type", kind)]
        assert json.loads(unpack((await rig.get("a.test", headers=headers)).body))["by"] == "web.1"


async def test_tasks_that_speak_https_are_reached_with_any_certificate(rig):
    rig.tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    CA.issue_cert("other.test").configure_cert(rig.tls)
    await rig.add_service("web", rig.route("a.test", protocol="https"))
    await rig.settle()
    assert await rig.served_by("a.test") == "web.1"


async def test_a_sticky_cookie_pins_a_client_to_its_task_until_the_task_stops_serving(rig):
    await rig.add_service("web", rig.route("a.test", sticky_cookie="true"))
    await rig.settle()
    await rig.add_task("web.2")
    await rig.settle()
    replies = [await rig.get("a.test") for _ in range(4)]
    cookies = {r.seen["by"]: [("cookie", r.headers["set-cookie"].split(";")[0])] for r in replies}
    rig.start_daemon()
    await rig.settle()
    for task in ("web.1", "web.2"):
        assert {await rig.served_by("a.test", headers=cookies[task]) for _ in range(4)} == {task}
    rig.set_task("web.2", serving=False)
    await rig.settle()
    assert await rig.served_by("a.test", headers=cookies["web.2"]) == "web.1"


async def test_body_above_the_limit_or_without_a_length_is_refused(rig):
    await rig.add_service("web", rig.route("a.test", max_body="1k", http2="true"))
    await rig.certify("a.test")
    await rig.settle()
    for size, result in ((1024, "web.1"), (1025, 413)):
        assert await rig.served_by("a.test", method="POST", body=bytes(size)) == result
    async with rig.tunnel("a.test") as client:
        assert await client.echoes()
    streamed = ("-X", "GET", "-T", "-")
    for how, result in (
        (("--http1.1", "-H", "Upgrade: x", *streamed), b"1.1 411"),
        (streamed, b"2 411"),
        (("--data-binary", "@-"), b"2 413"),
        ((), b"2 200"),
    ):
        command = rig.curl(
            "a.test", "/", *how, "-o", "/dev/null", "-w", "%{http_version} %{http_code}"
        )
        run = await trio.run_process(command, stdin=bytes(2000), capture_stdout=True, check=False)
        # Over HTTP/2, an older HAProxy may cancel the stream of a request that it refuses.
        assert run.stdout == result or (run.returncode == 92 and result.startswith(b"2 4"))
    assert len(rig.received) == 3


async def test_rate_is_limited_for_each_client_and_route(rig):
    await rig.add_service("web", *(rig.route(h, rate_limit="3/h") for h in ("a.test", "b.test")))
    await rig.settle()
    assert [await rig.served_by("a.test") for _ in range(4)] == ["web.1"] * 3 + [429]
    assert (await rig.get("a.test")).headers["retry-after"] == "3600"
    assert (
        await rig.served_by("a.test", source=OTHER_CLIENT)
        == await rig.served_by("b.test")
        == "web.1"
    )


async def test_maintenance_page_is_answered_as_written_without_any_task_and_is_no_error(rig):
    page = "<h1>Gleich zurück</h1>\n%[src] $HOME"
    rig.set_service("web", rig.route("a.test", maintenance=page), stopped=True)
    await rig.settle()
    reply = await rig.get("a.test")
    assert (reply.status, reply.body.decode()) == (503, page + "\n")
    assert reply.headers["content-type"] == "text/html; charset=utf-8"
    await rig.controller.requests.read()
    (counts,) = rig.controller.requests.meter.totals.values()
    assert (counts.finished, counts.errors) == (1, 0)


async def test_a_compressed_response_truncated_by_its_task_is_an_error_for_the_client(rig):
    await rig.add_service("web", rig.route("a.test", compress="true"))
    await rig.certify("a.test")
    await rig.settle()
    rig.cut.set()
    command = rig.curl("a.test", "/cut", "-H", "accept-encoding: gzip", "-o", "/dev/null")
    assert (await trio.run_process(command, check=False)).returncode != 0
    assert rig.received == ["web.1"]


async def test_size_of_0_is_no_limit_as_in_other_proxies(rig):
    await rig.add_service("web", rig.route("a.test", max_body="0"))
    await rig.settle()
    assert await rig.served_by("a.test", method="POST", body=b"x") == "web.1"


@pytest.mark.parametrize("page", ["系统维护中\n1<2", "Write to <ops@example.com>"])
async def test_header_values_and_plain_text_pages_keep_their_non_ascii_characters(rig, page):
    text = 'noindex, max-snippet: 20,X-B: "维护中"  für\t100% $1 🙂'
    label = header_label([("X-A", text)])
    routes = (
        rig.route("a.test", request_headers=label, response_headers=label),
        rig.route("b.test", maintenance=page),
    )
    await rig.add_service("web", *map(readable_by_all_nodes, routes))
    await rig.settle()
    reply = await rig.get("a.test")
    assert (values(reply, "x-a"), reply.headers["x-a"]) == ([text], text)
    reply = await rig.get("b.test")
    assert reply.body.decode() == page + "\n"
    assert reply.headers["content-type"] == "text/plain; charset=utf-8"


async def test_hsts_replaces_only_a_weaker_header_of_the_application(rig):
    await rig.add_service("web", rig.route("a.test", plain=False, hsts="true"))
    await rig.certify("a.test")
    await rig.settle()
    name = "strict-transport-security"
    stronger = (
        "max-age=31536000; preload",
        'preload; Max-Age="63072000"',
        "max-age=15552000; includeSubDomains",
    )
    for own in (*stronger, "max-age=31535999", "max-age=0; includeSubDomains", "nonsense"):
        reply = await rig.get("a.test", tls=True, headers=[(f"answer-{name}", own)])
        assert reply.headers[name] == (own if own in stronger else "max-age=31536000")


async def test_listed_paths_are_redirected_only_for_clients_on_the_allow_list(rig):
    paths = "/.well-known/carddav=/remote.php/dav/,/=/app,/app=/app/,/ü=https://b.test/ö?a=%20$b#c"
    await rig.add_service("web", rig.route("a.test", redirect_paths=paths, allow="127.0.0.1"))
    await rig.settle()
    for method, target, status, location in (
        ("GET", "/.well-known/carddav", 301, "/remote.php/dav/"),
        ("PROPFIND", "/.well-known/carddav/?a=%20", 308, "/remote.php/dav/?a=%20"),
        ("GET", "/", 301, "/app"),
        ("GET", "/app", 301, "/app/"),
        ("GET", "/%c3%bc?x", 301, "https://b.test/%C3%B6?a=%20$b#c"),
        ("GET", "/app/", 200, None),
        ("GET", "/.well-known/carddav/x", 200, None),
    ):
        reply = await rig.get("a.test", target, method=method)
        assert (reply.status, reply.headers.get("location")) == (status, location)
    assert await rig.served_by("a.test", "/app", source=OTHER_CLIENT) == 403


async def test_error_page_replaces_the_proxys_own_errors_but_not_the_applications(rig, monkeypatch):
    preamble = config._preamble
    monkeypatch.setattr(config, "_preamble", lambda host: preamble(host) + "  timeout server 2s\n")
    page = "<h1>出错了</h1>\n100% %[src] $HOME"
    await rig.add_service(
        "web",
        rig.route("a.test", error_page=page),
        rig.route("login.test", error_page=page, login="gone/"),
    )
    rig.set_service("off", rig.route("b.test", error_page=page), rig.route("c.test"), stopped=True)
    await rig.settle()
    for host, target, status in (
        ("a.test", "/crash", 502),
        ("a.test", "/hang", 504),
        ("b.test", "/", 503),
        ("login.test", "/", 503),
    ):
        reply = await rig.get(host, target)
        assert (reply.status, reply.body.decode()) == (status, page + "\n")
        assert reply.headers["content-type"] == "text/html; charset=utf-8"
        assert reply.headers["cache-control"] == "no-store"
    for host in ("a.test", "c.test"):
        reply = await rig.get(host, headers=[("status", "503")])
        assert (reply.status, page in reply.body.decode()) == (503, False)
