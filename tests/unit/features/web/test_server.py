"""The guards of the web listener, its views and its actions."""

import re
import subprocess
import sys
from contextlib import AsyncExitStack
from html import escape
from itertools import pairwise
from unittest import mock

import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.display.cluster import ClusterModel, apply_board
from swarmlet.features.web import server
from swarmlet.features.web.core import facts
from swarmlet.features.web.core.facts import by_urgency
from swarmlet.features.web.core.places import parse_place
from swarmlet.features.web.core.view_reads import reads_by_view
from swarmlet.features.web.rendering import PageRenderer
from swarmlet.model.access.roles import LOCAL_ADMIN
from swarmlet.model.dashboard import RouteRow, ServiceRow
from swarmlet.model.node_reports import NodeVisitors
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity

from tests.fakes import boards, trouble
from tests.unit.api.access.stacks import DEPLOYER, VALUE, VIEWER, service_body
from tests.unit.api.http_client import ask
from tests.unit.features.web.rig import HOST

MARKUP = '<img src=x onerror="alert(1)">'

FILES = ("/", "/static/app.js", "/static/style.css", "/static/icon.svg")

# --- guards -------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", [*FILES, "/nowhere", "/api/session"])
async def test_every_response_has_the_content_policy(browser, target):
    headers = (await browser.request("GET", target)).headers
    assert headers["content-security-policy"] == (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
    )
    assert headers["x-content-type-options"] == "nosniff"


@pytest.mark.parametrize(
    ("host", "status"),
    [
        *((host, 200) for host in ("localhost:8000", "[::1]:9378", "M1.example.com")),
        *((host, 403) for host in ("example.com", "m1.example.com.test", "localhost@x", "[::1")),
    ],
)
async def test_only_known_hosts_are_served(browser, host, status):
    assert (await browser.request("GET", "/", host=host)).status == status


@pytest.mark.parametrize(
    "origin", [None, "null", f"http://{HOST}", "https://m1.example.com", f"https://app.{HOST}"]
)
async def test_calls_and_websockets_need_the_exact_origin(browser, origin):
    await browser.log_in()
    assert (await browser.request("POST", "/api/logout", origin=origin)).status == 403
    async with browser.tab(origin=origin) as refusal:
        assert refusal.status == 403
    assert (await browser.call("session")).status == 200


async def test_a_login_needs_the_custom_header(browser):
    body = {"code": (await browser.link()).json["Code"]}
    assert (await browser.request("POST", "/api/login", body, swarmlet_key=None)).status == 403


async def test_a_session_needs_both_its_cookie_and_its_key(browser):
    await browser.log_in()
    assert (await browser.request("POST", "/api/session", cookie=None)).status == 401
    async with browser.tab(cookie=browser.cookie + "x") as refusal:
        assert refusal.status == 401
    browser.key += "x"
    assert (await browser.call("session")).status == 401
    async with browser.tab() as tab:
        assert await tab.receive() is None


@pytest.mark.parametrize(
    ("method", "target"),
    [
        *(("GET", path) for path in ("/swarm", "/containers/json", "/static/../server.py")),
        *(("POST", path) for path in ("/services/create", "/swarmlet/web-sessions/create")),
        ("GET", "/api/logout"),
    ],
)
async def test_the_listener_has_no_route_of_the_api(browser, engine, method, target):
    await browser.log_in()
    assert (await browser.request(method, target)).status == 404
    assert not engine.visits


@pytest.mark.parametrize(
    ("body", "status"), [(b"{", 400), (b'{"code":"\xff"}', 400), (b" " * 5000, 413)], ids=range(3)
)
async def test_a_bad_body_is_refused(browser, body, status):
    assert (await browser.request("POST", "/api/login", body)).status == status


async def test_an_oversized_message_closes_its_tab(browser):
    await browser.log_in()
    async with browser.tab() as tab:
        await tab.send("/" * 20_000)
        assert await tab.receive() is None


async def test_tabs_share_one_stream_and_their_number_is_limited(browser, backend, monkeypatch):
    monkeypatch.setattr(server, "MAX_TABS_OF_CLIENT", 2)
    await browser.log_in()
    async with AsyncExitStack() as stack:
        for _ in range(2):
            await (await stack.enter_async_context(browser.tab())).view("/", "No problems, but")
        async with browser.tab() as third:
            assert "Too many tabs" in (await third.receive())["refusal"]
        assert len(backend._watches) <= 1


async def test_the_overview_shows_the_risks_with_their_commands(browser):
    await browser.log_in()
    async with browser.tab() as tab:
        html = await tab.view("/", "swarmlet status --accept no-backup")
    assert "<code>swarmlet notify add URL</code>, and <code>swarmlet notify add --heart" in html


@pytest.mark.parametrize(
    ("advice", "commands"),
    [
        ("on c: sudo swarmlet doctor", ["sudo swarmlet doctor"]),
        ("start c; if lost: swarmlet node rm c; or wait", ["swarmlet node rm c"]),
        ("swarmlet a, or if it is not needed: docker b", ["swarmlet a", "docker b"]),
        ("swarmlet a && swarmlet b", ["swarmlet a && swarmlet b"]),
        ("upgrade swarmlet there", []),
    ],
)
def test_only_the_commands_of_an_advice_are_shown_as_code(advice, commands):
    parts = facts.advice_parts(advice)
    assert [text for text, is_command in parts if is_command] == commands
    assert "".join(text for text, _ in parts) == advice


def test_the_daemon_imports_no_library_of_the_page_while_it_is_off():
    code = "import sys, swarmlet.daemon; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"jinja2", "wsproto", "swarmlet.features.web.server"}.isdisjoint(modules)


# --- views --------------------------------------------------------------------------------------


@pytest.mark.parametrize("caller", [DEPLOYER, VIEWER], ids=["deployer", "viewer"])
async def test_views_show_only_the_sessions_stacks_and_actions(browser, ids, caller):
    await browser.log_in(caller)
    views = {
        **dict.fromkeys(("/", "/services", "/map", "/events", "/stacks/shop"), "shop_web"),
        **dict.fromkeys(("/jobs", "/jobs/shop_job"), "0 3 * * *"),
        "/stacks": "shop",
        "/services/shop_web": "Details",
        "/services/shop_web/history": "Env",
        "/nodes": "ready",
        "/nodes/n1": "Disk",
        "/audit": "Only admins",
    }
    async with browser.tab() as tab:
        pages = "".join([await tab.view(address, text) for address, text in views.items()])
        assert "no such service" in await tab.view("/services/bank_web")
    assert "bank" not in pages
    assert (VALUE in pages) == (caller is DEPLOYER)
    actions = set(re.findall(r'data-action="(\w+)"', pages))
    assert actions == ({"scale", "force", "back", "run"} if caller is DEPLOYER else set())


async def test_the_overview_shows_services_before_risks(browser):
    await browser.log_in()
    async with browser.tab() as tab:
        html = await tab.view("/", "No problems, but")
    assert re.findall(r'<section data-key="(\w+)"', html) == ["services", "nodes", "risks"]


async def test_a_view_follows_changes_and_reports_old_data(browser, api, backend):
    await browser.log_in()
    async with browser.tab() as tab:
        await tab.view("/", "No problems, but")
        await ask(api, "POST", "/services/create", service_body("shop"))
        with trio.fail_after(60):
            while "shop_web" not in (await tab.receive()).get("html", ""):
                pass
            backend.behind = "no quorum"
            while not (message := await tab.receive()).get("stale"):
                pass
    assert "not known" in message["html"]
    assert message["stale"] == "no quorum"


async def test_an_open_history_tab_shows_not_found_once_its_service_is_removed(browser, api, ids):
    await browser.log_in(VIEWER)
    async with browser.tab() as tab:
        await tab.view("/services/shop_web/history", "Env")
        await ask(api, "DELETE", "/services/shop_web")
        with trio.fail_after(60):
            while "not found" not in (html := (await tab.receive()).get("html", "")):
                pass
    assert "Env" not in html


async def test_the_overview_counts_services_whose_tasks_do_not_run_yet(browser, api, backend):
    backend.works = False
    await ask(api, "POST", "/services/create", service_body("shop"))
    await browser.log_in()
    async with browser.tab() as tab:
        assert "1 service not ready yet" in await tab.view("/", "shop_web")


async def test_the_overview_says_not_checked_yet_until_the_leader_has_answered(browser, finder):
    finder.answers = False
    await browser.log_in()
    async with browser.tab() as tab:
        assert "not checked yet" in await tab.view("/", "No problem so far")


async def test_a_crash_loop_is_not_shown_as_running_between_two_crashes(browser, ids, finder):
    kind, reason = ProblemKind.SERVICE_UNHEALTHY, "a task failed 3 times"
    finder.problems = [
        ClusterProblem(id="a", kind=kind, object="shop_web", service="shop_web", reason=reason)
    ]
    await browser.log_in(VIEWER)
    async with browser.tab() as tab:
        html = await tab.view("/services", reason)
    assert '"status bad">degraded' in html


def problem(kind, name, **fields):
    return msgspec.structs.replace(ClusterProblem.of(kind, name, f"reason of {name}"), **fields)


async def test_the_overview_counts_each_problem_and_begins_with_the_worst(browser, finder):
    node = problem(ProblemKind.NODE_DOWN, "w1")
    job = problem(ProblemKind.JOB_FAILED, "dump", caused_by=(node.id,))
    finder.problems = [job, node, problem(ProblemKind.DISK_FULL, "w2")]
    await browser.log_in()
    async with browser.tab() as tab:
        html = await tab.view("/", '<h1 class="status bad">3 problems')
    texts = [text for p in finder.problems for text in (p.reason, p.advice)]
    assert sorted(texts, key=re.sub("</?code>", "", html).index) == texts
    levels = [int(level) for level in re.findall(r"<h(\d)", html)]
    assert all(after <= before + 1 for before, after in pairwise(levels))


@pytest.mark.parametrize("address", ["/jobs", "/jobs/shop_job", "/services/shop_job"])
async def test_a_job_with_a_problem_has_no_green_mark(browser, ids, finder, address):
    finder.problems = [problem(ProblemKind.JOB_FAILED, "shop_job", service="shop_job")]
    await browser.log_in(VIEWER)
    async with browser.tab() as tab:
        await tab.view("/", "1 problem")
        html = await tab.view(address, "0 3 * * *" if "jobs" in address else "Runs of this job")
    assert "reason of shop_job" in html
    assert "status good" not in html


async def test_a_running_task_of_a_service_that_is_down_is_not_green(browser, ids, finder):
    finder.problems = [problem(ProblemKind.ROUTE_UNSERVED, "shop_web", service="shop_web")]
    await browser.log_in(VIEWER)
    async with browser.tab() as tab:
        html = await tab.view("/services/shop_web", "reason of shop_web")
    assert '"status bad">running' in html
    assert "status good" not in html


@pytest.mark.parametrize("address", ["/", "/nodes"])
async def test_a_lost_quorum_is_the_first_heading_of_a_view(browser, finder, address):
    finder.problems = [problem(ProblemKind.QUORUM_LOST, "m2, m3", advice="start them")]
    await browser.log_in()
    async with browser.tab() as tab:
        heading = (await tab.view(address, "reason of m2, m3")).split("<h1")[1]
    assert all(text in heading for text in ("lost its quorum", "m2, m3", "start them"))


async def test_html_in_user_supplied_text_is_escaped(browser, api, finder):
    kind = ProblemKind.SERVICE_UNHEALTHY
    finder.problems = [problem(kind, MARKUP, service="shop_web", headline=MARKUP, advice=MARKUP)]
    body = service_body("shop")
    await ask(api, "POST", "/services/create", body)
    version = (await ask(api, "GET", "/services/shop_web")).json["Version"]["Index"]
    body["Labels"][MARKUP] = MARKUP
    await ask(api, "POST", f"/services/shop_web/update?version={version}", body)
    await browser.log_in()
    addresses = ("/", "/services/shop_web", "/services/shop_web/history")
    async with browser.tab() as tab:
        for address in (*addresses, f"/nodes/{MARKUP}", f"/services/x/logs?q={MARKUP}"):
            assert "<img src=x" not in await tab.view(address, escape("<img src=x"))


async def test_only_an_admin_sees_receivers_and_silences_and_nobody_a_url(browser, api, ids):
    url = "https://ann:word@hooks.example.org/topic"
    await ask(api, "POST", "/swarmlet/receivers/create", {"URL": url, "Name": "pager"})
    silence = {"Scope": "stack", "Name": "shop", "Duration": 10**12}
    await ask(api, "POST", "/swarmlet/silences/create", silence)
    await browser.log_in()
    async with browser.tab() as tab:
        html = await tab.view("/notifications", "pager")
    assert "Stack shop is silenced" in html
    assert "swarmlet notify unsilence --stack shop" in html
    assert not re.search("word|example.org|topic", html)
    await browser.log_in(DEPLOYER)
    async with browser.tab() as tab:
        assert "pager" not in await tab.view("/notifications", "Only admins")


@pytest.mark.parametrize("address", ["/", "/services", "/nodes", "/map", "/events?page=99"])
async def test_a_first_view_of_1000_tasks_is_under_150_kb(browser, address):
    cluster = apply_board(ClusterModel(), boards.crowd(1000))
    html = await PageRenderer().render_view(
        parse_place(address), cluster, LOCAL_ADMIN, data=None, error="", is_stale=False
    )
    files = [(await browser.request("GET", target)).body for target in FILES]
    assert sum(map(len, files)) + len(msgspec.json.encode(html)) < 150_000


# --- actions ------------------------------------------------------------------------------------


async def test_scaling_shows_its_command_and_is_recorded_under_the_client(browser, backend, ids):
    await browser.log_in(DEPLOYER)
    request = {"action": "scale", "target": ids["shop_web"]}
    dialog = (await browser.call("plan", **request)).json["html"]
    assert "swarmlet service scale --detach shop_web=REPLICAS" in dialog
    assert (await browser.call("act", **request, value="-1")).status == 400
    assert (await browser.call("act", **request, value="3")).status == 200
    assert backend.store.service(ids["shop_web"]).spec.mode.replicated.replicas == 3
    assert backend.store.histories[ids["shop_web"]][-1].author.client == "ci"


async def test_a_restart_changes_only_the_counter_of_a_service(browser, backend, ids):
    await browser.log_in(DEPLOYER)
    before = backend.store.service(ids["shop_web"])
    request = {"action": "force", "target": before.id, "version": before.written}
    assert (await browser.call("act", **request)).status == 200
    after = backend.store.service(before.id).spec.task_template
    assert after == msgspec.structs.replace(before.spec.task_template, force_update=1)


async def test_the_page_and_its_dialogs_name_the_cluster(browser, api, ids):
    swarm = (await ask(api, "GET", "/swarm")).json
    path = f"/swarm/update?version={swarm['Version']['Index']}"
    await ask(api, "POST", path, swarm["Spec"] | {"Name": "prod"})
    await browser.log_in()
    dialog = (await browser.call("plan", action="force", target=ids["shop_web"])).json["html"]
    assert "In the cluster <b>prod</b>" in dialog
    async with browser.tab() as tab:
        await tab.view("/", "<span data-cluster>prod</span>")


@pytest.mark.parametrize(
    ("address", "read", "expected"),
    [
        ("/", "", '"2026-03-14T14:07:08Z" data-form="time"></time> (in 5 minutes)'),
        ("/volumes", "/swarmlet/volumes", "(in 5 minutes)"),
        ("/nodes", "/swarmlet/disks?node=id-mgr-a", ">2.0G<"),
        ("/nodes/mgr-a", "/swarmlet/disks?node=id-mgr-a", "2GiB free of 40GiB"),
    ],
)
async def test_a_page_shows_deadlines_and_free_space(address, read, expected):
    cluster, data = apply_board(ClusterModel(), trouble.board()), None
    place = parse_place(address)
    if read:
        data = reads_by_view(place)[place.view].decode(msgspec.json.encode(trouble.ANSWERS[read]))
    html = await PageRenderer().render_view(
        place, cluster, DEPLOYER, data=data, error="", is_stale=False
    )
    assert expected in html
    assert "2026-03-14 " not in html  # also no beginning of a time in UTC


async def test_a_rollback_that_is_confirmed_twice_happens_once(browser, backend, ids):
    await browser.log_in()
    request = {"action": "back", "target": ids["shop_web"]}
    dialog = (await browser.call("plan", **request)).json["html"]
    version = int(re.search(r'data-version="(\d+)"', dialog)[1])
    assert (await browser.call("act", **request, version=version)).status == 200
    assert "another change" in (await browser.call("act", **request, version=version)).message
    env = backend.store.service(ids["shop_web"]).spec.task_template.container.env
    assert env == (f"PASSWORD=old-{VALUE}",)


async def test_a_stack_rollback_is_refused_if_the_stack_changed_after_the_dialog_opened(
    browser, api, backend, ids
):
    await browser.log_in()
    request = {"action": "stack back", "target": "shop"}
    assert (await browser.call("plan", **request)).status == 400

    async def plan() -> dict:
        dialog = (await browser.call("plan", **request, version=1)).json["html"]
        return request | {"version": 1, "digest": re.search(r'digest="(\w+)"', dialog)[1]}

    outdated = await plan()
    await ask(api, "POST", "/services/create", service_body("shop") | {"Name": "shop_db"})
    assert "another change" in (await browser.call("act", **outdated)).message
    assert backend.store.service_by_name("shop_db")
    dialog = (await browser.call("plan", **request, version=1)).json["html"]
    assert '"notice warn">shop_db will be removed' in dialog
    assert (await browser.call("act", **await plan())).status == 200


async def test_actions_beyond_a_sessions_rights_change_nothing(browser, backend, ids):
    node = backend.local_state().node_id
    for rights, action, target, status in (
        ({"Role": "viewer"}, "scale", ids["shop_web"], 403),
        ({"Role": "viewer"}, "run", ids["shop_job"], 403),
        ({"Role": "deployer", "Stacks": ["shop"]}, "scale", ids["bank_web"], 404),
        ({"Role": "deployer", "Stacks": ["shop"]}, "drain", node, 403),
    ):
        await browser.log_in(**rights)
        index = backend.store.index
        for name in ("plan", "act"):
            reply = await browser.call(name, action=action, target=target, value="2")
            assert reply.status == status, (name, action)
        assert backend.store.index == index


async def test_an_admin_drains_and_activates_a_node(browser, backend):
    await browser.log_in()
    node = backend.local_state().node_id
    for action, availability in (("drain", "drain"), ("activate", "active")):
        assert (await browser.call("plan", action=action, target=node)).status == 200
        assert (await browser.call("act", action=action, target=node)).status == 200
        assert backend.store.node(node).spec.availability == availability


async def test_the_plan_of_a_drain_names_the_sites_that_point_to_the_node(browser, backend):
    await browser.log_in()
    found = NodeVisitors(interrupted=("a.test: why",))
    with mock.patch("swarmlet.features.https.status.routes.NodeVisitors", return_value=found):
        reply = await browser.call("plan", action="drain", target=backend.local_state().node_id)
    assert b"interrupts a.test: why" in reply.body


async def test_a_route_is_not_green_if_all_its_requests_fail_even_without_a_problem():
    row = RouteRow(id="r", name="shop.test", service="s", port=80, certificate="", requests=4)
    for errors, is_green in ((1, True), (4, False)):
        cluster = ClusterModel(routes={"r": replace(row, errors=errors)})
        html = await PageRenderer().render_view(
            parse_place("/routes"), cluster, VIEWER, data=None, error="", is_stale=False
        )
        assert ('"status good">shop.test' in html) is is_green


def test_services_are_sorted_by_their_worst_problem():
    rows = [mock.Mock(ServiceRow) for _ in Severity]
    marks = {}
    for row, severity in zip(rows, Severity, strict=True):
        row.name = f"service {severity}"
        marks["service", row.name] = [mock.Mock(severity=severity)]
    assert by_urgency(ClusterModel(marks=marks), rows) == rows[::-1]


async def test_work_is_listed_and_cancelled_but_not_by_a_viewer(browser, api, backend):
    await ask(api, "POST", "/swarmlet/stacks/shop/plans/p1/wait", {"Kind": "stop"})
    await browser.log_in()
    async with browser.tab() as tab:
        page = await tab.view("/work", "its turn has come")
    [target] = re.findall(r'data-action="cancel" data-target="(\w+)"', page)
    assert (await browser.call("plan", action="cancel", target=target)).status == 200
    for role, status in (("viewer", 403), ("admin", 200)):
        assert backend.store.plans["shop"][0].is_open
        await browser.log_in(Role=role)
        assert (await browser.call("act", action="cancel", target=target)).status == status
    assert not backend.store.plans["shop"][0].is_open
