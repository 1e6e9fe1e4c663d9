"""A real HAProxy tells load balancers when its node is about to go away."""

import pytest
import trio
from swarmlet.features.https.proxy.core.health import WATCHED_FOR, HealthHistory, notice_seconds
from swarmlet.model.forwarding import ForwardingTables, PeerRecord
from swarmlet.model.https.http2 import offers_http2
from swarmlet.model.https.settings import HEALTH_PATH
from swarmlet.runtime.clock import SECOND

from tests.needs import needs
from tests.waiting import PATIENCE, eventually

pytestmark = needs("root", "haproxy")

A_DAY = 86_400.0

#: Frames of RFC 9113: the preface with empty settings, GET http://a.test/, and a GOAWAY's header.
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000 04 00 00000000")
HTTP2_REQUEST = bytes.fromhex("00000b 01 05 00000001 82 86 84 01 06") + b"a.test"
HTTP2_GOAWAY = bytes.fromhex("000008 07 00 00000000")


@pytest.fixture
async def site(rig):
    await rig.add_service("web", rig.route("a.test"), rig.route("tls.test", plain=False))
    await rig.certify("tls.test")
    await rig.settle()
    return rig


async def health(rig, host="192.0.2.1", **options):
    return (await rig.get(host, HEALTH_PATH, **options)).status


async def protocol(rig, host):
    command = rig.curl(host, "/", "-o", "/dev/null", "-w", "%{http_version}")
    return (await trio.run_process(command, capture_stdout=True)).stdout.decode()


async def test_the_proxy_answers_the_health_path_itself_under_any_name(site):
    assert [await health(site, host) for host in ("192.0.2.1", "a.test", "tls.test")] == [200] * 3
    assert await health(site, "tls.test", tls=True) == 200
    async with site.connect() as client:
        await client.stream.send_all(f"OPTIONS {HEALTH_PATH} HTTP/1.0\r\n\r\n".encode())
        assert b" 200 " in await client.stream.receive_some()
    assert site.received == []


async def test_a_drained_node_fails_the_health_path_and_still_serves(site):
    site.set_peer(drained=True)
    await site.settle()
    assert (await health(site), await site.served_by("a.test")) == (503, "web.1")
    site.start_daemon()
    await site.settle()
    assert await health(site) == 503
    site.set_peer()
    await site.settle()
    assert await health(site) == 200


async def test_a_node_that_is_cut_off_fails_the_health_path_unless_it_can_serve(site):
    site.set_peer("other", 2)
    site.set_task("web.2", node=2)
    site.unreached = ["other"]
    await site.settle()
    assert await health(site) == 200
    site.remove("web.1")
    await site.settle()
    assert await health(site) == 503
    site.unreached = []
    await site.settle()
    assert await health(site) == 200


async def test_a_shutdown_does_not_wait_if_nothing_checks_the_health_path(site):
    await site.get("a.test")
    with trio.fail_after(PATIENCE):
        await site.controller.send_visitors_away(A_DAY)
    assert await health(site) == 503


async def test_a_shutdown_waits_for_a_load_balancer_that_checked_before_a_reload(site):
    await health(site)
    await site.add_service("other", site.route("b.test"))
    await site.settle()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.controller.send_visitors_away, A_DAY)
        await eventually(lambda: site.controller.status().health.fails)
        assert site.controller.status().health.is_watched
        assert (await health(site), await site.served_by("a.test")) == (503, "web.1")
        assert nursery.child_tasks
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_watched", [True, False])
async def test_a_drained_node_keeps_connections_alive_only_if_no_load_balancer_checks_it(
    site, is_watched
):
    site.set_peer("other", 2)
    await site.add_service("streams", site.route("h2.test", plain=False, http2="true"))
    await site.certify("h2.test")
    if is_watched:
        await health(site)
    await site.controller.count_health_checks()
    await site.settle()
    async with site.connect() as earlier:
        await earlier.send("a.test")
        site.set_peer(drained=True)
        await site.settle()
        async with site.connect() as later:
            assert (await later.send("a.test")).status == 200
            assert later.is_open != is_watched
        with trio.fail_after(PATIENCE):
            while is_watched and earlier.is_open:
                assert (await earlier.send("a.test")).status == 200
    assert await protocol(site, "h2.test") == ("1.1" if is_watched else "2")
    async with site.tunnel("a.test") as websocket:
        assert await websocket.echoes()


async def test_an_http2_client_that_reconnects_to_a_drained_node_gets_a_goaway_in_time(site):
    site.set_peer("other", 2)
    await health(site)
    await site.controller.count_health_checks()
    site.set_peer(drained=True, notice=int(A_DAY) * SECOND)
    await site.settle()
    async with site.connect() as client:
        await client.stream.send_all(HTTP2_PREFACE)
        received = await client.stream.receive_some()
        site.set_peer(drained=True, notice=1)
        await site.settle()
        await client.stream.send_all(HTTP2_REQUEST)
        with trio.fail_after(PATIENCE):
            async for data in client.stream:
                received += data
                if HTTP2_GOAWAY in received:
                    break
    assert HTTP2_GOAWAY in received


@pytest.mark.parametrize(("no_proxy", "seconds"), [(False, 60), (True, 0)])
def test_a_shutdown_waits_for_load_balancers_only_if_another_node_serves_routes(no_proxy, seconds):
    peers = {
        "a": PeerRecord(id="a", number=1, addr="10.0.0.1"),
        "b": PeerRecord(id="b", number=2, addr="10.0.0.2", no_proxy=no_proxy),
    }
    assert notice_seconds(ForwardingTables(me=1, peers=peers)) == seconds


def test_the_health_path_counts_as_unwatched_some_minutes_after_the_last_check():
    history = HealthHistory()
    history.set_answer(0, fails=False)
    for now, is_watched in ((1, True), (2 + WATCHED_FOR, False)):
        history.add_reading(7, "# pxname\nhealth,BACKEND,0,0,0,1,1,4,90\n", now)
        assert history.status(now).is_watched == is_watched


async def test_the_reported_protocol_is_the_one_that_a_client_gets(site):
    is_offered = offers_http2(site.controller.status().version)
    assert await protocol(site, "tls.test") == ("2" if is_offered else "1.1")
