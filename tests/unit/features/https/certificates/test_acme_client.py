"""Renewal windows, rate limits and broken replies of a CA, which Pebble does not have."""

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import trustme
from acme.client import _renewal_info_path_component
from cryptography import x509
from josepy.b64 import b64decode, b64encode
from josepy.jwk import JWKEC
from swarmlet.features.https.certificates.acme_client import AcmeSession
from swarmlet.features.https.certificates.acme_types import AcmeAccount, AcmeFailed
from swarmlet.model.https.certificates import HOUR
from swarmlet.model.objects import Cluster, JoinTokens
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime.clock import SECOND, wall_clock
from swarmlet.security import ca
from swarmlet.security.https import host_certificates

from tests.logs import capture_logs

DATE, DATE_AT = "Tue, 01 Jan 2030 00:00:00 GMT", 1_893_456_000 * SECOND
CLUSTER = Cluster(
    id="c1",
    spec=ClusterSpec(),
    root_ca=ca.create_root(wall_clock()),
    tokens=JoinTokens(worker="", manager=""),
)
ISSUERS = host_certificates.create_issuers(CLUSTER, wall_clock())


class MockCa(BaseHTTPRequestHandler):
    def reply(self):
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.path, self.headers, sent))
        reply = self.server.replies.get(self.path.split("/")[1], (200, {}, ""))
        status, headers, body = reply.pop(0) if isinstance(reply, list) else reply
        data = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response_only(status)
        for header in ({"Date": DATE, "Replay-Nonce": "bm9uY2U"} | headers).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_HEAD = do_POST = reply  # noqa: N815


@pytest.fixture
def server(tmp_path):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    with HTTPServer(("127.0.0.1", 0), MockCa) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.url = url = f"https://127.0.0.1:{server.server_port}"
        server.requests = []
        names = ("newNonce", "newOrder", "renewalInfo")
        server.replies = {"dir": (200, {}, {name: f"{url}/{name}" for name in names})}
        account = AcmeAccount(f"{url}/dir", ISSUERS.account_key, ca_file=str(tmp_path / "ca.pem"))
        server.session = AcmeSession(account)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def problem_of(call, *arguments):
    with pytest.raises(AcmeFailed) as failure:
        call(*arguments)
    return failure.value.problem


def signed(server, part):
    """One part of each signed request that the server got."""
    return [json.loads(b64decode(json.loads(sent)[part])) for *_, sent in server.requests if sent]


def error(code, detail):
    return {"type": f"urn:ietf:params:acme:error:{code}", "detail": detail}


def test_thumbprint_is_that_of_the_library():
    key = JWKEC.load(ISSUERS.account_key.encode())
    assert ISSUERS.thumbprint == b64encode(key.thumbprint()).decode()


@pytest.mark.parametrize("retry_after", ["7200", "Tue, 01 Jan 2030 02:00:00 GMT"])
def test_a_rate_limit_error_has_the_retry_time_and_the_sanitized_message_of_the_ca(
    server, retry_after
):
    assert server.session.read_directory() == DATE_AT
    body = error("rateLimited", "too many\n\x1b[2Jorders" + "!" * 5000)
    server.replies["newOrder"] = 429, {"Retry-After": retry_after}, body
    problem = problem_of(server.session.new_order, "a.test")
    assert (problem.is_rate_limit, problem.is_refusal, problem.retry_after) == (
        True,
        False,
        2 * HOUR,
    )
    assert problem.message.startswith("the CA says: too many  [2Jorders!")
    assert len(problem.message) <= 1500


@pytest.mark.parametrize(
    ("reply", "ends_order"),
    [
        ((404, {}, error("malformed", "no such order")), True),
        ((200, {}, {"status": "invalid", "error": error("caa", "CAA forbids it")}), True),
        ((500, {}, error("serverInternal", "oops")), False),
        ((503, {}, "<html>maintenance</html>"), False),
        ((429, {}, error("rateLimited", "slow down")), False),
        ((400, {}, error("badNonce", "again")), False),
        ((403, {}, "<html>blocked by a firewall</html>"), False),
        ((200, {}, "<html>a captive portal</html>"), False),
    ],
)
def test_only_a_verdict_of_the_ca_ends_an_order(server, reply, ends_order):
    server.session.read_directory()
    server.replies["order"] = reply
    problem = problem_of(server.session.advance, f"{server.url}/order", "a.test", "")
    assert problem.ends_order is ends_order


@pytest.mark.parametrize("body", ["<html>", {"name": "a web site"}, [1]])
def test_a_url_that_is_not_an_acme_directory_is_reported(server, body):
    server.replies["dir"] = 200, {}, body
    assert "/dir cannot be used" in problem_of(server.session.read_directory).message


CHAIN = host_certificates.sign_host(ISSUERS.root, "a.test", wall_clock()).chain
CHAIN_ID = _renewal_info_path_component(x509.load_pem_x509_certificate(CHAIN.encode()))
START, END = "2030-01-01T00:00:00Z", "2030-01-01T01:00:00.123456789Z"
PLACED = 201, {"Location": "the order"}, {}


def window(start=START, end=END, **more):
    return 200, {"Retry-After": "3600"}, {"suggestedWindow": {"start": start, "end": end}} | more


def test_renewal_window_gives_a_time_within_it_also_after_a_server_error(server):
    server.session.read_directory()
    server.replies["renewalInfo"] = [(503, {}, ""), window(explanationURL="https://why")]
    with capture_logs() as logs:
        suggested, retry_after = server.session.renewal_window(CHAIN)
    assert DATE_AT <= suggested <= DATE_AT + HOUR + SECOND
    assert (retry_after, logs[0]["page"]) == (HOUR, "https://why")
    assert server.requests[-1][0] == f"/renewalInfo/{CHAIN_ID}"


@pytest.mark.parametrize(
    "reply", [(404, {}, ""), (200, {}, [1]), window("soon"), window(end=START), window(END, START)]
)
def test_invalid_window_counts_as_no_reply_and_is_not_requested_again(server, reply):
    server.session.read_directory()
    server.replies["renewalInfo"] = reply
    assert problem_of(server.session.renewal_window, CHAIN)
    assert len(server.requests) == 2


def test_a_renewal_names_the_replaced_certificate_unless_the_ca_refuses_that(server):
    server.session.read_directory()
    server.replies["newOrder"] = [(409, {}, error("alreadyReplaced", "it is")), PLACED]
    assert server.session.new_order("a.test", CHAIN) == "the order"
    assert [order.get("replaces") for order in signed(server, "payload")] == [CHAIN_ID, None]


def test_a_ca_without_renewal_info_is_not_told_of_the_replaced_certificate(server):
    del server.replies["dir"][2]["renewalInfo"]
    server.session.read_directory()
    server.replies["newOrder"] = PLACED
    server.session.new_order("a.test", CHAIN)
    assert list(signed(server, "payload")[0]) == ["identifiers"]
    assert server.session.renewal_window(CHAIN) == (None, 0)


def test_a_bad_nonce_is_retried_with_the_nonce_of_the_error_and_invalid_nonces_are_ignored(server):
    server.session.read_directory()
    refusal = 400, {"Replay-Nonce": "ZnJlc2g"}, error("badNonce", "stale")
    server.replies["newOrder"] = [refusal, (201, PLACED[1] | {"Replay-Nonce": "x"}, {})]
    assert server.session.new_order("a.test") == "the order"
    assert [header["nonce"] for header in signed(server, "protected")] == ["bm9uY2U", "ZnJlc2g"]


def test_requests_name_the_software_and_the_language(server):
    server.session.read_directory()
    [(_, headers, _)] = server.requests
    assert headers["User-Agent"].startswith("swarmlet/")
    assert ("python-requests/" in headers["User-Agent"], headers["Accept-Language"]) == (True, "en")


def test_a_long_link_in_an_error_of_the_ca_is_not_truncated(server):
    server.session.read_directory()
    page = f"https://ca.test/terms?jwt={'x' * 800}"
    server.replies["newOrder"] = 403, {}, error("userActionRequired", "agree") | {"instance": page}
    assert f"agree; see {page} (" in problem_of(server.session.new_order, "a.test").message


def test_error_of_a_validation_that_the_ca_will_repeat_is_passed_on(server):
    server.session.read_directory()
    failed = {"status": "processing", "error": error("connection", "no route")}
    challenges = [{"type": "http-01", "url": ""} | failed]
    server.replies["authz"] = 200, {}, {"status": "pending", "challenges": challenges}
    order = {"status": "pending", "authorizations": [f"{server.url}/authz"]}
    server.replies["order"] = 200, {}, order
    assert "no route" in server.session.advance(f"{server.url}/order", "a.test", "").error
