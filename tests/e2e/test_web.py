"""An admin and a viewer use the web page in Chromium, through a bad release and a lost leader."""

import re
import socket
import ssl

import pytest
from playwright.sync_api import expect
from swarmlet.model.daemon_ports import WEB_PORT

from tests.e2e.access.test_access import RemoteUser
from tests.e2e.browser import CHROMIUM, ORIGIN, PATIENCE, chromium, new_page, through_tunnel
from tests.e2e.cluster import eventually

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="needs chromium"),
]

HOSTS = (3, 0)

ERROR = "<img src=x onerror=alert(1)> cannot reach the database"

STACK = """
services:
  web:
    image: busybox:lab
    command: [sh, -c, "COMMAND"]
    stop_grace_period: 0s
    deploy:
      replicas: 2
      restart_policy: {delay: 1s}
      update_config: {monitor: 5s, failure_action: pause}
      rollback_config: {monitor: 100ms, parallelism: 0}
"""


def deploy(hosts, folder, command: str) -> None:
    (folder / "stack.yml").write_text(STACK.replace("COMMAND", command))
    hosts.swarmlet("m1", "stack", "deploy", "--detach", "-c", str(folder / "stack.yml"), "shop")


@pytest.fixture(scope="module")
def browser(hosts, tmp_path_factory):
    """Chromium, which reaches m1 for as long as that answers. The stacks shop and bank run."""
    expect.set_options(timeout=PATIENCE)
    hosts.swarmlet("m1", "update", "--remote-access")
    deploy(hosts, tmp_path_factory.mktemp("web"), "echo started; exec sleep 3600")
    label = "com.docker.stack.namespace=bank"
    words = ("service", "create", "-d", "--name", "bank_db", "--replicas", "0", "--label", label)
    hosts.swarmlet("m1", *words, "busybox:lab")
    hosts.wait_running("shop_web", 2)
    with chromium([hosts.address(name) for name in hosts.managers]) as running:
        yield running


def log_in(browser, link: str):
    """A page that has opened a link. It collects script errors and requests to other origins."""
    page = new_page(browser)
    page.faults = []
    page.on("pageerror", lambda error: page.faults.append(error.message))
    page.on("dialog", lambda dialog: page.faults.append(dialog.message))
    page.on("console", lambda m: "Content Security" in m.text and page.faults.append(m.text))
    page.on("request", lambda r: r.url.startswith(ORIGIN) or page.faults.append(r.url))
    page.goto(through_tunnel(link))
    page.locator("h1:visible").wait_for()
    page.evaluate("window.wasNotReloaded = true")
    return page


@pytest.fixture(scope="module")
def admin(hosts, browser):
    return log_in(browser, hosts.swarmlet("m1", "web").stdout)


@pytest.fixture(scope="module")
def viewer(hosts, browser, admin, tmp_path_factory):
    """The page of a viewer of the stack shop, which has requested its own link."""
    folder = tmp_path_factory.mktemp("viewer")
    user = RemoteUser(hosts, folder, "ann", "--role", "viewer", "--stack", "shop")
    return log_in(browser, user.swarmlet("web").splitlines()[0])


@pytest.fixture(autouse=True)
def _at_the_overview(admin, viewer):
    for page in (admin, viewer):
        page.locator(".side").get_by_role("link", name="Overview").click()


def test_a_login_link_works_once_and_its_token_is_removed_from_the_url(hosts, browser, admin):
    expect(admin.get_by_role("heading", name="No problems")).to_be_visible()
    assert admin.url == f"{ORIGIN}/"
    link = hosts.swarmlet("m2", "web", "--role", "viewer").stdout
    assert link.startswith(f"https://{hosts.address('m2')}:{WEB_PORT}/#")
    first, second = log_in(browser, link), log_in(browser, link)
    expect(second.get_by_role("alert")).to_contain_text("already used")
    first.goto("/services/shop_web/history")
    expect(first.get_by_text("created")).to_be_visible()
    hosts.swarmlet("m3", "web", "rm", link.partition("#")[2].partition(".")[0])
    expect(first.get_by_role("alert")).to_have_text("Your session has ended.")
    expect(first.get_by_text("shop_web")).to_have_count(0)
    for page in (first, second):
        page.context.close()


def test_the_printed_root_verifies_the_certificate_of_each_manager(hosts, admin):
    context = ssl.create_default_context(cadata=hosts.swarmlet("m1", "certificate", "root").stdout)
    for address in map(hosts.address, hosts.managers):
        for name in (address, "localhost"):
            with socket.create_connection((address, WEB_PORT), timeout=30) as raw:
                context.wrap_socket(raw, server_hostname=name).close()


def test_a_dialog_works_by_keyboard_and_outlasts_updates(hosts, admin):
    admin.get_by_role("link", name="shop_web").press("Enter")
    admin.get_by_role("button", name="Scale").press("Enter")
    expect(admin.get_by_label("Replicas")).to_be_focused()
    admin.keyboard.type("3")
    expect(admin.locator("dialog pre")).to_have_text("swarmlet service scale --detach shop_web=3")
    hosts.swarmlet("m2", "service", "scale", "--detach", "shop_web=1")
    expect(admin.locator("[data-key=tasks] tbody tr")).to_have_count(1)
    admin.keyboard.press("Enter")
    expect(admin.locator("#toast")).to_contain_text("3 replicas")
    expect(admin.locator("[data-key=tasks] .status.good")).to_have_count(3)
    expect(admin.get_by_role("button", name="Scale")).to_be_focused()
    admin.keyboard.press("Enter")
    expect(admin.locator("dialog")).to_be_visible()
    admin.go_back()
    expect(admin.locator("dialog")).to_be_hidden()
    expect(admin.get_by_role("heading", name="No problems")).to_be_visible()


def test_a_disconnected_page_stops_showing_that_it_has_no_problems(hosts, admin):
    expect(admin).to_have_title(re.compile("^No problems.* · swarmlet$"))
    hosts.swarmlet("m1", "update", "--no-web")
    expect(admin).to_have_title("Not live · The present state is not known · swarmlet")
    hosts.swarmlet("m1", "web")
    expect(admin).to_have_title(re.compile("^No problems.* · swarmlet$"))


def test_a_bad_release_shows_its_reason_and_its_log_outlives_the_rollback(
    hosts, admin, viewer, tmp_path
):
    deploy(hosts, tmp_path, f"echo '{ERROR}' >&2; exit 3")
    for page in (admin, viewer):
        page.get_by_role("link", name="The update of service shop_web is paused").click()
        expect(page.locator(".why")).to_contain_text("non-zero exit (3)")
        expect(page.locator(".why pre")).to_have_text(ERROR)
    expect(viewer.locator("#main button")).to_have_count(0)
    admin.get_by_role("button", name="Roll back").click()
    expect(admin.locator("dialog pre")).to_have_text("swarmlet service rollback --detach shop_web")
    admin.locator("dialog").get_by_role("button", name="Roll back").click()
    expect(admin.locator(".top .status")).to_have_text("running")

    hosts.swarmlet("m1", "update", "--task-history-limit", "0")
    hosts.swarmlet("m1", "service", "scale", "--detach", "shop_web=0")
    eventually(lambda: not hosts.tasks("shop_web"), "the removal of all tasks")
    for page in (admin, viewer):
        page.locator(".tabs").get_by_role("link", name="Logs").click()
        expect(page.locator("#log")).to_contain_text("started")
        page.get_by_role("searchbox").fill("DATABASE")
        expect(page.locator("#log")).not_to_contain_text("started")
        expect(page.locator("#log samp").first).to_have_text(ERROR)
        expect(page.get_by_role("searchbox")).to_be_focused()
    with viewer.expect_download() as download:
        viewer.get_by_role("button", name="Download").click()
    assert {row.partition(" | ")[2] for row in download.value.path().read_text().splitlines()} == {
        ERROR
    }
    hosts.swarmlet("m1", "service", "scale", "--detach", "shop_web=2")
    admin.get_by_role("searchbox").fill("")
    admin.get_by_role("link", name="Audit log").click()
    expect(admin.get_by_role("row").filter(has_text="service.rollback")).to_contain_text("web:")
    expect(admin.get_by_role("row").filter(has_text="ann").first).to_be_visible()


def test_every_section_opens_and_a_viewer_sees_only_its_stack(admin, viewer):
    viewer.set_viewport_size({"width": 360, "height": 700})
    for name in ("Stacks", "Services", "Routes", "Jobs", "Volumes", "Map", "Events", "Nodes"):
        for page in (admin, viewer):
            page.locator(".side").get_by_role("link", name=name).click()
            expect(page.locator("#main h1")).to_have_text(name)
        assert "bank" not in viewer.content()
        assert viewer.evaluate("document.documentElement.scrollWidth") <= 360
    expect(viewer.get_by_role("link", name="Audit log")).to_have_count(0)


@pytest.mark.spoils_cluster
def test_the_page_survives_the_loss_of_the_leader_that_served_it(hosts, admin, viewer):
    for page in (admin, viewer):
        page.locator(".side").get_by_role("link", name="Nodes").click()
    if hosts.leader() != "m1":
        hosts.swarmlet("m1", "node", "lead", "m1")
    hosts.use_default_timers()
    hosts.playground.kill("m1")
    expect(admin.locator("#banner")).to_contain_text("Not live since")
    for page in (admin, viewer):
        expect(page.get_by_role("row", name=re.compile("^m1"))).to_contain_text("down")
        expect(
            page.get_by_role("row").filter(has=page.get_by_text("leader", exact=True))
        ).to_contain_text("ready")
        expect(page.locator("#banner")).to_be_hidden()
        assert page.evaluate("window.wasNotReloaded")
        assert page.faults == []
    admin.locator(".side").get_by_role("link", name="Overview").click()
    expect(admin.get_by_role("link", name="Node m1 is down")).to_be_visible()

    hosts.swarmlet("m3", "client", "rm", "ann")
    expect(viewer.get_by_role("alert")).to_have_text("Your session has ended.")
    assert "off at m2, m3" in hosts.swarmlet("m2", "web", "off", check=False).stdout
    assert hosts.client("m2").get("/swarmlet/web-sessions") == []
