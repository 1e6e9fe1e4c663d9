"""Changes of routes, tasks and processes under a real HAProxy lose no request."""

import itertools
import os
import signal
import socket
from contextlib import asynccontextmanager
from unittest import mock

import pytest
import trio
from swarmlet.errors import DiskFailed, Unavailable
from swarmlet.features.https.proxy import controller, haproxy
from swarmlet.model.forwarding import Reachability
from swarmlet.runtime import protection, setbacks

from tests.needs import needs
from tests.small_disk import FAULTS, small_disk
from tests.waiting import eventually

pytestmark = needs("root", "haproxy")


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(controller, "RELOAD_PAUSE", 0.05)
    monkeypatch.setattr(controller, "LONGEST_PAUSE", 0.1)


def pid(rig):
    running = rig.controller.haproxy.running
    return running and running.pid


def skip_without_idle_connections(rig):
    version = tuple(map(int, rig.controller.status().version.split("-")[0].split(".")))
    if version < (2, 4, 11):
        pytest.skip("needs haproxy 2.4.11")


@asynccontextmanager
async def under_load(rig, host):
    """Send POST requests from four kept-alive clients, and fail at the first that is lost."""

    async def send():
        while True:
            async with rig.connect() as client:
                while client.is_open:
                    assert (await client.send(host, method="POST", body=b"x")).status == 200
                    await trio.sleep(0.002)

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(send)
        yield
        count = len(rig.received)
        await eventually(lambda: len(rig.received) > count + 20)
        nursery.cancel_scope.cancel()


async def test_new_routes_certificates_and_daemons_lose_no_request_and_cut_no_tunnel(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    skip_without_idle_connections(rig)
    await rig.listen("web")
    pids = {pid(rig)}
    async with rig.tunnel("shop.test") as tunnel, under_load(rig, "shop.test"):
        for number in range(3):
            await rig.add_service(f"s{number}", rig.route(f"s{number}.test"))
            await rig.settle()
            pids.add(pid(rig))
            await rig.certify(f"s{number}.test")
            pids.add(pid(rig))
            rig.start_daemon()
            await rig.settle()
            pids.add(pid(rig))
            assert await rig.served_by(f"s{number}.test", tls=True) == f"s{number}.1"
        assert await tunnel.echoes()
    assert len(pids) == 10


async def test_a_host_name_moves_from_a_removed_service_to_a_new_one_without_failed_requests(rig):
    await rig.add_service("old", rig.route("shop.test"))
    await rig.settle()
    await rig.listen("new")
    await rig.listen("new.1")
    async with under_load(rig, "shop.test"):
        rig.controller._next_load = trio.current_time() + 0.5
        rig.remove("old")
        rig.set_task("old.1", serving=False)
        rig.set_service("new", rig.route("shop.test"))
        rig.set_task("new.1")
        await rig.controller.wait_applied()
        assert rig.controller.status().routes == ("new.0",)


async def test_replaced_tasks_lose_no_request_and_need_no_reload(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    before = pid(rig)
    async with under_load(rig, "shop.test"):
        for number in range(1, 10):
            await rig.add_task(f"web.{number + 1}")
            await eventually(lambda: rig.received[-1:] == [f"web.{number + 1}"])  # noqa: B023
            rig.set_task(f"web.{number}", serving=False)
            await rig.controller.wait_applied()
            count = len(rig.received) + 4  # one request of each client may be on its way
            await eventually(lambda: len(rig.received) > count + 30)  # noqa: B023
            assert f"web.{number}" not in rig.received[count:]
            rig.remove(f"web.{number}")
    assert pid(rig) == before


async def test_service_that_outgrows_its_slots_uses_all_its_tasks(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    for number in range(2, 13):
        await rig.add_task(f"web.{number}")
    await rig.settle()
    assert len({await rig.served_by("shop.test") for _ in range(36)}) == 12


async def test_an_idle_connection_from_before_a_reload_reaches_the_current_tasks(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.certify("shop.test")
    await rig.settle()
    skip_without_idle_connections(rig)
    async with rig.connect("shop.test", source="127.0.0.9") as client:
        assert (await client.send("shop.test")).seen["by"] == "web.1"
        await rig.add_service("api", rig.route("api.test"))
        await rig.settle()
        await rig.add_task("web.2")
        rig.remove("web.1")
        await rig.settle()
        seen = (await client.send("shop.test", method="POST")).seen
    headers = dict(seen["headers"])
    assert seen["by"] == "web.2"
    assert (headers["x-forwarded-for"], headers["x-forwarded-proto"]) == ("127.0.0.9", "https")


async def test_task_gets_no_request_before_it_listens(rig):
    await rig.add_service("web", rig.route("shop.test"))
    for number in range(2, 12):
        rig.set_task(f"web.{number}")
    await rig.settle()
    assert {await rig.served_by("shop.test") for _ in range(20)} == {"web.1"}
    await rig.listen("web.7")
    await rig.settle()
    assert {await rig.served_by("shop.test") for _ in range(20)} == {"web.1", "web.7"}


async def test_task_whose_node_has_seen_it_listen_is_not_probed(rig):
    rig.set_service("web", rig.route("shop.test"))
    await rig.listen("web.1")
    rig.set_task("web.1", listens=(rig.port,))
    await rig.controller.wait_applied()
    await eventually(rig.controller._is_current)
    assert await rig.served_by("shop.test") == "web.1"
    assert not rig.controller._probes.listening


async def test_tasks_of_a_suspect_node_get_no_requests(rig):
    rig.set_peer("other", 2)
    await rig.add_service("web", rig.route("shop.test"))
    await rig.add_task("web.2", node=2)
    await rig.settle()
    while await rig.served_by("shop.test") != "web.2":
        await rig.settle()
    rig.set_peer("other", 2, reach=Reachability.SUSPECT)
    await rig.controller.wait_applied()
    assert {await rig.served_by("shop.test") for _ in range(10)} == {"web.1"}


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_proxy_that_dies_or_hangs_is_replaced(rig, monkeypatch, number):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    monkeypatch.setattr(haproxy, "ANSWER_TIMEOUT", 1.0)
    monkeypatch.setattr(protection, "is_memory_short", lambda: False)
    before = pid(rig)
    os.kill(before, number)
    rig.set_task("web.1", weight=2)
    await eventually(lambda: pid(rig) not in (None, before))
    await rig.settle()
    assert await rig.served_by("shop.test") == "web.1"


async def test_proxy_that_is_silent_while_memory_is_short_is_not_replaced(rig, monkeypatch):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    before, looks = pid(rig), itertools.count()

    def is_memory_short() -> bool:
        if next(looks) == 30:  # three times the timeout
            os.kill(before, signal.SIGCONT)
        return True

    monkeypatch.setattr(haproxy, "ANSWER_TIMEOUT", 0.2)
    monkeypatch.setattr(protection, "is_memory_short", is_memory_short)
    os.kill(before, signal.SIGSTOP)
    assert await rig.controller.haproxy.is_unchanged()
    assert pid(rig) == before


async def test_proxy_that_keeps_dying_is_reported_although_it_runs_again(rig, monkeypatch):
    monkeypatch.setattr(setbacks, "LASTS_AFTER", 600.0)  # how long it stays reported
    await rig.add_service("web", rig.route("shop.test"))
    for _ in range(setbacks.RETURNS):
        await rig.settle()
        assert rig.controller.status().problem == ""
        before = pid(rig)
        os.kill(before, signal.SIGKILL)
        await eventually(lambda before=before: pid(rig) not in (None, before))
    assert "keeps dying" in rig.controller.status().problem


async def test_https_is_restored_from_saved_certificates_after_a_power_cut(rig):
    await rig.add_service("web", rig.route("shop.test", plain=False))
    await rig.certify("shop.test")
    await rig.settle()
    rig.stop_daemon()
    await rig.controller.haproxy.kill()
    for path in (rig.directory / "haproxy").glob("*.*"):
        if path.is_file():
            assert path.stat().st_mode & 0o077 == 0
            path.write_bytes(b"")  # these files are not synced
    rig.start_daemon()
    await rig.settle()
    assert await rig.served_by("shop.test", tls=True) == "web.1"


@asynccontextmanager
async def own_disk(rig):
    with small_disk(rig.directory) as disk:
        try:
            yield disk
        finally:
            with trio.CancelScope(shield=True):
                rig.stop_daemon()
                await rig.controller.haproxy.kill()


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_failing_disk_stops_no_reload_and_no_restart(rig, fault):
    async with own_disk(rig) as disk:
        await rig.add_service("web", rig.route("shop.test"))
        await rig.settle()
        disk.fail(fault)
        async with under_load(rig, "shop.test"):
            await rig.add_service("api", rig.route("api.test", plain=False))
            with pytest.raises(DiskFailed):
                await rig.certify("api.test")
            await rig.settle()
            rig.start_daemon()
            await rig.settle()
        before = pid(rig)
        os.kill(before, signal.SIGKILL)
        await eventually(lambda: pid(rig) not in (None, before))
        assert await rig.served_by("api.test", tls=True) == "api.1"


async def test_a_proxy_started_on_a_full_disk_reloads_without_loss_once_space_is_freed(rig):
    async with own_disk(rig) as disk:
        disk.fail("out of inodes")
        await rig.add_service("web", rig.route("shop.test"))
        await rig.settle()
        async with under_load(rig, "shop.test"):
            disk.repair()
            await rig.add_service("api", rig.route("api.test"))
            await rig.settle()
        assert await rig.served_by("api.test") == "api.1"


async def test_taken_port_is_reported_and_used_once_it_is_free(rig):
    with socket.create_server(("0.0.0.0", rig.host.https_port), reuse_port=True):
        await rig.add_service("web", rig.route("shop.test"))
        await eventually(lambda: rig.controller.status().problem)
        problem = f"another program listens at port {rig.host.https_port};"
        assert rig.controller.status().problem.startswith(problem)
        with pytest.raises(Unavailable, match=problem):
            await rig.certify("shop.test")
    await rig.settle()
    assert await rig.served_by("shop.test", tls=True) == "web.1"
    assert not rig.controller.status().problem


async def test_a_proxy_whose_state_folder_was_renamed_is_replaced_by_a_new_one(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    rig.stop_daemon()
    await trio.testing.wait_all_tasks_blocked()
    forgotten = haproxy.HaProxy(rig.directory.rename(rig.directory.with_name("lost")))
    try:
        rig.start_daemon()
        await rig.add_service("api", rig.route("api.test"))
        await rig.settle()
        assert await rig.served_by("api.test") == "api.1"
    finally:
        await forgotten.kill()


async def test_after_a_failed_reload_the_old_routes_stay_and_still_get_task_updates(
    rig, monkeypatch
):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    monkeypatch.setattr(haproxy, "find_haproxy", lambda: None)
    await rig.add_service("api", rig.route("api.test"))
    await eventually(lambda: "install haproxy" in rig.controller.status().problem)
    await rig.add_task("web.2")
    while await rig.served_by("shop.test") != "web.2":
        await rig.controller.wait_applied()
    assert rig.controller.status().routes == ("web.0",)
    assert rig.controller.status().urls == {"web.0": (rig.route("shop.test").url("shop.test"),)}


@pytest.mark.parametrize("reason", ["last route", "excluded node"])
async def test_proxy_ends_after_its_last_connection_when_it_is_not_needed(rig, reason):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.certify("shop.test")
    await rig.settle()
    before = pid(rig)
    async with rig.tunnel("shop.test") as tunnel:
        rig.set_service("web") if reason == "last route" else rig.set_peer(no_proxy=True)
        await rig.settle()
        assert await tunnel.echoes()
    await haproxy.wait_ended(before)
    assert not list(rig.directory.glob("haproxy/*.pem"))
    assert pid(rig) is None


async def test_a_changed_task_does_not_have_the_routes_planned_again(rig):
    await rig.add_service("web", rig.route("a.test"))
    await rig.controller.wait_applied()
    with mock.patch.object(controller, "plan_routes", wraps=controller.plan_routes) as plan:
        await rig.add_task("web.2")
        await rig.controller.wait_applied()
        assert not plan.called
        rig.set_service("web", rig.route("b.test"))
        await rig.controller.wait_applied()
        assert plan.call_count == 1
