"""Renewal windows, rate limits and broken replies of a CA, which Pebble does not have."""

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import trustme
from josepy.b64 import b64encode
from josepy.jwk import JWKEC
from swarmlet.features.https.certificates.acme_client import AcmeSession
from swarmlet.features.https.certificates.acme_types import AcmeAccount, AcmeFailed
from swarmlet.model.https.certificates import HOUR
from swarmlet.model.objects import Cluster, JoinTokens
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime.clock import SECOND, wall_clock
from swarmlet.security import ca
from swarmlet.security.https import host_certificates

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
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, headers, body = self.server.replies.get(self.path.split("/")[1], (200, {}, ""))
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


def error(code, detail):
    return {"type": f"urn:ietf:params:acme:error:{code}", "detail": detail}


def test_thumbprint_is_that_of_the_library():
    key = JWKEC.load(ISSUERS.account_key.encode())
    assert ISSUERS.thumbprint == b64encode(key.thumbprint()).decode()


@pytest.mark.parametrize("retry_after", ["7200", "Tue, 01 Jan 2030 02:00:00 GMT"])
def test_rate_limit_has_the_cas_wait_and_its_words_as_plain_text(server, retry_after):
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
    assert len(problem.message) <= 600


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
def test_url_of_something_else_is_reported(server, body):
    server.replies["dir"] = 200, {}, body
    assert "/dir cannot be used" in problem_of(server.session.read_directory).message


def test_renewal_window_gives_a_time_within_it_and_a_broken_one_gives_none(server):
    chain = host_certificates.sign_host(ISSUERS.root, "a.test", wall_clock()).chain
    server.session.read_directory()
    window = {"start": "2030-01-01T00:00:00Z", "end": "2030-01-01T01:00:00Z"}
    server.replies["renewalInfo"] = 200, {"Retry-After": "3600"}, {"suggestedWindow": window}
    suggested, retry_after = server.session.renewal_window(chain)
    assert DATE_AT <= suggested <= DATE_AT + HOUR
    assert retry_after == HOUR
    for reply in ((404, {}, ""), (200, {}, {"suggestedWindow": {"start": "soon"}})):
        server.replies["renewalInfo"] = reply
        assert server.session.renewal_window(chain) == (None, 0)
