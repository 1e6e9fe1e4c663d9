"""Links, logins and sessions of the web page."""

import pytest
from msgspec.structs import replace
from swarmlet.features.web.server import WebCertificates
from swarmlet.model.access import viewer_socket
from swarmlet.model.web import LINK_LIFETIME, MAX_SESSIONS, SESSION_LIFETIME
from swarmlet.state.commands import STALE, PutCluster, PutWebSession
from swarmlet.state.store import APPLY_FUNCTIONS

from tests.unit.api.access.stacks import DEPLOYER, VIEWER
from tests.unit.api.http_client import ask, ask_as

SESSIONS = "/swarmlet/web-sessions"


async def test_a_link_logs_in_once(browser):
    code = (await browser.link()).json["Code"]
    assert (await browser.call("login", code=code + "x")).status == 403
    assert (await browser.call("login", code=code)).status == 200
    again = await browser.call("login", code=code)
    assert again.status == 403
    assert "set-cookie" not in again.headers


async def test_of_two_logins_that_race_only_the_first_is_stored(browser, backend):
    await browser.log_in()
    [(ident, session)] = backend.store.web_sessions.items()
    second = PutWebSession(id=ident, session=replace(session, cookie_digest="other"))
    assert APPLY_FUNCTIONS[PutWebSession](backend.store, second, backend.now()) == STALE


async def test_a_link_expires_after_a_minute(browser, backend):
    code = (await browser.link()).json["Code"]
    backend._time += LINK_LIFETIME
    assert (await browser.call("login", code=code)).status == 403


async def test_links_and_sessions_created_under_a_fast_clock_are_invalid_once_it_is_corrected(
    browser, backend
):
    backend._time += 100 * SESSION_LIFETIME
    await browser.log_in()
    code = (await browser.link()).json["Code"]
    backend._time -= 100 * SESSION_LIFETIME
    assert (await browser.call("session")).status == 401
    assert (await browser.call("login", code=code)).status == 403


async def test_the_pages_certificate_is_replaced_when_the_clock_is_set_back(browser, backend):
    await browser.link()
    certificates = WebCertificates(backend, tuple)
    first = certificates.context()
    backend._time -= LINK_LIFETIME
    assert certificates.context() is first
    backend._time -= SESSION_LIFETIME
    assert certificates.context() is not first


async def test_a_session_expires_and_the_next_link_deletes_it(browser, backend):
    await browser.log_in()
    backend._time += SESSION_LIFETIME - LINK_LIFETIME
    assert (await browser.call("session")).status == 200
    backend._time += LINK_LIFETIME
    assert (await browser.call("session")).status == 401
    assert [(await browser.link()).json["ID"]] == list(backend.store.web_sessions)


async def test_a_session_ends_when_the_certificate_of_its_client_expires(browser, backend):
    await browser.log_in(VIEWER)
    backend._time = backend.store.cluster.api_clients[1].expires_at
    assert (await browser.call("session")).status == 401


async def test_the_cookie_is_bound_to_the_host_and_hidden_from_scripts(browser):
    name, *attributes = (await browser.log_in()).headers["set-cookie"].split("; ")
    assert name.startswith("__Host-")
    assert set(attributes) == {"Max-Age=43200", "Path=/", "Secure", "HttpOnly", "SameSite=Strict"}


async def test_the_state_has_no_code_cookie_or_key(browser, backend):
    code = (await browser.link()).json["Code"]
    await browser.log_in()
    state = backend.state()()
    for secret in (code, browser.cookie, browser.key):
        assert secret.rpartition(".")[2].encode() not in state


async def test_a_login_code_is_not_accepted_as_a_session_cookie(browser):
    await browser.log_in()
    browser.key = (await browser.link()).json["Code"]
    browser.cookie = f"{browser.cookie.partition('=')[0]}={browser.key}"
    assert (await browser.call("session")).status == 401


@pytest.mark.parametrize(
    ("caller", "rights", "status"),
    [
        (VIEWER, {"Role": "admin"}, 400),
        (VIEWER, {"Role": "deployer"}, 403),
        (VIEWER, {"Stacks": ["bank"]}, 403),
        (DEPLOYER, {"Role": "viewer", "Stacks": ["shop", "bank"]}, 403),
        (DEPLOYER, {"Role": "root"}, 400),
        (replace(VIEWER, address=viewer_socket.ADDRESS), {}, 403),
    ],
)
async def test_a_link_never_has_more_rights_than_its_client(
    browser, backend, caller, rights, status
):
    assert (await browser.link(caller, **rights)).status == status
    assert not backend.store.web_sessions


async def test_a_viewer_of_all_stacks_gets_no_link_as_admin(browser, api):
    await ask(api, "POST", "/swarmlet/clients/ann/update", {"Stacks": []})
    assert (await browser.link(replace(VIEWER, stacks=()), Role="admin")).status == 403


async def test_a_deployers_link_as_viewer_keeps_its_stacks(browser):
    link = (await browser.link(DEPLOYER, Role="viewer")).json
    assert (link["Role"], link["Stacks"]) == ("viewer", ["shop"])


async def test_only_an_admin_gets_a_link_while_the_page_is_off(browser, backend):
    cluster = backend.store.cluster
    changed = replace(cluster, spec=replace(cluster.spec, labels={}))
    backend.apply(PutCluster(cluster=changed, expect=cluster.version))
    assert (await browser.link(VIEWER)).message == "the web page is off"
    assert (await browser.link()).json["Port"] == 0


async def test_a_change_of_rights_ends_a_session_also_if_it_is_undone(browser, api):
    await browser.log_in(DEPLOYER)
    for role in ("viewer", "deployer"):
        await ask(api, "POST", "/swarmlet/clients/ci/update", {"Role": role})
        assert (await browser.call("session")).status == 401


async def test_other_changes_of_the_cluster_keep_a_session(browser, backend):
    await browser.log_in(DEPLOYER)
    cluster = backend.store.cluster
    changed = replace(cluster, api_clients=cluster.api_clients[:1])
    backend.apply(PutCluster(cluster=changed, expect=cluster.version))
    assert (await browser.call("session")).status == 200


async def test_revoking_a_client_closes_its_open_tab(browser, api):
    await browser.log_in(VIEWER)
    async with browser.tab() as tab:
        await tab.view("/")
        await ask(api, "DELETE", "/swarmlet/clients/ann")
        assert None in [await tab.receive() for _ in range(3)]


async def test_logging_out_ends_the_session_in_the_cluster(browser):
    await browser.log_in(VIEWER)
    assert "Max-Age=0" in (await browser.call("logout")).headers["set-cookie"]
    assert (await browser.call("session")).status == 401


async def test_a_limited_client_lists_and_ends_only_its_own_sessions(browser, api):
    foreign, own = [(await browser.link(caller)).json["ID"] for caller in (DEPLOYER, VIEWER)]
    assert [row["ID"] for row in (await ask_as(api, VIEWER, "GET", SESSIONS)).json] == [own]
    task = replace(VIEWER, address=viewer_socket.ADDRESS)
    assert (await ask_as(api, task, "DELETE", SESSIONS)).json == []
    assert (await ask_as(api, VIEWER, "DELETE", f"{SESSIONS}/{foreign}")).status == 404
    assert (await ask_as(api, VIEWER, "DELETE", SESSIONS)).json == [own]
    assert [row["ID"] for row in (await ask(api, "GET", SESSIONS)).json] == [foreign]


async def test_many_links_neither_fill_the_state_nor_end_a_session(browser, backend):
    await browser.log_in(VIEWER)
    for _ in range(MAX_SESSIONS + 3):
        await browser.link(VIEWER)
    assert len(backend.store.web_sessions) == MAX_SESSIONS + 1
    assert (await browser.call("session")).status == 200


async def test_a_lagging_manager_answers_503_for_an_unknown_session(browser, backend):
    await browser.log_in()
    browser.cookie = browser.cookie.replace("=", "=x")
    backend.behind = "this manager is catching up"
    assert (await browser.call("session")).status == 503
