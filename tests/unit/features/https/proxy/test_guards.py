"""Whom a real HAProxy lets into a guarded route."""

import base64
import json

import pytest
import trio
from swarmlet.features.https.proxy import controller
from swarmlet.model.forwarding import NetworkPolicy
from swarmlet.model.https.options import password_digests
from swarmlet.model.network_policies.labels import FROM

from tests.needs import needs
from tests.unit.features.https.proxy.test_requests import values

pytestmark = needs("root", "haproxy")

INSIDE = "127.0.0.9"


def basic(text):
    return [("authorization", b"Basic " + base64.b64encode(text.encode()))]


async def test_only_allowed_addresses_are_admitted_whatever_their_headers_claim(rig):
    rig.set_peer(trusted_proxies=("127.0.0.30/32",))
    await rig.add_service("web", rig.route("a.test", allow="127.0.0.8/30,2001:db8::/32"))
    await rig.settle()
    assert await rig.served_by("a.test", source=INSIDE) == "web.1"
    claim = [("x-forwarded-for", INSIDE), ("x-real-ip", INSIDE)]
    assert await rig.served_by("a.test", headers=claim) == 403
    for chain, result in (("2001:db8::1", "web.1"), (f"{INSIDE}, 192.0.2.1", 403)):
        headers = [("x-forwarded-for", chain)]
        assert await rig.served_by("a.test", source="127.0.0.30", headers=headers) == result


async def test_an_allowed_range_matches_only_addresses_of_its_ip_version(rig):
    rig.set_peer(trusted_proxies=(INSIDE, "198.51.100.0/24"))
    await rig.add_service(
        "web", rig.route("four.test", allow="192.0.2.0/24"), rig.route("six.test", allow="::/0")
    )
    await rig.settle()
    for chain, admitted in (
        ("192.0.2.1", "four.test"),
        ("2002:c000:201::1", "six.test"),
        ("::192.0.2.1", "six.test"),
        ("192.0.2.1, 198.51.100.1", "four.test"),
        ("192.0.2.1, 2002:c633:6401::1", "six.test"),
    ):
        for host in ("four.test", "six.test"):
            reply = await rig.get(host, source=INSIDE, headers=[("x-forwarded-for", chain)])
            assert reply.status == (200 if host == admitted else 403), (chain, host)


async def test_a_range_of_a_network_policy_matches_only_addresses_of_its_ip_version(rig):
    rig.set_peer(trusted_proxies=(INSIDE,))
    for name, rule in (("four", "192.0.2.0/24"), ("all", "outside")):
        policy = NetworkPolicy(sources=FROM.parse(rule))
        await rig.add_service(name, rig.route(f"{name}.test"), policy=policy)
    await rig.settle()
    for client, result in (("192.0.2.1", "four.1"), ("2002:c000:201::1", 403)):
        sent = {"source": INSIDE, "headers": [("x-forwarded-for", client)]}
        assert await rig.served_by("four.test", **sent) == result
        assert await rig.served_by("all.test", **sent) == "all.1"


async def test_basic_auth_admits_valid_users_and_nobody_if_its_secret_is_missing(rig):
    digests = password_digests("ann:pä ss:$1\r\nbob:x\n".encode(), "web")
    await rig.add_service(
        "web",
        rig.route("a.test", password="secret:s", passwords=digests),
        rig.route("b.test", password="secret:gone"),
    )
    await rig.settle()
    for user in ("ann:pä ss:$1", "bob:x"):
        assert await rig.served_by("a.test", headers=basic(user)) == "web.1"
    for headers in ([], basic("ann:x"), basic("bob:"), [("authorization", digests[0])]):
        assert await rig.served_by("a.test", headers=headers) == 401
    assert await rig.served_by("b.test", headers=basic("bob:x")) == 401
    assert (await rig.get("a.test")).headers["www-authenticate"].startswith("Basic ")


SPELLINGS = r"""
    /admin /admin/ /admin?x //admin /./admin /x/../admin /x/..%2fadmin /x/%2e%2e/admin /%61dmin
    /%2561dmin /%25%36%31dmin /%252561dmin /%2561dmin/%25zz /%u0061dmin /%61dmin/%zz /ADMIN /Admin/x
    /admin;x /admin;x/y /;x/admin /;x%2fy/admin /;x\y/admin /;x%3f/admin /x/..;/admin /\admin
    /admin\x /%5cadmin /%2fadmin /admin%2fx /admin. /admin%20 /%20admin /admin%00 /admin%09
    /x%00/../admin /x%25%30%30/../admin
    /admin%3f /admin#x /x/.%20./admin /admin/open/../x /admin/open/%2e%2e
    /admin/open/..%5cx admin x/../admin http://a.test//admin http://a.test/admin
""".split()  # noqa: SIM905


@pytest.mark.parametrize(
    ("guarded", "other"), [("a.test", "a.test"), ("a.test", "*.test"), ("*.test", "*.test")]
)
async def test_no_spelling_of_a_guarded_path_reaches_an_open_route(rig, guarded, other):
    await rig.add_service("web", rig.route(other), rig.route(guarded, path="/admin/open"))
    await rig.add_service("admin", rig.route(guarded, path="/admin", allow=INSIDE))
    await rig.settle()
    results = {target: await rig.served_by("a.test", target) for target in SPELLINGS}
    assert {target: by for target, by in results.items() if by not in {400, 403}} == {}
    for host in ("a.test/admin/open", "a.test:1@b.test", "A.TEST.:80"):
        assert await rig.served_by(host, "/admin") in {400, 403}
    assert rig.received == []
    ordinary = ("/", "/administer", "/a%2Fb//c;d=%20", "/100%25", "/x/admin", "/.well-known/a..b")
    for target in (*ordinary, "/B%C3%BCcher?next=/../admin", "/admin/open/x"):
        assert await rig.served_by("a.test", target) == "web.1", target
    assert await rig.served_by("a.test", "/admin/x", source=INSIDE) == "admin.1"
    seen = (await rig.get("a.test", headers=[("X_Original-URL", "/admin")])).seen
    assert "/admin" not in json.dumps(seen)


async def test_an_allowlist_on_one_hosts_path_leaves_that_path_open_on_other_hosts(rig):
    await rig.add_service("web", rig.route("*.test"), rig.route("a.test", path="/x", allow=INSIDE))
    await rig.settle()
    assert await rig.served_by("b.test", "/x") == "web.1"


async def test_refused_request_reaches_no_canary_and_wakes_no_service(rig):
    rig.set_service("idle", rig.route("a.test", allow=INSIDE), on_demand=True)
    await rig.listen("idle")
    await rig.add_service("web", rig.route("b.test", allow=INSIDE), release=2, canary_share=100)
    await rig.add_task("web.2", weight=0, canary_weight=1)
    await rig.settle()
    for host, server in (("a.test", "idle"), ("b.test", "web.2")):
        assert await rig.served_by(host) == 403
        assert await rig.served_by(host, source=INSIDE) == server
    assert rig.received == ["idle", "web.2"]


async def test_a_new_guard_also_applies_to_an_open_connection(rig):
    await rig.add_service("web", rig.route("a.test"))
    await rig.settle()
    async with rig.connect() as client:
        assert (await client.send("a.test")).status == 200
        rig.set_service("web", rig.route("a.test", allow=INSIDE))
        await rig.settle()
        assert (await client.send("a.test")).status == 403


@pytest.mark.parametrize("option", [{"of_a_later_release": "x"}, {"allow": "nonsense"}])
async def test_route_with_an_option_that_the_node_cannot_read_is_closed(rig, option):
    await rig.add_service("web", rig.route("a.test"), rig.route("a.test", path="/x", **option))
    await rig.settle()
    assert [await rig.served_by("a.test", path) for path in ("/", "/x")] == ["web.1", 503]


async def add_login(rig):
    """Guard a.test with a login service whose own route is closed, and strips its path."""
    await rig.add_service("sso", rig.route("sso.test", path="/v", strip_path=True, allow="::1"))
    await rig.add_service(
        "web", rig.route("a.test", login="sso/v?a=$B"), rig.route("a.test", path="/open")
    )
    await rig.settle()


async def test_the_login_service_gets_no_forged_header_and_names_the_user(rig):
    await add_login(rig)
    forged = ("X-Forwarded-Uri", "X-Forwarded-Host", "X-Original-URL", "X-Original-Method")
    headers = [(name, "forged") for name in (*forged, "Remote_User", "Remote-Groups")]
    headers += [("x-swarmlet-login", "web.0"), ("cookie", "a=1"), ("answer-remote-user", "ann")]
    reply = await rig.get("A.test.:81", "/x?y=1", headers=headers, method="POST", body=b"abc")
    question = rig.requests[0]
    assert (rig.received, question.method, question.target) == (
        ["sso.1", "web.1"],
        b"GET",
        b"/v?a=$B",
    )
    assert {
        (b"x-forwarded-method", b"POST"),
        (b"x-forwarded-proto", b"http"),
        (b"x-forwarded-host", b"a.test:81"),
        (b"x-forwarded-uri", b"/x?y=1"),
        (b"x-forwarded-for", b"127.0.0.1"),
        (b"cookie", b"a=1"),
    } <= set(question.headers)
    assert (values(reply, "remote-user"), reply.seen["size"]) == (["ann"], 3)
    beside = await rig.get("a.test", "/open", headers=headers)
    assert "forged" not in f"{list(question.headers)} {reply.seen} {beside.seen}"
    async with rig.tunnel("a.test") as client:
        assert await client.echoes()


@pytest.mark.parametrize("name", ["authorization", "cookie"])
async def test_the_login_service_gets_the_clients_credential_header_and_may_replace_it(rig, name):
    await add_login(rig)
    digests = password_digests(b"ann:x", "web")
    rig.set_service(
        "web",
        rig.route("a.test", login="sso/v", login_headers=name),
        rig.route("b.test", password="secret:s", passwords=digests),
    )
    await rig.settle()
    for answer, passed in (([(f"answer-{name}", "new")], ["new"]), ([], [])):
        assert values(await rig.get("a.test", headers=[(name, "own"), *answer]), name) == passed
        assert (name.encode(), b"own") in list(rig.requests[-2].headers)
    assert await rig.served_by("b.test", headers=basic("ann:x")) == "web.1"


@pytest.mark.parametrize("target", ["/", "/crash"])
async def test_cookies_that_the_login_service_renews_reach_the_client_and_no_cache(rig, target):
    await add_login(rig)
    rig.set_service("web", rig.route("a.test", login="sso/v", request_headers="-Answer-Set-Cookie"))
    await rig.settle()
    cookies = [f"s{n}={'x' * 3900}%[src]; Expires=Fri, 1 Jan 2100 00:00:00 GMT" for n in range(3)]
    sent = [word for cookie in cookies for word in ("-H", f"answer-set-cookie: {cookie}")]
    url = f"http://127.0.0.1:{rig.host.http_port}{target}"
    command = ["curl", "-si", "--noproxy", "*", "-H", "host: a.test", *sent, url]
    lines = (await trio.run_process(command, capture_stdout=True)).stdout.decode().splitlines()
    assert [line[12:] for line in lines if line.startswith("set-cookie: ")] == cookies
    assert "cache-control: private" in lines
    assert not {"set-cookie", "cache-control"} & (await rig.get("a.test")).headers.keys()


async def test_auth_requests_to_a_sticky_login_service_go_to_the_clients_own_task(rig):
    await rig.add_service("sso", rig.route("sso.test"), sticky=True)
    await rig.add_task("sso.2")
    await rig.add_service("web", rig.route("a.test", login="sso/"))
    await rig.settle()
    for source in (f"127.0.0.{number}" for number in range(1, 9)):
        task = await rig.served_by("sso.test", source=source)
        assert [await rig.served_by("a.test", source=source) for _ in range(2)] == ["web.1"] * 2
        assert rig.received[-4::2] == [task, task]


async def test_refusal_of_the_login_service_goes_to_the_client(rig):
    await add_login(rig)
    headers = [("status", "302"), ("answer-location", "https://sso.test/?rd=x")]
    async with rig.connect() as client:
        for _ in range(2):
            reply = await client.send("a.test", headers=headers)
            assert (reply.status, reply.headers["location"]) == (302, "https://sso.test/?rd=x")
            assert json.loads(reply.body)["by"] == "sso.1"
    assert rig.received == ["sso.1"] * 2


async def test_requests_get_503_while_the_login_service_is_unavailable(rig, monkeypatch):
    await add_login(rig)
    assert await rig.served_by("a.test", headers=[("status", "500")]) == 503
    for login in ("sso/crash", "gone/verify"):
        rig.set_service("web", rig.route("a.test", login=login))
        await rig.settle()
        assert await rig.served_by("a.test") == 503
    broken = b'core.register_action("login", {"http-req"}, function() error("x") end, 3)'
    monkeypatch.setattr(controller, "_LOGIN_SCRIPT", broken)
    rig.set_service("web", rig.route("a.test", login="sso/v"))
    await rig.settle()
    assert await rig.served_by("a.test") == 503
    assert "web.1" not in rig.received


async def test_client_is_known_however_a_trusted_proxy_writes_its_address(rig):
    rig.set_peer(trusted_proxies=(INSIDE,))
    await rig.add_service(
        "web", rig.route("a.test", allow=INSIDE), rig.route("b.test", rate_limit="1/h")
    )
    await rig.settle()

    async def ask(host, client):
        return await rig.served_by(host, source=INSIDE, headers=[("x-forwarded-for", client)])

    for client in ("[2001:db8::1]:4711", "[2001:db8::1]", "192.0.2.1:4711"):
        assert await ask("a.test", f"{INSIDE}, {client}") == 403
    clients = ("::ffff:192.0.2.1", "::ffff:192.0.2.2", "192.0.2.1")
    assert [await ask("b.test", client) for client in clients] == ["web.1", "web.1", 429]
