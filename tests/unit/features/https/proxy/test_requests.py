"""What a real HAProxy does with requests, under the configuration that swarmlet writes."""

import ssl
from collections import Counter
from functools import partial
from subprocess import PIPE

import h11
import pytest
import trio
from swarmlet.features.https.proxy.core.messages import ProxyCertificates

from tests.needs import needs
from tests.unit.features.https.proxy.rig import CA, pem_for
from tests.waiting import eventually

pytestmark = needs("root", "haproxy")


def values(reply, name):
    return [value for key, value in reply.seen["headers"] if key == name]


async def test_longest_path_of_the_exact_host_wins_and_then_a_wildcard(rig):
    await rig.add_service("web", rig.route("shop.test", "other.test"))
    await rig.add_service(
        "api", rig.route("shop.test", path="/api"), rig.route("a.x.test", path="/v1")
    )
    await rig.add_service("old", rig.route("shop.test", path="/api/old"))
    await rig.add_service("any", rig.route("*.x.test"))
    await rig.settle()
    expected = {
        ("shop.test", "/"): "web.1",
        ("other.test", "/api"): "web.1",
        ("SHOP.test.:80", "/api?q=1"): "api.1",
        ("shop.test", "/api/"): "api.1",
        ("shop.test", "/apiary"): "web.1",
        ("shop.test", "/api/older"): "api.1",
        ("shop.test", "/api/old/1"): "old.1",
        ("a.x.test", "/v1/x"): "api.1",
        ("a.x.test", "/v2"): "any.1",
        ("b.x.test", "/v1"): "any.1",
        ("a.b.x.test", "/"): 404,
        ("x.test", "/"): 404,
        ("shop.test.evil", "/"): 404,
        ("[::1]:80", "/"): 404,
    }
    assert {key: await rig.served_by(*key) for key in expected} == expected


async def test_stripped_prefix_is_passed_in_a_header(rig):
    await rig.add_service("api", rig.route("shop.test", path="/api/v1", strip_path=True))
    await rig.settle()
    targets = {
        "/api/v1": "/",
        "/api/v1/": "/",
        "/api/v1?a=/b": "/?a=/b",
        "/api/v1/x//y/?z": "/x//y/?z",
    }
    for sent, received in targets.items():
        reply = await rig.get("shop.test", sent, headers=[("x-forwarded-prefix", "/forged")])
        assert (reply.seen["target"], values(reply, "x-forwarded-prefix")) == (
            received,
            ["/api/v1"],
        )


async def test_http_and_other_names_redirect_with_their_path_and_query(rig):
    route = rig.route("shop.test", plain=False, redirect_from=("www.shop.test",))
    await rig.add_service("web", route)
    await rig.certify("shop.test", "www.shop.test")
    await rig.settle()
    for host, tls in (("shop.test", False), ("www.shop.test", False), ("www.shop.test", True)):
        reply = await rig.get(host, "/a%20b?c=d", tls=tls)
        assert (reply.status, reply.headers["location"]) == (308, "https://shop.test/a%20b?c=d")
    assert await rig.served_by("shop.test", tls=True) == "web.1"


async def test_client_cannot_forge_its_address_or_scheme(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.certify("shop.test")
    await rig.settle()
    names = (
        "X-Forwarded-For",
        "X_Forwarded_For",
        "X-Forwarded-Proto",
        "X-Forwarded-Host",
        "X-Real-IP",
        "x_real-ip",
        "Forwarded",
        "Proxy",
    )
    forged = [(name, "6.6.6.6") for name in (*names, "x-realm")]
    for tls in (False, True):
        reply = await rig.get("shop.test", tls=tls, source="127.0.0.9", headers=forged)
        assert dict(reply.seen["headers"]) == {
            "host": "shop.test",
            "x-forwarded-host": "shop.test",
            "x-realm": "6.6.6.6",
            "x-forwarded-for": "127.0.0.9",
            "x-real-ip": "127.0.0.9",
            "x-forwarded-proto": "https" if tls else "http",
        }
        assert len(reply.seen["headers"]) == 6


@pytest.mark.parametrize(
    "headers",
    [
        [("Connection", "keep-alive, X-Real-IP")],
        [("Connection", "X-Forwarded-For")],
        [("Connection", "Upgrade"), ("Upgrade", "h2c")],
        [("Connection", "Upgrade"), ("Upgrade", "H2C")],
    ],
)
async def test_client_cannot_make_a_task_drop_or_bypass_the_proxy_s_headers(rig, headers):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    seen = dict((await rig.get("shop.test", headers=headers)).seen["headers"])
    assert "upgrade" not in seen
    assert "x-" not in seen.get("connection", "").lower()


async def test_ipv6_client_is_served_under_its_own_address(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    try:
        async with rig.connect(address="::1") as client:
            assert values(await client.send("shop.test"), "x-forwarded-for") == ["::1"]
    except OSError:
        if (
            await trio.Path("/proc/net/if_inet6").exists()
            and await trio.Path("/proc/net/if_inet6").read_text()
        ):
            raise
        pytest.skip("needs IPv6")


async def test_only_trusted_proxies_may_name_the_client_and_its_scheme(rig):
    rig.set_peer(trusted_proxies=("127.0.0.8/30", "2001:db8::/32"))
    await rig.add_service("web", rig.route("shop.test", plain=False))
    await rig.settle()
    chain = [
        ("x-forwarded-for", "6.6.6.6, 203.0.113.7, 2001:db8::1"),
        ("x-forwarded-proto", "https"),
    ]
    async with rig.connect(source="127.0.0.9") as client:
        for _ in range(2):
            reply = await client.send("shop.test", headers=chain)
            assert values(reply, "x-forwarded-for") == ["203.0.113.7"]
            assert values(reply, "x-forwarded-proto") == ["https"]
        assert (await client.send("shop.test")).status == 308
    assert await rig.served_by("shop.test", source="127.0.0.20", headers=chain) == 308


@pytest.mark.parametrize("named", [(), ("x-forwarded-host", "x-forwarded-user")])
async def test_further_headers_pass_only_from_a_trusted_proxy_and_only_if_named(rig, named):
    rig.set_peer(trusted_proxies=("127.0.0.9",), trusted_headers=named)
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    names = ("X-Forwarded-Host", "X-Forwarded-User", "X_Forwarded_User", "X-Forwarded-Username")
    sent = [(name, "chosen") for name in (*names, "X-Forwarded-Prefix", "Forwarded", "X-Real-IP")]
    for source, passed in (("127.0.0.9", named), ("127.0.0.20", ())):
        reply = await rig.get("shop.test:81", source=source, headers=sent)
        assert tuple(name for name, value in reply.seen["headers"] if value == "chosen") == passed
        assert values(reply, "x-forwarded-host") == ["chosen" if passed else "shop.test:81"]
    for host in ("shop.test:81", "shop.test:81,chosen.test", "shop.test:81@chosen.test"):
        reply = await rig.get(host, source="127.0.0.9")
        assert reply.status == 400 or values(reply, "x-forwarded-host") == ["shop.test:81"]


async def test_challenges_are_answered_only_for_names_with_an_order(rig):
    await rig.add_service("api", rig.route("shop.test", path="/api", plain=False))
    await rig.add_service("own", rig.route("own.test"), rig.route("mail.test", plain=False))
    await rig.certify("shop.test", "mail.test", thumbprint="Th-umb_1", settled={"mail.test"})
    await rig.settle()
    folder = "/.well-known/acme-challenge/"
    assert (await rig.get("shop.test", folder + "a-B_3")).body == b"a-B_3.Th-umb_1"
    for token in ("<script>", "a/b", "a.b", ""):
        assert await rig.served_by("shop.test", folder + token) == 404
    assert await rig.served_by("own.test", folder + "abc") == "own.1"
    assert await rig.served_by("mail.test", folder + "abc", tls=True) == "own.1"


async def test_challenges_are_answered_over_https_and_beside_a_wildcard_without_tls(rig):
    await rig.add_service("api", rig.route("a.x.test", path="/api", plain=False))
    await rig.add_service("any", rig.route("*.x.test"))
    await rig.certify("a.x.test", thumbprint="print")
    await rig.settle()
    target = "/.well-known/acme-challenge/token"
    for tls in (False, True):
        assert (await rig.get("a.x.test", target, tls=tls)).body == b"token.print"
    assert await rig.served_by("b.x.test", target) == "any.1"


async def test_escapes_of_a_path_match_in_either_letter_case(rig):
    await rig.add_service("books", rig.route("shop.test", path="/B%C3%BCcher"))
    await rig.settle()
    expected = {"/B%C3%BCcher": "books.1", "/B%c3%bccher/1": "books.1", "/b%c3%bccher": 404}
    assert {path: await rig.served_by("shop.test", path) for path in expected} == expected


async def test_certificate_that_cannot_be_loaded_harms_no_other_name(rig):
    await rig.add_service("web", rig.route("a.test", "b.test", "c.test", "*.d.test", plain=False))
    await rig.certify("a.test")
    key = CA.issue_cert("b.test").private_key_pem.bytes()
    mismatch = key + CA.issue_cert("b.test").cert_chain_pems[0].bytes()
    pems = {
        "a.test": b"text",
        "b.test": mismatch,
        "c.test": pem_for("c.test"),
        "*.d.test": pem_for("*.d.test"),
    }
    await rig.controller.set_certificates(ProxyCertificates(pems=pems | {"x\ny": pems["c.test"]}))
    await rig.settle()
    assert rig.controller.status().refused_certificates.keys() == {"a.test", "b.test", "x\ny"}
    for host in ("a.test", "c.test", "x.d.test"):
        assert await rig.served_by(host, tls=True) == "web.1"
    with pytest.raises(trio.BrokenResourceError) as failure:
        await rig.get("b.test", tls=True)
    assert isinstance(failure.value.__cause__, ssl.SSLError)


async def test_large_upload_arrives(rig):
    await rig.add_service("web", rig.route("shop.test", plain=False))
    await rig.certify("shop.test")
    await rig.settle()
    command = rig.curl("shop.test", "/", "--data-binary", "@-")
    result = await trio.run_process(command, stdin=bytes(20_000_000), capture_stdout=True)
    assert b'"size": 20000000' in result.stdout


async def test_a_response_truncated_by_its_task_is_an_error_for_the_client(rig, nursery):
    await rig.add_service("web", rig.route("shop.test", plain=False))
    await rig.certify("shop.test")
    await rig.settle()
    run = partial(trio.run_process, rig.curl("shop.test", "/cut"), stdout=PIPE, check=False)
    curl = await nursery.start(run)
    assert await curl.stdout.receive_some() == b"first"
    rig.cut.set()
    assert await curl.wait() != 0


async def test_the_host_name_of_a_grpc_service_negotiates_http2(rig):
    rig.set_service("rpc", rig.route("rpc.test", plain=False, h2c=True), stopped=True)
    await rig.certify("rpc.test")
    await rig.settle()
    command = rig.curl("rpc.test", "/", "-o", "/dev/null", "-w", "%{http_version}")
    assert (await trio.run_process(command, capture_stdout=True)).stdout == b"2"


async def test_many_large_cookies_pass_both_ways_and_too_large_ones_get_431(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.settle()
    cookies = [("answer-set-cookie", f"c{n}={'x' * 200}") for n in range(280)]
    reply = await rig.get("shop.test", headers=cookies)
    assert len(values(reply, "answer-set-cookie")) == 280
    assert reply.headers["set-cookie"].startswith("c279=")
    assert await rig.served_by("shop.test", headers=[("cookie", "x" * 70_000)]) == 431


async def test_proxy_protocol_is_accepted_only_from_listed_balancers_and_overrides_forged_headers(
    rig,
):
    rig.set_peer(balancers=("127.0.0.9/32",), trusted_proxies=("127.0.0.9/32",))
    await rig.add_service("web", rig.route("shop.test"))
    await rig.certify("shop.test")
    await rig.settle()
    preface, forged = b"PROXY TCP4 203.0.113.7 192.0.2.1 5000 443\r\n", [("x-forwarded-for", "::1")]
    for name in ("", "shop.test"):
        async with rig.connect(name, source="127.0.0.9", preface=preface) as client:
            reply = await client.send("shop.test", headers=forged)
        assert values(reply, "x-forwarded-for") == ["203.0.113.7"]
    async with rig.connect(source="127.0.0.20", preface=preface) as client:
        assert await client.stream.receive_some(12) == b"HTTP/1.1 400"
    with pytest.raises((trio.BrokenResourceError, h11.RemoteProtocolError)):
        await rig.get("shop.test", source="127.0.0.9", headers=forged)
    assert await rig.served_by("shop.test", source="127.0.0.20") == "web.1"


async def test_a_request_that_crashes_its_task_is_retried_only_once(rig):
    rig.set_service("web", rig.route("shop.test"))
    for number in range(5):
        await rig.add_task(f"web.{number}")
    await rig.settle()
    assert await rig.served_by("shop.test", "/crash") == 502
    assert len(rig.received) == 2


async def test_special_characters_in_paths_and_header_values_are_matched_literally(rig):
    path, value = "/a'b\"c$HOME%25[x]{y}\\,;)(", 'a "b" #c $HOME \\ %[src] }'
    route = rig.route("shop.test", path=path, strip_path=True)
    await rig.add_service("web", route, release=2, canary_header=("X-Try", value))
    await rig.add_task("web.2", weight=0, canary_weight=1)
    rig.set_service("bad", rig.route("a.test\nb.test"), rig.route("c.test", path="/x y"))
    await rig.settle()
    assert (await rig.get("shop.test", f"{path}/z")).seen["target"] == "/z"
    assert await rig.served_by("shop.test", path, headers=[("x-try", value)]) == "web.2"
    assert await rig.served_by("shop.test", path, headers=[("x-try", "a")]) == "web.1"
    assert rig.controller.status().routes == ("web.0",)


async def test_canaries_get_their_share_of_one_connection_s_requests(rig):
    route = rig.route("shop.test")
    await rig.add_service("web", route, release=2)
    await rig.add_task("web.2", weight=0, canary_weight=1)
    await rig.settle()
    reloads = rig.controller.status().reloads
    async with rig.connect() as client:
        for share, least, most in ((0, 0, 0), (20, 45, 165), (100, 500, 500)):
            rig.set_service("web", route, release=2, canary_share=share)
            await rig.settle()
            tasks = Counter([(await client.send("shop.test")).seen["by"] for _ in range(500)])
            assert least <= tasks["web.2"] <= most
        rig.set_service("web", route)
        rig.set_task("web.2")
        rig.remove("web.1")
        await rig.settle()
        assert (await client.send("shop.test")).seen["by"] == "web.2"
    assert rig.controller.status().reloads == reloads


async def test_tasks_get_requests_by_their_weights(rig):
    rig.set_service("web", rig.route("shop.test"))
    for name, weight in (("web.1", 1000), ("web.2", 250), ("web.3", 0)):
        await rig.add_task(name, weight=weight)
    rig.close("web.3")
    await rig.settle()
    async with rig.connect() as client:
        tasks = Counter([(await client.send("shop.test")).seen["by"] for _ in range(320)])
    assert tasks.keys() == {"web.1", "web.2"}
    assert 55 <= tasks["web.2"] <= 75


async def test_sticky_clients_move_only_from_a_task_that_leaves(rig):
    await rig.add_service("web", rig.route("shop.test"), sticky=True)
    await rig.add_task("web.2")
    await rig.add_task("web.3")
    await rig.settle()

    async def assignment():
        return [await rig.served_by("shop.test", source=f"127.0.0.{n}") for n in range(1, 41)]

    before = await assignment()
    assert set(before) == {"web.1", "web.2", "web.3"}
    rig.start_daemon()
    await rig.settle()
    assert await assignment() == before
    rig.set_task("web.2", serving=False)
    await rig.settle()
    for old, new in zip(before, await assignment(), strict=True):
        assert new == old if old != "web.2" else new != old


async def test_only_safe_requests_are_repeated_when_a_task_closes_without_an_answer(rig):
    await rig.add_service("web", rig.route("shop.test"))
    await rig.add_task("web.2")
    await rig.settle()
    assert {await rig.served_by("shop.test", "/crash/web.1") for _ in range(4)} == {"web.2"}
    rig.received.clear()
    answers = [await rig.served_by("shop.test", "/crash/web.1", method="POST") for _ in range(4)]
    assert (set(answers), len(rig.received)) == ({"web.2", 502}, 4)


async def test_request_waits_at_the_virtual_address_while_no_task_listens(rig, nursery):
    rig.set_service("web", rig.route("shop.test"), on_demand=True)
    await rig.settle()
    answers = []

    async def post():
        answers.append((await rig.get("shop.test", method="POST", body=b"x" * 100_000)).seen)

    nursery.start_soon(post)
    rig.set_task("web.1")
    await eventually(lambda: rig.controller.status().closed_ports == {"web.1": (rig.port,)})
    assert not answers
    await rig.listen("web")
    await eventually(lambda: answers)
    assert (answers[0]["size"], rig.received) == (100_000, ["web"])


async def test_service_that_is_scaled_to_zero_answers_503_without_waiting(rig):
    rig.set_service("web", rig.route("shop.test"), stopped=True)
    await rig.listen("web")
    await rig.settle()
    assert await rig.served_by("shop.test") == 503
