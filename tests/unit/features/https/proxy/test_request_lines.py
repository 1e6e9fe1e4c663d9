"""The lines that a real HAProxy gives to the logs of requests."""

import re
import time

from swarmlet.features.https.proxy import haproxy, request_reader

from tests.needs import needs
from tests.waiting import eventually

pytestmark = needs("root", "haproxy")


async def texts(rig, count):
    await eventually(lambda: len(rig.lines) >= count)
    return sorted(re.sub(r" \d+B \d+ms", "", text) for _, _, text in rig.lines)


async def test_the_proxys_own_errors_are_always_logged_and_other_requests_by_option(rig):
    await rig.add_service(
        "web",
        rig.route("a.test", log="true"),
        rig.route("b.test"),
        rig.route("c.test", allow="::1"),
    )
    rig.set_service("off", rig.route("d.test"), stopped=True)
    await rig.settle()
    for host, target in (
        ("b.test", "/"),
        ("b.test", "/fail"),
        ("a.test", "/fail"),
        ("c.test", "/"),
    ):
        await rig.get(host, target)
    await rig.get("a.test", "/x?token=secret", method="PROPFIND")
    await rig.get("a.test", headers=[("cookie", "x" * 70_000)])
    await rig.get("b.test", "/crash")
    await rig.get("d.test")
    assert await texts(rig, 6) == [
        "127.0.0.1 GET a.test/ 431 proxy: the headers are too large",
        "127.0.0.1 GET a.test/fail 500",
        "127.0.0.1 GET b.test/crash 502 proxy: the task closed the connection without an answer",
        "127.0.0.1 GET c.test/ 403 proxy: the route is closed to this address",
        "127.0.0.1 GET d.test/ 503 proxy: no task accepted a connection",
        "127.0.0.1 PROPFIND a.test/x 200",
    ]
    assert {service for service, _, _ in rig.lines} == {"web", "off"}
    assert all(0 < stamp <= time.time_ns() for _, stamp, _ in rig.lines)


async def test_requests_served_while_the_daemon_is_down_are_still_logged(rig):
    await rig.add_service("web", rig.route("a.test", log="true"))
    await rig.settle()
    earlier = rig.controller.haproxy
    rig.stop_daemon()
    await eventually(lambda: earlier.log < 0)
    async with rig.connect() as client:
        for _ in range(300):
            await client.send("a.test")
    rig.start_daemon()
    assert await texts(rig, 300) == ["127.0.0.1 GET a.test/ 200"] * 300


async def test_log_says_when_lines_were_dropped(rig, monkeypatch):
    monkeypatch.setattr(haproxy, "_LOG_BYTES", 4096)
    monkeypatch.setattr(request_reader, "BYTES_AT_ONCE", 1)
    await rig.add_service("web", rig.route("a.test", log="true"))
    await rig.settle()
    for _ in range(10):
        await rig.get("a.test", "/" + "x" * 1500)
    await eventually(lambda: any("requests are missing" in text for _, _, text in rig.lines))
