"""Logs on the page, from nodes with real archives: the view, its download, and "Why"."""

import h11
import pytest
import trio
from swarmlet.features.web import server
from swarmlet.features.web.logs import PageLine
from swarmlet.model.objects import TaskState

from tests.unit.api.access.stacks import VIEWER, service_body
from tests.unit.api.http_client import ask
from tests.unit.features.logs.test_routes import nodes

__all__ = ["nodes"]


async def first_lines(browser):
    await browser.log_in()
    async with browser.tab() as tab:
        await tab.send("/services/web/logs")
        with trio.fail_after(60):
            while not (lines := (await tab.receive()).get("lines")):
                pass
    return [PageLine(*line) for line in lines]


async def test_a_line_loses_its_colours_and_other_controls(browser, nodes):
    await nodes.one.run_and_remove("web", (1, "\x1b[31mred\x1b[0m\u202e", 2))
    line, *_ = await first_lines(browser)
    assert (line.name, line.is_stderr, line.text) == ("web.1", True, "red ")


async def test_identical_lines_with_one_timestamp_are_numbered(browser, nodes):
    await nodes.one.run_and_remove("web", (1, "retry"), (1, "retry"), (2, "retry"))
    assert [line.place for line in await first_lines(browser)] == [0, 1, 0]


@pytest.mark.parametrize("position", [0, 3990, 3999, 7000, 20_000])
def test_a_long_line_keeps_its_match_and_marks_each_cut(position):
    whole = "x" * position + "Needle" + "x" * (20_000 - position)
    text = PageLine("", "", "", "", is_stderr=False, text=whole).shortened("needle").text
    assert "Needle" in text
    assert len(text) < 4010
    assert (text.startswith("… "), text.endswith(" …")) == (position > 3990, position < 20_000)


async def test_a_download_has_all_lines_of_the_search_uncut(browser, nodes):
    texts = [*(f"order {number}" for number in range(600)), "order " + "x" * 9000]
    await nodes.one.run_and_remove("web", *((1, text) for text in (*texts, "other")))
    await browser.log_in()
    reply = await browser.call("log", address="/services/web/logs?q=ORDER")
    assert reply.headers["x-content-type-options"] == "nosniff"
    assert [row.partition(" | ")[2] for row in reply.body.decode().splitlines()] == texts
    assert (await browser.call("log", address="/services/web/logs?q=none")).body == b""


async def test_a_download_says_which_lines_are_missing(browser, api, backend, nodes):
    service = (await ask(api, "POST", "/services/create", service_body("shop"))).json["ID"]
    backend.start(backend.store.service(service), 2, nodes.two.id)
    nodes.stop_daemon(nodes.two)
    await browser.log_in()
    reply = await browser.call("log", address="/services/shop_web/logs")
    assert any(r.startswith(b"swarmlet: ") and b"n2" in r for r in reply.body.splitlines())


async def test_a_download_needs_the_right_to_that_log(browser, nodes):
    task = await nodes.one.run_and_remove("bank_web", (1, "balance"), stack="bank")
    assert (await browser.call("log", address="/stacks/bank/logs")).status == 401
    await browser.log_in(VIEWER)
    for address in ("/stacks/bank/logs", f"/stacks/shop/logs?task={task.task_id}"):
        assert (await browser.call("log", address=address)).status == 404
    assert (await browser.call("log", address="/nodes")).status == 400


async def test_a_download_breaks_off_when_its_session_ends(browser, monkeypatch):
    async def log_out_midway(_api, exchange, _query):
        await exchange.start(200, [])
        await browser.call("logout")
        await trio.sleep_forever()

    monkeypatch.setattr(server, "send_log_file", log_out_midway)
    await browser.log_in()
    with trio.fail_after(20), pytest.RaisesGroup(h11.RemoteProtocolError, allow_unwrapped=True):
        await browser.call("log", address="/services/web/logs")


async def test_the_service_page_shows_the_escaped_last_log_lines_of_the_failing_task(
    browser, api, backend, nodes
):
    backend.works = False
    service = (await ask(api, "POST", "/services/create", service_body("shop"))).json["ID"]
    task = backend.start(backend.store.service(service), 1, nodes.one.id)
    lines = enumerate(("too early", "one", "two", "<b>no database"), 1)
    await nodes.one.run_and_remove(
        "shop_web", *lines, stack="shop", service_id=service, task_id=task.id
    )
    backend.end(task, TaskState.FAILED)
    await browser.log_in(VIEWER)
    async with browser.tab() as tab:
        html = await tab.view("/services/shop_web", "The last lines")
    assert "<pre>one\ntwo\n&lt;b&gt;no database\n</pre>" in html
