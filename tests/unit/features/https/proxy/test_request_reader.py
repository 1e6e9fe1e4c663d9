"""What a node reports of the requests that a real HAProxy serves."""

import csv
import os
import signal
from contextlib import suppress

import h11
import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families
from swarmlet.features.https.proxy import controller, haproxy, node, request_reader
from swarmlet.features.https.proxy.core import request_meter
from swarmlet.obs import exposition
from swarmlet.rpc.core.messages import RequestReport

from tests.needs import needs
from tests.waiting import eventually, eventually_async

pytestmark = needs("root", "haproxy")

CANARY = [("x-try", "yes")]


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(controller, "RELOAD_PAUSE", 0.05)
    monkeypatch.setattr(request_reader, "READ_EVERY", 0.05)
    monkeypatch.setattr(request_meter, "MIN_MEASURED", 0.05)


async def start_release(rig):
    await rig.add_service("web", rig.route("a.test"), release=2, canary_header=CANARY[0])
    await rig.add_task("web.2", weight=0, canary_weight=1)
    await rig.settle()


async def no_active_requests(rig):
    """Wait until HAProxy has ended all requests. A client has its answer a moment earlier."""

    async def is_idle():
        table = await rig.controller.haproxy.ask("show stat -1 6 -1")
        return all(row["scur"] == "0" for row in csv.DictReader(table.splitlines()))

    await eventually_async(is_idle)


async def figures(rig):
    """The started, finished and failed requests of each task, and of the route as "route"."""
    reader = rig.controller.requests
    await reader.read()
    await reader.read()
    report = reader.meter.report(trio.current_time())
    counts = report.tasks | {"route": report.routes["web"]["a.test"].counts}
    return {name: (c.started, c.finished, c.errors) for name, c in counts.items()}


async def test_answers_are_counted_and_timed_by_task_and_by_route(rig):
    await start_release(rig)
    async with rig.connect() as client:
        for target, headers in (("/", ()), ("/", ()), ("/", CANARY), ("/fail", CANARY)):
            await client.send("a.test", target, headers)
    assert await rig.served_by("other.test") == 404
    assert await figures(rig) == {"web.1": (2, 2, 0), "web.2": (2, 2, 1), "route": (4, 4, 1)}
    await eventually(lambda: [c.timed for c in rig.reports[-1].tasks.values()] == [2, 2])
    assert not rig.reports[-1].incomplete

    samples = node.route_metrics(rig.controller.requests.meter, rig.tables.services)
    text = b"".join(exposition.render(samples)).decode()
    values = {
        sample.name: sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.labels == {"service": "web", "route": "a.test"}
    }
    assert values["swarmlet_route_requests_total"] == 4
    assert values["swarmlet_route_errors_total"] == 1
    assert values["swarmlet_route_latency_seconds_count"] == 4


async def test_the_canary_of_a_login_service_gets_login_checks_and_is_measured(rig):
    await rig.add_service("sso", rig.route("sso.test"), release=2, canary_share=100)
    await rig.add_task("sso.2", weight=0, canary_weight=1)
    await rig.add_service("web", rig.route("a.test", login="sso/fail"))
    await rig.settle()
    assert (await rig.served_by("a.test"), rig.received) == (503, ["sso.2"])
    await eventually(
        lambda: (
            [(c.errors, c.timed) for r in rig.reports[-1:] for c in r.tasks.values()] == [(1, 1)]
        )
    )
    assert rig.reports[-1].routes["sso"]["sso.test"].counts.errors == 1


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("is_reused", [False, True])
async def test_a_request_that_a_task_closes_is_one_error(rig, method, is_reused, monkeypatch):
    monkeypatch.setattr(request_reader, "READ_EVERY", 3600)
    await start_release(rig)
    async with rig.connect() as client:
        if is_reused:
            await client.send("a.test")
        with suppress(h11.RemoteProtocolError, trio.BrokenResourceError):
            await client.send("a.test", "/crash/web.2", CANARY, method)
    await no_active_requests(rig)
    counts = await figures(rig)
    assert counts["web.2"][1:] == (1, 1)
    assert counts["route"] == (1 + is_reused, 1 + is_reused, 1)


@pytest.mark.parametrize("fault", ["refuses", "closes"])
async def test_a_request_that_another_task_answers_instead_is_no_error(rig, fault, monkeypatch):
    # A reading between an attempt and its repetition would count the attempt as started.
    monkeypatch.setattr(request_reader, "READ_EVERY", 3600)
    await start_release(rig)
    await rig.add_task("web.3", weight=0, canary_weight=1)
    await rig.settle()
    if fault == "refuses":
        rig.close("web.2")
    for _ in range(4):
        assert await rig.served_by("a.test", "/crash/web.2", headers=CANARY) == "web.3"
    await no_active_requests(rig)
    assert await figures(rig) == {"web.3": (4, 4, 0), "route": (4, 4, 0)}


async def test_clients_that_give_up_and_websockets_are_no_errors(rig):
    await start_release(rig)
    async with rig.tunnel("a.test") as tunnel, rig.connect() as client:
        await client.stream.send_all(b"GET /hang HTTP/1.1\r\nhost: a.test\r\nx-try: yes\r\n\r\n")
        await eventually(lambda: "web.2" in rig.received)
        assert await tunnel.echoes()
        assert (await figures(rig))["web.1"] == (1, 1, 0), "an open WebSocket is evidence"
    meter = rig.controller.requests.meter
    await eventually(lambda: any(row.counters.rejected for row in meter._rows.values()))
    assert await figures(rig) == {"web.1": (1, 1, 0), "web.2": (1, 0, 0), "route": (2, 1, 0)}


async def test_totals_continue_over_a_reload_and_the_death_of_the_proxy(rig, monkeypatch):
    monkeypatch.setattr(request_reader, "READ_EVERY", 3600)
    await start_release(rig)
    await rig.get("a.test", "/fail", headers=CANARY)
    rig.set_service(
        "web", rig.route("b.test"), rig.route("a.test"), release=2, canary_header=CANARY[0]
    )
    await rig.settle()
    await rig.get("a.test", "/fail", headers=CANARY)
    assert await figures(rig) == {"web.2": (2, 2, 2), "route": (2, 2, 2)}
    assert (rig.controller.status().reloads, rig.controller.status().restarts) == (1, 0)
    os.kill(rig.controller.haproxy.running.pid, signal.SIGKILL)
    await eventually(lambda: rig.controller.status().restarts and rig.controller.loaded)
    await rig.get("a.test", headers=CANARY)
    assert await figures(rig) == {"web.2": (3, 3, 2), "route": (3, 3, 2)}


async def test_a_canary_in_a_reused_slot_has_all_its_requests_and_no_others(rig, monkeypatch):
    monkeypatch.setattr(request_reader, "READ_EVERY", 3600)
    await start_release(rig)
    await rig.get("a.test", "/fail", headers=CANARY)
    await figures(rig)
    await rig.get("a.test", "/fail", headers=CANARY)
    rig.remove("web.2")
    rig.set_service("web", rig.route("a.test"), release=3, canary_header=CANARY[0])
    await rig.add_task("web.3", weight=0, canary_weight=1)
    await rig.settle()
    assert await rig.served_by("a.test", headers=CANARY) == "web.3"
    assert await figures(rig) == {"web.3": (1, 1, 0), "route": (3, 3, 2)}
    assert rig.controller.status().reloads == 0


async def test_a_node_without_a_proxy_reports_no_requests(rig):
    rig.set_peer(no_proxy=True)
    await rig.add_service("web", rig.route("a.test"))
    await eventually(lambda: rig.reports)
    assert all(report == RequestReport() for report in rig.reports)


async def test_request_reports_are_marked_incomplete_while_the_daemon_cannot_reload_the_proxy(
    rig, monkeypatch
):
    await start_release(rig)
    monkeypatch.setattr(haproxy, "find_haproxy", lambda: None)
    rig.start_daemon()
    rig.reports.clear()
    await eventually(lambda: rig.controller.status().problem and rig.reports)
    assert all(report.incomplete for report in rig.reports)
    await rig.controller.haproxy.kill()
    await eventually(lambda: rig.reports[-1] == RequestReport())
